// Numbers rounded to bf16: two to a word if HALVES, else each as f32.

struct Params { count: u32 }
var<immediate> params: Params;

// Bits of f32.
@group(0) @binding(0) var<storage, read> x: array<u32>;
@group(0) @binding(1) var<storage, read_write> out: array<u32>;

@compute @workgroup_size(64)
fn main(@builtin(workgroup_id) group: vec3<u32>, @builtin(num_workgroups) groups: vec3<u32>,
        @builtin(local_invocation_index) thread: u32) {
    let i = (group.x + group.y * groups.x) * 64u + thread;
    if i >= params.count { return; }
    if HALVES {
        out[i] = rounded(x[2u * i + 1u]) | (rounded(x[2u * i]) >> 16u);
    } else {
        out[i] = rounded(x[i]);
    }
}
