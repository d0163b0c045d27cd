//! Rewards of episodes: a number, or one for each turn or agent.

use crate::role::{RoleSpec, Roles};
use schemars::JsonSchema;
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::BTreeMap;
use std::fmt;

/// Name of the agent whose calls come with a key that names none.
pub const MAIN_AGENT: &str = "main";

/// Reward of an episode, as its agent reports it. In JSON a number, a list or an object.
///
/// ```
/// use starling_protocol::reward::Reward;
/// assert_eq!(Reward::from(0.5).value(), 0.5);
/// assert_eq!(Reward::Turns(vec![0.0, -0.5, 1.0]).value(), 0.5);
/// ```
#[derive(Clone, Debug, PartialEq, JsonSchema)]
#[schemars(untagged)]
pub enum Reward {
    /// One number for all sampled tokens.
    Episode(f32),
    /// One number for each turn, in the order in which the calls ended.
    Turns(Vec<f32>),
    /// One number for each agent, by the name in the key of its calls; [`MAIN_AGENT`] for calls without a name.
    Agents(BTreeMap<String, f32>),
}

impl Reward {
    /// The whole episode as one number: the sum over its turns, or the mean over its agents. Finite if they are.
    #[must_use]
    #[expect(clippy::cast_possible_truncation, reason = "kept within f32's range")]
    pub fn value(&self) -> f32 {
        let value = match self {
            Self::Episode(reward) => return *reward,
            Self::Turns(rewards) => rewards.iter().copied().map(f64::from).sum::<f64>(),
            Self::Agents(rewards) => {
                rewards.values().copied().map(f64::from).sum::<f64>() / rewards.len().max(1) as f64
            }
        };
        value.clamp(f32::MIN.into(), f32::MAX.into()) as f32
    }

    /// The lowest total that an episode with this reward is compared by: its own, or that of one of its agents.
    #[must_use]
    pub fn lowest_total(&self) -> f32 {
        match self {
            Self::Agents(rewards) => rewards.values().copied().fold(self.value(), f32::min),
            Self::Episode(_) | Self::Turns(_) => self.value(),
        }
    }

    /// The first number that is not finite, with the path of its field.
    #[must_use]
    pub fn not_finite(&self) -> Option<(String, f32)> {
        let wrong = |r: &f32| !r.is_finite();
        match self {
            Self::Episode(reward) => wrong(reward).then(|| ("reward".to_owned(), *reward)),
            Self::Turns(rewards) => rewards.iter().position(wrong).map(|i| (format!("reward[{i}]"), rewards[i])),
            Self::Agents(rewards) => {
                rewards.iter().find(|(_, r)| wrong(r)).map(|(name, r)| (format!("reward.{name}"), *r))
            }
        }
    }

    /// The part that the episode's own model earned, or with `role` the model that learns in that role. In an object, a
    /// role's number stands under its name; a single number, and the sum of a list, go to every model.
    ///
    /// # Errors
    /// The expected value and the one that came, in words.
    pub fn part(&self, role: Option<&str>, roles: &Roles) -> Result<Self, (String, String)> {
        let Self::Agents(rewards) = self else {
            let whole = matches!(self, Self::Turns(_)) && role.is_some();
            return Ok(if whole { Self::Episode(self.value()) } else { self.clone() });
        };
        if let Some(role) = role {
            let missing = || (format!("a number for role {role:?}, whose model learns"), names(rewards));
            return rewards.get(role).copied().map(Self::Episode).ok_or_else(missing);
        }
        let mut own = rewards.clone();
        own.retain(|name, _| !roles.contains_key(name));
        let name = roles.iter().find(|(_, role)| **role == RoleSpec::Own).map(|(name, _)| name);
        match name.and_then(|name| rewards.get(name)) {
            Some(reward) if own.is_empty() => return Ok(Self::Episode(*reward)),
            Some(reward) => drop(own.insert(MAIN_AGENT.to_owned(), *reward)),
            None => {}
        }
        Ok(Self::Agents(own))
    }

    /// Checks that there is one number for each turn, or for each agent that made one. `agents` are those of the turns.
    ///
    /// # Errors
    /// The expected value and the one that came, in words.
    pub fn check(&self, agents: &[&str]) -> Result<(), (String, String)> {
        match self {
            Self::Turns(rewards) if rewards.len() != agents.len() => {
                Err((format!("{} numbers, one for each turn", agents.len()), rewards.len().to_string()))
            }
            Self::Agents(rewards) => match agents.iter().find(|name| !rewards.contains_key(**name)) {
                Some(missing) => Err((format!("a number for agent {missing:?}, which made calls"), names(rewards))),
                None => Ok(()),
            },
            Self::Episode(_) | Self::Turns(_) => Ok(()),
        }
    }
}

fn names(rewards: &BTreeMap<String, f32>) -> String {
    format!("{:?}", rewards.keys().collect::<Vec<_>>())
}

impl From<f32> for Reward {
    fn from(reward: f32) -> Self {
        Self::Episode(reward)
    }
}

impl From<f64> for Reward {
    fn from(reward: f64) -> Self {
        Self::Episode(narrowed(reward))
    }
}

/// A number beyond the range of `f32` becomes infinite, which [`Reward::not_finite`] finds.
fn narrowed(reward: f64) -> f32 {
    #[expect(clippy::cast_possible_truncation, reason = "an overflow becomes infinite and is refused")]
    let reward = reward as f32;
    reward
}

impl fmt::Display for Reward {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Episode(reward) => write!(f, "{reward}"),
            Self::Turns(rewards) => write!(f, "{} {rewards:?}", self.value()),
            Self::Agents(rewards) => write!(f, "{} {rewards:?}", self.value()),
        }
    }
}

/// The form for postcard, which needs a tag, as its bytes do not name their type.
#[derive(Serialize, Deserialize)]
enum Tagged {
    Episode(f32),
    Turns(Vec<f32>),
    Agents(BTreeMap<String, f32>),
}

impl Serialize for Reward {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        match (self, s.is_human_readable()) {
            (Self::Episode(reward), true) => reward.serialize(s),
            (Self::Turns(rewards), true) => rewards.serialize(s),
            (Self::Agents(rewards), true) => rewards.serialize(s),
            (Self::Episode(reward), false) => Tagged::Episode(*reward).serialize(s),
            (Self::Turns(rewards), false) => Tagged::Turns(rewards.clone()).serialize(s),
            (Self::Agents(rewards), false) => Tagged::Agents(rewards.clone()).serialize(s),
        }
    }
}

impl<'de> Deserialize<'de> for Reward {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        if d.is_human_readable() {
            return d.deserialize_any(AnyShape);
        }
        Ok(match Tagged::deserialize(d)? {
            Tagged::Episode(reward) => Self::Episode(reward),
            Tagged::Turns(rewards) => Self::Turns(rewards),
            Tagged::Agents(rewards) => Self::Agents(rewards),
        })
    }
}

/// A visitor instead of an untagged enum, whose error would not say where the mistake is.
struct AnyShape;

impl<'de> Visitor<'de> for AnyShape {
    type Value = Reward;
    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a number, a list with one for each turn, or an object with one for each agent")
    }
    fn visit_f64<E: serde::de::Error>(self, reward: f64) -> Result<Reward, E> {
        Ok(reward.into())
    }
    fn visit_i64<E: serde::de::Error>(self, reward: i64) -> Result<Reward, E> {
        Ok((reward as f64).into())
    }
    fn visit_u64<E: serde::de::Error>(self, reward: u64) -> Result<Reward, E> {
        Ok((reward as f64).into())
    }
    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Reward, A::Error> {
        let mut rewards = Vec::new();
        while let Some(reward) = seq.next_element::<f64>()? {
            rewards.push(narrowed(reward));
        }
        Ok(Reward::Turns(rewards))
    }
    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Reward, A::Error> {
        let mut rewards = BTreeMap::new();
        while let Some((name, reward)) = map.next_entry::<_, f64>()? {
            rewards.insert(name, narrowed(reward));
        }
        Ok(Reward::Agents(rewards))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::{decode, encode};

    #[test]
    fn every_shape_travels_and_has_one_value() {
        let agents = BTreeMap::from([("critic".to_owned(), 0.0), ("main".to_owned(), 1.0)]);
        let shapes = [(Reward::from(0.25), 0.25), (Reward::Turns(vec![1.0, -0.5]), 0.5), (Reward::Agents(agents), 0.5)];
        for (reward, value) in shapes {
            assert_eq!(decode::<Reward>("reward", &encode(&reward), 100), Ok(reward.clone()));
            assert!((reward.value() - value).abs() < 1e-9 && reward.not_finite().is_none());
        }
        assert!(Reward::Turns(vec![f32::MAX; 3]).value().is_finite());
        assert_eq!(Reward::Turns(vec![0.0, f32::INFINITY]).not_finite(), Some(("reward[1]".into(), f32::INFINITY)));
    }

    #[test]
    fn each_role_has_its_part() {
        let solver = RoleSpec::Learns(crate::ModelName::new("b").unwrap());
        let roles = Roles::from([("planner".to_owned(), RoleSpec::Own), ("solver".to_owned(), solver)]);
        let of = |parts: &[(&str, f32)]| Reward::Agents(parts.iter().map(|(n, r)| ((*n).to_owned(), *r)).collect());
        let both = of(&[("planner", 1.0), ("solver", 0.5)]);
        assert_eq!(both.part(None, &roles), Ok(Reward::Episode(1.0)));
        assert_eq!(both.part(Some("solver"), &roles), Ok(Reward::Episode(0.5)));
        let more = of(&[("planner", 1.0), ("critic", 0.0), ("solver", 0.5)]);
        assert_eq!(more.part(None, &roles), Ok(of(&[("main", 1.0), ("critic", 0.0)])));
        assert!(of(&[("planner", 1.0)]).part(Some("solver"), &roles).unwrap_err().0.contains("role \"solver\""));
        assert_eq!(Reward::Turns(vec![1.0, 2.0]).part(Some("solver"), &roles), Ok(Reward::Episode(3.0)));
        assert_eq!(more.part(None, &Roles::new()), Ok(more.clone()));
    }

    #[test]
    fn a_reward_that_does_not_fit_its_calls_says_what_is_missing() {
        let agents = ["main", "critic"];
        let of = |names: &[&str]| Reward::Agents(names.iter().map(|n| ((*n).to_owned(), 1.0)).collect());
        assert_eq!(of(&["main", "critic", "judge"]).check(&agents), Ok(()));
        assert_eq!(Reward::Turns(vec![0.0; 2]).check(&agents), Ok(()));
        let (expected, got) = of(&["main"]).check(&agents).unwrap_err();
        assert_eq!(
            (expected.as_str(), got.as_str()),
            ("a number for agent \"critic\", which made calls", "[\"main\"]")
        );
        let (expected, got) = Reward::Turns(vec![0.0; 3]).check(&agents).unwrap_err();
        assert_eq!((expected.as_str(), got.as_str()), ("2 numbers, one for each turn", "3"));
    }
}
