//! 4-bit bases, from all three kinds of source.

use super::*;
use crate::gguf_export::{GgufFamily, GgufFile, GgufPrecision};
use crate::int4::Group;
use crate::tensor_files::TensorFiles;
use crate::{Conversion, Precision};

fn values(files: &Files) -> BTreeMap<String, Vec<f32>> {
    let files = TensorFiles::open(&named_files(files.clone())).unwrap();
    files.iter().map(|tensor| (tensor.name.clone(), tensor.to_f32().unwrap())).collect()
}

/// candle's reader of Q4_0 is the independent one.
#[test]
fn both_formats_expand_to_the_same_weights_and_convert_without_a_loss() {
    for cfg in tiny_configs().into_iter().filter(|cfg| cfg.rope_scaling.is_none()) {
        let folder = Folder::new("int4-formats", &cfg, &sharded(&varied_weights(&cfg, 1), Dtype::BF16, 2));
        let import = folder.inspect().into_int4().unwrap();
        let error = import.write(&mut Files::new(), &AtomicU64::new(0)).unwrap().unwrap();
        // Uniform weights on 16 levels. `down_proj` has 48 inputs, and stays as it is.
        assert!(error.rounded == 12 && (0.06..0.07).contains(&error.relative()), "{error}");
        let (files, config) = (written(&import).unwrap(), &import.config_json);
        let (stored, expected, mut gguf) = (named_files(files.clone()), values(&files), Vec::new());
        let file = GgufFile::of_model(&GgufFamily::of(config).unwrap(), &stored, None, GgufPrecision::Own).unwrap();
        file.write(&mut gguf).unwrap();
        assert_eq!(gguf.len() as u64, file.len_bytes());
        folder.write("model.gguf", &gguf);
        let read = || Import::inspect(&folder.0.join("model.gguf")).unwrap();
        assert!(!read().is_int4());
        for import in [read(), read().into_int4().unwrap()] {
            assert!(values(&written(&import).unwrap()) == expected, "{cfg:?}");
        }
        let (conversion, mut expanded) = (Conversion::new(&stored, None, Precision::F32).unwrap(), Files::new());
        conversion.write(&mut expanded).unwrap();
        assert!(values(&expanded) == expected);
        assert!(!ModelShape::from_json(&conversion.config_json(config).unwrap()).unwrap().is_int4);
    }
}

#[test]
fn scales_are_exact_in_both_16_bit_types() {
    for size in [0.0, 1e-9, 3e-6, 1.2345e-4, 0.0271, -0.7, 913.0] {
        let scale = Group::quantize(&std::array::from_fn(|i| size * (i as f32).cos())).scale;
        let rounded = [half::f16::from_f32(scale).to_f32(), half::bf16::from_f32(scale).to_f32()];
        assert!(
            rounded.map(f32::to_bits) == [scale.to_bits(); 2]
                && (size + 8.0 * scale).abs() <= size.abs() / 256.0 + 3e-7
        );
    }
}

/// The matrix spans more than one block of the reader.
#[test]
fn a_calibrated_checkpoint_keeps_its_numbers_and_its_choice_of_layers() {
    let (rows, name) = (8200, "model.layers.0.mlp.up_proj.weight");
    let (code, scale) = (|i: usize| u8::try_from(i % 13).unwrap(), |group: usize| (group % 11) as f32 / 64.0);
    let specs = [
        (format!("{name}_packed"), Dtype::I32, vec![rows, 16]),
        (format!("{name}_scale"), Dtype::BF16, vec![rows, 2]),
        ("model.layers.0.mlp.down_proj.weight".into(), Dtype::BF16, vec![2, 32]),
    ];
    let (mut files, specs) = (Files::new(), specs.map(|(name, dtype, shape)| TensorSpec { name, dtype, shape }));
    SafetensorsWriter::new(specs, &[])
        .write(&mut files, SINGLE_FILE, |index, out| match index {
            0 => out.write_bytes(&(0..rows * 64).map(|i| code(2 * i) | code(2 * i + 1) << 4).collect::<Vec<_>>()),
            1 => out.write_f32(&(0..rows * 2).map(scale).collect::<Vec<_>>()),
            _ => out.write_f32(&[1.0; 64]),
        })
        .unwrap();
    let folder = Folder::new("int4-calibrated", &tiny_config(), &files);
    let with = |pointer: &str, value: Value| {
        let mut section = int4::section([]);
        *section.pointer_mut(pointer).unwrap() = value;
        folder.write(
            "config.json",
            &int4::declare(tiny_config().to_json().replace("llama", "other").as_bytes(), section),
        );
        Import::inspect(&folder.0)
    };
    let import = with("/config_groups/group_0/weights/group_size", json!(64)).unwrap();
    let found = &values(&written(&import).unwrap())[name];
    assert!(found.iter().copied().eq((0..rows * 128).map(|i| (f32::from(code(i)) - 8.0) * scale(i / 64))));
    let config: Value = serde_json::from_slice(&import.config_json).unwrap();
    assert_eq!(config[int4::KEY], int4::section([("model.layers.0.mlp.down_proj.weight", &[2, 32][..])]));

    for (pointer, value, named) in [
        ("", json!({ "quant_method": "bitsandbytes", "load_in_4bit": true, "bnb_4bit_quant_type": "nf4" }), "NF4"),
        ("/quant_method", json!("awq"), "AWQ"),
        ("/quant_method", json!("fp8"), "FP8"),
        ("/config_groups/group_0/weights", json!({ "type": "float", "num_bits": 8 }), "FP8"),
        ("/config_groups/group_0/weights/symmetric", json!(false), "zero points"),
        ("/config_groups/group_0/weights/group_size", json!(-1), "group size -1"),
    ] {
        let error = with(pointer, value).unwrap_err().to_string();
        assert!(error.contains(named) && error.contains("model.quantize"), "{error}");
    }
}
