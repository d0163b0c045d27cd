//! Versions that a model keeps from branches that did not go on, until an owner deletes them.

use crate::ids::PolicyVersion;
use crate::manifest::{DeltaManifest, Manifest};
use crate::pin::PinnedVersion;
use serde::{Deserialize, Serialize};

/// The most versions that a model keeps set aside: four for each possible generation.
pub const SET_ASIDE_MAX: usize = 1024;

/// The newest version or a pin of a branch that lost a [meeting](crate::meeting).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SetAside {
    /// The version's number in its own branch.
    pub version: PolicyVersion,
    /// The number of its steps that the model's history does not have.
    pub steps: u64,
    /// Its weights, which are not stored if `adapters` make them.
    pub weights: Manifest,
    /// Its LoRA adapters with their base.
    pub adapters: Option<DeltaManifest>,
    /// The name of its pin, or `None` for the branch's newest version.
    pub pinned_as: Option<String>,
}

impl SetAside {
    /// The name by which commands refer to it. Pins have no dot in their names, so none can have the same.
    #[must_use]
    pub fn name(&self) -> String {
        let pin = self.pinned_as.as_ref().map(|name| format!("-{name}")).unwrap_or_default();
        format!("aside.{}-{}{pin}", self.version.steps(), self.weights.hash.short())
    }

    /// The version with the way to its weights.
    #[must_use]
    pub fn as_pin(&self) -> PinnedVersion {
        PinnedVersion {
            version: self.version,
            weights: self.weights.clone(),
            adapters: self.adapters.clone(),
            pinned_by: None,
        }
    }

    /// The manifests whose chunks must not get lost.
    pub fn manifests(&self) -> impl Iterator<Item = &Manifest> {
        crate::pin::stored_manifests(&self.weights, self.adapters.as_ref())
    }

    /// Whether keeping this version makes it needless to keep `other` too. That is so for the newest version of a member
    /// that lagged behind in the same branch.
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        let are_unpinned = self.pinned_as.is_none() && other.pinned_as.is_none();
        let is_later = self.version.mark() == other.version.mark() && self.version > other.version;
        are_unpinned && is_later || self.name() == other.name()
    }
}
