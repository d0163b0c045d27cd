// Products of few rows: a workgroup reads one panel of 32 columns once for ROWS rows. Eight threads of four columns each
// walk one part of the reduction, and the parts are added in order: the sums of tile.wgsl, and its bits.

const PARTS = 32u;
var<workgroup> sums: array<vec4<f32>, PARTS * ROWS * 8u>;

@compute @workgroup_size(256)
fn main(@builtin(workgroup_id) group: vec3<u32>, @builtin(num_workgroups) groups: vec3<u32>,
        @builtin(local_invocation_index) thread: u32) {
    let id = group.x + group.y * groups.x;
    // Neighbouring workgroups share a panel, so that all but one can find it in the GPU's cache.
    let readers = (params.rows + ROWS - 1u) / ROWS;
    let panel = id / readers;
    let row = id % readers * ROWS;
    if panel * 32u >= params.count { return; }
    let quad = thread % 8u;
    let part = thread / 8u;
    let begin = min(part * params.part, params.reduction);
    let to = min(begin + params.part, params.reduction);
    var sum: array<vec4<f32>, ROWS>;
    for (var p = begin; p < to; p++) {
        let w = weights_at(panel * 32u + quad * 4u, p, params.reduction, params.count);
        for (var r = 0u; r < ROWS; r++) {
            let at = params.row + min(row + r, params.rows - 1u);
            sum[r] = fma(vec4(x[at * params.reduction + p]), w, sum[r]);
        }
    }
    for (var r = 0u; r < ROWS; r++) { sums[(part * ROWS + r) * 8u + quad] = sum[r]; }
    workgroupBarrier();

    let r = thread / 32u;
    let column = panel * 32u + thread % 32u;
    if r >= ROWS || row + r >= params.rows || column >= params.count { return; }
    var total = 0.0;
    for (var i = 0u; i < PARTS; i++) {
        total += sums[(i * ROWS + r) * 8u + thread % 32u / 4u][thread % 4u];
    }
    finish(row + r, column, total);
}
