//! Reads values; see the module above for the format.

use super::bare;
use super::verbatim::VERBATIM;
use serde::de::{self, DeserializeSeed, IntoDeserializer, Visitor};
use std::fmt;

/// Why bytes are no value of the expected type.
#[derive(Debug)]
pub(super) enum Fault {
    Postcard(postcard::Error),
    Said(Box<str>),
}

type Result<T> = std::result::Result<T, Fault>;

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Postcard(error) => error.fmt(f),
            Self::Said(text) => f.write_str(text),
        }
    }
}

impl std::error::Error for Fault {}

impl de::Error for Fault {
    fn custom<T: fmt::Display>(text: T) -> Self {
        Self::Said(text.to_string().into())
    }
}

impl From<postcard::Error> for Fault {
    fn from(error: postcard::Error) -> Self {
        Self::Postcard(error)
    }
}

/// Reads one value.
pub(super) struct Reader<'de> {
    /// Bytes that are not read yet, up to the end of the struct that is being read.
    rest: &'de [u8],
    /// Whether the next value ends where its surroundings do, and so has no length.
    is_last: bool,
    /// Whether nothing has a length.
    bare: bool,
}

impl<'de> Reader<'de> {
    pub(super) fn new(bytes: &'de [u8]) -> Self {
        Self { rest: bytes, is_last: true, bare: false }
    }
    pub(super) fn bare(bytes: &'de [u8]) -> Self {
        Self { bare: true, ..Self::new(bytes) }
    }
    pub(super) fn left(&self) -> usize {
        self.rest.len()
    }
    /// Place of the next byte in `bytes`, of which this is a reader.
    pub(super) fn place_in(&self, bytes: &[u8]) -> usize {
        self.rest.as_ptr().addr().saturating_sub(bytes.as_ptr().addr())
    }

    #[inline]
    fn postcard<T>(
        &mut self,
        read: impl FnOnce(&mut postcard::Deserializer<'de, postcard::de_flavors::Slice<'de>>) -> postcard::Result<T>,
    ) -> Result<T> {
        let mut postcard = postcard::Deserializer::from_bytes(self.rest);
        let value = read(&mut postcard)?;
        self.rest = postcard.finalize()?;
        Ok(value)
    }

    #[inline]
    fn length(&mut self) -> Result<usize> {
        let len = self.postcard(|p| <u64 as de::Deserialize>::deserialize(p))?;
        // As many bytes as `usize` has no input has.
        Ok(usize::try_from(len).unwrap_or(usize::MAX))
    }

    /// Reads a value behind its length. `read` sees the value's own bytes alone.
    #[inline]
    fn bounded<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        let is_last = std::mem::replace(&mut self.is_last, false);
        if self.bare {
            return read(self);
        }
        let mut behind = &self.rest[self.rest.len()..];
        if !is_last {
            let len = self.length()?;
            let (value, others) = self.rest.split_at_checked(len).ok_or(postcard::Error::DeserializeUnexpectedEnd)?;
            (self.rest, behind) = (value, others);
        }
        let value = read(self)?;
        self.rest = behind;
        Ok(value)
    }

    #[inline]
    fn list<V: Visitor<'de>>(&mut self, len: usize, visitor: V) -> Result<V::Value> {
        self.is_last = false;
        visitor.visit_seq(Elements { reader: self, left: len })
    }

    #[inline]
    fn fields<V: Visitor<'de>>(&mut self, (name, variant): (&str, &str), len: usize, visitor: V) -> Result<V::Value> {
        let newer = if self.bare { len - bare::fields(name, variant, len) } else { 0 };
        visitor.visit_seq(Fields { reader: self, left: len, newer })
    }
}

/// Elements of a list or tuple, all of which are there.
struct Elements<'r, 'de> {
    reader: &'r mut Reader<'de>,
    left: usize,
}

impl<'de> de::SeqAccess<'de> for Elements<'_, 'de> {
    type Error = Fault;
    #[inline]
    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        seed.deserialize(&mut *self.reader).map(Some)
    }
    fn size_hint(&self) -> Option<usize> {
        // An element without bytes needs no memory either.
        Some(self.left.min(self.reader.rest.len()))
    }
}

impl<'de> de::MapAccess<'de> for Elements<'_, 'de> {
    type Error = Fault;
    #[inline]
    fn next_key_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        de::SeqAccess::next_element_seed(self, seed)
    }
    #[inline]
    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value> {
        seed.deserialize(&mut *self.reader)
    }
    fn size_hint(&self) -> Option<usize> {
        de::SeqAccess::size_hint(self)
    }
}

/// More than the longest field that is all zero.
const ZEROS: &[u8] = &[0; 1024];

/// Fields of a struct or variant, of which the writer may have left out some at the end.
struct Fields<'r, 'de> {
    reader: &'r mut Reader<'de>,
    left: usize,
    /// Of `left`, those that are not there though more bytes follow: an old format has fewer.
    newer: usize,
}

impl<'de> de::SeqAccess<'de> for Fields<'_, 'de> {
    type Error = Fault;
    #[inline]
    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        if self.left == 0 {
            return Ok(None);
        }
        let is_missing = if self.reader.bare { self.left <= self.newer } else { self.reader.rest.is_empty() };
        self.left -= 1;
        if !is_missing {
            return seed.deserialize(&mut *self.reader).map(Some);
        }
        let rest = std::mem::replace(&mut self.reader.rest, ZEROS);
        let zero = seed.deserialize(&mut *self.reader);
        self.reader.rest = rest;
        zero.map(Some)
    }
}

macro_rules! as_postcard {
    ($($method:ident)*) => {$(
        #[inline]
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            self.postcard(|p| p.$method(visitor))
        }
    )*};
}

impl<'de> de::Deserializer<'de> for &mut Reader<'de> {
    type Error = Fault;

    as_postcard! {
        deserialize_any deserialize_bool deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
        deserialize_i128 deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
        deserialize_f32 deserialize_f64 deserialize_char deserialize_str deserialize_string deserialize_bytes
        deserialize_byte_buf deserialize_unit deserialize_identifier deserialize_ignored_any
    }

    fn is_human_readable(&self) -> bool {
        false
    }
    #[inline]
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        match self.postcard(|p| <u8 as de::Deserialize>::deserialize(p))? {
            0 => visitor.visit_none(),
            1 => visitor.visit_some(self),
            _ => Err(postcard::Error::DeserializeBadOption.into()),
        }
    }
    fn deserialize_unit_struct<V: Visitor<'de>>(self, _name: &'static str, visitor: V) -> Result<V::Value> {
        visitor.visit_unit()
    }
    #[inline]
    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value> {
        if name == VERBATIM && !self.bare {
            self.deserialize_byte_buf(visitor)
        } else {
            visitor.visit_newtype_struct(self)
        }
    }
    #[inline]
    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let len = self.length()?;
        self.list(len, visitor)
    }
    #[inline]
    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        self.list(len, visitor)
    }
    #[inline]
    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _name: &'static str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value> {
        self.list(len, visitor)
    }
    #[inline]
    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let left = self.length()?;
        self.is_last = false;
        visitor.visit_map(Elements { reader: self, left })
    }
    #[inline]
    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        self.bounded(|reader| reader.fields((name, ""), fields.len(), visitor))
    }
    #[inline]
    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_enum(Enum { reader: self, name, variants })
    }
}

struct Enum<'r, 'de> {
    reader: &'r mut Reader<'de>,
    name: &'static str,
    variants: &'static [&'static str],
}

impl<'r, 'de> de::EnumAccess<'de> for Enum<'r, 'de> {
    type Error = Fault;
    type Variant = Variant<'r, 'de>;
    #[inline]
    fn variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<(T::Value, Variant<'r, 'de>)> {
        let Self { reader, name, variants } = self;
        let number = reader.postcard(|p| <u32 as de::Deserialize>::deserialize(p))?;
        let known = variants.get(number as usize).copied();
        let value = seed.deserialize::<de::value::U32Deserializer<Fault>>(number.into_deserializer())?;
        Ok((value, Variant { reader, of: name, name: known.unwrap_or_default() }))
    }
}

/// The fields of one variant.
struct Variant<'r, 'de> {
    reader: &'r mut Reader<'de>,
    of: &'static str,
    name: &'static str,
}

impl<'de> de::VariantAccess<'de> for Variant<'_, 'de> {
    type Error = Fault;
    #[inline]
    fn unit_variant(self) -> Result<()> {
        self.reader.bounded(|_nothing| Ok(()))
    }
    #[inline]
    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value> {
        self.reader.bounded(|reader| {
            reader.is_last = true;
            let value = seed.deserialize(&mut *reader);
            reader.is_last = false;
            value
        })
    }
    #[inline]
    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value> {
        self.reader.bounded(|reader| reader.fields((self.of, self.name), len, visitor))
    }
    #[inline]
    fn struct_variant<V: Visitor<'de>>(self, fields: &'static [&'static str], visitor: V) -> Result<V::Value> {
        self.reader.bounded(|reader| reader.fields((self.of, self.name), fields.len(), visitor))
    }
}
