//! What a node deletes to keep its history within `--history-quota`: the oldest first, whatever its kind.

use starling_protocol::Timestamp;

/// An episode, or an optimizer state or peak of an earlier run.
#[derive(Clone, Copy, Debug)]
pub(super) struct Item {
    pub(super) at: Timestamp,
    pub(super) len_bytes: u64,
}

/// What is deleted.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Evicted {
    /// So many of the oldest episodes.
    pub(super) episodes: usize,
    /// For each manifest, whether it goes.
    pub(super) manifests: Vec<bool>,
}

/// Chooses what goes. `oldest_episodes` are the first of episodes with `episodes_bytes` in all, and both lists are
/// ascending by time. If the rest is still too much, a later call with the next episodes goes on.
pub(super) fn evict(quota_bytes: u64, episodes_bytes: u64, oldest_episodes: &[Item], manifests: &[Item]) -> Evicted {
    // What cannot fit at all must not push everything older out before it goes itself.
    let mut evicted =
        Evicted { episodes: 0, manifests: manifests.iter().map(|it| it.len_bytes > quota_bytes).collect() };
    let fitting = manifests.iter().enumerate().filter(|(_, it)| it.len_bytes <= quota_bytes);
    let mut manifests_bytes: u64 = fitting.clone().map(|(_, it)| it.len_bytes).sum();
    let (mut fitting, mut episodes_bytes) = (fitting.peekable(), episodes_bytes);
    while episodes_bytes + manifests_bytes > quota_bytes {
        let episode = oldest_episodes.get(evicted.episodes);
        let is_oldest = |(_, it): &(usize, &Item)| episode.map_or(episodes_bytes == 0, |episode| it.at <= episode.at);
        if let Some((index, manifest)) = fitting.next_if(is_oldest) {
            evicted.manifests[index] = true;
            manifests_bytes -= manifest.len_bytes;
        } else if let Some(episode) = episode {
            evicted.episodes += 1;
            episodes_bytes = episodes_bytes.saturating_sub(episode.len_bytes);
        } else {
            break;
        }
    }
    evicted
}

#[cfg(test)]
mod tests {
    use super::*;

    fn items<const N: usize>(items: [(u64, u64); N]) -> [Item; N] {
        items.map(|(at, len_bytes)| Item { at: Timestamp(at), len_bytes })
    }

    #[test]
    fn the_oldest_go_first_whatever_their_kind_until_the_rest_fits() {
        let (episodes, manifests) = (items([(1, 10), (3, 10), (5, 10)]), items([(2, 10), (4, 10)]));
        for (quota, gone_episodes, gone_manifests) in [
            (50, 0, [false, false]),
            (49, 1, [false, false]),
            (30, 1, [true, false]),
            (20, 2, [true, false]),
            (10, 2, [true, true]),
            (0, 3, [true, true]),
        ] {
            let expected = Evicted { episodes: gone_episodes, manifests: gone_manifests.into() };
            assert_eq!(evict(quota, 30, &episodes, &manifests), expected, "quota {quota}");
        }
    }

    #[test]
    fn a_manifest_waits_for_episodes_that_are_not_listed_yet_and_may_be_older() {
        let (episodes, manifests) = (items([(1, 10)]), items([(9, 50), (10, 50)]));
        assert_eq!(evict(60, 500, &episodes, &manifests), Evicted { episodes: 1, manifests: vec![false, false] });
        assert_eq!(evict(60, 10, &episodes, &manifests), Evicted { episodes: 1, manifests: vec![true, false] });
    }

    #[test]
    fn a_manifest_that_exceeds_the_quota_goes_alone() {
        let evicted = evict(100, 10, &items([(1, 10)]), &items([(2, 90), (3, 101)]));
        assert_eq!(evicted, Evicted { episodes: 0, manifests: vec![false, true] });
    }

    /// An evicted manifest stays for a minute, and is counted again meanwhile.
    #[test]
    fn a_second_decision_before_the_manifest_is_deleted_takes_no_more_episodes() {
        let (episodes, manifests) = (items([(1, 10), (3, 10), (5, 10)]), items([(2, 15)]));
        assert_eq!(evict(15, 30, &episodes, &manifests), Evicted { episodes: 2, manifests: vec![true] });
        assert_eq!(evict(15, 10, &episodes[2..], &manifests), Evicted { episodes: 0, manifests: vec![true] });
    }
}
