//! Keys of a job file whose value is a text, which is short for a table.

use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};

/// Reads the table, or makes it from a text. An untagged enum would forget a mistake's place in the file.
pub(crate) fn text_or_table<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
    expected: &'static str,
    from_text: fn(&str) -> Result<T, String>,
) -> Result<T, D::Error> {
    let read = text_or_table_or_false(deserializer, expected, from_text)?;
    read.ok_or_else(|| D::Error::custom(format!("expected {expected}, got none")))
}

/// The same for a key that `false` switches off.
pub(crate) fn text_or_table_or_false<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
    expected: &'static str,
    from_text: fn(&str) -> Result<T, String>,
) -> Result<Option<T>, D::Error> {
    deserializer.deserialize_any(TextOrTable { expected, from_text })
}

struct TextOrTable<T> {
    expected: &'static str,
    from_text: fn(&str) -> Result<T, String>,
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for TextOrTable<T> {
    type Value = Option<T>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.expected)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Option<T>, E> {
        (self.from_text)(text).map(Some).map_err(E::custom)
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Option<T>, E> {
        if value { Err(E::invalid_value(Unexpected::Bool(true), &self)) } else { Ok(None) }
    }

    fn visit_unit<E: Error>(self) -> Result<Option<T>, E> {
        Ok(None)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Option<T>, A::Error> {
        T::deserialize(MapAccessDeserializer::new(map)).map(Some)
    }
}
