// Attention of up to 64 query vectors over all keys that they see: a workgroup a tile and key head. It adds in the order
// of attend.wgsl and join.wgsl, so a token has the same bits in a prompt, in training and when it is decoded.

struct Params { tile: u32, tiles: u32, block: u32, scale: f32 }
var<immediate> params: Params;

@group(0) @binding(0) var<storage, read> queries: array<Lanes>;
// The cache is at binding 1.
@group(0) @binding(2) var<storage, read> paths: array<u32>;
@group(0) @binding(3) var<storage, read> tiles: array<u32>;
@group(0) @binding(4) var<storage, read_write> out: array<Lanes>;
@group(0) @binding(5) var<storage, read_write> log_sums: array<f32>;

const STEPS = KEYS / SIDE;

fn left_piece(source: u32, at: u32) -> Lanes { return queries[at]; }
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
    let ends = position + (first + min(4u * team + vec4(0u, 1u, 2u, 3u), vec4(vectors - 1u))) / GROUP + 1u;
    let last = position + (first + vectors - 1u) / GROUP;

    var all_mixed = Sums();
    var all_most = vec4(0.0);
    var all_sum = vec4(0.0);
    for (var begin = 0u; begin <= last; begin += KEYS) {
        var scores: array<mat4x4<f32>, STEPS>;
        var most = vec4(-3.4e38);
        for (var s = 0u; s < STEPS; s++) {
            let key = begin + s * SIDE;
            if key <= last {
                choose_keys(thread, path, key, last, key_head);
                let found = dots(thread, KEY);
                for (var c = 0u; c < 4u; c++) {
                    scores[s][c] = select(vec4(-3.4e38), found[c] * params.scale, vec4(key + lane + 16u * c) < ends);
                    most = max(most, scores[s][c]);
                }
            }
        }
        factors[thread] = most;
        workgroupBarrier();
        for (var i = 0u; i < 16u; i++) { most = max(most, factors[16u * team + i]); }

        var mixed = Sums();
        var sum = vec4(0.0);
        for (var s = 0u; s < STEPS; s++) {
            let key = begin + s * SIDE;
            if key <= last {
                choose_keys(thread, path, key, last, key_head);
                var weights: mat4x4<f32>;
                for (var c = 0u; c < 4u; c++) {
                    weights[c] = select(vec4(0.0), exp(scores[s][c] - most), vec4(key + lane + 16u * c) < ends);
                    sum += weights[c];
                }
                add_weighted(thread, VALUE, weights, &mixed);
            }
        }
        factors[thread] = sum;
        workgroupBarrier();
        sum = vec4(0.0);
        for (var i = 0u; i < 16u; i++) { sum += factors[16u * team + i]; }

        if begin == 0u {
            all_mixed = mixed;
            all_most = most;
            all_sum = sum;
        } else {
            let larger = max(all_most, most);
            let old = exp(all_most - larger);
            let fresh = exp(most - larger);
            let sees = vec4(begin) < ends;
            for (var i = 0u; i < 4u * OWN; i++) {
                let r = i % 4u;
                if sees[r] { all_mixed[i] = fma(all_mixed[i], Lanes(old[r]), mixed[i] * fresh[r]); }
            }
            all_sum = select(all_sum, fma(all_sum, old, sum * fresh), sees);
            all_most = larger;
        }
    }
    for (var i = 0u; i < 4u * OWN; i++) {
        let r = i % 4u;
        let piece = lane + 16u * (i / 4u);
        if 4u * team + r < vectors && piece < DIMS {
            let to = left_at[4u * team + r];
            out[to + piece] = all_mixed[i] / Lanes(all_sum[r]);
            if piece == 0u { log_sums[to / DIMS] = all_most[r] + log(all_sum[r]); }
        }
    }
}
