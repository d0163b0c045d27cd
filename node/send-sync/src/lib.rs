//! Lets the compiler prove only once that a large struct is `Send` and `Sync`.
//!
//! The compiler proves these traits by walking through all fields of a type, and repeats the walk for nearly every async
//! function that holds the type. A node's core reaches thousands of types of openraft, and a GPU reaches those of wgpu.
//! Such walks can take more than half of a crate's compile time, and an explicit implementation ends them.

/// Implements `Send` and `Sync` for a struct, and checks at compile time that each of its fields has both traits. It
/// takes the names of all fields.
///
/// ```
/// struct Shared { name: String, count: std::sync::Mutex<u32> }
/// starling_send_sync::checked_send_sync!(Shared: name, count);
/// ```
///
/// It does not compile if a field is not thread-safe:
///
/// ```compile_fail
/// struct Shared { name: String, count: std::cell::Cell<u32> }
/// starling_send_sync::checked_send_sync!(Shared: name, count);
/// ```
///
/// Nor does it compile if a field is left out:
///
/// ```compile_fail
/// struct Shared { name: String, count: std::cell::Cell<u32> }
/// starling_send_sync::checked_send_sync!(Shared: name);
/// ```
#[macro_export]
macro_rules! checked_send_sync {
    ($name:ident: $($field:ident),+ $(,)?) => {
        const _: fn(&$name) = |$name { $($field),+ }| {
            fn is_send_and_sync<T: Send + Sync>(_: &T) {}
            $(is_send_and_sync($field);)+
        };
        // SAFETY: the pattern above names every field, and each is `Send`, so the compiler would derive the same.
        unsafe impl Send for $name {}
        // SAFETY: the same holds for `Sync`.
        unsafe impl Sync for $name {}
    };
}
