
// The softmax of a row of logits, as a workgroup computes it.

const THREADS = 256u;
var<workgroup> largest: array<f32, THREADS>;
var<workgroup> sums: array<vec2<f32>, THREADS>;

// A token whose log-probability is asked for, with one over its temperature, and the key of its noise if it is checked.
struct Target { id: u32, scale: f32, key: u32, is_checked: u32 }

// A driver may take for granted that no number is NaN or infinite, but not what bits it has.
const EXPONENT = 0x7f800000u;
const NOT_A_NUMBER = 0x7fc00000u;
var<workgroup> broken: atomic<u32>;

// Notes a logit that is not finite; heed_broken tells of it behind the next barrier.
fn look_for_broken(begin: u32, thread: u32) {
    for (var i = thread; i < params.vocab; i += THREADS) {
        if (bitcast<u32>(logits[begin + i]) & EXPONENT) == EXPONENT { atomicStore(&broken, 1u); }
    }
}

// The bits of a result, or of NaN if the row is broken.
fn heed_broken(result: f32) -> u32 {
    return select(bitcast<u32>(result), NOT_A_NUMBER, atomicLoad(&broken) != 0u);
}

// The largest logit of the row that begins there.
fn row_largest(begin: u32, thread: u32) -> f32 {
    var most = -3.4e38;
    for (var i = thread; i < params.vocab; i += THREADS) { most = max(most, logits[begin + i]); }
    largest[thread] = most;
    for (var half = THREADS / 2u; half > 0u; half /= 2u) {
        workgroupBarrier();
        if thread < half { largest[thread] = max(largest[thread], largest[thread + half]); }
    }
    workgroupBarrier();
    return largest[0];
}

// Sum of the exponentials of the scaled distances to the largest, and of these times the scaled distance.
fn row_sums(begin: u32, thread: u32, top: f32, scale: f32) -> vec2<f32> {
    var sum = vec2(0.0);
    for (var i = thread; i < params.vocab; i += THREADS) {
        let x = (logits[begin + i] - top) * scale;
        let e = exp(x);
        sum = vec2(sum.x + e, fma(e, x, sum.y));
    }
    sums[thread] = sum;
    for (var half = THREADS / 2u; half > 0u; half /= 2u) {
        workgroupBarrier();
        if thread < half { sums[thread] += sums[thread + half]; }
    }
    workgroupBarrier();
    return sums[0];
}
