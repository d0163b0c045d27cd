use super::{Conflict, Invariant};
use crate::event::Event;
use crate::oracle::Oracle;
use crate::scenario::{FaultKind, Scenario};
use starling_protocol::ModelName;
use std::collections::BTreeMap;
use std::time::Duration;

/// Limit beyond the length of a lease, if the scenario states none: a lost client's episodes are waited for until their
/// leases end.
const BEYOND_LEASE: Duration = Duration::from_secs(5);
/// The limit is at least this multiple of the longest step while no node or link changed, as a scenario's steps may be
/// long.
const TIMES_USUAL: u32 = 3;

/// Training continues while it can. The promise is broken if a step takes longer than the scenario's limit although a
/// quorum of the model's voters and a client are up and reach each other; [`crate::waits`] measures the time.
#[derive(Debug)]
pub(super) struct StepsGoOn {
    longest: Option<Duration>,
    is_stated: bool,
    /// Time of the last fault, or of a node's last start or end.
    changed: Duration,
    /// Time of each model's last step, and the number of steps of all models.
    moved: BTreeMap<ModelName, Duration>,
    counted: u64,
    usual: Option<Duration>,
}

impl StepsGoOn {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let after_lease = || Duration::from_secs_f64(scenario.job.lease_ttl_s) + BEYOND_LEASE;
        Self {
            longest: scenario.longest_wait.or_else(|| is_well(scenario).then(after_lease)),
            is_stated: scenario.longest_wait.is_some(),
            changed: Duration::ZERO,
            moved: BTreeMap::new(),
            counted: 0,
            usual: None,
        }
    }

    /// Longest time that a model may be without a step now.
    fn patience(&self) -> Option<Duration> {
        match (self.is_stated, self.usual) {
            (true, _) => self.longest,
            (false, usual) => self.longest.zip(usual).map(|(longest, usual)| longest.max(usual * TIMES_USUAL)),
        }
    }

    fn note_pace(&mut self, at: Duration, event: &Event, steps: u64) {
        match event {
            Event::Applied { model, .. } if steps > self.counted => {
                self.counted = steps;
                if let Some(before) = self.moved.insert(model.clone(), at).filter(|before| *before > self.changed) {
                    self.usual = self.usual.max(Some(at - before));
                }
            }
            Event::Fault { .. } | Event::Started { .. } | Event::Crashed { .. } => self.changed = at,
            _ => {}
        }
    }
}

/// Whether only lost nodes and cut links can delay a step: the scenario has no slow or failing device, disk or link, no
/// forged episode, and no agent that hangs while tasks have to be trained in order.
fn is_well(scenario: &Scenario) -> bool {
    let (job, faults) = (&scenario.job, &scenario.faults);
    let cuts_or_kills = |kind: &FaultKind| {
        matches!(
            kind,
            FaultKind::Split { .. }
                | FaultKind::Islands { .. }
                | FaultKind::Isolate { .. }
                | FaultKind::OneWay { .. }
                | FaultKind::Bridge { .. }
                | FaultKind::Crash { .. }
                | FaultKind::Stop { .. }
                | FaultKind::Suspend { .. }
                | FaultKind::MassLeave { .. }
                | FaultKind::Join { .. }
        )
    };
    let links_are_well = scenario.network.loss == 0.0 && scenario.links.is_empty();
    let waits_for_one = job.forged > 0.0 || (job.staleness_max == 0 && job.agent_hang > 0.0);
    !scenario.draws_faults && links_are_well && !waits_for_one && faults.iter().all(|f| cuts_or_kills(&f.kind))
}

impl Invariant for StepsGoOn {
    fn name(&self) -> &'static str {
        "with a quorum and a client, steps go on"
    }
    fn on_event(&mut self, at: Duration, event: &Event, oracle: &Oracle) -> Result<(), Conflict> {
        self.note_pace(at, event, oracle.counts.steps);
        let stands = oracle.waits.now().zip(self.patience()).filter(|((_, since), patience)| at - *since > *patience);
        stands.map_or(Ok(()), |((model, since), patience)| {
            let (from, most) = (since.as_secs_f64(), patience.as_secs_f64());
            Err(format!("{model}: no step since {from:.3} s, expected one within {most:.1} s"))
        })
    }
}
