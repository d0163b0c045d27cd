//! Weight matrices, and numbers of their shape, in a device's memory.

use half::bf16;
use starling_compute::GpuError;

use super::Gpu;
use super::layer::list;
use super::ops::{Layout, Memory, Op, Table};
use crate::cpu::model::Holding;
use crate::kernels::matmul::{PANEL, Packed};
use crate::kernels::rounded::Rounded;
use crate::weights::Param;

/// Most words that are read at once: 64 MiB.
const READ_WORDS: usize = 16 << 20;

/// The layout in which a device holds a tensor.
fn layout_of(t: &Param, holding: Holding) -> Layout {
    match holding {
        _ if t.dims().len() != 2 => Layout::Rows,
        Holding::Q8 => Layout::Q8,
        _ if holding.is_bf16(t) => Layout::Bf16,
        _ => Layout::F32,
    }
}

/// New memory with these words.
pub(crate) fn written<G: Gpu>(gpu: &G, words: &[u32]) -> Result<G::Memory, GpuError> {
    let memory = gpu.alloc(words.len())?;
    gpu.write(&memory, 0, words)?;
    Ok(memory)
}

/// The words of some rows, or of a vector.
fn words_of(t: &Param, first: usize, rows: usize, inner: usize, layout: Layout) -> Vec<u32> {
    let read = |start: usize, out: &mut [f32]| t.read(first * inner + start, out);
    match layout {
        Layout::Rows => bytemuck::cast_slice(&t.to_vec()).to_vec(),
        Layout::F32 => bytemuck::cast_slice(Packed::from_reader(rows, inner, read).panels()).to_vec(),
        Layout::Bf16 => Rounded::<bf16>::from_reader(rows, inner, read).to_words(),
        Layout::Q8 => Rounded::<i8>::from_reader(rows, inner, read).to_words(),
    }
}

/// A weight matrix `W [columns, inner]`, or a vector as its single row, in parts that the device's buffers can hold.
pub(crate) struct Matrix<M> {
    /// Each with its first row and their number.
    parts: Vec<(M, usize, usize)>,
    inner: usize,
    pub(crate) columns: usize,
    /// A vector's is [`Layout::Rows`].
    layout: Layout,
}

impl Matrix<Vec<u32>> {
    /// Packs a matrix or a vector in main memory, for a device with buffers of up to `longest` words.
    pub(crate) fn pack(longest: usize, t: &Param, holding: Holding) -> Result<Self, GpuError> {
        let layout = layout_of(t, holding);
        Self::made(longest, t.dims(), layout, |first, rows, inner| Ok(words_of(t, first, rows, inner, layout)))
    }
}

impl<M> Matrix<M> {
    /// Zeros in f32, in the shape of a matrix or of a vector.
    pub(crate) fn zeros<G: Gpu<Memory = M>>(gpu: &G, dims: &[usize]) -> Result<Self, GpuError> {
        let layout = if dims.len() == 2 { Layout::F32 } else { Layout::Rows };
        Self::made(gpu.longest(), dims, layout, |_, rows, inner| gpu.alloc(layout.words(rows, inner)))
    }

    /// Copies a matrix or a vector to the device.
    pub(crate) fn load<G: Gpu<Memory = M>>(gpu: &G, t: &Param, holding: Holding) -> Result<Self, GpuError> {
        let layout = layout_of(t, holding);
        Self::made(gpu.longest(), t.dims(), layout, |first, rows, inner| {
            written(gpu, &words_of(t, first, rows, inner, layout))
        })
    }

    /// Calls `part` with the first row, the number of rows and the width of each part.
    fn made(
        longest: usize,
        dims: &[usize],
        layout: Layout,
        part: impl Fn(usize, usize, usize) -> Result<M, GpuError>,
    ) -> Result<Self, GpuError> {
        let (columns, inner) = if let [columns, inner] = *dims { (columns, inner) } else { (1, dims.iter().product()) };
        let most = (longest / inner.max(1) / PANEL * PANEL).max(PANEL);
        let part = |first: usize| {
            let rows = most.min(columns - first);
            Ok((part(first, rows, inner)?, first, rows))
        };
        let parts = (0..columns).step_by(most).map(part).collect::<Result<_, GpuError>>()?;
        Ok(Self { parts, inner, columns, layout })
    }

    /// Whether all its values are in f32.
    pub(crate) fn is_f32(&self) -> bool {
        matches!(self.layout, Layout::Rows | Layout::F32)
    }

    /// The same with other memory for each part.
    pub(crate) fn with<N>(&self, memory: impl Fn(&M) -> Result<N, GpuError>) -> Result<Matrix<N>, GpuError> {
        let part = |(old, first, rows): &(M, usize, usize)| Ok((memory(old)?, *first, *rows));
        let parts = self.parts.iter().map(part).collect::<Result<_, GpuError>>()?;
        Ok(Matrix { parts, inner: self.inner, columns: self.columns, layout: self.layout })
    }

    /// The same with values rounded to bf16: a matrix takes half the memory.
    pub(crate) fn rounded<G: Gpu<Memory = M>>(&self, gpu: &G) -> Result<Self, GpuError>
    where
        M: Memory,
    {
        let halves = self.layout == Layout::F32;
        let mut new = self.with(|old| gpu.alloc(if halves { old.words() / 2 } else { old.words() }))?;
        if halves {
            new.layout = Layout::Bf16;
        }
        for ((x, ..), (out, ..)) in self.parts.iter().zip(&new.parts) {
            gpu.run(&[Op::Round { x, words: x.words(), halves, out }])?;
        }
        Ok(new)
    }

    /// Takes new values of its shape: in its memory, unless they are of another length.
    pub(crate) fn take<G: Gpu<Memory = M>>(&mut self, gpu: &G, new: Matrix<Vec<u32>>) -> Result<(), GpuError>
    where
        M: Memory,
    {
        self.layout = new.layout;
        for ((memory, ..), (words, ..)) in self.parts.iter_mut().zip(new.parts) {
            if memory.words() != words.len() {
                // The old memory goes first, as there may be no room for both.
                *memory = gpu.alloc(0)?;
                *memory = gpu.alloc(words.len())?;
            }
            gpu.write(memory, 0, &words)?;
        }
        Ok(())
    }

    /// Its parts.
    pub(crate) fn tables(&self) -> impl Iterator<Item = Table<'_, M>> {
        let (width, layout) = (self.inner, self.layout);
        self.parts.iter().map(move |(data, first, rows)| Table { data, first: *first, rows: *rows, width, layout })
    }

    /// The memory of a vector.
    pub(crate) fn vector(&self) -> &M {
        &self.parts[0].0
    }

    /// Its values, rows one after the other.
    pub(crate) fn read<G: Gpu<Memory = M>>(&self, gpu: &G) -> Result<Vec<f32>, GpuError> {
        let mut out = Vec::with_capacity(self.columns * self.inner);
        let mut add = |words: Vec<u32>| out.extend_from_slice(bytemuck::cast_slice(&words));
        let width = self.inner;
        if self.layout == Layout::Rows {
            add(gpu.read(self.vector(), 0..width)?);
            return Ok(out);
        }
        let at_once = (READ_WORDS / width.max(1)).clamp(1, self.columns.max(1));
        let (mut ids, copy) = (gpu.alloc(at_once)?, gpu.alloc(at_once * width)?);
        for first in (0..self.columns).step_by(at_once) {
            let rows = at_once.min(self.columns - first);
            let numbers: Vec<u32> = (first..first + rows).map(|row| u32::try_from(row).unwrap_or(u32::MAX)).collect();
            list(gpu, &mut ids, &numbers)?;
            let mut ops = Vec::new();
            self.rows(&ids, rows, &copy, &mut ops);
            gpu.run(&ops)?;
            add(gpu.read(&copy, 0..rows * width)?);
        }
        Ok(out)
    }

    /// Adds the copy of rows by their numbers to `ops`.
    pub(crate) fn rows<'a>(&'a self, ids: &'a M, rows: usize, out: &'a M, ops: &mut Vec<Op<'a, M>>) {
        ops.extend(self.tables().map(|table| Op::Rows { table, ids, rows, out }));
    }

    /// Adds `out [rows, columns] = x · W^T + bias`, or `out += …` if `add`, to `ops`.
    pub(crate) fn product<'a>(
        &'a self,
        x: &'a M,
        bias: Option<&'a M>,
        rows: usize,
        add: bool,
        out: &'a M,
        ops: &mut Vec<Op<'a, M>>,
    ) {
        let columns = self.columns;
        ops.extend(self.tables().map(|weight| Op::Product { x, weight, bias, rows, columns, add, out }));
    }

    /// Adds the gradient of a product's input, `out [rows, inner] = g · W`, or `out += …` if `add`, to `ops`.
    /// `g [rows, columns]` may be wider than `W` has rows; theirs begin at `first`.
    pub(crate) fn inputs_back<'a>(
        &'a self,
        (g, columns, first): (&'a M, usize, usize),
        rows: usize,
        add: bool,
        out: &'a M,
        ops: &mut Vec<Op<'a, M>>,
    ) {
        ops.extend(self.tables().map(|weight| {
            let (add, weight) = (add || weight.first > 0, Table { first: first + weight.first, ..weight });
            Op::InputsBack { g, columns, weight, rows, add, out }
        }));
    }
}
