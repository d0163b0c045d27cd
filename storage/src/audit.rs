//! The audit of I2, I3, I4 and I6, from the stores of many nodes and nothing else.
//!
//! No acknowledged rollout may be lost, none may be consumed twice, and there is one step for each version. The auditor
//! trusts no index, no consumed set and no node's word: it hashes every copy and reads every step.

use crate::acknowledged::all_acknowledged;
use crate::blobs::get_blob;
use crate::error::StoreError;
use crate::files;
use crate::given_up::all_given_up;
use crate::rollouts::get_rollout;
use crate::schema::{hash_at_end, hex, successor};
use crate::steps::{StoredStep, all_steps};
use crate::store::{Family, SharedStore, Store};
use starling_protocol::control::StepCommitted;
use starling_protocol::rollout::read_rollout;
use starling_protocol::{Hash, ModelName, PolicyVersion, RolloutId};
use std::collections::{BTreeMap, BTreeSet};

/// Values read at once: 8 × 4 MiB is the most a page takes.
const PAGE: usize = 8;

/// A value that does not fit its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorruptValue {
    /// Position of the store among the audited ones, from 0.
    pub store: usize,
    /// The family that has the value.
    pub family: Family,
    /// The value's key in hexadecimal.
    pub key: String,
    /// The difference between key and value, for people.
    pub reason: String,
}

/// A version of a model whose step breaks an invariant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ModelVersion {
    /// The model whose log has the step.
    pub model: ModelName,
    /// The version that the step made.
    pub version: PolicyVersion,
}

/// Findings of an audit; [`AuditReport::is_clean`] sums them up.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditReport {
    /// Rollouts that were acknowledged.
    pub acknowledged: usize,
    /// Acknowledged rollouts that no step consumed, and of which, or of one of whose images, no store has an intact copy.
    /// Must be empty (I4).
    pub lost: Vec<RolloutId>,
    /// Acknowledged rollouts whose last copy was deleted, as it may be, after a step consumed them or their job was
    /// over.
    pub consumed_and_deleted: usize,
    /// Rollouts with an intact copy in some store, acknowledged or not.
    pub held: usize,
    /// Rollouts consumed by some step.
    pub consumed: usize,
    /// Rollouts in the consumed list of more than one step of a branch, or twice in one, with the models and versions.
    /// Must be empty (I3). Two branches that went apart may each consume a rollout: one of them was given up.
    pub consumed_twice: Vec<(RolloutId, Vec<(ModelName, PolicyVersion)>)>,
    /// Steps, each model and version once.
    pub steps: usize,
    /// Versions with more than one step. Must be empty (I2): branches that went apart share no number.
    pub forked_versions: Vec<ModelVersion>,
    /// Steps in a log entry of another term than their own: a deposed leader's. Must be empty (I6).
    pub deposed: Vec<ModelVersion>,
    /// Rollouts of episodes of several models of which another model's rollout was never held. Must be empty. Not
    /// looked for once consumed rollouts were deleted.
    pub half_ended: Vec<RolloutId>,
    /// Copies and rows with other bytes than were written; another store may have a good one.
    pub corrupt: Vec<CorruptValue>,
}

impl AuditReport {
    /// Whether every invariant held. Corrupt copies that were detected do not break one.
    #[must_use]
    pub fn is_clean(&self) -> bool {
        self.lost.is_empty()
            && self.consumed_twice.is_empty()
            && self.forked_versions.is_empty()
            && self.deposed.is_empty()
            && self.half_ended.is_empty()
    }
}

/// Audits `stores` together. Acknowledged rollouts are those in the stores' own records and those in `acknowledged`,
/// which a client or a test may add.
///
/// # Errors
/// Failures of a store other than corruption, which is part of the report.
pub fn audit(
    stores: &[SharedStore],
    acknowledged: impl IntoIterator<Item = RolloutId>,
) -> Result<AuditReport, StoreError> {
    let mut report = AuditReport::default();
    let mut promised: BTreeSet<RolloutId> = acknowledged.into_iter().collect();
    let (mut held, mut given_up) = (BTreeSet::new(), BTreeSet::new());
    let (mut episodes, mut together, mut images) = (BTreeSet::new(), BTreeMap::new(), BTreeMap::new());
    let mut steps: BTreeMap<(ModelName, PolicyVersion), Vec<StepCommitted>> = BTreeMap::new();
    for (at, store) in stores.iter().enumerate() {
        let own = tolerate(at, all_acknowledged(store), &mut report.corrupt)?.unwrap_or_default();
        promised.extend(own.into_iter().map(|a| a.id));
        given_up.extend(tolerate(at, all_given_up(store), &mut report.corrupt)?.unwrap_or_default());
        hash_all(at, store, Family::Rollouts, &mut report.corrupt, |id, envelope| {
            if held.insert(id)
                && let Ok(rollout) = read_rollout(envelope)
            {
                episodes.insert(rollout.episode);
                images.insert(id, rollout.timelines.images());
                together.insert(id, rollout.ended_with);
            }
        })?;
        hash_all(at, store, Family::Blobs, &mut report.corrupt, |_, _| {})?;
        hash_files(at, store, &mut report.corrupt)?;
        for (model, row) in tolerate(at, all_steps(store), &mut report.corrupt)?.unwrap_or_default() {
            let StoredStep { step, logged } = row;
            // I6: `apply` refuses such a step, so its row shows a replica that took the step of a deposed leader.
            if step.term != logged {
                report.deposed.push(ModelVersion { model: model.clone(), version: step.version });
            }
            let variants = steps.entry((model, step.version)).or_default();
            if !variants.contains(&step) {
                variants.push(step);
            }
        }
    }
    report.deposed.sort_unstable();
    report.deposed.dedup();
    report.acknowledged = promised.len();
    report.held = held.len();
    report.steps = steps.len();
    let consumed = audit_steps(&steps, &mut report);
    for id in promised {
        // I4: one intact copy in any store is enough, whatever the indexes say.
        let is_stored = |hash| stores.iter().any(|store| matches!(get_blob(store, hash), Ok(Some(_))));
        let has_images = images.get(&id).into_iter().flatten().all(|image| is_stored(image.hash));
        if has_images && (held.contains(&id) || held_by_any(stores, id)?) {
            continue;
        }
        // I4: a rollout without a copy is not lost if a step consumed it, a step of a given-up branch did, or its
        // holder deleted it after its job. The consumed set does not count here: it is derived from the steps, and a
        // faulty one would hide a loss.
        if consumed.contains(&id) || given_up.contains(&id) {
            report.consumed_and_deleted += 1;
        } else {
            report.lost.push(id);
        }
    }
    // Deleted rollouts cannot tell which others ended with them.
    if given_up.is_empty() && consumed.is_subset(&held) {
        together.retain(|_, others| !others.iter().all(|episode| episodes.contains(episode)));
        report.half_ended = together.into_keys().collect();
    }
    Ok(report)
}

/// Adds the findings on steps to the report; returns every rollout that a step consumed.
fn audit_steps(
    steps: &BTreeMap<(ModelName, PolicyVersion), Vec<StepCommitted>>,
    report: &mut AuditReport,
) -> BTreeSet<RolloutId> {
    let mut uses: BTreeMap<RolloutId, Vec<(ModelName, PolicyVersion)>> = BTreeMap::new();
    for ((model, version), variants) in steps {
        // I2: two steps to one version are two successors of one parent.
        if variants.len() > 1 {
            report.forked_versions.push(ModelVersion { model: model.clone(), version: *version });
        }
        // Variants of one step may agree on a rollout: the most uses in any of them count.
        let mut most: BTreeMap<RolloutId, usize> = BTreeMap::new();
        for step in variants {
            let mut times: BTreeMap<RolloutId, usize> = BTreeMap::new();
            for id in &step.consumed {
                *times.entry(*id).or_default() += 1;
            }
            for (id, n) in times {
                let most = most.entry(id).or_default();
                *most = n.max(*most);
            }
        }
        for (id, n) in most {
            let of_id = uses.entry(id).or_default();
            of_id.extend(std::iter::repeat_n((model.clone(), *version), n));
        }
    }
    report.consumed = uses.len();
    let consumed = uses.keys().copied().collect();
    report.consumed_twice = uses.into_iter().filter(|(_, by)| is_twice(by, steps)).collect();
    consumed
}

/// I3: whether two of the steps `by` belong to one history. Steps of two models may never share a rollout.
fn is_twice(
    by: &[(ModelName, PolicyVersion)],
    steps: &BTreeMap<(ModelName, PolicyVersion), Vec<StepCommitted>>,
) -> bool {
    by.iter()
        .enumerate()
        .any(|(i, a)| by[i + 1..].iter().any(|b| a.0 != b.0 || descends(a, b.1, steps) || descends(b, a.1, steps)))
}

/// Whether the step `late` descends from the step to `early`, by the parents that the steps name.
fn descends(
    late: &(ModelName, PolicyVersion),
    early: PolicyVersion,
    steps: &BTreeMap<(ModelName, PolicyVersion), Vec<StepCommitted>>,
) -> bool {
    let mut at = late.clone();
    loop {
        if at.1.mark() == early.mark() {
            return at.1 >= early;
        }
        if at.1.steps() <= early.steps() {
            return false;
        }
        // No store may have the step any more: the version before it is likely of the same branch.
        let parent = steps.get(&at).and_then(|variants| variants.first()).map(|s| s.parent);
        at.1 = parent.unwrap_or(PolicyVersion(at.1.0 - 1));
    }
}

/// Whether any store has an intact copy of the rollout. A scan that ended at a corrupt block may have missed a good
/// copy behind it.
fn held_by_any(stores: &[SharedStore], id: RolloutId) -> Result<bool, StoreError> {
    for store in stores {
        match get_rollout(store, id) {
            Ok(Some(_)) => return Ok(true),
            Ok(None) | Err(StoreError::Corrupt { .. }) => {}
            Err(e) => return Err(e),
        }
    }
    Ok(false)
}

fn hash_files(at: usize, store: &dyn Store, corrupt: &mut Vec<CorruptValue>) -> Result<(), StoreError> {
    for manifest in tolerate(at, files::indexed(store), corrupt)?.unwrap_or_default() {
        let key = manifest.hash.to_string();
        let reason = match store.map_file(&key)?.map(|file| Hash::of(file.bytes())) {
            Some(got) if got == manifest.hash => continue,
            Some(got) => format!("a file with hash {got}"),
            None => "the index names a file that is missing".to_owned(),
        };
        corrupt.push(CorruptValue { store: at, family: Family::Blobs, key, reason });
    }
    Ok(())
}

fn hash_all(
    at: usize,
    store: &dyn Store,
    family: Family,
    corrupt: &mut Vec<CorruptValue>,
    mut intact: impl FnMut(Hash, &[u8]),
) -> Result<(), StoreError> {
    let mut from = Vec::new();
    loop {
        let page = tolerate(at, store.scan(family, &from, None, PAGE), corrupt)?.unwrap_or_default();
        let Some((last, _)) = page.last() else {
            return Ok(());
        };
        from = successor(last);
        for (key, value) in page {
            let got = Hash::of(&value);
            // I10: only the hash of the bytes makes a copy count.
            if key == got.0 {
                intact(got, &value);
            } else {
                let expected = hash_at_end(&key).map_or_else(|| "not a hash".to_owned(), |h| h.to_string());
                let reason = format!("{} bytes with hash {got}, key {expected}", value.len());
                corrupt.push(CorruptValue { store: at, family, key: hex(&key), reason });
            }
        }
    }
}

/// Adds corruption to the report, and passes other errors on.
fn tolerate<T>(
    at: usize,
    result: Result<T, StoreError>,
    corrupt: &mut Vec<CorruptValue>,
) -> Result<Option<T>, StoreError> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(StoreError::Corrupt { family, key, reason }) => {
            corrupt.push(CorruptValue { store: at, family, key, reason });
            Ok(None)
        }
        Err(e) => Err(e),
    }
}
