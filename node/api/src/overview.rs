//! Whether anything is wrong, in one sentence: the dashboard and `starling top` show the same.

use crate::types::jobs::{Job, JobEntry, JobList};
use crate::types::status::Status;
use crate::types::waits::Reason;
use serde::Serialize;
use starling_protocol::Timestamp;
use starling_protocol::step::StepSummary;
use starling_protocol::words::count;
use std::time::Duration;

/// Waits that need a look, the most urgent first, each in a few words. All others are as they should be.
const URGENT: [(Reason, &str); 24] = [
    (Reason::DiskFailing, "Writes to the disk fail."),
    (Reason::DiskFull, "The disk is full."),
    (Reason::WeightsCorrupt, "A model's newest weights are corrupt."),
    (Reason::IdentityDoubled, "Two processes run as this node."),
    (Reason::ClockWrong, "The clocks of nodes are hours apart."),
    (Reason::PeersUnreachable, "No other node can be reached."),
    (Reason::NoInvitation, "This node is not authorized."),
    (Reason::NoLeader, "A model has no leader."),
    (Reason::ServerPaused, "The servers are paused."),
    (Reason::AgentsFail, "Agents fail their episodes."),
    (Reason::JudgeFails, "A judge gives no scores."),
    (Reason::NoServer, "No server runs inference for a model."),
    (Reason::NoClient, "No client runs episodes."),
    (Reason::NoScript, "No script runs the episodes of its job."),
    (Reason::SeveralModels, "This node's agent needs `--models`."),
    (Reason::NoAgent, "No agent is deployed to the clients."),
    (Reason::NoHolder, "Too few nodes can store finished episodes."),
    (Reason::Trainer, "The leader cannot train the job."),
    (Reason::NameConflict, "Different models have the same name."),
    (Reason::VoterMissing, "A voter is down, and one more loss stops training."),
    (Reason::NoRelay, "Others cannot reach this node."),
    (Reason::PeerMissed, "A node cannot be reached."),
    (Reason::FewCopies, "Some data has too few replicas."),
    (Reason::Other, "This node is blocked."),
];
/// Waits that need a look only once they last: a job begins with them.
const BEGINNINGS: [Reason; 5] =
    [Reason::NoAgent, Reason::NoClient, Reason::NoScript, Reason::NoServer, Reason::Trainer];
const BEGINS_WITHIN: Duration = Duration::from_secs(15);
/// A job whose next step takes longer than this, and than its last ones together, stands still.
const STANDS_STILL: Duration = Duration::from_secs(30);
/// Steps whose pace says how long the others take.
pub const PACE_STEPS: usize = 10;
/// So many steps in a row that train nothing need a look; small batches have fewer by chance.
const IDLE_STEPS: usize = 5;

/// How a sentence sounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Tone {
    /// All is well, and work goes on.
    Good,
    /// All is well, and there is nothing to do.
    Calm,
    /// Somebody should look.
    Look,
}

/// Whether anything is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Verdict {
    pub tone: Tone,
    pub text: String,
}

/// A node's waits for one reason.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct WaitGroup<'a> {
    /// In a few words, if it needs a look.
    pub title: Option<&'static str>,
    /// For what, each in detail.
    pub details: Vec<&'a str>,
    pub reason: Reason,
    /// When the first of them began.
    pub since: Timestamp,
    pub remedy: Option<&'a str>,
}

/// The waits of a node's status at a time: those that need a look, the most urgent first, then the others.
#[must_use]
pub fn waits(status: &Status, at: Timestamp) -> Vec<WaitGroup<'_>> {
    let mut waits: Vec<(usize, WaitGroup<'_>)> = Vec::new();
    for wait in &status.waits {
        let (reason, since) = (wait.reason, wait.since);
        if let Some((_, same)) = waits.iter_mut().find(|(_, known)| known.reason == reason) {
            same.details.push(&wait.text);
            same.since = same.since.min(since);
            continue;
        }
        let begins = BEGINNINGS.contains(&reason) && at.since(since) < BEGINS_WITHIN;
        let urgency = URGENT.iter().position(|(urgent, _)| *urgent == reason && !begins).unwrap_or(URGENT.len());
        let title = URGENT.get(urgency).map(|(_, title)| *title);
        let details = vec![wait.text.as_str()];
        waits.push((urgency, WaitGroup { title, details, reason, since, remedy: wait.remedy.as_deref() }));
    }
    waits.sort_by_key(|(urgency, _)| *urgency);
    waits.into_iter().map(|(_, wait)| wait).collect()
}

/// Whether the job's last steps left the weights as they were.
fn trains_nothing(job: &JobEntry, steps: &[StepSummary]) -> bool {
    let last = steps.iter().rev().filter(|step| Some(step.job) == job.id()).take(IDLE_STEPS);
    last.filter(|step| step.metrics.trained_tokens == 0).count() == IDLE_STEPS
}

/// The sentence that a node's status, its jobs and their last steps add up to.
#[must_use]
pub fn verdict(status: &Status, jobs: &JobList, steps: &[StepSummary], at: Timestamp) -> Verdict {
    let look: Vec<&str> = waits(status, at).iter().filter_map(|wait| wait.title).collect();
    let running = jobs.running();
    let name = |job: &JobEntry| job.name().map_or_else(|| format!("a job of {}", job.model()), str::to_owned);
    if let ([], Some(job)) = (&look[..], status.progress.iter().find(|job| job.stalled)) {
        return Verdict { tone: Tone::Look, text: format!("The training of {} has stalled.", job.model) };
    }
    if let ([], Some(job)) = (&look[..], running.iter().find(|job| trains_nothing(job, steps))) {
        return Verdict { tone: Tone::Look, text: format!("The last steps of {} trained nothing.", name(job)) };
    }
    let (tone, text) = match (&look[..], &running[..]) {
        ([one], _) => (Tone::Look, (*one).to_owned()),
        ([first, others @ ..], _) => {
            let need = if others.len() == 1 { "needs" } else { "need" };
            (Tone::Look, format!("{first} {} more {need} a look.", others.len()))
        }
        _ if status.paused.is_some() => (Tone::Calm, "This machine is paused: it contributes no compute.".into()),
        (_, [one]) => (Tone::Good, format!("All is well: {} is under way.", name(one))),
        (_, [_, ..]) => (Tone::Good, format!("All is well: {} are under way.", count(running.len(), "job"))),
        _ if jobs.jobs.is_empty() => (Tone::Calm, "Nothing to do: no job was submitted yet.".into()),
        _ => (Tone::Calm, "Nothing to do: all jobs are over.".into()),
    };
    Verdict { tone, text }
}

/// Time until the job's last step, by the pace of its last ones; `None` while it has too few, or stands still.
#[must_use]
pub fn left(job: &Job, steps: &[StepSummary], at: Timestamp) -> Option<Duration> {
    let times: Vec<u64> = steps.iter().filter(|s| s.job == job.job && s.at >= job.resumed).map(|s| s.at.0).collect();
    let times = &times[times.len().saturating_sub(PACE_STEPS + 1)..];
    let missing = job.of.checked_sub(job.steps)?;
    let [first, .., last] = times[..] else { return None };
    let between = u64::try_from(times.len()).ok()?.checked_sub(1).filter(|steps| *steps > 1)?;
    let took = last.saturating_sub(first);
    let stands_still = at.since(Timestamp(last)) > STANDS_STILL.max(Duration::from_millis(took));
    (!stands_still).then(|| Duration::from_millis(took.saturating_mul(missing) / between))
}

/// `text` with a large first letter and an end.
#[must_use]
pub fn sentence(text: &str) -> String {
    let mut letters = text.chars();
    let first: String = letters.next().into_iter().flat_map(char::to_uppercase).collect();
    let end = if text.ends_with(['.', '!', '?']) { "" } else { "." };
    format!("{first}{}{end}", letters.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::examples::{job, step};
    use crate::types::waits::Wait;
    use starling_protocol::control::JobEnd;

    fn of_model(name: &str, model: &str) -> Job {
        Job { model: model.parse().unwrap(), steps: 4, of: 10, ..job(name.as_bytes()[0], name) }
    }

    fn list(jobs: &[&Job]) -> JobList {
        JobList { jobs: jobs.iter().map(|job| JobEntry::Known((*job).clone())).collect() }
    }

    fn wait(reason: Reason, text: &str, since: u64) -> Wait {
        Wait { reason, text: text.into(), since: Timestamp(since), remedy: None }
    }

    #[test]
    fn one_sentence_says_whether_something_is_wrong() {
        let of = |reasons: &[Reason], jobs: &[&Job]| {
            let waits = reasons.iter().map(|reason| wait(*reason, "in detail", 0)).collect();
            let Verdict { tone, text } =
                verdict(&Status { waits, ..Status::default() }, &list(jobs), &[], Timestamp(60_000));
            (tone, text)
        };
        let (a, b, behind) = (of_model("a", "m"), of_model("b", "n"), of_model("d", "m"));
        let over = Job { end: Some(JobEnd::Finished), ..of_model("c", "m") };
        assert_eq!(of(&[Reason::NoClient], &[&a]), (Tone::Look, "No client runs episodes.".into()));
        assert_eq!(of(&[Reason::FewCopies, Reason::NoLeader], &[]).1, "A model has no leader. 1 more needs a look.");
        let one = (Tone::Good, "All is well: a is under way.".to_owned());
        assert_eq!(of(&[Reason::QuotaFull], &[&a, &over, &behind]), one);
        assert_eq!(of(&[], &[&a, &b]).1, "All is well: 2 jobs are under way.");
        assert_eq!(of(&[Reason::NoJob], &[&over]), (Tone::Calm, "Nothing to do: all jobs are over.".into()));
        assert_eq!(of(&[Reason::NoModel], &[]).1, "Nothing to do: no job was submitted yet.");
    }

    #[test]
    fn a_job_whose_steps_train_nothing_needs_a_look() {
        let of = |job_of_steps: u8, trained: [u64; 6]| {
            let steps = trained.map(|tokens| {
                let mut step = step(job_of_steps, 1);
                step.metrics.trained_tokens = tokens;
                step
            });
            verdict(&Status::default(), &list(&[&of_model("a", "m")]), &steps, Timestamp(0))
        };
        let idle = Verdict { tone: Tone::Look, text: "The last steps of a trained nothing.".into() };
        assert_eq!(of(b'a', [9, 0, 0, 0, 0, 0]), idle);
        assert_eq!(of(b'a', [0, 9, 0, 0, 0, 0]).tone, Tone::Good);
        assert_eq!(of(b'z', [0; 6]).tone, Tone::Good, "those were another job's");
    }

    #[test]
    fn a_job_s_beginning_alarms_nobody() {
        let all = vec![
            Wait { remedy: Some("start one".into()), ..wait(Reason::NoClient, "no client asks", 50_000) },
            wait(Reason::NoLeader, "m: 2 must answer", 50_000),
            wait(Reason::NoLeader, "n: 2 must answer", 40_000),
        ];
        let status = Status { waits: all, ..Status::default() };
        let titles = |at| waits(&status, Timestamp(at)).iter().map(|wait| wait.title.is_some()).collect::<Vec<_>>();
        assert_eq!(titles(51_000), [true, false], "the urgent one comes first");
        assert_eq!(titles(70_000), [true, true]);
        let waits = waits(&status, Timestamp(51_000));
        assert_eq!((waits[0].details.len(), waits[0].since), (2, Timestamp(40_000)), "one reason is one wait");
        assert_eq!(waits[1].remedy, Some("start one"));
    }

    #[test]
    fn the_last_steps_say_how_long_the_others_take() {
        let steps = [(1, b'z'), (1000, b'a'), (3000, b'a'), (5000, b'a')];
        let steps = steps.map(|(at, job)| StepSummary { at: Timestamp(at), ..step(job, 1) });
        let job = of_model("a", "m");
        assert_eq!(left(&job, &steps, Timestamp(6000)), Some(Duration::from_secs(12)));
        assert_eq!(left(&job, &steps[..3], Timestamp(6000)), None, "two steps are no pace");
        assert_eq!(left(&job, &steps, Timestamp(60_000)), None, "it stands still");
    }
}
