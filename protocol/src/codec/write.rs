//! Writes values; see the module above for the format.

use super::{NEWER, bare};
use postcard::Error;
use postcard::ser_flavors::Flavor;
use serde::Serialize;
use serde::ser::{self, Serializer as _};

type Result<T> = std::result::Result<T, Error>;

/// postcard's output, which this module looks into for the lengths.
#[derive(Default)]
struct Bytes(Vec<u8>);

impl Flavor for Bytes {
    type Output = Vec<u8>;
    #[inline]
    fn try_extend(&mut self, data: &[u8]) -> Result<()> {
        self.0.extend_from_slice(data);
        Ok(())
    }
    #[inline]
    fn try_push(&mut self, data: u8) -> Result<()> {
        self.0.push(data);
        Ok(())
    }
    fn finalize(self) -> Result<Vec<u8>> {
        Ok(self.0)
    }
}

/// Writes one value.
pub(super) struct Writer {
    postcard: postcard::Serializer<Bytes>,
    /// Whether the next value ends where its surroundings do, and so needs no length.
    is_last: bool,
    /// Whether to write no lengths at all.
    bare: bool,
}

/// Place of a length that is not known yet; `None` where none is written.
type Length = Option<usize>;

impl Writer {
    pub(super) fn new() -> Self {
        Self { postcard: postcard::Serializer { output: Bytes::default() }, is_last: true, bare: false }
    }
    pub(super) fn bare() -> Self {
        Self { bare: true, ..Self::new() }
    }

    pub(super) fn into_bytes(self) -> Vec<u8> {
        self.postcard.output.0
    }

    #[inline]
    fn begin(&mut self) -> Length {
        let is_last = std::mem::replace(&mut self.is_last, false);
        if is_last || self.bare {
            return None;
        }
        let bytes = &mut self.postcard.output.0;
        bytes.push(0);
        Some(bytes.len())
    }

    #[inline]
    fn end(&mut self, begun: Length) {
        let Some(start) = begun else { return };
        let bytes = &mut self.postcard.output.0;
        let len = bytes.len() - start;
        if let Ok(short @ ..0x80) = u8::try_from(len) {
            bytes[start - 1] = short;
        } else {
            self.widen(start, len);
        }
    }

    /// Puts a length of more than one byte before the value that begins at `start`.
    #[cold]
    fn widen(&mut self, start: usize, len: usize) {
        let bytes = &mut self.postcard.output.0;
        let digits = (usize::BITS - len.leading_zeros()).div_ceil(7) as usize;
        bytes.resize(bytes.len() + digits - 1, 0);
        bytes.copy_within(start..start + len, start - 1 + digits);
        let mut left = len;
        for byte in &mut bytes[start - 1..start - 1 + digits] {
            let more = if left > 0x7f { 0x80 } else { 0 };
            let [digit, ..] = (left & 0x7f).to_le_bytes();
            *byte = digit | more;
            left >>= 7;
        }
    }

    #[inline]
    fn variant(&mut self, number: u32, name: &'static str) -> Result<Length> {
        self.postcard.serialize_u32(if NEWER.contains(&name) { u32::MAX } else { number })?;
        Ok(self.begin())
    }
}

/// Elements of a list, or fields, that are being written.
pub(super) struct Parts<'w> {
    writer: &'w mut Writer,
    length: Length,
    /// Fields that are still to be written: old formats have fewer.
    left: usize,
    /// End of the last field that is not zero; `None` where all is written.
    solid: Option<usize>,
}

impl<'w> Parts<'w> {
    #[inline]
    fn unbounded(writer: &'w mut Writer) -> Self {
        writer.is_last = false;
        Self { writer, length: None, left: usize::MAX, solid: None }
    }
    #[inline]
    fn fields(writer: &'w mut Writer, length: Length, left: usize) -> Self {
        let solid = (!writer.bare).then_some(writer.postcard.output.0.len());
        Self { writer, length, left, solid }
    }
    #[inline]
    fn write<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        if self.left == 0 {
            return Ok(());
        }
        self.left -= 1;
        let start = self.writer.postcard.output.0.len();
        value.serialize(&mut *self.writer)?;
        if let Some(solid) = &mut self.solid {
            let bytes = &self.writer.postcard.output.0;
            if bytes[start..].iter().any(|b| *b != 0) {
                *solid = bytes.len();
            }
        }
        Ok(())
    }
    #[inline]
    fn close(self) -> Result<()> {
        if let Some(solid) = self.solid {
            self.writer.postcard.output.0.truncate(solid);
        }
        self.writer.end(self.length);
        Ok(())
    }
}

macro_rules! as_postcard {
    ($($method:ident: $value:ty),* $(,)?) => {$(
        #[inline]
        fn $method(self, v: $value) -> Result<()> {
            self.postcard.$method(v)
        }
    )*};
}

impl<'w> ser::Serializer for &'w mut Writer {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Parts<'w>;
    type SerializeTuple = Parts<'w>;
    type SerializeTupleStruct = Parts<'w>;
    type SerializeTupleVariant = Parts<'w>;
    type SerializeMap = Parts<'w>;
    type SerializeStruct = Parts<'w>;
    type SerializeStructVariant = Parts<'w>;

    as_postcard! {
        serialize_bool: bool, serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64,
        serialize_i128: i128, serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64,
        serialize_u128: u128, serialize_f32: f32, serialize_f64: f64, serialize_char: char, serialize_str: &str,
        serialize_bytes: &[u8], serialize_unit_struct: &'static str,
    }

    fn is_human_readable(&self) -> bool {
        false
    }
    fn serialize_none(self) -> Result<()> {
        self.postcard.serialize_none()
    }
    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<()> {
        self.postcard.serialize_u8(1)?;
        value.serialize(self)
    }
    fn serialize_unit(self) -> Result<()> {
        Ok(())
    }
    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _name: &'static str, value: &T) -> Result<()> {
        value.serialize(self)
    }
    fn serialize_unit_variant(self, _name: &'static str, number: u32, variant: &'static str) -> Result<()> {
        let length = self.variant(number, variant)?;
        self.end(length);
        Ok(())
    }
    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _name: &'static str,
        number: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<()> {
        let length = self.variant(number, variant)?;
        self.is_last = true;
        value.serialize(&mut *self)?;
        self.is_last = false;
        self.end(length);
        Ok(())
    }
    fn serialize_seq(self, len: Option<usize>) -> Result<Parts<'w>> {
        self.postcard.serialize_seq(len)?;
        Ok(Parts::unbounded(self))
    }
    fn serialize_map(self, len: Option<usize>) -> Result<Parts<'w>> {
        self.postcard.serialize_map(len)?;
        Ok(Parts::unbounded(self))
    }
    fn serialize_tuple(self, _len: usize) -> Result<Parts<'w>> {
        Ok(Parts::unbounded(self))
    }
    fn serialize_tuple_struct(self, _name: &'static str, _len: usize) -> Result<Parts<'w>> {
        Ok(Parts::unbounded(self))
    }
    fn serialize_tuple_variant(
        self,
        _name: &'static str,
        number: u32,
        variant: &'static str,
        len: usize,
    ) -> Result<Parts<'w>> {
        let length = self.variant(number, variant)?;
        Ok(Parts::fields(self, length, len))
    }
    fn serialize_struct(self, name: &'static str, len: usize) -> Result<Parts<'w>> {
        let left = if self.bare { bare::fields(name, "", len) } else { len };
        let length = self.begin();
        Ok(Parts::fields(self, length, left))
    }
    fn serialize_struct_variant(
        self,
        name: &'static str,
        number: u32,
        variant: &'static str,
        len: usize,
    ) -> Result<Parts<'w>> {
        let left = if self.bare { bare::fields(name, variant, len) } else { len };
        let length = self.variant(number, variant)?;
        Ok(Parts::fields(self, length, left))
    }
}

macro_rules! parts {
    ($($role:ident: $method:ident),* $(,)?) => {$(
        impl ser::$role for Parts<'_> {
            type Ok = ();
            type Error = Error;
            #[inline]
            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
                self.write(value)
            }
            #[inline]
            fn end(self) -> Result<()> {
                self.close()
            }
        }
    )*};
    (named $($role:ident),* $(,)?) => {$(
        impl ser::$role for Parts<'_> {
            type Ok = ();
            type Error = Error;
            #[inline]
            fn serialize_field<T: Serialize + ?Sized>(&mut self, _name: &'static str, value: &T) -> Result<()> {
                self.write(value)
            }
            #[inline]
            fn end(self) -> Result<()> {
                self.close()
            }
        }
    )*};
}

parts! {
    SerializeSeq: serialize_element, SerializeTuple: serialize_element, SerializeTupleStruct: serialize_field,
    SerializeTupleVariant: serialize_field,
}
parts! { named SerializeStruct, SerializeStructVariant }

impl ser::SerializeMap for Parts<'_> {
    type Ok = ();
    type Error = Error;
    #[inline]
    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<()> {
        self.write(key)
    }
    #[inline]
    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        self.write(value)
    }
    #[inline]
    fn end(self) -> Result<()> {
        self.close()
    }
}
