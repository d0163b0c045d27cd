
// The cache of keys and values, in which a head is DIMS pieces of LANES numbers. The host defines Stored and widened.

const DIMS = HEAD_DIM / LANES;
const GROUP = HEADS / KV_HEADS;
const PLACE = 2u * KV_HEADS * DIMS;
// The two halves of a place.
const KEY = 0u;
const VALUE = 1u;

@group(0) @binding(1) var<storage, read> cache: array<Stored>;

fn cached(at: u32) -> Lanes { return widened(cache[at]); }

// Two numbers in bf16, the first in the lower half of the word.
fn bf16_pair(word: u32) -> vec2<f32> { return bitcast<vec2<f32>>(vec2(word << 16u, word & 0xffff0000u)); }
