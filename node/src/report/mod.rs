//! The page of a job: does it learn, from what, and where does the time go? `starling job report` and `starling demo`
//! write it.

mod bars;
mod curve;
mod frame;
pub(crate) mod history;
pub(crate) mod notes;
mod page;
pub(crate) mod series;
mod tables;

pub(crate) use frame::Mark;
pub(crate) use notes::{Note, Tone};
pub(crate) use page::{Page, term_marks};

use anyhow::Context;
use serde::Serialize;
use std::fs;
use std::path::Path;

/// Writes `index.html`, which needs no other file, its figures as `summary.json` and `steps.json`, and `curve.svg` into
/// `dir`.
///
/// # Errors
/// When the folder cannot be made or written.
pub(crate) fn write<S: Serialize>(dir: &Path, page: &Page<'_>, summary: &S) -> anyhow::Result<()> {
    let files = [
        ("summary.json", serde_json::to_string_pretty(summary)?),
        ("steps.json", serde_json::to_string(&page.history.steps)?),
        ("curve.svg", page.picture()),
        ("index.html", page.render()),
    ];
    fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
    for (name, text) in files {
        let path = dir.join(name);
        fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}
