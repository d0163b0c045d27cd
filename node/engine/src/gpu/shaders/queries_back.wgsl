// The gradient of attention's queries: a workgroup a tile of query vectors and key head, 64 keys at a time.

struct Params { tile: u32, tiles: u32, block: u32, scale: f32 }
var<immediate> params: Params;

@group(0) @binding(0) var<storage, read> queries: array<Lanes>;
// The cache is at binding 1.
@group(0) @binding(2) var<storage, read> g: array<Lanes>;
@group(0) @binding(3) var<storage, read> log_sums: array<f32>;
@group(0) @binding(4) var<storage, read> deltas: array<f32>;
@group(0) @binding(5) var<storage, read> paths: array<u32>;
@group(0) @binding(6) var<storage, read> tiles: array<u32>;
@group(0) @binding(7) var<storage, read_write> dqueries: array<Lanes>;

// Queries are multiplied with keys, and the gradients of the results with values.
fn left_piece(source: u32, at: u32) -> Lanes {
    if source == KEY { return queries[at]; }
    return g[at];
}

fn right_piece(source: u32, at: u32) -> Lanes { return cached(at + source * KV_HEADS * DIMS); }

@compute @workgroup_size(THREADS)
fn main(@builtin(workgroup_id) group: vec3<u32>, @builtin(num_workgroups) groups: vec3<u32>,
        @builtin(local_invocation_index) thread: u32) {
    let id = group.x + group.y * groups.x;
    let key_head = id % KV_HEADS;
    if id / KV_HEADS >= params.tiles { return; }
    // The last tiles see the most keys, so they start first.
    let at = (params.tile + params.tiles - 1u - id / KV_HEADS) * TILE_WORDS;
    let position = tiles[at + 1u];
    let path = tiles[at + 2u];
    let first = tiles[at + 3u];
    let vectors = tiles[at + 4u];
    let team = thread / 16u;
    let lane = thread % 16u;
    // Vectors that the tile lacks repeat its last one, and are not written.
    if thread < SIDE {
        let v = first + min(thread, vectors - 1u);
        left_at[thread] = ((tiles[at] + v / GROUP) * HEADS + key_head * GROUP + v % GROUP) * DIMS;
    }
    workgroupBarrier();
    let ends = position + (first + min(4u * team + vec4(0u, 1u, 2u, 3u), vec4(vectors - 1u))) / GROUP + 1u;
    let last = position + (first + vectors - 1u) / GROUP;
    var log_sum: vec4<f32>;
    var delta: vec4<f32>;
    for (var r = 0u; r < 4u; r++) {
        log_sum[r] = log_sums[left_at[4u * team + r] / DIMS];
        delta[r] = deltas[left_at[4u * team + r] / DIMS];
    }

    var sums = Sums();
    for (var key = 0u; key <= last; key += SIDE) {
        choose_keys(thread, path, key, last, key_head);
        let scores = dots(thread, KEY);
        var weights = dots(thread, VALUE);
        for (var c = 0u; c < 4u; c++) {
            let weight = exp(scores[c] * params.scale - log_sum) * (weights[c] - delta) * params.scale;
            weights[c] = select(vec4(0.0), weight, vec4(key + lane + 16u * c) < ends);
        }
        add_weighted(thread, KEY, weights, &sums);
    }
    for (var i = 0u; i < 4u * OWN; i++) {
        let vector = 4u * team + i % 4u;
        let piece = lane + 16u * (i / 4u);
        if vector < vectors && piece < DIMS { dqueries[left_at[vector] + piece] = sums[i]; }
    }
}
