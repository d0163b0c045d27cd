//! Pinned versions: weights that a model keeps under a name, however many steps follow.

use crate::ids::{JobId, NodeId, PolicyVersion};
use crate::manifest::{DeltaManifest, Manifest};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The name of a run's best version.
pub const BEST: &str = "best";
/// The number of jobs whose best version release 0.6.0 kept pinned.
pub const BEST_PINS_MAX: usize = 3;
/// Most pins that users name. Each keeps a model's weights on two disks.
pub const NAMED_PINS_MAX: usize = 32;
const NAME_LEN_BYTES_MAX: usize = 64;

/// The name under which release 0.6.0 pinned a job's best version.
#[must_use]
pub fn best_of(job: JobId) -> String {
    format!("{BEST}-{}", job.short())
}

/// Whether the name is [`BEST`], or one that leaders of release 0.6.0 gave.
#[must_use]
pub fn is_automatic(name: &str) -> bool {
    name.strip_prefix(BEST).is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
}

/// A version with the way to its weights.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PinnedVersion {
    /// The version, which may be 0.
    pub version: PolicyVersion,
    /// Its weights, which are not stored if `adapters` make them.
    pub weights: Manifest,
    /// Its LoRA adapters with their base.
    pub adapters: Option<DeltaManifest>,
    /// The node at which a user pinned it, which may remove the pin again. Owners may remove any pin.
    #[serde(default)]
    pub pinned_by: Option<NodeId>,
}

impl PinnedVersion {
    /// The manifests whose chunks must not get lost.
    pub fn manifests(&self) -> impl Iterator<Item = &Manifest> {
        stored_manifests(&self.weights, self.adapters.as_ref())
    }
}

/// What is stored of a version: its adapters with their base, or else its weights.
pub(crate) fn stored_manifests<'a>(
    weights: &'a Manifest,
    adapters: Option<&'a DeltaManifest>,
) -> impl Iterator<Item = &'a Manifest> {
    let adapted = adapters.into_iter().flat_map(|adapters| [&adapters.patch, &adapters.base]);
    adapted.chain(adapters.is_none().then_some(weights))
}

/// Why a version is not pinned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum PinError {
    /// The name could be taken for a version's number, or has other characters than the allowed ones.
    #[error("name: expected a letter and up to 63 more of A-Z a-z 0-9 _ -, got {0:?}")]
    Name(String),
    /// There are [`NAMED_PINS_MAX`] already.
    #[error("a model has at most {NAMED_PINS_MAX} pinned versions: unpin one with `starling checkpoint unpin`")]
    TooMany,
    /// The name stands for another version, which would be deleted.
    #[error("name: {name} is already that of version {version}: unpin it first, or choose another")]
    Taken {
        /// The name.
        name: String,
        /// The version that has it.
        version: PolicyVersion,
    },
}

/// A model's pinned versions by name.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Pins(BTreeMap<String, PinnedVersion>);

impl Pins {
    /// The pins in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&String, &PinnedVersion)> {
        self.0.iter()
    }

    /// The pin of this name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&PinnedVersion> {
        self.0.get(name)
    }

    fn automatic(&self) -> impl Iterator<Item = (&String, &PinnedVersion)> {
        self.iter().filter(|(name, _)| is_automatic(name))
    }

    /// Checks that `name` can be given to `version`.
    ///
    /// # Errors
    /// [`PinError`]
    pub fn check(&self, name: &str, version: PolicyVersion) -> Result<(), PinError> {
        let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
        let begins_well = name.starts_with(|first: char| first.is_ascii_alphabetic());
        if !(is_plain && begins_well) || name.len() > NAME_LEN_BYTES_MAX || name == BEST {
            return Err(PinError::Name(name.into()));
        }
        match self.0.get(name) {
            _ if is_automatic(name) => Ok(()),
            Some(pin) if pin.version != version => Err(PinError::Taken { name: name.into(), version: pin.version }),
            None if self.0.len() - self.automatic().count() >= NAMED_PINS_MAX => Err(PinError::TooMany),
            _ => Ok(()),
        }
    }

    /// Sets or removes a pin, and returns whether that changed anything.
    pub(crate) fn set(&mut self, name: &str, pin: Option<&PinnedVersion>) -> Result<bool, PinError> {
        let Some(pin) = pin else { return Ok(self.0.remove(name).is_some()) };
        self.check(name, pin.version)?;
        // Whoever repeats a pin must not get the right to remove it.
        let pinned_by = self.0.get(name).map_or(pin.pinned_by, |first| first.pinned_by);
        let pin = PinnedVersion { pinned_by, ..pin.clone() };
        let before = self.0.insert(name.into(), pin.clone());
        if self.automatic().count() > BEST_PINS_MAX {
            let others = self.automatic().filter(|(other, _)| *other != name);
            let oldest = others.min_by_key(|(_, pin)| pin.version).map(|(name, _)| name.clone());
            self.0.remove(&oldest.unwrap_or_default());
        }
        Ok(before != Some(pin))
    }

    pub(crate) fn retain(&mut self, stays: impl Fn(PolicyVersion) -> bool) {
        self.0.retain(|_, pin| stays(pin.version));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pin(version: u64) -> PinnedVersion {
        PinnedVersion {
            version: PolicyVersion(version),
            weights: Manifest::of(&version.to_be_bytes()),
            adapters: None,
            pinned_by: None,
        }
    }

    #[test]
    fn the_best_versions_of_the_newest_jobs_stay_beside_the_named_ones() {
        let mut pins = Pins::default();
        assert_eq!(pins.set("first", Some(&pin(0))), Ok(true));
        for job in 1..=4 {
            for version in [10 * u64::from(job), 10 * u64::from(job) + 2] {
                assert_eq!(pins.set(&best_of(JobId([0xf0 - job; 16])), Some(&pin(version))), Ok(true));
            }
        }
        let versions: Vec<u64> = pins.iter().map(|(_, pin)| pin.version.0).collect();
        assert_eq!(versions, [42, 32, 22, 0]);
        assert_eq!((pins.set("first", None), pins.set("first", None)), (Ok(true), Ok(false)));
    }

    #[test]
    fn a_name_is_no_version_and_replaces_none() {
        let mut pins = Pins::default();
        for name in ["", "7", "g1.7", "a b", "best", &"a".repeat(65)] {
            assert_eq!(pins.set(name, Some(&pin(1))), Err(PinError::Name(name.into())));
        }
        (0..NAMED_PINS_MAX).for_each(|i| assert_eq!(pins.set(&format!("bestow{i}"), Some(&pin(1))), Ok(true)));
        assert_eq!(pins.set("bestow0", Some(&pin(1))), Ok(false));
        assert!(matches!(pins.set("bestow0", Some(&pin(2))), Err(PinError::Taken { .. })));
        assert_eq!(pins.set("more", Some(&pin(2))), Err(PinError::TooMany));
        assert_eq!(pins.set(&best_of(JobId([1; 16])), Some(&pin(2))), Ok(true));
    }
}
