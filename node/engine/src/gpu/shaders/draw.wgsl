// Draws a token from each row of logits, at a given temperature and with given noise. A workgroup a row.

struct Params { rows: u32, vocab: u32 }
var<immediate> params: Params;

@group(0) @binding(0) var<storage, read> logits: array<f32>;
// One over the temperature, 0 for the likeliest token; and the key of the noise.
struct Draw { inverse: f32, key: u32 }
@group(0) @binding(1) var<storage, read> draws: array<Draw>;
// The token, its log-probability, and that at the temperature, which is 1 for the likeliest token.
@group(0) @binding(2) var<storage, read_write> out: array<f32>;

@compute @workgroup_size(THREADS)
fn main(@builtin(workgroup_id) group: vec3<u32>, @builtin(num_workgroups) groups: vec3<u32>,
        @builtin(local_invocation_index) thread: u32) {
    let row = group.x + group.y * groups.x;
    if row >= params.rows { return; }
    let begin = row * params.vocab;
    look_for_broken(begin, thread);
    let top = row_largest(begin, thread);
    let log_sum = log(row_sums(begin, thread, top, 1.0).x);
    let inverse = draws[row].inverse;
    // The trainer's own sum, so that both find the same bits. All threads have read the first one behind the barrier.
    let scale = select(1.0, inverse, inverse > 0.0);
    workgroupBarrier();
    let tempered_log_sum = log(row_sums(begin, thread, top, scale).x);

    let token = row_winner(begin, thread, inverse, draws[row].key).token;
    if thread > 0u { return; }
    out[3u * row] = f32(token);
    out[3u * row + 1u] = bitcast<f32>(heed_broken(logits[begin + token] - top - log_sum));
    out[3u * row + 2u] = (logits[begin + token] - top) * scale - tempered_log_sum;
}
