//! Children as job objects. The public types are documented in `unix.rs`.

use super::{FileLimits, POLL};
use crate::Capability;
use crate::processes::{self, ProcessTable, Usage};
use crate::win32::{Job, is_empty_pipe, owned, size, succeeded};
use parking_lot::Mutex;
use std::io::{self, ErrorKind, Read};
use std::os::windows::io::{AsHandle, AsRawHandle, OwnedHandle};
use std::os::windows::process::{CommandExt, ExitStatusExt};
use std::process::{Child, ChildStderr, Command, ExitStatus};
use std::sync::{Arc, Once};
use windows_sys::Win32::Foundation::WAIT_OBJECT_0;
use windows_sys::Win32::System::Diagnostics::ToolHelp::*;
use windows_sys::Win32::System::Threading::*;

#[derive(Clone, Debug)]
pub struct Guard(());

impl Guard {
    /// The node's own job covers a child from its creation until it has a job of its own.
    #[must_use]
    pub fn start() -> Self {
        static ENTERED: Once = Once::new();
        ENTERED.call_once(|| {
            if let Err(err) = Job::new(None).and_then(Job::enter) {
                tracing::warn!(%err, "no job object: a child that is just starting may outlive a killed node");
            }
        });
        Self(())
    }
}

pub(super) fn spawn(command: &mut Command, _: &Guard, limits: Option<FileLimits>) -> io::Result<(Child, Tree)> {
    if limits.unwrap_or_default() != FileLimits::default() {
        Capability::FileLimits.check()?;
    }
    let job = Job::new(None)?;
    // While it is suspended it starts nothing outside of the job. With a hidden console it misses the node's Ctrl-C.
    let mut child = command.creation_flags(CREATE_SUSPENDED | CREATE_NO_WINDOW).spawn()?;
    job.assign(&child).and_then(|()| resume(child.id())).inspect_err(|_| drop(child.kill()))?;
    Ok((child, Tree(Arc::new(job))))
}

/// The standard library does not give out the handle of a child's first thread.
fn resume(pid: u32) -> io::Result<()> {
    let mut entry = THREADENTRY32::default();
    entry.dwSize = size(&entry);
    // SAFETY: the handles are new, and `entry` states its size.
    unsafe {
        let threads = owned(CreateToolhelp32Snapshot(TH32CS_SNAPTHREAD, 0))?;
        succeeded(Thread32First(threads.as_raw_handle(), &raw mut entry))?;
        while entry.th32OwnerProcessID != pid {
            succeeded(Thread32Next(threads.as_raw_handle(), &raw mut entry))?;
        }
        let thread = owned(OpenThread(THREAD_SUSPEND_RESUME, 0, entry.th32ThreadID))?;
        succeeded(i32::from(ResumeThread(thread.as_raw_handle()) != u32::MAX))
    }
}

#[derive(Debug)]
pub(super) struct Tree(Arc<Job>);

impl Tree {
    pub(super) fn root(&self) -> Arc<Job> {
        self.0.clone()
    }

    pub(super) fn kill(&self) {
        self.0.kill();
    }

    pub(super) fn terminate(&self, _spares_root: bool) {
        self.kill();
    }
}

pub(super) fn usage(job: &Job, _: &ProcessTable) -> Usage {
    let (processes, cpu_time) = job.accounting();
    let memory_len_bytes = job.process_ids().into_iter().map(processes::memory_len_bytes).sum();
    Usage { processes: processes.into(), memory_len_bytes, cpu_time }
}

pub(super) fn exit_status(process: &impl AsHandle) -> Option<ExitStatus> {
    let (handle, mut code) = (process.as_handle().as_raw_handle(), 0);
    // SAFETY: the handle is open, and only `code` is written.
    let has_ended =
        unsafe { WaitForSingleObject(handle, 0) == WAIT_OBJECT_0 && GetExitCodeProcess(handle, &raw mut code) != 0 };
    has_ended.then(|| ExitStatus::from_raw(code))
}

#[must_use]
pub fn describe(status: ExitStatus) -> String {
    match status.code().unwrap_or_default() {
        // A crash, which Microsoft documents by this form of its number.
        code @ ..0 => format!("exit code {code:#X}"),
        code => format!("exit code {code}"),
    }
}

#[derive(Debug)]
pub struct ExitWatch(OwnedHandle);

impl ExitWatch {
    pub(super) fn new(child: &Child) -> io::Result<Self> {
        child.as_handle().try_clone_to_owned().map(Self)
    }

    pub async fn ended(&self) {
        while !self.has_ended() {
            tokio::time::sleep(POLL).await;
        }
    }

    #[must_use]
    pub fn has_ended(&self) -> bool {
        exit_status(&self.0).is_some()
    }
}

#[derive(Debug)]
pub struct ErrorPipe(Mutex<ChildStderr>);

#[expect(clippy::missing_errors_doc, reason = "as on Unix")]
impl ErrorPipe {
    pub fn new(pipe: ChildStderr) -> io::Result<Self> {
        Ok(Self(Mutex::new(pipe)))
    }

    pub async fn when_readable<T>(&self, mut read: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        loop {
            match read() {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return result,
            }
            tokio::time::sleep(POLL).await;
        }
    }
}

impl Read for &ErrorPipe {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut pipe = self.0.lock();
        if is_empty_pipe(&*pipe) { Err(ErrorKind::WouldBlock.into()) } else { pipe.read(buffer) }
    }
}
