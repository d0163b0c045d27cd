//! The file of an export. It appears whole, and what follows is added in whole records or lines.

use super::events;
use anyhow::{Context, anyhow, bail, ensure};
use clap::ValueEnum;
use serde_json::{Map, Value, json};
use starling_api::points::Point;
use starling_machine::files;
use starling_protocol::JobId;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};
use tempfile::NamedTempFile;

/// What a job's figures are written as.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// A TensorBoard log directory.
    Tensorboard,
    /// A table with a row for each step.
    Csv,
    /// One JSON object per line, for each step and each evaluation.
    Jsonl,
}

/// An export under way.
#[derive(Debug)]
pub(super) struct Export {
    format: Format,
    path: PathBuf,
    /// Grows by records or lines. A table is written anew, as later steps may have more columns.
    file: File,
    table: BTreeMap<u64, Point>,
}

impl Export {
    /// Writes `points` into a new file, or a new folder for TensorBoard. No part of a file is left if that fails.
    pub(super) fn create(format: Format, out: &Path, job: JobId, points: &[Point]) -> anyhow::Result<Self> {
        let (mut table, mut text) = (BTreeMap::new(), Vec::new());
        let path = if format == Format::Tensorboard {
            text = events::head(points.first().map_or(0.0, |point| point.time));
            new_events_file(out, job, points)?
        } else {
            out.to_owned()
        };
        text.extend(text_of(format, &mut table, points)?);
        let whole = written_beside(&path, &text)?;
        let file = whole.persist_noclobber(&path).map_err(|e| match e.error.kind() {
            ErrorKind::AlreadyExists => anyhow!("--out {}: it exists; name a new file", out.display()),
            _ => anyhow::Error::new(e.error).context(format!("--out {}", out.display())),
        })?;
        Ok(Self { format, path, file, table })
    }

    /// The file that was written.
    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Adds later steps and evaluations.
    pub(super) fn add(&mut self, points: &[Point]) -> anyhow::Result<()> {
        if points.is_empty() {
            return Ok(());
        }
        let text = text_of(self.format, &mut self.table, points)?;
        let message = || format!("cannot write {}", self.path.display());
        if self.format == Format::Csv {
            // Windows replaces no file that is still open.
            let new;
            (self.file, new) = written_beside(&self.path, &text)?.keep().with_context(message)?;
            return files::rename(&new, &self.path)
                .inspect_err(|_| drop(std::fs::remove_file(&new)))
                .with_context(message);
        }
        self.file.write_all(&text).with_context(message)
    }
}

/// A file with `text` in the folder of `path`, whose name it takes once it is whole.
fn written_beside(path: &Path, text: &[u8]) -> anyhow::Result<NamedTempFile> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut new = tempfile::Builder::new();
    new.prefix(".starling-export-");
    // As any file that a user writes; the process's mask takes rights away.
    if let Some(permissions) = files::permissions(0o666) {
        new.permissions(permissions);
    }
    let message = || format!("--out: cannot write into {}", folder.display());
    let mut file = new.tempfile_in(folder).with_context(message)?;
    file.write_all(text).with_context(message)?;
    file.as_file().sync_all().with_context(message)?;
    Ok(file)
}

/// The text of new points; of a table, that of all.
fn text_of(format: Format, rows: &mut BTreeMap<u64, Point>, points: &[Point]) -> anyhow::Result<Vec<u8>> {
    Ok(match format {
        Format::Tensorboard => points.iter().flat_map(events::scalars).collect(),
        Format::Jsonl => points.iter().flat_map(|point| format!("{}\n", object(point)).into_bytes()).collect(),
        Format::Csv => {
            for point in points {
                let row = rows.entry(point.step).or_insert_with(|| Point { values: BTreeMap::new(), ..*point });
                row.values.extend(point.values.clone());
            }
            table(rows.values())?
        }
    })
}

/// A name for TensorBoard's file in the folder `out`, which must be empty or new: two runs in one folder look like one.
fn new_events_file(out: &Path, job: JobId, points: &[Point]) -> anyhow::Result<PathBuf> {
    match std::fs::read_dir(out) {
        Ok(mut entries) => ensure!(
            entries.next().is_none(),
            "--out {}: expected a new or an empty directory, got one with files",
            out.display()
        ),
        Err(e) if e.kind() == ErrorKind::NotFound => {
            std::fs::create_dir_all(out).with_context(|| format!("--out {}", out.display()))?;
        }
        Err(e) => bail!("--out {}: expected a directory: {e}", out.display()),
    }
    let begun = points.first().map_or(0.0, |point| point.time);
    // The name that TensorBoard's own writer gives: time, machine.
    Ok(out.join(format!("events.out.tfevents.{begun:010.0}.starling.{}", job.short())))
}

/// The point as a JSON object: `step`, `time`, and its tags.
fn object(point: &Point) -> Value {
    let head = [("step".to_owned(), json!(point.step)), ("time".to_owned(), json!(point.time))];
    let values = point.values.iter().map(|(tag, value)| (tag.clone(), json!(value)));
    Value::Object(head.into_iter().chain(values).collect::<Map<_, _>>())
}

fn table<'a>(points: impl Iterator<Item = &'a Point> + Clone) -> anyhow::Result<Vec<u8>> {
    let tags: BTreeSet<&str> = points.clone().flat_map(|point| point.values.keys()).map(String::as_str).collect();
    let mut out = csv::Writer::from_writer(Vec::new());
    out.write_record(["step", "time"].into_iter().chain(tags.iter().copied()))?;
    for point in points {
        let values = tags.iter().map(|tag| point.values.get(*tag).map_or_else(String::new, f64::to_string));
        out.write_record([point.step.to_string(), point.time.to_string()].into_iter().chain(values))?;
    }
    out.into_inner().map_err(|e| anyhow!("cannot write the table: {}", e.error()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(step: u64, tag: &str, value: f64) -> Point {
        Point { step, time: 100.0, values: [(tag.to_owned(), value)].into() }
    }

    fn job() -> JobId {
        "0123456789abcdef0123456789abcdef".parse().unwrap()
    }

    #[test]
    fn a_table_gets_the_columns_of_later_steps() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sums.csv");
        let mut export = Export::create(Format::Csv, &path, job(), &[point(1, "reward/a,b", 0.5)]).unwrap();
        export.add(&[point(1, "heldout/x", 1.0), point(2, "reward/a,b", 0.25)]).unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        assert_eq!(text, "step,time,heldout/x,\"reward/a,b\"\n1,100,1,0.5\n2,100,,0.25\n");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 1, "no other file is left");
    }

    #[test]
    fn lines_are_added_and_nothing_is_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sums.jsonl");
        let mut export = Export::create(Format::Jsonl, &path, job(), &[point(1, "a", 0.5)]).unwrap();
        export.add(&[point(2, "a", 1.0)]).unwrap();
        let text = std::fs::read_to_string(&path).unwrap();
        assert_eq!(text, "{\"step\":1,\"time\":100.0,\"a\":0.5}\n{\"step\":2,\"time\":100.0,\"a\":1.0}\n");
        let refused = Export::create(Format::Jsonl, &path, job(), &[]).unwrap_err().to_string();
        assert!(refused.contains("it exists"), "{refused}");
        let refused = Export::create(Format::Tensorboard, dir.path(), job(), &[]).unwrap_err().to_string();
        assert!(refused.contains("got one with files"), "{refused}");
        let refused = Export::create(Format::Tensorboard, &path, job(), &[]).unwrap_err().to_string();
        assert!(refused.contains("expected a directory"), "{refused}");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), text);
    }
}
