//! Parquet's values as JSON. The library's rows lack the newer logical types, so the schema is walked beside them.

use parquet::basic::{ConvertedType, LogicalType, TimeUnit};
use parquet::record::{Field, Row};
use parquet::schema::types::Type;
use serde::de::IgnoredAny;
use serde_json::Value;

/// The name and the JSON of each column.
pub(super) fn columns(row: &Row, schema: &Type) -> Vec<(String, String)> {
    row.get_column_iter().enumerate().map(|(i, (name, field))| (name.clone(), json(field, child(schema, i)))).collect()
}

fn json(field: &Field, schema: &Type) -> String {
    let about = schema.get_basic_info();
    let micros = |value: i64, unit: &TimeUnit| match unit {
        TimeUnit::MILLIS => value.saturating_mul(1000),
        TimeUnit::MICROS => value,
        TimeUnit::NANOS => value.div_euclid(1000),
    };
    match (field, about.logical_type_ref()) {
        (Field::Group(row), _) => object(columns(row, schema)),
        (Field::ListInternal(list), _) => {
            let items: Vec<_> = list.elements().iter().map(|item| json(item, element(schema))).collect();
            format!("[{}]", items.join(","))
        }
        (Field::MapInternal(map), _) => {
            object(map.entries().iter().map(|(key, value)| (text(key), json(value, child(child(schema, 0), 1)))))
        }
        (Field::Str(text), _)
            if about.converted_type() == ConvertedType::JSON && serde_json::from_str::<IgnoredAny>(text).is_ok() =>
        {
            // JSON has line breaks only between its tokens.
            text.trim().replace(['\n', '\r'], " ")
        }
        (Field::Long(at), Some(LogicalType::Timestamp(kind))) => {
            json(&Field::TimestampMicros(micros(*at, &kind.unit)), schema)
        }
        (Field::Long(at), Some(LogicalType::Time(kind))) => json(&Field::TimeMicros(micros(*at, &kind.unit)), schema),
        (Field::Bytes(id), Some(LogicalType::Uuid)) if id.len() == 16 => {
            let parts = [0..4, 4..6, 6..8, 8..10, 10..16].map(|part| hex::encode(&id.data()[part]));
            Value::from(parts.join("-")).to_string()
        }
        // The library writes a whole number as `5.`.
        (Field::Decimal(_), _) => Value::from(text(field).trim_end_matches('.')).to_string(),
        _ => field.to_json_value().to_string(),
    }
}

fn text(field: &Field) -> String {
    match field.to_json_value() {
        Value::String(text) => text,
        other => other.to_string(),
    }
}

fn object(entries: impl IntoIterator<Item = (String, String)>) -> String {
    let entries: Vec<_> = entries.into_iter().map(|(name, json)| format!("{}:{json}", Value::from(name))).collect();
    format!("{{{}}}", entries.join(","))
}

fn child(schema: &Type, i: usize) -> &Type {
    schema.is_group().then(|| schema.get_fields().get(i)).flatten().map_or(schema, AsRef::as_ref)
}

/// The type of a list's elements. Old writers leave out the annotation, or the repeated group around each element.
fn element(list: &Type) -> &Type {
    if list.get_basic_info().converted_type() != ConvertedType::LIST {
        return list;
    }
    let repeated = child(list, 0);
    if repeated.is_group() && repeated.get_fields().len() == 1 { child(repeated, 0) } else { repeated }
}

#[cfg(test)]
mod tests {
    use super::*;
    use parquet::data_type::Decimal;
    use parquet::schema::parser::parse_message_type;

    #[test]
    fn logical_types_are_decoded_at_any_depth() {
        let text = |text: &str| Field::Str(text.into());
        let nested = Field::Group(Row::new(vec![("b".into(), text("[\n717897987691852588770249]"))]));
        for (column, field, expected) in [
            ("binary a (JSON);", text("\"Ulm\""), "\"Ulm\""),
            ("binary a (STRING);", text("7"), "\"7\""),
            ("group a { required binary b (JSON); }", nested, "{\"b\":[ 717897987691852588770249]}"),
            ("float a;", Field::Float(0.1), "0.10000000149011612"),
            ("float a;", Field::Float(f32::NAN), "null"),
            ("int32 a (DECIMAL(3,0));", Field::Decimal(Decimal::from_i32(50, 3, 0)), "\"50\""),
            ("int64 a (TIMESTAMP(NANOS,true));", Field::Long(1_500_000_000), "\"1970-01-01 00:00:01.500000 +00:00\""),
        ] {
            let schema = parse_message_type(&format!("message row {{ required {column} }}")).unwrap();
            assert_eq!(json(&field, child(&schema, 0)), expected);
        }
    }
}
