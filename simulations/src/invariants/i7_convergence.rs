use super::{Conflict, End, Invariant};
use crate::event::Event;
use crate::oracle::Oracle;
use std::time::Duration;

/// I7: live servers converge on the newest committed version. The promise is broken if, within the scenario's bound
/// after a heal, a live server is not in the greatest branch or does not serve its newest version, or no further step
/// is committed.
#[derive(Debug)]
pub(super) struct Convergence;

impl Invariant for Convergence {
    fn name(&self) -> &'static str {
        "I7 live servers converge on the newest version, and training goes on"
    }
    fn on_event(&mut self, _at: Duration, _event: &Event, _oracle: &Oracle) -> Result<(), Conflict> {
        Ok(())
    }
    fn at_end(&mut self, end: &End<'_>, oracle: &Oracle) -> Result<(), Conflict> {
        if end.converged {
            return Ok(());
        }
        let mut why = Vec::new();
        if !end.jobs_done && oracle.counts.steps <= end.steps_at_heal {
            why.push(format!("no step was committed in the {:?} after the heal", end.limit));
        }
        for model in end.models {
            let newest = oracle.newest(model);
            for node in end.servers {
                let served = oracle.served.get(&(*node, model.clone()));
                if served != Some(&newest) {
                    let (branch, served) = (oracle.lineage_of(*node, model).branch, served.map(ToString::to_string));
                    why.push(format!("node {} in {branch} serves {model} {served:?} of {newest}", node.0));
                }
            }
        }
        why.extend(end.message.iter().map(|(node, message)| format!("node {} says: {message}", node.0)));
        Err(why.join("; "))
    }
}
