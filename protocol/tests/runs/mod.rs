//! Runs: what they are called, where they start, and what they keep.

mod comparison;
mod examples;
mod former_release;
mod model;
mod reference;
mod sequences;
mod training;
