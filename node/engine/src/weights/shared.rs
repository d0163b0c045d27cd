//! What was packed or uploaded from a base, so that everyone who computes with it uses one copy.

use std::any::Any;
use std::sync::{Arc, OnceLock, Weak};

use candle_core::Device;
use parking_lot::Mutex;
use starling_checkpoint::tensor_files::{BLOCK_VALUES, blocks};
use starling_checkpoint::{CheckpointError, LlamaConfig};
use starling_protocol::Hash;

use super::Weights;
use crate::cpu::model::Holding;
use crate::kernels::Arithmetic;
use crate::par;

pub(super) type Made = dyn Any + Send + Sync;

/// The form into which a base is brought.
#[derive(Clone, Debug)]
pub(crate) enum Form {
    /// Packed for the CPU's kernels.
    Cpu(Holding, Arithmetic),
    /// Fused tensors on one of candle's devices.
    Candle(Device),
}

impl PartialEq for Form {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Cpu(a, x), Self::Cpu(b, y)) => (a, x) == (b, y),
            (Self::Candle(a), Self::Candle(b)) => a.same_device(b),
            (Self::Cpu(..) | Self::Candle(_), _) => false,
        }
    }
}

/// What the clones of a [`Weights`] know together.
#[derive(Debug, Default)]
pub(super) struct Shared {
    made: Mutex<Vec<(LlamaConfig, Form, Weak<Made>)>>,
    hash: OnceLock<Hash>,
}

impl Weights {
    /// The base in `form`: the copy that someone still holds, or else a new one from `make`.
    pub(crate) fn shared<T: Any + Send + Sync>(
        &self,
        cfg: &LlamaConfig,
        form: Form,
        make: impl FnOnce() -> Result<T, CheckpointError>,
    ) -> Result<Arc<T>, CheckpointError> {
        // Whoever comes while it is being made waits, and makes no second copy.
        let mut made = self.base.shared.made.lock();
        made.retain(|(.., copy)| copy.strong_count() > 0);
        let mut fitting = made.iter().filter(|(its_cfg, its_form, _)| its_cfg == cfg && *its_form == form);
        let copy = match fitting.find_map(|(.., copy)| copy.upgrade()?.downcast().ok()) {
            Some(copy) => copy,
            None => {
                let copy = Arc::new(make()?);
                self.check_files()?;
                made.push((cfg.clone(), form, Arc::<T>::downgrade(&copy)));
                copy
            }
        };
        self.keep(&copy);
        Ok(copy)
    }

    /// A clone that holds on to the copies that it or its own clones use. A trainer's frozen weights are packed once
    /// this way, even if no sampler holds them between steps.
    pub(crate) fn keeping(&self) -> Self {
        Self { kept: Some(Arc::default()), ..self.clone() }
    }

    /// Holds on to a copy of the base, if this comes from [`Weights::keeping`].
    pub(crate) fn keep<T: Any + Send + Sync>(&self, copy: &Arc<T>) {
        let Some(kept) = &self.kept else { return };
        let mut kept = kept.lock();
        if !kept.iter().any(|known| std::ptr::addr_eq(Arc::as_ptr(known), Arc::as_ptr(copy))) {
            kept.push(Arc::<T>::clone(copy));
        }
    }

    /// A hash of the base's values, whatever their precision and place. It is computed once, in the caller's pool.
    pub(crate) fn base_hash(&self, cfg: &LlamaConfig) -> Result<Hash, CheckpointError> {
        self.check(cfg)?;
        if let Some(hash) = self.base.shared.hash.get() {
            return Ok(*hash);
        }
        let params = self.params(cfg)?;
        let mut hashes = vec![Vec::new(); params.len()];
        par::chunks_mut(&mut hashes, 1, |i, hashes| {
            let mut values = Vec::new();
            for block in blocks(params[i].count(), BLOCK_VALUES) {
                values.resize(block.len(), 0f32);
                params[i].read(block.start, &mut values);
                hashes[0].extend_from_slice(Hash::of(bytemuck::cast_slice(&values)).as_bytes());
            }
        });
        self.check_files()?;
        Ok(*self.base.shared.hash.get_or_init(|| Hash::of(&hashes.concat())))
    }
}

/// `new`, or an equal value that this process already has. In full training the sampler reads from files what the
/// trainer rounds from its master weights: this is how they come to hold each matrix once.
pub(crate) fn interned<T: Any + PartialEq + Send + Sync>(new: T) -> Arc<T> {
    static KNOWN: Mutex<Vec<Weak<Made>>> = Mutex::new(Vec::new());
    let mut known = KNOWN.lock();
    known.retain(|value| value.strong_count() > 0);
    let equal = known.iter().filter_map(|value| value.upgrade()?.downcast::<T>().ok()).find(|value| **value == new);
    equal.unwrap_or_else(|| {
        let new = Arc::new(new);
        known.push(Arc::<T>::downgrade(&new));
        new
    })
}
