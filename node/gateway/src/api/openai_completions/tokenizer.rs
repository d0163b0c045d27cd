//! `GET /tokenizer_info`, `POST /tokenize` and `POST /detokenize` in vLLM's form, for evaluations: they count tokens
//! and would need the model's files otherwise.
//!
//! These programs do not name a model. If several are on the mesh, all must give the same answer.

use crate::api::{ApiError, admit, fields};
use crate::gateway::Gateway;
use crate::text::ChatFormat;
use axum::Json;
use axum::body::Body;
use axum::extract::{Query, State};
use axum::http::HeaderMap;
use serde::Deserialize;
use serde_json::{Value, json};
use starling_protocol::ModelName;
use std::sync::Arc;

/// Most models that are asked when none is named: each one's tokenizer is read for it.
const MODELS_MAX: usize = 8;

#[derive(Debug, Deserialize)]
pub(crate) struct Which {
    model: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TokenizeRequest {
    model: Option<String>,
    prompt: String,
    add_special_tokens: Option<bool>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct DetokenizeRequest {
    model: Option<String>,
    tokens: Vec<u32>,
    skip_special_tokens: Option<bool>,
}

/// Names of the tokenizer's special tokens.
pub(crate) async fn info(
    State(gateway): State<Gateway>,
    headers: HeaderMap,
    Query(Which { model }): Query<Which>,
) -> Result<Json<Value>, ApiError> {
    let _place = admit(&gateway, &headers)?;
    let info = |format: &ChatFormat| {
        let mut info = serde_json::Map::new();
        info.extend(format.named_tokens().iter().map(|(name, text)| (name.clone(), text.clone().into())));
        // Programs look for this token.
        info.entry("eos_token").or_insert_with(|| format.special(format.stop_ids()[0]).into());
        info.insert("model_max_length".into(), format.context_len().into());
        Ok(Value::Object(info))
    };
    agreed(&gateway, model, info).await.map(Json)
}

/// The ids of a text, as `/v1/completions` would encode it.
pub(crate) async fn tokenize(
    State(gateway): State<Gateway>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Value>, ApiError> {
    let _place = admit(&gateway, &headers)?;
    let body = gateway.body(body).await?;
    let TokenizeRequest { model, prompt, add_special_tokens } = fields::parse(&body)?;
    let tokens = |format: &ChatFormat| {
        let ids = format.encode(&prompt).map_err(|e| ApiError::from(e).about("prompt"))?;
        let mut tokens = if add_special_tokens == Some(false) { Vec::new() } else { format.beginning_of(&ids)? };
        tokens.extend(ids);
        Ok(json!({ "count": tokens.len(), "max_model_len": format.context_len(), "tokens": tokens }))
    };
    agreed(&gateway, model, tokens).await.map(Json)
}

/// The text of ids, with special tokens unless they are to be skipped.
pub(crate) async fn detokenize(
    State(gateway): State<Gateway>,
    headers: HeaderMap,
    body: Body,
) -> Result<Json<Value>, ApiError> {
    let _place = admit(&gateway, &headers)?;
    let body = gateway.body(body).await?;
    let DetokenizeRequest { model, tokens, skip_special_tokens } = fields::parse(&body)?;
    let decode = if skip_special_tokens == Some(true) { ChatFormat::decode } else { ChatFormat::decode_all };
    let text = |format: &ChatFormat| {
        // Two bytes of the request may name a token of a hundred.
        let (max, got) = (format.text_tokens_max(), tokens.len());
        if got > max {
            let message = format!("`tokens`: expected at most {max} tokens, got {got}; decode them in parts");
            return Err(ApiError::field("context_length_exceeded", "tokens", message));
        }
        Ok(json!({ "prompt": decode(format, &tokens) }))
    };
    agreed(&gateway, model, text).await.map(Json)
}

/// The answer of `model`, or the one on which all models agree.
async fn agreed(
    gateway: &Gateway,
    model: Option<String>,
    say: impl Fn(&ChatFormat) -> Result<Value, ApiError>,
) -> Result<Value, ApiError> {
    let backend = &gateway.0.backend;
    let models: Vec<ModelName> = match model {
        Some(name) => vec![ModelName::new(name).map_err(|e| ApiError::invalid("model", e.expected))?],
        None => backend.models().into_iter().map(|m| m.name).collect(),
    };
    let mut output = None;
    if models.len() <= MODELS_MAX {
        for model in &models {
            let format: Arc<ChatFormat> = backend.chat_format(model).await?;
            let says = say(&format)?;
            if output.get_or_insert_with(|| says.clone()) != &says {
                output = None;
                break;
            }
        }
    }
    output.ok_or_else(|| {
        let names: Vec<_> = models.iter().take(MODELS_MAX).map(ModelName::as_str).collect();
        let message = match names[..] {
            [] => "the mesh has no model yet".into(),
            _ => format!("`model` is required: those of the mesh do not agree ({})", names.join(", ")),
        };
        ApiError::field("missing_required_parameter", "model", message)
    })
}
