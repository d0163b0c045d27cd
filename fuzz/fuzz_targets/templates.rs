//! Any text as a model's chat template, which comes from whoever brought the model: refused or rendered, in bounded time and
//! memory.
#![no_main]

use libfuzzer_sys::fuzz_target;
use starling_gateway::text::{ChatFormat, ModelFiles, TemplateContext, TemplateValue, byte_model};

fuzz_target!(|data: &[u8]| {
    let format = ChatFormat::new(&ModelFiles {
        image_token: None,
        tokenizer: byte_model::tokenizer_json().as_bytes(),
        tokenizer_config: Some(byte_model::tokenizer_config_json().as_bytes()),
        chat_template: Some(data),
        config: br#"{"max_position_embeddings": 4096}"#,
        generation_config: None,
    });
    let Ok(format) = format else { return };
    let message = |role: &str, content: &str| {
        TemplateValue::from_iter([("role", TemplateValue::from(role)), ("content", content.into())])
    };
    let messages = [message("user", "a"), message("assistant", "b"), message("user", "c")];
    let context = TemplateContext::default();
    let _ = format.render_full(&messages, &context, true);
    let _ = format.render_suffix(&messages, &context, 2, None);
});
