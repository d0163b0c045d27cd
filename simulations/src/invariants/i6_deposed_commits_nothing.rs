use super::{Conflict, Invariant};
use crate::event::{Event, NodeIx};
use crate::oracle::Oracle;
use starling_protocol::{ModelName, PolicyVersion, Term};
use std::collections::BTreeMap;
use std::time::Duration;

/// Name of the property, for this checker and for the audit of all disks.
pub(super) const NAME: &str = "I6 a deposed leader commits nothing";

/// I6: a deposed leader commits nothing. The promise is broken if a step stands in a log entry of another term, if it
/// was not made by its term's leader (which is one of the holders that it names), or if a step of an older term is
/// committed after one of a newer term in the same branch.
#[derive(Debug, Default)]
pub(super) struct DeposedCommitsNothing {
    leaders: BTreeMap<(ModelName, Term), NodeIx>,
    /// The newest version and its term, by model and branch.
    newest: BTreeMap<(ModelName, u64), (PolicyVersion, Term)>,
}

impl Invariant for DeposedCommitsNothing {
    fn name(&self) -> &'static str {
        NAME
    }
    fn on_event(&mut self, _at: Duration, event: &Event, _oracle: &Oracle) -> Result<(), Conflict> {
        match event {
            Event::Leads { node, model, term, is_self: true, .. } => {
                self.leaders.insert((model.clone(), *term), *node);
                Ok(())
            }
            Event::Applied { node, model, version, term, logged, holders, .. } => {
                if term != logged {
                    return Err(format!(
                        "node {} applied {model} version {version} of term {term}, a deposed leader's, from an entry of term {logged}",
                        node.0
                    ));
                }
                let leader = self.leaders.get(&(model.clone(), *term));
                match leader {
                    None => return Err(format!("{model} version {version} is of term {term}, in which nobody led")),
                    Some(l) if !holders.contains(l) => {
                        return Err(format!(
                            "{model} version {version} of term {term} was made on {}, the leader was node {}",
                            holders.iter().map(|h| format!("node {}", h.0)).collect::<Vec<_>>().join(", "),
                            l.0
                        ));
                    }
                    Some(_) => {}
                }
                let newest = self.newest.entry((model.clone(), version.mark())).or_insert((*version, *term));
                if version > &newest.0 {
                    if *term < newest.1 {
                        return Err(format!(
                            "{model} version {version} of term {term} was committed after version {} of term {}",
                            newest.0, newest.1
                        ));
                    }
                    *newest = (*version, *term);
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
