//! The C runtime that downloaded libraries need, and why a system may refuse to load them.

use crate::Os;

/// The version of glibc; `None` on systems with another C library.
#[must_use]
pub fn glibc_version() -> Option<(u32, u32)> {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        // SAFETY: the function returns a static C string.
        let version = unsafe { std::ffi::CStr::from_ptr(libc::gnu_get_libc_version()) };
        let mut numbers = version.to_str().ok()?.split('.').map_while(|number| number.parse().ok());
        numbers.next().zip(numbers.next())
    }
    #[cfg(not(all(target_os = "linux", target_env = "gnu")))]
    None
}

/// Whether this is a Windows without Microsoft's Visual C++ runtime.
#[must_use]
pub fn lacks_visual_cpp() -> bool {
    let system = std::path::PathBuf::from(std::env::var_os("SystemRoot").unwrap_or_default()).join("System32");
    cfg!(windows) && !["msvcp140.dll", "vcruntime140_1.dll"].iter().all(|file| system.join(file).exists())
}

/// What usually helps on `os` if a downloaded library does not load or crashes at once.
#[must_use]
pub fn remedy(os: Os) -> &'static str {
    match os {
        Os::Linux => "on Debian and Ubuntu, install libgomp1 and libvulkan1",
        Os::MacOs => "if a browser has downloaded the files, run `xattr -dr com.apple.quarantine` on their directory",
        Os::Windows => {
            "install the newest Visual C++ runtime with `winget install Microsoft.VCRedist.2015+.x64`; error 4551 means \
             that Smart App Control blocks unsigned files"
        }
    }
}
