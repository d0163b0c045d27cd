//! The demo's view of its mesh, over the servers' admin routes.

use crate::report::history::{JobHistory, Step};
use starling_api::routes;
use starling_api::types::jobs::StepsQuery;
use starling_api::types::models::{ModelQuery, ModelView};
use starling_bench::local_mesh::LocalMesh;
use starling_protocol::assignment::EvalPhase;
use starling_protocol::control::{EvalScore, EvaluationCompleted};
use starling_protocol::step::StepSummary;
use starling_protocol::{ModelName, NodeId, Term, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

pub(super) struct Watch {
    model: ModelName,
    steps_wanted: u64,
    submitted: Timestamp,
    steps: Vec<Step>,
    evaluations: Vec<EvaluationCompleted>,
    leader: Option<(NodeId, u64)>,
    terms_led: BTreeSet<u64>,
    aborted: u64,
    leases_expired: u64,
    finished: bool,
    doing: String,
    news: Vec<String>,
    kill: Option<Kill>,
    leader_kills: u32,
}

struct Kill {
    at: Instant,
    term: u64,
    version: u64,
    election_ms: Option<u64>,
    recovery_ms: Option<u64>,
}

impl Watch {
    pub(super) fn new(model: &ModelName, steps_wanted: u64, submitted: Timestamp) -> Self {
        Self {
            model: model.clone(),
            steps_wanted,
            submitted,
            steps: Vec::new(),
            evaluations: Vec::new(),
            leader: None,
            terms_led: BTreeSet::new(),
            aborted: 0,
            leases_expired: 0,
            finished: false,
            doing: "nothing heard from the mesh yet".into(),
            news: Vec::new(),
            kill: None,
            leader_kills: 0,
        }
    }

    pub(super) fn steps(&self) -> u64 {
        self.steps.last().map_or(0, |s| s.version)
    }
    pub(super) fn finished(&self) -> bool {
        self.finished
    }
    pub(super) fn last_doing(&self) -> &str {
        &self.doing
    }
    /// The job's course for the report; each group has `group_size` episodes.
    pub(super) fn history(&self, group_size: u32) -> JobHistory {
        let (steps, evaluations) = (self.steps.clone(), self.evaluations.clone());
        JobHistory { steps, of: self.steps_wanted, group_size: Some(group_size.into()), evaluations }
    }
    pub(super) fn leader_kills(&self) -> u32 {
        self.leader_kills
    }
    pub(super) fn terms(&self) -> &BTreeSet<u64> {
        &self.terms_led
    }
    pub(super) fn aborted(&self) -> (u64, u64) {
        (self.aborted, self.leases_expired)
    }
    /// The term whose leader was killed.
    pub(super) fn killed_in(&self) -> Option<u64> {
        self.kill.as_ref().map(|kill| kill.term)
    }
    pub(super) fn election_ms(&self) -> Option<u64> {
        self.kill.as_ref()?.election_ms
    }
    pub(super) fn recovery_ms(&self) -> Option<u64> {
        self.kill.as_ref()?.recovery_ms
    }
    pub(super) fn scores(&self, phase: EvalPhase) -> BTreeMap<String, EvalScore> {
        self.evaluations.iter().find(|e| e.phase == phase).map(|e| e.scores.clone()).unwrap_or_default()
    }

    pub(super) fn leader_index(&self, demo: &LocalMesh) -> Option<usize> {
        demo.index_of(self.leader?.0)
    }

    pub(super) fn note_kill(&mut self) {
        self.leader_kills += 1;
        let term = self.leader.map_or(0, |(_, t)| t);
        self.kill =
            Some(Kill { at: Instant::now(), term, version: self.steps(), election_ms: None, recovery_ms: None });
        self.leader = None;
    }

    /// Lines for the terminal, new since the last call.
    pub(super) fn news(&mut self) -> Vec<String> {
        std::mem::take(&mut self.news)
    }

    pub(super) async fn poll(&mut self, demo: &LocalMesh) {
        for (_, client) in demo.live_servers() {
            let Ok(details) = client.call(routes::MODEL.at(&self.model), &ModelQuery { at_leader: false }).await else {
                continue;
            };
            let ahead = details.local.version.unwrap_or_default().steps() > self.steps();
            self.on_status(&details.local);
            if ahead && let Ok(list) = client.call(routes::STEPS.at(&self.model), &StepsQuery::default()).await {
                self.on_steps(&list.steps);
            }
        }
    }

    fn on_status(&mut self, s: &ModelView) {
        let term = s.term.unwrap_or_default().0;
        if s.led().is_some()
            && self.leader.is_none_or(|(_, t)| term > t)
            && let Some(node) = s.leader
        {
            if let Some(k) = &mut self.kill
                && term > k.term
                && k.election_ms.is_none()
            {
                let ms = u64::try_from(k.at.elapsed().as_millis()).unwrap_or(u64::MAX);
                k.election_ms = Some(ms);
                self.news.push(format!("a new leader after {ms} ms: {} in term {}", node.short(), Term(term)));
            }
            self.leader = Some((node, term));
            self.terms_led.insert(term);
        }
        if let Some(replica) = s.led() {
            self.doing.clone_from(&replica.activity.doing);
            if let Some(ledger) = &replica.ledger {
                self.aborted = self.aborted.max(ledger.aborted);
                self.leases_expired = self.leases_expired.max(ledger.leases_expired);
            }
        }
        let Some(job) = s.jobs().last() else { return };
        for e in job.evaluations.iter().skip(self.evaluations.len()).cloned() {
            for (set, s) in &e.scores {
                self.news.push(format!(
                    "{:?} evaluation of {set}: {:.3} ± {:.3} sampled, {:.3} greedy ({} episodes each)",
                    e.phase, s.mean, s.ci95, s.greedy_mean, s.samples
                ));
            }
            self.evaluations.push(e);
        }
        self.finished |= job.end.is_some();
    }

    fn on_steps(&mut self, steps: &[StepSummary]) {
        for s in steps {
            let version = s.step;
            if version <= self.steps() {
                continue;
            }
            let step = Step::read(s, self.submitted);
            if let Some(k) = &mut self.kill
                && version > k.version
                && k.recovery_ms.is_none()
                && s.term.0 > k.term
            {
                k.recovery_ms = Some(u64::try_from(k.at.elapsed().as_millis()).unwrap_or(u64::MAX));
            }
            let rewards: Vec<String> = step.reward.iter().map(|(k, r)| format!("{k} {r:.2} {}", bar(*r))).collect();
            self.news.push(format!("step {version:>3}/{}  {}", self.steps_wanted, rewards.join("  ")));
            self.steps.push(step);
        }
    }
}

/// A reward of 0 to 1 as ten characters.
fn bar(reward: f64) -> String {
    let full = (0..10).filter(|i| f64::from(*i) + 0.5 < reward * 10.0).count();
    format!("{}{}", "█".repeat(full), "·".repeat(10 - full))
}
