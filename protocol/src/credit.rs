//! From the rewards of a batch, whatever their shape, to an advantage for everything that was sampled.
//!
//! Numbers are compared within one group and only with their like, by the job's [`AdvantageRule`]:
//!
//! - of whole episodes, with the other episodes';
//! - of turns, the sum from that turn on (the reward to go) with the others' from the same turn on, 0 where they had
//!   ended: policy gradients with a baseline that depends on time, as in Peters and Schaal, Neural Networks 21 (2008)
//!   §3.2. A single number does not say what each of several turns earned, so a group with such an episode compares
//!   totals. Giving the number to the last turn would reward the turn that loses what earlier turns had earned;
//! - of agents, with those of the same name, so that a critic is not measured by what planners earn. In a
//!   group with such rewards, a single number counts for each agent of its episode.

use crate::advantage::{ADVANTAGE_MAX, AdvantageRule, batch_advantages, is_informative};
use crate::formula::{EpisodeInputs, FormulaFault, LineSums};
use crate::reward::Reward;
use crate::rollout::{FinishReason, Rollout};
use std::collections::BTreeMap;

/// Advantages of one episode's sampled tokens.
#[derive(Clone, Debug, PartialEq)]
pub enum Credit {
    /// One advantage for all tokens.
    Episode(f32),
    /// One advantage for the tokens of each turn.
    Turns(Vec<f32>),
}

impl Credit {
    /// The credit times `scale`, within ±[`ADVANTAGE_MAX`].
    pub(crate) fn scaled(self, scale: f32) -> Self {
        let by = |advantage: f32| (advantage * scale).clamp(-ADVANTAGE_MAX, ADVANTAGE_MAX);
        match self {
            Self::Episode(advantage) => Self::Episode(by(advantage)),
            Self::Turns(advantages) => Self::Turns(advantages.into_iter().map(by).collect()),
        }
    }
}

/// Numbers are compared only with those of the same kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Like<'a> {
    Episode,
    FromTurn(usize),
    Agent(&'a str),
}

/// Numbers with the places of their episodes in the group.
type Compared<'a> = BTreeMap<Like<'a>, Vec<(usize, f32)>>;

/// The rewards of a group in one shape, so that they can be compared.
fn in_one_shape(group: &[&Rollout]) -> Vec<Reward> {
    let scored = || group.iter().filter(|rollout| !rollout.unscored);
    let has_lists = scored().any(|rollout| matches!(rollout.reward, Reward::Turns(_)));
    let has_agents = scored().any(|rollout| matches!(rollout.reward, Reward::Agents(_)));
    let are_turns_known =
        scored().all(|rollout| matches!(rollout.reward, Reward::Turns(_)) || rollout.turns.len() <= 1);
    // If a right answer earns 0 or less, the default `limit_reward` is as high, and failures would never be unlearned.
    let has_failed = |rollout: &Rollout| rollout.end().is_failure();
    let totals: Vec<f32> = scored().map(|rollout| rollout.reward.value()).collect();
    let is_tie = !is_informative(&totals) && !scored().all(|rollout| has_failed(rollout));
    let reshaped = |rollout: &&Rollout| {
        let total = rollout.reward.value();
        let total = if is_tie && has_failed(rollout) { (total - total.abs().max(1.0)).max(f32::MIN) } else { total };
        match rollout.reward {
            Reward::Agents(_) => rollout.reward.clone(),
            _ if has_agents => Reward::Agents(rollout.turns.iter().map(|turn| (turn.agent.clone(), total)).collect()),
            _ if !has_lists || !are_turns_known => Reward::Episode(total),
            Reward::Episode(_) => Reward::Turns(vec![total]),
            Reward::Turns(_) => rollout.reward.clone(),
        }
    };
    group.iter().map(reshaped).collect()
}

fn compared<'a>(group: &[&'a Rollout]) -> Compared<'a> {
    let shaped = in_one_shape(group);
    let turns = |reward: &Reward| if let Reward::Turns(rewards) = reward { rewards.len() } else { 0 };
    let turns_max = shaped.iter().map(turns).max().unwrap_or(0);
    let mut all = Compared::new();
    for (i, rollout) in group.iter().enumerate().filter(|(_, rollout)| !rollout.unscored) {
        let mut add = |like, reward| all.entry(like).or_default().push((i, reward));
        match &shaped[i] {
            Reward::Episode(reward) => add(Like::Episode, *reward),
            Reward::Turns(rewards) => {
                let mut to_go = 0.0;
                for turn in (0..turns_max).rev() {
                    to_go += rewards.get(turn).copied().map_or(0.0, f64::from);
                    add(Like::FromTurn(turn), narrow(to_go));
                }
            }
            Reward::Agents(rewards) => {
                for (name, reward) in rewards {
                    if let Some(turn) = rollout.turns.iter().find(|turn| turn.agent == *name) {
                        add(Like::Agent(&turn.agent), *reward);
                    }
                }
            }
        }
    }
    all
}

/// Whether a group has advantages, and so trains. Under a built-in rule it does if its rewards differ anywhere that they
/// are compared. A group for which a formula fails counts too, so that its batch reports the fault.
#[must_use]
pub fn teaches(rule: &AdvantageRule, group: &[&Rollout]) -> bool {
    match rule {
        AdvantageRule::Formula(_) => {
            credits(rule, &[group.to_vec()]).map_or(true, |(of_groups, _)| of_groups[0].is_some())
        }
        _ => compared(group).values().any(|like| is_informative(&rewards(like))),
    }
}

/// The credit of each episode of one group, in order; `None` if the group does not [teach](teaches).
pub type GroupCredits = Option<Vec<Credit>>;

/// The credits of each group, and the sums of a formula's named lines. Under a built-in rule, a number that has no others
/// to be compared with, or only equal ones, gets 0.
///
/// # Errors
/// The fault of a formula.
pub fn credits(rule: &AdvantageRule, groups: &[Vec<&Rollout>]) -> Result<(Vec<GroupCredits>, LineSums), FormulaFault> {
    let compared: Vec<Compared<'_>> = groups.iter().map(|group| compared(group)).collect();
    let mut lists: Vec<Vec<EpisodeInputs<'_>>> = Vec::new();
    for (group, compared) in groups.iter().zip(&compared) {
        let episodes: Vec<EpisodeInputs<'_>> = group.iter().map(|rollout| inputs_without_reward(rollout)).collect();
        let with_reward = |&(place, reward): &(usize, f32)| EpisodeInputs { reward, ..episodes[place] };
        lists.extend(compared.values().map(|like| like.iter().map(with_reward).collect()));
    }
    let (advantages, sums) = batch_advantages(rule, &lists)?;
    let mut advantages = advantages.into_iter();
    let of_group = |(group, compared): (&Vec<&Rollout>, Compared<'_>)| {
        let mut teaches = false;
        let mut of_episode = vec![BTreeMap::new(); group.len()];
        for ((like, numbers), advantages) in compared.into_iter().zip(&mut advantages) {
            teaches |= advantages.is_some();
            for ((i, _), advantage) in numbers.into_iter().zip(advantages.into_iter().flatten()) {
                of_episode[i].insert(like, advantage);
            }
        }
        let credits = group.iter().zip(in_one_shape(group)).zip(of_episode).map(|((rollout, reward), advantages)| {
            let of = |like: Like<'_>| advantages.get(&like).copied().unwrap_or(0.0);
            match reward {
                Reward::Episode(_) => Credit::Episode(of(Like::Episode)),
                Reward::Turns(rewards) => Credit::Turns((0..rewards.len()).map(|t| of(Like::FromTurn(t))).collect()),
                Reward::Agents(_) => Credit::Turns(rollout.turns.iter().map(|t| of(Like::Agent(&t.agent))).collect()),
            }
        });
        teaches.then(|| credits.collect())
    };
    Ok((groups.iter().zip(compared).map(of_group).collect(), sums))
}

fn inputs_without_reward(rollout: &Rollout) -> EpisodeInputs<'_> {
    EpisodeInputs {
        reward: 0.0,
        length: rollout.turns.iter().map(|turn| u64::from(turn.completion_len)).sum(),
        is_truncated: rollout.turns.iter().any(|turn| turn.finish == FinishReason::Length),
        metrics: Some(&rollout.metrics),
    }
}

fn rewards(like: &[(usize, f32)]) -> Vec<f32> {
    like.iter().map(|(_, reward)| *reward).collect()
}

#[expect(clippy::cast_possible_truncation, reason = "kept within f32's range")]
fn narrow(sum: f64) -> f32 {
    sum.clamp(f32::MIN.into(), f32::MAX.into()) as f32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::assignment::{Assignment, Purpose};
    use crate::formula::Lines;
    use crate::ids::{EpisodeId, GroupId, JobId, ModelName, NodeId, PolicyVersion, TaskRef, Term};
    use crate::rollout::Turn;
    use crate::sampling::Sampling;
    use crate::time::Timestamp;
    use crate::timeline::HistoryRule;

    fn rollout(reward: Reward, agents: &[&str]) -> Rollout {
        let assignment = Assignment {
            job: JobId::default(),
            model: ModelName::new("m").unwrap(),
            episode: EpisodeId([3; 16]),
            group: GroupId::default(),
            attempt: 0,
            task: TaskRef { set: "s".into(), index: 0, id: "t".into() },
            task_line: "{}".into(),
            purpose: Purpose::Train,
            policy_version: PolicyVersion(1),
            term: Term(1),
            seed: 0,
            sampling: Sampling::default(),
            timelines: HistoryRule::default(),
            lease_expires: Timestamp(0),
            lease_ttl_ms: 1000,
            replication: 1,
            bundle: None,
            roles: Default::default(),
            signature: None,
            task_len_bytes: 0,
            oldest_version: Default::default(),
            has_teacher: false,
            budget: Default::default(),
            environment_seed: None,
            due_after_steps: 0,
        };
        let turn = |agent: &&str| Turn {
            grammar: None,
            timeline: 0,
            prompt_len: 0,
            completion_len: 0,
            finish: FinishReason::Stop,
            temperature: 1.0,
            duration_ms: 1,
            receipt: None,
            fork_cause: None,
            agent: (*agent).into(),
        };
        let mut rollout = Rollout::begin(&assignment, NodeId([0; 32]), "test".into(), Timestamp(0));
        (rollout.reward, rollout.turns) = (reward, agents.iter().map(turn).collect());
        rollout
    }

    fn one_group(rule: AdvantageRule, group: &[Rollout]) -> Option<Vec<Credit>> {
        let group: Vec<&Rollout> = group.iter().collect();
        let credits = credits(&rule, std::slice::from_ref(&group)).unwrap().0.remove(0);
        assert_eq!(credits.is_some(), teaches(&rule, &group));
        credits
    }

    fn turns(rewards: &[f32]) -> Rollout {
        rollout(Reward::Turns(rewards.to_vec()), &vec!["main"; rewards.len()])
    }

    #[test]
    fn a_turn_is_credited_with_what_came_from_it_on() {
        // From the first turn on 1 against 0, from the second 2 against 0, from the third 0 against nothing more.
        let credits = one_group(AdvantageRule::MeanOnly, &[turns(&[-1.0, 2.0]), turns(&[0.0, 0.0, 0.0])]).unwrap();
        assert_eq!(credits, [Credit::Turns(vec![0.5, 1.0]), Credit::Turns(vec![-0.5, -1.0, 0.0])]);
    }

    #[test]
    fn a_reward_of_the_last_turn_alone_is_worth_one_for_the_episode() {
        for rule in [AdvantageRule::Grpo, AdvantageRule::MeanOnly, AdvantageRule::LeaveOneOut] {
            let whole = [0.0, 1.0, 0.5].map(|r| rollout(r.into(), &["main"; 3]));
            let last = [0.0, 1.0, 0.5].map(|r| turns(&[0.0, 0.0, r]));
            let (whole, last) = (one_group(rule.clone(), &whole).unwrap(), one_group(rule, &last).unwrap());
            for (whole, last) in whole.into_iter().zip(last) {
                let Credit::Episode(advantage) = whole else { panic!("{whole:?}") };
                assert_eq!(last, Credit::Turns(vec![advantage; 3]));
            }
        }
    }

    #[test]
    fn agents_are_compared_with_those_of_their_name() {
        let episode = |planner: f32, critic: f32, agents: &[&str]| {
            let rewards = [("planner", planner), ("critic", critic)].map(|(name, r)| (name.to_owned(), r));
            rollout(Reward::Agents(rewards.into()), agents)
        };
        let both = ["planner", "critic", "planner"];
        let group = [episode(1.0, 9.0, &both), episode(0.0, 7.0, &both), episode(0.5, 0.0, &both[..1])];
        let credits = one_group(AdvantageRule::MeanOnly, &group).unwrap();
        let expected = [vec![0.5, 1.0, 0.5], vec![-0.5, -1.0, -0.5], vec![0.0]].map(Credit::Turns);
        assert_eq!(credits, expected, "the third episode's critic said nothing");
    }

    #[test]
    fn a_formula_can_tell_equal_rewards_apart_and_leaves_unscored_episodes_out() {
        let penalty = Lines::from([("score", "reward - length / 8 - truncated"), ("advantage", "score - mean(score)")]);
        let rule = AdvantageRule::Formula(penalty.into());
        let mut group = [(); 3].map(|()| rollout(1.0.into(), &["main"; 2]));
        assert_eq!(one_group(rule.clone(), &group), None);
        group[0].turns.iter_mut().for_each(|turn| turn.completion_len = 2);
        group[0].turns[0].finish = FinishReason::Length;
        (group[2].unscored, group[2].reward) = (true, 100.0.into());
        assert_eq!(one_group(rule, &group).unwrap(), [-0.75, 0.75, 0.0].map(Credit::Episode));
    }

    #[test]
    fn a_turn_that_loses_the_earlier_rewards_bears_the_loss() {
        let group = [turns(&[2.0, -1.0]), rollout(0.0.into(), &["main"; 2])];
        assert_eq!(one_group(AdvantageRule::MeanOnly, &group).unwrap(), [0.5, -0.5].map(Credit::Episode));
    }

    /// An episode with a reward of any shape, and what each of its turns has earned. Its `bytes` are random.
    fn random_episode(bytes: &[u8], has_agents: bool) -> (Rollout, Vec<f32>) {
        let len = usize::from(bytes[0] % 3) + 1;
        let earned: Vec<f32> = bytes[1..=len].iter().map(|byte| [-1.0, 0.0, 2.0][usize::from(byte % 3)]).collect();
        let agents = if has_agents { ["planner", "critic", "planner"] } else { ["main"; 3] };
        let total: f32 = earned.iter().sum();
        let reward = match bytes[4] % 8 {
            0 => Reward::Episode(total),
            1.. if has_agents && bytes[5] > 40 => {
                Reward::Agents([("planner".into(), total), ("critic".into(), -earned[0] - total)].into())
            }
            1.. => Reward::Turns(earned.clone()),
        };
        (rollout(reward, &agents[..len]), earned)
    }

    #[test]
    fn after_equal_turns_the_higher_total_gets_the_higher_advantage() {
        use AdvantageRule::{Batch, GroupMeanBatchStd, Grpo, LeaveOneOut, MeanOnly};
        let total = |rollout: &Rollout, turn: usize| match &rollout.reward {
            Reward::Agents(rewards) => rewards[&rollout.turns[turn].agent],
            other => other.value(),
        };
        let mut pairs = 0;
        for seed in 0..2000_u32 {
            let hash = blake3::hash(&seed.to_le_bytes());
            let episodes = hash.as_bytes().chunks(8).map(|bytes| random_episode(bytes, seed % 4 == 0));
            let (group, earned): (Vec<Rollout>, Vec<Vec<f32>>) = episodes.unzip();
            for rule in [Grpo, MeanOnly, LeaveOneOut, Batch, GroupMeanBatchStd] {
                let credits = one_group(rule.clone(), &group);
                let advantage = |i: usize, turn: usize| match credits.as_ref().map(|credits| &credits[i]) {
                    None => 0.0,
                    Some(Credit::Episode(advantage)) => *advantage,
                    Some(Credit::Turns(advantages)) => advantages[turn],
                };
                for (a, b) in (0..4).flat_map(|a| (0..4).map(move |b| (a, b))) {
                    let shared = earned[a].len().min(earned[b].len());
                    for turn in (0..shared).take_while(|turn| earned[a][..*turn] == earned[b][..*turn]) {
                        if total(&group[a], turn) > total(&group[b], turn) {
                            pairs += 1;
                            assert!(advantage(a, turn) > advantage(b, turn), "{rule:?}, seed {seed}, turn {turn}");
                        }
                    }
                }
            }
        }
        assert!(pairs > 50_000, "{pairs}");
    }

    #[test]
    fn a_lone_episode_for_which_a_formula_has_no_value_is_skipped() {
        let lines = Lines::from([("advantage", "reward - (sum(reward) - reward) / (sum(1) - 1)")]);
        let mut group = [1.0, 0.0].map(|reward| rollout(reward.into(), &["main"]));
        let rule = AdvantageRule::Formula(lines.into());
        assert_eq!(one_group(rule.clone(), &group).unwrap(), [1.0, -1.0].map(Credit::Episode));
        group[1].unscored = true;
        assert_eq!(one_group(rule, &group), None);
    }

    #[test]
    fn equal_rewards_teach_nothing_whatever_their_shape() {
        for equal in [rollout(1.0.into(), &["main"]), turns(&[0.0, 1.0]), turns(&[])] {
            assert_eq!(one_group(AdvantageRule::Grpo, &[equal.clone(), equal]), None);
        }
        let mixed = [rollout(1.0.into(), &["main"]), turns(&[1.0])];
        assert_eq!(one_group(AdvantageRule::Grpo, &mixed), None);
    }
}
