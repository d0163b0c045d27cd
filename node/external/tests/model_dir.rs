//! What of a peer's model reaches an engine, and what is refused.

use serde_json::{Value, json};
use starling_checkpoint::tensor_files::{INDEX_FILE, SINGLE_FILE, named_files};
use starling_external::{ModelDir, ModelDirError, ModelFiles, Python, check_config};

#[derive(Clone)]
struct Model {
    files: ModelFiles,
    weights: ModelFiles,
}

impl Model {
    fn embedded() -> Self {
        let directory = starling_fixtures::repository().join("node/embedded");
        let read = |name: &str| (name.to_owned(), std::fs::read(directory.join(name)).unwrap());
        let files =
            ["config.json", "generation_config.json", "tokenizer.json", "tokenizer_config.json", "chat_template.jinja"];
        Self { files: files.map(read).into(), weights: [read(SINGLE_FILE)].into() }
    }

    /// The model with the keys of `more` in its `file`.
    fn with(mut self, file: &str, more: &Value) -> Self {
        let mut config: Value = serde_json::from_slice(&self.files[file]).unwrap();
        config.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        self.files.insert(file.into(), config.to_string().into());
        self
    }

    /// The files that an engine gets. Nothing is left of them afterwards, nor of a model that was refused.
    fn written(&self) -> Result<ModelFiles, ModelDirError> {
        let directory = tempfile::tempdir().unwrap();
        let python = Python::new("python".into(), directory.path()).unwrap();
        let written = ModelDir::create(&python, &self.files, &named_files(self.weights.clone())).map(|model| {
            let entries = std::fs::read_dir(model.path()).unwrap().map(Result::unwrap);
            entries.map(|e| (e.file_name().into_string().unwrap(), std::fs::read(e.path()).unwrap())).collect()
        });
        assert_eq!(std::fs::read_dir(python.scratch()).unwrap().count(), 0);
        written
    }

    fn written_json(&self, file: &str) -> Value {
        serde_json::from_slice(&self.written().unwrap()[file]).unwrap()
    }

    #[track_caller]
    fn assert_refused(&self, parts: &[&str]) {
        let Err(error @ ModelDirError::Refused { .. }) = self.written() else { panic!("not refused: {parts:?}") };
        assert!(parts.iter().all(|part| error.to_string().contains(part)), "{error}: {parts:?}");
    }
}

#[test]
fn an_engine_gets_weights_configuration_and_a_tokenizer_without_a_chat_template() {
    let about = json!({
        "chat_template": "{{ 1 }}", "tokenizer_class": "Other", "tokenizer_file": null, "unk_token": "<absent>",
        "special_tokens_map_file": "/home/a/map.json", "bos_token": { "content": "<|user|>" },
    });
    let mut model = Model::embedded().with("tokenizer_config.json", &about);
    model.files.insert("adapter_config.json".into(), br#"{"base_model_name_or_path": "a/b"}"#.into());
    model.files.extend(["LICENSE", "NOTICE", "README.md", "merges.txt"].map(|name| (name.to_owned(), Vec::new())));
    let written = model.written().unwrap();
    assert!(written.keys().eq(["config.json", SINGLE_FILE, "tokenizer.json", "tokenizer_config.json"]));
    assert!(written[SINGLE_FILE] == model.weights[SINGLE_FILE]);
    let class = "PreTrainedTokenizerFast";
    assert_eq!(
        model.written_json("tokenizer_config.json"),
        json!({ "tokenizer_class": class, "bos_token": "<|user|>", "eos_token": "<|end|>", "pad_token": "<|pad|>" })
    );
    model.files.remove("tokenizer_config.json");
    assert_eq!(
        model.written_json("tokenizer_config.json"),
        json!({ "tokenizer_class": class, "eos_token": "<|end|>" })
    );
}

#[test]
fn harmless_keys_pass_and_the_origin_of_a_checkpoint_is_left_out() {
    let harmless = json!({
        "_attn_implementation_autoset": true, "attn_implementation": "sdpa", "quantization_config": null,
        "transformers.js_config": { "kv_cache_dtype": { "fp16": "float16" } }, "use_mamba_kernels": true,
        "time_step_limit": [0.0, { "__float__": "Infinity" }], "label2id": { "a_file": 0 },
        "vision_config": { "model_type": "", "drop_path": 0.1, "architecture": "mobilenetv5_300m_enc" },
    });
    let model = Model::embedded().with("config.json", &harmless);
    let expected: Value = serde_json::from_slice(&model.files["config.json"]).unwrap();
    let mut origin = json!({ "_name_or_path": "/etc", "auto_map": { "AutoModel": "a.B" }, "vision_config": harmless["vision_config"] });
    origin["vision_config"]["_name_or_path"] = "owner/name".into();
    assert_eq!(model.with("config.json", &origin).written_json("config.json"), expected);
}

#[test]
fn remote_code_is_refused_only_where_transformers_lacks_the_architecture() {
    let check = |config: Value| starling_external::check_architecture(config.to_string().as_bytes(), &["phi3".into()]);
    check(json!({ "model_type": "phi3", "auto_map": { "AutoModel": "a.B" } })).unwrap();
    check(json!({ "model_type": "own", "auto_map": {} })).unwrap();
    let error = check(json!({ "model_type": "own", "auto_map": ["a.B", null] })).unwrap_err().to_string();
    assert!(error.contains("`auto_map`") && error.contains("would need remote code"), "{error}");
}

#[test]
fn keys_that_select_code_files_or_repositories_are_refused_at_any_depth() {
    let embedded = Model::embedded();
    let (code, place, kernel) = ("selects code", "a file or a repository", "kernels from a hub");
    for (key, value, reason) in [
        ("auto_mapping", json!({ "parent_library": "a" }), "remote code"),
        ("_auto_class", json!("AutoConfig"), "remote code"),
        ("trust_remote_code", json!(true), "remote code"),
        ("attn_implementation", json!("owner/kernel"), kernel),
        ("_attn_implementation_internal", json!("paged|owner/kernel@main"), kernel),
        ("_attn_implementation", json!({ "text_config": "owner/kernel" }), kernel),
        ("experts_implementation", json!("sonicmoe"), kernel),
        ("custom_pipelines", json!({ "a": { "impl": "a.B" } }), code),
        ("custom_generate", json!("owner/name"), code),
        ("io_processor_plugin", json!("a"), code),
        ("fusion_config", json!({ "a": true }), code),
        ("kernel_config", json!({ "RMSNorm": "owner/kernel" }), code),
        ("use_kernels", json!(true), code),
        ("allow_all_kernels", json!(true), code),
        ("sentence_transformers", json!({ "activation_fn": "a.B" }), code),
        ("sbert_ce_default_activation_function", json!("a.B"), code),
        ("attribute_map", json!({ "a": "transformers_weights" }), code),
        ("__class__", json!("a"), code),
        ("quantization_config", json!({ "quant_method": "mxfp4" }), "unquantized checkpoint"),
        ("compression_config", json!({ "format": "a" }), "unquantized checkpoint"),
        ("transformers_weights", json!("adapter_model.bin"), place),
        ("configuration_files", json!(["config.4.0.0.json"]), place),
        ("speculators_config", json!({ "verifier": { "name_or_path": "owner/name" } }), place),
        ("text_model_id", json!("owner/name"), place),
        ("backbone", json!("owner/name"), place),
        ("gguf_file", json!("a.gguf"), place),
        ("index_path", json!("/a"), place),
        ("tokenizer_file", json!("../a.json"), place),
        ("fast_tokenizer_files", json!(["tokenizer.4.0.0.json"]), place),
        ("init_inputs", json!(["/a"]), place),
        ("vocab", json!("/a"), place),
        ("architecture", json!("hf-hub:owner/name"), "plain name"),
        ("architectures", json!(["a:B"]), "plain name"),
    ] {
        let nested = json!({ "vision_config": { "blocks": [{ key: value }] } });
        for (more, path) in [(json!({ key: value }), key.to_owned()), (nested, format!("vision_config.blocks.{key}"))] {
            for file in ["config.json", "tokenizer_config.json"] {
                let model = embedded.clone().with(file, &more);
                model.assert_refused(&[&format!("{file}: expected"), &format!("`{path}`"), reason]);
                assert_eq!(check_config(&model.files["config.json"]).is_err(), file == "config.json", "{path}");
            }
        }
    }
}

#[test]
fn a_configuration_that_only_python_would_read_is_refused() {
    for file in ["config.json", "tokenizer_config.json", "tokenizer.json"] {
        let mut model = Model::embedded();
        model.files.insert(file.into(), br#"{"a": NaN, "auto_map": {"AutoModel": "a.B"}}"#.into());
        model.assert_refused(&[file, "line 1"]);
    }
}

#[test]
fn code_pickles_and_paths_are_refused_by_their_names() {
    let embedded = Model::embedded();
    for (name, reason) in [
        ("modeling.py", "Python code"),
        ("pytorch_model.bin", "a pickle"),
        ("model.pt", "a pickle"),
        ("model.safetensors.pkl", "a pickle"),
        ("kernel.so", "another kind of file"),
        ("../model.safetensors", "without a directory"),
        ("/model.safetensors", "without a directory"),
        ("a/config.json", "without a directory"),
        ("*.safetensors", "without a directory"),
        ("", "without a directory"),
    ] {
        let (mut small, mut large) = (embedded.clone(), embedded.clone());
        small.files.insert(name.into(), Vec::new());
        large.weights.insert(name.into(), embedded.weights[SINGLE_FILE].clone());
        [small, large].iter().for_each(|model| model.assert_refused(&[name, reason]));
    }
    // A file among the weights must not replace one that was checked.
    let mut model = embedded;
    model.weights.insert("config.json".into(), b"{}".into());
    model.assert_refused(&["config.json: expected a name that ends in .safetensors"]);
}

#[test]
fn weights_must_be_safetensors_whatever_their_name() {
    let mut model = Model::embedded();
    let whole = model.weights.remove(SINGLE_FILE).unwrap();
    model.assert_refused(&["expected weights in safetensors, got no such file"]);
    // A pickle of an empty dictionary, the start of an archive of `torch.save`, and a file that was cut.
    for content in [b"\x80\x04\x95\x02\0\0\0\0\0\0\0}.", &b"PK\x03\x04\0\0\x08\x08\0\0"[..], &whole[..whole.len() - 1]]
    {
        model.weights.insert(SINGLE_FILE.into(), content.into());
        model.assert_refused(&["model.safetensors: expected safetensors", "save_pretrained"]);
    }
}

#[test]
fn a_shard_index_names_only_the_models_own_shards() {
    let indexed = |index: Value| {
        let mut model = Model::embedded();
        model.weights.insert(INDEX_FILE.into(), index.to_string().into());
        model
    };
    let placed = |place: &str| indexed(json!({ "metadata": {}, "weight_map": { "a": SINGLE_FILE, "b": place } }));
    assert!(placed(SINGLE_FILE).written().unwrap().contains_key(INDEX_FILE));
    for place in ["../model.safetensors", "/a/model.safetensors", "other.safetensors", "tokenizer.json", INDEX_FILE] {
        placed(place).assert_refused(&[INDEX_FILE, &format!("{place:?} for `b`")]);
    }
    for index in [json!({}), json!({ "weight_map": { "a": ["../b"] } })] {
        indexed(index).assert_refused(&[INDEX_FILE, "`weight_map`"]);
    }
}
