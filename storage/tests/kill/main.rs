//! A store whose process was killed or whose files were damaged is compared key by key with its memory twin, which went
//! through the same operations without a failure.
#![expect(clippy::unwrap_used, reason = "helpers of tests")]

mod damage;
mod operations;
mod salvage;
mod sigkill;
mod twin;
