//! `starling agent deploy --watch`: deploys each saved change, and shows how it does.

use super::agent::{Target, deployed, deployments};
use serde_json::{Value, json};
use starling_agents::archive::is_left_out;
use starling_api::client::AdminClient;
use starling_api::types::agents::AgentsReport;
use starling_protocol::deployment::{BundleId, BundleStatus};
use starling_protocol::{Hash, Timestamp};
use std::fs;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

/// How often the files are checked. A change is deployed once two checks find the same files: editors write in several
/// steps.
const LOOK: Duration = Duration::from_millis(250);
/// Checks of the files between two requests to the leader.
const LOOKS_PER_QUESTION: u32 = 4;

/// What was printed about the newest deployment.
#[derive(Default)]
struct Reported {
    bundle: Option<BundleId>,
    /// The newest failure.
    failure: Option<Timestamp>,
    ended: bool,
    withdrawn: bool,
    /// Why the node does not answer.
    trouble: String,
}

impl Target {
    /// Deploys the bundle now and after each change, and prints its first ended episode, each new failure and its
    /// withdrawal, until the process is interrupted.
    ///
    /// # Errors
    /// When standard output is closed. A mistake in the bundle is printed, and the command waits for the next save.
    pub async fn watch(&self, client: &AdminClient, json: bool) -> anyhow::Result<()> {
        let (mut sent, mut before) = (None, None);
        let mut reported = Reported::default();
        for look in 0u32.. {
            let now = Some(stamp(&self.path));
            if now != sent && (now == before || look == 0) {
                sent = now;
                reported = Reported::default();
                match self.send(client).await {
                    Ok((id, report)) => {
                        reported.bundle = Some(id);
                        say(json, json!({ "deployed": id }), &deployed(&report, id))?;
                    }
                    Err(e) => say(json, json!({ "refused": format!("{e:#}") }), &format!("not deployed: {e:#}"))?,
                }
            }
            before = now;
            if look.is_multiple_of(LOOKS_PER_QUESTION) && reported.bundle.is_some() {
                match deployments(client, self.model.as_ref()).await {
                    Ok(report) => reported.news(&report, json)?,
                    Err(e) if format!("{e:#}") == reported.trouble => {}
                    Err(e) => {
                        reported.trouble = format!("{e:#}");
                        say(json, json!({ "trouble": reported.trouble }), &reported.trouble)?;
                    }
                }
            }
            tokio::time::sleep(LOOK).await;
        }
        Ok(())
    }
}

impl Reported {
    fn news(&mut self, report: &AgentsReport, json: bool) -> anyhow::Result<()> {
        self.trouble.clear();
        let Some(b) = report.deployments.bundles.iter().find(|b| Some(b.bundle) == self.bundle) else { return Ok(()) };
        let id = b.bundle;
        if let Some(f) = b.newest_failure.as_ref().filter(|f| Some(f.at) != self.failure) {
            self.failure = Some(f.at);
            let share = (b.failed > 0).then(|| format!("{} of {} episodes failed; ", b.failed, b.failed + b.ended));
            let text = format!("{}on {}: {}", share.unwrap_or_default(), f.node.short(), f.cause);
            say(json, json!({ "bundle": id, "failed": b.failed, "ended": b.ended, "failure": f }), &text)?;
        }
        if b.ended > 0 && !self.ended {
            self.ended = true;
            let reward = b.reward.unwrap_or_default();
            let text = format!("it works: {} episodes ended, with a mean reward of {reward:.3}", b.ended);
            say(json, json!({ "bundle": id, "ended": b.ended, "reward": reward }), &text)?;
        }
        if let BundleStatus::Withdrawn(w) = &b.status
            && !self.withdrawn
        {
            self.withdrawn = true;
            let now =
                report.deployments.current().map_or("nothing".into(), |b| format!("{} ({})", b.name, b.bundle.short()));
            let text = format!("withdrawn, new episodes run {now}: {}", w.why);
            say(json, json!({ "bundle": id, "withdrawn": w }), &text)?;
        }
        Ok(())
    }
}

/// One event: a line of JSON, or text for people.
fn say(json: bool, event: Value, text: &str) -> anyhow::Result<()> {
    let out = if json { event.to_string() } else { text.to_owned() };
    let mut stdout = std::io::stdout();
    writeln!(stdout, "{out}")?;
    Ok(stdout.flush()?)
}

/// A hash that changes when a file of the bundle is saved, added or removed; it does not read the files.
fn stamp(path: &Path) -> Hash {
    let mut seen = String::new();
    note(path, &mut seen);
    Hash::of(seen.as_bytes())
}

fn note(path: &Path, seen: &mut String) {
    let Ok(about) = fs::metadata(path) else { return };
    if about.is_dir() {
        let entries = fs::read_dir(path).into_iter().flatten().flatten();
        let mut inside: Vec<_> = entries.filter(|e| !is_left_out(&e.path())).collect();
        inside.sort_by_key(fs::DirEntry::file_name);
        inside.iter().for_each(|e| note(&e.path(), seen));
    } else {
        let saved = about.modified().ok().and_then(|t| t.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
        seen.push_str(&format!("{}\0{}\0{}\n", path.display(), about.len(), saved.as_nanos()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stamp_changes_with_each_save_and_not_without() {
        let folder = tempfile::tempdir().unwrap();
        let (file, cache) = (folder.path().join("agent.py"), folder.path().join("__pycache__"));
        fs::write(&file, "1").unwrap();
        let first = stamp(folder.path());
        fs::create_dir(&cache).unwrap();
        fs::write(cache.join("agent.pyc"), "x").unwrap();
        assert_eq!(stamp(folder.path()), first, "what an interpreter leaves is no change");
        fs::write(&file, "12").unwrap();
        let second = stamp(folder.path());
        assert_ne!(second, first);
        fs::rename(&file, folder.path().join("other.py")).unwrap();
        assert_ne!(stamp(folder.path()), second);
    }
}
