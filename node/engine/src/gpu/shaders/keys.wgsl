
// Where the key of a position lies; its value is KV_HEADS * DIMS further.
fn key_at(path: u32, position: u32, key_head: u32) -> u32 {
    let place = paths[path + position / params.block] * params.block + position % params.block;
    return place * PLACE + key_head * DIMS;
}
