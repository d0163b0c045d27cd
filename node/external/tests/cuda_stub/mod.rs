//! The CUDA builds of vLLM and PyTorch on the stub of `tests/python/cuda_stub`, which gives counts and no values.
//! `make acceptance ONLY=cuda_stub` runs them. CI only checks the plans against the limits that they record.

mod limits;
mod node;
mod sampler;
mod trainer;

use serde::Deserialize;
use starling_checkpoint::{ModelShape, int4};
use starling_compute::memory::Shortage;
use starling_external::{Gpu, GpuChoice, Parallelism, Plan, PlanInput, Python};
use starling_protocol::files::{FileBytes, NamedFiles};
use starling_protocol::job::{TrainerSpec, WeightDtype};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

const HOST_BYTES: u64 = 128 << 30;

fn equipment() -> PathBuf {
    starling_fixtures::repository().join("tests/python/cuda_stub")
}

fn stub() -> PathBuf {
    std::env::var_os("STARLING_TEST_CUDA_STUB").expect("the directory of scripts/cuda_stub.sh").into()
}

/// A name that ends in `-int4` stands for the 4-bit base.
pub(crate) fn config_of(model: &str) -> Vec<u8> {
    let config = std::fs::read(equipment().join(format!("models/{}.json", model.trim_end_matches("-int4")))).unwrap();
    if model.ends_with("-int4") { int4::declare(&config, int4::section([])) } else { config }
}

fn gpu(gb: u64) -> Gpu {
    let Ok(GpuChoice::Described(mut gpus)) = format!("{gb}GB").parse() else { panic!("it is a size") };
    Gpu { uuid: Some("GPU-5a5a5a5a-5a5a-5a5a-5a5a-5a5a5a5a5a5a".into()), ..gpus.remove(0) }
}

/// The plan that `doctor` prints.
fn plan(
    model: &str,
    weights_len_bytes: u64,
    gb: u64,
    trainer: Option<&TrainerSpec>,
    may_train: bool,
) -> Result<Plan, Shortage> {
    Plan::new(PlanInput {
        shape: &ModelShape::from_json(&config_of(model)).unwrap(),
        weights_len_bytes,
        stored_dtype: None,
        dtype: WeightDtype::Bf16,
        trainer,
        may_train,
        gpus: &[gpu(gb)],
        parallelism: Parallelism::default(),
        host_free_bytes: HOST_BYTES,
        others_bytes: 0,
        cache_bytes: None,
    })
}

/// A line of the log that `sitecustomize.py` writes.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Event {
    Started(limits::Cache),
    Decoded {
        requests: usize,
        launches: u64,
        syncs: u64,
        peak_bytes: u64,
    },
    Trained {
        tokens: usize,
        is_checkpointed: bool,
        peak_bytes: u64,
        downloaded_bytes: u64,
        launches: u64,
        attention: String,
    },
    Offloaded {
        downloaded_bytes: u64,
        used_bytes: u64,
    },
}

#[derive(Debug)]
struct SparseFile(PathBuf, &'static [u8]);

impl FileBytes for SparseFile {
    fn bytes(&self) -> &[u8] {
        self.1
    }

    fn path(&self) -> Option<&Path> {
        Some(&self.0)
    }
}

/// A GPU of the stub with a model's files. All cards share the engines' caches.
struct Card {
    directory: tempfile::TempDir,
    python: Python,
    config: Vec<u8>,
    weights: NamedFiles,
    weights_len_bytes: u64,
}

impl Card {
    fn new(model: &str, gb: u64, capability: u32) -> Self {
        let stub = stub();
        let directory = tempfile::tempdir_in(&stub).unwrap();
        let [program, log, file] = ["python", "log", "model.safetensors"].map(|name| directory.path().join(name));
        let files = format!("CUDA_STUB_LOG={log:?} CUDA_STUB_USERS={:?}", directory.path().join("users"));
        let settings = format!("CUDA_STUB_MIB={} CUDA_STUB_CAPABILITY={capability} {files}", gb << 10);
        std::fs::write(&program, format!("#!/bin/sh\n{settings} exec {:?} \"$@\"\n", stub.join("python"))).unwrap();
        std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o700)).unwrap();
        std::fs::write(directory.path().join("config.json"), config_of(model)).unwrap();
        let mut write = Command::new(&program);
        assert!(write.arg(equipment().join("sparse_model.py")).arg(directory.path()).status().unwrap().success());
        let opened = std::fs::File::open(&file).unwrap();
        let weights_len_bytes = opened.metadata().unwrap().len();
        let len = usize::try_from(weights_len_bytes).unwrap();
        // SAFETY: the file does not change, and stays mapped until the test's process ends.
        let bytes = unsafe {
            let start = libc::mmap(std::ptr::null_mut(), len, libc::PROT_READ, libc::MAP_SHARED, opened.as_raw_fd(), 0);
            assert_ne!(start, libc::MAP_FAILED);
            std::slice::from_raw_parts(start.cast(), len)
        };
        let weights =
            NamedFiles::from([("model.safetensors".into(), Arc::new(SparseFile(file, bytes)) as Arc<dyn FileBytes>)]);
        let python = Python::new(program, &stub.join("engine")).unwrap().knowing(&[gpu(gb)]);
        drop(
            tracing_subscriber::fmt()
                .with_env_filter(std::env::var("STARLING_LOG").unwrap_or("info".into()))
                .try_init(),
        );
        Self { directory, python, config: config_of(model), weights, weights_len_bytes }
    }

    /// Those since the last call.
    fn events(&self) -> Vec<Event> {
        let log = self.directory.path().join("log");
        let lines = std::fs::read_to_string(&log).unwrap();
        std::fs::remove_file(log).unwrap();
        lines.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}
