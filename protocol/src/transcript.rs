//! Supervised jobs, whose one task set has tokenized transcripts in place of tasks.

use crate::algorithm::Objective;
use crate::episode::EpisodeSpec;
use crate::field::{JobError, need};
use crate::job::JobSpec;
use serde::{Deserialize, Serialize};

/// A line of a supervised job's set.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenizedTranscript {
    /// The id of its row.
    pub id: String,
    /// One, and one more wherever the chat template rewrites earlier turns.
    pub sequences: Vec<TokenSequence>,
}

/// Tokens as an episode would have them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenSequence {
    /// Prompts and completions.
    pub tokens: Vec<u32>,
    /// The start and the end of each completion that trains.
    pub trained: Vec<(usize, usize)>,
}

impl TokenSequence {
    /// Whether each token trains.
    #[must_use]
    pub fn loss_mask(&self) -> Vec<bool> {
        let mut mask = vec![false; self.tokens.len()];
        for (start, end) in &self.trained {
            mask.get_mut(*start..*end).unwrap_or_default().fill(true);
        }
        mask
    }
}

pub(crate) fn validate(job: &JobSpec) -> Result<(), JobError> {
    need(job.tasks.len() == 1, "transcripts", "one set", job.tasks.len())?;
    let objective = &job.trainer.algorithm.objective;
    need(*objective == Objective::Supervised, "algorithm", "`supervised` for transcripts", format!("{objective:?}"))?;
    let only_with_tasks = "none, as a job without `tasks` runs no episodes";
    need(job.teacher.is_none(), "teacher", only_with_tasks, "one")?;
    need(job.episode == EpisodeSpec::default(), "episode", only_with_tasks, "a table")?;
    need(job.roles.is_empty(), "roles", only_with_tasks, job.roles.len())?;
    need(job.judging.judges.is_empty(), "judges", only_with_tasks, job.judging.judges.len())?;
    need(job.evaluate.greedy == 0, "evaluate.greedy", only_with_tasks, job.evaluate.greedy)
}
