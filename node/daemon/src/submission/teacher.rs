//! Whether a teacher fits its student, whose tokens it scores as they are.

use super::job_models::SmallFiles;
use crate::error::AdminError;
use crate::serving::model_files::chat_format;
use serde_json::Value;
use starling_gateway::supervised::tokenize;
use starling_gateway::text::ChatFormat;
use starling_protocol::ModelName;
use std::collections::{BTreeMap, BTreeSet};

const SAMPLE_CHAT: &str = r#"{"messages": [{"role": "user", "content": "Q"}, {"role": "assistant", "content": "A"}]}"#;
const SAMPLE_TEXT: &str = r#"{"prompt": "Q", "completion": " A"}"#;

/// How a teacher differs from its student.
#[derive(Default)]
pub(super) struct Differences {
    pub(super) warnings: Vec<String>,
    /// See [`starling_protocol::teacher::TeacherSpec`].
    pub(super) student_ends: Vec<u32>,
    pub(super) teacher_ends: Vec<u32>,
}

/// Refuses a teacher with another vocabulary. Blocks.
pub(super) fn check(
    (student, own): (&ModelName, &SmallFiles),
    (teacher, other): (&ModelName, &SmallFiles),
) -> Result<Differences, AdminError> {
    if let Some((id, own, other)) = first_difference(own, other) {
        return Err(AdminError::bad(format!(
            "teacher.model: expected the tokenizer of {student}, in which token {id} is {own}, got that of {teacher}, in \
             which it is {other}; such a model can teach through its transcripts"
        )));
    }
    // The import refuses a model without a chat format, and says why.
    let (Ok(own), Ok(other)) = (chat_format(own), chat_format(other)) else { return Ok(Differences::default()) };
    let (mut warnings, mut student_ends, mut teacher_ends) = (Vec::new(), Vec::new(), Vec::new());
    let [of_own, of_other] = [&own, &other].map(|format| [SAMPLE_CHAT, SAMPLE_TEXT].map(|row| sample(format, row)));
    let [own_ends, other_ends] =
        [&of_own, &of_other].map(|samples| samples.iter().flatten().map(|(_, end)| *end).collect::<BTreeSet<u32>>());
    if own_ends != other_ends {
        student_ends.extend(own_ends.union(&other_ends).filter(|end| own.stop_ids().contains(end)));
        teacher_ends.extend(other_ends);
    }
    if let Some(((own, _), (other, _))) = of_own[0].as_ref().zip(of_other[0].as_ref()).filter(|(a, b)| a.0 != b.0) {
        warnings.push(format!(
            "teacher.model: {teacher} scores prompts in the chat template of {student}, {own:?}, and not in its own, {other:?}"
        ));
    }
    if other.context_len() < own.context_len() {
        warnings.push(format!(
            "teacher.model: {teacher} has a context of {} tokens and {student} one of {}: longer sequences are not scored",
            other.context_len(),
            own.context_len()
        ));
    }
    Ok(Differences { warnings, student_ends, teacher_ends })
}

/// The prompt of `row`, and the token that ends its answer.
fn sample(format: &ChatFormat, row: &str) -> Option<(String, u32)> {
    let sequence = tokenize(format, row).ok()?.sequences.pop()?;
    let (start, end) = *sequence.trained.first()?;
    Some((format.decode_all(&sequence.tokens[..start]), sequence.tokens[end - 1]))
}

/// The first id that two models' tokenizers give to different tokens, with these. The teacher may have more tokens.
fn first_difference(own: &SmallFiles, teacher: &SmallFiles) -> Option<(u64, String, String)> {
    let (own, teacher) = (vocabulary(own), vocabulary(teacher));
    let (id, token) = own.into_iter().find(|(id, token)| teacher.get(id) != Some(token))?;
    Some((id, format!("{token:?}"), teacher.get(&id).map_or("missing".into(), |token| format!("{token:?}"))))
}

fn vocabulary(files: &SmallFiles) -> BTreeMap<u64, String> {
    let tokenizer: Value =
        files.get("tokenizer.json").and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default();
    let vocab = &tokenizer["model"]["vocab"];
    let by_name =
        vocab.as_object().into_iter().flatten().filter_map(|(token, id)| Some((id.as_u64()?, token.as_str())));
    // Unigram models list their tokens with scores.
    let listed = (0..).zip(vocab.as_array().into_iter().flatten()).filter_map(|(id, it)| Some((id, it[0].as_str()?)));
    let added = tokenizer["added_tokens"].as_array().into_iter().flatten();
    let added = added.filter_map(|token| Some((token["id"].as_u64()?, token["content"].as_str()?)));
    by_name.chain(listed).chain(added).map(|(id, token)| (id, token.to_owned())).collect()
}
