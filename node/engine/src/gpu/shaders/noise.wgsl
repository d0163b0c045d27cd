
// The draw of `protocol/src/draw.rs`, as a workgroup computes it.

struct Winner { score: f32, token: u32 }
var<workgroup> winners: array<Winner, THREADS>;

fn gumbel(key: u32, token: u32) -> f32 {
    var x = (token * 0x9e3779b1u) ^ key;
    x = (x ^ (x >> 16u)) * 0x85ebca6bu;
    x = (x ^ (x >> 13u)) * 0xc2b2ae35u;
    let u = min((f32(x ^ (x >> 16u)) + 0.5) / 4294967296.0, 0.99999994);
    // A GPU's logarithm has no digits left near 1, where rare tokens win, so a series takes its place there.
    let series = u * (1.0 + u * (0.5 + u * (1.0 / 3.0 + u * (0.25 + u * 0.2))));
    return -log(select(-log(1.0 - u), series, u < 0.0625));
}

// One over the temperature is 0 for the likeliest token.
fn noisy_score(begin: u32, token: u32, inverse: f32, key: u32) -> f32 {
    if inverse > 0.0 { return logits[begin + token] * inverse + gumbel(key, token); }
    return logits[begin + token];
}

// The token with the highest score in the row that begins there; the lowest of several.
fn row_winner(begin: u32, thread: u32, inverse: f32, key: u32) -> Winner {
    var best = Winner(-3.4e38, 0u);
    for (var i = thread; i < params.vocab; i += THREADS) {
        let score = noisy_score(begin, i, inverse, key);
        if score > best.score { best = Winner(score, i); }
    }
    winners[thread] = best;
    for (var half = THREADS / 2u; half > 0u; half /= 2u) {
        workgroupBarrier();
        if thread < half {
            let own = winners[thread];
            let other = winners[thread + half];
            if other.score > own.score || (other.score == own.score && other.token < own.token) { winners[thread] = other; }
        }
    }
    workgroupBarrier();
    return winners[0];
}
