
// The two products of tiled attention, for 64 left and 64 right vectors that pass through 14 KiB of workgroup memory.
// A thread has the left vectors 4 * team + r and the right vectors lane + 16 * c, where team = thread / 16 and
// lane = thread % 16. The operator's own file says what left_piece and right_piece read from each source.

const THREADS = 256u;
const SIDE = 64u;
// Pieces of a head that a thread sums: lane + 16 * i.
const OWN = (DIMS + 15u) / 16u;
// Piece i of left vector r is at 4 * i + r.
alias Sums = array<Lanes, 4u * OWN>;

// Where the vectors begin, in pieces.
var<workgroup> left_at: array<u32, SIDE>;
var<workgroup> right_at: array<u32, SIDE>;
// Four pieces of each vector. A fifth, unused one puts neighbouring right vectors into different banks.
var<workgroup> left: array<Lanes, SIDE * 4u>;
var<workgroup> right: array<Lanes, SIDE * 5u>;
var<workgroup> factors: array<vec4<f32>, THREADS>;

// Sets the right vectors; each of the first 64 threads names one.
fn choose_right(thread: u32, at: u32) {
    workgroupBarrier();
    if thread < SIDE { right_at[thread] = at; }
    workgroupBarrier();
}

// The dot products [c][r] of the thread's vectors, added in the order of attend.wgsl.
fn dots(thread: u32, source: u32) -> mat4x4<f32> {
    var sums = array<Lanes, 16>();
    for (var begin = 0u; begin < DIMS; begin += 4u) {
        let piece = begin + thread % 4u;
        if piece < DIMS {
            left[thread] = left_piece(source, left_at[thread / 4u] + piece);
            right[thread / 4u * 5u + thread % 4u] = right_piece(source, right_at[thread / 4u] + piece);
        }
        workgroupBarrier();
        for (var i = 0u; i < min(4u, DIMS - begin); i++) {
            for (var c = 0u; c < 4u; c++) {
                let other = right[(thread % 16u + 16u * c) * 5u + i];
                for (var r = 0u; r < 4u; r++) {
                    sums[4u * c + r] = fma(left[(thread / 16u * 4u + r) * 4u + i], other, sums[4u * c + r]);
                }
            }
        }
        workgroupBarrier();
    }
    var found: mat4x4<f32>;
    for (var i = 0u; i < 16u; i++) { found[i / 4u][i % 4u] = dot(sums[i], Lanes(1.0)); }
    return found;
}

// Adds the right vectors, in their order and times the weights [c][r] of a whole team, to the sums of its left vectors.
fn add_weighted(thread: u32, source: u32, weights: mat4x4<f32>, sums: ptr<function, Sums>) {
    let team = thread / 16u;
    let lane = thread % 16u;
    for (var c = 0u; c < 4u; c++) {
        factors[thread] = weights[c];
        for (var i = 0u; i < OWN; i++) {
            let piece = lane + 16u * i;
            if piece < DIMS { right[thread] = right_piece(source, right_at[16u * c + team] + piece); }
            workgroupBarrier();
            if piece < DIMS {
                for (var j = 0u; j < 16u; j++) {
                    let factor = factors[16u * team + j];
                    let other = right[16u * j + lane];
                    for (var r = 0u; r < 4u; r++) {
                        (*sums)[4u * i + r] = fma(Lanes(factor[r]), other, (*sums)[4u * i + r]);
                    }
                }
            }
            workgroupBarrier();
        }
    }
}
