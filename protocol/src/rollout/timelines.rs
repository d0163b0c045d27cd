//! The timelines of a rollout, which stay a tree if they were sealed as one.

use super::Timeline;
use super::tree::Tree;
use crate::ids::PolicyVersion;
use crate::image::ImageId;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, OnceLock};

/// A list of timelines.
///
/// Those of a tree take up to 256 times its memory. Using this type as a `Vec` expands them all and keeps them. Code
/// that holds many rollouts, as a leader does, uses only the methods here, which keep nothing.
#[derive(Clone, Debug, Default)]
pub struct Timelines {
    tree: Option<Arc<Tree>>,
    expanded: OnceLock<Vec<Timeline>>,
}

impl Timelines {
    /// The timelines of a tree that passed [`Tree::check`].
    pub(super) fn of_tree(tree: Tree) -> Self {
        Self { tree: Some(Arc::new(tree)), expanded: OnceLock::new() }
    }

    /// Number of timelines.
    #[must_use]
    pub fn len(&self) -> usize {
        self.tree.as_ref().map_or_else(|| self.deref().len(), |tree| tree.0.len())
    }

    /// Whether there is no timeline.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Number of tokens in each timeline.
    pub fn lengths(&self) -> impl Iterator<Item = usize> {
        (0..self.len()).map(|i| self.tree.as_ref().map_or_else(|| self[i].tokens.len(), |tree| tree.0[i].len()))
    }

    /// The timelines in order, each expanded when it is reached.
    pub fn one_by_one(&self) -> impl Iterator<Item = Cow<'_, Timeline>> {
        (0..self.len()).map(|i| match &self.tree {
            Some(tree) => Cow::Owned(tree.timeline(i)),
            None => Cow::Borrowed(&self[i]),
        })
    }

    /// The version of each token, and whether the token trains. Context, which has version 0, may be left out.
    pub fn versions(&self) -> impl Iterator<Item = (PolicyVersion, bool)> {
        (0..self.len()).flat_map(|i| {
            let (versions, mask) = match &self.tree {
                Some(tree) => (&tree.0[i].policy_versions, &tree.0[i].loss_mask),
                None => (&self[i].policy_versions, &self[i].loss_mask),
            };
            versions.iter().copied().zip(mask.iter().copied())
        })
    }

    /// The version of each token that trains.
    pub fn trained_versions(&self) -> impl Iterator<Item = PolicyVersion> {
        self.versions().filter_map(|(version, trains)| trains.then_some(version))
    }

    /// The distinct images of all timelines.
    #[must_use]
    pub fn images(&self) -> BTreeSet<ImageId> {
        let spans = |i: usize| self.tree.as_ref().map_or_else(|| &self[i].images, |tree| &tree.0[i].images);
        (0..self.len()).flat_map(spans).map(|span| span.image).collect()
    }

    /// Whether all timelines lie in memory whole.
    #[must_use]
    pub fn is_expanded(&self) -> bool {
        self.tree.is_none() || self.expanded.get().is_some()
    }
}

impl From<Vec<Timeline>> for Timelines {
    fn from(timelines: Vec<Timeline>) -> Self {
        Self { tree: None, expanded: timelines.into() }
    }
}

impl Deref for Timelines {
    type Target = Vec<Timeline>;

    fn deref(&self) -> &Vec<Timeline> {
        let expand = |tree: &Arc<Tree>| (0..tree.0.len()).map(|i| tree.timeline(i)).collect();
        self.expanded.get_or_init(|| self.tree.as_ref().map(expand).unwrap_or_default())
    }
}

impl DerefMut for Timelines {
    #[expect(clippy::expect_used, reason = "the line before fills the cell")]
    fn deref_mut(&mut self) -> &mut Vec<Timeline> {
        let _ = Self::deref(self);
        self.tree = None;
        self.expanded.get_mut().expect("the timelines are expanded")
    }
}

impl PartialEq for Timelines {
    fn eq(&self, other: &Self) -> bool {
        self.one_by_one().eq(other.one_by_one())
    }
}

impl Serialize for Timelines {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.deref().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Timelines {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::deserialize(deserializer).map(Self::from)
    }
}
