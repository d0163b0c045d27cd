//! Chunks of completions.

use super::echo::Echo;
use super::logprobs::Logprobs;
use super::request::Options;
use super::response::{Choice, Completion, Usage, end_logprob, finish_reason};
use crate::api::ApiError;
use crate::api::sse::{Renderer, data};
use crate::call::Calls;

pub(super) struct CompletionStream {
    id: String,
    options: Options,
    /// For each answer: number of sent bytes of text, and of characters whose tokens' logprobs were sent.
    shown: Vec<(usize, usize)>,
}

impl CompletionStream {
    pub(super) fn new(id: String, options: Options) -> Self {
        Self { id, options, shown: Vec::new() }
    }

    fn chunk(&self, calls: &Calls, choices: Vec<Choice>, usage: Option<Usage>, out: &mut Vec<u8>) {
        let call = &calls.list[0];
        let chunk = Completion {
            id: &self.id,
            object: "text_completion",
            created: call.created,
            model: call.model.as_str(),
            system_fingerprint: calls.fingerprint(),
            choices,
            usage: self.options.include_usage.then_some(usage),
        };
        data(out, &chunk);
    }

    /// Whether the answers to a prompt come behind the logprobs of its tokens.
    fn is_scored(&self, prompt: usize) -> bool {
        self.options.echo.as_ref().and_then(|e| e.get(prompt)).is_some_and(|e| e.logprobs.is_some())
    }

    /// Writes a chunk for each answer with new text, or for all answers at the end.
    fn news(&mut self, calls: &mut Calls, last: bool, out: &mut Vec<u8>) {
        let mut index = 0;
        for prompt in 0..calls.list.len() {
            for i in 0..calls.list[prompt].answers.len() {
                let (is_scored, wants_ids) = (self.is_scored(prompt), calls.list[prompt].settings.token_ids);
                let answer = &mut calls.list[prompt].answers[i];
                let (shown, offset) = &mut self.shown[index];
                let text = answer.text()[*shown..].to_owned();
                if !text.is_empty() || last {
                    *shown += text.len();
                    let mut tokens = std::mem::take(&mut answer.token_logprobs);
                    if last && is_scored {
                        tokens.extend_from_slice(end_logprob(answer));
                    }
                    let logprobs = self.options.logprobs.filter(|_| !tokens.is_empty()).map(|n| {
                        let mut logprobs = Logprobs::new(n);
                        logprobs.add_answer(&tokens, offset);
                        logprobs
                    });
                    let finish_reason = if last { answer.finish().map(finish_reason) } else { None };
                    let token_ids = wants_ids.then(|| std::mem::take(&mut answer.token_ids));
                    self.chunk(calls, vec![Choice { index, text, logprobs, finish_reason, token_ids }], None, out);
                }
                index += 1;
            }
        }
    }
}

impl Renderer for CompletionStream {
    fn begin(&mut self, calls: &Calls, out: &mut Vec<u8>) {
        let answers: Vec<usize> =
            calls.list.iter().enumerate().flat_map(|(i, call)| call.answers.iter().map(move |_| i)).collect();
        self.shown = vec![(0, 0); answers.len()];
        let Some(echo) = self.options.echo.clone() else { return };
        for (index, prompt) in answers.into_iter().enumerate() {
            let Some(Echo { text, logprobs }) = echo.get(prompt).cloned() else { continue };
            let logprobs = logprobs.map(|(logprobs, len)| {
                self.shown[index].1 = len;
                logprobs
            });
            self.chunk(calls, vec![Choice { index, text, logprobs, finish_reason: None, token_ids: None }], None, out);
        }
    }

    fn more(&mut self, calls: &mut Calls, out: &mut Vec<u8>) {
        self.news(calls, false, out);
    }

    fn finish(&mut self, calls: &mut Calls, out: &mut Vec<u8>) {
        self.news(calls, true, out);
        if self.options.include_usage {
            self.chunk(calls, Vec::new(), Some(Usage::of(calls)), out);
        }
        out.extend_from_slice(b"data: [DONE]\n\n");
    }

    fn fail(&mut self, _: &Calls, error: &ApiError, out: &mut Vec<u8>) {
        data(out, &error.body());
    }
}
