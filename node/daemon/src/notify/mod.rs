//! Notifications to the node's owner. Each target has its own queue and task, so one that hangs delays nothing else.

mod command;
mod settings;
#[cfg(test)]
mod tests;
mod webhook;

pub use settings::{NotifyArgs, NotifySettings};

use async_trait::async_trait;
use parking_lot::Mutex;
use starling_protocol::ModelName;
use starling_protocol::words::count;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

/// Discord takes 2,000 characters, and ntfy 4,096 bytes.
const MESSAGE_LEN_BYTES_MAX: usize = 1500;
/// Events that wait for one target: about 100 kB.
const QUEUE_LEN: usize = 64;
const ATTEMPT_LIMIT: Duration = Duration::from_secs(15);
/// The outage that stalls a job often cuts off the target too, so attempts go on for a quarter of an hour.
const RETRY_PAUSES_S: [u64; 4] = [10, 60, 240, 600];
const POLL_EVERY: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EventKind {
    Stalled,
    Recovered,
    Alarm,
    SetAside,
    VoterMissing,
    NameConflict,
    JobEnded,
    Promoted,
    GateFailed,
    RolledBack,
}

impl EventKind {
    /// The name that users' programs get.
    fn name(self) -> &'static str {
        match self {
            Self::Stalled => "stalled",
            Self::Recovered => "recovered",
            Self::Alarm => "alarm",
            Self::SetAside => "set_aside",
            Self::VoterMissing => "voter_missing",
            Self::NameConflict => "name_conflict",
            Self::JobEnded => "job_ended",
            Self::Promoted => "promoted",
            Self::GateFailed => "gate_failed",
            Self::RolledBack => "rolled_back",
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Event {
    kind: EventKind,
    model: ModelName,
    job: Option<String>,
    /// One line for people. It begins with our own word, so that no program takes it for an option.
    pub(crate) message: String,
}

impl Event {
    pub(crate) fn new(kind: EventKind, model: &ModelName, job: Option<&str>, text: &str) -> Self {
        let subject = job.map_or_else(|| format!("Model {model}"), |job| format!("Job {job} of model {model}"));
        let message = one_line(&format!("{subject}: {}.", text.trim_end_matches('.')));
        Self { kind, model: model.clone(), job: job.map(one_line), message }
    }
}

fn one_line(text: &str) -> String {
    let end = text.floor_char_boundary(MESSAGE_LEN_BYTES_MAX);
    text[..end].replace(char::is_control, " ") + if end < text.len() { "…" } else { "" }
}

#[async_trait]
trait Target: Send + Sync {
    /// The option that names the target. Its value may be a secret, and appears in no message.
    fn option(&self) -> &'static str;
    async fn deliver(&self, event: &Event) -> Result<(), String>;
}

#[derive(Debug, Default)]
struct Deliveries {
    pending: usize,
    /// The newest failure since the last success.
    failure: Option<String>,
    /// The events that were given up since the last success.
    lost: u64,
}

/// Sends events to the targets of the node's options.
#[derive(Debug)]
pub struct Notifier(Vec<(mpsc::Sender<Event>, Arc<Mutex<Deliveries>>)>);

impl Notifier {
    pub(crate) fn start(settings: &NotifySettings) -> Self {
        let start = |target: &Arc<dyn Target>| {
            let ((sender, events), deliveries) = (mpsc::channel(QUEUE_LEN), Arc::default());
            tokio::spawn(deliver_all(target.clone(), events, Arc::clone(&deliveries)));
            (sender, deliveries)
        };
        Self(settings.targets.iter().map(start).collect())
    }

    #[must_use]
    pub fn has_targets(&self) -> bool {
        !self.0.is_empty()
    }

    /// Logs `event` and queues it, without waiting.
    pub(crate) fn send(&self, event: &Event) {
        match event.kind {
            EventKind::Recovered | EventKind::JobEnded => tracing::info!("{}", event.message),
            _ => tracing::warn!("{}", event.message),
        }
        for (queue, deliveries) in &self.0 {
            let mut deliveries = deliveries.lock();
            match queue.try_send(event.clone()) {
                Ok(()) => deliveries.pending += 1,
                Err(_full) => deliveries.lost += 1,
            }
        }
    }

    /// A sentence for each target whose last delivery failed.
    #[must_use]
    pub fn failures(&self) -> Vec<String> {
        let describe = |deliveries: &Deliveries| {
            let Deliveries { pending, failure, lost } = deliveries;
            Some(format!("{} ({} waiting, {lost} given up)", failure.as_ref()?, count(*pending, "notification")))
        };
        self.0.iter().filter_map(|(_, deliveries)| describe(&deliveries.lock())).collect()
    }

    /// Waits until every event is delivered or given up.
    pub(crate) async fn flush(&self) {
        while self.0.iter().any(|(_, deliveries)| deliveries.lock().pending > 0) {
            sleep(POLL_EVERY).await;
        }
    }
}

async fn deliver_all(target: Arc<dyn Target>, mut events: mpsc::Receiver<Event>, deliveries: Arc<Mutex<Deliveries>>) {
    while let Some(event) = events.recv().await {
        let mut pauses = RETRY_PAUSES_S.into_iter();
        while !attempt(&*target, &event, &deliveries).await {
            let Some(pause) = pauses.next() else {
                deliveries.lock().lost += 1;
                break;
            };
            sleep(Duration::from_secs(pause)).await;
        }
        deliveries.lock().pending -= 1;
    }
}

/// Returns whether the event was delivered. Only the first failure in a row is logged.
async fn attempt(target: &dyn Target, event: &Event, deliveries: &Mutex<Deliveries>) -> bool {
    let outcome = timeout(ATTEMPT_LIMIT, target.deliver(event)).await;
    let outcome = outcome.unwrap_or_else(|_elapsed| Err(format!("it took more than {ATTEMPT_LIMIT:?}")));
    let failure = outcome.err().map(|why| format!("{} fails: {why}", target.option()));
    let mut deliveries = deliveries.lock();
    match (&deliveries.failure, &failure) {
        (None, Some(failure)) => tracing::warn!("{failure}"),
        (before, None) if before.is_some() || deliveries.lost > 0 => {
            let given_up = std::mem::take(&mut deliveries.lost);
            tracing::info!(given_up, "{} takes notifications again", target.option());
        }
        _ => {}
    }
    deliveries.failure = failure;
    deliveries.failure.is_none()
}
