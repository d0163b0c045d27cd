//! Why vLLM and PyTorch cannot be installed or used.

use crate::{CudaError, CudaVersion, Gpu};
use starling_compute::memory::Bytes;
use std::io;
use std::path::PathBuf;

/// Each message says what helps.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error(transparent)]
    Absent(#[from] starling_machine::Absent),
    #[error("expected auto, builtin, torch, vllm or llama.cpp, got {0:?}")]
    UnknownEngine(String),
    #[error("vLLM is not installed in {0}; run `starling engine install`, or name your own with --engine-python")]
    NotInstalled(PathBuf),
    #[error("expected a Python interpreter at {program}, such as ENVIRONMENT/bin/python, but {why}")]
    NotPython { program: PathBuf, why: String },
    #[error(
        "{program} lacks {}; install {} there, or use the environment of `starling engine install`",
        .missing.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", "),
        super::requirements(.missing).join(" ")
    )]
    MissingPackages { program: PathBuf, missing: Vec<(&'static str, &'static str)> },
    #[error(
        "{program} has {found}; run `{program} -m pip install {wanted}`, without --user, whose packages engines do not see"
    )]
    UnfitPackages { program: PathBuf, found: String, wanted: String },
    #[error("expected a Python with PyTorch, got none; name one with --engine-python")]
    NoTorchPython,
    #[error("this PyTorch was built without CUDA")]
    TorchWithoutCuda,
    #[error(transparent)]
    Cuda(#[from] CudaError),
    #[error(
        "NVIDIA's driver is too old: it supports {found}, and PyTorch was built for {needed}; update it to {} (for \
         WSL2, on Windows). A container or a hosted notebook has its host's driver: choose a host with {needed} or newer, \
         or install builds of vLLM and PyTorch for {found} yourself, and name their Python with --engine-python",
        driver_for(*.needed)
    )]
    OldDriver { found: CudaVersion, needed: CudaVersion },
    #[error("{0} is too old: vLLM needs compute capability 7.5 or more; use --engine builtin")]
    OldGpu(Gpu),
    #[error(
        "expected uv, or Python 3.11 to 3.14 with its module venv, got {0}; install one of them (Debian and Ubuntu: \
         python3-venv), or name a Python with --python"
    )]
    NoPython(String),
    #[error(
        "the installation needs {} in {directory}, and {} are free; free some, or choose another disk with --data",
        Bytes(*.needed_bytes),
        Bytes(*.free_bytes)
    )]
    DiskFull { directory: PathBuf, needed_bytes: u64, free_bytes: u64 },
    #[error("another `starling engine install` is running in {0}; wait for it")]
    Busy(PathBuf),
    #[error("{doing} failed: {why}; when that is corrected, run `starling engine install` again")]
    Failed { doing: &'static str, why: String },
    #[error("cannot write the engine's directory: {0}")]
    Io(#[from] io::Error),
}

/// docs.nvidia.com/deploy/cuda-compatibility
fn driver_for(cuda: CudaVersion) -> &'static str {
    match cuda.major {
        ..=12 => "version 525 or later",
        13 => "version 580 or later",
        _ => "the newest version",
    }
}
