//! The models whose attention vLLM cannot compute on a GPU below compute capability 8.0, such as a T4.

use crate::Gpu;
use serde_json::Value;
use starling_protocol::job::WeightDtype;

/// vLLM's Triton kernel for larger heads needs 80 KiB or more of shared memory, and such a GPU has 64 KiB.
const HEAD_BYTES_MAX: u64 = 512;
/// vLLM refuses these in f16, and so leaves only f32.
const WITHOUT_F16: [&str; 3] = ["gemma2", "gemma3", "gemma3_text"];

#[derive(Debug, thiserror::Error)]
#[error(
    "vLLM cannot compute attention heads of {values} values in {dtype} on {gpu}, which has too little shared memory; \
     start the node with --engine torch"
)]
pub struct HeadsTooLarge {
    values: u64,
    dtype: &'static str,
    gpu: String,
}

/// `config` is the model's `config.json`, and `dtype` is `--engine-dtype`.
///
/// # Errors
/// If one of the `gpus` cannot run the model.
pub fn check_gpus(config: &[u8], gpus: &[Gpu], dtype: WeightDtype) -> Result<(), HeadsTooLarge> {
    let Some(gpu) = gpus.iter().find(|gpu| gpu.compute_capability < (8, 0)) else { return Ok(()) };
    let whole: Value = serde_json::from_slice(config).unwrap_or_default();
    let sizes = [&whole, &whole["text_config"]].into_iter().flat_map(|it| [&it["head_dim"], &it["global_head_dim"]]);
    let values = sizes.filter_map(Value::as_u64).max().unwrap_or(0);
    let lacks_f16 = whole["model_type"].as_str().is_some_and(|kind| WITHOUT_F16.contains(&kind));
    let (dtype, bytes) = if lacks_f16 || dtype == WeightDtype::F32 { ("f32", 4) } else { ("f16", 2) };
    if values <= HEAD_BYTES_MAX / bytes { Ok(()) } else { Err(HeadsTooLarge { values, dtype, gpu: gpu.to_string() }) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_t4_runs_qwen_and_no_gemma() {
        let gpu = |compute_capability| {
            [Gpu {
                index: 0,
                name: "card".into(),
                uuid: None,
                compute_capability,
                total_bytes: 16 << 30,
                free_bytes: 0,
            }]
        };
        for (config, runs) in [
            (json!({ "model_type": "qwen3", "head_dim": 128 }), [true, true]),
            (json!({ "model_type": "qwen3_5", "text_config": { "head_dim": 256 } }), [true, false]),
            (json!({ "model_type": "gemma3_text", "head_dim": 256 }), [false, false]),
            (
                json!({ "model_type": "gemma4", "text_config": { "head_dim": 256, "global_head_dim": 512 } }),
                [false, false],
            ),
        ] {
            let runs_on = |gpu: [Gpu; 1]| {
                [WeightDtype::Bf16, WeightDtype::F32]
                    .map(|it| check_gpus(config.to_string().as_bytes(), &gpu, it).is_ok())
            };
            assert_eq!([runs_on(gpu((7, 5))), runs_on(gpu((8, 9)))], [runs, [true, true]], "{config}");
        }
    }
}
