//! Whether anything is wrong, in one sentence: the page and `starling top` say the same.

use crate::units::text;
use serde::Serialize;
use serde_json::{Value, json};
use starling_protocol::Timestamp;
use starling_protocol::words::count;
use std::time::Duration;

/// Waits that need a look, the most urgent first, each in a few words. All others are as they should be.
const URGENT: [(&str, &str); 17] = [
    ("disk_failing", "The disk refuses writes."),
    ("disk_full", "The disk is full."),
    ("identity_doubled", "Two processes run as this node."),
    ("clock_wrong", "The clocks of nodes are hours apart."),
    ("peers_unreachable", "No other node can be reached."),
    ("no_invitation", "Nobody has let this node in."),
    ("no_leader", "A model has no leader."),
    ("agents_fail", "Agents fail their episodes."),
    ("no_server", "No server answers for a model."),
    ("no_client", "No client runs episodes."),
    ("no_agent", "No agent is deployed to the clients."),
    ("no_holder", "Too few nodes take the episodes that end."),
    ("trainer", "The leader cannot train the job."),
    ("no_relay", "Others cannot reach this node."),
    ("peer_missed", "A node cannot be reached."),
    ("few_copies", "Some data has too few copies."),
    ("other", "Something holds this node up."),
];
/// Waits that need a look only once they last: a job begins with them.
const BEGINNINGS: [&str; 4] = ["no_agent", "no_client", "no_server", "trainer"];
const BEGINS_WITHIN: Duration = Duration::from_secs(15);
/// A job whose next step takes longer than this, and than its last ones together, stands still.
const STANDS_STILL: Duration = Duration::from_secs(30);
/// Steps whose pace says how long the others take.
pub(crate) const PACE_STEPS: usize = 10;
/// So many steps in a row that train nothing need a look; small batches have fewer by chance.
const IDLE_STEPS: usize = 5;

/// How a sentence sounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Tone {
    /// All is well, and work goes on.
    Good,
    /// All is well, and there is nothing to do.
    Calm,
    /// Somebody should look.
    Look,
}

/// Whether anything is wrong.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Verdict {
    pub(crate) tone: Tone,
    pub(crate) text: String,
}

/// A node's waits for one reason.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct Wait<'a> {
    /// In a few words, if it needs a look.
    pub(crate) title: Option<&'static str>,
    /// For what, each in detail.
    pub(crate) details: Vec<&'a str>,
    pub(crate) reason: &'a str,
    /// When the first of them began.
    pub(crate) since: Timestamp,
    pub(crate) remedy: Option<&'a str>,
}

/// The waits of a node's status at a time: those that need a look, the most urgent first, then the others.
pub(crate) fn waits(status: &Value, at: Timestamp) -> Vec<Wait<'_>> {
    let mut waits: Vec<(usize, Wait<'_>)> = Vec::new();
    for wait in status["waits"].as_array().into_iter().flatten() {
        let (reason, since) = (text(&wait["reason"]), Timestamp(wait["since"].as_u64().unwrap_or_default()));
        if let Some((_, same)) = waits.iter_mut().find(|(_, known)| known.reason == reason) {
            same.details.push(text(&wait["text"]));
            same.since = same.since.min(since);
            continue;
        }
        let begins = BEGINNINGS.contains(&reason) && at.since(since) < BEGINS_WITHIN;
        let urgency = URGENT.iter().position(|(urgent, _)| *urgent == reason && !begins).unwrap_or(URGENT.len());
        let title = URGENT.get(urgency).map(|(_, title)| *title);
        let details = vec![text(&wait["text"])];
        waits.push((urgency, Wait { title, details, reason, since, remedy: wait["remedy"].as_str() }));
    }
    waits.sort_by_key(|(urgency, _)| *urgency);
    waits.into_iter().map(|(_, wait)| wait).collect()
}

/// The job that runs of each model: the others wait behind it.
pub(crate) fn running(jobs: &Value) -> Vec<&Value> {
    let mut open: Vec<&Value> = jobs["jobs"].as_array().into_iter().flatten().collect();
    open.retain(|job| job["job"].is_string() && job["end"].is_null());
    open.sort_by_key(|job| job["submitted"].as_u64());
    let mut running: Vec<&Value> = Vec::new();
    for job in open {
        if running.iter().all(|other| other["model"] != job["model"]) {
            running.push(job);
        }
    }
    running
}

/// Whether the job's last steps left the weights as they were.
fn trains_nothing(job: &Value, steps: &[Value]) -> bool {
    let last = steps.iter().rev().filter(|step| step["job"] == job["job"]).take(IDLE_STEPS);
    last.filter(|step| step["metrics"]["trained_tokens"] == 0).count() == IDLE_STEPS
}

/// The sentence that a node's status, its jobs and their last steps add up to.
pub(crate) fn verdict(status: &Value, jobs: &Value, steps: &[Value], at: Timestamp) -> Verdict {
    let look: Vec<&str> = waits(status, at).iter().filter_map(|wait| wait.title).collect();
    let running = running(jobs);
    let name =
        |job: &Value| job["name"].as_str().map_or_else(|| format!("a job of {}", text(&job["model"])), str::to_owned);
    if let ([], Some(job)) = (&look[..], running.iter().find(|job| trains_nothing(job, steps))) {
        return Verdict { tone: Tone::Look, text: format!("The last steps of {} trained nothing.", name(job)) };
    }
    let (tone, text) = match (&look[..], &running[..]) {
        ([one], _) => (Tone::Look, (*one).to_owned()),
        ([first, others @ ..], _) => {
            let need = if others.len() == 1 { "needs" } else { "need" };
            (Tone::Look, format!("{first} {} more {need} a look.", others.len()))
        }
        _ if !status["paused"].is_null() => (Tone::Calm, "This machine is paused: it gives no compute.".into()),
        (_, [one]) => (Tone::Good, format!("All is well: {} is under way.", name(one))),
        (_, [_, ..]) => (Tone::Good, format!("All is well: {} are under way.", count(running.len(), "job"))),
        _ if jobs["jobs"].as_array().is_none_or(Vec::is_empty) => {
            (Tone::Calm, "Nothing to do: no job was submitted yet.".into())
        }
        _ => (Tone::Calm, "Nothing to do: all jobs are over.".into()),
    };
    Verdict { tone, text }
}

/// Time until the job's last step, by the pace of its last ones; `None` while it has too few, or stands still.
pub(crate) fn left(job: &Value, steps: &[Value], at: Timestamp) -> Option<Duration> {
    let times: Vec<u64> = steps.iter().filter(|s| s["job"] == job["job"]).filter_map(|s| s["at"].as_u64()).collect();
    let times = &times[times.len().saturating_sub(PACE_STEPS + 1)..];
    let missing = job["of"].as_u64()?.checked_sub(job["steps"].as_u64()?)?;
    let [first, .., last] = times[..] else { return None };
    let between = u64::try_from(times.len()).ok()?.checked_sub(1).filter(|steps| *steps > 1)?;
    let took = last.saturating_sub(first);
    let stands_still = at.since(Timestamp(last)) > STANDS_STILL.max(Duration::from_millis(took));
    (!stands_still).then(|| Duration::from_millis(took.saturating_mul(missing) / between))
}

/// What the first page shows. `steps` are the last ones of the running jobs.
pub(super) fn page(status: Value, jobs: &Value, steps: &[Value], at: Timestamp) -> Value {
    let running: Vec<Value> = running(jobs)
        .into_iter()
        .map(|job| {
            let left = left(job, steps, at).and_then(|left| u64::try_from(left.as_millis()).ok());
            json!({
                "job": job["job"], "name": job["name"], "model": job["model"], "steps": job["steps"], "of": job["of"],
                "left_ms": left,
            })
        })
        .collect();
    let waits = waits(&status, at);
    let mut page = json!({ "verdict": verdict(&status, jobs, steps, at), "waits": waits, "running": running });
    page["status"] = status;
    page
}

/// `text` with a large first letter and an end.
pub(crate) fn sentence(text: &str) -> String {
    let mut letters = text.chars();
    let first: String = letters.next().into_iter().flat_map(char::to_uppercase).collect();
    let end = if text.ends_with(['.', '!', '?']) { "" } else { "." };
    format!("{first}{}{end}", letters.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(name: &str, model: &str, end: Option<&str>) -> Value {
        json!({ "job": name, "name": name, "model": model, "end": end, "steps": 4, "of": 10 })
    }

    #[test]
    fn one_sentence_says_whether_something_is_wrong() {
        let said = |reasons: &[&str], jobs: &[Value]| {
            let wait = |reason: &&str| json!({ "reason": reason, "text": "in detail", "since": 0 });
            let status = json!({ "paused": null, "waits": reasons.iter().map(wait).collect::<Vec<_>>() });
            let Verdict { tone, text } = verdict(&status, &json!({ "jobs": jobs }), &[], Timestamp(60_000));
            (tone, text)
        };
        let (a, b, over) = (job("a", "m", None), job("b", "n", None), job("c", "m", Some("finished")));
        let behind = job("d", "m", None);
        assert_eq!(said(&["no_client"], std::slice::from_ref(&a)), (Tone::Look, "No client runs episodes.".into()));
        assert_eq!(said(&["few_copies", "no_leader"], &[]).1, "A model has no leader. 1 more needs a look.");
        let one = (Tone::Good, "All is well: a is under way.".to_owned());
        assert_eq!(said(&["quota_full"], &[a.clone(), over.clone(), behind]), one);
        assert_eq!(said(&[], &[a, b]).1, "All is well: 2 jobs are under way.");
        assert_eq!(said(&["no_job"], &[over]), (Tone::Calm, "Nothing to do: all jobs are over.".into()));
        assert_eq!(said(&["no_model"], &[]).1, "Nothing to do: no job was submitted yet.");
    }

    #[test]
    fn a_job_whose_steps_train_nothing_needs_a_look() {
        let said = |job_of_steps: &str, trained: [u64; 6]| {
            let steps = trained.map(|tokens| json!({ "job": job_of_steps, "metrics": { "trained_tokens": tokens } }));
            verdict(&json!({}), &json!({ "jobs": [job("a", "m", None)] }), &steps, Timestamp(0))
        };
        let idle = Verdict { tone: Tone::Look, text: "The last steps of a trained nothing.".into() };
        assert_eq!(said("a", [9, 0, 0, 0, 0, 0]), idle);
        assert_eq!(said("a", [0, 9, 0, 0, 0, 0]).tone, Tone::Good);
        assert_eq!(said("z", [0; 6]).tone, Tone::Good, "those were another job's");
    }

    #[test]
    fn a_job_s_beginning_alarms_nobody() {
        let status = json!({ "waits": [
            { "reason": "no_client", "text": "no client asks", "since": 50_000, "remedy": "start one" },
            { "reason": "no_leader", "text": "m: 2 must answer", "since": 50_000, "remedy": null },
            { "reason": "no_leader", "text": "n: 2 must answer", "since": 40_000, "remedy": null },
        ] });
        let titles = |at| waits(&status, Timestamp(at)).iter().map(|wait| wait.title.is_some()).collect::<Vec<_>>();
        assert_eq!(titles(51_000), [true, false], "the urgent one comes first");
        assert_eq!(titles(70_000), [true, true]);
        let waits = waits(&status, Timestamp(51_000));
        assert_eq!((waits[0].details.len(), waits[0].since), (2, Timestamp(40_000)), "one reason is one wait");
        assert_eq!(waits[1].remedy, Some("start one"));
    }

    #[test]
    fn the_last_steps_say_how_long_the_others_take() {
        let steps: Vec<Value> = [(1, "z"), (1000, "a"), (3000, "a"), (5000, "a")]
            .into_iter()
            .map(|(at, job)| json!({ "job": job, "at": at }))
            .collect();
        assert_eq!(left(&job("a", "m", None), &steps, Timestamp(6000)), Some(Duration::from_secs(12)));
        assert_eq!(left(&job("a", "m", None), &steps[..3], Timestamp(6000)), None, "two steps are no pace");
        assert_eq!(left(&json!({ "job": "a" }), &steps, Timestamp(6000)), None, "a job of other nodes");
        assert_eq!(left(&job("a", "m", None), &steps, Timestamp(60_000)), None, "it stands still");
    }
}
