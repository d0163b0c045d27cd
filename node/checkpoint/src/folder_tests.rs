//! Folders as people have them: two models, half of one, an adapter, other formats.

use super::*;
use crate::examples::tiny_config;
use crate::testing::{Loaded, Weights, load, varied_weights};
use starling_fixtures::scratch_dir;

/// A folder that is removed after the test.
struct Folder(PathBuf);

impl Folder {
    fn new(name: &str) -> Self {
        Self(scratch_dir(name))
    }

    fn file(&self, name: &str, bytes: impl AsRef<[u8]>) {
        std::fs::create_dir_all(self.0.join(name).parent().unwrap()).unwrap();
        std::fs::write(self.0.join(name), bytes).unwrap();
    }

    fn remove(&self, name: &str) {
        std::fs::remove_file(self.0.join(name)).unwrap();
    }

    /// Saves weights in `parts` shards with an index, as `transformers` saves a larger model.
    fn save_sharded(&self, weights: &Weights, parts: usize) {
        let bytes = weights.to_safetensors();
        let all = safetensors::SafeTensors::deserialize(&bytes).unwrap();
        let mut names = all.names();
        names.sort_unstable();
        let mut map = serde_json::Map::new();
        for (n, part) in names.chunks(names.len().div_ceil(parts)).enumerate() {
            let file = format!("model-{:05}-of-{parts:05}.safetensors", n + 1);
            let views = part.iter().map(|name| (*name, all.tensor(name).unwrap()));
            self.file(&file, safetensors::serialize(views, None).unwrap());
            map.extend(part.iter().map(|name| ((*name).to_owned(), file.clone().into())));
        }
        self.file(INDEX, serde_json::json!({ "metadata": {}, "weight_map": map }).to_string());
    }

    fn load(&self) -> Result<Loaded, CheckpointError> {
        load(&self.0)
    }

    fn refused(&self) -> String {
        self.load().unwrap_err().to_string()
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn saved(name: &str, seed: u64) -> (Folder, Weights) {
    let folder = Folder::new(name);
    let (config, weights) = (tiny_config(), varied_weights(&tiny_config(), seed));
    folder.file("config.json", config.to_json());
    folder.file(WHOLE, weights.to_safetensors());
    (folder, weights)
}

#[test]
fn of_two_models_in_one_folder_neither_is_served() {
    let (folder, new) = saved("two-models", 1);
    folder.save_sharded(&varied_weights(&tiny_config(), 2), 2);
    let e = folder.refused();
    assert!(e.contains("expected one model, got two: model.safetensors, and model-00001-of-00002.safetensors"), "{e}");
    assert!(e.contains("model.safetensors.index.json; delete the one that is out of date"), "{e}");
    // With one shard deleted it is still unclear which model counts.
    folder.remove("model-00002-of-00002.safetensors");
    assert!(folder.refused().contains("got two"));
    // An index without shards is no model, so the single file counts.
    folder.remove("model-00001-of-00002.safetensors");
    let bytes = |weights: &Weights| weights.to_safetensors();
    assert_eq!(bytes(&folder.load().unwrap().weights), bytes(&new));
    // mlx-lm writes an index beside a single file too.
    let map: serde_json::Map<_, _> = new.iter().map(|(name, _)| (name.to_owned(), WHOLE.into())).collect();
    folder.file(INDEX, serde_json::json!({ "weight_map": map }).to_string());
    assert_eq!(bytes(&folder.load().unwrap().weights), bytes(&new));
}

#[test]
fn half_a_model_is_refused_by_what_is_missing() {
    let (folder, weights) = saved("half-a-model", 1);
    folder.remove(WHOLE);
    folder.save_sharded(&weights, 3);
    let third = std::fs::read(folder.0.join("model-00003-of-00003.safetensors")).unwrap();
    folder.remove("model-00003-of-00003.safetensors");
    let e = folder.refused();
    assert!(e.contains("expected the 3 files that model.safetensors.index.json names, got no model-00003"), "{e}");
    folder.remove(INDEX);
    let e = folder.refused();
    assert!(e.contains("got only model-00001-of-00003.safetensors, model-00002-of-00003.safetensors"), "{e}");
    // All shards together are the model, with or without the index.
    folder.file("model-00003-of-00003.safetensors", third);
    assert_eq!(folder.load().unwrap().weights.to_safetensors(), weights.to_safetensors());
}

#[test]
fn a_tensor_is_taken_from_the_file_that_the_index_names() {
    let (folder, weights) = saved("tensor-twice", 1);
    folder.remove(WHOLE);
    folder.save_sharded(&weights, 2);
    // The last shard is an old file with all tensors; the index says which of them are read from it.
    let former = varied_weights(&tiny_config(), 2);
    folder.file("model-00002-of-00002.safetensors", former.to_safetensors());
    let loaded = folder.load().unwrap().weights;
    let first = |w: &Weights| w.iter().next().unwrap().1.flatten_all().unwrap().to_vec1::<f32>().unwrap();
    assert_eq!(first(&loaded), first(&weights));
}

#[test]
fn what_is_no_model_is_told_by_its_name() {
    let folder = Folder::new("no-model");
    assert!(folder.refused().contains("config.json"));
    folder.file("adapter_config.json", r#"{"base_model_name_or_path": "Qwen/Qwen3-0.6B", "peft_type": "LORA"}"#);
    folder.file("adapter_model.safetensors", b"");
    let e = folder.refused();
    assert!(e.contains("got an adapter of Qwen/Qwen3-0.6B; merge it into that model first"), "{e}");
    folder.remove("adapter_config.json");
    folder.remove("adapter_model.safetensors");
    folder.file("pytorch_model.bin", b"");
    assert!(folder.refused().contains("got pytorch_model.bin; save it as safetensors"));
    folder.file("checkpoint-500/config.json", b"{}");
    assert!(folder.refused().contains("name one of them: checkpoint-500"));
    folder.file("model-Q4_K_M.gguf", b"");
    assert!(folder.refused().contains("name one of them: model-Q4_K_M.gguf"));
    let cache = Folder::new("hub-cache");
    cache.file("snapshots/0f3a/config.json", b"{}");
    assert!(cache.refused().contains("name one of them: snapshots/0f3a"));
}

#[test]
fn files_that_another_system_saved_say_the_same() {
    let (folder, weights) = saved("windows", 1);
    folder.file("tokenizer.json", "{}\n");
    folder.file("chat_template.jinja", "{{ messages }}\n");
    let clean = folder.load().unwrap();
    let saved_by = |encode: fn(&str) -> Vec<u8>| {
        for name in ["config.json", "tokenizer.json", "chat_template.jinja"] {
            let text = text_file::read(std::fs::read(folder.0.join(name)).unwrap()).unwrap();
            folder.file(name, encode(&text.replace('\n', "\r\n")));
        }
        let loaded = folder.load().unwrap();
        assert_eq!((&loaded.config, &loaded.files), (&clean.config, &clean.files));
    };
    saved_by(|text| format!("\u{feff}{text}").into());
    saved_by(|text| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect());
    // An index without shards is no model either.
    folder.remove(WHOLE);
    folder.save_sharded(&weights, 2);
    let index = std::fs::read_to_string(folder.0.join(INDEX)).unwrap();
    folder.file(INDEX, format!("\u{feff}{index}"));
    assert!(folder.load().is_ok());
    folder.file("config.json", b"{ \"model_type\": \"gr\xfc\xdfe\" }");
    let e = folder.load().unwrap_err();
    assert!(matches!(e, CheckpointError::Text { ref path, .. } if path.ends_with("config.json")), "{e}");
}

#[test]
fn what_git_leaves_of_large_files_is_told_by_its_name() {
    let (folder, _) = saved("pointer", 1);
    let pointer = "version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 269060552\n";
    folder.file(WHOLE, pointer);
    let e = folder.refused();
    assert!(e.contains("model.safetensors: expected a model's weights, got a pointer of Git LFS"), "{e}");
    folder.file("model.gguf", pointer);
    let e = load(&folder.0.join("model.gguf")).unwrap_err().to_string();
    assert!(e.contains("model.gguf: expected a model's weights, got a pointer of Git LFS"), "{e}");
}

#[test]
fn an_adapter_beside_a_model_is_not_left_out() {
    let (folder, _) = saved("adapter-beside", 1);
    folder.file("adapter_config.json", r#"{"base_model_name_or_path": "base"}"#);
    assert!(folder.load().is_ok(), "its configuration alone changes nothing");
    folder.file("adapter_model.safetensors", b"");
    let e = folder.refused();
    assert!(e.contains("got a model and adapter_model.safetensors; merge the two"), "{e}");
}

#[test]
fn a_shard_index_cannot_leave_the_folder() {
    assert!(shard_places(br#"{"weight_map": {"a": "../../etc/passwd"}}"#).is_err());
    let places = shard_places(br#"{"weight_map": {"a": "m-1.safetensors", "b": "m-2.safetensors"}}"#).unwrap();
    assert_eq!(places["b"], "m-2.safetensors");
}
