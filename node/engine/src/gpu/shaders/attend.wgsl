// Attention of a tile of query vectors over one part of the keys that they see: a workgroup a tile, part and key head.
// Eight vectors share what is read; sixteen threads work on each. It is for decoding, where the parts of a long
// context are the only work that can fill a GPU.

struct Params { tile: u32, tiles: u32, parts: u32, block: u32, scale: f32 }
var<immediate> params: Params;

@group(0) @binding(0) var<storage, read> queries: array<Lanes>;
// The cache is at binding 1.
@group(0) @binding(2) var<storage, read> paths: array<u32>;
@group(0) @binding(3) var<storage, read> tiles: array<u32>;
@group(0) @binding(4) var<storage, read_write> partials: array<f32>;

const THREADS = VECTORS * 16u;

var<workgroup> query: array<Lanes, VECTORS * DIMS>;
var<workgroup> scores: array<f32, VECTORS * KEYS>;
var<workgroup> reduced: array<f32, THREADS>;

@compute @workgroup_size(THREADS)
fn main(@builtin(workgroup_id) group: vec3<u32>, @builtin(num_workgroups) groups: vec3<u32>,
        @builtin(local_invocation_index) thread: u32) {
    let id = group.x + group.y * groups.x;
    let key_head = id % KV_HEADS;
    let part = id / KV_HEADS % params.parts;
    let tile = id / KV_HEADS / params.parts;
    if tile >= params.tiles { return; }
    let at = (params.tile + tile) * TILE_WORDS;
    let position = tiles[at + 1u];
    let path = tiles[at + 2u];
    let first = tiles[at + 3u];
    let vectors = tiles[at + 4u];
    let begin = part * KEYS;
    if begin > position + (first + vectors - 1u) / GROUP { return; }

    let vector = thread / 16u;
    let lane = thread % 16u;
    // Vectors that the tile lacks repeat its last one, and are not written.
    let v = first + min(vector, vectors - 1u);
    let head = key_head * GROUP + v % GROUP;
    let row = tiles[at] + v / GROUP;
    for (var i = lane; i < DIMS; i += 16u) {
        query[vector * DIMS + i] = queries[(row * HEADS + head) * DIMS + i];
    }
    workgroupBarrier();

    // Keys of this part that the vector sees; none if it ends before.
    let end = position + v / GROUP + 1u;
    let keys = min(max(end, begin) - begin, KEYS);
    var most = -3.4e38;
    for (var j = lane; j < keys; j += 16u) {
        let key = key_at(path, begin + j, key_head);
        var sum = Lanes();
        for (var i = 0u; i < DIMS; i++) {
            sum = fma(query[vector * DIMS + i], cached(key + i), sum);
        }
        let score = dot(sum, Lanes(1.0)) * params.scale;
        scores[vector * KEYS + j] = score;
        most = max(most, score);
    }
    reduced[thread] = most;
    workgroupBarrier();
    for (var i = 0u; i < 16u; i++) { most = max(most, reduced[vector * 16u + i]); }
    workgroupBarrier();
    var sum = 0.0;
    for (var j = lane; j < keys; j += 16u) {
        let weight = exp(scores[vector * KEYS + j] - most);
        scores[vector * KEYS + j] = weight;
        sum += weight;
    }
    reduced[thread] = sum;
    workgroupBarrier();

    if vector >= vectors || keys == 0u { return; }
    let to = (((tile * KV_HEADS + key_head) * params.parts + part) * VECTORS + vector) * (HEAD_DIM + 2u);
    for (var i = lane; i < DIMS; i += 16u) {
        var mixed = Lanes();
        for (var j = 0u; j < keys; j++) {
            let value = key_at(path, begin + j, key_head) + KV_HEADS * DIMS + i;
            mixed = fma(Lanes(scores[vector * KEYS + j]), cached(value), mixed);
        }
        for (var l = 0u; l < LANES; l++) { partials[to + i * LANES + l] = mixed[l]; }
    }
    if lane == 0u {
        sum = 0.0;
        for (var i = 0u; i < 16u; i++) { sum += reduced[vector * 16u + i]; }
        partials[to + HEAD_DIM] = most;
        partials[to + HEAD_DIM + 1u] = sum;
    }
}
