//! Keeps the machine from going to sleep by itself. The display may still turn off.

use std::io;

/// Whether a request also prevents sleep that the user asks for. On Linux the weaker request, for `idle`, would make
/// the machine look busy to our own idle sensor.
pub const BLOCKS_SLEEP_BY_HAND: bool = cfg!(target_os = "linux");

/// A power request, which ends when it is dropped or the process dies.
#[derive(Debug)]
pub struct StayAwake {
    #[cfg(unix)]
    holder: std::process::Child,
    #[cfg(windows)]
    _release: std::sync::mpsc::Sender<()>,
}

#[cfg(unix)]
impl StayAwake {
    /// # Errors
    /// If the system has no power management that could be asked.
    pub fn request() -> io::Result<Self> {
        // `cat` ends with its input, and so with this process.
        if cfg!(target_os = "macos") {
            return Self::held_by(&["caffeinate", "-i", "cat"]);
        }
        std::fs::metadata("/run/systemd/seats")?;
        Self::held_by(&["systemd-inhibit", "--what=sleep", "--who=Starling", "--why=A training job is running", "cat"])
    }

    /// A request to KDE's power management, which does not tell logind when the user is idle. It prevents only the sleep
    /// that idleness causes.
    ///
    /// # Errors
    /// If KDE is not installed.
    pub fn request_of_desktop() -> io::Result<Self> {
        let program = crate::programs::in_path("kde-inhibit").ok_or(io::ErrorKind::NotFound)?;
        // The program does not pass its input on, so `cat` opens that itself.
        Self::held_by(&["sh", "-c", r#"exec "$0" --power cat /proc/$$/fd/0"#, &program.to_string_lossy()])
    }

    fn held_by(words: &[&str]) -> io::Result<Self> {
        use std::process::{Command, Stdio};
        let mut command = Command::new(words[0]);
        // systemd's programs would report their own errors to the manager of this node's service.
        command.env_remove("NOTIFY_SOCKET");
        command.args(&words[1..]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self { holder: command.spawn()? })
    }

    /// False once the system has refused the request.
    pub fn is_held(&mut self) -> bool {
        matches!(self.holder.try_wait(), Ok(None))
    }
}

#[cfg(unix)]
impl Drop for StayAwake {
    fn drop(&mut self) {
        let _ended = self.holder.kill().and_then(|()| self.holder.wait());
    }
}

#[cfg(windows)]
impl StayAwake {
    /// # Errors
    /// If Windows refuses the request.
    pub fn request() -> io::Result<Self> {
        use std::sync::mpsc::channel;
        use windows_sys::Win32::System::Power::{ES_CONTINUOUS, ES_SYSTEM_REQUIRED, SetThreadExecutionState};
        let (release, released) = channel();
        let (reply, replied) = channel();
        // The request belongs to a thread, and ends with it.
        std::thread::Builder::new().name("stay-awake".into()).spawn(move || {
            // SAFETY: the call takes only flags.
            let previous = unsafe { SetThreadExecutionState(ES_CONTINUOUS | ES_SYSTEM_REQUIRED) };
            let _unread = reply.send(previous != 0);
            let _dropped = released.recv();
        })?;
        match replied.recv() {
            Ok(true) => Ok(Self { _release: release }),
            _ => Err(io::Error::other("Windows refused the power request")),
        }
    }

    /// # Errors
    /// Always, as the desktop of Windows follows [`Self::request`].
    pub fn request_of_desktop() -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Always true, as Windows refuses a request at once or never.
    pub fn is_held(&mut self) -> bool {
        true
    }
}
