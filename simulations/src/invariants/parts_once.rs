use super::{Conflict, Invariant};
use crate::event::Event;
use crate::oracle::Oracle;
use std::time::Duration;

/// The gradient of a shared step has every part once, computed by an invited server at the step's own weights.
#[derive(Debug)]
pub(super) struct PartsOnce;

impl Invariant for PartsOnce {
    fn name(&self) -> &'static str {
        "a shared step has every part once, from invited servers"
    }
    fn on_event(&mut self, _at: Duration, event: &Event, _oracle: &Oracle) -> Result<(), Conflict> {
        match event {
            Event::Summed { node, outdated_sums: 1.., .. } => {
                Err(format!("node {} added a sum that was computed at other weights", node.0))
            }
            Event::Summed { node, repeated_samples: 1.., .. } => Err(format!("node {} added a sample twice", node.0)),
            Event::Summed { node, planned_tokens, tokens, .. } if tokens != planned_tokens => {
                Err(format!("node {} added the gradients of {tokens} tokens, expected {planned_tokens}", node.0))
            }
            Event::AskedForParts { node } => Err(format!("node {}, a stranger, was asked for parts", node.0)),
            _ => Ok(()),
        }
    }
}
