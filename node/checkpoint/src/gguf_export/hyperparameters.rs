//! The numbers by which llama.cpp builds a model. Sizes that vary between layers are read off the tensors, as releases
//! of transformers name them differently.

use serde_json::{Value, json};

use super::family::{GgufFamily, Kind};
use super::file::{Metadata, Tensor, metadata};
use crate::error::CheckpointError;

/// llama.cpp has arrays of a fixed length for the layers.
const LAYERS_MAX: usize = 256;
/// A rotary frequency that is divided by this does not rotate.
const STILL: f32 = 1e30;

/// Whether each layer has full attention.
fn full_layers(family: &GgufFamily) -> Vec<bool> {
    family.config["layer_types"].as_array().into_iter().flatten().map(|kind| kind == "full_attention").collect()
}

fn interval(full: &[bool]) -> usize {
    1 + full.iter().take_while(|is_full| !**is_full).count()
}

/// Refuses a configuration that llama.cpp would compute differently.
pub(super) fn check(family: &GgufFamily) -> Result<(), CheckpointError> {
    let (config, full) = (&family.config, full_layers(family));
    let need = |holds: bool, field, expected| if holds { Ok(()) } else { Err(family.refused(field, expected)) };
    let rope = &config["rope_parameters"];
    need(family.shape.layers <= LAYERS_MAX, "num_hidden_layers", "at most 256")?;
    match family.kind {
        Kind::Llama(_) => return Ok(()),
        Kind::Qwen35 => {
            let is_regular = (1..).zip(&full).all(|(number, is_full)| *is_full == (number % interval(&full) == 0));
            need(is_regular, "layer_types", "full attention at regular intervals")?;
            need(rope["rope_type"] == "default", "rope_parameters", "the type `default`")?;
            let is_square = config["linear_key_head_dim"] == config["linear_value_head_dim"];
            need(is_square, "linear_key_head_dim", "the size of the value heads")?;
        }
        Kind::Gemma4 => {
            let kinds = ["sliding_attention", "full_attention"].map(|layer| rope[layer]["rope_type"].as_str());
            need(kinds == [Some("default"), Some("proportional")], "rope_parameters", "those of the released models")?;
        }
    }
    need(full.len() == family.shape.layers, "layer_types", "one for each layer")
}

/// The metadata, and the divisors of the rotary frequencies if there are any.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "shares of a head, and factors in f32")]
pub(super) fn of(family: &GgufFamily, tensors: &[Tensor]) -> Result<(Metadata, Option<Vec<f32>>), CheckpointError> {
    let (shape, config, full) = (&family.shape, &family.config, full_layers(family));
    let rows = |name: String| match tensors.iter().find(|tensor| tensor.name == name) {
        Some(tensor) => Ok(tensor.shape()[0]),
        None => Err(CheckpointError::MissingTensor { name, expected: Vec::new() }),
    };
    let (name, vocab_size) = ("token_embd.weight".to_owned(), rows("token_embd.weight".into())?);
    if vocab_size != shape.vocab_size {
        return Err(CheckpointError::Shape { name, expected: vec![shape.vocab_size], got: vec![vocab_size] });
    }
    let number = |value: &Value, default: f64| value.as_f64().unwrap_or(default);
    let rope = &config["rope_parameters"];
    let mut own = metadata([
        ("vocab_size", json!(vocab_size)),
        ("context_length", json!(shape.context_len)),
        ("embedding_length", json!(shape.hidden_size)),
        ("block_count", json!(shape.layers)),
        ("feed_forward_length", json!(shape.mlp_size)),
        ("attention.head_count", json!(shape.attention_heads)),
        ("attention.head_count_kv", json!(shape.kv_heads)),
        ("attention.layer_norm_rms_epsilon", json!(number(&config["rms_norm_eps"], 1e-6))),
    ]);
    let heads = |ending: &str, size: usize, rotated: usize, theta: f64| {
        let keys = ["attention.key_length", "attention.value_length", "rope.dimension_count", "rope.freq_base"];
        keys.map(|key| format!("{key}{ending}")).into_iter().zip([
            json!(size),
            json!(size),
            json!(rotated),
            json!(theta),
        ])
    };
    let mut factors = None;
    match &family.kind {
        Kind::Llama(config) => {
            let (size, theta) = (config.head_dim, config.rope_theta);
            own.extend(heads("", size, size, theta));
            let frequencies = (0..size / 2).map(|i| theta.powf(-2.0 * i as f64 / size as f64));
            factors =
                config.rope_scaling.map(|scaling| frequencies.map(|it| (it / scaling.scale(it)) as f32).collect());
        }
        Kind::Qwen35 => {
            let (size, values) = (family.size("head_dim")?, family.size("linear_num_value_heads")?);
            let rotated = (size as f64 * number(&rope["partial_rotary_factor"], 0.25)) as usize;
            own.extend(heads("", size, rotated, number(&rope["rope_theta"], 1e4)));
            own.extend(metadata([
                // Text has the same position on all three axes, so only the sum of their sections matters.
                ("rope.dimension_sections", json!([(rotated / 2).div_ceil(3), (rotated / 2 + 1) / 3, rotated / 6, 0])),
                ("ssm.conv_kernel", json!(family.size("linear_conv_kernel_dim")?)),
                ("ssm.state_size", json!(family.size("linear_key_head_dim")?)),
                ("ssm.group_count", json!(family.size("linear_num_key_heads")?)),
                ("ssm.time_step_rank", json!(values)),
                ("ssm.inner_size", json!(values * family.size("linear_value_head_dim")?)),
                ("full_attention_interval", json!(interval(&full))),
            ]));
        }
        Kind::Gemma4 => {
            let mut kv_heads = Vec::new();
            for (is_full, ending, rope) in
                [(false, "_swa", &rope["sliding_attention"]), (true, "", &rope["full_attention"])]
            {
                let layer = full.iter().position(|it| *it == is_full).unwrap_or(0);
                let size = rows(format!("blk.{layer}.attn_q_norm.weight"))?;
                kv_heads.push(rows(format!("blk.{layer}.attn_k.weight"))? / size);
                own.extend(heads(ending, size, size, number(&rope["rope_theta"], 1e4)));
                let rotated = (size as f64 * number(&rope["partial_rotary_factor"], 1.0)) as usize / 2;
                factors = is_full.then(|| (0..size / 2).map(|i| if i < rotated { 1.0 } else { STILL }).collect());
            }
            let widths = (0..shape.layers).map(|layer| rows(format!("blk.{layer}.ffn_up.weight")));
            own.extend(metadata([
                ("feed_forward_length", widths.collect::<Result<_, _>>()?),
                ("attention.head_count_kv", full.iter().map(|is_full| kv_heads[usize::from(*is_full)]).collect()),
                ("attention.sliding_window", json!(family.size("sliding_window")?)),
                ("attention.sliding_window_pattern", full.iter().map(|is_full| !is_full).collect()),
                (
                    "attention.shared_kv_layers",
                    json!(family.size("num_kv_shared_layers").unwrap_or(0).min(shape.layers)),
                ),
                ("embedding_length_per_layer_input", json!(rows("per_layer_proj_norm.weight".into()).unwrap_or(0))),
                ("final_logit_softcapping", json!(number(&config["final_logit_softcapping"], 0.0))),
            ]));
        }
    }
    let mut all =
        metadata([("general.architecture", json!(family.name())), ("general.quantization_version", json!(2))]);
    all.extend(own.into_iter().map(|(key, value)| (format!("{}.{key}", family.name()), value)));
    Ok((all, factors))
}
