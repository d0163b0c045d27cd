//! Ids for tool calls and results that have none, as in most datasets. Templates find a result's call by its id.

use super::{Chat, Message, MessageCall, Role};
use std::borrow::Cow;

fn given<'a>(id: &Option<Cow<'a, str>>) -> Option<Cow<'a, str>> {
    id.clone().filter(|id| !id.is_empty())
}

impl Chat<'_> {
    /// Matches results with the calls before them in order, where either lacks its id. If the template `needs_ids`,
    /// calls without a result get one too.
    pub(super) fn match_results(&mut self, needs_ids: bool) {
        let mut made = (0..).map(|number: u32| Cow::from(format!("call{number:05}")));
        for turn in self.messages.chunk_by_mut(|_, next| next.role != Role::Assistant) {
            let [Message { calls, .. }, later @ ..] = turn else { continue };
            let mut open: Vec<&mut MessageCall<'_>> = calls.iter_mut().collect();
            let mut results: Vec<_> = later.iter_mut().filter(|message| message.role == Role::Tool).collect();
            results.retain(|result| {
                let at = open.iter().position(|call| given(&call.id).is_some() && call.id == result.tool_call_id);
                at.map(|at| open.remove(at)).is_none()
            });
            for result in results {
                let fits = |call: &MessageCall<'_>| given(&call.id).and(given(&result.tool_call_id)).is_none();
                let named = open.iter().position(|call| fits(call) && result.name.as_ref() == Some(&call.name));
                let Some(at) = named.or_else(|| open.iter().position(|call| fits(call))) else { continue };
                let call = open.remove(at);
                call.id = given(&call.id).or(given(&result.tool_call_id)).or_else(|| made.next());
                result.tool_call_id.clone_from(&call.id);
            }
            for call in open.into_iter().filter(|call| needs_ids && given(&call.id).is_none()) {
                call.id = made.next();
            }
        }
    }
}
