//! Finds a GPU that computes wrong values. ggml chooses its kernels by the size of a batch, and with some drivers those
//! for matrices are wrong without any error (llama.cpp's issues 25734 and 28637). So batches of several sizes must give
//! the log-probabilities that single tokens do.

use crate::{BatchingError, Chunk, Edit, Output, Sizes};
use starling_compute::Probe;
use std::ops::Range;

/// The tokens of each sequence's prefill, and the number of its decode steps.
const LEN: usize = 6;
/// Their prefills reach ggml's small, medium and large tiles, and fill none.
const SEQUENCES: [usize; 3] = [3, 10, 19];
/// Neighbours have different texts, so that rows which change places show.
const TEXTS: usize = 3;

/// The chunk that scores the successors of the `tokens` in `range`.
pub(crate) fn scoring(slot: usize, tokens: &[u32], range: Range<usize>) -> Chunk {
    let outputs = range.clone().map(|at| Output::Score { token: tokens[at + 1], top: 0 }).collect();
    Chunk { slot, start: range.start, tokens: tokens[range].to_vec(), outputs }
}

/// `pass` returns the log-probabilities of a pass. Returns the edits that empty the KV cache again.
pub(crate) fn run(
    tokens: &[u32],
    sizes: Sizes,
    mut pass: impl FnMut(Vec<Edit>, Vec<Chunk>) -> Result<Vec<f32>, BatchingError>,
) -> Result<Vec<Edit>, BatchingError> {
    let mut edits = Vec::new();
    let mut score = |count: usize, first_text: usize, prefill: usize| {
        let mut sequences = vec![Vec::new(); count];
        for range in std::iter::once(0..prefill).chain((prefill..2 * LEN).map(|at| at..at + 1)) {
            let chunks =
                (0..count).map(|slot| scoring(slot, &tokens[(first_text + slot) % TEXTS..], range.clone())).collect();
            let rows = pass(std::mem::take(&mut edits), chunks)?;
            sequences.iter_mut().zip(rows.chunks(range.len())).for_each(|(all, new)| all.extend_from_slice(new));
        }
        edits.extend((0..count).map(|slot| Edit::Truncate { slot, len: 0 }));
        Ok::<_, BatchingError>(sequences)
    };
    let alone = (0..TEXTS).map(|text| score(1, text, 1)).collect::<Result<Vec<_>, _>>()?.concat();
    for sequences in SEQUENCES.map(|count| count.min(sizes.slots).min(sizes.cache_tokens / (2 * LEN))) {
        let together = score(sequences, 0, LEN)?;
        let nats = together.iter().zip(alone.iter().cycle()).map(|(a, b)| Probe::distance(a, b)).fold(0.0, f32::max);
        tracing::debug!(sequences, nats, "a batch against single tokens");
        if nats > Probe::TOLERANCE {
            return Err(BatchingError::SelfTest { sequences, nats });
        }
    }
    Ok(edits)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// On a device whose error depends on the number of rows and on the row.
    fn outcome(error: fn(usize, usize) -> f32) -> Result<Vec<Edit>, BatchingError> {
        run(&Probe::tokens(1000), Sizes { cache_tokens: 256, pass_tokens: 512, slots: 16 }, |_, chunks| {
            let rows: Vec<_> = chunks.iter().flat_map(|chunk| &chunk.tokens).collect();
            Ok(rows.iter().enumerate().map(|(row, token)| error(rows.len(), row) - **token as f32).collect())
        })
    }

    #[test]
    fn wrong_rows_are_found_in_prefills_and_in_decode_steps() {
        assert_eq!(outcome(|rows, _| if rows > 8 { 0.1 } else { 0.0 }).unwrap().len(), 16);
        let in_decode = outcome(|rows, row| f32::from((rows, row) == (10, 9)));
        assert!(matches!(in_decode, Err(BatchingError::SelfTest { sequences: 10, .. })));
        assert!(matches!(outcome(|_, row| f32::from(row >= 64)), Err(BatchingError::SelfTest { sequences: 16, .. })));
    }
}
