//! Values that keep the very bytes in which they were written, because signatures and hashes cover those bytes.

use super::{DecodeError, bare, decode, encode};
use serde::de::Visitor;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::DeserializeOwned};
use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;

/// By this name the codec tells a [`Verbatim`] from other wrappers.
pub(super) const VERBATIM: &str = "$verbatim";

/// A type of which [`Verbatim`] values are made.
pub trait Text: Serialize + DeserializeOwned {
    /// The bytes of a new value.
    #[must_use]
    fn write(&self) -> Vec<u8> {
        encode(self)
    }
    /// The bytes of a value that was part of a plain one, see [`super::bare`].
    #[must_use]
    fn write_bare(&self) -> Vec<u8> {
        self.write()
    }
    /// Reads a value.
    ///
    /// # Errors
    /// [`DecodeError`].
    fn read(bytes: &[u8]) -> Result<Self, DecodeError> {
        decode(std::any::type_name::<Self>(), bytes, bytes.len())
    }
}

/// A value with the bytes in which its author wrote it. In JSON it is the value alone.
#[derive(Clone)]
pub struct Verbatim<T> {
    value: T,
    bytes: Vec<u8>,
}

impl<T: Text> Verbatim<T> {
    /// Writes a new value.
    #[must_use]
    pub fn new(value: T) -> Self {
        Self { bytes: value.write(), value }
    }
}

impl<T> Verbatim<T> {
    /// The value as its author wrote it.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
    /// The value without its bytes.
    #[must_use]
    pub fn into_inner(self) -> T {
        self.value
    }
}

impl<T> Deref for Verbatim<T> {
    type Target = T;
    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> PartialEq for Verbatim<T> {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl<T> Eq for Verbatim<T> {}

impl<T: fmt::Debug> fmt::Debug for Verbatim<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.value.fmt(f)
    }
}

impl<T: Text> Serialize for Verbatim<T> {
    fn serialize<S: Serializer>(&self, s: S) -> Result<S::Ok, S::Error> {
        if s.is_human_readable() { self.value.serialize(s) } else { s.serialize_bytes(&self.bytes) }
    }
}

impl<'de, T: Text> Deserialize<'de> for Verbatim<T> {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        struct Of<T>(PhantomData<T>);
        impl<'de, T: Text> Visitor<'de> for Of<T> {
            type Value = Verbatim<T>;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(std::any::type_name::<T>())
            }
            fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<Verbatim<T>, E> {
                let value = T::read(bytes).map_err(E::custom)?;
                Ok(Verbatim { value, bytes: bytes.to_vec() })
            }
            fn visit_newtype_struct<D: Deserializer<'de>>(self, d: D) -> Result<Verbatim<T>, D::Error> {
                let is_new = d.is_human_readable();
                let value = T::deserialize(d)?;
                Ok(Verbatim { bytes: if is_new { value.write() } else { value.write_bare() }, value })
            }
        }
        d.deserialize_newtype_struct(VERBATIM, Of(PhantomData))
    }
}

/// The bytes that [`bare::encode`] made of a value, behind which newer ones stand apart: they begin with `mark`, with
/// which no plain one does.
pub(crate) fn read_marked<T: DeserializeOwned>(
    what: &'static str,
    mark: &[u8],
    bytes: &[u8],
) -> Result<T, DecodeError> {
    match bytes.strip_prefix(mark) {
        Some(new) => decode(what, new, new.len()),
        None => bare::decode(what, bytes, bytes.len()),
    }
}
