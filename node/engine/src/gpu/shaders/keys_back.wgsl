// The gradients of attention's keys and values: a workgroup 64 keys and a key head, 64 query vectors at a time.
// A list that the host makes names the queries that see them, so nothing is added by several workgroups.
// A dispatch adds the queries from `row` up to `end` to the sums of the dispatch before it. The lists are in the order
// of rows, so the bits do not depend on these cuts.

struct Params { row: u32, end: u32, tiles: u32, scale: f32 }
var<immediate> params: Params;

@group(0) @binding(0) var<storage, read> queries: array<Lanes>;
// The cache is at binding 1.
@group(0) @binding(2) var<storage, read> g: array<Lanes>;
@group(0) @binding(3) var<storage, read> log_sums: array<f32>;
@group(0) @binding(4) var<storage, read> deltas: array<f32>;
// Four words a tile: its first row, its rows, the begin and the end of its list. Then the lists, four words an entry:
// first and last row of queries, first and last row of the keys that these see.
@group(0) @binding(5) var<storage, read> seen: array<u32>;
@group(0) @binding(6) var<storage, read_write> dcache: array<Lanes>;

// The log-sum and the delta of each right vector.
var<workgroup> softmaxes: array<vec2<f32>, SIDE>;

fn left_piece(source: u32, at: u32) -> Lanes { return cached(at + source * KV_HEADS * DIMS); }

// Keys are multiplied with queries, and values with the gradients of the results.
fn right_piece(source: u32, at: u32) -> Lanes {
    if source == KEY { return queries[at]; }
    return g[at];
}

@compute @workgroup_size(THREADS)
fn main(@builtin(workgroup_id) group: vec3<u32>, @builtin(num_workgroups) groups: vec3<u32>,
        @builtin(local_invocation_index) thread: u32) {
    let id = group.x + group.y * groups.x;
    let key_head = id % KV_HEADS;
    let tile = id / KV_HEADS;
    if tile >= params.tiles { return; }
    let first_key = seen[4u * tile];
    // No query sees a key in a later row.
    if first_key >= params.end { return; }
    let rows = seen[4u * tile + 1u];
    let team = thread / 16u;
    let lane = thread % 16u;
    // Keys that the tile lacks repeat its last one, and are not written.
    if thread < SIDE { left_at[thread] = (first_key + min(thread, rows - 1u)) * PLACE + key_head * DIMS; }
    let key_rows = first_key + 4u * team + vec4(0u, 1u, 2u, 3u);
    var dkeys = Sums();
    var dvalues = Sums();
    for (var i = 0u; i < 4u * OWN; i++) {
        let piece = lane + 16u * (i / 4u);
        if first_key < params.row && 4u * team + i % 4u < rows && piece < DIMS {
            let at = key_rows[i % 4u] * PLACE + key_head * DIMS + piece;
            dkeys[i] = dcache[at];
            dvalues[i] = dcache[at + KV_HEADS * DIMS];
        }
    }
    let entries_end = seen[4u * tile + 3u];
    for (var entry = seen[4u * tile + 2u]; entry < entries_end; entry++) {
        let first = max(seen[4u * entry], params.row);
        let vectors = (max(min(seen[4u * entry + 1u], params.end), first) - first) * GROUP;
        let is_seen = (key_rows >= vec4(seen[4u * entry + 2u])) & (key_rows < vec4(seen[4u * entry + 3u]));
        for (var begin = 0u; begin < vectors; begin += SIDE) {
            let own = min(begin + thread, vectors - 1u);
            let head = (first + own / GROUP) * HEADS + key_head * GROUP + own % GROUP;
            choose_right(thread, head * DIMS);
            if thread < SIDE { softmaxes[thread] = vec2(log_sums[head], deltas[head]); }
            var probabilities = dots(thread, KEY);
            var weights = dots(thread, VALUE);
            for (var c = 0u; c < 4u; c++) {
                let v = begin + lane + 16u * c;
                let softmax = softmaxes[lane + 16u * c];
                let counts = is_seen & (key_rows <= vec4(first + v / GROUP)) & vec4(v < vectors);
                let probability = exp(probabilities[c] * params.scale - softmax.x);
                probabilities[c] = select(vec4(0.0), probability, counts);
                weights[c] = select(vec4(0.0), probability * (weights[c] - softmax.y) * params.scale, counts);
            }
            add_weighted(thread, KEY, weights, &dkeys);
            add_weighted(thread, VALUE, probabilities, &dvalues);
        }
    }
    for (var i = 0u; i < 4u * OWN; i++) {
        let piece = lane + 16u * (i / 4u);
        if 4u * team + i % 4u < rows && piece < DIMS {
            let at = key_rows[i % 4u] * PLACE + key_head * DIMS + piece;
            dcache[at] = dkeys[i];
            dcache[at + KV_HEADS * DIMS] = dvalues[i];
        }
    }
}
