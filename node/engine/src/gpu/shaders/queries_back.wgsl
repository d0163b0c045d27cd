// The gradient of attention's queries: a workgroup a tile of query vectors and key head, sixteen keys at a time.

struct Params { tile: u32, tiles: u32, block: u32, scale: f32 }
var<immediate> params: Params;

@group(0) @binding(0) var<storage, read> queries: array<Lanes>;
@group(0) @binding(1) var<storage, read> cache: array<Lanes>;
@group(0) @binding(2) var<storage, read> g: array<Lanes>;
@group(0) @binding(3) var<storage, read> log_sums: array<f32>;
@group(0) @binding(4) var<storage, read> deltas: array<f32>;
@group(0) @binding(5) var<storage, read> paths: array<u32>;
@group(0) @binding(6) var<storage, read> tiles: array<u32>;
@group(0) @binding(7) var<storage, read_write> dqueries: array<Lanes>;

const THREADS = VECTORS * 16u;
// Pieces of a head that a thread sums.
const OWN = (DIMS + 15u) / 16u;
var<workgroup> query: array<Lanes, VECTORS * DIMS>;
var<workgroup> gradient: array<Lanes, VECTORS * DIMS>;
var<workgroup> weights: array<f32, THREADS>;

@compute @workgroup_size(THREADS)
fn main(@builtin(workgroup_id) group: vec3<u32>, @builtin(num_workgroups) groups: vec3<u32>,
        @builtin(local_invocation_index) thread: u32) {
    let id = group.x + group.y * groups.x;
    let key_head = id % KV_HEADS;
    let tile = id / KV_HEADS;
    if tile >= params.tiles { return; }
    let at = (params.tile + tile) * TILE_WORDS;
    let position = tiles[at + 1u];
    let path = tiles[at + 2u];
    let first = tiles[at + 3u];
    let vectors = tiles[at + 4u];
    let vector = thread / 16u;
    let lane = thread % 16u;
    // Vectors that the tile lacks repeat its last one, and are not written.
    let v = first + min(vector, vectors - 1u);
    let head = (tiles[at] + v / GROUP) * HEADS + key_head * GROUP + v % GROUP;
    for (var i = lane; i < DIMS; i += 16u) {
        query[vector * DIMS + i] = queries[head * DIMS + i];
        gradient[vector * DIMS + i] = g[head * DIMS + i];
    }
    workgroupBarrier();

    let log_sum = log_sums[head];
    let delta = deltas[head];
    let end = position + v / GROUP + 1u;
    let last = position + (first + vectors - 1u) / GROUP + 1u;
    var sum: array<Lanes, OWN>;
    for (var begin = 0u; begin < last; begin += 16u) {
        var weight = 0.0;
        if begin + lane < end {
            let key = key_at(path, begin + lane, key_head);
            var score = Lanes();
            var product = Lanes();
            for (var i = 0u; i < DIMS; i++) {
                score = fma(query[vector * DIMS + i], cache[key + i], score);
                product = fma(gradient[vector * DIMS + i], cache[key + KV_HEADS * DIMS + i], product);
            }
            let p = exp(dot(score, Lanes(1.0)) * params.scale - log_sum);
            weight = p * (dot(product, Lanes(1.0)) - delta) * params.scale;
        }
        weights[thread] = weight;
        workgroupBarrier();
        for (var l = 0u; l < min(16u, last - begin); l++) {
            let key = key_at(path, begin + l, key_head);
            for (var i = 0u; i < OWN; i++) {
                let dim = lane + 16u * i;
                if dim < DIMS { sum[i] = fma(Lanes(weights[vector * 16u + l]), cache[key + dim], sum[i]); }
            }
        }
        workgroupBarrier();
    }
    if vector >= vectors { return; }
    for (var i = 0u; i < OWN; i++) {
        if lane + 16u * i < DIMS { dqueries[head * DIMS + lane + 16u * i] = sum[i]; }
    }
}
