//! A batch that failed between two of its updates. PyTorch cannot undo the first, so it is restarted, and the leader
//! then brings the same rollouts again. The new trainer refuses them unchanged, so that they are skipped.

use parking_lot::Mutex;
use starling_compute::Sample;
use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};

/// The fingerprints of its samples, and its error.
#[derive(Debug, Default)]
pub(super) struct BadBatch(Mutex<Option<(HashSet<u64>, String)>>);

fn fingerprint(sample: &Sample) -> u64 {
    let mut hasher = DefaultHasher::new();
    sample.tokens.hash(&mut hasher);
    sample.behaviour_logprobs.iter().for_each(|logprob| hasher.write_u32(logprob.to_bits()));
    hasher.finish()
}

impl BadBatch {
    pub(super) fn note(&self, samples: &[Sample], why: String) {
        *self.0.lock() = Some((samples.iter().map(fingerprint).collect(), why));
    }

    /// Refuses a batch that consists mostly of the bad one's samples. Any other means that the job has moved on.
    pub(super) fn check(&self, samples: &[Sample]) -> Result<(), String> {
        let mut bad = self.0.lock();
        bad.take_if(|(known, _)| {
            2 * samples.iter().filter(|s| known.contains(&fingerprint(s))).count() <= samples.len()
        });
        bad.as_ref().map_or(Ok(()), |(_, why)| Err(why.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_refused_in_any_order_until_it_is_skipped() {
        let batch = |ids: [u32; 3]| ids.map(|id| Sample { tokens: vec![id], ..Sample::default() });
        let bad = BadBatch::default();
        bad.note(&batch([1, 2, 3]), "NaN".into());
        assert_eq!(
            [bad.check(&batch([3, 1, 2])), bad.check(&batch([1, 2, 4]))],
            [Err("NaN".into()), Err("NaN".into())]
        );
        assert_eq!([bad.check(&[]), bad.check(&batch([1, 2, 3]))], [Ok(()), Ok(())]);
    }
}
