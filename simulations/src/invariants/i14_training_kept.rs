use super::{Conflict, Invariant};
use crate::event::Event;
use crate::oracle::Oracle;
use starling_protocol::{ModelName, PolicyVersion};
use std::collections::BTreeSet;
use std::time::Duration;

/// I14: committed training is not lost when branches meet. The promise is broken if a node whose disk has the weights of
/// a step enters a branch without that step, and
///
/// - that branch has fewer steps, unless an owner has banned somebody, or
/// - no log has set aside that version or a later one that descends from it.
#[derive(Debug, Default)]
pub(super) struct TrainingKept {
    has_bans: bool,
    set_aside: BTreeSet<(ModelName, PolicyVersion)>,
}

impl Invariant for TrainingKept {
    fn name(&self) -> &'static str {
        "I14 no training is lost when branches meet"
    }

    fn on_event(&mut self, _at: Duration, event: &Event, oracle: &Oracle) -> Result<(), Conflict> {
        match event {
            Event::Decided { shut_out, .. } => self.has_bans |= !shut_out.is_empty(),
            Event::SetAside { model, version, .. } => drop(self.set_aside.insert((model.clone(), *version))),
            Event::Entered { node, model, lineage, stored: Some(left) } if !lineage.contains(*left) => {
                let versions = oracle.steps.keys().filter(|(of, version)| of == model && lineage.contains(*version));
                let steps = versions.map(|(_, version)| version.steps()).max().unwrap_or_default();
                let what = format!("node {} left version {left} of {model} for {}", node.0, lineage.branch);
                if steps < left.steps() && !self.has_bans {
                    return Err(format!("{what}, which has only {steps} steps"));
                }
                if !self.set_aside.iter().any(|(of, kept)| of == model && oracle.descends(model, *kept, *left)) {
                    return Err(format!("{what}, and that version was not set aside"));
                }
            }
            _ => {}
        }
        Ok(())
    }
}
