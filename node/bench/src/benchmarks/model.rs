//! The model that a benchmark's `--model` names.

use anyhow::{Context, anyhow};
use starling_api::BadInput;
use starling_engine::{Checkpoint, Device};
use std::path::Path;

/// Reads the model for a benchmark whose longest sequence has `positions` tokens.
///
/// # Errors
/// Bad input, if it cannot be read or its context is shorter.
pub(super) fn load(path: &Path, positions: usize) -> anyhow::Result<Checkpoint> {
    let flag = format!("--model {}", path.display());
    let model = Checkpoint::load(path, &Device::Cpu).context(flag.clone()).map_err(BadInput::wrap)?;
    let got = model.config.max_position_embeddings;
    if got < positions {
        return Err(BadInput::wrap(anyhow!("{flag}: expected at least {positions} positions, got {got}")));
    }
    Ok(model)
}
