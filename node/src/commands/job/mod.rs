//! `starling job`.

mod choice;
mod download;
mod evaluate;
mod export;
mod leader;
mod list;
mod pause;
mod preview;
mod report;
mod resume;
mod rows;
mod scores;
mod submit;
mod upload;
mod watch;

pub use choice::meant;
pub use evaluate::{Evaluation, evaluate};
pub use export::{ExportArgs, export};
pub use list::{delete, list, stop};
pub use preview::{PreviewArgs, preview};
pub use report::report;
pub use resume::{ResumeArgs, resume};
pub use rows::rows;
pub use submit::{SubmitArgs, submit};
pub use watch::watch;

use std::time::Duration;

/// How often `job watch` and `job evaluate` ask for the job's progress.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Time without news after which they print what they wait for.
const TELL_EVERY: Duration = Duration::from_secs(5);
