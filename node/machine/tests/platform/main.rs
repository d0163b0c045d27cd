//! What the platform crate promises on every system. `scripts/platforms.sh` runs it under Wine too.
#![cfg(test)]

mod children;
mod files;
mod names;
