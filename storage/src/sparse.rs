//! The few values that an optimizer step changes in weights of two bytes: their places and differences.
//!
//! At the learning rates of reinforcement learning all but one in a hundred updates are too small to change a rounded
//! weight (PULSE, arXiv:2602.03839), and most of the others change it to its neighbour. How likely a weight changes
//! depends on its exponent, as neighbours of small numbers are near. So places are counted apart for each exponent, as
//! gaps among the weights that have it, and an entropy coder finds a steady rate in each list.
//!
//! ```text
//! 256 × (number of bytes) │ gaps of exponent 0 │ gaps of exponent 1 │ … │ differences, low bytes │ high bytes
//! ```

/// Weights of one exponent.
const CLASSES: usize = 256;
/// A byte of a gap that says: so many unchanged weights, and the gap goes on.
const GOES_ON: u8 = u8::MAX;

fn class(weight: u16) -> usize {
    usize::from(weight >> 7 & 0xff)
}

fn weights(bytes: &[u8]) -> impl Iterator<Item = u16> {
    bytes.chunks_exact(2).map(|b| u16::from_le_bytes([b[0], b[1]]))
}

/// Number of weights that differ.
pub(crate) fn changed(old: &[u8], new: &[u8]) -> usize {
    weights(old).zip(weights(new)).filter(|(old, new)| old != new).count()
}

/// What leads from `old` to `new`, byte strings of one even length.
pub(crate) fn encode(old: &[u8], new: &[u8]) -> Vec<u8> {
    let mut gaps = vec![Vec::new(); CLASSES];
    let mut unchanged = [0u8; CLASSES];
    let (mut low, mut high) = (Vec::new(), Vec::new());
    for (old, new) in weights(old).zip(weights(new)) {
        let class = class(old);
        if old != new {
            gaps[class].push(unchanged[class]);
            unchanged[class] = 0;
            // The sign goes to the lowest bit, so that small differences of both signs are small numbers.
            let difference = new.wrapping_sub(old).cast_signed();
            let [l, h] = (difference << 1 ^ difference >> 15).to_le_bytes();
            low.push(l);
            high.push(h);
            continue;
        }
        unchanged[class] += 1;
        if unchanged[class] == GOES_ON {
            gaps[class].push(GOES_ON);
            unchanged[class] = 0;
        }
    }
    let lengths = gaps.iter().flat_map(|gaps| (gaps.len() as u64).to_le_bytes()).collect();
    [vec![lengths], gaps, vec![low, high]].concat().concat()
}

/// The bytes that [`encode`] led to from `old`; the cause, if `changes` cannot be of these.
pub(crate) fn apply(old: &[u8], changes: &[u8]) -> Result<Vec<u8>, &'static str> {
    const SHORT: &str = "it ends too early";
    let (lengths, mut rest) = changes.split_at_checked(8 * CLASSES).ok_or(SHORT)?;
    let mut gaps = Vec::with_capacity(CLASSES);
    for length in lengths.as_chunks::<8>().0 {
        let length = usize::try_from(u64::from_le_bytes(*length)).map_err(|_too_long| SHORT)?;
        let (of_class, after) = rest.split_at_checked(length).ok_or(SHORT)?;
        gaps.push(of_class.iter());
        rest = after;
    }
    let (low, high) = rest.split_at(rest.len() / 2);
    let mut differences = low.iter().zip(high).map(|(l, h)| u16::from_le_bytes([*l, *h]));
    // For each class the bytes until its next event, and whether that is a change.
    let next = |gaps: &mut std::slice::Iter<'_, u8>| gaps.next().map(|gap| (*gap, *gap != GOES_ON));
    let mut ahead: Vec<_> = gaps.iter_mut().map(next).collect();
    let mut new = old.to_vec();
    for weight in new.as_chunks_mut::<2>().0 {
        let old = u16::from_le_bytes(*weight);
        let class = class(old);
        match &mut ahead[class] {
            Some((0, true)) => {
                let coded = differences.next().ok_or(SHORT)?;
                let difference = coded >> 1 ^ (coded & 1).wrapping_neg();
                *weight = old.wrapping_add(difference).to_le_bytes();
                ahead[class] = next(&mut gaps[class]);
            }
            Some((gap, is_change)) => {
                *gap -= 1;
                if *gap == 0 && !*is_change {
                    ahead[class] = next(&mut gaps[class]);
                }
            }
            None => {}
        }
    }
    let is_over = differences.next().is_none() && low.len() == high.len() && ahead.iter().all(Option::is_none);
    if is_over { Ok(new) } else { Err("it changes more weights than there are") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_fixtures::noise;

    /// Weights of which one in `every` has another value, one in ten of these a distant one.
    fn step(len: usize, every: u64) -> (Vec<u8>, Vec<u8>) {
        let old = noise(3, 2 * len);
        let mut new = old.clone();
        for (i, weight) in new.as_chunks_mut::<2>().0.iter_mut().enumerate() {
            let drawn = (i as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 20;
            if drawn.is_multiple_of(every) {
                let by = if drawn.is_multiple_of(10) { 777 } else { u16::MAX };
                *weight = u16::from_le_bytes(*weight).wrapping_add(by).to_le_bytes();
            }
        }
        (old, new)
    }

    #[test]
    fn changes_lead_to_the_new_weights_however_many_there_are() {
        for (len, every) in [(0, 1), (1, 1), (3, 2), (70_000, 1), (70_000, 2), (70_000, 100), (200_000, 5_000)] {
            let (old, new) = step(len, every);
            assert!(apply(&old, &encode(&old, &new)).unwrap() == new, "one in {every} of {len}");
        }
        let (old, _) = step(70_000, 1);
        assert_eq!((changed(&old, &old), apply(&old, &encode(&old, &old)).unwrap() == old), (0, true));
    }

    #[test]
    fn changes_of_other_weights_and_broken_ones_are_refused_or_lead_elsewhere() {
        let (old, new) = step(70_000, 100);
        let changes = encode(&old, &new);
        assert!(apply(&old[..70_000], &changes).is_err());
        for cut in [0, 100, 8 * CLASSES, changes.len() / 2, changes.len() - 1] {
            assert!(apply(&old, &changes[..cut]).is_err(), "cut at {cut}");
        }
        let other = noise(9, old.len());
        assert!(apply(&other, &changes).is_ok_and(|bytes| bytes != new) || apply(&other, &changes).is_err());
    }
}
