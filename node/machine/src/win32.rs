//! The Win32 calls that several modules share.

use std::ffi::OsStr;
use std::io;
use std::os::windows::ffi::OsStrExt;
use std::os::windows::io::{AsHandle, AsRawHandle, FromRawHandle, OwnedHandle};
use std::ptr::{null, null_mut};
use std::time::Duration;
use windows_sys::Win32::Foundation::{HANDLE, INVALID_HANDLE_VALUE};
use windows_sys::Win32::System::JobObjects::*;
use windows_sys::Win32::System::Pipes::PeekNamedPipe;
use windows_sys::Win32::System::Threading::GetCurrentProcess;

pub(crate) fn succeeded(result: i32) -> io::Result<()> {
    if result == 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// # Safety
/// `handle` is the result of a call that opens one, and has no other owner.
pub(crate) unsafe fn owned(handle: HANDLE) -> io::Result<OwnedHandle> {
    succeeded(i32::from(!handle.is_null() && handle != INVALID_HANDLE_VALUE))?;
    // SAFETY: this function's contract.
    Ok(unsafe { OwnedHandle::from_raw_handle(handle) })
}

/// UTF-16 with a terminating zero.
pub(crate) fn wide(text: impl AsRef<OsStr>) -> Vec<u16> {
    text.as_ref().encode_wide().chain([0]).collect()
}

pub(crate) fn size<T: ?Sized>(value: &T) -> u32 {
    u32::try_from(size_of_val(value)).unwrap_or(u32::MAX)
}

/// Whether a read would block, because the handle is an open pipe without data.
pub(crate) fn is_empty_pipe(pipe: &impl AsHandle) -> bool {
    let (handle, mut available) = (pipe.as_handle().as_raw_handle(), 0);
    // SAFETY: the handle is open, and only `available` is written.
    let peeked = unsafe { PeekNamedPipe(handle, null_mut(), 0, null_mut(), &raw mut available, null_mut()) };
    peeked != 0 && available == 0
}

/// A job object. Its processes and all that they start are killed when its handle closes, as it does when we die.
#[derive(Debug)]
pub(crate) struct Job(OwnedHandle);

impl Job {
    pub(crate) fn new(process_memory_bytes: Option<usize>) -> io::Result<Self> {
        let mut limits = JOBOBJECT_EXTENDED_LIMIT_INFORMATION::default();
        // A process that crashes would otherwise wait for somebody to close a dialog.
        limits.BasicLimitInformation.LimitFlags =
            JOB_OBJECT_LIMIT_KILL_ON_JOB_CLOSE | JOB_OBJECT_LIMIT_DIE_ON_UNHANDLED_EXCEPTION;
        if let Some(bytes) = process_memory_bytes {
            limits.BasicLimitInformation.LimitFlags |= JOB_OBJECT_LIMIT_PROCESS_MEMORY;
            limits.ProcessMemoryLimit = bytes;
        }
        // SAFETY: the handle is new, and `limits` is the structure of its class.
        unsafe {
            let (job, class) = (owned(CreateJobObjectW(null(), null()))?, JobObjectExtendedLimitInformation);
            succeeded(SetInformationJobObject(job.as_raw_handle(), class, (&raw const limits).cast(), size(&limits)))?;
            Ok(Self(job))
        }
    }

    pub(crate) fn assign(&self, process: &impl AsHandle) -> io::Result<()> {
        // SAFETY: both handles are open.
        succeeded(unsafe { AssignProcessToJobObject(self.0.as_raw_handle(), process.as_handle().as_raw_handle()) })
    }

    /// Puts this process into the job, whose handle then stays open until the process ends.
    pub(crate) fn enter(self) -> io::Result<()> {
        let job = std::mem::ManuallyDrop::new(self.0);
        // SAFETY: both handles are valid.
        succeeded(unsafe { AssignProcessToJobObject(job.as_raw_handle(), GetCurrentProcess()) })
    }

    pub(crate) fn kill(&self) {
        // SAFETY: the handle is open.
        unsafe { TerminateJobObject(self.0.as_raw_handle(), 1) };
    }

    /// Leaves `to` as it is if the call fails. It must consist of integers.
    fn query<T: Copy>(&self, class: JOBOBJECTINFOCLASS, to: &mut [T]) {
        // SAFETY: the call writes at most the given size.
        unsafe {
            QueryInformationJobObject(self.0.as_raw_handle(), class, to.as_mut_ptr().cast(), size(to), null_mut())
        };
    }

    /// The number of running processes, and the CPU time of all that ever ran.
    pub(crate) fn accounting(&self) -> (u32, Duration) {
        let mut sums = [JOBOBJECT_BASIC_ACCOUNTING_INFORMATION::default()];
        self.query(JobObjectBasicAccountingInformation, &mut sums);
        let ticks = sums[0].TotalUserTime + sums[0].TotalKernelTime;
        (sums[0].ActiveProcesses, Duration::from_micros(ticks.unsigned_abs() / 10))
    }

    pub(crate) fn process_ids(&self) -> Vec<u32> {
        // The first word holds two counts. Further processes may start between the calls.
        let mut list = vec![0_usize; self.accounting().0 as usize + 64];
        self.query(JobObjectBasicProcessIdList, &mut list);
        list[1..].iter().filter_map(|id| u32::try_from(*id).ok().filter(|id| *id != 0)).collect()
    }
}
