//! An evaluation: a fixed plan of *slots*, each of which is filled by one rollout on a held-out task.

use super::tasks::{TaskPlace, TaskSets};
use crate::assignment::EvalPhase;
use crate::control::{EvalScore, JobState};
use crate::episode::EpisodeEnd;
use crate::ids::EpisodeId;
use crate::reward::Reward;
use crate::rollout::Rollout;
use crate::statistics::{confidence_95, mean, standard_error};
use crate::step::{EndCounts, EpisodeStats, EpisodeSummary, RolloutFigures, RolloutStats, rewards_of};
use crate::time::Timestamp;
use std::collections::BTreeMap;
use std::time::Duration;

/// Most names in each table of a set's [`RolloutStats`]: fewer than a step has, because all evaluations stay in the
/// model's state and travel with each status.
const EVAL_NAMES_MAX: usize = 16;
/// A slot is given up after the leader has stopped waiting for so many of its runs.
const FAILURES_MAX: u64 = 12;

/// How far the running evaluation has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvaluationProgress {
    /// The point of the job at which the evaluation runs.
    pub phase: EvalPhase,
    /// The number of episodes that have their result.
    pub finished: u64,
    /// The number of episodes in the evaluation's plan.
    pub planned: u64,
    /// The time since the first episode came in.
    pub elapsed: Duration,
}

#[derive(Clone, Debug)]
enum SlotState {
    Free,
    Running(EpisodeId),
    /// The rollout has come in with this reward of its agent, and waits for the judges.
    Judging(Reward),
    Scored(f32),
    /// The rollout has come in without a reward.
    Unscored,
    /// Too many of its runs were late.
    GivenUp,
}

/// One episode in the plan of an evaluation.
#[derive(Clone, Debug)]
pub(crate) struct EvalSlot {
    pub(crate) task: TaskPlace,
    /// Whether the episode is sampled at temperature 0.
    pub(crate) is_greedy: bool,
    attempts: u32,
    state: SlotState,
    /// The figures of the last rollout that came in for the slot.
    figures: RolloutFigures,
    summary: Option<EpisodeSummary>,
    failures: EndCounts,
}

impl EvalSlot {
    pub(crate) fn is_free(&self) -> bool {
        matches!(self.state, SlotState::Free)
    }

    pub(crate) fn running(&self) -> Option<EpisodeId> {
        if let SlotState::Running(episode) = self.state { Some(episode) } else { None }
    }

    /// Whether it takes no rollout any more.
    pub(crate) fn is_closed(&self) -> bool {
        !matches!(self.state, SlotState::Free | SlotState::Running(_))
    }

    fn is_finished(&self) -> bool {
        matches!(self.state, SlotState::Scored(_) | SlotState::Unscored | SlotState::GivenUp)
    }

    fn reward(&self) -> Option<f32> {
        if let SlotState::Scored(reward) = self.state { Some(reward) } else { None }
    }

    /// The slot's episode with its final reward.
    fn episode(&self, limit_reward: f32) -> Option<EpisodeSummary> {
        let mut episode = self.summary?;
        episode.reward = if episode.has_limit_reward { Some(limit_reward) } else { self.reward() };
        Some(episode)
    }

    pub(crate) fn has_had_attempt(&self, attempt: u32) -> bool {
        attempt < self.attempts
    }

    pub(crate) fn count_failure(&mut self, end: EpisodeEnd, may_give_up: bool) {
        *self.failures.entry(end).or_default() += 1;
        if may_give_up && !self.is_closed() && self.failures.values().sum::<u64>() >= FAILURES_MAX {
            self.state = SlotState::GivenUp;
        }
    }

    /// Notes a new run of the slot, and returns its attempt number.
    pub(crate) fn begin(&mut self, episode: EpisodeId) -> u32 {
        self.state = SlotState::Running(episode);
        self.attempts = self.attempts.saturating_add(1);
        self.attempts - 1
    }

    /// Notes a run that a former leader began as this `attempt`.
    pub(crate) fn adopt(&mut self, episode: EpisodeId, attempt: u32) {
        self.state = SlotState::Running(episode);
        self.attempts = self.attempts.max(attempt.saturating_add(1));
    }

    /// Notes that a run has ended. The slot passes to the episode's `other_run`, or becomes free.
    pub(crate) fn release(&mut self, episode: EpisodeId, other_run: Option<EpisodeId>) {
        if self.running() == Some(episode) {
            self.state = other_run.map_or(SlotState::Free, SlotState::Running);
        }
    }

    /// The agent's own reward, while the rollout waits for the judges.
    pub(crate) fn awaiting_judges(&self) -> Option<&Reward> {
        if let SlotState::Judging(reward) = &self.state { Some(reward) } else { None }
    }

    /// Sets the reward that the judges gave. Without one the slot becomes free, and another episode runs.
    pub(crate) fn end_judging(&mut self, reward: Option<f32>) {
        self.state = reward.map_or(SlotState::Free, SlotState::Scored);
    }
}

/// The evaluation that is running.
#[derive(Clone, Debug)]
pub(crate) struct Evaluation {
    phase: EvalPhase,
    slots: Vec<EvalSlot>,
    first_rollout_at: Option<Timestamp>,
}

/// The evaluation that the job needs before it goes on, if any.
pub(crate) fn due_phase(job: &JobState) -> Option<EvalPhase> {
    let settings = &job.spec.evaluate;
    let is_between_steps = job.steps > 0 && job.steps < job.spec.steps;
    let phases = [
        (EvalPhase::Start, job.steps == 0 && job.started.map_or(settings.at_start, |start| start.evaluates)),
        (EvalPhase::End, (settings.at_end || settings.every > 0) && job.steps > 0 && job.steps >= job.spec.steps),
        (
            EvalPhase::Step(job.steps),
            is_between_steps && settings.every > 0 && job.run_steps().is_multiple_of(settings.every),
        ),
    ];
    phases.into_iter().find(|(phase, is_asked)| *is_asked && job.evaluation(*phase).is_none()).map(|(phase, _)| phase)
}

/// The tasks of `count` episodes over a set of `len`: whole passes, then a random sample without replacement. Files are
/// often sorted by label or difficulty, so their first rows are no sample. It depends on no seed, so that the scores of
/// all evaluations and jobs compare.
pub(crate) fn evaluated_tasks(len: u32, count: u32) -> impl Iterator<Item = u32> {
    let rest = count.checked_rem(len).unwrap_or(0);
    // The first steps of a Fisher–Yates shuffle, which stores only the places that it has changed.
    let mut moved = BTreeMap::new();
    let sample = (0..rest).map(move |i| {
        let hash = blake3::Hasher::new().update(b"starling/evaluated-tasks/1").update(&i.to_le_bytes()).finalize();
        let random = u64::from_le_bytes(std::array::from_fn(|at| hash.as_bytes()[at]));
        let other = i + u32::try_from(random % u64::from(len - i)).unwrap_or(0);
        let displaced = moved.get(&i).copied().unwrap_or(i);
        moved.insert(other, displaced).unwrap_or(other)
    });
    (0..len).cycle().take((count - rest) as usize).chain(sample)
}

impl Evaluation {
    /// Plans the evaluation that is due at the job's present step, if any. That of a supervised job has no slots, since
    /// it runs no episodes.
    pub(crate) fn plan(job: &JobState, tasks: &TaskSets) -> Option<Self> {
        let phase = due_phase(job)?;
        let settings = &job.spec.evaluate;
        let mut slots = Vec::new();
        let has_episodes = |set: &usize| !job.spec.supervised && job.spec.tasks[*set].heldout.is_some();
        for (set, loaded) in tasks.all().iter().enumerate().filter(|(set, _)| has_episodes(set)) {
            for (is_greedy, count) in [(false, settings.samples), (true, settings.greedy)] {
                slots.extend(evaluated_tasks(loaded.heldout.len().max(1), count).map(|index| EvalSlot {
                    task: TaskPlace { set, is_heldout: true, index },
                    is_greedy,
                    attempts: 0,
                    state: SlotState::Free,
                    figures: RolloutFigures::default(),
                    summary: None,
                    failures: EndCounts::new(),
                }));
            }
        }
        Some(Self { phase, slots, first_rollout_at: None })
    }

    pub(crate) fn phase(&self) -> EvalPhase {
        self.phase
    }

    pub(crate) fn slot(&self, number: usize) -> Option<&EvalSlot> {
        self.slots.get(number)
    }

    pub(crate) fn slot_mut(&mut self, number: usize) -> Option<&mut EvalSlot> {
        self.slots.get_mut(number)
    }

    pub(crate) fn first_free_slot(&self) -> Option<usize> {
        self.slots.iter().position(EvalSlot::is_free)
    }

    /// The slots with the same task and sampling as the slot with this number, which is among them.
    pub(crate) fn slots_like(&self, number: usize) -> impl Iterator<Item = (usize, &EvalSlot)> {
        let key = |slot: &EvalSlot| (slot.task, slot.is_greedy);
        let wanted = self.slots.get(number).map(key);
        self.slots.iter().enumerate().filter(move |(_, slot)| Some(key(slot)) == wanted)
    }

    /// Fills the slot with this number. If the job `has_judges`, the reward is final only once they have scored it.
    pub(crate) fn fill(&mut self, now: Timestamp, number: usize, rollout: &Rollout, has_judges: bool) {
        self.first_rollout_at.get_or_insert(now);
        let slot = &mut self.slots[number];
        slot.figures = rollout.into();
        slot.summary = Some(rollout.into());
        slot.state = if has_judges {
            SlotState::Judging(rollout.reward.clone())
        } else if rollout.unscored {
            SlotState::Unscored
        } else {
            SlotState::Scored(rollout.reward.value())
        };
    }

    pub(crate) fn progress(&self, now: Timestamp) -> EvaluationProgress {
        EvaluationProgress {
            phase: self.phase,
            finished: self.slots.iter().filter(|slot| slot.is_finished()).count() as u64,
            planned: self.slots.len() as u64,
            elapsed: self.first_rollout_at.map_or(Duration::ZERO, |first| now.since(first)),
        }
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.slots.iter().all(EvalSlot::is_finished)
    }

    /// The score of the job's set with this number.
    pub(crate) fn score(&self, job: &JobState, set: usize) -> EvalScore {
        let settings = &job.spec.evaluate;
        let of_set = || self.slots.iter().filter(|slot| slot.task.set == set);
        let slots = |is_greedy: bool| of_set().filter(move |slot| slot.is_greedy == is_greedy);
        let lowest_so_far = job.limit_reward(&job.spec.tasks[set].name);
        let lowest = of_set().filter_map(EvalSlot::reward).fold(lowest_so_far, f32::min);
        let limit_reward = job.spec.episode.limit_reward.unwrap_or(lowest);
        let sampled = TaskResults::of(slots(false), limit_reward);
        let greedy = TaskResults::of(slots(true), limit_reward);
        let has_only_greedy = settings.samples == 0;
        let task_means = sampled.task_means();
        // A single task, such as a game whose levels follow from the seed, has no spread but that of its episodes.
        let spread = if let [episodes] = &sampled.rewards[..] { episodes } else { &task_means };
        let passes = sampled.passes(settings.pass_reward);
        let mut score = EvalScore {
            samples: sampled.scored(),
            mean: mean(&task_means),
            ci95: confidence_95(spread),
            greedy_samples: greedy.scored(),
            greedy_mean: mean(&greedy.task_means()),
            pass_at: pass_at(&passes),
            pass_all: pass_all(&passes),
            rollout_stats: Some(RolloutStats::of(slots(has_only_greedy).map(|slot| &slot.figures), EVAL_NAMES_MAX)),
            ..EvalScore::default()
        };
        if !job.spec.supervised {
            score.stderr = Some(standard_error(spread));
            score.limit_reward = Some(limit_reward);
            score.greedy_ci95 = (settings.greedy > 0).then(|| confidence_95(&greedy.task_means()));
            score.greedy_episode_stats = (!has_only_greedy && settings.greedy > 0).then(|| greedy.stats.clone());
            let compared = if has_only_greedy { greedy } else { sampled };
            score.mean_with_unscored = Some(compared.mean_with_unscored(limit_reward));
            score.episode_stats = Some(compared.stats);
        }
        score
    }
}

/// The results of a set's sampled episodes, or of its greedy ones.
struct TaskResults {
    /// The rewards of each task that has any. Episodes of one task are not independent, so scores count tasks.
    rewards: Vec<Vec<f64>>,
    /// The episodes of each task that has any.
    episodes: Vec<Vec<EpisodeSummary>>,
    stats: EpisodeStats,
}

impl TaskResults {
    fn of<'a>(slots: impl Iterator<Item = &'a EvalSlot>, limit_reward: f32) -> Self {
        let mut by_task = BTreeMap::<u32, Vec<EpisodeSummary>>::new();
        let mut failures = EndCounts::new();
        for slot in slots {
            by_task.entry(slot.task.index).or_default().extend(slot.episode(limit_reward));
            for (end, count) in &slot.failures {
                *failures.entry(*end).or_default() += count;
            }
        }
        let tasks: Vec<_> = by_task.into_values().filter(|episodes| !episodes.is_empty()).collect();
        let rewards = tasks.iter().map(|episodes| rewards_of(episodes)).filter(|rewards| !rewards.is_empty());
        Self { rewards: rewards.collect(), stats: EpisodeStats::of(&tasks, failures), episodes: tasks }
    }

    fn scored(&self) -> u32 {
        u32::try_from(self.stats.episodes - self.stats.unscored).unwrap_or(u32::MAX)
    }

    fn task_means(&self) -> Vec<f64> {
        self.rewards.iter().map(|rewards| mean(rewards)).collect()
    }

    fn mean_with_unscored(&self, limit_reward: f32) -> f64 {
        let reward = |episode: &EpisodeSummary| f64::from(episode.reward.unwrap_or(limit_reward));
        let of_task = |episodes: &Vec<EpisodeSummary>| mean(&episodes.iter().map(reward).collect::<Vec<_>>());
        mean(&self.episodes.iter().map(of_task).collect::<Vec<_>>())
    }

    /// For each task, the number of its scored episodes and the number of those that reached `pass_reward`. An episode
    /// with `limit_reward` never passes, even if that is as high.
    fn passes(&self, pass_reward: f32) -> Vec<(u32, u32)> {
        let add = |(tried, passed), episode: &EpisodeSummary| match episode.reward {
            Some(reward) => (tried + 1, passed + u32::from(reward >= pass_reward && !episode.has_limit_reward)),
            None => (tried, passed),
        };
        let of_tasks = self.episodes.iter().map(|episodes| episodes.iter().fold((0, 0), add));
        of_tasks.filter(|(tried, _)| *tried > 0).collect()
    }
}

/// pass^k, which is `C(c, k)/C(n, k)`: all of k episodes pass unless one of them fails.
fn pass_all(tasks: &[(u32, u32)]) -> BTreeMap<u32, f64> {
    let failed: Vec<_> = tasks.iter().map(|(tried, passed)| (*tried, tried - passed)).collect();
    pass_at(&failed).into_iter().map(|(k, one_fails)| (k, 1.0 - one_fails)).collect()
}

/// pass@k from `(tried, passed)` of each task, for each power of two up to the smallest `tried`: the unbiased estimate
/// `1 − C(n − c, k)/C(n, k)`, averaged (Chen et al., arXiv:2107.03374 §2.1).
fn pass_at(tasks: &[(u32, u32)]) -> BTreeMap<u32, f64> {
    let least = tasks.iter().map(|(tried, _)| *tried).min().unwrap_or(0);
    let one = |k: u32, (n, c): (u32, u32)| {
        let all_fail: f64 = (n - c + 1..=n).map(|i| 1.0 - f64::from(k) / f64::from(i)).product();
        if n - c < k { 1.0 } else { 1.0 - all_fail }
    };
    let powers = std::iter::successors(Some(1_u32), |k| k.checked_mul(2)).take_while(|k| *k <= least);
    powers.map(|k| (k, tasks.iter().map(|t| one(k, *t)).sum::<f64>() / tasks.len() as f64)).collect()
}

#[cfg(test)]
mod tests {
    use super::{evaluated_tasks, pass_at};
    use std::collections::BTreeSet;

    #[test]
    fn an_evaluation_samples_the_whole_set_and_repeats_no_task_before_all_had_their_turn() {
        let sample: BTreeSet<u32> = evaluated_tasks(600, 256).collect();
        assert!(sample.len() == 256 && sample.last() < Some(&600));
        // Three standard deviations of the hypergeometric distribution, for a sorted and for an alternating set.
        for half in [sample.range(..300).count(), sample.iter().filter(|task| *task % 2 == 0).count()] {
            assert!(half.abs_diff(128) <= 18, "{half}");
        }
        for len in 1..40 {
            let mut turns = vec![0; len as usize];
            evaluated_tasks(len, 37).for_each(|task| turns[task as usize] += 1);
            assert!(turns.iter().sum::<u32>() == 37 && turns.iter().all(|n| n - 37 / len <= 1), "{turns:?}");
        }
        assert_eq!(evaluated_tasks(0, 5).count(), 0);
    }

    #[test]
    fn pass_at_k_is_the_chance_that_one_of_k_drawn_episodes_passed() {
        // Of four episodes one passed: one in four draws of one has it, and half of the pairs.
        let got = pass_at(&[(4, 1)]);
        assert!(
            (got[&1] - 0.25).abs() < 1e-12 && (got[&2] - 0.5).abs() < 1e-12 && (got[&4] - 1.0).abs() < 1e-12,
            "{got:?}"
        );
        let got = pass_at(&[(2, 0), (3, 3)]);
        assert_eq!(got.into_iter().collect::<Vec<_>>(), [(1, 0.5), (2, 0.5)]);
        assert!(pass_at(&[]).is_empty());
    }
}
