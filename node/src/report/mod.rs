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
use starling_api::replacing;
use std::fs;
use std::path::Path;

/// A part of the charts' style, by which the page and the picture of every release are recognized.
const CHART_SIGN: &str = "Colours of task sets are from Okabe and Ito";

/// Checks that a report in `dir`, which `option` names, would replace only an earlier report.
///
/// # Errors
/// Names the first other file.
pub(crate) fn check_place(option: &str, dir: &Path) -> anyhow::Result<()> {
    for (name, sign) in [("index.html", CHART_SIGN), ("curve.svg", CHART_SIGN), ("summary.json", "\"steps_committed\"")]
    {
        replacing::check(option, &dir.join(name), sign)?;
    }
    replacing::check_beside(option, &dir.join("steps.json"), &dir.join("summary.json"))
}

/// Writes `index.html`, which needs no other file, its figures as `summary.json` and `steps.json`, and `curve.svg` into
/// `dir`.
///
/// # Errors
/// When the folder cannot be made or written, or has other files of these names.
pub(crate) fn write<S: Serialize>(option: &str, dir: &Path, page: &Page<'_>, summary: &S) -> anyhow::Result<()> {
    check_place(option, dir)?;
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
