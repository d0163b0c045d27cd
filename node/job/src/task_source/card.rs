//! The `configs` of a dataset card, which name the files of each subset and split.

use super::splits::{Splits, inferred, matching};
use anyhow::Context;
use serde::Deserialize;
use serde_json::Value;
use std::collections::BTreeMap;

pub(super) const FILE: &str = "README.md";

/// An option of a subset with which `load_dataset` reads other rows than Starling would.
#[derive(Debug, thiserror::Error)]
#[error(
    "expected a card without the option `{key}`, which changes the rows, got {value}: read the dataset with \
     `load_dataset`, and pass its rows to `starling.train` or save them with `to_parquet`"
)]
pub(super) struct UnsupportedOption {
    key: String,
    value: Value,
}

/// Whether this option of the CSV, JSON or Parquet reader of `datasets` selects, names or splits cells in its own way.
fn changes_rows(key: &str, value: &Value) -> bool {
    match key {
        "header" => *value != 0 && *value != "infer",
        _ if value.is_null() => false,
        // These separators are detected.
        "sep" | "delimiter" => !matches!(value.as_str(), Some("," | ";" | "\t" | "\\t")),
        "quotechar" => *value != "\"",
        "doublequote" => *value != true,
        "skiprows" | "skipfooter" | "quoting" => *value != 0,
        "names" | "column_names" | "usecols" | "columns" | "index_col" | "nrows" | "filters" | "field" | "comment"
        | "escapechar" | "lineterminator" => true,
        _ => false,
    }
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct Card {
    #[serde(default)]
    configs: Vec<Subset>,
}

#[derive(Debug, Deserialize)]
struct Subset {
    config_name: String,
    #[serde(default)]
    default: bool,
    data_dir: Option<String>,
    data_files: Option<DataFiles>,
    #[serde(flatten)]
    others: BTreeMap<String, Value>,
}

#[derive(Debug, Deserialize)]
#[serde(untagged, expecting = "`data_files`: expected a path, a list of paths, or a list of `split` and `path`")]
enum DataFiles {
    Train(Patterns),
    BySplit(Vec<SplitFiles>),
}

#[derive(Debug, Deserialize)]
struct SplitFiles {
    split: String,
    path: Patterns,
}

#[derive(Debug, Deserialize)]
#[serde(untagged)]
enum Patterns {
    One(String),
    Several(Vec<String>),
}

impl Patterns {
    fn as_slice(&self) -> &[String] {
        match self {
            Self::One(pattern) => std::slice::from_ref(pattern),
            Self::Several(patterns) => patterns,
        }
    }
}

impl Card {
    /// The card in a `README.md`, if its metadata has `configs`.
    pub(super) fn parse(readme: &str) -> anyhow::Result<Option<Self>> {
        let lines = readme.trim_start().strip_prefix("---").unwrap_or_default().lines();
        let metadata: Vec<&str> = lines.take_while(|line| line.trim_end() != "---").collect();
        if !metadata.iter().any(|line| line.starts_with("configs:")) {
            return Ok(None);
        }
        let card: Self = serde_saphyr::from_str(&metadata.join("\n")).context("the metadata of README.md")?;
        Ok((!card.configs.is_empty()).then_some(card))
    }

    /// The splits of `subset`, or of the default one, among the dataset's `files`.
    pub(super) fn splits(&self, files: &[String], subset: Option<&str>) -> anyhow::Result<Splits> {
        let is_default = |it: &Subset| it.default || it.config_name == "default" || self.configs.len() == 1;
        let found = self.configs.iter().find(|it| subset.map_or_else(|| is_default(it), |name| it.config_name == name));
        let found = found.with_context(|| {
            let names: Vec<_> = self.configs.iter().map(|it| &it.config_name).collect();
            let got = subset.map_or("none".into(), |name| format!("{name:?}"));
            format!(
                "expected one of the card's subsets {names:?}, as in {{ path = …, subset = {:?} }}, got {got}",
                names[0]
            )
        })?;
        if let Some((key, value)) = found.others.iter().find(|(key, value)| changes_rows(key, value)) {
            return Err(UnsupportedOption { key: key.clone(), value: value.clone() }.into());
        }
        let dir = found.data_dir.as_deref().unwrap_or_default().split('/').filter(|part| !matches!(*part, "" | "."));
        let dir: String = dir.flat_map(|part| [part, "/"]).collect();
        let inside: Vec<String> = files.iter().filter_map(|file| file.strip_prefix(&dir)).map(Into::into).collect();
        let named = |split: &str, patterns: &Patterns| Ok((split.to_owned(), matching(&inside, patterns.as_slice())?));
        let mut splits = match &found.data_files {
            None => inferred(&inside)?,
            Some(DataFiles::Train(patterns)) => Splits::from([named("train", patterns)?]),
            Some(DataFiles::BySplit(all)) => {
                all.iter().map(|it| named(&it.split, &it.path)).collect::<anyhow::Result<_>>()?
            }
        };
        splits.values_mut().flatten().for_each(|file| file.insert_str(0, &dir));
        Ok(splits)
    }
}
