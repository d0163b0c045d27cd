//! The forward pass for generation on a GPU: what `infer/cpu.rs` does on the processor.

use std::sync::Arc;

use parking_lot::Mutex;
use starling_compute::GpuError;
use starling_protocol::job::WeightDtype;

use super::Gpu;
use super::adapters::GpuAdapters;
use super::layer::{Activations, Lists, fit, list};
use super::matrix::written;
use super::model::GpuModel;
use super::ops::{Layout, Memory as _, Op, Table, place_words};
use super::paths::Paths;
use crate::infer::kv::{Blocks, KvCache, Room};
use crate::infer::runner::{PassOutput, Segment};
use crate::infer::slots::Slots;
use crate::kernels::attention::BLOCK;
use starling_compute::draw::{Draw, PlainDraw};

/// Most rows that are computed together; longer passes are cut.
pub(super) const ROWS_MAX: usize = 1024;
/// Most logits at a time: 64 MiB of them.
pub(super) const LOGITS_MAX: usize = 16 << 20;
/// Pages that a device has at first. They double when sequences need more.
const FIRST_PAGES: usize = 64;

/// The place of a block of keys and values in each layer's memory; free again when its last owner drops it.
#[derive(Debug)]
pub(crate) struct Page {
    number: u32,
    free: Arc<Mutex<Vec<u32>>>,
}

impl Drop for Page {
    fn drop(&mut self) {
        self.free.lock().push(self.number);
    }
}

/// Hands pages out, the lowest numbers first.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    free: Arc<Mutex<Vec<u32>>>,
    next: u32,
}

impl Blocks for Pages {
    type Block = Arc<Page>;

    fn take(&mut self) -> Arc<Page> {
        let free = self.free.lock().pop();
        let number = free.unwrap_or_else(|| {
            self.next += 1;
            self.next - 1
        });
        Arc::new(Page { number, free: Arc::clone(&self.free) })
    }

    fn give_back(&mut self, block: Arc<Page>) {
        drop(block);
    }
}

/// Generation on a device.
pub(crate) struct GpuRunner<G: Gpu> {
    gpu: Arc<G>,
    pub(crate) model: Arc<GpuModel<G::Memory>>,
    /// None at first. Replace them together with the model, as remembered prefixes depend on both.
    pub(crate) adapters: GpuAdapters<G::Memory>,
    pub(crate) slots: Slots<Pages>,
    /// Each layer's keys and values, `[pages · 16, k | v]`.
    caches: Vec<G::Memory>,
    pages: usize,
    /// Most pages that the memory is planned for.
    pages_max: usize,
    lists: Lists<G::Memory>,
    activations: Activations<G::Memory>,
    /// The residual stream.
    x: G::Memory,
    /// Whether the layers of the pass in `lists` have yet to run. They wait to be submitted with the output layer.
    layers_due: bool,
    /// The rows of `x` whose logits are wanted.
    picks: G::Memory,
    picked: G::Memory,
    logits: G::Memory,
    draws: G::Memory,
    drawn: G::Memory,
}

fn word(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

impl<G: Gpu> GpuRunner<G> {
    /// A runner for at most `slots` sequences, whose keys and values have the format `kv`.
    pub(crate) fn new(
        gpu: Arc<G>,
        model: Arc<GpuModel<G::Memory>>,
        slots: usize,
        room: Room,
        kv: WeightDtype,
    ) -> Result<Self, GpuError> {
        Ok(Self {
            adapters: GpuAdapters::new(&*gpu, &model, None)?,
            model,
            slots: Slots::new(Pages::default(), slots, room),
            caches: Vec::new(),
            pages: 0,
            pages_max: room.blocks,
            lists: Lists::new(&*gpu, BLOCK, kv)?,
            activations: Activations::new(&*gpu)?,
            x: gpu.alloc(0)?,
            layers_due: false,
            picks: gpu.alloc(0)?,
            picked: gpu.alloc(0)?,
            logits: gpu.alloc(0)?,
            draws: gpu.alloc(0)?,
            drawn: gpu.alloc(0)?,
            gpu,
        })
    }

    /// Takes new weights. Running sequences keep their keys and values; remembered prefixes are dropped.
    pub(crate) fn swap(&mut self, model: Arc<GpuModel<G::Memory>>) {
        self.model = model;
        self.slots.forget();
    }

    /// Takes new weights that lie in main memory: in the memory of the old ones, unless someone else computes with these.
    pub(crate) fn take(&mut self, new: GpuModel<Vec<u32>>) -> Result<(), GpuError> {
        match Arc::get_mut(&mut self.model) {
            Some(model) => model.take(&*self.gpu, new)?,
            None => self.model = new.with(|words| written(&*self.gpu, words))?.into(),
        }
        self.slots.forget();
        Ok(())
    }

    /// Runs the segments, and draws from the logits of those that have a draw.
    pub(crate) fn forward(&mut self, segments: &[Segment<'_>], found: &mut PassOutput) -> Result<(), GpuError> {
        let PassOutput { drawn, logits } = found;
        logits.clear();
        self.pass(segments, |runner, part| {
            let (mut draws, mut drawn_rows, mut rows) = (Vec::new(), Vec::new(), Vec::new());
            let mut row = 0;
            for segment in part {
                row += segment.tokens.len();
                if segment.wanted && segment.draw.is_some() {
                    draws.extend(segment.draw);
                    drawn_rows.push(word(row - 1));
                } else if segment.wanted {
                    rows.push(word(row - 1));
                }
            }
            runner.head(&rows, logits)?;
            let mut own = runner.draw(&drawn_rows, &draws)?.into_iter();
            let wanted = part.iter().filter(|segment| segment.wanted);
            drawn.extend(wanted.map(|segment| segment.draw.and_then(|_| own.next())));
            Ok(())
        })
    }

    /// Draws a token after each of some rows of `x`. Twelve bytes a token leave the device.
    fn draw(&mut self, rows: &[u32], draws: &[PlainDraw]) -> Result<Vec<Draw>, GpuError> {
        let mut out = Vec::with_capacity(rows.len());
        let at_once = (LOGITS_MAX / self.model.vocab).max(1);
        for (rows, draws) in rows.chunks(at_once).zip(draws.chunks(at_once)) {
            let words = self.output(rows, Some(draws))?;
            out.extend(words.as_chunks::<3>().0.iter().map(|words| {
                let [id, logprob, sampling_logprob] = words.map(f32::from_bits);
                #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "ids are below 2^24")]
                let id = id as u32;
                Draw { id, logprob, sampling_logprob, masked_logprob: None, top: Vec::new() }
            }));
        }
        Ok(out)
    }

    /// Runs the segments; `out` receives the residual stream `[tokens, hidden]`.
    pub(crate) fn residual(&mut self, segments: &[Segment<'_>], out: &mut Vec<f32>) -> Result<(), GpuError> {
        out.clear();
        self.pass(segments, |runner, part| {
            let rows: usize = part.iter().map(|s| s.tokens.len()).sum();
            runner.run_layers()?;
            let words = runner.gpu.read(&runner.x, 0..rows * runner.model.hidden)?;
            out.extend_from_slice(bytemuck::cast_slice(&words));
            Ok(())
        })
    }

    /// The logits `[rows, vocab]` of rows of the residual stream.
    pub(crate) fn logits(&mut self, residual: &[f32], logits: &mut Vec<f32>) -> Result<(), GpuError> {
        logits.clear();
        for part in residual.chunks(ROWS_MAX * self.model.hidden) {
            list(&*self.gpu, &mut self.x, bytemuck::cast_slice(part))?;
            let rows: Vec<u32> = (0..word(part.len() / self.model.hidden)).collect();
            self.head(&rows, logits)?;
        }
        Ok(())
    }

    /// Runs the segments in parts of up to [`ROWS_MAX`] tokens, and calls `take` after each.
    fn pass(
        &mut self,
        segments: &[Segment<'_>],
        mut take: impl FnMut(&mut Self, &[Segment<'_>]) -> Result<(), GpuError>,
    ) -> Result<(), GpuError> {
        let rows_max = ROWS_MAX.min(self.gpu.longest() / (2 * self.model.inner).max(self.model.shape.qkv_len())).max(1);
        let mut part = Vec::new();
        let mut room = rows_max;
        for segment in segments {
            let mut tokens = segment.tokens;
            while !tokens.is_empty() {
                let (now, later) = tokens.split_at(room.min(tokens.len()));
                part.push(Segment { tokens: now, wanted: segment.wanted && later.is_empty(), ..*segment });
                (tokens, room) = (later, room - now.len());
                if room == 0 {
                    self.prepare(&part)?;
                    take(self, &part)?;
                    self.run_layers()?;
                    part.clear();
                    room = rows_max;
                }
            }
        }
        if !part.is_empty() {
            self.prepare(&part)?;
            take(self, &part)?;
            self.run_layers()?;
        }
        Ok(())
    }

    /// Writes the lists of a pass and makes room for it. Its layers are due afterwards.
    fn prepare(&mut self, segments: &[Segment<'_>]) -> Result<(), GpuError> {
        let mut caches = Vec::with_capacity(segments.len());
        for segment in segments {
            caches.push(self.slots.take(segment.slot, segment.tokens.len()));
        }
        let outcome = self.make_room(segments, &caches);
        self.layers_due = outcome.is_ok();
        for (segment, mut cache) in segments.iter().zip(caches) {
            cache.len += segment.tokens.len();
            self.slots.put(segment.slot, cache);
        }
        outcome
    }

    fn make_room(&mut self, segments: &[Segment<'_>], caches: &[KvCache<Arc<Page>>]) -> Result<(), GpuError> {
        self.fill_lists(segments, caches)?;
        let highest = caches.iter().flat_map(|c| &c.blocks).map(|page| page.number as usize + 1).max().unwrap_or(0);
        self.grow(highest)?;
        let (gpu, model, lists) = (&*self.gpu, &*self.model, &self.lists);
        fit(gpu, &mut self.x, lists.rows * model.hidden)?;
        self.activations.fit(gpu, model, lists.rows)?;
        self.adapters.fit(gpu, lists.rows)
    }

    /// Runs the layers if they are still due.
    fn run_layers(&mut self) -> Result<(), GpuError> {
        if std::mem::take(&mut self.layers_due) { self.gpu.run(&self.layers()) } else { Ok(()) }
    }

    /// The operators that leave the residual stream after the last layer in `x`.
    fn layers(&self) -> Vec<Op<'_, G::Memory>> {
        let (model, lists) = (&*self.model, &self.lists);
        let (x, a, rows) = (&self.x, &self.activations, lists.rows);
        let mut ops = Vec::with_capacity(12 * model.layers);
        model.embed(&lists.ids, rows, x, &mut ops);
        for (l, cache) in self.caches.iter().enumerate() {
            let layer = model.layer(l, &self.adapters);
            model.attend(&layer, x, lists, a, cache, &mut ops);
            layer.output.product(&a.mixed, None, rows, true, x, &mut ops);
            model.feed_forward(&layer, x, rows, a, &mut ops);
            layer.down.product(&a.inner, None, rows, true, x, &mut ops);
        }
        ops
    }

    fn fill_lists(&mut self, segments: &[Segment<'_>], caches: &[KvCache<Arc<Page>>]) -> Result<(), GpuError> {
        let mut paths = Paths::default();
        let (mut ids, mut positions, mut places) = (Vec::new(), Vec::new(), Vec::new());
        for (segment, cache) in segments.iter().zip(caches) {
            ids.extend_from_slice(segment.tokens);
            for position in cache.len..cache.len + segment.tokens.len() {
                positions.push(position);
                places.push(cache.blocks[position / BLOCK].number * word(BLOCK) + word(position % BLOCK));
            }
            let blocks = cache.blocks.iter().map(|page| page.number);
            paths.push(self.model.shape, cache.len, segment.tokens.len(), blocks);
        }
        self.lists.fill(&*self.gpu, &self.model.rope, (&ids, &positions, &places), &paths)
    }

    /// Gives every layer memory for `pages` pages, and for twice as many as before where that is planned.
    fn grow(&mut self, pages: usize) -> Result<(), GpuError> {
        if pages <= self.pages {
            return Ok(());
        }
        let page = BLOCK * place_words(self.model.shape, self.lists.kv);
        let most = self.pages_max.min(self.gpu.longest() / page);
        let pages = pages.next_power_of_two().max(FIRST_PAGES).min(most).max(pages);
        for layer in 0..self.model.layers {
            let memory = self.gpu.alloc(pages * page)?;
            match self.caches.get_mut(layer) {
                Some(old) => {
                    self.gpu.copy(old, &memory)?;
                    *old = memory;
                }
                None => self.caches.push(memory),
            }
        }
        self.pages = pages;
        Ok(())
    }

    /// Appends the logits of some rows of `x`.
    fn head(&mut self, rows: &[u32], logits: &mut Vec<f32>) -> Result<(), GpuError> {
        for rows in rows.chunks((LOGITS_MAX / self.model.vocab).max(1)) {
            let words = self.output(rows, None)?;
            logits.extend_from_slice(bytemuck::cast_slice(&words));
        }
        Ok(())
    }

    /// Returns the logits of some rows of `x`, or what [`Op::Draw`] makes of them.
    fn output(&mut self, rows: &[u32], draws: Option<&[PlainDraw]>) -> Result<Vec<u32>, GpuError> {
        let (gpu, model, width, vocab) = (&*self.gpu, &*self.model, self.model.hidden, self.model.vocab);
        list(gpu, &mut self.picks, rows)?;
        let rows = rows.len();
        fit(gpu, &mut self.picked, rows * width)?;
        fit(gpu, &mut self.activations.normed, rows * width)?;
        fit(gpu, &mut self.logits, rows * vocab)?;
        if let Some(draws) = draws {
            let words: Vec<u32> = draws.iter().flat_map(|d| [d.inverse_temperature.to_bits(), d.noise.key]).collect();
            list(gpu, &mut self.draws, &words)?;
            fit(gpu, &mut self.drawn, 3 * rows)?;
        }
        let mut ops = if std::mem::take(&mut self.layers_due) { self.layers() } else { Vec::new() };
        let (ids, picked, normed, logits) = (&self.picks, &self.picked, &self.activations.normed, &self.logits);
        let table = Table { data: &self.x, first: 0, rows: self.x.words() / width, width, layout: Layout::Rows };
        ops.extend([Op::Rows { table, ids, rows, out: picked }, model.normed(picked, model.norm(), rows, normed)]);
        model.head().product(normed, None, rows, false, logits, &mut ops);
        if draws.is_none() {
            return gpu.run_and_read(&ops, logits, 0..rows * vocab);
        }
        ops.push(Op::Draw { logits, draws: &self.draws, rows, vocab, out: &self.drawn });
        gpu.run_and_read(&ops, &self.drawn, 0..3 * rows)
    }
}
