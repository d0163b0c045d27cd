//! Where the keys of a pass's sequences lie, and how their query vectors are shared out.

use super::ops::{TILE_VECTORS, Tile};
use crate::kernels::attention::AttentionShape;
use crate::packing::Segment;

/// Keys whose gradients one workgroup sums.
const KEYS: usize = 16;

/// The lists that [`super::ops::Op::Attend`] reads.
#[derive(Debug, Default)]
pub(crate) struct Paths {
    /// Numbers of the blocks of keys, one sequence after the other.
    pub(crate) blocks: Vec<u32>,
    /// [`Tile`]s in words.
    pub(crate) tiles: Vec<u32>,
    /// Number of tiles.
    pub(crate) count: usize,
    /// Most keys that a query sees.
    pub(crate) longest: usize,
    /// Number of new tokens.
    pub(crate) rows: usize,
}

impl Paths {
    /// Adds a sequence's next tokens, of which the first has this position.
    pub(crate) fn push(
        &mut self,
        shape: AttentionShape,
        position: usize,
        tokens: usize,
        blocks: impl IntoIterator<Item = u32>,
    ) {
        let vectors = tokens * shape.heads / shape.kv_heads;
        for first in (0..vectors).step_by(TILE_VECTORS) {
            let tile = Tile {
                row: word(self.rows),
                position: word(position),
                path: word(self.blocks.len()),
                first: word(first),
                vectors: word(TILE_VECTORS.min(vectors - first)),
            };
            self.tiles.extend(tile.to_words());
            self.count += 1;
        }
        self.blocks.extend(blocks);
        self.longest = self.longest.max(position + tokens);
        self.rows += tokens;
    }
}

/// For each sixteen keys of a packed batch the queries that see them, so that gradients of keys are summed by one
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
        let tiles: usize = segments.iter().map(|s| s.rows.len().div_ceil(KEYS)).sum();
        let (mut heads, mut entries) = (Vec::with_capacity(tiles), Vec::new());
        for segment in segments {
            for first in segment.rows.clone().step_by(KEYS) {
                let end = (first + KEYS).min(segment.rows.end);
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
