//! The environment in which tests run vLLM and PyTorch.

use starling_checkpoint::Import;
use starling_checkpoint::tensor_files::named_files;
use starling_external::Python;
use starling_protocol::files::NamedFiles;
use std::path::Path;

/// The Python of `scripts/engine_cpu.sh`, with `directory` for its files. The test is skipped without it.
pub(crate) fn python(directory: &Path) -> Option<Python> {
    Some(Python::new(starling_fixtures::engine_python()?, directory).unwrap())
}

/// The program that `make build` has built.
pub(crate) fn starling() -> std::path::PathBuf {
    Path::new(env!("CARGO_BIN_EXE_scripted-vllm")).with_file_name("starling")
}

/// The `config.json` and the weights of the model in `directory`, as a node imports it.
pub(crate) fn imported(directory: &Path, is_int4: bool) -> (Vec<u8>, NamedFiles) {
    let (import, mut files) = (Import::inspect_for(directory, true).unwrap(), std::collections::BTreeMap::new());
    let import = if is_int4 { import.into_int4().unwrap() } else { import };
    import.write(&mut files, &0.into()).unwrap();
    (import.small_files().remove("config.json").unwrap(), named_files(files))
}
