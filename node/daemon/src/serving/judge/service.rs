//! Judges outside the mesh. Services that all speak OpenAI's API refuse different parts of it, and some of their models
//! think before they answer: each model gets the request that it accepts, which its answers reveal.

use crate::serving::backend::NodeBackend;
use parking_lot::{Mutex, MutexGuard};
use serde_json::{Value, json};
use starling_core::leader::JudgeFailure;
use starling_gateway::Backend;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Longest answer that is read.
const ANSWER_LEN_BYTES_MAX: usize = 1 << 20;
/// Tokens for a number or a letter, and for the text that some models write around it.
const ANSWER_TOKENS_MAX: u32 = 16;
/// Tokens for thoughts before the answer. Only tokens that are written cost money.
const THOUGHTS_TOKENS_MAX: u32 = 16_384;
/// Most changes to a request for one question.
const CHANGES_MAX: usize = 6;

/// Form of the requests that a model accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Manner {
    /// The token limit is called `max_completion_tokens`, not `max_tokens`.
    new_name: bool,
    tokens_max: u32,
    temperature: bool,
    /// The instruction is a message of its own.
    system: bool,
}

impl Manner {
    const USUAL: Self = Self { new_name: false, tokens_max: ANSWER_TOKENS_MAX, temperature: true, system: true };

    fn body(self, model: &str, instruction: &str, question: &str) -> Value {
        let messages = match self.system {
            true => json!([{ "role": "system", "content": instruction }, { "role": "user", "content": question }]),
            false => json!([{ "role": "user", "content": format!("{instruction}\n\n{question}") }]),
        };
        let mut body = json!({ "model": model, "messages": messages });
        body[if self.new_name { "max_completion_tokens" } else { "max_tokens" }] = self.tokens_max.into();
        if self.temperature {
            body["temperature"] = 0.into();
        }
        body
    }

    /// The form to try after a refusal, if the refusal's text tells what to change.
    fn after_refusal(mut self, message: &str) -> Option<Self> {
        let is_about = |words: &[&str]| words.iter().any(|word| message.contains(word));
        let too_many = ["too large", "context length", "maximum", "at most", "less than", "exceed"];
        if self.tokens_max > ANSWER_TOKENS_MAX && is_about(&too_many) {
            self.tokens_max = (self.tokens_max / 4).max(ANSWER_TOKENS_MAX);
        } else if is_about(&["max_tokens", "max_completion_tokens"]) {
            self.new_name = !self.new_name;
        } else if self.temperature && is_about(&["temperature"]) {
            self.temperature = false;
        } else if self.system && is_about(&["system", "role"]) {
            self.system = false;
        } else {
            return None;
        }
        Some(self)
    }

    /// The form with room for thoughts, if it had none.
    fn with_thoughts(self) -> Option<Self> {
        (self.tokens_max == ANSWER_TOKENS_MAX).then_some(Self { tokens_max: THOUGHTS_TOKENS_MAX, ..self })
    }
}

/// Asks services, and remembers the form of request for each model.
#[derive(Debug)]
pub(super) struct ServiceJudges {
    backend: Arc<NodeBackend>,
    /// The form for each service and model; there are as many as jobs name.
    manners: Mutex<BTreeMap<(String, String), Manner>>,
}

impl ServiceJudges {
    pub(super) fn new(backend: Arc<NodeBackend>) -> Self {
        Self { backend, manners: Mutex::default() }
    }

    /// The answer of `model` at `service`.
    ///
    /// # Errors
    /// [`JudgeFailure`] with the service's own words.
    pub(super) async fn ask(
        &self,
        service: &str,
        model: &str,
        instruction: &str,
        question: &str,
    ) -> Result<String, JudgeFailure> {
        let key = (service.to_owned(), model.to_owned());
        let mut manner = self.manners().get(&key).copied().unwrap_or(Manner::USUAL);
        let mut changes = 0;
        loop {
            let body = manner.body(model, instruction, question).to_string();
            let answer = self.backend.call_service(service, "/v1/chat/completions", body).await;
            let answer = answer.map_err(|e| JudgeFailure::NotNow(e.to_string()))?;
            let status = answer.status();
            let body = axum::body::to_bytes(answer.into_body(), ANSWER_LEN_BYTES_MAX).await;
            let body = body.map_err(|e| JudgeFailure::NotNow(format!("service {service:?}: {e}")))?;
            let body = String::from_utf8_lossy(&body);
            // A repeated question would get the same refusal, but a key may be replaced, and a busy service has time
            // later. OpenAI answers 429 also to a question that alone exceeds the tokens of a minute.
            let is_too_large = status.as_u16() == 429 && body.contains("too large");
            let for_good = status.is_success() || is_too_large || matches!(status.as_u16(), 400 | 413 | 422);
            let next = if status.is_success() {
                let value: Value = serde_json::from_str(&body).unwrap_or_default();
                let choice = &value["choices"][0];
                let message = choice["message"]["content"].as_str().unwrap_or_default();
                if !message.trim().is_empty() && choice["finish_reason"] != "length" {
                    // Only now, because a question that is too long says nothing about the form of others.
                    self.manners().insert(key, manner);
                    return Ok(message.to_owned());
                }
                manner.with_thoughts()
            } else {
                manner.after_refusal(&body).filter(|_| for_good)
            };
            let Some(next) = next.filter(|_| changes < CHANGES_MAX) else {
                let start: String = body.chars().take(200).collect();
                let why = format!("service {service:?} returned {status}: {start}");
                return Err(if for_good { JudgeFailure::Failed(why) } else { JudgeFailure::NotNow(why) });
            };
            (manner, changes) = (next, changes + 1);
        }
    }

    fn manners(&self) -> MutexGuard<'_, BTreeMap<(String, String), Manner>> {
        self.manners.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_says_what_to_change() {
        let usual = Manner::USUAL;
        let keys = |manner: Manner| {
            let body = manner.body("m", "i", "q");
            body.as_object().unwrap().keys().skip(2).cloned().collect::<Vec<_>>().join(" ")
        };
        assert_eq!(keys(usual), "max_tokens temperature");
        let renamed =
            usual.after_refusal("Unsupported parameter: 'max_tokens'. Use 'max_completion_tokens' instead.").unwrap();
        assert_eq!(keys(renamed), "max_completion_tokens temperature");
        let cool =
            renamed.after_refusal("Unsupported value: 'temperature' does not support 0 with this model.").unwrap();
        assert_eq!(keys(cool), "max_completion_tokens");
        let alone = cool.after_refusal("'messages[0].role' does not support 'system' with this model").unwrap();
        assert_eq!(alone.body("m", "i", "q")["messages"], json!([{ "role": "user", "content": "i\n\nq" }]));
        assert_eq!(alone.after_refusal("the prompt was flagged"), None);
        let thinks = usual.with_thoughts().unwrap();
        assert_eq!((thinks.tokens_max, thinks.with_thoughts()), (16_384, None));
        for refusal in [
            "'max_tokens' is too large: 16384. The model's context length is 8192.",
            "max_tokens: 16384 > 8192, which is the maximum allowed number of output tokens",
            "max_tokens must be less than or equal to 8192",
        ] {
            let less = thinks.after_refusal(refusal).unwrap();
            assert_eq!((less.tokens_max, less.new_name), (4096, false), "{refusal}");
        }
    }
}
