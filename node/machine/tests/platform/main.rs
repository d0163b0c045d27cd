//! What the platform crate promises on every system. `scripts/platforms.sh` runs it under Wine too.
#![cfg(test)]

mod children;
#[cfg(not(target_os = "macos"))]
mod connections;
mod files;
mod names;
