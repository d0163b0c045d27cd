//! Episodes that must not train: of tokens that nobody sampled, or that nobody leased to the node that brings them.

use super::{LIMIT, Liar};
use crate::event::Event;
use crate::scenario::Lie;
use crate::sim::key::SimKey;
use crate::sim::setup::TASKS;
use rand::RngExt;
use serde_bytes::ByteBuf;
use starling_protocol::assignment::{Assignment, Purpose};
use starling_protocol::codec::{decode, encode};
use starling_protocol::penalties::Penalties;
use starling_protocol::reward::{MAIN_AGENT, Reward};
use starling_protocol::role::Roles;
use starling_protocol::rollout::{Draw, FinishReason, Receipt, Rollout, Sampled, Timeline, Turn, TurnReceipt};
use starling_protocol::sampling::Sampling;
use starling_protocol::timeline::HistoryRule;
use starling_protocol::wire::{
    AgentCode, Ask, FRAME_LEN_BYTES_MAX, Generate, GenerateFrame, JobAsk, LeaderReply, RolloutAnnouncement,
    RolloutCall, RolloutReply, Service, TokenFrame,
};
use starling_protocol::{EpisodeId, GroupId, ModelName, NodeId, PolicyVersion, TaskRef, Term, Timestamp};
use starling_storage::{Durability, rollouts};
use tokio::time::timeout;

/// Tokens of an invented answer.
const TOKENS: u32 = 8;
/// Groups that a leader may have opened in its term so far.
const GROUPS: u64 = 64;

/// An answer with its prompt and the receipt for it.
struct Completion {
    prompt: Vec<u32>,
    tokens: Vec<TokenFrame>,
    receipt: Receipt,
}

impl Liar {
    /// Brings an episode to the model's leader, which can fetch it from this node at least.
    pub(super) async fn bring_episode(&mut self, model: &ModelName) {
        let Some(rollout) = self.false_episode(model).await else { return };
        let Ok(sealed) = rollout.seal(&self.key) else { return };
        self.recorder.record(Event::Sealed {
            node: self.node,
            rollout: sealed.id,
            episode: rollout.episode,
            model: model.clone(),
            oldest: crate::event::oldest_version(&rollout),
            forged: true,
            ended_with: Vec::new(),
            task: rollout.task.index,
        });
        let own = rollouts::put_envelopes(&**self.core.store(), &[(&sealed.bytes, rollout.job)], Durability::Synced);
        let mut holders: Vec<_> = own.iter().map(|_| self.core.node()).collect();
        let put = RolloutCall::Put(vec![ByteBuf::from(sealed.bytes)]);
        for peer in self.holders().into_iter().take(2) {
            let stored = self.call(peer, Service::Rollouts, &put).await;
            holders.extend(matches!(stored, Some(RolloutReply::Stored(ids)) if !ids.is_empty()).then_some(peer));
        }
        let announced = RolloutAnnouncement { id: sealed.id, job: rollout.job, holders };
        let ask = Ask::Job(JobAsk::Announce { rollouts: vec![announced] });
        let _refused = self.core.ask_leader(model, ask).await;
    }

    async fn false_episode(&mut self, model: &ModelName) -> Option<Rollout> {
        let leased = self.lease(model).await;
        // Whoever gets no lease can still guess what the leader gave to others.
        let mut episode = leased.or_else(|| self.guess(model))?;
        if self.lie == Lie::OpenGroups {
            // It keeps the task, since a group is opened again only for a task whose turn it is.
            episode.group = self.guess(model)?.group;
        }
        // Any person has as many keys as he likes.
        let friend = SimKey::named(&format!("a friend of {}", self.core.node()));
        let answer = match self.lie {
            Lie::SignReceipts => {
                let own = self.key;
                self.invent(&episode, &own)
            }
            Lie::ReuseReceipt => {
                let other = self.lease(model).await?;
                let server = *self.core.models().servers_of(model).first()?;
                self.ask(server, request(&other)).await?
            }
            _ => {
                episode.episode = EpisodeId(self.rng.random());
                if self.lie != Lie::ReuseLease {
                    episode.signature = None;
                }
                self.invent(&episode, &friend)
            }
        };
        Some(record(&episode, self.core.node(), answer))
    }

    /// An episode that the model's leader leases to this node.
    async fn lease(&mut self, model: &ModelName) -> Option<Assignment> {
        let claim = JobAsk::Claim {
            want: 1,
            ahead: 0,
            block: Vec::new(),
            running: Vec::new(),
            code: AgentCode::Own,
            time_limit_s: None,
        };
        match self.core.ask_leader(model, Ask::Job(claim)).await {
            Ok(LeaderReply::Assigned { mut assignments, .. }) => assignments.pop(),
            _ => None,
        }
    }

    /// An episode as a leader could have leased it: of the present term, or of an earlier one.
    pub(super) fn guess(&mut self, model: &ModelName) -> Option<Assignment> {
        let known = self.core.models().get(model)?;
        let term = known.leader.map_or(Term(1), |(_, term)| term);
        let opened_in = if self.lie == Lie::OpenGroups { Term(term.0.saturating_sub(1)) } else { term };
        let index = self.rng.random_range(0..TASKS);
        Some(Assignment {
            job: known.running_job?,
            model: model.clone(),
            episode: EpisodeId(self.rng.random()),
            group: GroupId { term: opened_in, seq: self.rng.random_range(0..GROUPS) },
            attempt: 0,
            task: TaskRef { set: "tasks".into(), index, id: format!("task-{index}") },
            task_line: String::new(),
            purpose: Purpose::Train,
            policy_version: known.version,
            term,
            seed: self.rng.random(),
            sampling: Sampling::default(),
            timelines: HistoryRule::default(),
            lease_expires: Timestamp::default(),
            lease_ttl_ms: 0,
            replication: 1,
            bundle: None,
            roles: Roles::new(),
            signature: None,
            task_len_bytes: 0,
            oldest_version: Default::default(),
            has_teacher: false,
            budget: Default::default(),
            environment_seed: None,
            due_after_steps: 0,
        })
    }

    /// An answer that no model gave, signed by `signer`.
    fn invent(&mut self, episode: &Assignment, signer: &SimKey) -> Completion {
        let prompt: Vec<u32> = episode.task_line.bytes().map(u32::from).collect();
        let version = episode.policy_version;
        let ids: Vec<u32> = (0..TOKENS).map(|_| self.rng.random_range(0..256)).collect();
        let (logprobs, versions) = (vec![-0.1; ids.len()], vec![version; ids.len()]);
        let draw = Draw { call: 0, seed: episode.seed, temperature: 1.0, ..Draw::default() };
        let sampled = Sampled {
            model: &episode.model,
            prompt: &prompt,
            tokens: &ids,
            logprobs: &logprobs,
            versions: &versions,
            images: &[],
        };
        let receipt = Receipt::new(signer, episode.episode, draw, &sampled);
        let token = |id| TokenFrame { id, logprob: -0.1, version, forced: false, top: Vec::new() };
        Completion { tokens: ids.into_iter().map(token).collect(), prompt, receipt }
    }

    /// What `server` answers, if it does.
    async fn ask(&self, server: NodeId, request: Generate) -> Option<Completion> {
        let mut stream = self.core.transport().open_generate(server, LIMIT).await.ok()?;
        stream.send.send(encode(&request).into()).await.ok()?;
        let mut tokens = Vec::new();
        loop {
            let frame = timeout(LIMIT, stream.recv.recv()).await.ok()?.ok()??;
            match decode("generate frame", &frame, FRAME_LEN_BYTES_MAX).ok()? {
                GenerateFrame::Tokens(more) => tokens.extend(more),
                GenerateFrame::Progress(_) => {}
                GenerateFrame::End { receipt, .. } => {
                    return Some(Completion { prompt: request.prompt, tokens, receipt });
                }
                GenerateFrame::GrammarRefused(_)
                | GenerateFrame::ImageRefused(_)
                | GenerateFrame::Failed { .. }
                | GenerateFrame::Interrupted(_) => {
                    return None;
                }
            }
        }
    }

    /// Has a server answer a call of an episode that nobody leased.
    pub(super) async fn take_answer(&mut self, model: &ModelName) {
        let Some(mut episode) = self.guess(model) else { return };
        episode.task_line = "a question".into();
        for server in self.core.models().servers_of(model) {
            let answer = self.ask(server, request(&episode)).await;
            if answer.is_some_and(|answer| !answer.tokens.is_empty()) {
                self.was_given(server, 1);
            }
        }
    }
}

/// The first call of an episode.
fn request(episode: &Assignment) -> Generate {
    Generate {
        model: episode.model.clone(),
        prompt: episode.task_line.bytes().map(u32::from).collect(),
        temperature: 1.0,
        top_p: 1.0,
        top_k: 0,
        min_p: 0.0,
        penalties: Penalties::default(),
        logit_bias: Vec::new(),
        grammar: None,
        seed: episode.seed,
        drawn: 0,
        max_tokens: TOKENS,
        stop_token_ids: Vec::new(),
        top_logprobs: 0,
        episode: episode.episode,
        call: 0,
        lease: episode.signed_lease().map(Box::new),
        oldest_version: Default::default(),
        can_move: false,
        priority: 0,
        is_buffered: false,
        images: Vec::new(),
    }
}

/// The record of an episode with one answer, and the best of rewards.
fn record(episode: &Assignment, gateway: NodeId, answer: Completion) -> Rollout {
    let Completion { prompt, tokens, receipt } = answer;
    let (before, len) = (prompt.len(), prompt.len() + tokens.len());
    let of = |i: usize| i.checked_sub(before).and_then(|i| tokens.get(i));
    let timeline = Timeline {
        tokens: prompt.iter().copied().chain(tokens.iter().map(|t| t.id)).collect(),
        loss_mask: (0..len).map(|i| i >= before).collect(),
        behaviour_logprobs: (0..len).map(|i| of(i).map_or(0.0, |t| t.logprob)).collect(),
        policy_versions: (0..len).map(|i| of(i).map_or(PolicyVersion(0), |t| t.version)).collect(),
        images: Vec::new(),
    };
    let count = |n: usize| u32::try_from(n).unwrap_or(u32::MAX);
    let turn = Turn {
        grammar: None,
        timeline: 0,
        prompt_len: count(before),
        completion_len: count(tokens.len()),
        finish: FinishReason::Length,
        temperature: 1.0,
        duration_ms: 1,
        receipt: Some(TurnReceipt { unreceipted_len: 0, earlier: Vec::new(), receipt }),
        fork_cause: None,
        agent: MAIN_AGENT.into(),
    };
    let begun = Rollout::begin(episode, gateway, "a liar's".into(), Timestamp::default());
    Rollout { timelines: vec![timeline].into(), turns: vec![turn], reward: Reward::Episode(1.0), ..begun }
}
