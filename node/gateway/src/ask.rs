//! Questions of the node itself to a model of the mesh: judges ask them.

use crate::api::IgnoredFields;
use crate::api::{ApiError, CallPermit};
use crate::call::{Caller, Calls};
use crate::gateway::Gateway;
use crate::request::{Chat, Message, Prompt, Request, Role};
use crate::settings::Settings;
use starling_protocol::ModelName;
use std::sync::Arc;

/// Why a question has no answer.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AskError {
    /// The model or its servers are missing or overloaded. Ask again later.
    #[error("{0}")]
    NotNow(String),
    /// The same question would be refused again.
    #[error("{0}")]
    Refused(String),
}

impl From<ApiError> for AskError {
    fn from(e: ApiError) -> Self {
        // An unknown model may be one that gossip has not announced yet.
        let later = e.status.is_server_error() || matches!(e.status.as_u16(), 404 | 429);
        if later { Self::NotNow(e.message) } else { Self::Refused(e.message) }
    }
}

impl Gateway {
    /// The answer of `model` to `question`, at temperature 0 and without thoughts, in at most `tokens_max` tokens.
    /// Names of special tokens in the question are text to the model, as it may quote anybody.
    ///
    /// # Errors
    /// [`AskError`]
    pub async fn ask(
        &self,
        model: &ModelName,
        instruction: &str,
        question: &str,
        tokens_max: u32,
    ) -> Result<String, AskError> {
        let format = self.0.backend.chat_format(model).await.map_err(ApiError::from)?;
        let messages =
            vec![Message::new(Role::System, instruction), Message::new(Role::User, format.as_text(question))];
        let settings = Settings { temperature: Some(0.0), max_tokens: Some(tokens_max), ..Settings::default() };
        let prompt = Prompt::Chat(Chat { messages, thinking: Some(false), ..Chat::default() });
        let request = Request { model: model.as_str().into(), prompt, settings };
        let place = CallPermit::own(self)?;
        let mut calls =
            Calls::one(Arc::clone(&self.0), Caller::Open, request, place, &mut IgnoredFields::default()).await?;
        calls.finish().await?;
        Ok(calls.single().1.text().into_owned())
    }
}
