//! Messages, records and stored values as bytes: postcard's encoding, in which structs and enums can grow.
//!
//! postcard writes the fields of a struct one after another, without names or an end, so that a reader must know
//! exactly the writer's fields. Stored and signed values outlive the release that wrote them, so here the length of each
//! struct and of each enum's variant stands before it:
//!
//! ```text
//! struct    length │ fields               a field that the writer lacked is zero
//! variant   number │ length │ fields
//! ```
//!
//! *Zero* is what postcard writes as zeros: 0, false, `None`, nothing in a list or text, an enum's first variant. Fields
//! that are zero are left out at a struct's end, so that a new field does not change the bytes of an old value.
//!
//! What ends with the message needs no length: chunks and frames of tokens are plain postcard. All else is as in
//! postcard, also tuples, which cannot grow. The rules for new fields are in `docs/internals/development.md`.
//!
//! Nothing a peer sends can make us allocate without bound: every kind of message has a limit.

pub mod bare;
mod read;
pub mod stored;
mod verbatim;
mod write;

pub(crate) use verbatim::read_marked;
pub use verbatim::{Text, Verbatim};

use read::Reader;
use serde::{Serialize, de::DeserializeOwned};
use write::Writer;

/// Name of the variant that releases before 0.7.0 stored in place of one that they did not know. It needs
/// `#[serde(other)]`, and is written as a number that no other variant has.
const NEWER: [&str; 2] = ["Newer", "newer"];

/// Why bytes are no message of the expected kind. The receiver's state has not changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// Longer than this kind of message may be.
    #[error("{what}: {got} bytes, at most {max} are allowed")]
    TooLong {
        /// Kind of the expected message, for people.
        what: &'static str,
        /// Its length in bytes.
        got: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// Not an encoding of the message.
    #[error("{what}: malformed at byte {at} of {len}: {reason}")]
    Malformed {
        /// Kind of the expected message, for people.
        what: &'static str,
        /// Bytes before the fault.
        at: usize,
        /// Length of the input in bytes.
        len: usize,
        /// The cause in words.
        reason: String,
    },
    /// A valid message with bytes after its end.
    #[error("{what}: {extra} bytes after the end")]
    Trailing {
        /// Kind of the expected message, for people.
        what: &'static str,
        /// Bytes after the message's end.
        extra: usize,
    },
}

/// Encodes `value`.
///
/// # Panics
/// Never for the types of this crate: all of them have a postcard form and memory is the only sink.
#[must_use]
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    write(value, Writer::new())
}

#[expect(clippy::expect_used, reason = "an in-memory sink cannot fail and all wire types have known lengths")]
fn write<T: Serialize + ?Sized>(value: &T, mut writer: Writer) -> Vec<u8> {
    value.serialize(&mut writer).expect("wire types are encodable");
    writer.into_bytes()
}

/// Decodes exactly one `T` from `bytes`, of which there may be at most `max`.
///
/// # Errors
/// [`DecodeError`] when the input is too long, malformed, or has a tail.
pub fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8], max: usize) -> Result<T, DecodeError> {
    read(what, bytes, max, Reader::new(bytes))
}

fn read<T: DeserializeOwned>(
    what: &'static str,
    bytes: &[u8],
    max: usize,
    mut reader: Reader<'_>,
) -> Result<T, DecodeError> {
    if bytes.len() > max {
        return Err(DecodeError::TooLong { what, got: bytes.len(), max });
    }
    let value = T::deserialize(&mut reader).map_err(|fault| DecodeError::Malformed {
        what,
        at: reader.place_in(bytes),
        len: bytes.len(),
        reason: fault.to_string(),
    })?;
    match reader.left() {
        0 => Ok(value),
        extra => Err(DecodeError::Trailing { what, extra }),
    }
}

#[cfg(test)]
mod tests;
