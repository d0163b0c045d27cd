//! `audit STORE...` audits the stores of stopped nodes together, and fails unless every invariant held.
#![expect(clippy::print_stdout, reason = "a program for people")]

use starling_storage::{RocksStore, SharedStore, audit};
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

fn main() -> Result<ExitCode, Box<dyn std::error::Error>> {
    let mut stores: Vec<SharedStore> = Vec::new();
    for path in std::env::args_os().skip(1) {
        stores.push(Arc::new(RocksStore::open_read_only(Path::new(&path))?));
    }
    if stores.is_empty() {
        return Err("expected the directory of at least one store, got none".into());
    }
    let report = audit(&stores, [])?;
    println!("{report:#?}");
    Ok(if report.is_clean() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
