//! The node's end of a worker: its process, and calls with a time limit.

use crate::LlamaError;
use crate::messages::{Call, Gpu, Reply, receive, send};
use serde::de::DeserializeOwned;
use starling_machine::Process;
use std::io::{self, BufReader};
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

/// A worker that takes longer hangs. The first passes on a GPU compile shaders.
const CALL_LIMIT: Duration = Duration::from_mins(5);
const LOAD_LIMIT: Duration = Duration::from_mins(30);
/// The last words of a worker arrive by another pipe than its reply.
const OUTPUT_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeviceChoice {
    /// The best GPU, or else the CPU.
    #[default]
    Auto,
    Cpu,
    /// The Vulkan device of this number, be it software.
    Vulkan(usize),
}

/// How a worker is started.
#[derive(Clone, Debug)]
pub struct Runtime {
    /// A program that calls [`crate::worker::asked_for`].
    pub program: PathBuf,
    /// The directory of libllama.
    pub library: PathBuf,
    pub device: DeviceChoice,
    pub threads: usize,
    pub nice: i32,
}

impl Runtime {
    /// This program with the `library`, on the best device.
    #[must_use]
    pub fn new(library: PathBuf) -> Self {
        Self { program: starling_machine::own_program(), library, device: DeviceChoice::Auto, threads: 1, nice: 0 }
    }

    /// Checks the library, and returns the GPU that it would use. Blocks.
    ///
    /// # Errors
    /// If it is missing or another build, or lacks the chosen device.
    pub fn gpu(&self) -> Result<Option<Gpu>, LlamaError> {
        Link::open(self, Kernels::All).map(|(_, gpu)| gpu)
    }
}

/// Which of its Vulkan kernels ggml may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kernels {
    All,
    WithoutCooperativeMatrices,
}

pub(crate) struct Link {
    pub(crate) process: Arc<Process>,
    calls: SyncSender<Call>,
    replies: Receiver<io::Result<Reply>>,
}

impl Link {
    pub(crate) fn open(runtime: &Runtime, kernels: Kernels) -> Result<(Self, Option<Gpu>), LlamaError> {
        let ((stdin, mut input), (output, stdout)) = (io::pipe()?, io::pipe()?);
        let mut command = Command::new(&runtime.program);
        command.arg(crate::worker::COMMAND).stdin(stdin).stdout(stdout);
        // ggml would attach a debugger to itself when it aborts.
        command.env("GGML_NO_BACKTRACE", "1");
        if kernels == Kernels::WithoutCooperativeMatrices {
            command.envs([("GGML_VK_DISABLE_COOPMAT", "1"), ("GGML_VK_DISABLE_COOPMAT2", "1")]);
        }
        match runtime.device {
            DeviceChoice::Auto => &mut command,
            DeviceChoice::Cpu => command.env("GGML_DISABLE_VULKAN", "1"),
            DeviceChoice::Vulkan(index) => command.env("GGML_VK_VISIBLE_DEVICES", index.to_string()),
        };
        let process = Arc::new(Process::spawn_with_output("llama.cpp", command)?);
        let ((calls, waiting), (answered, replies)) = (sync_channel(1), sync_channel(1));
        // Pipes have no time limits.
        std::thread::Builder::new().name("llama-link".into()).spawn(move || {
            let mut output = BufReader::new(output);
            for call in waiting {
                drop(answered.send(send(&mut input, &call).and_then(|()| receive(&mut output))));
            }
        })?;
        let (link, Runtime { device, threads, nice, .. }) = (Self { process, calls, replies }, runtime.clone());
        let directory = std::path::absolute(&runtime.library)?;
        match (link.call(Call::Open { directory, uses_gpu: device != DeviceChoice::Cpu, threads, nice })?, device) {
            (None, DeviceChoice::Vulkan(index)) => Err(link.fail(&format!("expected Vulkan device {index}, got none"))),
            (gpu, _) => Ok((link, gpu)),
        }
    }

    /// After an error the worker is gone.
    pub(crate) fn call<T: DeserializeOwned>(&self, call: Call) -> Result<T, LlamaError> {
        let limit = if matches!(call, Call::Load { .. }) { LOAD_LIMIT } else { CALL_LIMIT };
        drop(self.calls.send(call));
        match self.replies.recv_timeout(limit) {
            Ok(Ok(Ok(bytes))) => postcard::from_bytes(&bytes).map_err(|error| self.fail(&error.to_string())),
            Ok(Ok(Err(why))) => Err(self.fail(&why)),
            Err(RecvTimeoutError::Timeout) => Err(self.fail(&format!("expected a reply within {limit:?}, got none"))),
            Ok(Err(_)) | Err(RecvTimeoutError::Disconnected) => Err(self.fail("its process has ended")),
        }
    }

    pub(crate) fn fail(&self, why: &str) -> LlamaError {
        std::thread::sleep(OUTPUT_DELAY);
        let signal =
            self.process.exit_status().filter(|status| status.code().is_none()).map(|status| format!(" ({status})"));
        self.process.kill();
        let first = format!("{why}{}", signal.unwrap_or_default());
        LlamaError::Worker([first].into_iter().chain(self.process.last_lines()).collect::<Vec<_>>().join("\n"))
    }
}
