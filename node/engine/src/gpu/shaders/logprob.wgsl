// Log-probability of a target, entropy of its row, and its margin: a workgroup a row.

struct Params { rows: u32, vocab: u32 }
var<immediate> params: Params;

@group(0) @binding(0) var<storage, read> logits: array<f32>;
@group(0) @binding(1) var<storage, read> targets: array<Target>;
// Bits of f32: WGSL has no way to write NaN as a number.
@group(0) @binding(2) var<storage, read_write> out: array<u32>;

@compute @workgroup_size(THREADS)
fn main(@builtin(workgroup_id) group: vec3<u32>, @builtin(num_workgroups) groups: vec3<u32>,
        @builtin(local_invocation_index) thread: u32) {
    let row = group.x + group.y * groups.x;
    if row >= params.rows { return; }
    let begin = row * params.vocab;
    look_for_broken(begin, thread);
    let top = row_largest(begin, thread);
    let scale = targets[row].scale;
    let total = row_sums(begin, thread, top, scale);
    let asked = targets[row];
    var margin = 0.0;
    if asked.is_checked != 0u {
        let winner = row_winner(begin, thread, scale, asked.key);
        if winner.token != asked.id { margin = max(winner.score - noisy_score(begin, asked.id, scale, asked.key), 0.0); }
    }
    if thread > 0u { return; }
    let log_sum = log(total.x);
    out[3u * row] = heed_broken((logits[begin + targets[row].id] - top) * scale - log_sum);
    out[3u * row + 1u] = heed_broken(log_sum - total.y / total.x);
    out[3u * row + 2u] = bitcast<u32>(margin);
}
