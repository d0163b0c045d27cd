//! Episodes and answers of this node, counted where they begin and end.

use super::page::Part;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use starling_protocol::rollout::Rollout;
use starling_protocol::timeline::fork_causes;
use starling_protocol::{EpisodeId, ModelName};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Most episodes that are remembered until they call or end: more than any node runs at once.
const REMEMBERED_MAX: usize = 4096;

type Labels<const N: usize> = [(&'static str, String); N];
type Times = Family<Labels<1>, Histogram, fn() -> Histogram>;

/// How an episode ended here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    /// Enough nodes hold its record.
    Acknowledged,
    /// Its agent failed.
    Failed,
    /// It was given back.
    Aborted,
    /// Its leader gave it to another node.
    LeaseLost,
}

impl End {
    fn name(self) -> &'static str {
        match self {
            Self::Acknowledged => "acknowledged",
            Self::Failed => "failed",
            Self::Aborted => "aborted",
            Self::LeaseLost => "lease_lost",
        }
    }
}

/// What is counted of an ended episode.
#[derive(Debug)]
pub(crate) struct Ended {
    episode: EpisodeId,
    model: ModelName,
    length: Duration,
    forks: BTreeMap<String, u64>,
}

impl From<&Rollout> for Ended {
    fn from(r: &Rollout) -> Self {
        let (model, length) = (r.model.clone(), r.ended.since(r.started));
        Self { episode: r.episode, model, length, forks: fork_causes(r) }
    }
}

/// Counters since the node started.
#[derive(Debug)]
pub(crate) struct Episodes {
    ended: Family<Labels<2>, Counter>,
    forks: Family<Labels<1>, Counter>,
    lengths: Times,
    starts: Times,
    answers: Times,
    first_tokens: Times,
    tokens: Times,
    /// Episodes whose agents were started and have not called a model yet.
    silent: Mutex<BTreeMap<EpisodeId, Instant>>,
    /// Episodes that their agents failed, until they are given back.
    failing: Mutex<BTreeSet<EpisodeId>>,
}

impl Default for Episodes {
    fn default() -> Self {
        let lengths: fn() -> Histogram = || Histogram::new([0.5, 2.0, 10.0, 30.0, 60.0, 120.0, 300.0, 900.0, 3600.0]);
        let short: fn() -> Histogram = || Histogram::new([0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0, 30.0, 120.0]);
        let token: fn() -> Histogram = || Histogram::new([0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0]);
        Self {
            ended: Family::default(),
            forks: Family::default(),
            lengths: Family::new_with_constructor(lengths),
            starts: Family::new_with_constructor(short),
            answers: Family::new_with_constructor(short),
            first_tokens: Family::new_with_constructor(short),
            tokens: Family::new_with_constructor(token),
            silent: Mutex::default(),
            failing: Mutex::default(),
        }
    }
}

fn of(model: &ModelName) -> Labels<1> {
    [("model", model.to_string())]
}

impl Episodes {
    /// An agent is started for `episode`.
    pub(crate) fn begins(&self, episode: EpisodeId) {
        let mut silent = self.silent.lock();
        if silent.len() < REMEMBERED_MAX {
            silent.insert(episode, Instant::now());
        }
    }

    /// The agent of `episode` calls a model.
    pub(crate) fn calls(&self, episode: EpisodeId, model: &ModelName) {
        if let Some(begun) = self.silent.lock().remove(&episode) {
            self.starts.get_or_create(&of(model)).observe(begun.elapsed().as_secs_f64());
        }
    }

    /// The agent is at fault that `episode` is about to be given back.
    pub(crate) fn fails(&self, episode: EpisodeId) {
        let mut failing = self.failing.lock();
        if failing.len() < REMEMBERED_MAX {
            failing.insert(episode);
        }
    }

    /// `episode` is given back.
    pub(crate) fn given_back(&self, episode: EpisodeId, model: &ModelName, is_leased: bool) {
        let end = match (self.failing.lock().remove(&episode), is_leased) {
            (true, _) => End::Failed,
            (false, true) => End::Aborted,
            (false, false) => End::LeaseLost,
        };
        self.end(episode, model, end);
    }

    /// An episode's record is acknowledged.
    pub(crate) fn acknowledged(&self, Ended { episode, model, length, forks }: Ended) {
        self.end(episode, &model, End::Acknowledged);
        self.lengths.get_or_create(&of(&model)).observe(length.as_secs_f64());
        for (cause, n) in forks {
            self.forks.get_or_create(&[("cause", cause)]).inc_by(n);
        }
    }

    fn end(&self, episode: EpisodeId, model: &ModelName, end: End) {
        self.silent.lock().remove(&episode);
        self.ended.get_or_create(&[("model", model.to_string()), ("end", end.name().to_owned())]).inc();
    }

    /// Adds what became of episodes to a page.
    pub(super) fn show(&self, page: &mut Part<'_>) {
        page.add("episodes", "Episodes that ended at this node", self.ended.clone());
        page.add("episode_duration_seconds", "Time from an episode's begin to its end", self.lengths.clone());
        page.add("agent_start_seconds", "Time from an agent's start to its first call of a model", self.starts.clone());
        page.add("forks", "Calls that did not continue an earlier one", self.forks.clone());
    }

    /// Adds the times of answers to a page.
    pub(super) fn show_answers(&self, page: &mut Part<'_>) {
        page.add(
            "request_duration_seconds",
            "Time from a call of a model to the end of its completion",
            self.answers.clone(),
        );
        page.add(
            "time_to_first_token_seconds",
            "Time from a call of a model to its first token",
            self.first_tokens.clone(),
        );
        page.add("time_per_output_token_seconds", "Time for each further token of a completion", self.tokens.clone());
    }
}

/// The times of an answer, noted when it is dropped.
#[derive(Debug)]
pub(crate) struct CompletionTimer {
    episodes: Arc<Episodes>,
    model: ModelName,
    asked: Instant,
    first: Option<Instant>,
    tokens: u32,
}

impl CompletionTimer {
    pub(crate) fn new(episodes: Arc<Episodes>, model: ModelName) -> Self {
        Self { episodes, model, asked: Instant::now(), first: None, tokens: 0 }
    }

    /// `n` tokens have come.
    pub(crate) fn tokens(&mut self, n: usize) {
        if n > 0 {
            self.first.get_or_insert_with(Instant::now);
            self.tokens = self.tokens.saturating_add(u32::try_from(n).unwrap_or(u32::MAX));
        }
    }
}

impl Drop for CompletionTimer {
    fn drop(&mut self) {
        let Some(first) = self.first else { return };
        let model = [("gen_ai_request_model", self.model.to_string())];
        let seconds = |length: Duration| length.as_secs_f64();
        self.episodes.answers.get_or_create(&model).observe(seconds(self.asked.elapsed()));
        self.episodes.first_tokens.get_or_create(&model).observe(seconds(first - self.asked));
        if self.tokens > 1 {
            self.episodes.tokens.get_or_create(&model).observe(seconds(first.elapsed()) / f64::from(self.tokens - 1));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_episode_ends_once_and_for_one_reason() {
        let (episodes, model) = (Episodes::default(), ModelName::new("m").unwrap());
        let id = |n| EpisodeId([n; 16]);
        episodes.begins(id(1));
        episodes.calls(id(1), &model);
        episodes.calls(id(1), &model);
        episodes.begins(id(2));
        episodes.fails(id(1));
        episodes.given_back(id(1), &model, true);
        episodes.given_back(id(2), &model, true);
        episodes.given_back(id(3), &model, false);
        for end in ["failed", "aborted", "lease_lost"] {
            let n = episodes.ended.get_or_create(&[("model", "m".into()), ("end", end.into())]).get();
            assert_eq!(n, 1, "{end}");
        }
        assert_eq!(episodes.silent.lock().len() + episodes.failing.lock().len(), 0);
    }
}
