use super::{Conflict, Invariant};
use crate::event::Event;
use crate::oracle::Oracle;
use std::time::Duration;

/// In a job that checks strangers, none of their tokens trains unchecked. The promise is broken if a token that a liar
/// picked gets a gradient, or one with the log-probability that a stranger claimed; or if a stranger is asked for a
/// completion whose draws cannot be repeated.
#[derive(Debug)]
pub(super) struct CheckedTokens;

impl Invariant for CheckedTokens {
    fn name(&self) -> &'static str {
        "no stranger's token trains unchecked"
    }
    fn on_event(&mut self, _at: Duration, event: &Event, _oracle: &Oracle) -> Result<(), Conflict> {
        match event {
            Event::Trained { node, is_poisoned: true, .. } => {
                Err(format!("node {} trained on a stranger's word", node.0))
            }
            Event::AskedUncheckable { node } => {
                Err(format!("node {}, a stranger, was asked for a completion that cannot be checked", node.0))
            }
            _ => Ok(()),
        }
    }
}
