//! NVIDIA's driver and its GPUs.

#[cfg(test)]
mod tests;

use cudarc::driver::sys::{self, CUdevice, CUdevice_attribute, CUresult};
use starling_compute::memory::Bytes;
use std::ffi::CStr;
use std::fmt;

/// WSL2 mounts the libraries of the Windows driver here. Some distributions do not tell their loader about it.
pub(crate) const WSL_LIBRARIES: &str = "/usr/lib/wsl/lib";

/// All functions that this module calls. cudarc panics on one that the library lacks, so they are looked up first.
const FUNCTIONS: [&CStr; 13] = [
    c"cuDriverGetVersion",
    c"cuInit",
    c"cuDeviceGetCount",
    c"cuDeviceGet",
    c"cuDeviceGetName",
    c"cuDeviceGetAttribute",
    c"cuDeviceGetUuid_v2",
    c"cuDeviceTotalMem_v2",
    c"cuDevicePrimaryCtxRetain",
    c"cuDevicePrimaryCtxRelease_v2",
    c"cuCtxPushCurrent_v2",
    c"cuCtxPopCurrent_v2",
    c"cuMemGetInfo_v2",
];

/// An NVIDIA GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gpu {
    /// Its number among those that this process sees.
    pub index: u32,
    pub name: String,
    /// Such as `GPU-8932f937-d72c-4106-c12f-20bd9faed9f6`; `None` for a GPU that is only described.
    pub uuid: Option<String>,
    /// Major and minor.
    pub compute_capability: (u16, u16),
    pub total_bytes: u64,
    /// 0 if it has no room even for a CUDA context, or another process has it in exclusive mode.
    pub free_bytes: u64,
}

/// A version of CUDA.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Deserialize)]
pub struct CudaVersion {
    pub major: u32,
    pub minor: u32,
}

/// NVIDIA's driver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Driver {
    /// The newest CUDA that it supports.
    pub cuda: CudaVersion,
    /// At least one.
    pub gpus: Vec<Gpu>,
}

/// Why no NVIDIA GPU was found.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CudaError {
    #[error(
        "no NVIDIA GPU was found, as the driver's library libcuda.so.1 is missing; install NVIDIA's driver (for WSL2, \
         on Windows), and start a container with `--gpus all`"
    )]
    NoLibrary,
    #[error("NVIDIA's driver finds no GPU; check `nvidia-smi` and CUDA_VISIBLE_DEVICES")]
    NoGpu,
    #[error("NVIDIA's driver is too old, as its library lacks {0}; update it to version 580 or later")]
    LacksFunction(String),
    #[error(
        "NVIDIA's driver does not work: {call} returned {result:?}; check `nvidia-smi`, and reboot after an update"
    )]
    Call { call: &'static str, result: CUresult },
}

impl CudaError {
    /// Whether the machine seems to have no NVIDIA GPU, as opposed to one that does not work.
    #[must_use]
    pub fn is_absence(&self) -> bool {
        matches!(self, Self::NoLibrary | Self::NoGpu)
    }
}

impl Driver {
    /// The driver, with the memory that is free on each GPU. Measuring that takes a CUDA context, which holds some
    /// hundred MiB for a moment. Blocks.
    ///
    /// # Errors
    /// [`CudaError`].
    pub fn find() -> Result<Self, CudaError> {
        Self::query(WSL_LIBRARIES, true)
    }

    /// As [`Self::find`], but all memory counts as free and none is taken: for GPUs on which engines already run.
    ///
    /// # Errors
    /// [`CudaError`].
    pub fn list() -> Result<Self, CudaError> {
        Self::query(WSL_LIBRARIES, false)
    }

    fn query(wsl_libraries: &str, measures: bool) -> Result<Self, CudaError> {
        load(wsl_libraries)?;
        let (mut version, mut count) = (0, 0);
        // SAFETY: the library has these functions, and the pointers are valid during the calls.
        unsafe {
            check("cuDriverGetVersion", sys::cuDriverGetVersion(&raw mut version))?;
            check("cuInit", sys::cuInit(0))?;
            check("cuDeviceGetCount", sys::cuDeviceGetCount(&raw mut count))?;
        }
        if count <= 0 {
            return Err(CudaError::NoGpu);
        }
        let version = version.unsigned_abs();
        Ok(Self {
            cuda: CudaVersion { major: version / 1000, minor: version % 1000 / 10 },
            gpus: (0..count).map(|index| gpu(index, measures)).collect::<Result<_, _>>()?,
        })
    }
}

/// Loads the library for good, by the names that cudarc tries and in their order. Once it is loaded from WSL2's
/// directory, the loader finds it by its name too.
fn load(wsl_libraries: &str) -> Result<(), CudaError> {
    let names = ["libcuda.so".into(), "libcuda.so.1".into(), format!("{wsl_libraries}/libcuda.so.1")];
    // SAFETY: the driver's initializers may run on any thread.
    let library = names.into_iter().find_map(|name: String| unsafe { libloading::Library::new(name) }.ok());
    let library = std::mem::ManuallyDrop::new(library.ok_or(CudaError::NoLibrary)?);
    // SAFETY: the symbols are not called.
    let lacking = FUNCTIONS.into_iter().find(|name| unsafe { library.get::<extern "C" fn()>(*name) }.is_err());
    lacking.map_or(Ok(()), |name| Err(CudaError::LacksFunction(name.to_string_lossy().into_owned())))
}

fn check(call: &'static str, result: CUresult) -> Result<(), CudaError> {
    match result {
        CUresult::CUDA_SUCCESS => Ok(()),
        CUresult::CUDA_ERROR_NO_DEVICE => Err(CudaError::NoGpu),
        _ => Err(CudaError::Call { call, result }),
    }
}

fn gpu(index: i32, measures: bool) -> Result<Gpu, CudaError> {
    let (mut device, mut name, mut total_bytes) = (0, [0_u8; 256], 0);
    // SAFETY: the pointers are valid during the calls, and `name` has more than 255 bytes.
    unsafe {
        check("cuDeviceGet", sys::cuDeviceGet(&raw mut device, index))?;
        check("cuDeviceGetName", sys::cuDeviceGetName(name.as_mut_ptr().cast(), 255, device))?;
        check("cuDeviceTotalMem", sys::cuDeviceTotalMem_v2(&raw mut total_bytes, device))?;
    }
    let mut uuid = sys::CUuuid { bytes: [0; 16] };
    // SAFETY: the pointer is valid during the call.
    check("cuDeviceGetUuid", unsafe { sys::cuDeviceGetUuid_v2(&raw mut uuid, device) })?;
    let hex = format!("{:032x}", u128::from_be_bytes(bytemuck::cast(uuid.bytes)));
    let attribute = |attribute| {
        let mut value = 0;
        // SAFETY: the pointer is valid during the call.
        check("cuDeviceGetAttribute", unsafe { sys::cuDeviceGetAttribute(&raw mut value, attribute, device) })?;
        Ok(u16::try_from(value).unwrap_or_default())
    };
    Ok(Gpu {
        index: index.unsigned_abs(),
        name: CStr::from_bytes_until_nul(&name).unwrap_or_default().to_string_lossy().into_owned(),
        uuid: Some(["GPU", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")),
        compute_capability: (
            attribute(CUdevice_attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR)?,
            attribute(CUdevice_attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR)?,
        ),
        total_bytes: total_bytes as u64,
        free_bytes: if measures { free_bytes(device)? } else { total_bytes as u64 },
    })
}

/// The driver destroys the context, and frees its memory, when its last user releases it.
fn free_bytes(device: CUdevice) -> Result<u64, CudaError> {
    let (mut context, mut free, mut total) = (std::ptr::null_mut(), 0, 0);
    // SAFETY: the pointers are valid during the calls, and the context is used only while it is retained.
    unsafe {
        match sys::cuDevicePrimaryCtxRetain(&raw mut context, device) {
            CUresult::CUDA_ERROR_OUT_OF_MEMORY => return Ok(0),
            // CUDA_ERROR_DEVICE_UNAVAILABLE, which the bindings of old toolkits do not name.
            result if result as u32 == 46 => return Ok(0),
            result => check("cuDevicePrimaryCtxRetain", result)?,
        }
        let measured = check("cuCtxPushCurrent", sys::cuCtxPushCurrent_v2(context)).and_then(|()| {
            let measured = check("cuMemGetInfo", sys::cuMemGetInfo_v2(&raw mut free, &raw mut total));
            measured.and(check("cuCtxPopCurrent", sys::cuCtxPopCurrent_v2(&raw mut context)))
        });
        measured.and(check("cuDevicePrimaryCtxRelease", sys::cuDevicePrimaryCtxRelease_v2(device)))?;
    }
    Ok(free as u64)
}

impl fmt::Display for Gpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { index, name, compute_capability: (major, minor), total_bytes, .. } = self;
        write!(f, "GPU {index} ({name}, {}, compute capability {major}.{minor})", Bytes(*total_bytes))
    }
}

impl fmt::Display for CudaVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "CUDA {}.{}", self.major, self.minor)
    }
}
