//! The codec writes fields and variants by position, so the definitions of the serialized types decide all bytes. These
//! tests fail if one changes while the protocol number or the store format stays.

use starling_protocol::Hash;
use starling_protocol::wire::WIRE_VERSION;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The crates that define what nodes send or store.
const SOURCES: [&str; 5] = ["protocol/src", "storage/src", "bootstrap/src", "node/swim/src", "node/core/src"];
/// Everything in a store is a part of one of these.
const STORED: [&str; 10] = [
    "Row",
    "AppliedState",
    "LogPayload",
    "Seat",
    "StoredStep",
    "Envelope",
    "TreeBody",
    "FileList",
    "Account",
    "CallTokens",
];

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Adds the definition of each type that derives `Serialize`, without comments, by its name.
fn collect(path: &Path, types: &mut BTreeMap<String, BTreeSet<String>>) {
    if path.file_stem().unwrap().to_string_lossy().ends_with("tests") {
        return;
    }
    if path.is_dir() {
        return fs::read_dir(path).unwrap().for_each(|entry| collect(&entry.unwrap().path(), types));
    }
    let source = fs::read_to_string(path).unwrap();
    let mut lines = source.lines();
    while lines.any(|line| line.starts_with("#[derive(") && line.contains("Serialize")) {
        let mut definition = String::new();
        for line in lines.by_ref() {
            if !["//", "#[schemars", "#[error", "#[expect"].iter().any(|start| line.trim().starts_with(start)) {
                let visibilities = ["pub ", "pub(crate) ", "pub(super) "];
                let line = visibilities.iter().fold(line.trim(), |line, start| line.trim_start_matches(start));
                definition += &format!("{line} ");
            }
            if !line.starts_with([' ', '/']) && line.ends_with(['}', ';']) {
                break;
            }
        }
        let name = words(&definition).skip_while(|word| !["struct", "enum"].contains(word)).nth(1).unwrap().to_owned();
        types.entry(name).or_default().insert(definition);
    }
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

fn serialized_types() -> BTreeMap<String, BTreeSet<String>> {
    let mut types = BTreeMap::new();
    SOURCES.iter().for_each(|source| collect(&repository().join(source), &mut types));
    types
}

fn assert_recorded(file: &str, number: &str, types: BTreeMap<String, BTreeSet<String>>) {
    let line =
        |(name, definitions)| format!("{name} {}\n", Hash::of(String::from_iter(definitions).as_bytes()).short());
    let (now, path) = (types.into_iter().map(line).collect::<String>(), repository().join("tests/released").join(file));
    if std::env::var_os("UPDATE_LAYOUTS").is_some() {
        fs::write(&path, &now).unwrap();
    }
    let recorded = fs::read_to_string(&path).unwrap_or_default();
    let [now, recorded] = [&now, &recorded].map(|text| text.lines().collect::<BTreeSet<_>>());
    let changed: BTreeSet<_> = now.symmetric_difference(&recorded).filter_map(|line| words(line).next()).collect();
    assert!(changed.is_empty(), "{changed:?} have changed. Raise {number} if a release has it, and run `make layouts`");
}

#[test]
fn messages_change_only_with_the_protocol_number() {
    assert_recorded(&format!("protocol-{WIRE_VERSION}.txt"), "WIRE_VERSION", serialized_types());
}

#[test]
fn stored_types_change_only_with_the_store_format() {
    let (mut types, mut stored) = (serialized_types(), BTreeMap::new());
    assert!(STORED.iter().all(|name| types.contains_key(*name)));
    let mut wanted = STORED.map(String::from).to_vec();
    while let Some(name) = wanted.pop() {
        if let Some(definitions) = types.remove(&name) {
            wanted.extend(definitions.iter().flat_map(|definition| words(definition)).map(String::from));
            stored.insert(name, definitions);
        }
    }
    // The storage crate depends on this one.
    let schema = fs::read_to_string(repository().join("storage/src/schema.rs")).unwrap();
    let format = words(schema.split_once("const FORMAT_VERSION: u32 =").unwrap().1).next().unwrap();
    assert_recorded(&format!("format-{format}.txt"), "FORMAT_VERSION", stored);
}
