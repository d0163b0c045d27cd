//! Folders through both phases of an import.

use std::path::PathBuf;

use serde_json::{Value, json};
use starling_fixtures::scratch_dir;

use super::*;
use crate::examples::{tiny_config, tiny_configs};
use crate::tensor_files::{INDEX_FILE, named_files};
use crate::testing::{Weights, sharded, varied_weights};

#[path = "int4_tests.rs"]
mod four_bits;

type Files = BTreeMap<String, Vec<u8>>;

/// A folder that is removed after the test.
struct Folder(PathBuf);

impl Folder {
    /// The configuration is on one line and has a key that the engine does not read.
    fn new(name: &str, cfg: &LlamaConfig, weights: &Files) -> Self {
        let folder = Self(scratch_dir(name));
        let mut config: Value = serde_json::from_str(&cfg.to_json()).unwrap();
        config["transformers_version"] = json!("5.0.0");
        folder.write("config.json", format!("{config}\r\n").as_bytes());
        weights.iter().for_each(|(name, bytes)| folder.write(name, bytes));
        folder
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        std::fs::write(self.0.join(name), bytes).unwrap();
    }

    fn inspect(&self) -> Import {
        Import::inspect(&self.0).unwrap()
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn written(import: &Import) -> Result<Files, CheckpointError> {
    let (mut sink, count) = (Files::new(), AtomicU64::new(0));
    import.write(&mut sink, &count)?;
    let len_bytes = sink.values().map(Vec::len).sum::<usize>() as u64;
    assert_eq!((import.len_bytes(), count.into_inner()), (Ok(len_bytes), len_bytes));
    Ok(sink)
}

#[test]
fn shards_stay_as_they_came() {
    // The last one has embeddings of more than one block.
    for cfg in tiny_configs().into_iter().chain([LlamaConfig { vocab_size: 40_000, ..tiny_config() }]) {
        let weights = varied_weights(&cfg, 3);
        let files = sharded(&weights, Dtype::BF16, 3);
        let folder = Folder::new("import-layouts", &cfg, &files);
        let import = folder.inspect();
        assert_eq!((import.config(), import.parameter_count()), (Ok(&cfg), cfg.parameter_count()));
        assert_eq!(import.dtype(), Dtype::BF16);
        assert!(written(&import).unwrap() == files);
        assert_eq!(import.small_files()["config.json"], std::fs::read(folder.0.join("config.json")).unwrap());
    }
}

#[test]
fn an_unknown_architecture_is_copied_after_its_headers_are_checked() {
    let specs = [("experts", Dtype::BF16, vec![2, 3, 4]), ("scales", Dtype::U8, vec![5]), ("max", Dtype::F32, vec![])];
    let writer =
        SafetensorsWriter::new(specs.map(|(name, dtype, shape)| TensorSpec { name: name.into(), dtype, shape }), &[]);
    let mut files = Files::new();
    let filled = writer.write(&mut files, SINGLE_FILE, |i, out| match i {
        0 => out.write_f32(&[0.5; 24]),
        1 => out.write_bytes(&[255; 5]),
        _ => out.write_f32(&[f32::INFINITY]),
    });
    filled.unwrap();
    let folder = Folder::new("import-unknown", &tiny_config(), &files);
    folder.write("config.json", br#"{"model_type": "qwen3_moe"}"#);
    let import = folder.inspect();
    let unknown = UnknownArchitecture { model_type: "qwen3_moe".into() };
    assert_eq!((import.config(), import.parameter_count()), (Err(unknown), 30));
    assert_eq!(written(&import).unwrap(), files);
    folder.write(SINGLE_FILE, files[SINGLE_FILE].split_last().unwrap().1);
    let e = Import::inspect(&folder.0).unwrap_err();
    assert!(matches!(e, CheckpointError::SafetensorsFile { ref path, .. } if path.ends_with(SINGLE_FILE)), "{e}");
}

#[test]
fn nan_and_infinity_are_refused_in_every_type() {
    let (cfg, want) = (tiny_config(), "model.layers.1.mlp.up_proj.weight");
    for dtype in [Dtype::F32, Dtype::F16, Dtype::BF16] {
        for factor in [f64::NAN, f64::INFINITY] {
            let weights = varied_weights(&cfg, 3);
            let scaled = weights
                .iter()
                .map(|(name, t)| (name.to_owned(), if name == want { (t * factor).unwrap() } else { t.clone() }));
            let folder = Folder::new("import-nan", &cfg, &sharded(&Weights(scaled.collect()), dtype, 2));
            let e = written(&folder.inspect()).unwrap_err();
            assert!(matches!(e, CheckpointError::NonFinite { ref name } if name == want), "{e}");
        }
    }
}

#[test]
fn a_file_that_changes_or_shrinks_after_the_inspection_is_refused() {
    let cfg = tiny_config();
    let files = sharded(&varied_weights(&cfg, 3), Dtype::F32, 1);
    let shrink = |file: &std::fs::File| file.set_len(5000).unwrap();
    let touch = |file: &std::fs::File| file.set_modified(std::time::UNIX_EPOCH).unwrap();
    for (change, want) in [(shrink as fn(&std::fs::File), "bytes, got 5000"), (touch, "it was written to")] {
        let folder = Folder::new("import-changed", &cfg, &files);
        let import = folder.inspect();
        change(&std::fs::File::options().write(true).open(folder.0.join(SINGLE_FILE)).unwrap());
        let CheckpointError::Changed(cause) = written(&import).unwrap_err() else { panic!("{want}") };
        assert!(cause.to_string().contains(SINGLE_FILE) && cause.to_string().ends_with(want), "{cause}");
    }
}

#[test]
fn stored_files_with_an_output_layer_of_their_own_are_untied_although_their_configuration_stays() {
    let cfg = tiny_config();
    let weights = varied_weights(&cfg, 3);
    for (factor, tied) in [(1.0, true), (1.5, false)] {
        let mut tensors: Vec<_> = weights.iter().map(|(name, t)| (name.to_owned(), t.clone())).collect();
        tensors.push((OUTPUT.into(), (&tensors[0].1 * factor).unwrap()));
        let folder = Folder::new("import-untied", &cfg, &sharded(&Weights(tensors), Dtype::BF16, 2));
        let import = folder.inspect();
        let stored = named_files(written(&import).unwrap());
        assert!(stored.contains_key(INDEX_FILE));
        let config = &import.small_files()["config.json"];
        assert!(LlamaConfig::from_json(config).unwrap().tie_word_embeddings);
        let want = LlamaConfig { tie_word_embeddings: tied, ..cfg.clone() };
        assert_eq!((&LlamaConfig::of_files(config, &stored).unwrap(), import.config()), (&want, Ok(&want)));
        let exported = crate::Conversion::new(&stored, None, crate::Precision::Own).unwrap().config_json(config);
        assert_eq!(LlamaConfig::from_json(&exported.unwrap()).unwrap(), want);
    }
}
