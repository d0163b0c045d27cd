//! How much of a pool's capacity reaches the model.

use crate::event::{Event, NodeIx};
use crate::scenario::{Admission, Scenario};
use crate::sim::gpu;
use serde::Serialize;
use starling_protocol::{JobId, ModelName, RolloutId};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::time::Duration;

/// What a device does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Work {
    Generation,
    Training,
}

/// Why an episode did not train.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Loss {
    /// Its agent crashed, hung, or reached no server.
    Failed,
    /// It lost its lease: to another run, with a volunteer, or with its group.
    Revoked,
    /// It finished, and no step took it in time.
    Stale,
}

/// The figures of a run. The steps of several models count together.
#[derive(Clone, Debug, Serialize)]
pub struct Throughput {
    /// Mean time between two versions, from the end of the warm-up to the heal.
    pub step_s: f64,
    /// The time of a step's work on all servers at full speed, or that of its training on all invited servers if that is
    /// longer.
    pub ideal_step_s: f64,
    pub efficiency: f64,
    /// Episodes that trained.
    pub trained: u64,
    pub lost: BTreeMap<Loss, u64>,
    /// Mean sampled tokens of the episodes that finished, and of those that trained.
    pub finished_tokens: f64,
    pub trained_tokens: f64,
    /// Prompt tokens that GPUs computed for each new one; `None` without a GPU.
    pub prefill_ratio: Option<f64>,
    /// Mean staleness of the trained tokens, over the steps behind the warm-up.
    pub staleness: f64,
    /// When each step was committed, those of the warm-up too.
    #[serde(skip)]
    pub committed_at: Vec<Duration>,
    /// The tokens that each server sampled.
    #[serde(skip)]
    pub sampled: BTreeMap<NodeIx, u64>,
    /// The number of values in the state of leaders and of clients, from time to time.
    #[serde(skip)]
    pub state_sizes: BTreeMap<&'static str, Vec<usize>>,
    /// The times at which each device worked.
    #[serde(skip)]
    pub busy: BTreeMap<(NodeIx, Work), Vec<Range<Duration>>>,
}

impl Throughput {
    /// The share of the episodes that trained, among those whose fate is known.
    #[must_use]
    pub fn trained_share(&self) -> f64 {
        self.trained as f64 / (self.trained + self.lost.values().sum::<u64>()) as f64
    }
}

impl fmt::Display for Throughput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { step_s, ideal_step_s, efficiency, finished_tokens, trained_tokens, .. } = self;
        let [failed, revoked, stale] =
            [Loss::Failed, Loss::Revoked, Loss::Stale].map(|loss| self.lost.get(&loss).unwrap_or(&0));
        writeln!(f, "a step takes {step_s:.1} s, and ideally {ideal_step_s:.1} s: an efficiency of {efficiency:.2}")?;
        writeln!(
            f,
            "{:.0} % of the episodes train; {failed} failed, {revoked} lost their lease, {stale} grew stale",
            100.0 * self.trained_share()
        )?;
        writeln!(f, "trained tokens are {:.1} versions old on average", self.staleness)?;
        write!(f, "finished episodes have {finished_tokens:.0} sampled tokens, and trained ones {trained_tokens:.0}")?;
        self.prefill_ratio.map_or(Ok(()), |ratio| write!(f, "\neach new prompt token is computed {ratio:.2} times"))
    }
}

/// Collects a [`Throughput`].
#[derive(Debug, Default)]
pub(crate) struct Meter {
    models: usize,
    steps_by_model: BTreeMap<ModelName, usize>,
    /// The index in `steps` of the last step of any model's warm-up.
    warm_from: usize,
    warmup_steps: usize,
    staleness_max: usize,
    tokens_per_s: f64,
    /// The tokens a second that each node generates, by which its time of training counts as work.
    speeds: Vec<f64>,
    /// The same for all servers together that could train in one step.
    trainers_tokens_per_s: Option<f64>,
    /// The time of each step, and the tokens that had trained by then.
    steps: Vec<(Duration, u64)>,
    healed: Option<Duration>,
    /// Finished episodes that no step has taken, with their tokens and the number of steps before their end.
    waiting: BTreeMap<RolloutId, (u64, usize)>,
    trained: u64,
    lost: BTreeMap<Loss, u64>,
    busy: BTreeMap<(NodeIx, Work), Vec<Range<Duration>>>,
    /// The mean staleness of each step, by its number.
    pub(crate) staleness: BTreeMap<(u64, JobId), f64>,
    pub(crate) sampled: BTreeMap<NodeIx, u64>,
    pub(crate) state_sizes: BTreeMap<&'static str, Vec<usize>>,
    pub(crate) prefill_new: u64,
    pub(crate) prefill_computed: u64,
}

impl Meter {
    pub(crate) fn new(scenario: &Scenario) -> Self {
        let job = &scenario.job;
        let (mut speeds, mut of_invited) = (Vec::new(), 0.0);
        for group in &scenario.nodes {
            let device = scenario.device(group);
            let speed = device.gpu_speed.map_or(device.tokens_per_s.into(), |speed| speed * gpu::TOKENS_PER_S);
            let speed = if group.role.serves() { speed } else { 0.0 };
            speeds.extend((0..group.count).map(|_| speed));
            of_invited += if group.admission == Admission::Invited { f64::from(group.count) * speed } else { 0.0 };
        }
        Self {
            models: job.models as usize,
            warmup_steps: job.warmup_steps,
            staleness_max: job.staleness_max as usize * job.models as usize,
            tokens_per_s: speeds.iter().sum(),
            speeds,
            trainers_tokens_per_s: (job.adapter_mib > 0).then_some(of_invited),
            ..Self::default()
        }
    }

    pub(crate) fn on_event(&mut self, at: Duration, event: &Event) {
        match event {
            Event::Healed => self.healed = Some(at),
            // Every replica applies the step.
            Event::Applied { model, consumed, .. } if consumed.iter().any(|id| self.waiting.contains_key(id)) => {
                let tokens: u64 = consumed.iter().filter_map(|id| Some(self.waiting.remove(id)?.0)).sum();
                self.trained += consumed.len() as u64;
                let steps = self.steps_by_model.entry(model.clone()).or_default();
                *steps += 1;
                if *steps <= self.warmup_steps {
                    self.warm_from = self.steps.len();
                }
                self.steps.push((at, tokens + self.steps.last().map_or(0, |(_, before)| *before)));
            }
            _ => {}
        }
    }

    pub(crate) fn note_finished(&mut self, rollout: RolloutId, tokens: u64) {
        self.waiting.insert(rollout, (tokens, self.steps.len()));
    }

    pub(crate) fn note_lost(&mut self, loss: Loss) {
        *self.lost.entry(loss).or_default() += 1;
    }

    /// Notes work that ends now.
    pub(crate) fn note_busy(&mut self, node: NodeIx, work: Work, mut time: Range<Duration>) {
        let times = self.busy.entry((node, work)).or_default();
        while let Some(earlier) = times.pop_if(|earlier| earlier.end >= time.start) {
            time.start = time.start.min(earlier.start);
        }
        times.push(time);
    }

    /// `None` without a step behind the warm-up.
    pub(crate) fn finish(mut self) -> Option<Throughput> {
        let before_heal = self.steps.partition_point(|(at, _)| self.healed.is_none_or(|healed| *at <= healed));
        let measured = self.steps.get(self.warm_from..before_heal)?;
        let &[(from, before), .., (to, after)] = measured else { return None };
        let steps = (measured.len() - 1) as f64;
        let (mut training_s, mut training_tokens) = (0.0, 0.0);
        for ((node, _), times) in self.busy.iter().filter(|((_, work), _)| *work == Work::Training) {
            let time: Duration = times.iter().map(|time| time.end.min(to).saturating_sub(time.start.max(from))).sum();
            training_s += time.as_secs_f64();
            training_tokens += time.as_secs_f64() * self.speeds.get(node.0 as usize).copied().unwrap_or_default();
        }
        let training_s = self.trainers_tokens_per_s.map_or(training_s, |speed| training_tokens / speed);
        let step_s = (to - from).as_secs_f64() / steps;
        let ideal_step_s = training_s.max(((after - before) as f64 + training_tokens) / self.tokens_per_s) / steps;
        self.waiting.retain(|_, (_, ended)| *ended + self.staleness_max < self.steps.len());
        let (stale, tokens) = (self.waiting.len() as u64, self.steps.last()?.1);
        self.lost.insert(Loss::Stale, stale);
        Some(Throughput {
            step_s,
            ideal_step_s,
            efficiency: ideal_step_s / step_s,
            trained: self.trained,
            lost: self.lost,
            finished_tokens: (tokens + self.waiting.values().map(|(tokens, _)| tokens).sum::<u64>()) as f64
                / (self.trained + stale) as f64,
            trained_tokens: tokens as f64 / self.trained as f64,
            prefill_ratio: (self.prefill_computed > 0).then(|| self.prefill_computed as f64 / self.prefill_new as f64),
            committed_at: self.steps.iter().map(|(at, _)| *at).collect(),
            busy: self.busy,
            staleness: self
                .staleness
                .values()
                .skip(self.warmup_steps.max(1) * self.models)
                .take(measured.len() - 1)
                .sum::<f64>()
                / steps,
            sampled: self.sampled,
            state_sizes: self.state_sizes,
        })
    }
}
