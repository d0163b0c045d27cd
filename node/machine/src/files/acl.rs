//! Access control lists of Windows, in their text form SDDL.

use crate::win32::{owned, size, succeeded, wide};
use std::fs::File;
use std::io;
use std::os::windows::io::AsRawHandle;
use std::ptr::null_mut;
use windows_sys::Win32::Foundation::{ERROR_INVALID_FUNCTION, ERROR_NOT_SUPPORTED, LocalFree};
use windows_sys::Win32::Security::Authorization::*;
use windows_sys::Win32::Security::*;
use windows_sys::Win32::System::Threading::{GetCurrentProcess, OpenProcessToken};

/// Replaces the file's list, inherited entries included, with one for this user and the system.
pub(super) fn restrict_to_user(file: &File) -> io::Result<()> {
    let (text, mut descriptor) = (wide(format!("D:P(A;OICI;FA;;;{})(A;OICI;FA;;;SY)", user()?)), null_mut());
    // SAFETY: the text ends with a zero, and the descriptor is freed after its use.
    let result = unsafe {
        let parse = ConvertStringSecurityDescriptorToSecurityDescriptorW;
        succeeded(parse(text.as_ptr(), SDDL_REVISION_1, &raw mut descriptor, null_mut()))?;
        let result = succeeded(SetKernelObjectSecurity(file.as_raw_handle(), DACL_SECURITY_INFORMATION, descriptor));
        LocalFree(descriptor);
        result
    };
    match result.as_ref().map_err(|error| error.raw_os_error().map(i32::cast_unsigned)) {
        // FAT has no such lists.
        Err(Some(ERROR_INVALID_FUNCTION | ERROR_NOT_SUPPORTED)) => Ok(()),
        _ => result,
    }
}

/// Whether the file has no list, or an entry for everyone, or for all authenticated, built-in or interactive users.
pub(super) fn admits_all_users(file: &File) -> io::Result<bool> {
    // A list has at most 64 KiB.
    let (mut buffer, mut needed, mut text) = (vec![0_u64; 9 << 10], 0, null_mut());
    let (len, descriptor, part) = (size(&buffer[..]), buffer.as_mut_ptr().cast(), DACL_SECURITY_INFORMATION);
    // SAFETY: the first call writes a descriptor of at most `len` bytes, and the second allocates the text.
    let text = unsafe {
        succeeded(GetKernelObjectSecurity(file.as_raw_handle(), part, descriptor, len, &raw mut needed))?;
        let print = ConvertSecurityDescriptorToStringSecurityDescriptorW;
        succeeded(print(descriptor, SDDL_REVISION_1, part, &raw mut text, null_mut()))?;
        take_text(text)
    };
    let mut allowed = text.split(['(', ')']).filter_map(|entry| entry.strip_prefix("A;")?.rsplit(';').next());
    Ok(text.contains("NO_ACCESS_CONTROL") || allowed.any(|group| ["WD", "AU", "BU", "IU"].contains(&group)))
}

/// The SID of this process's user.
fn user() -> io::Result<String> {
    // A SID has at most 68 bytes, and follows the structure that points to it.
    let (mut token, mut user, mut needed, mut text) = (null_mut(), [TOKEN_USER::default(); 8], 0, null_mut());
    let len = size(&user);
    // SAFETY: the token is new, at most `len` bytes are written, and the last call allocates the text.
    unsafe {
        succeeded(OpenProcessToken(GetCurrentProcess(), TOKEN_QUERY, &raw mut token))?;
        let token = owned(token)?;
        succeeded(GetTokenInformation(
            token.as_raw_handle(),
            TokenUser,
            user.as_mut_ptr().cast(),
            len,
            &raw mut needed,
        ))?;
        succeeded(ConvertSidToStringSidW(user[0].User.Sid, &raw mut text))?;
        Ok(take_text(text))
    }
}

/// # Safety
/// The system has allocated `text`, which ends with a zero and is not used again.
unsafe fn take_text(text: *mut u16) -> String {
    // SAFETY: this function's contract.
    unsafe {
        let units: Vec<u16> = (0..).map(|index| *text.add(index)).take_while(|unit| *unit != 0).collect();
        LocalFree(text.cast());
        String::from_utf16_lossy(&units)
    }
}
