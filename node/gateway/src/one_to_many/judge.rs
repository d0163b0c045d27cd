//! Judges of answers to applications.

use super::verdict::{asked_again, number_in};
use crate::api::images::ImagePart;
use crate::gateway::Gateway;
use async_trait::async_trait;
use serde_json::Value;
use starling_protocol::ModelName;

/// An answer with its request, for a judge.
#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    /// The application's request, in the form of its API.
    pub request: &'a Value,
    /// The model's text, with tool calls as it wrote them.
    pub text: &'a str,
    /// Id of the task, which all answers to one request share.
    pub task: &'a str,
}

/// Why an answer has no score. Its group is not trained on.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JudgeError {
    /// The judge is missing now, or failed.
    #[error("the judge failed: {0}")]
    Failed(String),
    /// The judge's answer has no score in it.
    #[error("the judge: expected a number from 0 to 10, got {0:?}")]
    NoNumber(String),
}

/// Scores answers.
#[async_trait]
pub trait Judge: Send + Sync + 'static {
    /// The answer's reward, a finite number; more is better.
    ///
    /// # Errors
    /// [`JudgeError`]; then the answer has no reward.
    async fn score(&self, gateway: &Gateway, answer: &Candidate<'_>) -> Result<f64, JudgeError>;
}

/// A model of the mesh, which is asked for a number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ModelJudge(pub ModelName);

const TASK: &str = "You rate answers of an assistant. You are shown a request and one answer to it. Say how good the answer \
    is: a whole number from 0, useless, to 10, perfect. Say the number and nothing else.";
const EXPECTED: &str = "one whole number from 0 to 10";
/// Most tokens of a verdict: the number, with the words that some models write around it.
const ANSWER_TOKENS_MAX: u32 = 16;

#[async_trait]
impl Judge for ModelJudge {
    async fn score(&self, gateway: &Gateway, answer: &Candidate<'_>) -> Result<f64, JudgeError> {
        let shown = ["messages", "input", "prompt"].iter().find_map(|field| answer.request.get(field));
        let shown = without_images(shown.unwrap_or(&Value::Null));
        let question = format!("Request:\n{shown}\n\nAnswer:\n{}\n\nYour number:", answer.text);
        let ask = async |question: &str| {
            let asked = gateway.ask(&self.0, TASK, question, ANSWER_TOKENS_MAX).await;
            asked.map_err(|e| JudgeError::Failed(e.to_string()))
        };
        let mut message = ask(&question).await?;
        if number_in(&message).is_none() {
            message = ask(&asked_again(&question, &message, EXPECTED)).await?;
        }
        number_in(&message).map(|n| n / 10.0).ok_or(JudgeError::NoNumber(message))
    }
}

/// The judge reads the request as text, where one image in base64 would fill its context.
fn without_images(value: &Value) -> Value {
    match value {
        _ if ImagePart::ALL.iter().any(|part| value["type"] == part.name()) => "[image]".into(),
        Value::Array(items) => items.iter().map(without_images).collect(),
        Value::Object(fields) => fields.iter().map(|(key, field)| (key, without_images(field))).collect(),
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    #[test]
    fn a_judge_gets_a_note_for_each_image() {
        let request = |image| json!([{ "role": "user", "content": [{ "type": "text", "text": "a" }, image] }]);
        for kind in ["image", "image_url", "input_image"] {
            assert_eq!(
                super::without_images(&request(json!({ "type": kind, "data": "AAAA" }))),
                request(json!("[image]"))
            );
        }
    }
}
