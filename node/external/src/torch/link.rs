//! The process of the sampler or of the trainer's rank 0, and the channel to it. No wait is endless, and the flag to stop ends each one.

use super::calls::Reply;
use super::sources::Sources;
use crate::{Placement, Process, Python};
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_compute::TrainError;
use starling_machine::child::Channel;
use std::fmt::Display;
use std::io::{self, ErrorKind, Read, Write};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// How often a wait looks at the flag and at the process.
const POLL: Duration = Duration::from_millis(50);
/// A Python that has closed its socket gets this long to print its traceback and end.
const ENDING: Duration = Duration::from_secs(3);
/// The longest reply lists the tensors of a model, of which a large mixture of experts has 100,000.
const JSON_LEN_BYTES_MAX: usize = 64 << 20;
/// Bytes of a payload that are held at a time.
const BLOCK_BYTES: usize = 4 << 20;
/// The exit code after one of several ranks has run out of memory, as in `group.py`.
const OUT_OF_MEMORY: i32 = 4;

/// Why a call has no result.
#[derive(Debug)]
pub(super) enum CallError {
    /// The worker goes on.
    OutOfMemory(String),
    Other(TrainError),
}

impl From<TrainError> for CallError {
    fn from(error: TrainError) -> Self {
        Self::Other(error)
    }
}

#[derive(Debug)]
pub(super) struct Link {
    process: Process,
    socket: Channel,
    stop: Arc<AtomicBool>,
    /// How long the worker may be silent in the current call.
    patience: Duration,
    /// Why the worker is gone. Every later call fails with it.
    lost: Option<String>,
    sources: Option<Sources>,
}

impl Link {
    pub(super) fn start(
        python: &Python,
        placement: &Placement,
        arguments: &[String],
        stop: Arc<AtomicBool>,
    ) -> Result<Self, TrainError> {
        let start = || {
            let sources = Sources::write(python)?;
            let mut command = sources.command(python, placement);
            command.args(arguments);
            Ok(Self { sources: Some(sources), ..Self::spawn(command, stop)? })
        };
        let program = python.program().display();
        start().map_err(|e: io::Error| TrainError::Lost { why: format!("cannot start {program}: {e}") })
    }

    fn spawn(mut command: Command, stop: Arc<AtomicBool>) -> io::Result<Self> {
        // The worker prints to its standard error, which goes to the log.
        let socket = Channel::attach(&mut command, POLL, POLL)?;
        let process = Process::spawn_with_output("pytorch", command)?;
        Ok(Self { process, socket, stop, patience: Duration::ZERO, lost: None, sources: None })
    }

    pub(super) fn process_id(&self) -> u32 {
        self.process.id()
    }

    pub(super) fn ended_for_lack_of_memory(&self) -> bool {
        self.process.exit_status().and_then(|status| status.code()) == Some(OUT_OF_MEMORY)
    }

    /// Ends the worker, and returns the error of this call and of all later ones.
    pub(super) fn lose(&mut self, what: impl Display) -> TrainError {
        self.process.kill();
        let why = self.lost.get_or_insert_with(|| match self.process.last_lines().join("\n") {
            lines if lines.is_empty() => what.to_string(),
            lines => format!("{what}\nIts last lines:\n{lines}"),
        });
        TrainError::Lost { why: why.clone() }
    }

    /// The error of a call that cannot be tried again with less memory.
    pub(super) fn give_up(&mut self, error: CallError) -> TrainError {
        match error {
            CallError::OutOfMemory(text) => self.lose(format_args!(
                "PyTorch ran out of memory ({text}); adapters, shorter samples or a smaller model need less"
            )),
            CallError::Other(error) => error,
        }
    }

    /// Fails if the worker is gone, or is to be stopped.
    pub(super) fn check(&mut self) -> Result<(), TrainError> {
        if self.stop.load(Ordering::Relaxed) {
            self.lose("PyTorch was stopped");
            return Err(TrainError::Stopped);
        }
        if self.lost.is_some() || self.process.exit_status().is_some() { Err(self.ended()) } else { Ok(()) }
    }

    fn ended(&mut self) -> TrainError {
        if let Some(why) = &self.lost {
            return TrainError::Lost { why: why.clone() };
        }
        let start = Instant::now();
        while self.process.exit_status().is_none() && start.elapsed() < ENDING {
            std::thread::sleep(POLL);
        }
        // Another thread reads its output.
        std::thread::sleep(POLL);
        if let Some(cause) = self.sources.as_ref().and_then(|sources| sources.cause(self.process.id())) {
            return self.lose(cause);
        }
        match self.process.exit_status() {
            Some(status) => self.lose(format_args!("PyTorch ended with {status}")),
            None => self.lose("PyTorch closed its socket"),
        }
    }

    /// Repeats `transfer`, which gets the number of bytes that are through, until that is `len`.
    fn pump(
        &mut self,
        len: usize,
        mut transfer: impl FnMut(&mut Channel, usize) -> io::Result<usize>,
    ) -> Result<(), TrainError> {
        let (mut done, mut heard) = (0, Instant::now());
        while done < len {
            match transfer(&mut self.socket, done).map_err(|e| e.kind()) {
                Ok(more @ 1..) => (done, heard) = (done + more, Instant::now()),
                Err(ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted) => self.check()?,
                Ok(0) | Err(_) => return Err(self.ended()),
            }
            if heard.elapsed() > self.patience {
                let seconds = self.patience.as_secs();
                return Err(self.lose(format_args!("PyTorch did not answer within {seconds} s, and was ended")));
            }
        }
        Ok(())
    }

    /// Begins a call. [`Link::send`] must follow with `payload_bytes` in all, and then [`Link::reply`].
    pub(super) fn begin(
        &mut self,
        call: &impl Serialize,
        payload_bytes: usize,
        patience: Duration,
    ) -> Result<(), TrainError> {
        self.check()?;
        self.patience = patience;
        let json = serde_json::to_vec(call).map_err(|e| self.lose(format_args!("a call has no JSON: {e}")))?;
        let json_bytes = u32::try_from(json.len()).map_err(|e| self.lose(format_args!("a call is too long: {e}")))?;
        self.send(&[&json_bytes.to_le_bytes()[..], &(payload_bytes as u64).to_le_bytes(), &json].concat())
    }

    pub(super) fn send(&mut self, bytes: &[u8]) -> Result<(), TrainError> {
        self.pump(bytes.len(), |socket, done| socket.write(&bytes[done..]))
    }

    pub(super) fn receive(&mut self, bytes: &mut [u8]) -> Result<(), TrainError> {
        self.pump(bytes.len(), |socket, done| socket.read(&mut bytes[done..]))
    }

    /// Reads a reply up to its payload, which must have `payload_bytes`.
    pub(super) fn reply<T: DeserializeOwned>(&mut self, payload_bytes: usize) -> Result<T, CallError> {
        let (mut json_bytes, mut announced) = ([0; 4], [0; 8]);
        self.receive(&mut json_bytes)?;
        self.receive(&mut announced)?;
        let (json_bytes, announced) = (u32::from_le_bytes(json_bytes) as usize, u64::from_le_bytes(announced));
        let broken = |link: &mut Self, what: String| link.lose(format_args!("PyTorch's reply: {what}")).into();
        if json_bytes > JSON_LEN_BYTES_MAX {
            return Err(broken(self, format!("expected at most {JSON_LEN_BYTES_MAX} bytes, got {json_bytes}")));
        }
        let mut json = vec![0; json_bytes];
        self.receive(&mut json)?;
        match serde_json::from_slice(&json) {
            Ok(Reply::Done(value)) if announced == payload_bytes as u64 => Ok(value),
            Ok(Reply::Done(_)) => Err(broken(self, format!("expected {payload_bytes} bytes, got {announced}"))),
            Ok(Reply::OutOfMemory(text)) => Err(CallError::OutOfMemory(text)),
            Ok(Reply::Unsupported(why)) => Err(TrainError::Unsupported { why }.into()),
            Err(e) => Err(broken(self, e.to_string())),
        }
    }

    /// A call with `payload`, whose reply has no payload.
    pub(super) fn call<T: DeserializeOwned>(
        &mut self,
        call: &impl Serialize,
        payload: &[u8],
        patience: Duration,
    ) -> Result<T, CallError> {
        self.begin(call, payload.len(), patience)?;
        self.send(payload)?;
        self.reply(0)
    }

    /// A call whose reply has `count` numbers.
    pub(super) fn numbers(
        &mut self,
        call: &impl Serialize,
        count: usize,
        patience: Duration,
    ) -> Result<Vec<f32>, CallError> {
        let mut numbers = vec![0f32; count];
        self.begin(call, 0, patience)?;
        self.reply::<()>(size_of_val(numbers.as_slice()))?;
        self.receive(bytemuck::cast_slice_mut(&mut numbers))?;
        Ok(numbers)
    }

    /// A call whose reply has `len_bytes`, which `out` gets in blocks. The worker stays usable if `out` fails.
    pub(super) fn stream(
        &mut self,
        call: &impl Serialize,
        len_bytes: usize,
        patience: Duration,
        mut out: impl FnMut(&[u8]) -> Result<(), TrainError>,
    ) -> Result<(), CallError> {
        self.begin(call, 0, patience)?;
        self.reply::<()>(len_bytes)?;
        let (mut block, mut outcome) = (vec![0; len_bytes.min(BLOCK_BYTES)], Ok(()));
        for start in (0..len_bytes).step_by(BLOCK_BYTES) {
            let block = &mut block[..BLOCK_BYTES.min(len_bytes - start)];
            self.receive(block)?;
            outcome = outcome.and_then(|()| out(block));
        }
        Ok(outcome?)
    }
}

#[cfg(test)]
mod tests {
    use super::super::calls::Call;
    use super::*;

    const LONG: Duration = Duration::from_secs(3600);

    fn scripted(script: &str) -> Link {
        let mut command = Command::new("/bin/sh");
        command.args(["-c", script]);
        Link::spawn(command, Arc::default()).unwrap()
    }

    fn failure(link: &mut Link, patience: Duration) -> TrainError {
        let error = link.numbers(&Call::Norm, 2, patience).unwrap_err();
        link.give_up(error)
    }

    fn why_lost(link: &mut Link, patience: Duration) -> String {
        match failure(link, patience) {
            TrainError::Lost { why } => why,
            other => panic!("{other}"),
        }
    }

    #[test]
    fn a_worker_that_ends_is_lost_with_its_last_lines_for_all_later_calls() {
        let mut link = scripted("echo ImportError >&2; sleep 0.3; exit 3");
        let why = why_lost(&mut link, LONG);
        assert_eq!(why, "PyTorch ended with exit status: 3\nIts last lines:\nImportError");
        assert_eq!(why_lost(&mut link, LONG), why);
    }

    #[test]
    fn a_worker_that_hangs_before_or_within_its_reply_is_lost() {
        for script in ["sleep 600", r"printf '\15\0\0' >&0; sleep 600"] {
            assert!(why_lost(&mut scripted(script), Duration::from_millis(200)).contains("did not answer"));
        }
    }

    #[test]
    fn a_reply_of_another_length_is_not_read() {
        let mut short = scripted(r#"printf '\15\0\0\0\4\0\0\0\0\0\0\0{"done":null}1234' >&0; sleep 600"#);
        assert_eq!(why_lost(&mut short, LONG), "PyTorch's reply: expected 8 bytes, got 4");
        assert!(why_lost(&mut scripted("echo this is no reply >&0; sleep 600"), LONG).contains("expected at most"));
    }

    #[test]
    fn the_flag_ends_a_wait_and_the_worker() {
        let mut link = scripted("sleep 600");
        let stop = link.stop.clone();
        std::thread::spawn(move || {
            std::thread::sleep(2 * POLL);
            stop.store(true, Ordering::Relaxed);
        });
        assert!(matches!(failure(&mut link, LONG), TrainError::Stopped));
        link.socket.set_read_limit(starling_fixtures::patience(Duration::from_secs(10))).unwrap();
        let end = link.socket.read(&mut [0]).map_err(|e| e.kind());
        assert!(matches!(end, Ok(0) | Err(ErrorKind::ConnectionReset)), "{end:?}");
    }
}
