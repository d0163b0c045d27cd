//! What a node waits for: since when, and what helps. A look every few seconds keeps it known when nobody asks.

pub(crate) mod invitation;
mod voters;

use crate::node::Node;
use crate::reach;
use crate::serving::model_choice::NoModel;
use parking_lot::Mutex;
use starling_agents::RunnerStats;
use starling_api::types::machine::describe_reasons;
use starling_api::types::nodes::describe_pause;
use starling_api::types::waits::{self, Reason};
use starling_core::NodeCore;
use starling_core::client::AwaitedPeer;
use starling_protocol::record::{Intake, Role};
use starling_protocol::script::JobAgents;
use starling_protocol::status::Blocker;
use starling_protocol::wire::{ModelAnnouncement, WaitReason};
use starling_protocol::words::{Quotes, count};
use starling_protocol::{ModelName, Timestamp};
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
pub(crate) use voters::is_one_loss_from_stopping;
pub use voters::{lost_quorum, missing_voters, witness_advice};

/// How often the node looks by itself.
const LOOK_EVERY: Duration = Duration::from_secs(2);
/// So many failures of an agent in a row are no accident.
const FAILURES_MIN: u64 = 3;
/// A busy client always has ends under way: only one that takes this long is a wait.
const END_TOLD_AFTER: Duration = Duration::from_secs(2);

/// A wait as it is found.
struct DetectedWait {
    reason: Reason,
    /// Tells it from others for the same reason, such as a model's name; its text may change.
    about: String,
    text: String,
    /// `text` without the output of agents and judges, if it quotes any.
    redacted: Option<String>,
    /// Its begin, where that is known.
    since: Option<Timestamp>,
    /// Whether `doing` of the status has it among the waits.
    is_in_doing: bool,
    /// Whether another node waits, and says so.
    is_heard: bool,
}

impl DetectedWait {
    fn new(reason: Reason, about: impl ToString, text: impl Into<String>) -> Self {
        Self {
            reason,
            about: about.to_string(),
            text: text.into(),
            redacted: None,
            since: None,
            is_in_doing: true,
            is_heard: false,
        }
    }

    /// A wait whose sentence quotes an agent or a judge.
    fn quoting(reason: Reason, about: impl ToString, sentence: impl Fn(Quotes) -> String) -> Self {
        Self { redacted: Some(sentence(Quotes::Hidden)), ..Self::new(reason, about, sentence(Quotes::Shown)) }
    }

    /// A wait that `doing` has elsewhere, or not at all.
    fn untold(self) -> Self {
        Self { is_in_doing: false, ..self }
    }
}

/// A wait of this node.
#[derive(Clone, Debug)]
pub struct Wait {
    pub reason: Reason,
    text: String,
    redacted: Option<String>,
    since: Timestamp,
    about: String,
    pub(crate) is_in_doing: bool,
    /// Whether another node waits, which counts the wait itself.
    pub(crate) is_heard: bool,
    /// As `since`, by a clock that nobody sets.
    begun: Instant,
}

impl Wait {
    /// The sentence for people.
    #[must_use]
    pub fn text(&self, quotes: Quotes) -> &str {
        self.redacted.as_ref().filter(|_| quotes == Quotes::Hidden).unwrap_or(&self.text)
    }

    pub(crate) fn to_api(&self, quotes: Quotes) -> waits::Wait {
        let (text, remedy) = (self.text(quotes).to_owned(), self.reason.remedy().map(str::to_owned));
        waits::Wait { reason: self.reason, text, since: self.since, remedy }
    }

    /// How long it has lasted.
    #[must_use]
    pub fn age(&self) -> Duration {
        self.begun.elapsed()
    }
}

/// The waits of a node, as of the last look.
#[derive(Debug, Default)]
pub struct Waits(Mutex<Vec<Wait>>);

impl Waits {
    /// The waits that the last look found.
    #[must_use]
    pub fn list(&self) -> Vec<Wait> {
        self.0.lock().clone()
    }

    /// Takes in all that the node waits for at `now`. What it waited for before keeps its begin.
    fn note(&self, found: Vec<DetectedWait>, now: Timestamp) -> Vec<Wait> {
        let mut known = self.0.lock();
        let waits =
            found.into_iter().map(|DetectedWait { reason, about, text, redacted, since, is_in_doing, is_heard }| {
                let before = known.iter().find(|wait| wait.reason == reason && wait.about == about);
                let (since, begun) = before.map_or_else(
                    || {
                        let since = since.unwrap_or(now);
                        let begun = Instant::now();
                        (since, begun.checked_sub(now.since(since)).unwrap_or(begun))
                    },
                    |wait| (wait.since, wait.begun),
                );
                Wait { reason, text, redacted, since, about, is_in_doing, is_heard, begun }
            });
        *known = waits.collect();
        known.clone()
    }
}

/// The node's waits at this moment.
#[must_use]
pub fn current(node: &Node) -> Vec<Wait> {
    node.waits.note(found(node), (node.core.clock())())
}

/// Looks every few seconds until `shutdown`: metrics and alerts need waits that nobody asks for.
pub(crate) async fn watch(node: Node, shutdown: CancellationToken) {
    while shutdown.run_until_cancelled(tokio::time::sleep(LOOK_EVERY)).await.is_some() {
        node.waits.note(found(&node), (node.core.clock())());
    }
}

fn found(node: &Node) -> Vec<DetectedWait> {
    let core = &node.core;
    let twin =
        "another process runs with this node's identity: stop one of them, and give each its own --data directory";
    let twin = core.membership().has_twin().then(|| DetectedWait::new(Reason::IdentityDoubled, "", twin));
    let clocks = core.membership().clocks_apart().map(|text| DetectedWait::new(Reason::ClockWrong, "", text));
    let apart = twin.into_iter().chain(clocks);
    let doubled = node.mesh.doubled().into_iter().map(|peer| {
        let peer = peer.short();
        let message = format!(
            "two processes run with the identity of {peer} and disconnect each other: was a --data directory copied?"
        );
        DetectedWait::new(Reason::IdentityDoubled, peer, message)
    });
    let hidden = reach::lack(&node.mesh).map(|message| DetectedWait::new(Reason::NoRelay, "", message));
    let (lacks, _facts) = invitation::standing(node);
    let lacks = lacks.into_iter().map(|message| DetectedWait::new(Reason::NoInvitation, "", message));
    let mut found: Vec<DetectedWait> = apart.chain(doubled).chain(hidden).chain(lacks).collect();
    found.extend(voters::quorums(core));
    found.extend(missing_voters(core).map(|text| DetectedWait::new(Reason::VoterMissing, "", text)));
    let conflicts = core.models().conflicts().into_iter();
    found.extend(conflicts.map(|it| DetectedWait::new(Reason::NameConflict, &it.name, it.to_string())));
    found.extend(core.groups().with_corrupt_weights().into_iter().map(|(model, version)| {
        let text =
            format!("this node's copy of version {version} of model {model} is corrupt, and no other server is online");
        DetectedWait::new(Reason::WeightsCorrupt, model, text)
    }));
    found.extend(missed(node));
    found.extend(agents(node));
    let is_told = found.iter().any(|wait| wait.reason == Reason::NoModel);
    if !is_told && core.models().with_private().is_empty() && node.arrivals.models().is_empty() {
        found.push(DetectedWait::new(Reason::NoModel, "", "no model is known yet: submit a job"));
    }
    found.extend(node.backend.client().waits_for().into_iter().map(|(asked, message)| {
        let reason = match asked {
            AwaitedPeer::Servers if are_servers_paused(core) => Reason::ServerPaused,
            AwaitedPeer::Servers => Reason::NoServer,
            AwaitedPeer::Leader => Reason::NoLeader,
            AwaitedPeer::Holders => Reason::NoHolder,
        };
        DetectedWait::new(reason, "client", message)
    }));
    found.extend(holding(node));
    found.extend(models(node));
    found.extend(core.paused().map(|pause| {
        let message = format!(
            "this node is paused {}, because {}",
            describe_pause(&pause),
            describe_reasons(&node.pauses.reasons())
        );
        DetectedWait { since: Some(pause.since), ..DetectedWait::new(Reason::Paused, "", message) }.untold()
    }));
    found
}

/// Whether the mesh has servers, and all of them are paused.
fn are_servers_paused(core: &NodeCore) -> bool {
    let mut servers = core.membership().live_records();
    servers.retain(|record| record.roles.contains(&Role::Server));
    !servers.is_empty() && servers.iter().all(|record| record.paused.is_some())
}

/// Peers that cannot be reached and for which something may wait.
fn missed(node: &Node) -> Vec<DetectedWait> {
    let is_cut_off = node.core.is_cut_off();
    let reason = if is_cut_off { Reason::PeersUnreachable } else { Reason::PeerMissed };
    let found = node.core.missed().into_iter().map(|missed| {
        let message = format!("cannot reach {} at {}: {}", missed.peer.short(), missed.address, missed.error);
        DetectedWait { since: Some(missed.since), ..DetectedWait::new(reason, missed.address, message) }
    });
    let mut found: Vec<DetectedWait> = found.collect();
    if is_cut_off {
        found.push(DetectedWait::new(reason, "", "no other node of the mesh is reachable"));
        found.extend(reach::why_stranded(node).map(|why| DetectedWait::new(reason, "private", why)));
    }
    found
}

/// The waits of this node's agents. Those that are paused wait for nothing.
fn agents(node: &Node) -> Vec<DetectedWait> {
    let Some(stats) = node.runner.as_ref().map(starling_agents::Runner::stats) else { return Vec::new() };
    let (failing, ends) = (failing(&stats), late_ends(&stats));
    let message = stats.wait.filter(|_| node.core.paused().is_none());
    let episodes = message.map(|message| DetectedWait::new(why_no_episodes(node), "agents", message));
    // Without episodes nobody can say whether it was mended.
    let failing = failing.filter(|_| episodes.as_ref().is_none_or(|wait| wait.reason != Reason::NoJob));
    episodes.into_iter().chain(ends).chain(failing).collect()
}

/// Episodes that ended a while ago and are not acknowledged.
fn late_ends(stats: &RunnerStats) -> Option<DetectedWait> {
    stats.ending_since.filter(|since| since.elapsed() >= END_TOLD_AFTER)?;
    let message = format!("waiting for enough nodes to store the results of {}", count(stats.ending, "episode"));
    Some(DetectedWait::new(Reason::NoHolder, "agents", message))
}

/// An agent that ends no episode any more. A few failures among others are no wait.
fn failing(stats: &RunnerStats) -> Option<DetectedWait> {
    let error = stats.last_failure.as_ref()?.gist();
    let sentence = |quotes: Quotes| {
        format!("this node's agent failed {} episodes in a row{}", stats.failed_in_a_row, quotes.after_colon(&error))
    };
    (stats.failed_in_a_row >= FAILURES_MIN).then(|| DetectedWait::quoting(Reason::AgentsFail, "own", sentence))
}

/// The reason why agents get too few episodes.
fn why_no_episodes(node: &Node) -> Reason {
    let core = &node.core;
    let models = core.models().list();
    if core.maintenance().is_draining() {
        return Reason::Draining;
    }
    if let Some(bundles) = node.bundles.as_ref().filter(|bundles| bundles.trouble().is_some()) {
        return if bundles.is_installing() { Reason::Installing } else { Reason::AgentsFail };
    }
    if models.is_empty() {
        return if core.is_cut_off() { Reason::PeersUnreachable } else { Reason::NoModel };
    }
    let chosen = match node.model_choice.choose(&models, Instant::now()) {
        Ok(chosen) => chosen,
        Err(NoModel::Several(_)) => return Reason::SeveralModels,
        Err(NoModel::Starting | NoModel::HomeIsIdle(_)) => return Reason::NoJob,
    };
    let runs = |model: &ModelName| chosen.contains(model);
    // The runner has the words of the last one.
    match node.backend.client().held_back().into_iter().rfind(|(model, _)| runs(model)) {
        Some((_, Some(why))) => by_leader(&why),
        Some((_, None)) => Reason::NoLeader,
        None if chosen.is_empty() => Reason::NoJob,
        None => Reason::Other,
    }
}

fn by_leader(why: &WaitReason) -> Reason {
    match why {
        WaitReason::NoJob
        | WaitReason::OfScript
        | WaitReason::Supervised
        | WaitReason::TasksOfCallers
        | WaitReason::TasksOfFeedback
        | WaitReason::TasksOfJob { .. } => Reason::NoJob,
        WaitReason::QuotaFull { .. } | WaitReason::EvaluationFull | WaitReason::StrangerFull { .. } => {
            Reason::QuotaFull
        }
        WaitReason::LeaderStarting => Reason::Trainer,
        WaitReason::LeaderPaused => Reason::ServerPaused,
        WaitReason::NoAgent => Reason::NoAgent,
        WaitReason::NoStrangers | WaitReason::ShutOut | WaitReason::EvaluationOfInvited => Reason::NoInvitation,
    }
}

/// What keeps the store from holding enough.
fn holding(node: &Node) -> Vec<DetectedWait> {
    let maintenance = node.core.maintenance();
    let mut found = match maintenance.intake() {
        Intake::Open => Vec::new(),
        Intake::Full => {
            let message = "the store is full: this node serves its data but accepts no new replicas";
            vec![DetectedWait::new(Reason::DiskFull, "", message)]
        }
        Intake::Draining => {
            let waits = node.drain_status().waits.into_iter();
            waits.map(|message| DetectedWait::new(Reason::Draining, "", message)).collect()
        }
    };
    let trouble = maintenance.status().trouble;
    found
        .extend(trouble.map(|t| DetectedWait::new(Reason::FewCopies, "", format!("cannot keep enough replicas: {t}"))));
    found
}

/// What holds up the models whose groups this node is in, and the jobs that it leads.
fn models(node: &Node) -> Vec<DetectedWait> {
    let core = &node.core;
    let known = core.models().list();
    let (mut found, mut led) = (Vec::new(), Vec::new());
    for announced @ ModelAnnouncement { model, .. } in &known {
        let groups = core.groups();
        let (Some(view), Some(state)) = (groups.leadership(model), groups.state(model)) else { continue };
        let (view, message) = (view.get(), |message: &str| of_model(known.len(), model, message));
        if let Some(why) = &view.wait {
            let reason = if groups.is_disk_failing() { Reason::DiskFailing } else { Reason::NoLeader };
            found.push(DetectedWait::new(reason, model, message(why)));
        }
        let Some(leader) = core.leader(model).filter(|_| view.is_self && core.paused().is_none()) else { continue };
        let lack = if state.borrow().running_job().is_none() {
            state.borrow().promotions.current().is_none().then_some(Reason::NoJob)
        } else {
            leader.blocker().filter(|lack| *lack != Blocker::Ratings).map(|lack| reason_for(lack, announced))
        };
        let activity = leader.activity();
        let sentence = |quotes| message(if quotes == Quotes::Shown { &activity.doing } else { &activity.redacted });
        led.extend(lack.map(|reason| DetectedWait::quoting(reason, model, sentence).untold()));
    }
    found.extend(led);
    found.extend(known.iter().filter_map(|announced| lack_elsewhere(core, announced)));
    found
}

/// What holds up the running job of a model that another node leads, as that announces it.
fn lack_elsewhere(core: &NodeCore, announced: &ModelAnnouncement) -> Option<DetectedWait> {
    let (leader, _) = announced.leader.filter(|(leader, _)| *leader != core.node())?;
    let lack = announced.blocker.filter(|_| core.membership().is_live(leader))?;
    let message = match lack {
        Blocker::Trainer => "the job's trainer is not ready",
        Blocker::SoundAgents => "agents fail one episode after the other",
        Blocker::Clients if announced.agents == JobAgents::OfScript => {
            "no script asks for the job's episodes, and clients' own agents do not run a script's job"
        }
        Blocker::Clients => "no client asks for the job's episodes",
        Blocker::Judges => "a judge of the job gives no scores",
        Blocker::Ratings => return None,
    };
    let message = format!("{message}, reports {}, which leads {}", leader.short(), announced.model);
    Some(DetectedWait { is_heard: true, ..DetectedWait::new(reason_for(lack, announced), &announced.model, message) })
}

fn reason_for(lack: Blocker, announced: &ModelAnnouncement) -> Reason {
    if lack == Blocker::Clients && announced.agents == JobAgents::OfScript { Reason::NoScript } else { lack.into() }
}

/// What is said of one of `models` models: a message about the only one need not name it.
pub(crate) fn of_model(models: usize, model: &ModelName, message: &str) -> String {
    if models > 1 { format!("{model}: {message}") } else { message.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_keeps_its_begin_while_its_words_change_and_begins_anew_after_its_end() {
        let waits = Waits::default();
        let full = |have: u32| vec![DetectedWait::new(Reason::QuotaFull, "m", format!("{have} of 8 run"))];
        let since = |found, now| waits.note(found, Timestamp(now)).iter().map(|w| w.since.0).collect::<Vec<_>>();
        assert_eq!(since(full(7), 1000), [1000]);
        assert_eq!((since(full(8), 3000), waits.list()[0].text.as_str()), (vec![1000], "8 of 8 run"));
        let other = DetectedWait::new(Reason::QuotaFull, "n", "8 of 8 run");
        assert_eq!(since(full(8).into_iter().chain([other]).collect(), 5000), [1000, 5000]);
        assert_eq!(since(Vec::new(), 7000), Vec::<u64>::new(), "it vanishes with its cause");
        assert_eq!(since(full(8), 9000), [9000]);
    }

    #[test]
    fn a_wait_that_began_before_it_was_seen_is_as_old_as_it_is() {
        let waits = Waits::default();
        let paused = DetectedWait { since: Some(Timestamp(1000)), ..DetectedWait::new(Reason::Paused, "", "paused") };
        let wait = waits.note(vec![paused], Timestamp(61_000)).remove(0);
        assert_eq!(wait.since, Timestamp(1000));
        assert!(wait.age() >= Duration::from_secs(60), "{:?}", wait.age());
    }

    #[test]
    fn an_agent_that_ends_no_episode_any_more_is_named_with_its_error() {
        let message = |failed_in_a_row| {
            let last_failure = Some(starling_protocol::cause::Cause {
                reason: "agent exited with exit code 1".into(),
                stderr: "Traceback\nKeyError: 'x'\n".into(),
            });
            failing(&RunnerStats { failed_in_a_row, last_failure, ended: 9, ..RunnerStats::default() })
        };
        let found = message(3).unwrap();
        assert_eq!(found.reason, Reason::AgentsFail);
        assert_eq!(found.text, "this node's agent failed 3 episodes in a row: KeyError: 'x'");
        assert_eq!(found.redacted.as_deref(), Some("this node's agent failed 3 episodes in a row"));
        assert!(message(2).is_none() && failing(&RunnerStats::default()).is_none());
    }

    #[test]
    fn a_paused_leader_is_to_be_resumed() {
        let remedy = by_leader(&WaitReason::LeaderPaused).remedy().unwrap();
        assert!(remedy.contains("`starling node resume`") && !remedy.contains("reopen"), "{remedy}");
    }

    #[test]
    fn ends_under_way_are_a_wait_only_once_one_is_late() {
        let after = |waited| {
            let ending_since = Instant::now().checked_sub(waited);
            late_ends(&RunnerStats { ending: 3, ending_since, ..RunnerStats::default() }).map(|found| found.text)
        };
        assert_eq!(after(Duration::ZERO), None);
        assert_eq!(
            after(END_TOLD_AFTER).as_deref(),
            Some("waiting for enough nodes to store the results of 3 episodes")
        );
    }

    #[test]
    fn a_wait_is_shown_by_its_name_with_what_helps() {
        let waits = Waits::default();
        let shown = waits.note(vec![DetectedWait::new(Reason::DiskFull, "", "full")], Timestamp(5));
        let shown = serde_json::to_value(shown[0].to_api(Quotes::Shown)).unwrap();
        assert_eq!(shown["reason"], "disk_full");
        assert_eq!((&shown["since"], &shown["text"]), (&5.into(), &"full".into()));
        assert!(shown["remedy"].as_str().unwrap().contains("--store-quota"));
        assert_eq!(Reason::PeersUnreachable.name(), "peers_unreachable");
    }
}
