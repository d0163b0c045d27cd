//! Judges: programs and models that score episodes, besides their agents. The leader asks them about whole groups
//! before those may train, so no client has a say in the scores.

use crate::field::{JobError, need};
use crate::ids::ModelName;
use crate::reward::Reward;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Most judges of a job.
const JUDGES_MAX: usize = 8;
/// Longest name, rubric or question.
const NAME_LEN_BYTES_MAX: usize = 64;
const TEXT_LEN_BYTES_MAX: usize = 16 << 10;
/// Comparisons in which each episode is shown first, and as many in which it is shown second; fewer in small groups.
const ROUNDS_MAX: usize = 3;

/// How a job's episodes are scored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct Judging {
    /// Weight of the agent's own reward beside the judges' scores.
    pub reward_weight: f32,
    /// The job's judges, at most eight.
    pub judges: Vec<JudgeSpec>,
}

/// The agent's reward alone.
impl Default for Judging {
    fn default() -> Self {
        Self { reward_weight: 1.0, judges: Vec::new() }
    }
}

/// A judge with its weight.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct JudgeSpec {
    /// Name for people, under which metrics have its scores.
    pub name: String,
    /// Factor of its scores, which are added to the reward.
    pub weight: f32,
    /// The program or model that scores.
    pub by: JudgedBy,
}

/// The scoring program or model, with its criterion.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum JudgedBy {
    /// A program that the model's servers know by this name. Its scores are any finite numbers.
    Program(String),
    /// A model that says how far an episode meets a rubric, from 0 to 1.
    Rubric(JudgeModel, String),
    /// A model that answers a question about two episodes of a group at a time. The score is the share of comparisons
    /// won, from 0 to 1; it is 0 in evaluations, which have no groups.
    Compare(JudgeModel, String),
}

/// The model behind a judge.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum JudgeModel {
    /// A model of the mesh.
    Mesh(ModelName),
    /// A model of an OpenAI-compatible service, whose address and key the model's servers have in their settings.
    Service {
        /// Name of the service in the servers' settings.
        service: String,
        /// Name of the model at that service.
        model: String,
    },
}

/// One score of each judge for one episode, in the job's order.
pub type Scores = Vec<f32>;

impl Judging {
    /// Reward of an episode: the agent's own and the judges' scores, each with its weight. In a list the scores go to
    /// the last turn, so that they credit all turns; in an object every agent gets them.
    #[must_use]
    pub fn reward(&self, own: &Reward, scores: &[f32]) -> Reward {
        // Finite terms never add up to NaN.
        let weighed = |weight: f32, number: f32| (weight * number).clamp(f32::MIN, f32::MAX);
        let message = self.judges.iter().zip(scores).map(|(judge, score)| weighed(judge.weight, *score)).sum::<f32>();
        let own_part = |reward: f32| weighed(self.reward_weight, reward);
        let whole = |reward: f32| (own_part(reward) + message).clamp(f32::MIN, f32::MAX);
        match own {
            Reward::Episode(reward) => Reward::Episode(whole(*reward)),
            Reward::Agents(rewards) => Reward::Agents(rewards.iter().map(|(n, r)| (n.clone(), whole(*r))).collect()),
            Reward::Turns(rewards) => {
                let last = rewards.len().saturating_sub(1);
                let of_turn = |(i, r): (usize, &f32)| if i == last { whole(*r) } else { own_part(*r) };
                Reward::Turns(rewards.iter().enumerate().map(of_turn).collect())
            }
        }
    }

    /// # Errors
    /// [`JobError`] for the first field that cannot be.
    pub(crate) fn validate(&self, has_callers_tasks: bool) -> Result<(), JobError> {
        let judges = &self.judges;
        need(self.reward_weight.is_finite(), "reward_weight", "a finite number", self.reward_weight)?;
        need(
            !judges.is_empty() || self.reward_weight > 0.0,
            "reward_weight",
            "above 0 without judges",
            self.reward_weight,
        )?;
        need(judges.len() <= JUDGES_MAX, "judges", "at most 8", judges.len())?;
        need(
            judges.is_empty() || !has_callers_tasks,
            "judges",
            "none with callers' tasks or rated calls, whose groups are never whole",
            judges.len(),
        )?;
        for (i, judge) in judges.iter().enumerate() {
            let at = |field: &str| format!("judges[{i}].{field}");
            need((1..=NAME_LEN_BYTES_MAX).contains(&judge.name.len()), &at("name"), "1 to 64 bytes", judge.name.len())?;
            let taken = judges[..i].iter().any(|other| other.name == judge.name);
            need(!taken, &at("name"), "a name that no other judge has", &judge.name)?;
            let counts = judge.weight.is_finite() && judge.weight != 0.0;
            need(counts, &at("weight"), "a finite number other than 0", judge.weight)?;
            let (field, text, model) = match &judge.by {
                JudgedBy::Program(name) => ("program", name, None),
                JudgedBy::Rubric(model, text) => ("rubric", text, Some(model)),
                JudgedBy::Compare(model, text) => ("compare", text, Some(model)),
            };
            let fits = (1..=TEXT_LEN_BYTES_MAX).contains(&text.trim().len());
            need(fits, &at(field), "a text of 1 to 16384 bytes", text.len())?;
            if let Some(JudgeModel::Service { service, model }) = model {
                need(!service.is_empty(), &at("service"), "a service's name", "none")?;
                need(!model.is_empty(), &at("model"), "a model's name", "none")?;
            }
        }
        Ok(())
    }
}

/// Pairs among `n` episodes that are compared, the one that is shown first standing first. Each episode is shown first
/// as often as second, so that no episode gains from a judge's liking for one place.
///
/// ```
/// use starling_protocol::judge::comparisons;
/// assert_eq!(comparisons(2).collect::<Vec<_>>(), [(0, 1), (1, 0)]);
/// assert_eq!(comparisons(1).count(), 0);
/// ```
pub fn comparisons(n: usize) -> impl Iterator<Item = (usize, usize)> {
    let rounds = ROUNDS_MAX.min(n.saturating_sub(1));
    (1..=rounds).flat_map(move |apart| (0..n).map(move |first| (first, (first + apart) % n)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judging() -> Judging {
        let judge = |name: &str, weight| JudgeSpec { name: name.into(), weight, by: JudgedBy::Program("p".into()) };
        Judging { reward_weight: 0.5, judges: vec![judge("kind", 1.0), judge("long", -0.1)] }
    }

    #[test]
    fn scores_are_added_by_their_weight() {
        let of = |reward: Reward| judging().reward(&reward, &[0.75, 5.0]);
        assert_eq!(of(Reward::Episode(1.0)), Reward::Episode(0.75));
        assert_eq!(of(Reward::Turns(vec![2.0, 1.0])), Reward::Turns(vec![1.0, 0.75]));
        assert_eq!(of(Reward::Turns(Vec::new())), Reward::Turns(Vec::new()));
        let agents = |a, b| Reward::Agents([("a".to_owned(), a), ("b".to_owned(), b)].into());
        assert_eq!(of(agents(1.0, 0.0)), agents(0.75, 0.25));
        assert!(judging().reward(&Reward::Episode(f32::MAX), &[f32::MAX, f32::MIN]).not_finite().is_none());
        assert_eq!(Judging::default().reward(&Reward::Episode(0.25), &[]), Reward::Episode(0.25));
    }

    #[test]
    fn each_episode_is_shown_first_as_often_as_second() {
        for n in 2..9 {
            let pairs: Vec<_> = comparisons(n).collect();
            for episode in 0..n {
                let first = pairs.iter().filter(|(a, _)| *a == episode).count();
                assert_eq!(first, pairs.iter().filter(|(_, b)| *b == episode).count());
                assert_eq!(first, (n - 1).min(3));
            }
            assert!(pairs.iter().all(|(a, b)| a != b));
        }
    }

    #[test]
    fn a_wrong_judge_is_named() {
        let wrong = |change: fn(&mut Judging)| {
            let mut judging = judging();
            change(&mut judging);
            judging.validate(false).unwrap_err().field
        };
        assert_eq!(wrong(|j| j.reward_weight = f32::NAN), "reward_weight");
        assert_eq!(wrong(|j| *j = Judging { reward_weight: 0.0, judges: Vec::new() }), "reward_weight");
        assert_eq!(wrong(|j| j.judges[1].name = "kind".into()), "judges[1].name");
        assert_eq!(wrong(|j| j.judges[0].weight = 0.0), "judges[0].weight");
        assert_eq!(wrong(|j| j.judges[1].by = JudgedBy::Program(" ".into())), "judges[1].program");
        assert_eq!(judging().validate(true).unwrap_err().field, "judges");
        assert_eq!(judging().validate(false), Ok(()));
    }
}
