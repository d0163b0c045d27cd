//! Files written here, blocks from ggml's own package, and broken files.

use std::io::Cursor;
use std::path::PathBuf;

use candle_core::quantized::ggml_file::qtensor_from_ggml;
use candle_core::quantized::gguf_file::{self, Value};
use candle_core::quantized::{GgmlDType, QTensor};
use candle_core::{Device, Tensor};
use rand::{Rng as _, RngExt as _, SeedableRng};
use rand_chacha::ChaCha8Rng;
use starling_fixtures::scratch_dir;

use super::*;
use crate::examples::{tiny_config, tiny_configs};
use crate::import::Import;
use crate::tensor_files::{TensorFiles, named_files};
use crate::testing::{Loaded, Weights, load, varied_weights};

const BLOCKS: &str = include_str!("../../../../tests/goldens/gguf_blocks.json");

/// A GGUF in parts, which a test can change before they are written.
struct Parts {
    metadata: BTreeMap<String, Value>,
    tensors: BTreeMap<String, QTensor>,
}

fn quantized(t: &Tensor, dtype: GgmlDType) -> QTensor {
    QTensor::quantize(t, dtype).unwrap()
}

/// llama.cpp's reordering of q and k for Llama: `[heads, 2, half, columns]` to `[heads, half, 2, columns]`.
fn neighbours(t: &Tensor, heads: usize) -> Tensor {
    let (rows, columns) = t.dims2().unwrap();
    let split = t.reshape((heads, 2, rows / heads / 2, columns)).unwrap();
    split.transpose(1, 2).unwrap().contiguous().unwrap().reshape((rows, columns)).unwrap()
}

fn texts(list: &[&str]) -> Value {
    Value::Array(list.iter().map(|s| Value::String((*s).to_owned())).collect())
}

fn parts(cfg: &LlamaConfig, weights: &Weights) -> Parts {
    let arch = cfg.architecture.name();
    let size = |n: usize| Value::U32(u32::try_from(n).unwrap());
    #[expect(clippy::cast_possible_truncation, reason = "GGUF keeps these in f32")]
    let mut metadata = BTreeMap::from([
        ("general.architecture".to_owned(), Value::String(arch.to_owned())),
        (format!("{arch}.block_count"), size(cfg.num_hidden_layers)),
        (format!("{arch}.context_length"), size(cfg.max_position_embeddings)),
        (format!("{arch}.embedding_length"), size(cfg.hidden_size)),
        (format!("{arch}.feed_forward_length"), size(cfg.intermediate_size)),
        (format!("{arch}.attention.head_count"), size(cfg.num_attention_heads)),
        (format!("{arch}.attention.head_count_kv"), size(cfg.num_key_value_heads)),
        (format!("{arch}.attention.key_length"), size(cfg.head_dim)),
        (format!("{arch}.attention.layer_norm_rms_epsilon"), Value::F32(cfg.rms_norm_eps as f32)),
        (format!("{arch}.rope.freq_base"), Value::F32(cfg.rope_theta as f32)),
        ("tokenizer.ggml.bos_token_id".to_owned(), size(1)),
        ("tokenizer.ggml.eos_token_id".to_owned(), size(2)),
        ("tokenizer.ggml.model".to_owned(), Value::String("gpt2".into())),
        ("tokenizer.ggml.pre".to_owned(), Value::String("qwen2".into())),
        ("tokenizer.ggml.tokens".to_owned(), texts(&["a", "<s>", "</s>", "b", "ab", "<think>", "[PAD6]"])),
        ("tokenizer.ggml.merges".to_owned(), texts(&["a b"])),
        (
            "tokenizer.ggml.token_type".to_owned(),
            Value::Array([1, 3, 3, 1, 1, 4, 5].into_iter().map(Value::I32).collect()),
        ),
        ("tokenizer.chat_template".to_owned(), Value::String("{{ messages }}".into())),
    ]);
    if let Some(s) = &cfg.rope_scaling {
        // `rope_freqs.weight` counts, not the file's metadata.
        assert_eq!(s.original_max_position_embeddings, 8192);
        metadata.insert(format!("{arch}.rope.dimension_count"), size(cfg.head_dim));
    }
    let mut tensors = BTreeMap::new();
    for (name, t) in weights.iter() {
        let t = match (cfg.architecture, name) {
            (Architecture::Llama, n) if n.ends_with("q_proj.weight") => neighbours(t, cfg.num_attention_heads),
            (Architecture::Llama, n) if n.ends_with("k_proj.weight") => neighbours(t, cfg.num_key_value_heads),
            _ => t.clone(),
        };
        tensors.insert(stored_name(name), quantized(&t, GgmlDType::F32));
    }
    Parts { metadata, tensors }
}

impl Parts {
    fn bytes(&self) -> Vec<u8> {
        let metadata: Vec<_> = self.metadata.iter().map(|(k, v)| (k.as_str(), v)).collect();
        let tensors: Vec<_> = self.tensors.iter().map(|(k, v)| (k.as_str(), v)).collect();
        let mut out = Cursor::new(Vec::new());
        gguf_file::write(&mut out, &metadata, &tensors).unwrap();
        out.into_inner()
    }
}

/// A file that is removed after the test.
struct Scratch(PathBuf);

impl Scratch {
    fn new(name: &str) -> Self {
        Self(scratch_dir(name))
    }

    fn load(&self, bytes: &[u8]) -> Result<Loaded, CheckpointError> {
        let path = self.0.join("model.gguf");
        std::fs::write(&path, bytes).unwrap();
        load(&path)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn sample() -> Parts {
    let cfg = tiny_config();
    parts(&cfg, &varied_weights(&cfg, 4))
}

#[test]
fn every_architecture_comes_back_bit_for_bit() {
    let scratch = Scratch::new("gguf-architectures");
    for cfg in tiny_configs().into_iter().filter(|c| c.rope_scaling.is_none()) {
        let weights = varied_weights(&cfg, 4);
        let loaded = scratch.load(&parts(&cfg, &weights).bytes()).unwrap();
        assert_eq!(loaded.config, cfg);
        assert_eq!(loaded.weights.to_safetensors(), weights.to_safetensors());
    }
}

#[test]
fn llama3_scaling_is_found_in_the_frequency_factors() {
    let scaling = Llama3Scaling {
        factor: 32.0,
        low_freq_factor: 1.0,
        high_freq_factor: 4.0,
        original_max_position_embeddings: 8192,
    };
    let cfg = LlamaConfig { rope_theta: 500_000.0, rope_scaling: Some(scaling), head_dim: 64, ..tiny_config() };
    let mut p = parts(&cfg, &varied_weights(&cfg, 4));
    let factors = |s: &Llama3Scaling| {
        let of = |i: u32| {
            let f = 500_000f64.powf(-f64::from(i) / 32.0);
            f / s.scale(f)
        };
        #[expect(clippy::cast_possible_truncation, reason = "GGUF keeps these in f32")]
        let list: Vec<f32> = (0..32).map(|i| of(i) as f32).collect();
        quantized(&Tensor::from_vec(list, 32, &Device::Cpu).unwrap(), GgmlDType::F32)
    };
    p.tensors.insert(ROPE_FACTORS.into(), factors(&scaling));
    let scratch = Scratch::new("gguf-rope");
    assert_eq!(scratch.load(&p.bytes()).unwrap().config, cfg);
    let ones = Tensor::ones(32, candle_core::DType::F32, &Device::Cpu).unwrap();
    p.tensors.insert(ROPE_FACTORS.into(), quantized(&ones, GgmlDType::F32));
    assert_eq!(scratch.load(&p.bytes()).unwrap().config.rope_scaling, None);
    p.tensors.insert(ROPE_FACTORS.into(), factors(&Llama3Scaling { high_freq_factor: 8.0, ..scaling }));
    let e = scratch.load(&p.bytes()).unwrap_err().to_string();
    assert!(e.contains(ROPE_FACTORS), "{e}");
}

/// Expects the values of ggml's own Python package. F32 products of at most a nibble, a scale and a half: the order of
/// operations may differ by roundings of some 1e-7 of the largest term.
#[test]
fn blocks_of_every_format_have_ggmls_values() {
    let goldens: serde_json::Value = serde_json::from_str(BLOCKS).unwrap();
    let goldens = goldens.as_object().unwrap();
    assert_eq!(goldens.len(), formats::READ.len());
    for dtype in formats::READ {
        let name = format!("{dtype:?}").replace('K', "_K");
        let golden = &goldens[&name];
        let hex = golden["bytes"].as_str().unwrap();
        let raw: Vec<u8> = (0..hex.len()).step_by(2).map(|i| u8::from_str_radix(&hex[i..i + 2], 16).unwrap()).collect();
        let tensor = qtensor_from_ggml(dtype, &raw, vec![2, 256], &Device::Cpu).unwrap();
        let p = Parts { metadata: BTreeMap::new(), tensors: BTreeMap::from([("t".to_owned(), tensor)]) };
        let scratch = Scratch::new(&format!("gguf-blocks-{name}"));
        let path = scratch.0.join("t.gguf");
        std::fs::write(&path, p.bytes()).unwrap();
        let source = open(&path).unwrap();
        let got = source.tensor("t", &source.content.tensor_infos["t"], &[2, 256]).unwrap().values().unwrap();
        let want: Vec<f64> = golden["values"].as_array().unwrap().iter().map(|v| v.as_f64().unwrap()).collect();
        let largest = want.iter().fold(0f64, |m, v| m.max(v.abs()));
        for (i, (got, want)) in got.iter().zip(&want).enumerate() {
            assert!((f64::from(*got) - want).abs() <= 1e-6 * largest, "{name}[{i}]: expected {want}, got {got}");
        }
    }
}

#[test]
fn quantized_models_load_within_the_formats_error() {
    let cfg = LlamaConfig { hidden_size: 256, intermediate_size: 256, head_dim: 64, ..tiny_config() };
    let weights = varied_weights(&cfg, 4);
    let scratch = Scratch::new("gguf-quantized");
    // The largest error of a value, as a share of the largest value of its row, that the format's step allows.
    for (dtype, bound) in [
        (GgmlDType::F16, 1e-3),
        (GgmlDType::Q8_0, 0.01),
        (GgmlDType::Q4_1, 0.1),
        (GgmlDType::Q4K, 0.2),
        (GgmlDType::Q6K, 0.05),
    ] {
        let mut p = parts(&cfg, &weights);
        for (name, t) in &mut p.tensors {
            if t.shape().dims().len() > 1 {
                *t = quantized(&t.dequantize(&Device::Cpu).unwrap(), dtype);
            } else {
                assert!(name.ends_with("norm.weight"));
            }
        }
        let loaded = scratch.load(&p.bytes()).unwrap();
        for ((name, a), (_, b)) in weights.iter().zip(loaded.weights.iter()) {
            let off =
                (a - b).unwrap().abs().unwrap().flatten_all().unwrap().max(0).unwrap().to_scalar::<f32>().unwrap();
            let largest = a.abs().unwrap().flatten_all().unwrap().max(0).unwrap().to_scalar::<f32>().unwrap();
            assert!(off <= bound * largest, "{dtype:?}: {name} is off by {off}");
            assert!(a.dims().len() == 1 || off > 0.0, "{dtype:?}: {name} was not quantized");
        }
    }
}

#[test]
fn an_import_keeps_the_precision_of_tensors_that_are_not_quantized() {
    let cfg = LlamaConfig { intermediate_size: 64, ..tiny_config() };
    let scratch = Scratch::new("gguf-import");
    for (format, dtype, label) in [
        (GgmlDType::F16, Dtype::F16, "float16"),
        (GgmlDType::BF16, Dtype::BF16, "bfloat16"),
        (GgmlDType::Q8_0, Dtype::F32, "float32"),
    ] {
        let mut p = parts(&cfg, &varied_weights(&cfg, 4));
        for t in p.tensors.values_mut().filter(|t| t.shape().dims().len() > 1) {
            *t = quantized(&t.dequantize(&Device::Cpu).unwrap(), format);
        }
        let loaded = scratch.load(&p.bytes()).unwrap().weights;
        let import = Import::inspect(&scratch.0.join("model.gguf")).unwrap();
        let mut sink = BTreeMap::new();
        import.write(&mut sink, &0.into()).unwrap();
        let stored = TensorFiles::open(&named_files(sink)).unwrap();
        for (name, t) in loaded.iter() {
            let tensor = stored.get(name).unwrap();
            assert_eq!(tensor.dtype, if t.rank() > 1 { dtype } else { Dtype::F32 }, "{name}");
            assert_eq!(tensor.to_f32().unwrap(), t.flatten_all().unwrap().to_vec1::<f32>().unwrap(), "{name}");
        }
        let by_candle = p.tensors["token_embd.weight"].dequantize(&Device::Cpu).unwrap().flatten_all().unwrap();
        let embeddings = stored.get("model.embed_tokens.weight").unwrap();
        assert_eq!(embeddings.to_f32().unwrap(), by_candle.to_vec1::<f32>().unwrap());
        let config = import.small_files().remove("config.json").unwrap();
        assert_eq!(String::from_utf8(config).unwrap(), cfg.to_json().replace("float32", label));
    }
}

#[test]
fn the_tokenizer_becomes_hugging_face_files() {
    let loaded = Scratch::new("gguf-tokenizer").load(&sample().bytes()).unwrap();
    let json = |name: &str| -> serde_json::Value { serde_json::from_slice(&loaded.files[name]).unwrap() };
    let t = json("tokenizer.json");
    assert_eq!(t["model"]["vocab"], serde_json::json!({"a": 0, "<s>": 1, "</s>": 2, "b": 3, "ab": 4, "<think>": 5}));
    assert_eq!(t["model"]["merges"], serde_json::json!([["a", "b"]]));
    let added: Vec<_> = t["added_tokens"].as_array().unwrap().iter().map(|a| (&a["id"], &a["special"])).collect();
    assert_eq!(format!("{added:?}"), "[(Number(1), Bool(true)), (Number(2), Bool(true)), (Number(5), Bool(false))]");
    let about = json("tokenizer_config.json");
    assert_eq!((&about["bos_token"], &about["eos_token"]), (&"<s>".into(), &"</s>".into()));
    assert_eq!(about["chat_template"], "{{ messages }}");
    assert_eq!(about["add_bos_token"], false);
}

/// Files rarely name more than one end, and some have no kinds of tokens, or wrong ones.
#[test]
fn special_tokens_are_known_by_their_names() {
    let scratch = Scratch::new("gguf-specials");
    // The last ones are text, though they look special.
    let tokens = ["a", "<|im_start|>", "<|im_end|>", "b", "ab", "<think>", "<|endoftext|>", "[x]", "</s>"];
    let mut right = sample();
    right.metadata.insert("tokenizer.ggml.tokens".into(), texts(&tokens));
    right.metadata.insert("tokenizer.chat_template".into(), Value::String("{{ messages }}<think>".into()));
    let kinds = |list: [i32; 9]| Value::Array(list.map(Value::I32).to_vec());
    right.metadata.insert("tokenizer.ggml.token_type".into(), kinds([1, 3, 3, 1, 1, 4, 3, 1, 1]));
    let files = scratch.load(&right.bytes()).unwrap().files;
    let generation: serde_json::Value = serde_json::from_slice(&files["generation_config.json"]).unwrap();
    assert_eq!(generation["eos_token_id"], serde_json::json!([2, 6]), "the file names 2 only");
    let tokenizer: serde_json::Value = serde_json::from_slice(&files["tokenizer.json"]).unwrap();
    let added: Vec<_> = tokenizer["added_tokens"].as_array().unwrap().iter().map(|a| &a["id"]).collect();
    assert_eq!(added, [1, 2, 5, 6]);
    for given in [None, Some([1; 9]), Some([1, 3, 1, 1, 1, 4, 4, 1, 1])] {
        let mut wrong = sample();
        wrong.metadata.clone_from(&right.metadata);
        wrong.metadata.remove("tokenizer.ggml.token_type");
        wrong.metadata.extend(given.map(|given| ("tokenizer.ggml.token_type".to_owned(), kinds(given))));
        assert_eq!(scratch.load(&wrong.bytes()).unwrap().files, files, "{given:?}");
    }
}

#[test]
fn other_formats_and_files_are_told_by_their_name() {
    let scratch = Scratch::new("gguf-formats");
    let mut bytes = sample().bytes();
    // After a tensor's name come its number of dimensions, two of them, and its format.
    let name = b"blk.1.attn_k.weight";
    let at = bytes.windows(name.len()).position(|w| w == name).unwrap() + name.len() + 4 + 2 * 8;
    for (number, format) in [(20u32, "IQ4_NL"), (23, "IQ4_XS"), (39, "MXFP4")] {
        bytes[at..at + 4].copy_from_slice(&number.to_le_bytes());
        let e = scratch.load(&bytes).unwrap_err().to_string();
        assert!(e.ends_with(&format!("Q4_0 to Q8_0 or Q2_K to Q6_K, got {format}")), "{e}");
    }
    bytes[at..at + 4].copy_from_slice(&77u32.to_le_bytes());
    assert!(matches!(scratch.load(&bytes), Err(CheckpointError::Gguf { .. })));
    let weights = varied_weights(&tiny_config(), 4).to_safetensors();
    let e = scratch.load(&weights).unwrap_err().to_string();
    assert!(e.contains("a model in safetensors is given by its directory"), "{e}");
    // The second part of a split model has tensors and these keys.
    let metadata = BTreeMap::from([("split.count".into(), Value::U16(3)), ("split.no".into(), Value::U16(1))]);
    let e = scratch.load(&Parts { metadata, ..sample() }.bytes()).unwrap_err().to_string();
    assert!(e.contains("`split.count`: expected a model in one file") && e.ends_with("got part 2 of 3"), "{e}");
}

#[test]
fn what_is_not_supported_is_refused_by_key() {
    let scratch = Scratch::new("gguf-keys");
    let text = |s: &str| Value::String(s.to_owned());
    for (key, value) in [
        ("general.architecture", text("gemma3")),
        ("general.type", text("adapter")),
        ("split.count", Value::U16(3)),
        ("llama.expert_count", Value::U32(8)),
        ("llama.attention.sliding_window", Value::U32(512)),
        ("llama.attention.causal", Value::Bool(false)),
        ("llama.rope.scaling.type", text("yarn")),
        ("llama.rope.scaling.factor", Value::F32(4.0)),
        ("llama.rope.scale_linear", Value::F32(2.0)),
        ("llama.attention.scale", Value::F32(0.5)),
        ("llama.attention.value_length", Value::U32(16)),
        ("llama.rope.dimension_count", Value::U32(4)),
        ("llama.attention.head_count_kv", Value::Array(vec![Value::U32(2), Value::U32(4)])),
        ("llama.context_length", text("long")),
        ("llama.rope.freq_base", Value::U32(3)),
        ("tokenizer.ggml.model", text("llama")),
        ("tokenizer.ggml.pre", text("tekken")),
        ("tokenizer.ggml.tokens", Value::U32(7)),
        ("tokenizer.ggml.tokens", Value::Array(vec![text("a"); 65])),
        ("tokenizer.ggml.token_type", Value::Array(vec![Value::I32(1)])),
        ("tokenizer.ggml.merges", texts(&["a  b"])),
        ("tokenizer.ggml.merges", texts(&["ab"])),
        ("tokenizer.ggml.unknown_token_id", Value::U32(7)),
    ] {
        let mut p = sample();
        p.metadata.insert(key.into(), value);
        let e = scratch.load(&p.bytes()).unwrap_err().to_string();
        assert!(e.contains(key), "{key}: {e}");
    }
    for key in ["general.architecture", "llama.block_count", "llama.context_length", "tokenizer.ggml.tokens"] {
        let mut p = sample();
        p.metadata.remove(key);
        let e = scratch.load(&p.bytes()).unwrap_err().to_string();
        assert!(e.contains(key) && e.contains("nothing"), "{e}");
    }
    // A file without a tokenizer is still a model.
    let mut p = sample();
    p.metadata.remove("tokenizer.ggml.model");
    assert!(scratch.load(&p.bytes()).unwrap().files.is_empty());
}

#[test]
fn tensors_that_do_not_fit_are_refused_by_name() {
    let scratch = Scratch::new("gguf-tensors");
    let name = "blk.1.attn_k.weight";
    let with = |change: &dyn Fn(&mut Parts)| {
        let mut p = sample();
        change(&mut p);
        scratch.load(&p.bytes()).unwrap_err()
    };
    let e = with(&|p| drop(p.tensors.remove(name)));
    assert!(matches!(e, CheckpointError::MissingTensor { name: ref n, .. } if n == name), "{e}");
    let e = with(&|p| drop(p.tensors.remove("token_embd.weight")));
    assert!(matches!(e, CheckpointError::MissingTensor { .. }), "{e}");
    let e = with(&|p| {
        let t = p.tensors.remove(name).unwrap();
        p.tensors.insert("blk.1.attn_q.bias".into(), quantized(&t.dequantize(&Device::Cpu).unwrap(), GgmlDType::F32));
        p.tensors.insert(name.into(), t);
    });
    assert!(matches!(e, CheckpointError::UnexpectedTensor { ref name } if name == "blk.1.attn_q.bias"), "{e}");
    let replaced = |t: Tensor| with(&move |p| drop(p.tensors.insert(name.into(), quantized(&t, GgmlDType::F32))));
    let e = replaced(Tensor::zeros((32, 32), candle_core::DType::F32, &Device::Cpu).unwrap());
    assert!(matches!(e, CheckpointError::Shape { name: ref n, .. } if n == name), "{e}");
    let e = replaced(Tensor::full(f32::NAN, (16, 32), &Device::Cpu).unwrap());
    assert!(matches!(e, CheckpointError::NonFinite { name: ref n } if n == name), "{e}");
    let e = with(&|p| {
        let t = Tensor::zeros((16, 32), candle_core::DType::F32, &Device::Cpu).unwrap();
        p.tensors.insert(name.into(), quantized(&t, GgmlDType::Q8_1));
    });
    assert!(matches!(e, CheckpointError::Quantization { name: ref n, .. } if n == name), "{e}");
}

#[test]
fn cut_and_scribbled_files_are_errors_and_never_panics() {
    let scratch = Scratch::new("gguf-broken");
    let whole = sample().bytes();
    for len in [0, 3, 4, 8, 30, 200, 1500, whole.len() / 2, whole.len() - 33] {
        let e = scratch.load(&whole[..len]).unwrap_err().to_string();
        assert!(e.contains("model.gguf"), "{len} bytes: {e}");
    }
    let mut zero = sample();
    zero.metadata.insert("general.alignment".into(), Value::U32(0));
    assert!(matches!(scratch.load(&zero.bytes()), Err(CheckpointError::Gguf { .. })));
    // A changed header may lead to any result but a panic. The tensors' descriptions end before the last 200 kB.
    let header = whole.len() - (varied_weights(&tiny_config(), 4).to_safetensors().len() - 4096);
    let mut rng = ChaCha8Rng::seed_from_u64(11);
    for round in 0..300 {
        let mut bytes = whole.clone();
        for _ in 0..=round % 4 {
            bytes[rng.random_range(0..header)] = rng.next_u32().to_le_bytes()[0];
        }
        let _ = scratch.load(&bytes);
    }
}
