//! Values in stores. Those of store format 6 are plain postcard; newer ones have a mark in front.

use super::{DecodeError, read_marked};
use serde::{Serialize, de::DeserializeOwned};

/// Begins with a zero of two bytes, which postcard never writes. Only a plain value that begins with random bytes, a
/// job's id, could have these eight by chance: once in 2^64.
const MARK: &[u8] = b"\x80\x00stored";

/// Whether a value is plain postcard, as those of store format 6 are.
#[must_use]
pub fn is_plain(bytes: &[u8]) -> bool {
    !bytes.starts_with(MARK)
}

/// Encodes `value` for a store.
#[must_use]
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    [MARK, &super::encode(value)].concat()
}

/// Decodes exactly one `T` from the bytes in a store, of which there may be at most `max`.
///
/// # Errors
/// As [`super::decode`].
pub fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8], max: usize) -> Result<T, DecodeError> {
    if bytes.len() > max {
        return Err(DecodeError::TooLong { what, got: bytes.len(), max });
    }
    read_marked(what, MARK, bytes)
}
