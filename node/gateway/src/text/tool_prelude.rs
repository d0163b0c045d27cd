//! The chat template of an export. Where a model's template renders no tools, the gateway writes them into the messages
//! (`request/tools_as_text.rs`). Other programs would leave them out, so the export's template begins with the same in
//! Jinja.

use super::{ChatFormat, FormatError, ModelFiles, ToolFormat, ToolSupport, parse_json, template_source};

fn prelude(has_system_role: bool) -> String {
    [
        "{%- set has_system_role = ",
        &has_system_role.to_string(),
        " -%}\n",
        include_str!("tool_prelude.jinja").trim_end(),
    ]
    .concat()
}

/// The model's own template. So an export that is imported again is the same model, and gets no second prelude.
pub(super) fn without_prelude(template: String) -> String {
    let own = [true, false].into_iter().find_map(|has_system_role| template.strip_prefix(&prelude(has_system_role)));
    own.map(str::to_owned).unwrap_or(template)
}

impl ChatFormat {
    /// The template with which other programs render tools as the gateway does, for the `files` of this format. `None`
    /// if the model's own renders any part of them, or the model has another format of calls than JSON.
    ///
    /// # Errors
    /// As [`ChatFormat::new`].
    pub fn template_with_tools(&self, files: &ModelFiles<'_>) -> Result<Option<String>, FormatError> {
        let about = files.tokenizer_config.map(|bytes| parse_json("tokenizer_config.json", bytes)).transpose()?;
        let Some((own, None)) = template_source(files, &about.unwrap_or_default())? else { return Ok(None) };
        let ToolSupport { definitions, calls_max, results, system, .. } = self.with_tools;
        let renders_none = !definitions && calls_max == 0 && !results && self.tool_format == ToolFormat::Json;
        Ok(renders_none.then(|| prelude(system) + &without_prelude(own)))
    }
}
