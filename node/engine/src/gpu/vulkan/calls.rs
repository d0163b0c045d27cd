//! What an operator becomes on the device: one or several dispatches of a shader.

use starling_protocol::job::WeightDtype;

use super::kernels::Kernel;
use crate::gpu::ops::{KEYS_PER_PART, Memory, NARROW_VECTORS, Op, SQUARES_PER_SUM, WIDE_VECTORS, part_len};
use crate::kernels::attention::AttentionShape;
use crate::kernels::matmul::PANEL;

/// Rows up to which a product reads the matrix once for four of them, instead of once for 64.
const FEW_ROWS: usize = 16;
/// The same for a product of fewer than [`TILES_MIN`] tiles, which would leave most of a GPU idle: a tile's workgroup
/// walks the whole reduction, while the kernel for few rows splits it between threads.
const FEW_ROWS_NARROW: usize = 128;
/// About the number of multiprocessors of a large GPU.
const TILES_MIN: usize = 128;
/// Rows that share the reading of a panel then.
const ROWS_AT_ONCE: u32 = 4;
/// Rows and columns of the other products' tiles.
const TILE: usize = 64;
/// Rows whose share of a weight's gradient is one sum.
const ROWS_PER_SUM: usize = 256;
/// The work of reading or writing one word of memory.
pub(super) const WORD_WORK: usize = 16;
/// The work of one multiplication in attention's narrow tiles, which reuse far less of what they read than products.
const NARROW_WORK: usize = 8;
/// The same in wide tiles.
const WIDE_WORK: usize = 4;
/// Words for the parts of attention, 64 MiB. Longer lists of tiles take several dispatches.
pub(crate) const PARTIAL_WORDS: usize = 16 << 20;

/// One dispatch.
pub(crate) struct Call<'a, B> {
    pub(crate) kernel: Kernel,
    /// In the order of the shader's bindings.
    pub(crate) buffers: Vec<&'a B>,
    pub(crate) params: Vec<u32>,
    pub(crate) groups: usize,
    /// An estimate of its duration, as the number of multiplications that a large product does in that time.
    pub(crate) work: usize,
}

/// A count as the device reads it. All are below 2^32, as buffers are shorter.
fn word(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}

impl<'a, B: Memory> Call<'a, B> {
    /// The dispatches of `op`; `partials` has room for the parts of attention. Products and attention are cut into
    /// dispatches of at most `work_max`, or of one tile. The cuts change no bit of a result.
    pub(crate) fn push(op: &Op<'a, B>, partials: &'a B, work_max: usize, calls: &mut Vec<Self>) {
        // All other operators are bound by memory.
        let work = op.words() * WORD_WORK;
        let mut call = |kernel, buffers, params, groups| calls.push(Call { kernel, buffers, params, groups, work });
        match *op {
            Op::Rows { ref table, ids, rows, out } => {
                let params = [rows, table.width, table.first, table.rows].map(word).to_vec();
                let kernel = Kernel::Rows { layout: table.layout };
                call(kernel, vec![ids, table.data, out], params, (rows * table.width).div_ceil(64));
            }
            Op::Norm { x, weight, eps, rows, width, out } => {
                call(Kernel::Norm, vec![x, weight, out], vec![word(rows), word(width), eps.to_bits()], rows);
            }
            Op::Product { x, ref weight, bias, rows, columns, add, out } => {
                let layout = weight.layout;
                let tiles = rows.div_ceil(TILE) * weight.rows.div_ceil(TILE);
                let few = if tiles < TILES_MIN { FEW_ROWS_NARROW } else { FEW_ROWS };
                let kernel = match rows {
                    1 => Kernel::ProductFew { rows: 1, layout },
                    _ if rows <= few => Kernel::ProductFew { rows: ROWS_AT_ONCE, layout },
                    _ => Kernel::ProductMany { layout },
                };
                let width = weight.width;
                let shape = Tiled { rows, reduction: width, part: part_len(width), count: weight.rows, work_max };
                let flags = u32::from(bias.is_some()) + 2 * u32::from(add);
                shape.push(kernel, &[x, weight.data, bias.unwrap_or(x), out], [weight.first, columns], flags, calls);
            }
            Op::Heads { qkv, angles, places, norms, eps, shape, rows, queries, cache, kv } => {
                let buffers = vec![qkv, angles, places, norms.unwrap_or(angles), queries, cache];
                let kernel = Kernel::Heads { shape, norms: norms.is_some(), halves: kv == WeightDtype::Bf16 };
                call(kernel, buffers, vec![word(rows), eps.to_bits()], rows * (shape.heads + 2 * shape.kv_heads));
            }
            Op::Attend {
                queries,
                cache,
                kv,
                paths,
                block,
                tiles,
                count,
                narrow,
                longest,
                shape,
                out,
                log_sums,
                ..
            } => {
                let (parts, halves) = (longest.div_ceil(KEYS_PER_PART), kv == WeightDtype::Bf16);
                // Two products: the scores, and the weighted sum of values.
                let tile_work = 2 * NARROW_VECTORS * shape.kv_len() * longest * NARROW_WORK;
                let at_once = (PARTIAL_WORDS / (parts * partial_len(shape))).min(work_max / tile_work);
                for (first, n) in cuts(narrow, at_once) {
                    let params = vec![word(first), word(n), word(parts), word(block), shape.scale().to_bits()];
                    let (buffers, groups) = (vec![queries, cache, paths, tiles, partials], n * parts * shape.kv_heads);
                    calls.push(Call {
                        kernel: Kernel::Attend { shape, halves },
                        buffers,
                        params,
                        groups,
                        work: n * tile_work,
                    });
                    let groups = (n * shape.kv_heads * NARROW_VECTORS * shape.head_dim).div_ceil(64);
                    let params = vec![word(first), word(n), word(parts)];
                    let buffers = vec![partials, tiles, out, log_sums];
                    calls.push(Call { kernel: Kernel::Join { shape }, buffers, params, groups, work: 0 });
                }
                let tile_work = 2 * WIDE_VECTORS * shape.kv_len() * longest * WIDE_WORK;
                for (first, n) in cuts(count - narrow, work_max / tile_work) {
                    let buffers = vec![queries, cache, paths, tiles, out, log_sums];
                    let params = vec![word(narrow + first), word(n), word(block), shape.scale().to_bits()];
                    let (groups, work) = (n * shape.kv_heads, n * tile_work);
                    calls.push(Call { kernel: Kernel::AttendWide { shape, halves }, buffers, params, groups, work });
                }
            }
            Op::Swiglu { x, rows, inner, out } => {
                call(Kernel::Swiglu, vec![x, out], vec![word(rows), word(inner)], (rows * inner).div_ceil(64));
            }
            Op::Logprob { logits, targets, rows, vocab, out } => {
                call(Kernel::Logprob, vec![logits, targets, out], vec![word(rows), word(vocab)], rows);
            }
            Op::Draw { logits, draws, rows, vocab, out } => {
                call(Kernel::Draw, vec![logits, draws, out], vec![word(rows), word(vocab)], rows);
            }
            Op::InputsBack { g, columns, ref weight, rows, add, out } => {
                let shape =
                    Tiled { rows, reduction: weight.rows, part: part_len(weight.rows), count: weight.width, work_max };
                shape.push(
                    Kernel::InputsBack { layout: weight.layout },
                    &[g, weight.data, out],
                    [weight.first, columns],
                    2 * u32::from(add),
                    calls,
                );
            }
            Op::WeightsBack { g, columns, x, rows, ref out } => {
                let shape = Tiled { rows: out.rows, reduction: rows, part: ROWS_PER_SUM, count: out.width, work_max };
                let kernel = Kernel::WeightsBack { layout: out.layout };
                shape.push(kernel, &[g, x, out.data], [out.first, columns], 0, calls);
            }
            Op::NormBack { x, weight, g, eps, rows, width, dx, shares } => {
                let params = vec![word(rows), word(width), eps.to_bits()];
                call(Kernel::NormBack, vec![x, weight, g, dx, shares], params, rows);
            }
            Op::AttendBack {
                queries,
                cache,
                kv,
                mixed,
                log_sums,
                g,
                paths,
                tiles,
                count,
                longest,
                seen,
                key_tiles,
                shape,
                rows,
                deltas,
                dqueries,
                dcache,
            } => {
                let heads = rows * shape.heads;
                let (scale, halves) = (shape.scale().to_bits(), kv == WeightDtype::Bf16);
                call(Kernel::Deltas { shape }, vec![mixed, g, deltas], vec![word(heads)], heads.div_ceil(64));
                // Three products: the scores, their gradients, and the gradients of queries.
                let tile_work = 3 * WIDE_VECTORS * shape.kv_len() * longest * WIDE_WORK;
                for (first, n) in cuts(count, work_max / tile_work) {
                    let buffers = vec![queries, cache, g, log_sums, deltas, paths, tiles, dqueries];
                    let params = vec![word(first), word(n), 1, scale];
                    let (groups, work) = (n * shape.kv_heads, n * tile_work);
                    calls.push(Call { kernel: Kernel::QueriesBack { shape, halves }, buffers, params, groups, work });
                }
                // Four products: the scores, their gradients, and the gradients of keys and of values. They are cut by
                // queries, because a cut by keys would leave a few long workgroups on an otherwise idle GPU.
                let row_work = 4 * shape.q_len() * longest * WIDE_WORK;
                for (first, n) in cuts(rows, work_max / row_work) {
                    let buffers = vec![queries, cache, g, log_sums, deltas, seen, dcache];
                    let params = vec![word(first), word(first + n), word(key_tiles), scale];
                    let (groups, work) = (key_tiles * shape.kv_heads, n * row_work);
                    calls.push(Call { kernel: Kernel::KeysBack { shape, halves }, buffers, params, groups, work });
                }
            }
            Op::HeadsBack { qkv, angles, norms, eps, shape, rows, dqueries, dcache, dqkv, shares } => {
                let buffers = vec![qkv, angles, norms.unwrap_or(angles), dqueries, dcache, dqkv, shares];
                let kernel = Kernel::HeadsBack { shape, norms: norms.is_some() };
                call(kernel, buffers, vec![word(rows), eps.to_bits()], rows * (shape.heads + 2 * shape.kv_heads));
            }
            Op::SwigluBack { x, g, rows, inner, dx, out } => {
                let params = vec![word(rows), word(inner)];
                call(Kernel::SwigluBack, vec![x, g, dx, out], params, (rows * inner).div_ceil(64));
            }
            Op::LogprobBack { logits, targets, g, rows, vocab } => {
                call(Kernel::LogprobBack, vec![targets, g, logits], vec![word(rows), word(vocab)], rows);
            }
            Op::Columns { x, from, rows, width, out, at } => {
                call(Kernel::Columns, vec![x, out], [from, rows, width, at].map(word).to_vec(), width.div_ceil(16));
            }
            Op::Gather { x, lists, count, ref out } => {
                let params = vec![word(count), word(out.width)];
                let kernel = Kernel::Gather { layout: out.layout };
                call(kernel, vec![x, lists, out.data], params, (count * out.width).div_ceil(64));
            }
            Op::Squares { x, words, out, at } => {
                call(Kernel::Squares, vec![x, out], vec![word(words), word(at)], words.div_ceil(SQUARES_PER_SUM));
            }
            Op::Round { x, words, halves, out } => {
                let count = if halves { words / 2 } else { words };
                call(Kernel::Round { halves }, vec![x, out], vec![word(count)], count.div_ceil(64));
            }
            Op::AdamW { scalars, g, words, value, m, v } => {
                let params = std::iter::once(word(words)).chain(scalars.to_array().map(f32::to_bits)).collect();
                call(Kernel::AdamW, vec![g, value, m, v], params, words.div_ceil(64));
            }
        }
    }
}

/// Groups dispatches into submissions of at most `work_max`, or of one dispatch. Returns each with its work.
pub(super) fn submissions<'c, 'a, B>(
    mut calls: &'c [Call<'a, B>],
    work_max: usize,
) -> impl Iterator<Item = (&'c [Call<'a, B>], usize)> {
    std::iter::from_fn(move || {
        let (mut len, mut work) = (1, calls.first()?.work);
        // A join stays with attention's parts: between two submissions another user may overwrite them.
        while let Some(next) = calls.get(len)
            && (work + next.work <= work_max || matches!(next.kernel, Kernel::Join { .. }))
        {
            (len, work) = (len + 1, work + next.work);
        }
        Some((calls.split_off(..len)?, work))
    })
}

/// The start and the length of each piece of `0..count`. A piece has `at_once` items, but at least one.
fn cuts(count: usize, at_once: usize) -> impl Iterator<Item = (usize, usize)> {
    let at_once = at_once.max(1);
    (0..count).step_by(at_once).map(move |first| (first, at_once.min(count - first)))
}

/// Words that one part of a tile's attention takes.
pub(crate) fn partial_len(shape: AttentionShape) -> usize {
    shape.kv_heads * NARROW_VECTORS * (shape.head_dim + 2)
}

/// A product of many rows in tiles.
#[derive(Clone, Copy)]
struct Tiled {
    rows: usize,
    reduction: usize,
    /// Length of the parts of the reduction.
    part: usize,
    count: usize,
    work_max: usize,
}

impl Tiled {
    /// Adds the dispatches, none of which takes long. `first` and `columns` place a part in wider rows.
    fn push<'a, B>(
        self,
        kernel: Kernel,
        buffers: &[&'a B],
        [first, columns]: [usize; 2],
        flags: u32,
        calls: &mut Vec<Call<'a, B>>,
    ) {
        let a_row = self.reduction * self.count;
        let at_once = (self.work_max / (TILE * a_row).max(1)).max(1) * TILE;
        for (row, n) in cuts(self.rows, at_once) {
            let few = match kernel {
                Kernel::ProductFew { rows, .. } => Some(rows as usize),
                _ => None,
            };
            let (groups, work) = match few {
                // With few rows, reading the matrix takes the time.
                Some(at_once) => (n.div_ceil(at_once) * self.count.div_ceil(PANEL), n.div_ceil(at_once) * WORD_WORK),
                None => (n.div_ceil(TILE) * self.count.div_ceil(TILE), n.next_multiple_of(TILE)),
            };
            let params = [row, n, self.reduction, self.part, first, self.count, columns].map(word);
            let params = params.into_iter().chain([flags]).collect();
            calls.push(Call { kernel, buffers: buffers.to_vec(), params, groups, work: work * a_row });
        }
    }
}
