//! Folders laid out as Hugging Face datasets: finds the files of a split, and of a subset.

use super::card::{self, Card};
use super::splits;
use anyhow::{Context, bail, ensure};
use serde::de::IgnoredAny;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

/// Depth to which a dataset's folders are searched.
const DEPTH_MAX: usize = 3;
/// The same where a card names the files.
const DEPTH_WITH_CARD_MAX: usize = 16;
/// Names of splits in files and folders, most usual first; for evaluation the first that exists counts.
pub const TRAIN: &[&str] = &["train", "training"];
/// See [`TRAIN`].
pub const HELDOUT: &[&str] = &["validation", "valid", "val", "dev", "test", "testing", "eval", "evaluation"];
/// Kinds of files; a later kind is searched for only if the earlier ones are missing, as many datasets have both with
/// the same rows. The last kinds are refused by name when they are read.
const KINDS: [&[&str]; 3] =
    [&["parquet", "jsonl"], &["json", "csv", "tsv"], &["gz", "zst", "xz", "bz2", "zip", "arrow"]];

/// Last words of the names of JSON files that describe a dataset: `dataset_info.json`, `train_stats.json`.
const METADATA: [&str; 11] =
    ["info", "infos", "dict", "state", "metadata", "meta", "stats", "statistics", "config", "schema", "manifest"];

pub(super) const ARROW_REFUSED: &str = "expected files of Parquet, JSON or CSV, got Arrow files as `save_to_disk` \
    writes them: write each split with `to_parquet`, as in `load_from_disk(path)[\"train\"].to_parquet(\"train.parquet\")`";

/// Number of files that an error names if none can be read.
const NAMED_MAX: usize = 5;

/// A file with rows, and its path within the dataset.
struct DataFile {
    path: PathBuf,
    folders: Vec<String>,
    name: String,
}

impl DataFile {
    fn new(dir: &Path, path: PathBuf) -> Self {
        let inside = path.strip_prefix(dir).unwrap_or(&path);
        let mut folders: Vec<String> = inside.iter().map(|part| part.to_string_lossy().into_owned()).collect();
        let name = folders.pop().unwrap_or_default();
        Self { path, folders, name }
    }

    /// The split of a numbered part: `train_sft-00000-of-00002.parquet`.
    fn numbered_split(&self) -> Option<&str> {
        let (split, i) = self.name.split_once("-of-")?.0.rsplit_once('-')?;
        i.bytes().all(|b| b.is_ascii_digit()).then_some(split)
    }

    /// The split in the file's own name.
    fn own_split(&self) -> Option<&str> {
        self.numbered_split().or_else(|| usual_splits().find(|split| begins_with_word(&self.name, split)))
    }

    fn is_called(&self, split: &str) -> bool {
        self.numbered_split().map_or_else(|| begins_with_word(&self.name, split), |own| own == split)
    }

    /// Whether `folder` names `split` for this file, as in `train/0000.parquet`. A file with one of the usual
    /// splits in its own name belongs to no other.
    fn is_by_folder(&self, folder: &str, split: &str) -> bool {
        let is_said = folder == split || usual_splits().any(|usual| usual == split) && begins_with_word(folder, split);
        is_said && !usual_splits().any(|usual| begins_with_word(&self.name, usual))
    }

    fn is_of(&self, split: &str) -> bool {
        self.is_called(split) || self.folders.iter().any(|folder| self.is_by_folder(folder, split))
    }

    /// The subset that the file's folders name, empty if none: `main/train-00000-of-00001.parquet`,
    /// `en/train/0000.parquet`.
    fn subset(&self, split: &str) -> String {
        let says_split = |folder: &str| {
            let is_usual = usual_splits().any(|usual| folder == usual);
            is_usual || !self.is_called(split) && self.is_by_folder(folder, split)
        };
        let named = self.folders.iter().map(String::as_str).filter(|f| *f != "data" && !says_split(f));
        named.collect::<Vec<_>>().join("/")
    }
}

fn usual_splits() -> impl Iterator<Item = &'static str> {
    TRAIN.iter().chain(HELDOUT).copied()
}

fn begins_with_word(text: &str, word: &str) -> bool {
    text.strip_prefix(word).is_some_and(|rest| !rest.starts_with(char::is_alphanumeric))
}

/// Whether `path` describes a dataset and has none of its rows: it has such a name, and is a single JSON object.
pub(super) fn is_metadata(path: &Path) -> bool {
    let is_one_object =
        |file: File| serde_json::from_reader::<_, BTreeMap<String, IgnoredAny>>(BufReader::new(file)).is_ok();
    is_named_as_metadata(path) && File::open(path).is_ok_and(is_one_object)
}

pub(super) fn is_named_as_metadata(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy().to_ascii_lowercase();
    let last_word = name.strip_suffix(".json").and_then(|stem| stem.rsplit(['_', '-', '.']).next());
    last_word.is_some_and(|word| METADATA.contains(&word))
}

pub(super) fn is_arrow(path: &Path) -> bool {
    path.extension().is_some_and(|end| end == "arrow")
}

/// The files below `dir` that may have rows.
fn walk(dir: &Path, depth_max: usize) -> anyhow::Result<Vec<PathBuf>> {
    let (mut paths, mut folders) = (Vec::new(), vec![(dir.to_owned(), 0)]);
    while let Some((folder, depth)) = folders.pop() {
        for entry in std::fs::read_dir(folder)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            let path = entry.path();
            // Systems and download tools leave hidden files beside the data.
            if name.starts_with(['.', '_']) || is_metadata(&path) {
                continue;
            }
            if !path.is_dir() {
                paths.push(path);
            } else if depth < depth_max {
                folders.push((path, depth + 1));
            }
        }
    }
    Ok(paths)
}

/// Those of `paths` that have rows, ordered by name.
///
/// # Errors
/// Names some of the files if none can be read.
fn all_files(dir: &Path, mut paths: Vec<PathBuf>) -> anyhow::Result<Vec<DataFile>> {
    paths.sort_unstable();
    let kind_of = |path: &Path| {
        let end = path.extension()?.to_str()?;
        KINDS.iter().position(|kinds| kinds.iter().any(|kind| end.eq_ignore_ascii_case(kind)))
    };
    let Some(first) = paths.iter().filter_map(|path| kind_of(path)).min() else {
        let names =
            paths.iter().take(NAMED_MAX).map(|path| path.strip_prefix(dir).unwrap_or(path).display().to_string());
        bail!("expected files of Parquet, JSON or CSV, got {:?}", names.collect::<Vec<_>>());
    };
    paths.retain(|path| kind_of(path) == Some(first));
    ensure!(!paths.iter().all(|path| is_arrow(path)), ARROW_REFUSED);
    // `train.jsonl` beside `train.parquet` has the same rows, so one of them is left out.
    paths.dedup_by_key(|path| path.with_extension(""));
    Ok(paths.into_iter().map(|path| DataFile::new(dir, path)).collect())
}

/// The files of `split` in `dir`, or of the first of the `usual` splits that exists; all of one subset.
///
/// # Errors
/// Names the splits or subsets that exist.
pub(super) fn files(
    dir: &Path,
    subset: Option<&str>,
    split: Option<&str>,
    usual: &[&str],
) -> anyhow::Result<Vec<PathBuf>> {
    let has_card = matches!(card_in(dir), Ok(Some(_)));
    let paths = walk(dir, if has_card { DEPTH_WITH_CARD_MAX } else { DEPTH_MAX })?;
    let inside = paths.iter().filter_map(|path| Some(path.strip_prefix(dir).ok()?.to_str()?.to_owned()));
    let mut listed: Vec<String> = inside.collect();
    listed.sort_unstable();
    let as_on_hub =
        || Ok(listed_files(dir, &listed, subset, split, usual)?.iter().map(|file| dir.join(file)).collect());
    if has_card {
        return as_on_hub();
    }
    // A user's directory may have more than one dataset, so the Hub's wider rules apply only where no name is clear.
    let all = all_files(dir, paths)?;
    let is_plain = all.iter().all(|file| file.own_split().is_none() && file.folders == all[0].folders);
    choose(&all, subset, split, usual).or_else(|error| if is_plain { as_on_hub() } else { Err(error) })
}

/// The files that `load_dataset` reads among the `listed` ones of a repository, of which only the card has to be in
/// `dir`. Where it would refuse the subset or the split, the names of files and directories may still have them.
pub(super) fn listed_files(
    dir: &Path,
    listed: &[String],
    subset: Option<&str>,
    split: Option<&str>,
    usual: &[&str],
) -> anyhow::Result<Vec<String>> {
    let by_names = || -> anyhow::Result<Vec<String>> {
        let is_hidden = |path: &Path| path.iter().any(|part| part.to_string_lossy().starts_with(['.', '_']));
        let paths = listed.iter().map(PathBuf::from).filter(|path| !is_hidden(path) && !is_named_as_metadata(path));
        let chosen = choose(&all_files(Path::new(""), paths.collect())?, subset, split, usual)?;
        Ok(chosen.iter().map(|file| file.to_string_lossy().into()).collect())
    };
    let splits = match (card_in(dir), subset) {
        (Ok(Some(card)), _) => card.splits(listed, subset),
        (Ok(None), None) => splits::inferred(listed),
        (Ok(None), Some("default")) if by_names().is_err() => splits::inferred(listed),
        (Ok(None), Some(_)) => return by_names(),
        (Err(error), _) => Err(error),
    };
    let wanted = split.map_or(usual.to_vec(), |split| vec![split]);
    splits.and_then(|splits| splits::files_of(&splits, &wanted)).or_else(|error| {
        let Some(files) = by_names().ok().filter(|_| !error.is::<card::UnsupportedOption>()) else { return Err(error) };
        tracing::warn!(
            "the files are chosen by their names, first {}, where `load_dataset` would fail: {error:#}",
            files[0]
        );
        Ok(files)
    })
}

fn card_in(dir: &Path) -> anyhow::Result<Option<Card>> {
    let Ok(bytes) = std::fs::read(dir.join(card::FILE)) else { return Ok(None) };
    Card::parse(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}'))
}

fn choose(all: &[DataFile], subset: Option<&str>, split: Option<&str>, usual: &[&str]) -> anyhow::Result<Vec<PathBuf>> {
    let wanted = split.map_or(usual.to_vec(), |split| vec![split]);
    let of = |splits: &[&str], subset: Option<&str>| {
        let of_split = |split: &str| {
            let fits = |f: &&DataFile| f.is_of(split) && subset.is_none_or(|subset| f.subset(split) == subset);
            let found: Vec<&DataFile> = all.iter().filter(fits).collect();
            (!found.is_empty()).then(|| (split.to_owned(), found))
        };
        splits.iter().copied().find_map(of_split)
    };
    let mut found = of(&wanted, subset);
    if found.is_none() {
        // `train` also means `train_sft`, if that is the only such split.
        let is_meant = |own: &&str| wanted.iter().any(|word| begins_with_word(own, word));
        let longer: BTreeSet<&str> = all.iter().filter_map(DataFile::own_split).filter(is_meant).collect();
        found = longer.first().filter(|_| longer.len() == 1).and_then(|only| of(&[*only], subset));
    }
    if let (None, None, Some(name)) = (&found, subset, split) {
        // Older job files name a subset in the key for the split.
        found = of(usual, Some(name));
        if found.is_some() {
            tracing::warn!("{name:?} is a subset, not a split: write {{ path = …, subset = {name:?} }}");
        }
    }
    let (split, found) = found.with_context(|| {
        let splits: BTreeSet<&str> = all.iter().filter_map(DataFile::own_split).collect();
        let (of, subsets) = subset.map_or_else(Default::default, |subset| {
            // The subsets of all splits.
            let known: BTreeSet<String> = all.iter().map(|f| f.subset("")).collect();
            (format!(" in the subset {subset}"), format!(", and the subsets {known:?}"))
        });
        let wanted = wanted.iter().take(2).copied().collect::<Vec<_>>().join(" or ");
        format!("expected files named after the split {wanted}{of}, of Parquet, JSON or CSV; there are the splits {splits:?}{subsets}")
    })?;
    let subsets: BTreeSet<String> = found.iter().map(|f| f.subset(&split)).collect();
    if subsets.len() > 1 {
        let first = subsets.iter().find(|s| !s.is_empty()).map_or("", String::as_str);
        let beside = if subsets.contains("") { "; \"\" selects the files outside any subdirectory" } else { "" };
        bail!("it has the subsets {subsets:?}: name one, {{ path = …, subset = {first:?} }}, or its directory{beside}");
    }
    Ok(found.into_iter().map(|f| f.path.clone()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The files that are chosen out of `names`.
    fn chosen(names: &[&str], subset: Option<&str>, split: Option<&str>, usual: &[&str]) -> Result<String, String> {
        let dir = tempfile::tempdir().unwrap();
        for name in names {
            let path = dir.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, "{}").unwrap();
        }
        let files = files(dir.path(), subset, split, usual).map_err(|e| e.to_string())?;
        let inside = files.iter().map(|f| f.strip_prefix(dir.path()).unwrap().display().to_string());
        Ok(inside.collect::<Vec<_>>().join(" "))
    }

    const GSM8K: &[&str] = &[
        "README.md",
        "main/test-00000-of-00001.parquet",
        "main/train-00000-of-00001.parquet",
        "socratic/test-00000-of-00001.parquet",
        "socratic/train-00000-of-00001.parquet",
    ];

    #[test]
    fn subsets_are_never_mixed_and_a_folder_is_no_split() {
        let error = chosen(GSM8K, None, None, TRAIN).unwrap_err();
        assert!(error.contains(r#"{"main", "socratic"}"#) && error.contains(r#"subset = "main""#), "{error}");
        let train = Ok("main/train-00000-of-00001.parquet".to_owned());
        assert_eq!(chosen(GSM8K, Some("main"), None, TRAIN), train);
        assert_eq!(chosen(GSM8K, None, Some("main"), TRAIN), train, "as job files had it");
        assert_eq!(chosen(GSM8K, None, Some("main"), HELDOUT), Ok("main/test-00000-of-00001.parquet".into()));
        assert_eq!(chosen(GSM8K, Some("socratic"), Some("test"), TRAIN), Ok(GSM8K[3].into()));
        let error = chosen(GSM8K, Some("main"), Some("dev"), TRAIN).unwrap_err();
        assert!(error.contains("split dev in the subset main") && error.contains(r#"{"test", "train"}"#), "{error}");
        let error = chosen(GSM8K, Some("man"), None, TRAIN).unwrap_err();
        assert!(error.ends_with(r#"and the subsets {"main", "socratic"}"#), "{error}");
    }

    #[test]
    fn splits_are_found_however_the_files_lie() {
        for (names, split, usual, wanted) in [
            (&["data/train.jsonl", "data/dev.jsonl", "._train.jsonl"][..], None, TRAIN, "data/train.jsonl"),
            (&["data/train.jsonl", "data/dev.jsonl"], None, HELDOUT, "data/dev.jsonl"),
            (&["default/train/0000.parquet", "default/test/0000.parquet"], None, TRAIN, "default/train/0000.parquet"),
            (&["train/test-0.jsonl", "train/part-0.jsonl"], None, TRAIN, "train/part-0.jsonl"),
            (&["train.jsonl", "train.csv"], None, TRAIN, "train.jsonl"),
            (&["train.jsonl", "train.parquet"], None, TRAIN, "train.jsonl"),
            (&["train.csv", "test.csv"], None, TRAIN, "train.csv"),
            (&["Train/data.txt", "train.JSONL"], None, TRAIN, "train.JSONL"),
            (&["dataset_infos.json", "train.jsonl.gz"], None, TRAIN, "train.jsonl.gz"),
            (&["hard/a.jsonl", "hard-er/a.jsonl"], Some("hard"), TRAIN, "hard/a.jsonl"),
            (
                &["train/data-00000-of-00001.parquet", "test/data-00000-of-00001.parquet"],
                None,
                TRAIN,
                "train/data-00000-of-00001.parquet",
            ),
            (
                &["train_sft-00000-of-00001.parquet", "test_sft-00000-of-00001.parquet"],
                None,
                HELDOUT,
                "test_sft-00000-of-00001.parquet",
            ),
            (
                &["train_sft-00000-of-00001.parquet", "train_gen-00000-of-00001.parquet"],
                Some("train_sft"),
                TRAIN,
                "train_sft-00000-of-00001.parquet",
            ),
        ] {
            assert_eq!(chosen(names, None, split, usual).as_deref(), Ok(wanted), "{names:?}");
        }
        let two = ["train_sft-00000-of-00001.parquet", "train_gen-00000-of-00001.parquet"];
        let error = chosen(&two, None, None, TRAIN).unwrap_err();
        assert!(error.contains("the split train") && error.contains("train_sft"), "{error}");
        let error = chosen(&["README.md", "train.txt"], None, None, TRAIN).unwrap_err();
        assert!(error.contains("got [\"README.md\", \"train.txt\"]"), "{error}");
        let error = chosen(&["train.jsonl", "more/train.jsonl"], None, None, TRAIN).unwrap_err();
        assert!(
            error.contains("subset = \"more\"") && error.contains("\"\" selects the files outside any subdirectory"),
            "{error}"
        );
        assert_eq!(chosen(&["train.jsonl", "more/train.jsonl"], Some(""), None, TRAIN), Ok("train.jsonl".into()));
    }

    #[test]
    fn files_that_describe_a_dataset_are_never_its_tasks() {
        let one = ["data-00000-of-00001.arrow", "dataset_info.json", "state.json"];
        let splits = ["dataset_dict.json", "train/data-00000-of-00001.arrow", "train/state.json", "test/state.json"];
        for (saved, usual) in [(&one[..], TRAIN), (&splits, TRAIN), (&splits, HELDOUT)] {
            let error = chosen(saved, None, None, usual).unwrap_err();
            assert!(error.contains("`save_to_disk`") && error.contains("to_parquet"), "{error}");
        }
        assert_eq!(
            chosen(&["train/metadata.json", "train/rows.json"], None, None, TRAIN),
            Ok("train/rows.json".into())
        );
    }
}
