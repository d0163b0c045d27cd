// Norm, rotation and storage of one head of q, k or v: a workgroup a row and head.

struct Params { rows: u32, eps: f32 }
var<immediate> params: Params;

@group(0) @binding(0) var<storage, read> qkv: array<f32>;
@group(0) @binding(1) var<storage, read> angles: array<f32>;
@group(0) @binding(2) var<storage, read> places: array<u32>;
@group(0) @binding(3) var<storage, read> norms: array<f32>;
@group(0) @binding(4) var<storage, read_write> queries: array<f32>;
@group(0) @binding(5) var<storage, read_write> cache: array<u32>;

const THREADS = 32u;
const ALL_HEADS = HEADS + 2u * KV_HEADS;
const HALF = HEAD_DIM / 2u;
var<workgroup> sums: array<f32, THREADS>;
// In bf16, the numbers of two threads share a word of the cache.
var<workgroup> halves: array<u32, HEAD_DIM>;

@compute @workgroup_size(THREADS)
fn main(@builtin(workgroup_id) group: vec3<u32>, @builtin(num_workgroups) groups: vec3<u32>,
        @builtin(local_invocation_index) thread: u32) {
    let id = group.x + group.y * groups.x;
    let row = id / ALL_HEADS;
    if row >= params.rows { return; }
    let head = id % ALL_HEADS;
    let begin = id * HEAD_DIM;
    let is_query = head < HEADS;
    let is_value = head >= HEADS + KV_HEADS;
    var scale = 1.0;
    if HAS_NORMS {
        var sum = 0.0;
        for (var i = thread; i < HEAD_DIM; i += THREADS) {
            let v = qkv[begin + i];
            sum = fma(v, v, sum);
        }
        sums[thread] = sum;
        for (var half = THREADS / 2u; half > 0u; half /= 2u) {
            workgroupBarrier();
            if thread < half { sums[thread] += sums[thread + half]; }
        }
        workgroupBarrier();
        scale = 1.0 / sqrt(sums[0] / f32(HEAD_DIM) + params.eps);
    }
    let to = places[row] * 2u * KV_HEADS * HEAD_DIM + (head - HEADS) * HEAD_DIM;
    for (var i = thread; i < HALF; i += THREADS) {
        var low = qkv[begin + i];
        var high = qkv[begin + HALF + i];
        if !is_value {
            if HAS_NORMS {
                let weight = select(HEAD_DIM, 0u, is_query) + i;
                low = low * scale * norms[weight];
                high = high * scale * norms[weight + HALF];
            }
            let cosine = angles[row * HEAD_DIM + i];
            let sine = angles[row * HEAD_DIM + HALF + i];
            let turned = low * cosine - high * sine;
            high = high * cosine + low * sine;
            low = turned;
        }
        if is_query {
            let at = (row * HEADS + head) * HEAD_DIM + i;
            queries[at] = low;
            queries[at + HALF] = high;
        } else if HALVES {
            halves[i] = rounded(bitcast<u32>(low));
            halves[HALF + i] = rounded(bitcast<u32>(high));
        } else {
            cache[to + i] = bitcast<u32>(low);
            cache[to + HALF + i] = bitcast<u32>(high);
        }
    }
    if !HALVES || is_query { return; }
    workgroupBarrier();
    for (var i = thread; i < HALF; i += THREADS) {
        cache[to / 2u + i] = halves[2u * i + 1u] | (halves[2u * i] >> 16u);
    }
}
