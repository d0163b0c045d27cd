//! Conversions and merges against their definitions.

use starling_protocol::lora::{LoraSpec, LoraTarget};

use super::*;
use crate::config::LlamaConfig;
use crate::examples::tiny_config;
use crate::tensor_files::named_files;
use crate::testing::{sharded, varied_weights};

type Files = BTreeMap<String, Vec<u8>>;

const MATRIX: &str = "model.layers.0.mlp.up_proj.weight";
const RANK: usize = 3;

fn written(conversion: &Conversion) -> Files {
    let mut sink = Files::new();
    conversion.write(&mut sink).unwrap();
    assert!(conversion.files().eq(sink.iter().map(|(name, bytes)| (name.as_str(), bytes.len() as u64))));
    sink
}

fn converted(files: &Files, precision: Precision) -> Files {
    written(&Conversion::new(&named_files(files.clone()), None, precision).unwrap())
}

/// Values that are the same on every machine.
fn ramp(count: usize, step: f32) -> Vec<f32> {
    (0..997u16).cycle().take(count).map(|i| (f32::from(i) * step) % 0.3 - 0.1).collect()
}

/// Adapters on [`MATRIX`] with a scale of 2, and their factors.
fn adapters(cfg: &LlamaConfig, merged: &str) -> (Vec<u8>, [Vec<f32>; 2]) {
    let shapes = [("A", vec![RANK, cfg.hidden_size]), ("B", vec![cfg.intermediate_size, RANK])];
    let factors = [ramp(RANK * cfg.hidden_size, 0.37), ramp(cfg.intermediate_size * RANK, 1.3)];
    let name = |factor| format!("base_model.model.model.layers.0.mlp.up_proj.lora_{factor}.weight");
    let specs = shapes.map(|(factor, shape)| TensorSpec { name: name(factor), dtype: Dtype::F32, shape });
    let lora = LoraSpec { rank: 3, alpha: 6.0, targets: vec![LoraTarget::UpProj] };
    let writer = SafetensorsWriter::new(specs, &[("adapters", &json!({ "lora": lora, "merged": merged }).to_string())]);
    let mut sink = Files::new();
    writer.write(&mut sink, "adapters", |i, out| out.write_f32(&factors[i])).unwrap();
    (sink.remove("adapters").unwrap(), factors)
}

#[test]
fn a_conversion_keeps_the_shards_and_says_their_size_in_the_index() {
    let weights = varied_weights(&tiny_config(), 3);
    let (narrow, wide) = (sharded(&weights, Dtype::BF16, 3), sharded(&weights, Dtype::F32, 3));
    assert!(converted(&narrow, Precision::Own) == narrow && converted(&narrow, Precision::Bf16) == narrow);
    let mut rounded = converted(&wide, Precision::Bf16);
    assert!(converted(&converted(&narrow, Precision::F32), Precision::Bf16) == rounded);
    let index: Value =
        serde_json::from_slice(&rounded.insert(INDEX_FILE.into(), narrow[INDEX_FILE].clone()).unwrap()).unwrap();
    assert!(rounded == narrow);
    assert_eq!(index["metadata"]["total_size"], 2 * tiny_config().parameter_count());
    assert_eq!(index["weight_map"], serde_json::from_slice::<Value>(&narrow[INDEX_FILE]).unwrap()["weight_map"]);

    let mut without_index = narrow;
    without_index.remove(INDEX_FILE);
    let made: Value = serde_json::from_slice(&converted(&without_index, Precision::Own)[INDEX_FILE]).unwrap();
    assert_eq!(made, index);
    let single = converted(&sharded(&weights, Dtype::F32, 1), Precision::Bf16);
    assert!(single == sharded(&weights, Dtype::BF16, 1));
}

#[test]
fn the_configuration_names_the_type_under_the_keys_that_it_has() {
    let set = |config: Value| -> Value {
        serde_json::from_slice(&with_dtype(config.to_string().as_bytes(), Dtype::BF16, false).unwrap()).unwrap()
    };
    assert_eq!(set(json!({ "a": 1 })), json!({ "a": 1, "torch_dtype": "bfloat16" }));
    let wrapper = |dtype| json!({ "dtype": dtype, "text_config": { "dtype": dtype }, "vision_config": {} });
    assert_eq!(set(wrapper("float32")), wrapper("bfloat16"));
    let right = br#"{ "dtype" : "bfloat16" }"#;
    assert_eq!(with_dtype(right, Dtype::BF16, false).unwrap(), right);
}

#[test]
fn merged_weights_are_the_sum_element_by_element_in_the_precision_that_is_asked_for() {
    // The matrix has more than one block, and its rows do not divide a block.
    let cfg = LlamaConfig { hidden_size: 48, intermediate_size: 22_000, num_hidden_layers: 1, ..tiny_config() };
    let base = named_files(sharded(&varied_weights(&cfg, 3), Dtype::F16, 2));
    let before = TensorFiles::open(&base).unwrap();
    let (adapters, [a, b]) = adapters(&cfg, "bf16");
    let mut sum = before.get(MATRIX).unwrap().to_f32().unwrap();
    for (i, value) in sum.iter_mut().enumerate() {
        *value += (0..RANK).fold(0.0, |sum, r| sum + 2.0 * b[i / 48 * RANK + r] * a[r * 48 + i % 48]);
    }
    let bf16: fn(f32) -> f32 = |v| half::bf16::from_f32(v).to_f32();
    for (merge, precision, dtype, round) in [
        (MergePrecision::Described, Precision::Own, Dtype::BF16, bf16),
        (MergePrecision::Described, Precision::F32, Dtype::F32, bf16),
        (MergePrecision::Base, Precision::Own, Dtype::F16, |v| half::f16::from_f32(v).to_f32()),
        (MergePrecision::Base, Precision::F32, Dtype::F32, |v| v),
    ] {
        let merged = named_files(written(&Conversion::new(&base, Some((&adapters, merge)), precision).unwrap()));
        let merged = TensorFiles::open(&merged).unwrap();
        for tensor in before.iter() {
            let got = merged.get(&tensor.name).unwrap();
            let want = if tensor.name == MATRIX { sum.clone() } else { tensor.to_f32().unwrap() };
            assert_eq!((got.dtype, &got.file), (dtype, &tensor.file));
            assert!(got.to_f32().unwrap().into_iter().eq(want.into_iter().map(round)), "{merge:?}, {}", tensor.name);
        }
    }
}

/// Nodes of release 0.2.0 refuse a version whose merged weights have another hash than their own.
#[test]
fn a_merge_as_described_has_the_bytes_of_release_0_2() {
    use sha2::Digest as _;
    let cfg = tiny_config();
    let specs: Vec<_> =
        cfg.tensor_shapes().into_iter().map(|(name, shape)| TensorSpec { name, dtype: Dtype::F32, shape }).collect();
    let mut base = Files::new();
    SafetensorsWriter::new(specs.clone(), PYTORCH_METADATA)
        .write(&mut base, SINGLE_FILE, |i, out| out.write_f32(&ramp(specs[i].shape.iter().product(), 0.011)))
        .unwrap();
    for (merged, want) in [("f32", "3baebf6afd52ae35"), ("bf16", "a29e88ec42476e15")] {
        let (adapters, _) = adapters(&cfg, merged);
        let mut sink = Files::new();
        merge_files(&named_files(base.clone()), &adapters, MergePrecision::Described, &mut sink).unwrap();
        let hash: String =
            sha2::Sha256::digest(&sink[SINGLE_FILE])[..8].iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!((sink.len(), hash.as_str()), (1, want));
    }
}
