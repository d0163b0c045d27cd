//! The requests to stop that a process gets, and what it tells its service manager.

use std::future::poll_fn;
use std::io::{self, Read};
use std::task::Poll;
#[cfg(unix)]
use tokio::signal::unix::{Signal, SignalKind, signal};
#[cfg(windows)]
use tokio::signal::windows::*;

/// SIGTERM and SIGINT; on Windows Ctrl-C, Ctrl-Break, the closing of the console and the shutdown. They count from the
/// creation of this value: a container's first process, which no signal ends by itself, misses none while it starts.
#[derive(Debug)]
pub struct Signals(#[cfg(unix)] Vec<Signal>, #[cfg(windows)] (CtrlC, CtrlBreak, CtrlClose, CtrlShutdown));

#[expect(clippy::missing_errors_doc, reason = "the system's error")]
impl Signals {
    pub fn new() -> io::Result<Self> {
        Ok(Self(cfg_select! {
            unix => vec![signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?],
            windows => (ctrl_c()?, ctrl_break()?, ctrl_close()?, ctrl_shutdown()?),
        }))
    }

    /// With SIGHUP, for a command that must restore its terminal.
    pub fn with_hangup() -> io::Result<Self> {
        cfg_select! {
            unix => Ok(Self(Self::new()?.0.into_iter().chain([signal(SignalKind::hangup())?]).collect())),
            windows => Self::new(),
        }
    }

    /// Returns at the next signal. Cancel-safe.
    pub async fn next(&mut self) {
        let all = &mut self.0;
        poll_fn(|cx| {
            #[cfg(unix)]
            let has_come = all.iter_mut().any(|signal| signal.poll_recv(cx).is_ready());
            #[cfg(windows)]
            let has_come = [all.0.poll_recv(cx), all.1.poll_recv(cx), all.2.poll_recv(cx), all.3.poll_recv(cx)]
                .iter()
                .any(Poll::is_ready);
            if has_come { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }
}

/// Returns at the end of standard input, whose content is discarded.
pub async fn stdin_closed() {
    let (open, closed) = tokio::sync::oneshot::channel::<()>();
    // A read in tokio's blocking pool would hold up the runtime's end.
    std::thread::spawn(move || {
        loop {
            // A read that waits would block every library that looks at the standard handles while it loads.
            #[cfg(windows)]
            while crate::win32::is_empty_pipe(&io::stdin()) {
                std::thread::sleep(std::time::Duration::from_millis(50));
            }
            if !matches!(
                io::stdin().read(&mut [0; 8192]).map_err(|e| e.kind()),
                Ok(1..) | Err(io::ErrorKind::Interrupted)
            ) {
                return drop(open);
            }
        }
    });
    let _dropped = closed.await;
}

#[derive(Clone, Copy, Debug)]
pub enum ServiceState<'a> {
    Ready,
    Stopping,
    Status(&'a str),
}

/// Tells systemd, if it has started this process.
pub fn notify(state: ServiceState<'_>) {
    #[cfg(unix)]
    if let Err(error) = sd_notify::notify(&[match state {
        ServiceState::Ready => sd_notify::NotifyState::Ready,
        ServiceState::Stopping => sd_notify::NotifyState::Stopping,
        ServiceState::Status(text) => sd_notify::NotifyState::Status(text),
    }]) {
        tracing::warn!(%error, "the service manager could not be notified");
    }
    #[cfg(windows)]
    let _ = state;
}
