//! TensorBoard's event files: records, each with its length and two checksums, of protobuf messages with scalars.
//!
//! The framing is that of TensorBoard's `record_writer.py`, the messages are `Event` and `Summary` of its `event.proto`
//! and `summary.proto`.

use prost::Message;
use starling_api::points::Point;

/// The first record, without which readers take a file for an older kind.
const VERSION: &str = "brain.Event:2";

#[derive(Message)]
struct Event {
    #[prost(double, tag = "1")]
    wall_time: f64,
    #[prost(uint64, tag = "2")]
    step: u64,
    #[prost(string, optional, tag = "3")]
    file_version: Option<String>,
    #[prost(message, optional, tag = "5")]
    summary: Option<Summary>,
}

#[derive(Message)]
struct Summary {
    #[prost(message, repeated, tag = "1")]
    value: Vec<Scalar>,
}

#[derive(Message)]
struct Scalar {
    #[prost(string, tag = "1")]
    tag: String,
    /// Optional, so that a zero is written too.
    #[prost(float, optional, tag = "2")]
    simple_value: Option<f32>,
}

/// The checksum of a record's part. It is masked, as checksums of data that has checksums in it are weak.
fn masked(data: &[u8]) -> u32 {
    crc32c::crc32c(data).rotate_right(15).wrapping_add(0xa282_ead8)
}

fn record(data: &[u8]) -> Vec<u8> {
    let len = (data.len() as u64).to_le_bytes();
    [&len[..], &masked(&len).to_le_bytes(), data, &masked(data).to_le_bytes()].concat()
}

/// The beginning of a file.
pub(super) fn head(seconds: f64) -> Vec<u8> {
    record(&Event { wall_time: seconds, step: 0, file_version: Some(VERSION.into()), summary: None }.encode_to_vec())
}

/// The record of a point: all its values.
pub(super) fn scalars(point: &Point) -> Vec<u8> {
    #[expect(clippy::cast_possible_truncation, reason = "the format has 32 bits for a scalar")]
    let scalar = |(tag, value): (&String, &f64)| Scalar { tag: tag.clone(), simple_value: Some(*value as f32) };
    let summary = Some(Summary { value: point.values.iter().map(scalar).collect() });
    record(&Event { wall_time: point.time, step: point.step, file_version: None, summary }.encode_to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_are_those_of_the_standard() {
        // RFC 3720, B.4, masked.
        let mask = |crc: u32| crc.rotate_right(15).wrapping_add(0xa282_ead8);
        assert_eq!(masked(&[0; 32]), mask(0x8a91_36aa));
        assert_eq!(masked(&[0xff; 32]), mask(0x62a8_ab43));
        assert_eq!(masked(b"123456789"), mask(0xe306_9283));
    }

    #[test]
    fn a_record_is_its_length_and_its_bytes_each_with_a_checksum() {
        let point = Point { step: 300, time: 1.5, values: [("a".to_owned(), 0.5)].into() };
        let record = scalars(&point);
        let (len, data) = (u64::from_le_bytes(record[..8].try_into().unwrap()), &record[12..record.len() - 4]);
        assert_eq!(len, data.len() as u64);
        assert_eq!(record[8..12], masked(&record[..8]).to_le_bytes());
        assert_eq!(record[record.len() - 4..], masked(data).to_le_bytes());
        let value = [&[0x0a, 1, b'a', 0x15][..], &0.5_f32.to_le_bytes()].concat();
        let expected = [&[9][..], &1.5_f64.to_le_bytes(), &[0x10, 0xac, 2, 0x2a, 10, 0x0a, 8], &value].concat();
        assert_eq!(data, expected);
    }
}
