//! A model of gateway and engine, and the properties of every sealed episode.

mod episodes;
mod forks;
mod receipts;

use super::*;
use crate::assignment::{Assignment, Purpose};
use crate::ids::{EpisodeId, GroupId, JobId, ModelName, NodeId, TaskRef, Term};
use crate::rollout::{self, Receipt, Rollout, Sampled, verify_rollout};
use crate::sampling::Sampling;
use crate::signed::{Signer, Verifier};
use crate::time::Timestamp;
use std::borrow::Cow;

/// SplitMix64: enough to draw conversations.
struct Draw(u64);

impl Draw {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }
    fn below(&mut self, n: usize) -> usize {
        usize::try_from(self.next() % n as u64).unwrap()
    }
    fn chance(&mut self, percent: u64) -> bool {
        self.next() % 100 < percent
    }
}

/// A signature scheme for one node with a shared secret.
struct Notary;

impl Signer for Notary {
    fn node_id(&self) -> NodeId {
        NodeId([7; 32])
    }
    fn sign(&self, message: &[u8]) -> Vec<u8> {
        blake3::keyed_hash(&[9; 32], message).as_bytes().repeat(2)
    }
}

impl Verifier for Notary {
    fn verify(&self, _: NodeId, message: &[u8], signature: &[u8]) -> bool {
        self.sign(message) == signature
    }
}

type Message = CanonicalMessage<'static>;

fn message(role: &'static str, text: impl Into<String>) -> Message {
    CanonicalMessage { role: role.into(), text: Cow::Owned(text.into()), ..CanonicalMessage::default() }
}

fn assignment() -> Assignment {
    Assignment {
        job: JobId::default(),
        model: ModelName::new("m").unwrap(),
        episode: EpisodeId([3; 16]),
        group: GroupId::default(),
        attempt: 0,
        task: TaskRef { set: "s".into(), index: 0, id: "t".into() },
        task_line: "{}".into(),
        purpose: Purpose::Train,
        policy_version: PolicyVersion(1),
        term: Term(1),
        seed: 0,
        sampling: Sampling::default(),
        timelines: HistoryRule::default(),
        lease_expires: Timestamp(0),
        lease_ttl_ms: 1000,
        replication: 1,
        bundle: None,
        roles: Default::default(),
        signature: None,
        task_len_bytes: 0,
        oldest_version: Default::default(),
        has_teacher: false,
        budget: Default::default(),
        environment_seed: None,
        due_after_steps: 0,
    }
}

/// A conversation that was looked up, with the ids of its new messages.
struct Lookup {
    tools: Hash,
    messages: Vec<Message>,
    plan: CallPlan,
    new: Vec<u32>,
}

/// A call as engine and agent saw it, to compare the sealed turn with.
#[derive(Clone)]
struct ObservedCall {
    tools: Hash,
    messages: Vec<Message>,
    prompt: Vec<u32>,
    completion: Completion,
    /// Number of its first tokens that came from lost servers.
    lost: usize,
    answer: Message,
    info: TurnInfo,
}

/// Template, tokenizer and engine in one.
#[derive(Default)]
struct World {
    tree: TimelineTree,
    sampled: u32,
    /// Number of ids to sample from; few make calls alike, 0 makes every id another.
    alphabet: u32,
    rendered: usize,
    calls: Vec<ObservedCall>,
}

impl World {
    fn render(&mut self, messages: &[Message]) -> Vec<u32> {
        let text = |m: &Message| m.text.bytes().map(u32::from).chain([1000]).collect::<Vec<_>>();
        self.rendered += messages.len();
        messages.iter().flat_map(text).chain([1001]).collect()
    }

    fn ask(&mut self, tools: u8, messages: &[Message]) -> Lookup {
        let tools = Hash([tools; 32]);
        let plan = self.tree.begin_call(tools, messages);
        let new = if plan.prompt_is_complete() { vec![] } else { self.render(&messages[plan.known_messages..]) };
        Lookup { tools, messages: messages.to_vec(), plan, new }
    }

    /// Samples `len` tokens. The first `lost` come from servers that were lost; when that is all, no server signs.
    fn answer(&mut self, asked: &Lookup, answer: &Message, len: usize, lost: usize, draw: &mut Draw) {
        let prompt: Vec<u32> = asked.plan.history_tokens.iter().chain(&asked.new).copied().collect();
        let mut completion = Completion::default();
        for _ in 0..len {
            let mut drawn = || u32::try_from(draw.below(self.alphabet as usize)).unwrap();
            let id = if self.alphabet == 0 { self.sampled } else { drawn() };
            completion.tokens.push(1_000_000 + id);
            completion.logprobs.push(-f32::from(u16::try_from(draw.below(900)).unwrap()) / 100.0);
            completion.versions.push(PolicyVersion(1 + draw.next() % 3));
            self.sampled += 1;
        }
        let seen: Vec<u32> = prompt.iter().chain(&completion.tokens[..lost]).copied().collect();
        let assignment = assignment();
        let sampled = Sampled {
            model: &assignment.model,
            prompt: &seen,
            tokens: &completion.tokens[lost..],
            logprobs: &completion.logprobs[lost..],
            versions: &completion.versions[lost..],
            images: &[],
        };
        let how = rollout::Draw { call: u32::try_from(self.calls.len()).unwrap(), ..Default::default() };
        let receipt = TurnReceipt {
            unreceipted_len: u32::try_from(lost).unwrap(),
            earlier: Vec::new(),
            receipt: Receipt::new(&Notary, assignment.episode, how, &sampled),
        };
        let info = TurnInfo {
            finish: FinishReason::Stop,
            temperature: 1.0,
            duration_ms: 1,
            receipt: (lost == 0 || lost < len).then_some(receipt),
            agent: "main".into(),
        };
        self.tree.end_call(&asked.plan, &asked.new, completion.clone(), answer, info.clone());
        let Lookup { tools, messages, .. } = asked;
        let (tools, messages, answer) = (*tools, messages.clone(), answer.clone());
        self.calls.push(ObservedCall { tools, messages, prompt, completion, lost, answer, info });
    }

    fn call(&mut self, messages: &[Message], answer: &Message) -> CallPlan {
        let asked = self.ask(0, messages);
        self.answer(&asked, answer, 3, 0, &mut Draw(1));
        asked.plan
    }

    fn causes(&self) -> Vec<Option<String>> {
        self.tree.timelines().1.into_iter().map(|turn| turn.fork_cause).collect()
    }

    fn rollout(&self) -> Rollout {
        let mut rollout = Rollout::begin(&assignment(), Notary.node_id(), "test".into(), Timestamp(0));
        self.tree.fill(&mut rollout);
        rollout
    }

    /// Checks every property that a sealed episode must have.
    fn check(&self) {
        let (timelines, turns) = self.tree.timelines();
        let tokens: usize = timelines.iter().map(|t| t.tokens.len()).sum();
        assert!(timelines.len() <= self.tree.leaves() && tokens <= self.tree.leaf_tokens());
        let causes = turns.iter().filter(|t| t.fork_cause.is_some()).count();
        // Equal calls may need two more timelines and count as one fork.
        assert!(self.alphabet > 0 || timelines.len() == 1 + causes || turns.is_empty(), "{causes} causes");
        assert_eq!(turns.len(), self.calls.len());
        let mut receipted = 0;
        for (turn, call) in turns.iter().zip(&self.calls) {
            let t = &timelines[turn.timeline as usize];
            let (from, to) = (turn.prompt_len as usize, (turn.prompt_len + turn.completion_len) as usize);
            assert_eq!(&t.tokens[..from], call.prompt);
            assert_eq!(&t.tokens[from..to], call.completion.tokens);
            let signed = from + call.lost;
            assert_eq!(turn.receipted(), signed..to);
            assert_eq!(t.behaviour_logprobs[signed..to], call.completion.logprobs[call.lost..]);
            assert_eq!(t.policy_versions[signed..to], call.completion.versions[call.lost..]);
            assert!(t.loss_mask[signed..to].iter().all(|m| *m));
            receipted += to - signed;
        }
        // Together with the check above: each receipted token trains once, and no other token does.
        let mut trained = 0;
        for t in &timelines {
            for (i, mask) in t.loss_mask.iter().enumerate() {
                trained += usize::from(*mask);
                assert!(*mask || (t.behaviour_logprobs[i], t.policy_versions[i]) == (0.0, PolicyVersion(0)));
            }
        }
        assert_eq!(trained, receipted);
        let sealed = self.rollout().seal(&Notary).unwrap();
        verify_rollout(sealed.id, &sealed.bytes, &Notary).unwrap();
    }

    /// The same calls, recorded in another order.
    fn recorded_in(&self, order: &[usize]) -> TimelineTree {
        let mut tree = TimelineTree::default();
        for call in order.iter().map(|i| &self.calls[*i]) {
            let mut plan = tree.begin_call(call.tools, &call.messages);
            if !call.prompt.starts_with(&plan.history_tokens) {
                // A call with the same words and other ids.
                plan.discard_history("other ids");
            }
            let new = &call.prompt[plan.history_tokens.len()..];
            tree.end_call(&plan, new, call.completion.clone(), &call.answer, call.info.clone());
        }
        tree
    }
}
