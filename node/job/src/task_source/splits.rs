//! The files of a dataset's splits, by the rules of `load_dataset` in the `datasets` library.

use super::dataset::is_named_as_metadata;
use anyhow::Context;
use globset::GlobBuilder;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The files of each split, in the order in which they are read.
pub(super) type Splits = BTreeMap<String, Vec<String>>;

/// The words that stand for a split, of which the first is its name.
const KEYWORDS: [&[&str]; 3] =
    [&["train", "training"], &["validation", "valid", "dev", "val"], &["test", "testing", "eval", "evaluation"]];
/// The characters that delimit such a word.
const DELIMITER: &str = "[-._ 0-9]";
/// The extensions of each format. Of equally frequent formats the last one is read.
const FORMATS: [&[&str]; 4] = [&["tsv"], &["csv"], &["json", "jsonl", "ndjson"], &["parquet"]];

/// Those of the sorted `files` that match, pattern by pattern. Wildcards match no hidden files and no metadata.
pub(super) fn matching(files: &[String], patterns: &[String]) -> anyhow::Result<Vec<String>> {
    let is_data = |file: &str| {
        let is_hidden = file.split('/').any(|part| part.starts_with('.') || part.starts_with("__"));
        !is_hidden && !file.ends_with(super::card::FILE) && !is_named_as_metadata(Path::new(file))
    };
    let (mut found, mut seen) = (Vec::new(), BTreeSet::new());
    for pattern in patterns.iter().map(|pattern| pattern.trim_start_matches("./")) {
        let glob = GlobBuilder::new(pattern).literal_separator(true).build()?.compile_matcher();
        let matches = files.iter().filter(|file| *file == pattern || (glob.is_match(file) && is_data(file)));
        found.extend(matches.filter(|file| seen.insert(*file)).cloned());
    }
    Ok(found)
}

/// The splits that the names of `files` imply: those of numbered shards, else of directories, else of files. Without
/// any, all files are `train`.
pub(super) fn inferred(files: &[String]) -> anyhow::Result<Splits> {
    let (mut splits, number) = (Splits::new(), "[0-9]".repeat(5));
    for file in matching(files, &[format!("data/*-{number}-of-{number}*.*")])? {
        let split = file.split(['/', '-']).nth(1).unwrap_or_default().to_owned();
        splits.entry(split).or_default().push(file);
    }
    for endings in [vec!["/**".to_owned(), format!("{DELIMITER}*/**")], vec![format!("{DELIMITER}*")]] {
        if !splits.is_empty() {
            break;
        }
        for words in KEYWORDS {
            let starts = words.iter().flat_map(|word| [format!("**/{word}"), format!("**/*{DELIMITER}{word}")]);
            let patterns = starts.flat_map(|start| endings.iter().map(move |ending| format!("{start}{ending}")));
            splits.insert(words[0].into(), matching(files, &patterns.collect::<Vec<_>>())?);
        }
        splits.retain(|_, files| !files.is_empty());
    }
    if splits.is_empty() {
        splits.insert("train".into(), matching(files, &["**".into()])?);
    }
    Ok(splits)
}

/// The files of the first of the `wanted` splits that exists, in its most frequent format.
pub(super) fn files_of(splits: &Splits, wanted: &[&str]) -> anyhow::Result<Vec<String>> {
    let files = wanted.iter().find_map(|split| splits.get(*split)).with_context(|| {
        let (wanted, there) = (wanted.first().unwrap_or(&""), splits.keys());
        format!("expected the split {wanted}, got the splits {there:?}: name one, {{ path = …, split = … }}")
    })?;
    let is_of = |format: &[&str], file: &str| file.to_lowercase().split('.').skip(1).any(|end| format.contains(&end));
    let of_format = |format: &[&str]| files.iter().filter(|file| is_of(format, file)).cloned().collect::<Vec<_>>();
    let mut by_format = FORMATS.map(of_format).to_vec();
    by_format.sort_by_key(Vec::len);
    let chosen = by_format.pop().filter(|chosen| !chosen.is_empty());
    if let Some(other) = by_format.iter().flatten().next() {
        tracing::warn!("as in `load_dataset`, a split is read in one format, so files such as {other} are left out");
    }
    chosen.with_context(|| format!("expected files of Parquet, JSON or CSV, got {:?}", &files[..files.len().min(5)]))
}
