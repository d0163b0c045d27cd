//! Two releases of the same types, of which the newer one reads what the older one stored.

use super::*;
use serde::Deserialize;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Part {
    name: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct NewPart {
    name: String,
    size: u64,
    inside: Option<Part>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Record {
    id: u32,
    parts: Vec<Part>,
    state: State,
    last: u8,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct NewRecord {
    id: u32,
    parts: Vec<NewPart>,
    state: NewState,
    last: u8,
    notes: Vec<String>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum State {
    Open,
    Full {
        free: u32,
    },
    #[serde(other)]
    Newer,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum NewState {
    Open,
    Full {
        free: u32,
        since: u64,
    },
    Moving(Part),
    #[serde(other)]
    Newer,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Call {
    Get(u32),
    Put { part: Part, last: u8 },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum NewCall {
    Get(u32),
    Put { part: NewPart, last: u8, urgent: bool },
    Move(Part),
}

fn part(name: &str) -> Part {
    Part { name: name.into() }
}

fn new_part(name: &str, size: u64, inside: Option<Part>) -> NewPart {
    NewPart { name: name.into(), size, inside }
}

fn read<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, DecodeError> {
    decode("message", bytes, 1 << 20)
}

#[test]
fn a_newer_reader_fills_in_what_an_older_writer_lacks() {
    let old = Record { id: 1, parts: vec![part("a")], state: State::Full { free: 7 }, last: 1 };
    let state = NewState::Full { free: 7, since: 0 };
    let new = NewRecord { id: 1, parts: vec![new_part("a", 0, None)], state, last: 1, notes: vec![] };
    assert_eq!(read(&encode(&old)), Ok(new));
}

#[test]
fn what_a_release_stored_in_place_of_an_unknown_variant_is_no_variant_of_today() {
    let old = Record { id: 1, parts: vec![], state: State::Newer, last: 9 };
    assert_eq!(read::<NewRecord>(&encode(&old)).unwrap().state, NewState::Newer);
    assert!(matches!(read::<Call>(&encode(&NewCall::Move(part("x")))), Err(DecodeError::Malformed { .. })));
}

#[test]
fn calls_grow() {
    let old = Call::Put { part: part("a"), last: 2 };
    assert_eq!(read(&encode(&old)), Ok(NewCall::Put { part: new_part("a", 0, None), last: 2, urgent: false }));
}

/// The bytes that stores have.
#[test]
fn golden_bytes() {
    let record = Record { id: 300, parts: vec![part("a")], state: State::Full { free: 7 }, last: 1 };
    assert_eq!(encode(&record), [0xac, 2, 1, 2, 1, b'a', 1, 1, 7, 1]);
    assert_eq!(bare::encode(&record), [0xac, 2, 1, 1, b'a', 1, 7, 1]);
    assert_eq!(encode(&Call::Put { part: part("a"), last: 2 }), [1, 2, 1, b'a', 2]);
    assert_eq!(encode(&(Call::Get(5), State::Open)), [0, 1, 5, 0, 0]);
    assert_eq!(encode(&State::Newer), [0xff, 0xff, 0xff, 0xff, 0x0f]);
    let wide = part(&"x".repeat(300));
    let bytes = encode(&(&wide, 7_u8));
    assert_eq!((&bytes[..5], bytes.len(), bytes[304]), (&[0xae, 2, 0xac, 2, b'x'][..], 305, 7));
    assert_eq!(read(&bytes), Ok((wide, 7_u8)));
}

#[test]
fn zeros_at_the_end_are_left_out_and_read_as_such() {
    let record = Record { id: 300, parts: vec![], state: State::Open, last: 0 };
    assert_eq!(encode(&record), [0xac, 2]);
    assert_eq!(read(&[0xac, 2]), Ok(record));
    // A new field that nobody uses changes no hash.
    let new = NewRecord { id: 1, parts: vec![new_part("a", 0, None)], state: NewState::Open, last: 1, notes: vec![] };
    let old = Record { id: 1, parts: vec![part("a")], state: State::Open, last: 1 };
    assert_eq!((encode(&new), read(&encode(&new))), (encode(&old), Ok(old)));
    let all = ([0_u8; 32], 0.0_f64, false, part(""), None::<u8>, -0.0_f32);
    assert_eq!(read(&encode(&all)), Ok(all));
}

#[test]
fn what_is_cut_in_a_value_too_long_or_has_a_tail_is_refused() {
    let part = new_part(&"x".repeat(200), 300, None);
    let bytes = encode(&(&part, 1_u8));
    for len in 0..bytes.len() {
        assert!(matches!(read::<(NewPart, u8)>(&bytes[..len]), Err(DecodeError::Malformed { .. })), "{len}");
    }
    let cut = read::<Part>(&[2, b'x']).unwrap_err().to_string();
    assert_eq!(cut, "message: malformed at byte 0 of 2: Hit the end of buffer, expected more data");
    assert_eq!(decode::<Vec<u8>>("list", &[1, 5, 6], 3), Err(DecodeError::Trailing { what: "list", extra: 1 }));
    assert_eq!(decode::<Vec<u8>>("list", &[1, 5], 1), Err(DecodeError::TooLong { what: "list", got: 2, max: 1 }));
    // A length beyond the input allocates nothing.
    assert!(matches!(
        decode::<Vec<u64>>("list", &[0xff, 0xff, 0xff, 0xff, 0x0f], 9),
        Err(DecodeError::Malformed { .. })
    ));
}
