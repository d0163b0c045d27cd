//! A child's standard input and output as one stream whose reads and writes have time limits.

use std::io::{self, Read, Write};
use std::process::Command;
use std::time::Duration;

/// A read or write that exceeds its limit fails with `WouldBlock`, and may be repeated.
#[derive(Debug)]
pub struct Channel(sys::Stream);

impl Channel {
    /// Sets the standard input and output of `command`. Drop that after spawning it: its copy of the child's side would
    /// hide that the child has ended.
    ///
    /// # Errors
    /// The system's error.
    pub fn attach(command: &mut Command, read_limit: Duration, write_limit: Duration) -> io::Result<Self> {
        let mut channel = Self(sys::attach(command, write_limit)?);
        channel.set_read_limit(read_limit)?;
        Ok(channel)
    }

    /// # Errors
    /// The system's error.
    pub fn set_read_limit(&mut self, limit: Duration) -> io::Result<()> {
        #[cfg(unix)]
        self.0.set_read_timeout(Some(limit))?;
        #[cfg(windows)]
        (self.0.read_limit = limit);
        Ok(())
    }
}

impl Read for Channel {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for Channel {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(unix)]
mod sys {
    use super::{Command, Duration, io};
    use std::os::fd::OwnedFd;
    pub(super) use std::os::unix::net::UnixStream as Stream;

    pub(super) fn attach(command: &mut Command, write_limit: Duration) -> io::Result<Stream> {
        let (ours, theirs) = Stream::pair()?;
        command.stdin(OwnedFd::from(theirs.try_clone()?)).stdout(OwnedFd::from(theirs));
        ours.set_write_timeout(Some(write_limit))?;
        Ok(ours)
    }
}

/// Pipes have no time limits, so a thread waits on each.
#[cfg(windows)]
mod sys {
    use super::{Command, Duration, Read, Write, io};
    use parking_lot::Mutex;
    use std::collections::VecDeque;
    use std::io::ErrorKind;
    use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};

    const PART_LEN_BYTES: usize = 64 << 10;

    /// The mutexes only make it `Sync`.
    #[derive(Debug)]
    pub(super) struct Stream {
        incoming: Mutex<Receiver<Vec<u8>>>,
        unread: VecDeque<u8>,
        outgoing: SyncSender<Vec<u8>>,
        /// Has a message whenever the writing thread is idle.
        idle: Mutex<Receiver<()>>,
        pub(super) read_limit: Duration,
        write_limit: Duration,
    }

    pub(super) fn attach(command: &mut Command, write_limit: Duration) -> io::Result<Stream> {
        let ((stdin, mut to_child), (mut from_child, stdout)) = (io::pipe()?, io::pipe()?);
        command.stdin(stdin).stdout(stdout);
        let (received, incoming) = sync_channel(1);
        std::thread::Builder::new().name("channel-reader".into()).spawn(move || {
            let mut part = vec![0; PART_LEN_BYTES];
            while from_child.read(&mut part).is_ok_and(|len| len > 0 && received.send(part[..len].to_vec()).is_ok()) {}
        })?;
        let ((outgoing, parts), (is_idle, idle)) = (sync_channel::<Vec<u8>>(1), sync_channel(1));
        std::thread::Builder::new().name("channel-writer".into()).spawn(move || {
            while is_idle.send(()).is_ok() && parts.recv().is_ok_and(|part| to_child.write_all(&part).is_ok()) {}
        })?;
        let (incoming, idle) = (Mutex::new(incoming), Mutex::new(idle));
        Ok(Stream { incoming, unread: VecDeque::new(), outgoing, idle, read_limit: write_limit, write_limit })
    }

    impl Stream {
        pub(super) fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            if self.unread.is_empty() {
                match self.incoming.get_mut().recv_timeout(self.read_limit) {
                    Err(RecvTimeoutError::Timeout) => return Err(ErrorKind::WouldBlock.into()),
                    part => self.unread = part.unwrap_or_default().into(),
                }
            }
            self.unread.read(buffer)
        }

        pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let part = &bytes[..bytes.len().min(PART_LEN_BYTES)];
            match self.idle.get_mut().recv_timeout(self.write_limit) {
                Err(RecvTimeoutError::Timeout) => Err(ErrorKind::WouldBlock.into()),
                Ok(()) if self.outgoing.send(part.to_vec()).is_ok() => Ok(part.len()),
                _ => Err(ErrorKind::BrokenPipe.into()),
            }
        }
    }
}
