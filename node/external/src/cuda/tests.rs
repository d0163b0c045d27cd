//! A process loads one driver for good, so each case runs in a process of its own, against a stub of `libcuda`.

use super::*;
use crate::{SetupError, pinned_gpus};
use std::process::Command;

/// In the process of a case: the directory that stands for WSL2's.
const CHILD: &str = "STARLING_TEST_WSL_LIBRARIES";

#[derive(Clone, Copy)]
struct Stub {
    version: u32,
    gpus: u32,
    init: CUresult,
    retain: CUresult,
    /// Whether it is only in WSL2's directory, of which the loader does not know.
    is_wsl: bool,
}

const TWO_GPUS: Stub =
    Stub { version: 13_010, gpus: 2, init: CUresult::CUDA_SUCCESS, retain: CUresult::CUDA_SUCCESS, is_wsl: false };

/// Runs the calling test again in a child, where `expect` gets what is found with `stub`.
fn with(stub: Option<Stub>, expect: impl FnOnce(Result<Driver, CudaError>)) {
    if let Ok(directory) = std::env::var(CHILD) {
        return expect(Driver::query(&directory, true));
    }
    if stub.is_none_or(|stub| stub.is_wsl) && load("/nowhere") != Err(CudaError::NoLibrary) {
        return starling_fixtures::skip("this machine has NVIDIA's driver");
    }
    let directory = tempfile::tempdir().unwrap();
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.args(["--exact", std::thread::current().name().unwrap()]).env(CHILD, directory.path());
    if let Some(Stub { version, gpus, init, retain, is_wsl }) = stub {
        let values = [("VERSION", version), ("GPUS", gpus), ("INIT", init as u32), ("RETAIN", retain as u32)];
        std::fs::write(directory.path().join("stub.c"), include_str!("stub.c")).unwrap();
        let mut cc = Command::new("cc");
        cc.args(["-shared", "-fPIC", "-Wl,-soname,libcuda.so.1", "-o", "libcuda.so.1", "stub.c"]);
        cc.args(values.map(|(name, value)| format!("-D{name}={value}"))).current_dir(directory.path());
        assert!(cc.status().unwrap().success());
        if !is_wsl {
            std::os::unix::fs::symlink("libcuda.so.1", directory.path().join("libcuda.so")).unwrap();
            child.env("LD_LIBRARY_PATH", directory.path());
        }
    }
    let output = child.output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && printed.contains(" 1 passed"), "{}: {printed}", output.status);
}

fn contexts_left() -> i32 {
    // SAFETY: the stub is loaded, and has this function with this signature.
    unsafe {
        let stub = libc::dlopen(c"libcuda.so.1".as_ptr(), libc::RTLD_LAZY);
        let function = libc::dlsym(stub, c"contexts_left".as_ptr());
        std::mem::transmute::<*mut libc::c_void, extern "C" fn() -> i32>(function)()
    }
}

#[test]
fn a_machine_without_the_library_has_no_gpu() {
    with(None, |found| assert_eq!(found, Err(CudaError::NoLibrary)));
}

#[test]
fn a_driver_without_a_gpu_says_so() {
    let stub = Stub { init: CUresult::CUDA_ERROR_NO_DEVICE, ..TWO_GPUS };
    with(Some(stub), |found| assert_eq!(found, Err(CudaError::NoGpu)));
}

#[test]
fn a_driver_that_fails_is_not_taken_for_a_missing_one() {
    with(Some(Stub { init: CUresult::CUDA_ERROR_SYSTEM_DRIVER_MISMATCH, ..TWO_GPUS }), |found| {
        let error = found.unwrap_err();
        assert!(!error.is_absence() && error.to_string().contains("cuInit returned CUDA_ERROR_SYSTEM_DRIVER_MISMATCH"));
    });
}

#[test]
fn a_library_that_lacks_a_function_is_an_error_and_no_panic() {
    with(Some(Stub { version: 10_020, ..TWO_GPUS }), |found| {
        assert_eq!(found, Err(CudaError::LacksFunction("cuDevicePrimaryCtxRelease_v2".into())));
    });
}

#[test]
fn an_old_driver_is_named_with_the_version_that_helps() {
    with(Some(Stub { version: 12_040, ..TWO_GPUS }), |found| {
        let error = pinned_gpus(&found).unwrap_err();
        assert!(matches!(error, SetupError::OldDriver { .. }));
        assert!(["CUDA 12.4", "CUDA 13.0", "580"].iter().all(|part| error.to_string().contains(part)), "{error}");
    });
}

#[test]
fn two_gpus_are_measured_and_no_context_is_left() {
    with(Some(TWO_GPUS), |found| {
        let gpu = |index, compute_capability, gib: u64| Gpu {
            index,
            name: format!("Stub {index}"),
            uuid: Some("GPU-0#1#2#3#-4#5#-6#7#-8#9#-a#b#c#d#e#f#".replace('#', &index.to_string())),
            compute_capability,
            total_bytes: gib << 30,
            free_bytes: (gib - 1) << 30,
        };
        let gpus = vec![gpu(0, (8, 9), 24), gpu(1, (9, 0), 80)];
        assert_eq!(pinned_gpus(&found).unwrap(), gpus);
        assert_eq!(found, Ok(Driver { cuda: CudaVersion { major: 13, minor: 1 }, gpus }));
        assert_eq!(contexts_left(), 0);
    });
}

#[test]
fn a_gpu_without_room_for_a_context_has_no_free_memory() {
    with(Some(Stub { retain: CUresult::CUDA_ERROR_OUT_OF_MEMORY, ..TWO_GPUS }), |found| {
        assert_eq!((found.unwrap().gpus[0].free_bytes, contexts_left()), (0, 0));
    });
}

#[test]
fn the_library_of_wsl2_is_found_where_the_loader_does_not_look() {
    with(Some(Stub { is_wsl: true, gpus: 1, ..TWO_GPUS }), |found| assert_eq!(found.unwrap().gpus.len(), 1));
}
