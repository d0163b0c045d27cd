// Logits to their gradient, in place, from those of the log-probability and the entropy: a workgroup a row.

struct Params { rows: u32, vocab: u32 }
var<immediate> params: Params;

@group(0) @binding(0) var<storage, read> targets: array<Target>;
@group(0) @binding(1) var<storage, read> g: array<f32>;
@group(0) @binding(2) var<storage, read_write> logits: array<f32>;

@compute @workgroup_size(THREADS)
fn main(@builtin(workgroup_id) group: vec3<u32>, @builtin(num_workgroups) groups: vec3<u32>,
        @builtin(local_invocation_index) thread: u32) {
    let row = group.x + group.y * groups.x;
    if row >= params.rows { return; }
    let begin = row * params.vocab;
    let top = row_largest(begin, thread);
    let scale = targets[row].scale;
    let total = row_sums(begin, thread, top, scale);
    let by_logprob = g[2u * row] * scale;
    let by_entropy = g[2u * row + 1u] * scale;
    // Entropy less the logarithm of the sum.
    let shift = by_logprob - by_entropy * total.y / total.x;
    for (var i = thread; i < params.vocab; i += THREADS) {
        let x = (logits[begin + i] - top) * scale;
        var d = -exp(x) / total.x * fma(by_entropy, x, shift);
        if i == targets[row].id { d += by_logprob; }
        logits[begin + i] = d;
    }
}
