// Draws a token from each row of logits, at a given temperature and a given place in the distribution. A workgroup a row.

struct Params { rows: u32, vocab: u32 }
var<immediate> params: Params;

@group(0) @binding(0) var<storage, read> logits: array<f32>;
// One over the temperature, 0 for the likeliest token; and a number from 0 to 1.
@group(0) @binding(1) var<storage, read> draws: array<vec2<f32>>;
// The token, its log-probability, and that at the temperature, which is 1 for the likeliest token.
@group(0) @binding(2) var<storage, read_write> out: array<f32>;

var<workgroup> weights: array<f32, THREADS>;

fn weight(x: f32, top: f32, inverse: f32) -> f32 {
    if inverse > 0.0 { return exp((x - top) * inverse); }
    return select(0.0, 1.0, x >= top);
}

@compute @workgroup_size(THREADS)
fn main(@builtin(workgroup_id) group: vec3<u32>, @builtin(num_workgroups) groups: vec3<u32>,
        @builtin(local_invocation_index) thread: u32) {
    let row = group.x + group.y * groups.x;
    if row >= params.rows { return; }
    let begin = row * params.vocab;
    look_for_broken(begin, thread);
    let top = row_largest(begin, thread);
    let log_sum = log(row_sums(begin, thread, top, 1.0).x);
    let inverse = draws[row].x;
    // The trainer's own sum, so that both find the same bits. All threads have read the first one behind the barrier.
    let scale = select(1.0, inverse, inverse > 0.0);
    workgroupBarrier();
    let tempered_log_sum = log(row_sums(begin, thread, top, scale).x);

    // Each thread has neighbouring tokens, so that the sums lie in the tokens' order.
    let share = (params.vocab + THREADS - 1u) / THREADS;
    var sum = 0.0;
    for (var i = thread * share; i < min((thread + 1u) * share, params.vocab); i++) {
        sum += weight(logits[begin + i], top, inverse);
    }
    weights[thread] = sum;
    workgroupBarrier();
    if thread > 0u { return; }
    var mass = 0.0;
    for (var t = 0u; t < THREADS; t++) { mass += weights[t]; }
    var left = draws[row].y * mass;
    // The last share with a weight, should rounding pass over all of them.
    var chosen = 0u;
    for (var t = 0u; t < THREADS; t++) {
        if weights[t] > 0.0 {
            chosen = t;
            if left < weights[t] { break; }
            left -= weights[t];
        }
    }
    var token = 0u;
    for (var i = chosen * share; i < min((chosen + 1u) * share, params.vocab); i++) {
        let w = weight(logits[begin + i], top, inverse);
        if w > 0.0 {
            token = i;
            left -= w;
            if left < 0.0 { break; }
        }
    }
    out[3u * row] = f32(token);
    out[3u * row + 1u] = bitcast<f32>(heed_broken(logits[begin + token] - top - log_sum));
    out[3u * row + 2u] = (logits[begin + token] - top) * scale - tempered_log_sum;
}
