// The gradients of attention's keys and values: a workgroup sixteen keys and a key head, eight query vectors at a time.
// A list that the host makes names the queries that see them, so nothing is added by several workgroups.
// A dispatch adds the queries from `row` up to `end` to the sums of the dispatch before it. The lists are in the order
// of rows, so the bits do not depend on these cuts.

struct Params { row: u32, end: u32, tiles: u32, scale: f32 }
var<immediate> params: Params;

@group(0) @binding(0) var<storage, read> queries: array<Lanes>;
@group(0) @binding(1) var<storage, read> cache: array<Lanes>;
@group(0) @binding(2) var<storage, read> g: array<Lanes>;
@group(0) @binding(3) var<storage, read> log_sums: array<f32>;
@group(0) @binding(4) var<storage, read> deltas: array<f32>;
// Four words a tile: its first row, its rows, the begin and the end of its list. Then the lists, four words an entry:
// first and last row of queries, first and last row of the keys that these see.
@group(0) @binding(5) var<storage, read> seen: array<u32>;
@group(0) @binding(6) var<storage, read_write> dcache: array<Lanes>;

const DIMS = HEAD_DIM / LANES;
const GROUP = HEADS / KV_HEADS;
const PLACE = 2u * KV_HEADS * DIMS;
const THREADS = VECTORS * 16u;
// Pieces of a head that a thread sums.
const OWN = (DIMS + VECTORS - 1u) / VECTORS;
var<workgroup> probabilities: array<f32, THREADS>;
var<workgroup> weights: array<f32, THREADS>;

@compute @workgroup_size(THREADS)
fn main(@builtin(workgroup_id) group: vec3<u32>, @builtin(num_workgroups) groups: vec3<u32>,
        @builtin(local_invocation_index) thread: u32) {
    let id = group.x + group.y * groups.x;
    let key_head = id % KV_HEADS;
    let tile = id / KV_HEADS;
    if tile >= params.tiles { return; }
    // No query sees a key in a later row.
    if seen[4u * tile] >= params.end { return; }
    let rows = seen[4u * tile + 1u];
    let own = thread % 16u;
    let lane = thread / 16u;
    let key_row = seen[4u * tile] + min(own, rows - 1u);
    let key = key_row * PLACE + key_head * DIMS;
    var dkey: array<Lanes, OWN>;
    var dvalue: array<Lanes, OWN>;
    if seen[4u * tile] < params.row && own < rows {
        for (var i = 0u; i < OWN; i++) {
            let dim = lane + VECTORS * i;
            if dim < DIMS {
                dkey[i] = dcache[key + dim];
                dvalue[i] = dcache[key + KV_HEADS * DIMS + dim];
            }
        }
    }
    for (var entry = seen[4u * tile + 2u]; entry < seen[4u * tile + 3u]; entry++) {
        let first = max(seen[4u * entry], params.row);
        let vectors = (max(min(seen[4u * entry + 1u], params.end), first) - first) * GROUP;
        let is_seen = key_row >= seen[4u * entry + 2u] && key_row < seen[4u * entry + 3u];
        for (var begin = 0u; begin < vectors; begin += VECTORS) {
            let v = begin + lane;
            let row = first + v / GROUP;
            var probability = 0.0;
            var weight = 0.0;
            if v < vectors && is_seen && key_row <= row {
                let head = row * HEADS + key_head * GROUP + v % GROUP;
                var score = Lanes();
                var product = Lanes();
                for (var i = 0u; i < DIMS; i++) {
                    score = fma(queries[head * DIMS + i], cache[key + i], score);
                    product = fma(g[head * DIMS + i], cache[key + KV_HEADS * DIMS + i], product);
                }
                probability = exp(dot(score, Lanes(1.0)) * params.scale - log_sums[head]);
                weight = probability * (dot(product, Lanes(1.0)) - deltas[head]) * params.scale;
            }
            probabilities[thread] = probability;
            weights[thread] = weight;
            workgroupBarrier();
            for (var l = 0u; l < min(VECTORS, vectors - begin); l++) {
                let head = (first + (begin + l) / GROUP) * HEADS + key_head * GROUP + (begin + l) % GROUP;
                for (var i = 0u; i < OWN; i++) {
                    let dim = lane + VECTORS * i;
                    if dim < DIMS {
                        dkey[i] = fma(Lanes(weights[l * 16u + own]), queries[head * DIMS + dim], dkey[i]);
                        dvalue[i] = fma(Lanes(probabilities[l * 16u + own]), g[head * DIMS + dim], dvalue[i]);
                    }
                }
            }
            workgroupBarrier();
        }
    }
    if own >= rows { return; }
    for (var i = 0u; i < OWN; i++) {
        let dim = lane + VECTORS * i;
        if dim < DIMS {
            dcache[key + dim] = dkey[i];
            dcache[key + KV_HEADS * DIMS + dim] = dvalue[i];
        }
    }
}
