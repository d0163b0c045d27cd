//! The plans for usual cards, against what vLLM has measured and checked on the stub.

use super::*;
use serde::Serialize;
use std::collections::BTreeMap;

pub(super) const CARDS_GB: [u64; 6] = [8, 12, 16, 24, 32, 80];

/// The KV cache of a vLLM that has started.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Cache {
    pub(super) blocks: u64,
    pub(super) block_bytes: u64,
    block_tokens: u64,
    /// Those that vLLM's check of a context asks for beside the blocks of its tokens.
    spare_blocks: u64,
    needs_block_per_sequence: bool,
}

/// A model on the smallest card that takes it.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Limit {
    pub(super) weights_len_bytes: u64,
    pub(super) card_gb: u64,
    pub(super) cache: Cache,
}

fn recorded() -> BTreeMap<String, Limit> {
    serde_json::from_slice(&std::fs::read(equipment().join("limits.json")).unwrap()).unwrap()
}

pub(super) fn record(model: &str, limit: Limit) {
    let mut all = recorded();
    all.insert(model.into(), limit);
    std::fs::write(equipment().join("limits.json"), serde_json::to_string_pretty(&all).unwrap() + "\n").unwrap();
    check(model, &all[model]);
}

fn check(model: &str, Limit { weights_len_bytes, card_gb, cache }: &Limit) {
    let plan = |gb, may_train| plan(model, *weights_len_bytes, gb, None, may_train);
    let (tightest, measured) = (plan(*card_gb, true).unwrap(), cache.blocks * cache.block_bytes);
    assert!(
        (tightest.kv_cache_bytes..tightest.kv_cache_bytes + (1 << 30)).contains(&measured),
        "{model}: {measured}, {tightest}"
    );
    for (gb, may_train) in CARDS_GB.into_iter().flat_map(|gb| [(gb, false), (gb, true)]) {
        match plan(gb, may_train) {
            Ok(plan) => {
                let blocks = plan.kv_cache_bytes / cache.block_bytes;
                let needed = (plan.context_len as u64 + 1).div_ceil(cache.block_tokens) + cache.spare_blocks;
                assert!(gb >= *card_gb && needed <= blocks && plan.context_len >= 2048, "{model} on {gb} GB: {plan}");
                assert!(
                    !cache.needs_block_per_sequence || blocks > plan.batch.sequences as u64,
                    "{model} on {gb} GB: {plan}"
                );
            }
            Err(why) => assert!(
                gb < *card_gb && why.to_string().contains("a model of up to about"),
                "{model} on {gb} GB: {why}"
            ),
        }
    }
}

#[test]
fn each_plan_passes_the_checks_of_vllm_or_is_refused_beforehand() {
    let all = recorded();
    assert_eq!(all.len(), 5);
    all.iter().for_each(|(model, limit)| check(model, limit));
}

#[test]
fn a_larger_card_holds_the_episodes_of_a_step_if_a_smaller_one_does() {
    for (model, Limit { weights_len_bytes, cache, .. }) in recorded() {
        let step_of = |episodes: u64, tokens: u64| {
            (episodes * (tokens.div_ceil(cache.block_tokens) + cache.spare_blocks - 1) + 1) * cache.block_bytes
        };
        // A card that also trains gives up the cache for a step of agents if it can then keep both engines loaded.
        for (may_train, step) in [(false, step_of(64, 2048)), (true, step_of(128, 256 + 32))] {
            let bytes = |gb| {
                plan(&model, weights_len_bytes, gb, None, may_train).map_or(0, |plan| plan.kv_cache_bytes.min(step))
            };
            let sizes: Vec<_> = (8..=192).map(bytes).collect();
            let first = sizes.iter().position(|bytes| *bytes == step).unwrap();
            assert!(first < 40 && sizes[first..].iter().all(|bytes| *bytes == step), "{model}: {sizes:?}");
        }
    }
}

#[test]
fn a_card_that_holds_little_more_than_the_weights_is_told_the_largest_context_and_model() {
    let refusal = |mib: u64| plan("qwen3-8b", mib << 20, 12, None, false).err();
    let text = (8000..).step_by(50).find_map(refusal).unwrap().to_string();
    assert!(text.contains("MiB, for contexts of up to 1024 tokens, or with a model of up to about 4.6B"), "{text}");
}
