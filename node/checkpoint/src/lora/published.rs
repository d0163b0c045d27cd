//! Adapters as a step publishes them.

use std::collections::{BTreeMap, BTreeSet};

use safetensors::tensor::{SafeTensors, TensorView};
use starling_protocol::job::WeightDtype;
use starling_protocol::lora::{LoraSpec, LoraTarget};

use crate::error::CheckpointError;
use crate::tensor_files::{float_width, widen};

/// Metadata entry with the adapters' description and the format of the merged weights, in JSON.
pub(super) const ADAPTERS: &str = "adapters";

/// What the metadata of published adapters says.
pub(super) struct Description {
    pub(super) lora: LoraSpec,
    /// Format of the weights that they make.
    pub(super) merged: WeightDtype,
}

pub(super) fn refused(field: &str, expected: impl Into<String>, got: impl Into<String>) -> CheckpointError {
    CheckpointError::Adapters { field: field.into(), expected: expected.into(), got: got.into() }
}

/// The description in published adapters; `None` if `bytes` are a safetensors file of something else.
pub(super) fn description(bytes: &[u8]) -> Result<Option<Description>, CheckpointError> {
    let (_, header) = SafeTensors::read_metadata(bytes)?;
    let Some(text) = header.metadata().as_ref().and_then(|m| m.get(ADAPTERS)) else { return Ok(None) };
    let wrong = |e: String| refused(ADAPTERS, "a description of adapters", format!("{text:?}: {e}"));
    let mut message: serde_json::Value = serde_json::from_str(text).map_err(|e| wrong(e.to_string()))?;
    let lora: LoraSpec = serde_json::from_value(message["lora"].take()).map_err(|e| wrong(e.to_string()))?;
    lora.validate().map_err(|e| wrong(e.to_string()))?;
    let merged = serde_json::from_value(message["merged"].take()).map_err(|e| wrong(e.to_string()))?;
    Ok(Some(Description { lora, merged }))
}

/// Published adapters, read and checked by themselves.
pub(super) struct Published {
    pub(super) description: Description,
    /// The shape and the values of each factor.
    factors: BTreeMap<String, (Vec<usize>, Vec<f32>)>,
}

impl Published {
    pub(super) fn read(bytes: &[u8]) -> Result<Self, CheckpointError> {
        let description = required_description(bytes)?;
        let factors = SafeTensors::deserialize(bytes)?.tensors().into_iter().map(|(name, view)| {
            let factor = values_of(&name, &view)?;
            if !factor.iter().all(|v| v.is_finite()) {
                return Err(refused(&name, "finite values", "NaN or infinity"));
            }
            Ok((name, (view.shape().to_vec(), factor)))
        });
        Ok(Self { description, factors: factors.collect::<Result<_, CheckpointError>>()? })
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.factors.contains_key(name)
    }

    /// Refuses factors that were not taken.
    pub(super) fn finish(self) -> Result<(), CheckpointError> {
        let left = self.factors.into_keys().next();
        left.map_or(Ok(()), |name| Err(refused(&name, "a matrix of the weights that it belongs to", "none")))
    }

    /// Takes the factor `name`, which must have this shape.
    pub(super) fn take(&mut self, name: &str, shape: &[usize]) -> Result<Vec<f32>, CheckpointError> {
        let found = self.factors.remove(name);
        let got = found.as_ref().map_or_else(|| "none".to_owned(), |(dims, _)| format!("{dims:?}"));
        found
            .filter(|(dims, _)| dims == shape)
            .map(|(_, values)| values)
            .ok_or_else(|| refused(name, format!("a matrix {shape:?}"), got))
    }
}

pub(super) fn values_of(name: &str, view: &TensorView<'_>) -> Result<Vec<f32>, CheckpointError> {
    let mut values = vec![0.0; view.data().len() / float_width(name, view.dtype())?];
    widen(view.dtype(), view.data(), &mut values);
    Ok(values)
}

/// The rank, scale and targets of published adapters.
///
/// # Errors
/// `Safetensors` or `Adapters` if `bytes` are something else.
pub fn published_spec(bytes: &[u8]) -> Result<LoraSpec, CheckpointError> {
    Ok(required_description(bytes)?.lora)
}

/// [`published_spec`] with the targets that the adapters really have. Those from PEFT all describe themselves as
/// `all-linear`.
///
/// # Errors
/// As [`published_spec`].
pub fn effective_spec(bytes: &[u8]) -> Result<LoraSpec, CheckpointError> {
    let (spec, factors) = (published_spec(bytes)?, SafeTensors::read_metadata(bytes)?.1.offset_keys());
    let target = |factor: &String| LoraTarget::ALL.into_iter().find(|it| factor.rsplit('.').nth(2) == Some(it.name()));
    let named: Option<BTreeSet<_>> = factors.iter().map(target).collect();
    Ok(LoraSpec { targets: named.map_or(spec.targets, Vec::from_iter), ..spec })
}

fn required_description(bytes: &[u8]) -> Result<Description, CheckpointError> {
    description(bytes)?.ok_or_else(|| refused(ADAPTERS, "a description of adapters", "none"))
}

/// Compares a trainer's `own` adapters with `published` ones.
///
/// # Errors
/// `Adapters` if they differ.
pub fn check_spec(own: Option<&LoraSpec>, published: &LoraSpec) -> Result<(), CheckpointError> {
    let text = |spec: Option<&LoraSpec>| serde_json::to_string(&spec).unwrap_or_default();
    if own == Some(published) { Ok(()) } else { Err(refused("lora", text(own), text(Some(published)))) }
}
