//! Chat templates and response templates, run in processes of their own.
//!
//! A template comes with the model, from anybody, and a few lines of one can ask for all memory there is: doubling a
//! text forty times is enough. So a node renders each template in a process of its own, which runs [`serve`] and ends
//! when its parent closes its input. A harmful template breaks that process only.

use super::FormatError;
use super::response_template::{ParsedResponse, Response};
use super::template::{ChatTemplate, TemplateContext, TemplateSource};
use minijinja::Value;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use starling_machine::child::Channel;
use std::ffi::OsString;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::time::Duration;
use tokio::runtime::{Handle, RuntimeFlavor};

/// Time after which a rendering no longer blocks the runtime's other tasks.
const SOON: Duration = Duration::from_millis(20);
/// Longest rendering. Real templates take less than a millisecond for a hundred messages.
const TIME_MAX: Duration = Duration::from_secs(10);
/// Longest text of a rendering: more than any context has room for.
const TEXT_LEN_BYTES_MAX: u64 = 64 << 20;
/// Most idle processes of each template. With fewer than cores, tokenizing a set would keep starting new ones.
static IDLE_MAX: LazyLock<usize> = LazyLock::new(|| std::thread::available_parallelism().map_or(0, usize::from).max(4));

/// The program that calls [`serve`], with its arguments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RenderProgram(pub Vec<OsString>);

#[derive(Serialize, Deserialize)]
enum Request {
    Render { messages: Vec<Value>, context: TemplateContext, gen_prompt: bool },
    Parse(Response),
}

/// A template with the processes that render it.
#[derive(Debug)]
pub(super) struct Apart {
    program: RenderProgram,
    source: TemplateSource,
    idle: Mutex<Vec<Process>>,
}

impl Apart {
    pub(super) fn new(program: RenderProgram, source: TemplateSource) -> Self {
        Self { program, source, idle: Mutex::default() }
    }

    pub(super) fn render(
        &self,
        messages: &[Value],
        context: &TemplateContext,
        gen_prompt: bool,
    ) -> Result<String, FormatError> {
        self.run(&Request::Render { messages: messages.to_vec(), context: context.clone(), gen_prompt })
    }

    pub(super) fn parse(&self, response: &Response) -> Result<ParsedResponse, FormatError> {
        self.run(&Request::Parse(response.clone()))
    }

    fn run<T: DeserializeOwned>(&self, request: &Request) -> Result<T, FormatError> {
        let idle = || self.idle.lock();
        let waiting = idle().pop();
        let was_waiting = waiting.is_some();
        let mut process = match waiting {
            Some(process) => process,
            None => self.start()?,
        };
        let mut message = process.run(request);
        // The process may have been ended while it was idle, for instance for want of memory.
        if was_waiting && message.as_ref().is_err_and(|e| e.kind() != io::ErrorKind::WouldBlock) {
            process = self.start()?;
            message = process.run(request);
        }
        let text = message.map_err(|e| FormatError::Render(wrong(&e)))?;
        let mut idle = idle();
        if idle.len() < *IDLE_MAX {
            idle.push(process);
        }
        text.map_err(FormatError::Render)
    }

    fn start(&self) -> Result<Process, FormatError> {
        let started = Process::start(&self.program, &self.source);
        started.map_err(|e| FormatError::Template(format!("no process to render it can be started: {e}")))
    }
}

/// The cause of a missing answer, in words.
fn wrong(e: &io::Error) -> String {
    match e.kind() {
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => format!("it takes longer than {TIME_MAX:?}"),
        io::ErrorKind::InvalidData => format!("it prints more than {TEXT_LEN_BYTES_MAX} bytes"),
        _ => "its process ended, most likely for want of memory".into(),
    }
}

/// A rendering process, which is ended when this is dropped.
#[derive(Debug)]
struct Process {
    child: Child,
    stream: BufReader<Channel>,
}

impl Process {
    fn start(program: &RenderProgram, source: &TemplateSource) -> io::Result<Self> {
        let [name, arguments @ ..] = &program.0[..] else { return Err(io::ErrorKind::InvalidInput.into()) };
        let mut command = Command::new(name);
        let ours = Channel::attach(command.args(arguments).stderr(Stdio::null()), SOON, TIME_MAX)?;
        let child = command.spawn()?;
        drop(command);
        let mut process = Self { child, stream: BufReader::new(ours) };
        send(process.stream.get_mut(), source)?;
        Ok(process)
    }

    fn run<T: DeserializeOwned>(&mut self, request: &Request) -> io::Result<Result<T, String>> {
        send(self.stream.get_mut(), request)?;
        let mut answer = Vec::new();
        let mut message = self.read(&mut answer);
        if message.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock) {
            self.stream.get_mut().set_read_limit(TIME_MAX)?;
            message = aside(|| self.read(&mut answer));
            self.stream.get_mut().set_read_limit(SOON)?;
        }
        message?;
        match answer.last() {
            None => Err(io::ErrorKind::UnexpectedEof.into()),
            Some(b'\n') => Ok(serde_json::from_slice(&answer)?),
            Some(_) if answer.len() as u64 == TEXT_LEN_BYTES_MAX => Err(io::ErrorKind::InvalidData.into()),
            Some(_) => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }
}

impl Process {
    /// Reads the rest of a line into `answer`, which has the part before a pause.
    fn read(&mut self, answer: &mut Vec<u8>) -> io::Result<()> {
        let left = TEXT_LEN_BYTES_MAX.saturating_sub(answer.len() as u64);
        (&mut self.stream).take(left).read_until(b'\n', answer).map(drop)
    }
}

/// Waits without blocking the runtime's other tasks on this thread, if the runtime has other threads.
fn aside<T>(wait: impl FnOnce() -> T) -> T {
    let shares = Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if shares { tokio::task::block_in_place(wait) } else { wait() }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have ended by itself.
        let _gone = self.child.kill();
        let _reaped = self.child.wait();
    }
}

/// Writes a line of JSON at once.
fn send(to: &mut impl Write, what: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(what)?;
    line.push(b'\n');
    to.write_all(&line)
}

/// Renders the template that comes on standard input, for the conversations that follow it, until the input ends. The
/// program behind a [`RenderProgram`] calls it, and should limit its own memory first.
///
/// # Errors
/// When input or output break.
pub fn serve() -> io::Result<()> {
    let mut input = io::stdin().lock();
    let mut output = io::stdout().lock();
    let mut line = String::new();
    input.read_line(&mut line)?;
    let source: TemplateSource = serde_json::from_str(&line)?;
    let template = ChatTemplate::compile(&source);
    loop {
        line.clear();
        if input.read_line(&mut line)? == 0 {
            return Ok(());
        }
        let template = template.as_ref().map_err(FormatError::clone);
        match serde_json::from_str(&line)? {
            Request::Render { messages, context, gen_prompt } => {
                let text = template.and_then(|template| template.render(&messages, &context, gen_prompt));
                send(&mut output, &text.map_err(FormatError::reason))?;
            }
            Request::Parse(response) => {
                let parsed = template.and_then(|template| template.parse(&response));
                send(&mut output, &parsed.map_err(FormatError::reason))?;
            }
        }
        output.flush()?;
    }
}
