//! Modelled agents of a client node: they claim, call the model, think, fork, crash, hang, lie, and end. Their
//! calls go through the node's own client; only the agent program is modelled.

use super::key::SimKey;
use super::recorder::Recorder;
use crate::event::{Event, NodeIx, oldest_version};
use crate::scenario::{Job, StrangersWork};
use crate::throughput::Loss;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use starling_core::NodeCore;
use starling_core::client::{Client, ClientConfig, CompletionEvent, SealError};
use starling_core::runtime::spawn;
use starling_protocol::assignment::{Assignment, Purpose};
use starling_protocol::collection::CALLERS_SET;
use starling_protocol::image::{Image, ImageSpan, png_frame};
use starling_protocol::penalties::Penalties;
use starling_protocol::reward::{MAIN_AGENT, Reward};
use starling_protocol::role::RoleSpec;
use starling_protocol::rollout::Rollout;
use starling_protocol::timeline::{CanonicalMessage, Completion, TimelineTree, TurnInfo};
use starling_protocol::wire::Generate;
use starling_protocol::{EpisodeId, Hash, ModelName, RolloutId, TaskRef};
use starling_storage::{Batch, Durability, acknowledged};
use std::collections::BTreeMap;
use std::f64::consts::{SQRT_2, TAU};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

/// First and longest pause after a claim that brought too little, as in the agent runner.
const CLAIM_PAUSE: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(500));
/// Longest pause between attempts to end an episode.
const END_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The runner's time limit for an agent program, as a multiple of its lease.
const LIMIT_LEASES: u32 = 2;

/// Starts the node's agents in its scope; they end with it.
pub(crate) fn start(core: &Arc<NodeCore>, node: NodeIx, slots: usize, job: Arc<Job>, recorder: &Recorder) {
    let client = Client::new(core.clone(), ClientConfig { trusts_strangers: true, ..ClientConfig::default() });
    let watched = client.clone();
    drop(spawn(super::watcher::watch_state("client", move || Some(format!("{watched:?}")), recorder.clone())));
    let runner = Runner { client, node, slots, job, recorder: recorder.clone(), running: BTreeMap::new() };
    drop(spawn(runner.run()));
}

struct Runner {
    client: Client,
    node: NodeIx,
    slots: usize,
    job: Arc<Job>,
    recorder: Recorder,
    running: BTreeMap<EpisodeId, CancellationToken>,
}

impl Runner {
    async fn run(mut self) {
        let (done, mut ended) = mpsc::channel(self.slots);
        let mut pause = CLAIM_PAUSE.0;
        let mut claim_at = Instant::now();
        let mut idle_since = Instant::now();
        loop {
            let want = self.slots - self.running.len().min(self.slots);
            let client = self.client.clone();
            let renew = tokio::select! {
                biased;
                Some(episode) = ended.recv() => {
                    self.over(episode);
                    continue;
                }
                () = client.renewal_due(), if !self.running.is_empty() => true,
                () = sleep_until(claim_at), if want > 0 => false,
            };
            let running: Vec<EpisodeId> = self.running.keys().copied().collect();
            let mut claimed = self.client.claim(&[], if renew { 0 } else { want }, &running).await;
            for episode in claimed.revoked {
                if let Some(stop) = self.running.get(&episode) {
                    stop.cancel();
                }
            }
            let got = claimed.assignments.len();
            for assignment in claimed.assignments {
                match self.with_others(assignment).await {
                    Ok(assignments) => self.begin(assignments, &done),
                    Err(why) => claimed.wait = Some(why),
                }
            }
            if got > 0 || !self.running.is_empty() {
                idle_since = Instant::now();
            }
            let since = idle_since.elapsed();
            self.recorder.record(Event::Waits { node: self.node, since, reason: claimed.wait });
            if !renew {
                pause = if got >= want { Duration::ZERO } else { (pause * 2).clamp(CLAIM_PAUSE.0, CLAIM_PAUSE.1) };
                claim_at = Instant::now() + pause;
            }
        }
    }

    /// Leases the episodes of the other models that learn from this one, all or none.
    async fn with_others(&self, assignment: Assignment) -> Result<Vec<Assignment>, String> {
        let learns = |role: &RoleSpec| if let RoleSpec::Learns(model) = role { Some(model.clone()) } else { None };
        let others: Vec<ModelName> = assignment.roles.values().filter_map(learns).collect();
        let mut all = vec![assignment];
        for model in others {
            let claimed = self.client.claim_for_task(&model).await;
            all.extend(claimed.assignments);
            if all.last().is_none_or(|last| last.model != model) {
                for assignment in &all {
                    self.client.abort(assignment, "another model of the episode is not to be had".into()).await;
                }
                return Err(claimed.wait.unwrap_or_else(|| format!("{model}: no episode, and no reason")));
            }
        }
        Ok(all)
    }

    fn over(&mut self, episode: EpisodeId) {
        if self.running.remove(&episode).is_some() {
            self.recorder.record(Event::Released { node: self.node, episode });
        }
    }

    /// Begins an episode: of one model, or of the first one with the others that learn from it.
    fn begin(&mut self, assignments: Vec<Assignment>, done: &mpsc::Sender<EpisodeId>) {
        let (node, stop) = (self.node, CancellationToken::new());
        if let Some(first) = assignments.iter().find(|a| a.model.as_str() == super::setup::FIRST_MODEL) {
            self.recorder.note_model_of(node, self.client.core().models().id_of(&first.model));
        }
        for a in &assignments {
            let (episode, model, term) = (a.episode, a.model.clone(), a.term);
            self.recorder.record(Event::Granted { node, episode, model, term });
            self.running.insert(episode, stop.clone());
        }
        let Some(first) = assignments.first() else { return };
        let limit = Duration::from_millis(first.lease_ttl_ms) * LIMIT_LEASES;
        let agent = Agent {
            client: self.client.clone(),
            node,
            rng: ChaCha8Rng::seed_from_u64(first.seed),
            job: self.job.clone(),
            recorder: self.recorder.clone(),
            started: (self.client.core().clock())(),
            turn_tokens: None,
            parts: assignments
                .iter()
                .map(|a| Part { assignment: a.clone(), tree: TimelineTree::default(), images: Vec::new() })
                .collect(),
        };
        let done = done.clone();
        drop(spawn(async move {
            let (client, recorder) = (agent.client.clone(), agent.recorder.clone());
            let outcome = tokio::select! {
            biased;
            () = stop.cancelled() => Outcome::Revoked,
            o = agent.play(limit) => o,
            };
            match outcome {
                Outcome::Ended => {}
                Outcome::Revoked => recorder.meter(|meter, _| meter.note_lost(Loss::Revoked)),
                Outcome::Aborted(_) => recorder.meter(|meter, _| meter.note_lost(Loss::Failed)),
            }
            for assignment in assignments {
                if let Outcome::Aborted(cause) = outcome {
                    client.abort(&assignment, cause.to_owned()).await;
                }
                let _gone = done.send(assignment.episode).await;
            }
        }));
    }
}

enum Outcome {
    Ended,
    Revoked,
    Aborted(&'static str),
}

/// One episode's agent.
struct Agent {
    client: Client,
    node: NodeIx,
    rng: ChaCha8Rng,
    job: Arc<Job>,
    recorder: Recorder,
    started: starling_protocol::Timestamp,
    /// The parts of its models; the job's own model comes first.
    parts: Vec<Part>,
    /// The tokens of each completion, if the job draws the lengths of whole episodes.
    turn_tokens: Option<u32>,
}

/// One model's part in an episode.
struct Part {
    assignment: Assignment,
    tree: TimelineTree,
    images: Vec<Arc<Image>>,
}

impl Agent {
    /// Only an agent that hangs, or cannot hand in its rollout, reaches the time `limit`.
    async fn play(mut self, limit: Duration) -> Outcome {
        let turns = self.rng.random_range(self.job.turns.0..=self.job.turns.1);
        let crashes_at = self.rng.random_bool(self.job.agent_crash).then(|| self.rng.random_range(0..turns));
        let hangs = self.rng.random_bool(self.job.agent_hang);
        let forks = self.rng.random_bool(self.job.agent_fork);
        self.turn_tokens = self.job.lengths.map(|lengths| {
            let mut of_task = ChaCha8Rng::seed_from_u64(self.parts[0].assignment.task.index.into());
            let factor =
                log_normal(&mut of_task, lengths.sigma / SQRT_2) * log_normal(&mut self.rng, lengths.sigma / SQRT_2);
            #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "positive, and capped below")]
            let tokens = (f64::from(lengths.mean) * factor) as u32;
            (tokens.min(lengths.max) / turns).max(1)
        });
        let width = self.turn_tokens.unwrap_or(0) as usize;
        let padded = |text: &str| text.to_owned() + &" ".repeat(width.saturating_sub(text.len()));
        let task = padded(&self.parts[0].assignment.task_line);
        let mut histories = vec![vec![("user", task)]; self.parts.len()];
        for turn in 0..turns {
            if crashes_at == Some(turn) {
                return Outcome::Aborted("the agent crashed");
            }
            for (part, messages) in histories.iter_mut().enumerate() {
                let Some(answer) = self.call(part, messages).await else {
                    return Outcome::Aborted("the model cannot be reached");
                };
                messages.push(("assistant", answer));
            }
            let thinks = Duration::from_millis(self.rng.random_range(1..120));
            sleep(self.job.lengths.map_or(thinks, |it| it.tool_s.mul_f64(log_normal(&mut self.rng, it.sigma)))).await;
            histories.iter_mut().for_each(|messages| messages.push(("tool", padded(&format!("result {turn}")))));
        }
        if forks {
            let sub = [("user", format!("sub-agent of {}", self.parts[0].assignment.task.id))];
            if self.call(0, &sub).await.is_none() {
                return Outcome::Aborted("the model cannot be reached");
            }
        }
        if hangs {
            sleep(limit).await;
            return Outcome::Aborted("time limit");
        }
        tokio::time::timeout(limit, self.end()).await.unwrap_or(Outcome::Aborted("time limit"))
    }

    /// Calls one of its models and records the call in that model's tree. `None` when no server answered.
    async fn call(&mut self, part: usize, messages: &[(&'static str, String)]) -> Option<String> {
        let canonical: Vec<CanonicalMessage<'_>> = messages.iter().map(|(role, text)| message(role, text)).collect();
        let part = &mut self.parts[part];
        let mut plan = part.tree.begin_call(Hash::of(b"no tools"), &canonical);
        let mut prompt = plan.history_tokens.clone();
        let mut new: Vec<u32> =
            messages[plan.known_messages..].iter().flat_map(|(_, text)| text.bytes().map(u32::from)).collect();
        if self.job.image_kb > 0 {
            // The episodes of a group share their first screenshot.
            let screen =
                Hash::of(format!("{messages:?}").as_bytes()).0.repeat(usize::from(self.job.image_kb) * 1000 / 32);
            let image = Arc::new(Image::new(png_frame(1280, 720, &screen)).ok()?);
            let (start, tokens) =
                (prompt.len() + new.len(), self.client.expand_image(&part.assignment.model, &image).await.ok()?);
            plan.images.push(ImageSpan::new(start..start + tokens.len(), image.id()));
            new.extend_from_slice(&tokens);
            part.images.push(image);
        }
        prompt.extend_from_slice(&new);
        self.recorder.meter(|meter, _| meter.prefill_new += new.len() as u64);
        let max_tokens =
            self.turn_tokens.unwrap_or_else(|| self.rng.random_range(self.job.tokens.0..=self.job.tokens.1));
        let tries_uncheckable = self.job.strangers == StrangersWork::Checked && self.job.lengths.is_none();
        let (model, episode) = (part.assignment.model.clone(), part.assignment.episode);
        let request = Generate {
            top_k: if tries_uncheckable && self.rng.random_bool(0.1) { 5 } else { 0 },
            call: u32::try_from(part.tree.turns()).unwrap_or(u32::MAX),
            lease: part.assignment.signed_lease().map(Box::new),
            images: plan.images.clone(),
            is_buffered: !part.assignment.seed.is_multiple_of(3),
            ..plain_request(model, episode, prompt, (self.rng.random(), max_tokens))
        };
        let (completion, info) = complete(&self.client, request).await?;
        let text = completion.tokens.iter().take(64).map(|t| format!("{t:02x}")).collect::<String>();
        part.tree.end_call(&plan, &new, completion, &message("assistant", &text), info);
        Some(text)
    }

    async fn end(self) -> Outcome {
        let core = self.client.core().clone();
        let mut rollouts: Vec<Rollout> = self.parts.iter().map(|part| self.record(part)).collect();
        // The client adds these when it seals, and the checkers need the ids before that.
        for rollout in &mut rollouts {
            rollout.excluded_calls = self.client.lease(rollout.episode).map(|it| it.excluded_calls).unwrap_or_default();
        }
        // Forging is the client's choice, so another run with the same seed may be honest.
        let mut of_run = ChaCha8Rng::from_seed(Hash::of(&self.parts[0].assignment.episode.0).0);
        if of_run.random_bool(self.job.forged) {
            return self.forge(rollouts.swap_remove(0)).await;
        }
        let sealed: Result<Vec<_>, _> = rollouts.iter().map(|r| r.seal(&SimKey(core.node())).map(|s| s.id)).collect();
        let sealed = match sealed {
            Ok(ids) => ids,
            Err(error) => {
                tracing::warn!(%error, "a rollout that cannot be sealed");
                return Outcome::Aborted("not a rollout");
            }
        };
        for (id, rollout) in sealed.iter().zip(&rollouts) {
            let others = sealed.iter().filter(|other| *other != id);
            self.record_sealed(*id, rollout, false, others.copied().collect());
        }
        let replication = self.parts.iter().map(|part| usize::from(part.assignment.replication)).max().unwrap_or(1);
        let mut pause = CLAIM_PAUSE.0;
        loop {
            let live = core.invited().holders().len();
            let promised = replication.min(live);
            match self.client.seal_together(rollouts.clone()).await {
                // No step consumes an evaluation's rollouts, so the checkers would take their deletion for a loss.
                Ok(_) if self.parts[0].assignment.purpose != Purpose::Train => return Outcome::Ended,
                Ok(ids) => {
                    ids.into_iter().for_each(|id| self.acknowledged(id, promised));
                    return Outcome::Ended;
                }
                Err(SealError::Storage(error)) => {
                    tracing::debug!(%error, "not acknowledged yet");
                    sleep(pause).await;
                    pause = (pause * 2).min(END_PAUSE_MAX);
                }
                Err(SealError::LeaseLost(_)) => return Outcome::Revoked,
                Err(SealError::Invalid(error)) => {
                    tracing::warn!(%error, "a rollout that cannot be sealed");
                    return Outcome::Aborted("not a rollout");
                }
            }
        }
    }

    /// The rollout for one of its models, to be sealed together with the others.
    fn record(&self, part: &Part) -> Rollout {
        let core = self.client.core();
        let mut rollout = Rollout::begin(&part.assignment, core.node(), "simulated".into(), self.started);
        rollout.ended = (core.clock())();
        part.tree.fill(&mut rollout);
        let own = &self.parts[0].assignment;
        if own.episode != part.assignment.episode {
            let id = format!("{}/{}", own.task.set, own.task.id);
            rollout.task = TaskRef { set: CALLERS_SET.into(), index: 0, id };
        }
        let others = self.parts.iter().map(|other| other.assignment.episode);
        rollout.ended_with = others.filter(|other| *other != part.assignment.episode).collect();
        // Any function of the tokens will do as a reward, if groups differ.
        let sum: u32 = rollout.timelines.iter().flat_map(|t| &t.tokens).sum();
        #[expect(clippy::cast_precision_loss, reason = "below 100")]
        let reward = (sum % 100) as f32 / 100.0;
        rollout.reward = reward.into();
        rollout
    }

    fn record_sealed(&self, id: RolloutId, rollout: &Rollout, forged: bool, ended_with: Vec<RolloutId>) {
        let (node, model, oldest) = (self.node, rollout.model.clone(), oldest_version(rollout));
        let (episode, task) = (rollout.episode, rollout.task.index);
        let tokens = rollout.turns.iter().map(|turn| u64::from(turn.completion_len)).sum();
        self.recorder.meter(|meter, _| meter.note_finished(id, tokens));
        self.recorder.record(Event::Sealed { node, rollout: id, episode, model, oldest, forged, ended_with, task });
    }

    fn acknowledged(&self, rollout: RolloutId, promised: usize) {
        let store = self.client.core().store();
        let recorded = acknowledged::promise(&**store, rollout).ok().flatten();
        let holders = match recorded {
            Some(record) => self.recorder.indices(&record.holders),
            // A client whose disk has failed records no holders, and must have as many all the same.
            None if store.write(Batch::new(), Durability::Buffered).is_err() => self.recorder.oracle(|oracle| {
                let facts = oracle.rollouts.get(&rollout).into_iter();
                facts.flat_map(|facts| facts.durable.iter().chain(facts.destroyed.keys())).copied().collect()
            }),
            None => Vec::new(),
        };
        self.recorder.record(Event::Acknowledged {
            node: self.node,
            rollout,
            holders,
            promised: u32::try_from(promised).unwrap_or(u32::MAX),
        });
    }

    /// Acts as a dishonest client: it puts tokens that no server sampled under receipts for others.
    async fn forge(mut self, mut rollout: Rollout) -> Outcome {
        rollout.reward = Reward::Episode(1.0);
        for t in rollout.timelines.iter_mut() {
            for (id, trains) in t.tokens.iter_mut().zip(&t.loss_mask) {
                if *trains {
                    *id = self.rng.random_range(0..256);
                }
            }
        }
        if let Ok(sealed) = rollout.seal(&SimKey(self.client.core().node())) {
            self.record_sealed(sealed.id, &rollout, true, Vec::new());
        }
        // Holders store it like any other, as they check the envelope only. The leader must refuse it.
        match self.client.seal(rollout).await {
            Ok(_) => Outcome::Ended,
            Err(_) => Outcome::Aborted("a forgery was refused"),
        }
    }
}

/// The first call of an episode without a lease.
pub(super) fn plain_request(
    model: ModelName,
    episode: EpisodeId,
    prompt: Vec<u32>,
    (seed, max_tokens): (u64, u32),
) -> Generate {
    Generate {
        model,
        prompt,
        temperature: 1.0,
        top_p: 1.0,
        top_k: 0,
        min_p: 0.0,
        penalties: Penalties::default(),
        logit_bias: Vec::new(),
        grammar: None,
        seed,
        drawn: 0,
        max_tokens,
        stop_token_ids: Vec::new(),
        top_logprobs: 0,
        episode,
        call: 0,
        lease: None,
        oldest_version: Default::default(),
        can_move: false,
        priority: 0,
        images: Vec::new(),
        is_buffered: false,
    }
}

/// The whole answer to `request`; `None` when no server answered.
pub(super) async fn complete(client: &Client, request: Generate) -> Option<(Completion, TurnInfo)> {
    let started = Instant::now();
    let mut generation = client.generate(request).await.ok()?;
    let mut completion = Completion::default();
    let (finish, receipt) = loop {
        let event = generation.next().await?;
        if matches!(event, Ok(CompletionEvent::Restart(_))) {
            completion = Completion::default();
        }
        match event {
            Ok(CompletionEvent::Tokens(tokens) | CompletionEvent::Restart(tokens)) => {
                for t in tokens {
                    completion.tokens.push(t.id);
                    completion.logprobs.push(t.logprob);
                    completion.versions.push(t.version);
                }
            }
            Ok(CompletionEvent::Progress(_)) => {}
            Ok(CompletionEvent::End { finish, receipt }) => break (finish, receipt),
            Err(error) => {
                tracing::debug!(%error, "an answer failed");
                return None;
            }
        }
    };
    let duration_ms = u32::try_from(started.elapsed().as_millis()).unwrap_or(u32::MAX);
    Some((completion, TurnInfo { finish, temperature: 1.0, duration_ms, receipt, agent: MAIN_AGENT.into() }))
}

/// A log-normal number with the mean 1, by the Box–Muller transform.
fn log_normal(rng: &mut ChaCha8Rng, sigma: f64) -> f64 {
    let normal = (-2.0 * libm::log(1.0 - rng.random::<f64>())).sqrt() * libm::cos(TAU * rng.random::<f64>());
    libm::exp(sigma * normal - sigma * sigma / 2.0)
}

fn message<'a>(role: &'a str, text: &'a str) -> CanonicalMessage<'a> {
    CanonicalMessage { role: role.into(), text: text.into(), ..CanonicalMessage::default() }
}
