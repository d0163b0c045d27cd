//! Plain postcard, which cannot grow: tickets, and what stores of format 6 and rollouts of envelope version 3 hold.

use super::read::Reader;
use super::write::Writer;
use super::{DecodeError, write};
use serde::{Serialize, de::DeserializeOwned};

/// Encodes `value` without the fields that came later.
#[must_use]
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    write(value, Writer::bare())
}

/// Decodes exactly one `T` from `bytes`, of which there may be at most `max`. Fields that came later are
/// zero.
///
/// # Errors
/// [`DecodeError`] when the input is too long, malformed or has a tail.
pub fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8], max: usize) -> Result<T, DecodeError> {
    super::read(what, bytes, max, Reader::bare(bytes))
}

/// Number of fields that a struct, or a variant of an enum, had when its plain form was last written. It never changes.
/// Types that are not here are only met in messages, or have the fields that they had.
const FIELDS: &[(&str, &str, usize)] = &[
    ("Aggregation", "SequenceSum", 1),
    ("AlgorithmSpec", "", 10),
    ("AppliedState", "", 3),
    ("Bounds", "", 2),
    ("Branch", "", 4),
    ("Bundle", "", 2),
    ("BySuccess", "", 2),
    ("Canary", "", 2),
    ("Change", "Deploy", 2),
    ("Change", "Pin", 1),
    ("Change", "Rollback", 1),
    ("ControlEntry", "AgentPromoted", 1),
    ("ControlEntry", "AgentWithdrawn", 2),
    ("ControlEntry", "JobEnded", 2),
    ("ControlEntry", "JobSubmitted", 3),
    ("ControlEntry", "ModelCreated", 3),
    ("ControlEntry", "ModelMoved", 1),
    ("Correction", "Decoupled", 1),
    ("Correction", "DppoMask", 1),
    ("Correction", "IcePop", 2),
    ("Correction", "Tis", 2),
    ("DeltaManifest", "", 2),
    ("Deployed", "", 4),
    ("Deployments", "", 5),
    ("Envelope", "", 4),
    ("EvalScore", "", 6),
    ("EvaluateSpec", "", 6),
    ("EvaluationCompleted", "", 4),
    ("GroupId", "", 2),
    ("HistoryRule", "", 2),
    ("JobSpec", "", 19),
    ("JobState", "", 7),
    ("JudgeModel", "Service", 2),
    ("JudgeSpec", "", 3),
    ("Judging", "", 2),
    ("Lineage", "", 2),
    ("LoraSpec", "", 3),
    ("Manifest", "", 3),
    ("ModelState", "", 18),
    ("Objective", "Cispo", 2),
    ("Objective", "Clip", 3),
    ("Objective", "Gspo", 2),
    ("Order", "", 4),
    ("ParkedTask", "", 4),
    ("Purpose", "Eval", 3),
    ("Ramp", "", 4),
    ("Receipt", "", 1),
    ("Reference", "", 3),
    ("ReferenceKl", "", 2),
    ("RoleSpec", "Service", 2),
    ("Rollout", "", 18),
    ("Row", "", 2),
    ("Sampling", "", 4),
    ("Schedule", "", 3),
    ("Seat", "", 1),
    ("SetProgress", "", 3),
    ("SetSettings", "", 3),
    ("Signature", "", 2),
    ("SignedOrder", "", 2),
    ("StepCommitted", "", 13),
    ("StepMetrics", "", 28),
    ("StoredStep", "", 2),
    ("TaskRef", "", 3),
    ("TaskSetSpec", "", 5),
    ("Ticket", "", 4),
    ("Timeline", "", 4),
    ("Trained", "", 2),
    ("TrainerSpec", "", 11),
    ("Turn", "", 9),
    ("TurnReceipt", "", 2),
    ("Withdrawal", "", 2),
];

/// Fields of the plain form of a type that has `now` of them today.
pub(super) fn fields(name: &str, variant: &str, now: usize) -> usize {
    let then = FIELDS.iter().find(|(n, v, _)| (*n, *v) == (name, variant));
    then.map_or(now, |(_, _, fields)| now.min(*fields))
}
