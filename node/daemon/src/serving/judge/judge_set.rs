//! The judges of jobs: the leader asks them about whole groups ([`starling_core::leader::Judges`]).

use super::backoff::JudgeBackoff;
use super::program::ProgramJudge;
use super::service::ServiceJudges;
use crate::serving::backend::NodeBackend;
use async_trait::async_trait;
use futures::{StreamExt, TryStreamExt, stream};
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use starling_core::leader::{JudgeFailure, Judges};
use starling_gateway::{AskError, Backend, Gateway, asked_again, number_in, winner_in};
use starling_protocol::job::JobSpec;
use starling_protocol::judge::{JudgeModel, JudgedBy, Scores, comparisons};
use starling_protocol::ledger::{AcceptedRollout, Unjudged};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

/// The line that a judge's program reads.
#[derive(Serialize)]
struct Question<'a> {
    #[serde(flatten)]
    of_episode: Value,
    /// As it was written, because a parsed number may lose digits.
    task: &'a RawValue,
}

/// Questions that the judge of one group gets at a time.
const AT_ONCE_MAX: usize = 16;
/// Most of an episode that a judge is shown, counted from its end: about 250,000 tokens, and so with [`AT_ONCE_MAX`]
/// pairs of episodes 32 MiB of questions for a group.
const SHOWN_LEN_BYTES_MAX: usize = 1 << 20;
/// Bytes of episodes that any service is taken to have room for.
const SERVICE_ROOM_BYTES: usize = 24 << 10;
/// Tokens for a number or a letter, and for the text that some models write around it.
const ANSWER_TOKENS_MAX: u32 = 16;

const BY_RUBRIC: &str = "You judge how an AI agent did a task. You are shown a rubric, the task, and what the agent wrote. Say how \
    far the agent meets the rubric: a whole number from 0, not at all, to 10, fully. Say the number and nothing else.";
const BY_COMPARISON: &str = "You compare two attempts of an AI agent at the same task, A and B. You are shown the task, both attempts, \
    and a question. Answer it with A or with B, or with = if neither is ahead, and say nothing else.";

/// Asks judges of all kinds: programs of this node, models of the mesh, and services.
#[derive(Debug)]
pub struct JudgeSet {
    gateway: Gateway,
    backend: Arc<NodeBackend>,
    programs: BTreeMap<String, Arc<ProgramJudge>>,
    services: ServiceJudges,
    backoff: JudgeBackoff,
}

/// Form of the answer that a model is to give.
struct Wanted {
    instruction: &'static str,
    in_words: &'static str,
    read: fn(&str) -> Option<f64>,
}

const SCORE: Wanted = Wanted { instruction: BY_RUBRIC, in_words: "one whole number from 0 to 10", read: number_in };
const WINNER: Wanted = Wanted { instruction: BY_COMPARISON, in_words: "A, B or =", read: winner_in };

/// An episode as judges see it.
struct ShownEpisode<'a> {
    rollout: &'a AcceptedRollout,
    /// The text of all its timelines, in the order in which they ended.
    text: String,
}

impl JudgeSet {
    /// The judges of this node, with `programs` by the names that jobs use.
    #[must_use]
    pub fn new(gateway: Gateway, backend: Arc<NodeBackend>, programs: BTreeMap<String, Arc<ProgramJudge>>) -> Self {
        let services = ServiceJudges::new(backend.clone());
        Self { gateway, backend, programs, services, backoff: JudgeBackoff::default() }
    }

    async fn by_program(
        &self,
        name: &str,
        job: &JobSpec,
        task: &str,
        episodes: &[ShownEpisode<'_>],
    ) -> Result<Vec<f64>, JudgeFailure> {
        let missing = || JudgeFailure::NotNow(format!("this node has no program of that name: --judge {name}=COMMAND"));
        let program = self.programs.get(name).ok_or_else(missing)?;
        let task = serde_json::from_str(task).unwrap_or(RawValue::NULL);
        let mut asked = Vec::with_capacity(episodes.len());
        for episode in episodes {
            let rollout = &episode.rollout.rollout;
            let of_episode = json!({
                "id": rollout.task.id, "text": episode.text, "reward": rollout.reward, "metrics": rollout.metrics,
            });
            let task = Question { of_episode, task };
            asked.push(async move {
                let score = program.ask(Some(rollout.job), &rollout.task.id, job.model.as_str(), &task).await;
                score.map_err(JudgeFailure::Failed)
            });
        }
        some_at_once(asked).await
    }

    async fn by_rubric(
        &self,
        model: &JudgeModel,
        rubric: &str,
        task: &str,
        episodes: &[ShownEpisode<'_>],
    ) -> Result<Vec<f64>, JudgeFailure> {
        let room = self.room(model).await?;
        let mut asked = Vec::with_capacity(episodes.len());
        for episode in episodes {
            asked.push(as_much_as_fits(episode.text.len(), room, move |len| async move {
                let text = end_of(&episode.text, len);
                let question =
                    format!("Rubric:\n{rubric}\n\nTask:\n{task}\n\nWhat the agent wrote:\n{text}\n\nYour number:");
                Ok(self.verdict(model, &SCORE, &question).await? / 10.0)
            }));
        }
        some_at_once(asked).await
    }

    async fn by_comparison(
        &self,
        model: &JudgeModel,
        question: &str,
        task: &str,
        episodes: &[ShownEpisode<'_>],
    ) -> Result<Vec<f64>, JudgeFailure> {
        let room = self.room(model).await? / 2;
        let mut asked = Vec::new();
        for (a, b) in comparisons(episodes.len()) {
            let longest = episodes[a].text.len().max(episodes[b].text.len());
            asked.push(as_much_as_fits(longest, room, move |len| async move {
                let [first, second] = [a, b].map(|i| end_of(&episodes[i].text, len));
                let question =
                    format!("Task:\n{task}\n\nA:\n{first}\n\nB:\n{second}\n\nQuestion:\n{question}\n\nYour answer:");
                Ok((a, b, self.verdict(model, &WINNER, &question).await?))
            }));
        }
        let mut shares = vec![(0.0, 0.0); episodes.len()];
        for (a, b, won) in some_at_once(asked).await? {
            for (i, won) in [(a, won), (b, 1.0 - won)] {
                shares[i].0 += won;
                shares[i].1 += 1.0;
            }
        }
        Ok(shares.into_iter().map(|(won, of)| if of > 0.0 { won / of } else { 0.0 }).collect())
    }

    /// Bytes of episodes that surely fit into a question to `model`: half of its context at two bytes a token, which few
    /// texts need.
    async fn room(&self, model: &JudgeModel) -> Result<usize, JudgeFailure> {
        let JudgeModel::Mesh(model) = model else { return Ok(SERVICE_ROOM_BYTES) };
        let format = self.backend.chat_format(model).await.map_err(|e| JudgeFailure::NotNow(e.to_string()))?;
        Ok(format.context_len().min(SERVICE_ROOM_BYTES))
    }

    /// The parsed answer of `model`. An answer that cannot be parsed is asked for a second time.
    async fn verdict(&self, model: &JudgeModel, wanted: &Wanted, question: &str) -> Result<f64, JudgeFailure> {
        let mut message = self.ask(model, wanted.instruction, question).await?;
        if (wanted.read)(&message).is_none() {
            let again = asked_again(question, &message, wanted.in_words);
            message = self.ask(model, wanted.instruction, &again).await?;
        }
        let unread = || JudgeFailure::Failed(format!("expected {}, got {message:?} twice", wanted.in_words));
        (wanted.read)(&message).ok_or_else(unread)
    }

    async fn ask(&self, model: &JudgeModel, instruction: &str, question: &str) -> Result<String, JudgeFailure> {
        match model {
            JudgeModel::Mesh(model) => {
                let message = self.gateway.ask(model, instruction, question, ANSWER_TOKENS_MAX).await;
                message.map_err(|e| match e {
                    AskError::NotNow(why) => JudgeFailure::NotNow(why),
                    AskError::Refused(why) => JudgeFailure::Failed(why),
                })
            }
            JudgeModel::Service { service, model } => self.services.ask(service, model, instruction, question).await,
        }
    }
}

#[async_trait]
impl Judges for JudgeSet {
    async fn scores(&self, job: &JobSpec, task: &str, unjudged: &Unjudged) -> Result<Vec<Scores>, JudgeFailure> {
        let format = self.backend.chat_format(&job.model).await;
        let format = format.map_err(|e| JudgeFailure::NotNow(e.to_string()))?;
        let show = |AcceptedRollout { rollout, .. }: &'_ AcceptedRollout| {
            // A rollout sorts its timelines by their tokens.
            let last_turn = |timeline: u32| rollout.turns.iter().rposition(|turn| turn.timeline == timeline);
            let timelines = (0..).zip(rollout.timelines.one_by_one());
            let mut texts: Vec<_> = timelines.map(|(at, it)| (last_turn(at), format.decode(&it.tokens))).collect();
            texts.sort_by_key(|(last_turn, _)| *last_turn);
            texts.into_iter().map(|(_, text)| text).collect::<Vec<_>>().join("\n\n")
        };
        let episodes: Vec<ShownEpisode<'_>> =
            unjudged.rollouts.iter().map(|rollout| ShownEpisode { rollout, text: show(rollout) }).collect();
        let judges = &job.judging.judges;
        let mut order: Vec<usize> = (0..judges.len()).collect();
        order.sort_by_key(|i| !self.backoff.is_in_doubt(&judges[*i]));
        let mut by_judge = vec![Vec::new(); judges.len()];
        for i in order {
            let judge = &judges[i];
            let name = |why: String| format!("judge {:?}: {why}", judge.name);
            let named = |failure| match failure {
                JudgeFailure::NotNow(why) => JudgeFailure::NotNow(name(why)),
                JudgeFailure::Failed(why) => JudgeFailure::Failed(name(why)),
            };
            self.backoff.may_ask(judge, Instant::now()).map_err(named)?;
            let message = match &judge.by {
                JudgedBy::Program(name) => self.by_program(name, job, task, &episodes).await,
                JudgedBy::Rubric(model, rubric) => self.by_rubric(model, rubric, task, &episodes).await,
                JudgedBy::Compare(model, question) => self.by_comparison(model, question, task, &episodes).await,
            };
            let message = message.and_then(|message| message.into_iter().map(finite).collect::<Result<Vec<f32>, _>>());
            let failed = |failure| self.backoff.on_failure(judge, unjudged.place, failure, Instant::now());
            by_judge[i] = message.map_err(failed).map_err(named)?;
            self.backoff.on_scores(judge);
        }
        // The leader wants a row for each episode.
        let of = |episode: usize| by_judge.iter().filter_map(|message| message.get(episode).copied()).collect();
        Ok((0..episodes.len()).map(of).collect())
    }
}

/// All answers in order, or the first failure.
async fn some_at_once<T>(asked: Vec<impl Future<Output = Result<T, JudgeFailure>>>) -> Result<Vec<T>, JudgeFailure> {
    stream::iter(asked).buffered(AT_ONCE_MAX).try_collect().await
}

/// The answer to a question that shows all `len` bytes of an episode. A service does not tell its context's length, so
/// after each failure `ask` shows a quarter less, down to the `room` that surely fits.
async fn as_much_as_fits<T, F: Future<Output = Result<T, JudgeFailure>>>(
    len: usize,
    room: usize,
    ask: impl Fn(usize) -> F,
) -> Result<T, JudgeFailure> {
    let mut shown = len.min(SHOWN_LEN_BYTES_MAX);
    loop {
        match ask(shown).await {
            Err(JudgeFailure::Failed(_)) if shown > room => shown = room.max(shown * 3 / 4),
            Ok(answer) if shown < len => {
                tracing::warn!(shown_bytes = shown, len_bytes = len, "a judge had room only for an episode's end");
                return Ok(answer);
            }
            answer => return answer,
        }
    }
}

/// At most `len` bytes from the end of `text`.
fn end_of(text: &str, len: usize) -> &str {
    &text[text.ceil_char_boundary(text.len().saturating_sub(len))..]
}

fn finite(score: f64) -> Result<f32, JudgeFailure> {
    #[expect(clippy::cast_possible_truncation, reason = "an overflow becomes infinite and is refused")]
    let short = score as f32;
    if short.is_finite() {
        Ok(short)
    } else {
        Err(JudgeFailure::Failed(format!("expected a finite number, got {score}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_long_text_the_end_is_shown() {
        assert_eq!((end_of("abc", 2), end_of("abc", 9), end_of("aéb", 2)), ("bc", "abc", "b"));
    }

    #[tokio::test]
    async fn a_judge_reads_as_much_of_an_episode_as_it_takes() {
        let read = async |context: usize, failure: fn(String) -> JudgeFailure| {
            let ask = |len| async move { if len <= context { Ok(len) } else { Err(failure(String::new())) } };
            as_much_as_fits(100_000, SERVICE_ROOM_BYTES, ask).await.ok()
        };
        assert_eq!(read(500_000, JudgeFailure::Failed).await, Some(100_000));
        assert_eq!(read(60_000, JudgeFailure::Failed).await, Some(56_250));
        assert_eq!(read(SERVICE_ROOM_BYTES, JudgeFailure::Failed).await, Some(SERVICE_ROOM_BYTES));
        assert_eq!(read(0, JudgeFailure::Failed).await, None);
        assert_eq!(read(60_000, JudgeFailure::NotNow).await, None, "an outage shortens nothing");
    }
}
