//! The environment in which tests run vLLM and PyTorch.

use starling_external::Python;
use std::path::Path;

/// The Python of `scripts/engine_cpu.sh`, with `directory` for its files. The test is skipped without it.
pub(crate) fn python(directory: &Path) -> Option<Python> {
    Some(Python::new(starling_fixtures::engine_python()?, directory).unwrap())
}

/// The program that `make build` has built.
pub(crate) fn starling() -> std::path::PathBuf {
    Path::new(env!("CARGO_BIN_EXE_scripted-vllm")).with_file_name("starling")
}
