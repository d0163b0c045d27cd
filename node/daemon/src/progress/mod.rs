//! Watches the jobs of all models, for the status and for notifications.
//!
//! Every node judges by what it sees itself, because a leader that hangs or is gone reports nothing.

mod alarms;
mod job;
mod pace;
mod reported;

use crate::dashboard::hide::without_addresses;
use crate::guest::totals_file;
use crate::node::Node;
use crate::notify::{Event, EventKind};
use crate::waits::is_one_loss_from_stopping;
use futures::future::join_all;
use job::{JobWatch, may_read_history};
use pace::Pace;
use reported::Reported;
use starling_api::data_dir::DataDir;
use starling_core::runtime::blocking;
use starling_protocol::status::ModelStatus;
use starling_protocol::wire::ModelAnnouncement;
use starling_protocol::words::Quotes;
use starling_protocol::{ModelName, Timestamp};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How often a model's status is read, if it is needed at all.
const ASK_EVERY: Duration = Duration::from_secs(10);
/// A longer time between two looks means that the machine was suspended.
const SUSPENDED_AFTER: Duration = Duration::from_secs(30);
/// The waits that a notification names as causes of a stall.
const CAUSES_MAX: usize = 3;
/// A missing voter is reported once it has been down for longer than a restart takes.
const VOTER_MISSING_AFTER: Duration = Duration::from_secs(30);
const FILE: &str = "notified.json";

/// Watches until `stop`. It then looks once more and waits for the notifications, because a script stops its node as
/// soon as its job has ended.
pub(crate) async fn watch(node: Node, data: DataDir, stall_after: Option<Duration>, stop: CancellationToken) {
    let started = (node.core.clock())();
    let mut saved: BTreeMap<ModelName, Reported> = totals_file::load(&data, FILE);
    let restore = |(model, reported)| (model, ModelWatch { reported, ..ModelWatch::default() });
    let mut models: BTreeMap<_, _> = saved.clone().into_iter().map(restore).collect();
    let mut looked = started;
    let mut conflicts = BTreeSet::new();
    loop {
        let (now, is_last) = ((node.core.clock())(), stop.is_cancelled());
        let has_slept = now.since(std::mem::replace(&mut looked, now)) > SUSPENDED_AFTER;
        let look = Look { node: &node, stall_after, started, now, has_slept, is_last };
        for known in node.core.models().list() {
            models.entry(known.model).or_default();
        }
        let events = join_all(models.iter_mut().map(|(model, watch)| watch.look(model, &look))).await;
        let progress = models.iter().filter_map(|(model, watch)| {
            watch.job.as_ref().filter(|job| job.has_steps).map(|job| job.to_api(model, now))
        });
        *node.progress.lock() = progress.collect();
        events.iter().flatten().for_each(|event| node.notifier.send(event));
        for conflict in node.core.models().conflicts().into_iter().filter(|it| conflicts.insert(it.name.clone())) {
            node.notifier.send(&Event::new(EventKind::NameConflict, &conflict.name, None, &conflict.to_string()));
        }

        let reported: BTreeMap<_, _> = models.iter().map(|(model, it)| (model.clone(), it.reported.clone())).collect();
        if node.notifier.has_targets() && reported != saved {
            saved.clone_from(&reported);
            let data = data.clone();
            let _stopped = blocking(move || totals_file::save(&data, FILE, &reported)).await;
        }
        if is_last {
            return node.notifier.flush().await;
        }
        stop.run_until_cancelled(tokio::time::sleep(LOOK_EVERY)).await;
    }
}

/// The circumstances of one look at all models.
struct Look<'a> {
    node: &'a Node,
    stall_after: Option<Duration>,
    started: Timestamp,
    now: Timestamp,
    has_slept: bool,
    is_last: bool,
}

#[derive(Default)]
struct ModelWatch {
    job: Option<JobWatch>,
    reported: Reported,
    asked_at: Timestamp,
    /// The length of the log of a quiet model whose status has been read. It has no news until that changes.
    read_quiet: Option<u64>,
    /// The leader's work or wait, if it responded when it was last asked.
    leader_doing: Option<String>,
    /// Since when the running job has had no voter to spare, and whether that was reported.
    voter_missing: Option<(Timestamp, bool)>,
}

impl ModelWatch {
    async fn look(&mut self, model: &ModelName, look: &Look<'_>) -> Vec<Event> {
        let (core, notifies) = (&look.node.core, look.node.notifier.has_targets());
        let Some(known) = core.models().get(model) else {
            let job = self.job.take().filter(|_| core.models().is_dropped(model));
            let end =
                |job: JobWatch| Event::new(EventKind::JobEnded, model, job.name.as_deref(), "the model was dropped");
            return job.into_iter().map(end).collect();
        };
        let mut events = self.look_at_job(&known, look).await;
        let has_changed = self.job.as_ref().map(|job| job.id) != known.running_job;
        if has_changed {
            self.job = known.running_job.map(|id| JobWatch::new(id, Pace::new(look.stall_after, look.now)));
            self.reported.running.extend(known.running_job.filter(|_| notifies));
        }
        let quiet_log_len = known.quiet.then_some(known.log_len);
        let is_needed = notifies && (!known.quiet || self.read_quiet != quiet_log_len)
            || self.job.as_ref().is_some_and(|job| job.name.is_none() || job.has_steps && job.pace.is_late(look.now));
        // The range also fails once the clock is set back.
        let is_due = has_changed || look.is_last || !(self.asked_at..self.asked_at + ASK_EVERY).contains(&look.now);
        if is_needed && is_due {
            let status = self.read_status(&known, look).await;
            self.read_quiet = quiet_log_len.filter(|len| status.log_len >= *len);
            if notifies {
                events.extend(self.reported.news(model, &status, look.started));
            }
        }
        if has_changed {
            events.extend(self.look_at_job(&known, look).await);
        }
        events.extend(self.look_at_voters(&known, look));
        events
    }

    fn look_at_voters(&mut self, known: &ModelAnnouncement, look: &Look<'_>) -> Option<Event> {
        let is_missing = known.running_job.is_some() && is_one_loss_from_stopping(&look.node.core, known);
        self.voter_missing = is_missing.then(|| self.voter_missing.unwrap_or((look.now, false)));
        let (since, is_reported) = self.voter_missing.as_mut()?;
        if look.now.since(*since) < VOTER_MISSING_AFTER || std::mem::replace(is_reported, true) {
            return None;
        }
        let text = "a voter is down, and one more loss stops training; `starling status` names it";
        Some(Event::new(EventKind::VoterMissing, &known.model, self.job.as_ref()?.name.as_deref(), text))
    }

    async fn look_at_job(&mut self, known: &ModelAnnouncement, look: &Look<'_>) -> Vec<Event> {
        let Some(job) = &mut self.job else { return Vec::new() };
        if look.has_slept {
            job.pace.wake(look.now);
        }
        let happened = job.look(&look.node.core, known, look.node.notifier.has_targets(), look.now).await;
        let event = |(kind, mut text): (EventKind, String)| {
            if kind == EventKind::Stalled {
                text += &causes(look.node, self.leader_doing.as_deref());
            }
            Event::new(kind, &known.model, job.name.as_deref(), &text)
        };
        happened.into_iter().map(event).collect()
    }

    /// The leader's status, or else this node's own.
    async fn read_status(&mut self, known: &ModelAnnouncement, look: &Look<'_>) -> ModelStatus {
        let (core, model) = (&look.node.core, &known.model);
        let may_ask = known.trusts_strangers || known.checks_strangers || may_read_history(core, model);
        let leaders = if may_ask { core.status_at_leader(model).await.ok() } else { None };
        self.asked_at = look.now;
        self.leader_doing = leaders.as_ref().map(|status| status.activity.redacted.clone());
        let status = leaders.unwrap_or_else(|| core.model_status(model));
        if let Some(job) = &mut self.job {
            if let Some(found) = status.jobs.iter().find(|found| found.current == job.id) {
                (job.name, job.has_steps) = (Some(found.name.clone()), found.of > 0);
            }
            if let Some(ledger) = &status.ledger {
                job.pace.note_episodes(ledger.rollouts_accepted, look.now);
            }
        }
        status
    }
}

/// What may explain a stall. It goes to a third party, so it has neither agents' output nor addresses.
fn causes(node: &Node, leader_doing: Option<&str>) -> String {
    let waits = node.waits.list();
    let waits = waits.iter().filter(|wait| wait.reason.remedy().is_some()).take(CAUSES_MAX);
    let waits: String = waits.map(|wait| format!("; {}", wait.text(Quotes::Hidden))).collect();
    without_addresses(&match leader_doing {
        Some(doing) if waits.is_empty() && !doing.is_empty() => format!("; the leader's last report was: {doing}"),
        _ => waits,
    })
}
