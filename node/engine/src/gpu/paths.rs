//! Where the keys of a pass's sequences lie, and how their query vectors are shared out.

use super::ops::{NARROW_VECTORS, TILE_WORDS, Tile, WIDE_VECTORS};
use crate::kernels::attention::AttentionShape;
use crate::packing::Segment;

/// New tokens from which a sequence gets wide tiles. With fewer, one or two workgroups would walk its whole context.
const WIDE_TOKENS: usize = 32;

/// The lists that [`super::ops::Op::Attend`] reads.
#[derive(Debug, Default)]
pub(crate) struct Paths {
    /// Numbers of the blocks of keys, one sequence after the other.
    pub(crate) blocks: Vec<u32>,
    /// [`Tile`]s in words.
    pub(crate) tiles: Vec<u32>,
    /// Number of tiles.
    pub(crate) count: usize,
    /// Number of narrow tiles, which come first.
    pub(crate) narrow: usize,
    /// Most keys that a query sees.
    pub(crate) longest: usize,
    /// Number of new tokens.
    pub(crate) rows: usize,
}

impl Paths {
    /// The paths of a packed batch, in blocks of one row. All tiles are wide, as those of the backward pass are.
    pub(crate) fn packed(shape: AttentionShape, segments: &[Segment]) -> Self {
        let mut paths = Self::default();
        for s in segments {
            paths.push_tiles(shape, s.start(), s.rows.len(), s.path().map(word), WIDE_VECTORS);
        }
        paths
    }

    /// Adds a sequence's next tokens, of which the first has this position.
    pub(crate) fn push(
        &mut self,
        shape: AttentionShape,
        position: usize,
        tokens: usize,
        blocks: impl IntoIterator<Item = u32>,
    ) {
        let width = if tokens < WIDE_TOKENS { NARROW_VECTORS } else { WIDE_VECTORS };
        self.push_tiles(shape, position, tokens, blocks, width);
    }

    fn push_tiles(
        &mut self,
        shape: AttentionShape,
        position: usize,
        tokens: usize,
        blocks: impl IntoIterator<Item = u32>,
        width: usize,
    ) {
        let vectors = tokens * shape.heads / shape.kv_heads;
        for first in (0..vectors).step_by(width) {
            let tile = Tile {
                row: word(self.rows),
                position: word(position),
                path: word(self.blocks.len()),
                first: word(first),
                vectors: word(width.min(vectors - first)),
            };
            self.tiles.extend(tile.to_words());
            if width == NARROW_VECTORS {
                self.tiles[self.narrow * TILE_WORDS..].rotate_right(TILE_WORDS);
                self.narrow += 1;
            }
            self.count += 1;
        }
        self.blocks.extend(blocks);
        self.longest = self.longest.max(position + tokens);
        self.rows += tokens;
    }
}

/// For each 64 keys of a packed batch the queries that see them, so that gradients of keys are summed by one
/// workgroup, in one order.
#[derive(Debug)]
pub(crate) struct KeyVisibility {
    /// For each tile its first row, its number of rows, begin and end of its list; then the lists' entries: from which
    /// row to which row queries see keys from which row to which. A query sees no key behind its own.
    pub(crate) words: Vec<u32>,
    /// Number of tiles.
    pub(crate) tiles: usize,
}

impl KeyVisibility {
    /// The lists of a batch's segments.
    pub(crate) fn new(segments: &[Segment]) -> Self {
        let tiles: usize = segments.iter().map(|s| s.rows.len().div_ceil(WIDE_VECTORS)).sum();
        let (mut heads, mut entries) = (Vec::with_capacity(tiles), Vec::new());
        for segment in segments {
            for first in segment.rows.clone().step_by(WIDE_VECTORS) {
                let end = (first + WIDE_VECTORS).min(segment.rows.end);
                let begin = tiles + entries.len();
                entries.push([first, segment.rows.end, first, end]);
                for other in segments {
                    let shared = other.prefix.iter().map(|range| (range.start.max(first), range.end.min(end)));
                    let shared = shared.filter(|(from, to)| from < to);
                    entries.extend(shared.map(|(from, to)| [other.rows.start, other.rows.end, from, to]));
                }
                heads.push([first, end - first, begin, tiles + entries.len()]);
            }
        }
        Self { words: heads.into_iter().chain(entries).flatten().map(word).collect(), tiles }
    }
}

fn word(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}
