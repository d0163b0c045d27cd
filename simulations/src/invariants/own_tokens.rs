use super::{Conflict, Invariant};
use crate::event::Event;
use crate::oracle::Oracle;
use std::time::Duration;

/// Every trained token came from its own model. The promise is broken if a trainer gets a token that an engine has
/// sampled with the files of another model, even one of the same name.
#[derive(Debug)]
pub(super) struct OwnTokens;

impl Invariant for OwnTokens {
    fn name(&self) -> &'static str {
        "every trained token came from its own model"
    }
    fn on_event(&mut self, _at: Duration, event: &Event, _oracle: &Oracle) -> Result<(), Conflict> {
        let Event::TrainedOnForeign { node, model, tokens } = event else { return Ok(()) };
        Err(format!("node {} trained {model} on {tokens} tokens that another model had sampled", node.0))
    }
}
