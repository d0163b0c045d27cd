
// Makes 64 keys of a path the right vectors. Those beyond `last` repeat it, as their places may hold anything.
fn choose_keys(thread: u32, path: u32, first: u32, last: u32, key_head: u32) {
    var at = 0u;
    if thread < SIDE { at = key_at(path, min(first + thread, last), key_head); }
    choose_right(thread, at);
}
