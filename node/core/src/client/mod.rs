//! The node as a client of the mesh: leases from leaders, tokens from servers, rollouts onto holders.
//!
//! ```text
//! claim ─▶ leader ─▶ assignments, renewals          generate ─▶ server ─▶ tokens … lost? ─▶ next server ─▶ tokens,
//! receipt
//! seal ─▶ signed rollout ─▶ `replication` holders ─▶ acknowledged
//! ```
//!
//! HTTP and chat formats lie above, in the gateway. A completion outlives its server, see [`Generation`].

mod agents;
mod attempt;
mod block;
mod callers;
mod generation;
mod images;
mod leases;
mod long_tasks;
mod pace;
mod pending;
mod prefill;
mod progress;
mod routing;
mod scoring;
mod server_stats;
mod servers;
mod slots;
mod speed;
mod volunteers;

pub use callers::CollectionError;
pub use generation::{Generation, GenerationError};
pub use leases::Lease;
pub use long_tasks::LongTaskError;
pub use pending::AwaitedPeer;
pub use starling_protocol::completion::CompletionEvent;
pub use starling_protocol::rollout::SealError;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use starling_protocol::assignment::{Assignment, SignedLease};
use starling_protocol::cause::{AbortKind, Cause};
use starling_protocol::deployment::{Bundle, BundleId};
use starling_protocol::node_status::ClientCounts;
use starling_protocol::planted::{self, Bug};
use starling_protocol::rollout::{ROLLOUT_LEN_BYTES_MAX, Rollout, RolloutError};
use starling_protocol::script::JobAgents;
use starling_protocol::volunteers::ExcludedCalls;
use starling_protocol::wire::{AgentCode, Ask, Generate, JobAsk, LeaderReply, WaitReason};
use starling_protocol::words::count;
use starling_protocol::{EpisodeId, JobId, ModelName, NodeId, RolloutId};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use crate::NodeCore;
use crate::rollouts::{Ended, ReplicateError};
use crate::runtime::spawn;
use crate::slow_peers::SlowPeers;
use agents::Agents;
use block::Blocks;
use leases::Leases;
use pending::{Pending, Requests};
use scoring::Scorers;
use server_stats::ServerStats;
use slots::Round;
use starling_protocol::node_status::SlowPeer;

/// Time limits of a client, and the deployers that it trusts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientConfig {
    /// How long a request waits for a server when there is none, counted from its last token. Default 60 s: a server's
    /// death is known after 3 s (SWIM), an operator's restart or a new server takes some seconds to start, 10 s to
    /// fetch 1 GiB of weights at 100 MiB/s and 2 s to be announced, and that twice over is 40 s. It stays far below the
    /// 600 s that the providers' SDKs wait for an answer.
    pub server_wait: Duration,
    /// How long a request waits for a server that has the request and is silent, or that restarts its engine, counted
    /// from its last token or report of progress. Default 240 s, for an engine that reports no progress in a
    /// long prompt. It lies below the gateway's own 300 s, so that the reason given is the one that names the server.
    pub silence_max: Duration,
    /// How long a server may report progress without a token before another is asked too; each token that it has
    /// prefilled adds a second. Default 10 min, as long as the providers' SDKs wait for an answer.
    pub progress_hedge: Duration,
    /// The same until the completion fails. Default 1 h: a queue of ten prompts of 8,000 tokens on a small CPU.
    pub progress_max: Duration,
    /// Deployers whose agents this client runs, and no others. Default empty: all deployers that jobs trust.
    pub agents_from: Vec<NodeId>,
    /// Whether agents without a sandbox get completions of untrusted servers. Default false.
    pub trusts_strangers: bool,
    /// The time limit of the agents that this node starts; steps wait at least this long for one. Default zero.
    pub time_limit: Duration,
}

impl Default for ClientConfig {
    fn default() -> Self {
        Self {
            server_wait: Duration::from_secs(60),
            silence_max: Duration::from_secs(240),
            progress_hedge: Duration::from_secs(600),
            progress_max: Duration::from_secs(3600),
            agents_from: Vec::new(),
            trusts_strangers: false,
            time_limit: Duration::ZERO,
        }
    }
}

/// The outcome of a claim, over all models asked.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Claimed {
    /// Episodes to run.
    pub assignments: Vec<Assignment>,
    /// The deployed agents that are to run these episodes.
    pub bundles: BTreeMap<BundleId, Bundle>,
    /// Episodes that are no longer leased by this node.
    pub revoked: Vec<EpisodeId>,
    /// The reason why there are fewer than wanted.
    pub wait: Option<String>,
    /// Whether every leader with running episodes of this node was reached.
    pub renewed: bool,
}

/// State that the parts of a client share.
#[derive(Debug)]
struct Inner {
    core: Arc<NodeCore>,
    config: ClientConfig,
    leases: Leases,
    blocks: Mutex<Blocks>,
    /// The models with a running job, in the order in which they last got a slot.
    turns: Mutex<Vec<ModelName>>,
    agents: Mutex<Agents>,
    servers: Mutex<BTreeMap<ModelName, ServerStats>>,
    slow_servers: SlowPeers,
    counts: Mutex<BTreeMap<ModelName, ClientCounts>>,
    /// Of one job for each model.
    excluded_calls: Mutex<BTreeMap<(ModelName, JobId), ExcludedCalls>>,
    /// Why the newest claim brought too few episodes, by model; `None`: its leader did not answer.
    held_back: Mutex<BTreeMap<ModelName, Option<WaitReason>>>,
    /// Why completions wait, each reason with the number of completions that have it.
    waits: Mutex<BTreeMap<String, usize>>,
    requests: Mutex<Requests>,
    scorers: Scorers,
    expansions: images::Expansions,
    /// Apart from `servers`, since scoring brings no tokens by which a speed could be measured.
    scoring_load: ServerStats,
    last_line: long_tasks::LastLine,
}

starling_send_sync::checked_send_sync!(
    Inner: core, config, leases, blocks, agents, servers, slow_servers, counts, held_back, waits, requests, scorers,
    expansions, scoring_load, last_line, turns, excluded_calls
);

impl Inner {
    fn count(&self, model: &ModelName, change: impl FnOnce(&mut ClientCounts)) {
        change(self.counts.lock().entry(model.clone()).or_default());
    }
}

/// The client of a node. Clones are the same client.
#[derive(Clone, Debug)]
pub struct Client(Arc<Inner>);

/// A [`Client`] for the node's own parts, which the client keeps alive.
#[derive(Debug)]
pub(crate) struct WeakClient(std::sync::Weak<Inner>);

impl WeakClient {
    pub(crate) fn upgrade(&self) -> Option<Client> {
        self.0.upgrade().map(Client)
    }
}

impl Client {
    /// A client of the node `core`.
    #[must_use]
    pub fn new(core: Arc<NodeCore>, config: ClientConfig) -> Self {
        let client = Self(Arc::new(Inner {
            core,
            config,
            leases: Leases::default(),
            blocks: Mutex::default(),
            turns: Mutex::default(),
            agents: Mutex::default(),
            servers: Mutex::default(),
            slow_servers: SlowPeers::default(),
            counts: Mutex::default(),
            excluded_calls: Mutex::default(),
            held_back: Mutex::default(),
            waits: Mutex::default(),
            requests: Mutex::default(),
            expansions: images::Expansions::default(),
            scorers: Scorers::default(),
            scoring_load: ServerStats::default(),
            last_line: long_tasks::LastLine::default(),
        }));
        client.core().scored_by(WeakClient(Arc::downgrade(&client.0)));
        client
    }

    #[must_use]
    pub fn core(&self) -> &Arc<NodeCore> {
        &self.0.core
    }

    /// The servers that completions have left because they were very slow.
    #[must_use]
    pub fn slow_servers(&self) -> Vec<SlowPeer> {
        self.0.slow_servers.list()
    }

    /// Claims up to `want` episodes of `models` (all with a running job when empty) and renews the leases of `running`.
    ///
    /// The client keeps a small block of episodes ahead, at its own pace, and begins those first. So it goes on for a
    /// while when a leader is out of reach; a block goes back when the node drains or nothing is claimed any more.
    pub async fn claim(&self, models: &[ModelName], want: usize, running: &[EpisodeId]) -> Claimed {
        self.claim_either(models, AgentCode::Own, want, running).await
    }

    /// Claims an episode of `models` (all with a running job when empty), or only of `job`, also if a block has others.
    /// If the caller goes away before there is an answer, the claimed episode is given back.
    pub async fn claim_one(&self, models: &[ModelName], job: Option<JobId>) -> Claimed {
        let mut models = models.to_vec();
        if let Some(job) = job {
            let running = self.0.core.models().running().into_iter().filter(|a| a.running_job == Some(job));
            let running = running.map(|a| a.model).filter(|m| models.is_empty() || models.contains(m));
            models = running.collect();
            if models.is_empty() {
                return Claimed { wait: Some(format!("job {job} does not run")), ..Claimed::default() };
            }
        }
        let (this, code) = (self.clone(), job.map_or(AgentCode::Own, AgentCode::OfJob));
        self.to_the_end(async move { this.claim_either(&models, code, 1, &[]).await }).await
    }

    async fn to_the_end(&self, claim: impl Future<Output = Claimed> + Send + 'static) -> Claimed {
        let (send, claimed) = oneshot::channel();
        let this = self.clone();
        drop(spawn(async move {
            if let Err(unheard) = send.send(claim.await) {
                for assignment in unheard.assignments {
                    this.abort(&assignment, "its caller went away".into()).await;
                }
            }
        }));
        claimed.await.unwrap_or_default()
    }

    /// As [`Client::claim`], for a caller that runs deployed agents. Each assignment names its bundle, the newest that
    /// is known as it begins, whenever it was leased; while a model has none, there are no episodes of it.
    pub async fn claim_deployed(&self, models: &[ModelName], want: usize, running: &[EpisodeId]) -> Claimed {
        let mut out = self.claim_either(models, AgentCode::Deployed, want, running).await;
        for mut a in std::mem::take(&mut out.assignments) {
            let chosen = self.0.agents.lock().choose(&a);
            match chosen {
                Ok(bundle) => {
                    a.bundle = Some(bundle.id());
                    self.0.leases.note_agent(a.episode, bundle.id());
                    out.bundles.entry(bundle.id()).or_insert(bundle);
                    out.assignments.push(a);
                }
                // Other nodes may be able to run the agent.
                Err(why) => {
                    self.abort(&a, why.to_string()).await;
                    out.wait = Some(why.to_string());
                }
            }
        }
        out
    }

    async fn claim_round(&self, Round { shares, running, code }: Round<'_>) -> Claimed {
        let inner = &self.0;
        let refusal = inner.core.refuses_work();
        let renews = running.is_some();
        let running = running.unwrap_or_default();
        let wants_any = shares.values().any(|share| *share > 0);
        let is_of_job = |a: &Assignment| !matches!(code, AgentCode::OfJob(job) if job != a.job);
        let (taken, given_back) = {
            let mut blocks = inner.blocks.lock();
            // A job may have ended since its episodes were leased ahead.
            let known = inner.core.models().running();
            let runs = |a: &Assignment| known.iter().any(|m| m.model == a.model && m.running_job == Some(a.job));
            // The block is the whole node's, and may have a late answer to a claim for the job's bundle.
            let is_of_script =
                |a: &Assignment| known.iter().any(|m| m.model == a.model && m.agents == JobAgents::OfScript);
            let fit = |a: &Assignment| is_of_job(a) && runs(a) && !(code == AgentCode::Own && is_of_script(a));
            let taken = blocks.take(shares, fit, |id| inner.leases.is_sure(id));
            (taken, blocks.give_back(refusal.is_some(), |a| !runs(a)))
        };
        for (model, assignments) in given_back {
            self.give_back(&model, assignments.iter().map(|a| a.episode), "its client does not begin it").await;
        }
        let mut by_model: BTreeMap<ModelName, Vec<SignedLease>> = BTreeMap::new();
        for lease in running.iter().filter_map(|id| inner.leases.get(*id)) {
            let held = lease.assignment.signed_lease();
            by_model.entry(lease.assignment.model).or_default().extend(held);
        }
        // Episodes that begin now are renewed too: their leases may have been given a while ago.
        for a in &taken {
            by_model.entry(a.model.clone()).or_default().extend(a.signed_lease());
        }
        let mut blocks: BTreeMap<ModelName, Vec<SignedLease>> = BTreeMap::new();
        for a in inner.blocks.lock().held() {
            blocks.entry(a.model.clone()).or_default().extend(a.signed_lease());
        }
        for model in shares.keys().chain(blocks.keys()) {
            by_model.entry(model.clone()).or_default();
        }
        // Several tasks may claim here, and another one may have been told of a loss: the task that runs the episode
        // must hear of it too.
        let revoked = inner.leases.lost(running);
        let mut out = Claimed { renewed: true, assignments: taken, revoked, ..Claimed::default() };
        for (model, running) in by_model {
            let block = blocks.remove(&model).unwrap_or_default();
            let held = [&running[..], &block[..]].concat();
            // For models that were not asked for, only leases held here are renewed.
            let want = shares.get(&model).copied().unwrap_or(0);
            let refused =
                inner.agents.lock().refused(&model).filter(|_| code == AgentCode::Deployed).map(ToString::to_string);
            let left = if refused.is_some() { 0 } else { want.saturating_sub(out.count_of(&model)) };
            let left = u32::try_from(left).unwrap_or(u32::MAX);
            if want == 0 && !renews || left == 0 && held.is_empty() && refused.is_none() {
                continue;
            }
            // The block had enough episodes, and its leader did not answer a moment ago: no lease is renewed now.
            let silent = wants_any && shares.contains_key(&model) && left == 0 && inner.blocks.lock().is_silent(&model);
            if silent {
                out.renewed &= held.is_empty();
                continue;
            }
            if held.is_empty()
                && let Some(why) = inner.blocks.lock().held_back(&model)
            {
                out.wait = Some(why.to_owned());
                continue;
            }
            let ahead = if want > 0 && refused.is_none() { inner.blocks.lock().wanted_size() } else { 0 };
            let claim = JobAsk::Claim {
                want: left,
                ahead: u32::try_from(ahead).unwrap_or(u32::MAX),
                block,
                running,
                code,
                time_limit_s: Some(u32::try_from(inner.config.time_limit.as_secs()).unwrap_or(u32::MAX)),
            };
            let asked = self.clone().ask(model.clone(), claim, left, held);
            // Episodes from the block should begin now, not when a leader that is away has answered.
            // Nor should such a leader hold up the other jobs.
            let holds_up_others = wants_any && shares.len() > 1 && inner.blocks.lock().has_failed(&model);
            let answer = if out.assignments.is_empty() && !holds_up_others {
                asked.await
            } else {
                self.answer_soon(&model, asked).await
            };
            let (fitting, others): (Vec<_>, Vec<_>) = answer.assignments.into_iter().partition(is_of_job);
            out.assignments.extend(fitting);
            inner.blocks.lock().add(others);
            // The caller does not know of episodes that have not begun.
            out.assignments.retain(|a| !answer.revoked.contains(&a.episode));
            out.revoked.extend(answer.revoked);
            out.renewed &= answer.renewed;
            out.wait = refused.or(answer.wait).filter(|_| refusal.is_none()).or(out.wait);
        }
        out.revoked.extend(inner.blocks.lock().take_revoked());
        inner.blocks.lock().note_begun(out.assignments.len());
        out
    }

    /// Claims `left` episodes and enough to fill the block; those beyond `left` go into the block.
    async fn ask(self, model: ModelName, claim: JobAsk, left: u32, running: Vec<SignedLease>) -> Claimed {
        let inner = &self.0;
        // A claim that only renews counts as no wait.
        let asking = (left > 0).then(|| {
            let what = format!("{model}: no answer yet from its leader, which was asked for episodes");
            Pending::new(inner, AwaitedPeer::Leader, what)
        });
        let deployed = matches!(claim, JobAsk::Claim { code: AgentCode::Deployed, .. });
        let reply = inner.core.ask_leader(&model, Ask::Job(claim)).await;
        drop(asking);
        if left > 0 {
            let why = match &reply {
                Ok(LeaderReply::Assigned { wait, .. }) => wait.clone().map(Some),
                Ok(_) => None,
                Err(_no_leader) => Some(None),
            };
            let mut held_back = inner.held_back.lock();
            match why {
                Some(why) => held_back.insert(model.clone(), why),
                None => held_back.remove(&model),
            };
        }
        inner.blocks.lock().note_answer(&model, reply.is_ok());
        match reply {
            Ok(LeaderReply::Assigned { mut assignments, mut revoked, wait, retry_ms, agents }) => {
                if deployed {
                    let (offer, from) = (agents.map(|offer| *offer), &inner.config.agents_from);
                    inner.agents.lock().note(&model, offer, from, &**inner.core.verifier());
                }
                inner.leases.note(&assignments, &running, &revoked);
                let ahead = assignments.split_off(assignments.len().min(left as usize));
                let wait = wait.map(|w| describe(&model, &w));
                let mut blocks = inner.blocks.lock();
                blocks.add(ahead);
                revoked.retain(|id| !blocks.remove(&model, *id));
                if left > 0 {
                    let until = Instant::now() + Duration::from_millis(u64::from(retry_ms));
                    blocks.note_held_back(&model, wait.clone().map(|why| (why, until)));
                }
                Claimed { assignments, revoked, wait, renewed: true, ..Claimed::default() }
            }
            Ok(_) => Claimed { wait: Some(other_question(&model)), ..Claimed::default() },
            Err(e) => Claimed { wait: Some(e.to_string()), renewed: running.is_empty(), ..Claimed::default() },
        }
    }

    /// The answer, if it comes within [`block::PATIENCE`]. A later answer fills the block.
    async fn answer_soon(&self, model: &ModelName, asked: impl Future<Output = Claimed> + Send + 'static) -> Claimed {
        let (send, mut answer) = oneshot::channel();
        let this = self.clone();
        drop(spawn(async move {
            if let Err(late) = send.send(asked.await) {
                this.0.blocks.lock().add_late(late.assignments, late.revoked);
            }
        }));
        if let Ok(Ok(answer)) = timeout(block::PATIENCE, &mut answer).await {
            return answer;
        }
        answer.close();
        answer.try_recv().unwrap_or_else(|_not_yet| {
            self.0.blocks.lock().note_answer(model, false);
            Claimed { wait: Some(format!("{model}: its leader has not answered yet")), ..Claimed::default() }
        })
    }

    /// Why none of `models`, or no model at all if that is empty, has a job to ask for episodes.
    #[must_use]
    pub fn why_no_model(&self, models: &[ModelName]) -> String {
        let core = &self.0.core;
        let known = core.models().with_private();
        if known.is_empty() && core.is_cut_off() {
            "no other node of the mesh is reachable yet".into()
        } else if known.is_empty() {
            "no model is known on this mesh yet: submit a job".into()
        } else if known.iter().any(|a| a.running_job.is_some() && core.models().is_private(&a.model)) {
            "no job takes untrusted clients: a member's `starling ticket` invites this node".into()
        } else if models.is_empty() {
            "no job runs on this mesh".into()
        } else {
            let names: Vec<&str> = models.iter().map(ModelName::as_str).collect();
            format!("no job runs for {}", names.join(", "))
        }
    }

    /// The lease of an episode that runs here; `None` when its leader gave it to another node, or the episode is over.
    #[must_use]
    pub fn lease(&self, episode: EpisodeId) -> Option<Lease> {
        self.0.leases.get(episode)
    }

    /// Notes that the agent of `episode` runs in a sandbox, so that untrusted servers may generate for it.
    pub fn note_sandboxed(&self, episode: EpisodeId) {
        self.0.leases.note_sandboxed(episode);
    }

    /// Returns when a claim should renew leases: each three times within its length, so that one lost claim does not
    /// cost it. Cancel-safe; never returns while no episode is leased.
    pub async fn renewal_due(&self) {
        self.0.leases.renewal_due().await;
    }

    /// Starts an answer and waits until some server has taken the request. Dropping the future or the answer cancels
    /// it.
    ///
    /// # Errors
    /// [`GenerationError`].
    pub async fn generate(&self, request: Generate) -> Result<Generation, GenerationError> {
        if self.0.core.models().get(&request.model).is_none() {
            return Err(GenerationError::NoModel(request.model));
        }
        if request.max_tokens == 0 {
            return Err(GenerationError::Refused("field `max_tokens`: expected at least 1, got 0".into()));
        }
        let (tokens, max) = (request.prompt.len() as u64 + u64::from(request.max_tokens), request.tokens_max());
        if tokens > max as u64 {
            let reason =
                format!("prompt and completion of {tokens} tokens do not fit into a request, which holds {max}");
            return Err(GenerationError::Refused(reason));
        }
        self.0.count(&request.model, |c| c.generations += 1);
        let mut generation = Generation::new(self.0.clone(), request);
        generation.opened().await?;
        Ok(generation)
    }

    /// Seals an episode's record, and returns once as many nodes as its lease asks hold it durably.
    ///
    /// # Errors
    /// [`SealError`].
    pub async fn seal(&self, rollout: Rollout) -> Result<RolloutId, SealError> {
        let episode = rollout.episode;
        let ids = self.seal_together(vec![rollout]).await?;
        ids.first().copied().ok_or(SealError::LeaseLost(episode))
    }

    /// As [`Client::seal`], for the episodes of several models that end together: the same nodes hold them, each of
    /// them all or none. Returns their rollouts in the same order.
    ///
    /// # Errors
    /// [`SealError`]; then none is acknowledged.
    pub async fn seal_together(&self, mut rollouts: Vec<Rollout>) -> Result<Vec<RolloutId>, SealError> {
        let core = &self.0.core;
        let mut replication = 1;
        let mut ended = Vec::with_capacity(rollouts.len());
        for r in &mut rollouts {
            let lease = self.lease(r.episode).ok_or(SealError::LeaseLost(r.episode))?;
            r.excluded_calls = lease.excluded_calls;
            replication = replication.max(usize::from(lease.assignment.replication));
            ended.push(Ended { model: r.model.clone(), job: r.job, sealed: r.seal(&**core.signer())? });
        }
        let len: usize = ended.iter().map(|e| e.sealed.bytes.len()).sum();
        let Some(first) = rollouts.first() else { return Ok(Vec::new()) };
        if len > ROLLOUT_LEN_BYTES_MAX {
            let (field, expected) = ("timelines".into(), "envelopes of at most 4 MiB for all roles together");
            return Err(RolloutError::Field { episode: first.episode, field, expected, got: len.to_string() }.into());
        }
        let ids = ended.iter().map(|e| e.sealed.id).collect();
        let what = format!("{}: no answer yet from enough nodes that are to hold an ended episode", first.model);
        let _asking = Pending::new(&self.0, AwaitedPeer::Holders, what);
        // The upload may take minutes, and whole timelines take far more memory than their envelope.
        let episodes: Vec<EpisodeId> = rollouts.into_iter().map(|r| r.episode).collect();
        if planted::has(Bug::EndOneByOne) {
            for one in ended {
                core.rollouts().replicate_together(vec![one], replication).await.map_err(not_stored)?;
            }
        } else {
            core.rollouts().replicate_together(ended, replication).await.map_err(not_stored)?;
        }
        episodes.into_iter().for_each(|episode| self.0.leases.forget(episode));
        Ok(ids)
    }

    /// Gives back an episode that will not end here. If its leader does not hear of it, the lease runs out by itself.
    pub async fn abort(&self, assignment: &Assignment, cause: String) {
        self.give_back(&assignment.model, std::iter::once(assignment.episode), &cause).await;
    }

    /// Tells the leader that an agent failed after volunteers' tokens, if it did. Returns whether one of these volunteers
    /// is not accepted yet, so that the failure says nothing about the model, the agent or the task.
    pub async fn blame_volunteers(&self, episode: EpisodeId) -> bool {
        let Some(Lease { assignment, volunteers, .. }) = self.lease(episode) else { return false };
        self.0.blame_volunteers(&assignment.model, &volunteers).await
    }

    /// Tells the leader why an episode has failed, before the episode is given up.
    pub async fn report_failure(&self, episode: EpisodeId, kind: AbortKind, cause: Cause) {
        let Some(Lease { assignment, .. }) = self.lease(episode) else { return };
        let (bundle, model) = (assignment.bundle, assignment.model);
        let ask = Ask::Job(JobAsk::AgentFailed { episode, bundle, cause, kind });
        if let Err(e) = self.0.core.ask_leader(&model, ask).await {
            tracing::debug!(%model, error = %e, "the leader did not hear of an agent's failure");
        }
    }

    async fn give_back(&self, model: &ModelName, episodes: impl Iterator<Item = EpisodeId>, cause: &str) {
        let episodes: Vec<_> = episodes.map(|id| (id, cause.to_owned())).collect();
        episodes.iter().for_each(|(id, _)| self.0.leases.forget(*id));
        if let Err(e) = self.0.core.ask_leader(model, Ask::Job(JobAsk::Abort { episodes })).await {
            tracing::debug!(%model, error = %e, "the leader did not hear of an abort");
        }
    }

    /// Counters of all models together.
    #[must_use]
    pub fn counts(&self) -> ClientCounts {
        self.0.counts.lock().values().fold(ClientCounts::default(), |sum, c| ClientCounts {
            generations: sum.generations + c.generations,
            servers_lost: sum.servers_lost + c.servers_lost,
            hedges: sum.hedges + c.hedges,
            hedges_won: sum.hedges_won + c.hedges_won,
            unreceipted_tokens: sum.unreceipted_tokens + c.unreceipted_tokens,
        })
    }

    /// Counters of each model.
    #[must_use]
    pub fn counts_of_models(&self) -> BTreeMap<ModelName, ClientCounts> {
        self.0.counts.lock().clone()
    }

    /// The leaders' reasons why the newest claims brought too few episodes; `None` for a leader that did not answer.
    #[must_use]
    pub fn held_back(&self) -> BTreeMap<ModelName, Option<WaitReason>> {
        self.0.held_back.lock().clone()
    }

    /// The present waits of answers, claims and ended episodes, in words.
    #[must_use]
    pub fn waits(&self) -> Vec<String> {
        self.waits_for().into_iter().map(|(_, message)| message).collect()
    }

    /// [`Client::waits`], with whom each waits for.
    #[must_use]
    pub fn waits_for(&self) -> Vec<(AwaitedPeer, String)> {
        let message = |why: &String, n: usize| {
            let wait = if n == 1 { "waits" } else { "wait" };
            (AwaitedPeer::Servers, format!("{} {wait} for {why}", count(n, "completion")))
        };
        let answers: Vec<_> = self.0.waits.lock().iter().map(|(why, n)| message(why, *n)).collect();
        let requests = self.0.requests.lock().reported();
        answers.into_iter().chain(requests).collect()
    }
}

fn other_question(model: &ModelName) -> String {
    format!("{model}: its leader answered another question than was asked")
}

fn describe(model: &ModelName, wait: &WaitReason) -> String {
    match wait {
        WaitReason::NoJob => format!("{model}: no job runs"),
        WaitReason::QuotaFull { have, max } => {
            format!("{model}: {have} of at most {max} episodes are running or waiting to be trained on")
        }
        WaitReason::LeaderStarting => format!("{model}: the leader catches up with its log"),
        WaitReason::EvaluationFull => format!("{model}: all episodes of the evaluation are running"),
        WaitReason::Supervised => format!("{model}: its job trains on transcripts, and has no episodes"),
        WaitReason::TasksOfCallers => format!("{model}: its job gives episodes only to callers that bring their tasks"),
        WaitReason::TasksOfJob { .. } => format!("{model}: the job that runs has tasks of its own"),
        WaitReason::LeaderPaused => format!("{model}: its leader is paused, and no other server can lead"),
        WaitReason::NoAgent => format!("{model}: no agent is deployed; `starling agent deploy` brings one"),
        WaitReason::NoStrangers => format!(
            "{model}: this node has no invitation, and the job takes episodes of invited nodes only: join with a new `starling ticket`"
        ),
        WaitReason::StrangerFull { max } => {
            format!(
                "{model}: this node has no invitation, and runs at most {max} episodes until some have counted; those that it gave back count until their leases end"
            )
        }
        WaitReason::OfScript => format!(
            "{model}: its job belongs to a script, and takes other agents only with `clients = \"any\"` or if they are deployed while it runs"
        ),
        WaitReason::TasksOfFeedback => {
            format!("{model}: its job trains on rated calls, and needs agents only to evaluate")
        }
        WaitReason::ShutOut => format!("{model}: an owner shut this node out"),
        WaitReason::EvaluationOfInvited => {
            format!("{model}: it is being evaluated, which invited nodes alone do; this one has no invitation")
        }
    }
}

fn not_stored(e: ReplicateError) -> SealError {
    SealError::Storage(e.to_string())
}
