//! `algorithm` of a job file: a preset, and the keys in which the job differs from it.

use super::json::merge;
use crate::text_or_table::text_or_table;
use serde::de::IntoDeserializer;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};
use starling_protocol::advantage::AdvantageRule;
use starling_protocol::algorithm::{
    Aggregation, AlgorithmSpec, Bounds, Correction, Objective, OldPolicy, Preset, ReferenceKl,
};

/// `algorithm = "dapo"`, or `[algorithm]` with the differences from a preset or from the job's default.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AlgorithmChoice(AlgorithmTable);

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct AlgorithmTable {
    preset: Option<Preset>,
    advantage: Option<AdvantageRule>,
    objective: Option<Objective>,
    old_policy: Option<OldPolicy>,
    correction: Option<Correction>,
    outlier_guard: Option<Bounds>,
    aggregation: Option<Aggregation>,
    kl: Option<ReferenceKl>,
    mismatch_penalty: Option<f32>,
    entropy_bonus: Option<f32>,
}

impl<'de> Deserialize<'de> for AlgorithmChoice {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        let from_text = |name: &str| {
            let preset =
                Preset::deserialize(name.into_deserializer()).map_err(|e: serde::de::value::Error| e.to_string())?;
            Ok(AlgorithmTable { preset: Some(preset), ..AlgorithmTable::default() })
        };
        text_or_table(d, "an algorithm's name, or a table of its parts", from_text).map(Self)
    }
}

impl AlgorithmChoice {
    /// Whether it asks for anything but plain GRPO.
    pub(super) fn changes_grpo(&self) -> bool {
        let preset = self.0.preset.filter(|preset| *preset != Preset::Grpo);
        AlgorithmTable { preset, ..self.0.clone() } != AlgorithmTable::default()
    }

    /// The named preset, or else the job's `default`.
    pub(super) fn base(&self, default: AlgorithmSpec, max_tokens: u32) -> AlgorithmSpec {
        self.0.preset.map_or(default, |preset| preset.spec(max_tokens))
    }

    /// `base` with the file's changes.
    pub(super) fn over(&self, base: AlgorithmSpec) -> AlgorithmSpec {
        let t = &self.0;
        AlgorithmSpec {
            preset: base.preset,
            advantage: t.advantage.clone().unwrap_or(base.advantage),
            objective: t.objective.clone().unwrap_or(base.objective),
            old_policy: t.old_policy.unwrap_or(base.old_policy),
            correction: t.correction.unwrap_or(base.correction),
            outlier_guard: t.outlier_guard.or(base.outlier_guard),
            aggregation: t.aggregation.unwrap_or(base.aggregation),
            kl: t.kl.unwrap_or(base.kl),
            mismatch_penalty: t.mismatch_penalty.unwrap_or(base.mismatch_penalty),
            entropy_bonus: t.entropy_bonus.unwrap_or(base.entropy_bonus),
        }
    }

    /// Gives the keys that the `written` table leaves out within a part, such as DAPO's upper bound of `clip`, the values
    /// of `base` and not those of the part alone.
    pub(super) fn fill_parts(&mut self, base: AlgorithmSpec, written: &Value) -> serde_json::Result<()> {
        // JSON has no NaN, so a table that is to be refused stays as it was written.
        if written.is_object() && self.over(base.clone()).validate().is_ok() {
            let mut table = json!({ "objective": base.objective, "correction": base.correction, "kl": base.kl });
            merge(&mut table, written);
            let AlgorithmTable { objective, correction, kl, .. } = serde_json::from_value(table)?;
            self.0.objective = self.0.objective.take().and(objective);
            self.0.correction = self.0.correction.and(correction);
            self.0.kl = self.0.kl.and(kl);
        }
        Ok(())
    }
}
