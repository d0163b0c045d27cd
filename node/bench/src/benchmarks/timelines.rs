//! The way from an episode's calls to its samples: Starling's tree beside merging whole conversations in pairs, as
//! AgentJet does it (`tests/peers/merge_pairs.py`). And the benefit: a training step on a ReAct episode as one
//! sequence, beside a sequence for each call.

use super::load::alternate;
use super::machine::cores;
use super::report::{Better, Row};
use super::script::Script;
use crate::pretrain::config;
use anyhow::{Context, ensure};
use serde::{Deserialize, Serialize};
use serde_json::json;
use starling_compute::{Sample, TrainerConfig};
use starling_engine::bench::step_seconds;
use starling_engine::{Device, Weights};
use starling_machine::allocator;
use starling_protocol::rollout::{FinishReason, Receipt, Timeline, TurnReceipt};
use starling_protocol::signed::Signature;
use starling_protocol::timeline::{CanonicalMessage, Completion, TimelineTree, TurnInfo};
use starling_protocol::{Hash, NodeId, PolicyVersion};
use std::path::Path;
use std::time::{Duration, Instant};

const SCRIPT: &str = include_str!("../../../../tests/peers/merge_pairs.py");
const PEER: &str = "merging in pairs";
/// Number of calls of an episode, and of the conversations that they belong to.
const EPISODES: [(usize, usize); 9] =
    [(4, 1), (16, 1), (16, 4), (64, 1), (64, 4), (64, 16), (256, 1), (256, 4), (256, 16)];
/// Tokens of a system prompt with its tools, of an environment's message, and of an answer.
const SYSTEM: usize = 300;
const OBSERVATION: usize = 60;
const ANSWER: usize = 40;
const REPEATED: u32 = 20;

/// The rows of `timelines`.
///
/// # Errors
/// When samples depend on the order of calls, the peer fails, or the trainer refuses them.
pub(super) async fn measure(runs: usize) -> anyhow::Result<Vec<Row>> {
    let mut peer = match Script::start(Path::new("python3"), "merge_pairs.py", SCRIPT, &[]).await {
        Ok(peer) => Some(peer),
        Err(error) => {
            tracing::warn!("without python3 ours stands alone: {error:#}");
            None
        }
    };
    let mut rows = Vec::new();
    for (turns, forks) in EPISODES {
        let episode = Episode::new(turns, forks);
        let name = if forks == 1 { format!("{turns} turns") } else { format!("{turns} turns, {forks} forks") };
        rows.extend(compare(&episode, &name, runs, peer.as_mut()).await?);
    }
    rows.push(tokio::task::block_in_place(|| react_step(runs))?);
    Ok(rows)
}

/// A message of an episode.
#[derive(Serialize)]
struct Message {
    role: &'static str,
    text: String,
    tokens: Vec<u32>,
}

/// An agent's calls: the prompt of each, and its answer, as positions in `messages`.
#[derive(Default, Serialize)]
struct Episode {
    messages: Vec<Message>,
    calls: Vec<(Vec<usize>, usize)>,
}

impl Episode {
    /// An episode of `turns` calls. Several conversations share the first half of each: sub-agents, retries, a history
    /// cut short.
    fn new(turns: usize, forks: usize) -> Self {
        let mut this = Self::default();
        let mut trunk = vec![this.say("system", SYSTEM), this.say("user", OBSERVATION)];
        let shared = if forks == 1 { turns } else { turns / (forks + 1) };
        this.converse(&mut trunk, shared);
        for fork in (0..forks).filter(|_| forks > 1) {
            let (from, to) = ((turns - shared) * fork / forks, (turns - shared) * (fork + 1) / forks);
            let mut conversation = trunk[..trunk.len() - 1].to_vec();
            conversation.push(this.say("user", OBSERVATION));
            this.converse(&mut conversation, to - from);
        }
        this
    }

    fn say(&mut self, role: &'static str, len: usize) -> usize {
        let i = self.messages.len();
        let first = u32::try_from(i * 1000).unwrap_or(u32::MAX);
        let tokens = (first..).take(len).collect();
        self.messages.push(Message { role, text: format!("{i} {}", "word ".repeat(len)), tokens });
        i
    }

    fn converse(&mut self, conversation: &mut Vec<usize>, turns: usize) {
        for _ in 0..turns {
            let answer = self.say("assistant", ANSWER);
            self.calls.push((conversation.clone(), answer));
            conversation.extend([answer, self.say("tool", OBSERVATION)]);
        }
    }

    fn message(&self, i: usize) -> CanonicalMessage<'_> {
        let output = &self.messages[i];
        CanonicalMessage { role: output.role.into(), text: output.text.as_str().into(), ..CanonicalMessage::default() }
    }

    /// The calls as the gateway receives them, in an order of arrival.
    fn arriving(&self, order: &[usize]) -> Vec<Arriving<'_>> {
        let tokens = |list: &[usize]| list.iter().flat_map(|i| self.messages[*i].tokens.iter().copied()).collect();
        let arriving = |i: &usize| {
            let (asked, answer) = &self.calls[*i];
            Arriving {
                messages: asked.iter().map(|i| self.message(*i)).collect(),
                prompt: tokens(asked),
                sampled: tokens(&[*answer]),
                answer: self.message(*answer),
            }
        };
        order.iter().map(arriving).collect()
    }
}

struct Arriving<'a> {
    messages: Vec<CanonicalMessage<'a>>,
    prompt: Vec<u32>,
    sampled: Vec<u32>,
    answer: CanonicalMessage<'a>,
}

/// Puts all calls into a tree. The engine's prompt is built on the way, as in a gateway.
fn record(calls: &[Arriving<'_>]) -> TimelineTree {
    let mut tree = TimelineTree::default();
    for call in calls {
        let mut plan = tree.begin_call(Hash::default(), &call.messages);
        let mut prompt = std::mem::take(&mut plan.history_tokens);
        let new = &call.prompt[prompt.len()..];
        prompt.extend_from_slice(new);
        std::hint::black_box(&prompt);
        let n = call.sampled.len();
        let completion = Completion {
            grammar: None,
            tokens: call.sampled.clone(),
            logprobs: vec![-0.5; n],
            versions: vec![PolicyVersion(1); n],
            ..Completion::default()
        };
        let signature = Signature { signer: NodeId([0; 32]), bytes: vec![0; 64] };
        let info = TurnInfo {
            finish: FinishReason::Stop,
            temperature: 1.0,
            duration_ms: 1,
            receipt: Some(TurnReceipt {
                unreceipted_len: 0,
                earlier: Vec::new(),
                receipt: Receipt {
                    signature,
                    draw: Default::default(),
                    tempered: None,
                    masked: None,
                    vouched_for: None,
                },
            }),
            agent: "main".into(),
        };
        tree.end_call(&plan, new, completion, &call.answer, info);
    }
    tree
}

/// The peer's result of a run.
#[derive(Debug, Deserialize)]
struct Merged {
    seconds: f64,
    samples: usize,
    tokens: usize,
    bytes: usize,
}

async fn merge(peer: &mut Script, order: &[usize], memory: bool) -> anyhow::Result<Merged> {
    let output = peer.ask(&json!({ "order": order, "memory": memory }).to_string()).await?;
    serde_json::from_str(&output).with_context(|| format!("merge_pairs.py said {output:?}"))
}

async fn compare(
    episode: &Episode,
    name: &str,
    runs: usize,
    mut peer: Option<&mut Script>,
) -> anyhow::Result<Vec<Row>> {
    let in_order: Vec<usize> = (0..episode.calls.len()).collect();
    // Every call lands far from its former place, the same way each time.
    let mut shuffled = in_order.clone();
    shuffled.sort_by_key(|i| Hash::of(&i.to_le_bytes()));
    let calls = episode.arriving(&in_order);
    // A single run is too short to be timed.
    let ours = async || -> anyhow::Result<f64> {
        let mut took = Duration::ZERO;
        for _ in 0..REPEATED {
            let start = Instant::now();
            let samples = record(&calls).timelines();
            took += start.elapsed();
            drop(samples);
        }
        Ok(took.as_secs_f64() * 1e3 / f64::from(REPEATED))
    };
    let (times, theirs) = match &mut peer {
        Some(peer) => {
            peer.ask(&serde_json::to_string(episode)?).await?;
            let theirs = async || -> anyhow::Result<f64> { Ok(merge(peer, &in_order, false).await?.seconds * 1e3) };
            let (ours, theirs) = alternate(runs, ours, theirs).await?;
            (ours, Some(theirs))
        }
        None => (vec![ours().await?], None),
    };
    let in_use = || allocator::heap().map(|heap| heap.in_use_bytes);
    let before = in_use();
    let tree = record(&calls);
    let samples = tree.timelines().0;
    let held = in_use().zip(before).map(|(after, before)| after.saturating_sub(before));
    let again = record(&episode.arriving(&shuffled)).timelines().0;
    ensure!(samples == again, "{name}: the samples depend on the order in which calls arrive");
    let (mut merged, mut late) = (None, None);
    if let Some(peer) = peer {
        merged = Some(merge(peer, &in_order, true).await?);
        late = Some(merge(peer, &shuffled, false).await?);
    }
    let row = |what: &str, unit, ours: usize, theirs: Option<usize>| {
        let theirs = theirs.map(|n| [float(n)]);
        let theirs = theirs.as_ref().map(|n| (PEER, n.as_slice()));
        Row::new(format!("{name}{what}"), unit, Better::Less, &[float(ours)], theirs)
    };
    let mut rows = vec![Row::new(name, "ms", Better::Less, &times, theirs.as_deref().map(|t| (PEER, t)))];
    let peer_of = |of: fn(&Merged) -> usize| merged.as_ref().map(of);
    rows.extend(held.map(|held| row(": memory", "KiB", held / 1024, peer_of(|m| m.bytes / 1024))));
    rows.push(row(": samples", "samples", samples.len(), peer_of(|m| m.samples)));
    rows.push(row(": samples, calls shuffled", "samples", again.len(), late.map(|m| m.samples)));
    let tokens = samples.iter().map(|t| t.tokens.len()).sum();
    rows.push(row(": tokens", "tokens", tokens, peer_of(|m| m.tokens)));
    if samples.len() > 1 {
        rows.push(row(": tokens, shared ones once", "tokens", distinct(&samples), peer_of(|m| m.tokens)));
    }
    Ok(rows)
}

/// Number of tokens that a trainer computes if it shares prefixes. `samples` are in the order of their tokens.
fn distinct(samples: &[Timeline]) -> usize {
    let shared = |pair: &[Timeline]| pair[0].tokens.iter().zip(&pair[1].tokens).take_while(|(a, b)| a == b).count();
    let all: usize = samples.iter().map(|t| t.tokens.len()).sum();
    all - samples.windows(2).map(shared).sum::<usize>()
}

/// Seconds of a step on one episode of 16 turns, beside a step on its calls.
fn react_step(runs: usize) -> anyhow::Result<Row> {
    let mut cfg = config();
    let vocab = u32::try_from(cfg.vocab_size)?;
    let episode = Episode::new(16, 1);
    let order: Vec<usize> = (0..episode.calls.len()).collect();
    let calls = episode.arriving(&order);
    let merged = record(&calls).timelines().0;
    cfg.max_position_embeddings = merged.iter().map(|t| t.tokens.len()).max().unwrap_or(0);
    let sample = |tokens: &[u32], loss_mask: Vec<bool>| Sample {
        tokens: tokens.iter().map(|id| id % vocab).collect(),
        behaviour_logprobs: loss_mask.iter().map(|m| if *m { -5.5 } else { 0.0 }).collect(),
        loss_mask,
        advantage: 1.0,
        ..Sample::default()
    };
    let merged: Vec<Sample> = merged.iter().map(|t| sample(&t.tokens, t.loss_mask.clone())).collect();
    let apart = calls.iter().map(|call| {
        let mask = (0..call.prompt.len() + call.sampled.len()).map(|i| i >= call.prompt.len()).collect();
        sample(&[&call.prompt[..], &call.sampled].concat(), mask)
    });
    let apart: Vec<Sample> = apart.collect();
    // Otherwise the trainer finds the calls' common prefixes, and merges them after all.
    let options =
        TrainerConfig { micro_batch_tokens: 8192, threads: cores(), share_prefixes: false, ..TrainerConfig::default() };
    let step = |batch: &[Sample]| -> anyhow::Result<Vec<f64>> {
        Ok(step_seconds(&cfg, Weights::random(&cfg, &Device::Cpu, 1)?, &options, batch, runs)?)
    };
    let (ours, theirs) = (step(&merged)?, step(&apart)?);
    Ok(Row::new("react 16 step", "s", Better::Less, &ours, Some(("a sequence for each call", &theirs))))
}

#[expect(clippy::cast_precision_loss, reason = "counts are below 2^53")]
fn float(count: usize) -> f64 {
    count as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_episode_has_its_turns_and_a_sample_for_each_conversation() {
        for (turns, forks) in EPISODES {
            let episode = Episode::new(turns, forks);
            assert_eq!(episode.calls.len(), turns);
            let order: Vec<usize> = (0..turns).collect();
            let samples = record(&episode.arriving(&order)).timelines().0;
            assert_eq!(samples.len(), forks);
            let output: usize = episode.messages.iter().map(|m| m.tokens.len()).sum();
            // No call sent the last observation of a conversation.
            assert!(distinct(&samples) <= output && distinct(&samples) + (forks + 1) * OBSERVATION >= output);
        }
    }
}
