//! One fused parameter, read in blocks from wherever its tensors lie.

use candle_core::{CpuStorage, DType, Device, Result, Storage, Tensor};
use starling_checkpoint::bf16::round_to_bf16;
use starling_checkpoint::tensor_files::{Dtype, StoredTensor, blocks};

/// Values that are scanned at a time; a first-level cache holds them.
const SCAN_VALUES: usize = 4096;

/// A tensor of a parameter.
#[derive(Clone, Debug)]
pub(crate) enum Part {
    /// In F32, F16, BF16 or 4 bits.
    Stored(StoredTensor),
    /// Contiguous f32 values on the CPU.
    Host(Tensor),
}

impl Part {
    /// Shares the values of a tensor on the CPU, and copies those of another.
    pub(crate) fn host(tensor: &Tensor) -> Result<Self> {
        Ok(Self::Host(tensor.detach().to_device(&Device::Cpu)?.to_dtype(DType::F32)?.contiguous()?))
    }

    fn dims(&self) -> &[usize] {
        match self {
            Self::Stored(tensor) => &tensor.shape,
            Self::Host(tensor) => tensor.dims(),
        }
    }

    fn read(&self, start: usize, out: &mut [f32]) {
        match self {
            Self::Stored(tensor) => tensor.read_floats(start, out),
            Self::Host(tensor) => {
                let (storage, layout) = tensor.storage_and_layout();
                let Storage::Cpu(CpuStorage::F32(data)) = &*storage else { unreachable!("`host` converts to this") };
                out.copy_from_slice(&data[layout.start_offset() + start..][..out.len()]);
            }
        }
    }
}

/// A matrix or a vector that consists of the rows of one or more tensors.
#[derive(Clone, Debug)]
pub(crate) struct Param {
    dims: Vec<usize>,
    parts: Vec<Part>,
    /// Whether values are rounded to bf16 as they are read.
    rounds: bool,
}

impl Param {
    /// Stacks at least one part; all have rows of the same length.
    pub(crate) fn new(parts: Vec<Part>, rounds: bool) -> Self {
        let mut dims = parts[0].dims().to_vec();
        dims[0] = parts.iter().map(|part| part.dims()[0]).sum();
        Self { dims, parts, rounds }
    }

    /// The values of one tensor.
    pub(crate) fn of(tensor: &Tensor) -> Result<Self> {
        Ok(Self::new(vec![Part::host(tensor)?], false))
    }

    pub(crate) fn dims(&self) -> &[usize] {
        &self.dims
    }

    /// Number of values.
    pub(crate) fn count(&self) -> usize {
        self.dims.iter().product()
    }

    /// Fills `out` with the values from index `start` on.
    pub(crate) fn read(&self, mut start: usize, out: &mut [f32]) {
        let mut rest = &mut *out;
        for part in &self.parts {
            let count: usize = part.dims().iter().product();
            if start < count && !rest.is_empty() {
                let (here, later) = rest.split_at_mut(rest.len().min(count - start));
                part.read(start, here);
                rest = later;
            }
            start = start.saturating_sub(count);
        }
        if self.rounds {
            out.iter_mut().for_each(|v| *v = round_to_bf16(*v));
        }
    }

    /// Whether every value is a bf16 number.
    pub(crate) fn is_bf16(&self) -> bool {
        let is_stored_so =
            |part: &Part| matches!(part, Part::Stored(tensor) if tensor.dtype == Dtype::BF16 && !tensor.is_int4());
        if self.rounds || self.parts.iter().all(is_stored_so) {
            return true;
        }
        let mut buffer = [0f32; SCAN_VALUES];
        blocks(self.count(), SCAN_VALUES).all(|block| {
            let values = &mut buffer[..block.len()];
            self.read(block.start, values);
            values.iter().fold(0, |low, v| low | v.to_bits() & 0xffff) == 0
        })
    }

    /// A copy of all values.
    pub(crate) fn to_vec(&self) -> Vec<f32> {
        let mut values = vec![0f32; self.count()];
        self.read(0, &mut values);
        values
    }

    /// A copy of all values on a device.
    pub(crate) fn to_tensor(&self, device: &Device) -> Result<Tensor> {
        Tensor::from_vec(self.to_vec(), self.dims.as_slice(), device)
    }
}
