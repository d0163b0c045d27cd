//! Messages, records and stored values as bytes: postcard's encoding, in which structs and enums can grow.
//!
//! postcard writes the fields of a struct one after another, without names or an end, so that a reader must know
//! exactly the writer's fields. Here the length of each struct and of each enum's variant stands before it:
//!
//! ```text
//! struct    length │ fields               a field more than the reader knows is skipped, a missing one is zero
//! variant   number │ length │ fields      unknown: `#[serde(other)] Newer`, else `DecodeError::Newer`
//! ```
//!
//! *Zero* is what postcard writes as zeros: 0, false, `None`, nothing in a list or text, an enum's first variant. Fields
//! that are zero are left out at a struct's end, so that a new field which is not used disturbs no older reader.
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

use crate::next_release;
use crate::wire::WIRE_REVISION;
use read::{Fault, Reader};
use serde::{Serialize, de::DeserializeOwned};
use write::Writer;

/// Name of the variant that stands for all that this release does not know; it needs `#[serde(other)]`. It is written
/// as a number that no release uses.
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
    /// A message of a newer release: nobody's fault.
    #[error("{what}: this node's release does not know number {variant} of `{of}`: update it")]
    Newer {
        /// Kind of the expected message, for people.
        what: &'static str,
        /// The enum that has more variants in the newer release.
        of: &'static str,
        /// The variant's number.
        variant: u32,
    },
}

/// Encodes `value`.
///
/// # Panics
/// Never for the types of this crate: all of them have a postcard form and memory is the only sink.
#[must_use]
pub fn encode<T: Serialize + ?Sized>(value: &T) -> Vec<u8> {
    encode_for(value, u32::MAX)
}

/// As [`encode`], for readers that know this revision of the messages, [`crate::wire::revision`]. Today it makes no
/// difference but for a node that plays the next release.
#[must_use]
pub fn encode_for<T: Serialize + ?Sized>(value: &T, revision: u32) -> Vec<u8> {
    write(value, Writer::new(revision > WIRE_REVISION && next_release::is_on()))
}

#[expect(clippy::expect_used, reason = "an in-memory sink cannot fail and all wire types have known lengths")]
fn write<T: Serialize + ?Sized>(value: &T, mut writer: Writer) -> Vec<u8> {
    value.serialize(&mut writer).expect("wire types are encodable");
    writer.into_bytes()
}

/// Decodes exactly one `T` from `bytes`, of which there may be at most `max`.
///
/// # Errors
/// [`DecodeError`] when the input is too long, malformed, of a newer release, or has a tail.
pub fn decode<T: DeserializeOwned>(what: &'static str, bytes: &[u8], max: usize) -> Result<T, DecodeError> {
    read(what, bytes, max, Reader::new(bytes)).map(|(value, _)| value)
}

/// As [`decode`]; also says whether this release knows all that the value has.
///
/// # Errors
/// As [`decode`].
pub fn decode_known<T: DeserializeOwned>(
    what: &'static str,
    bytes: &[u8],
    max: usize,
) -> Result<(T, bool), DecodeError> {
    read(what, bytes, max, Reader::new(bytes))
}

fn read<T: DeserializeOwned>(
    what: &'static str,
    bytes: &[u8],
    max: usize,
    mut reader: Reader<'_>,
) -> Result<(T, bool), DecodeError> {
    if bytes.len() > max {
        return Err(DecodeError::TooLong { what, got: bytes.len(), max });
    }
    let value = T::deserialize(&mut reader).map_err(|fault| match fault {
        Fault::Newer { of, variant } => DecodeError::Newer { what, of, variant },
        other => {
            DecodeError::Malformed { what, at: reader.place_in(bytes), len: bytes.len(), reason: other.to_string() }
        }
    })?;
    match reader.left() {
        0 => Ok((value, reader.knows_all())),
        extra => Err(DecodeError::Trailing { what, extra }),
    }
}

#[cfg(test)]
mod tests;
