//! Errors that know which part of a job is at fault, so that a program can name that part in its own terms.

use serde::Serialize;
use starling_protocol::field::JobError;
use starling_protocol::task::{TASK_LINE_LEN_BYTES_MAX, TaskSetError};
use std::path::PathBuf;

/// Any error in a job file or in the task sets that it names.
#[derive(Debug, thiserror::Error)]
#[error("{}: {error:#}", file.display())]
pub struct JobFileError {
    pub file: PathBuf,
    pub error: anyhow::Error,
}

/// A key of a job in JSON is unknown or has a value of the wrong type.
#[derive(Debug, thiserror::Error)]
#[error("{field}: {problem}")]
pub(crate) struct KeyError {
    pub(crate) field: String,
    pub(crate) problem: String,
}

/// The tasks that `field` names cannot be read. The message names their source, which says more than the field.
#[derive(Debug, thiserror::Error)]
#[error("{error:#}")]
pub(crate) struct SourceError {
    pub(crate) field: String,
    pub(crate) error: anyhow::Error,
}

/// One line of a task set's source is not a usable task.
#[derive(Debug, thiserror::Error)]
#[error("line {line}: {problem}")]
pub(crate) struct LineError {
    pub(crate) line: usize,
    pub(crate) problem: String,
}

impl LineError {
    pub(crate) fn new(line: usize, problem: impl Into<String>) -> Self {
        Self { line, problem: problem.into() }
    }

    pub(crate) fn too_long(line: usize) -> Self {
        Self::new(line, format!("expected a task of at most {} MiB, got more", TASK_LINE_LEN_BYTES_MAX >> 20))
    }
}

/// A failure as data.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct ErrorReport {
    /// The whole message, without the name of the job file.
    pub message: String,
    /// The path of the job's key that is at fault, such as `trainer.lora.rank` or `tasks[0].heldout`.
    pub field: Option<String>,
    /// Set if the tasks that `field` names are at fault.
    pub tasks: Option<TasksProblem>,
}

/// What is wrong with a source of tasks.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct TasksProblem {
    /// The problem, without the name of the source and without the lines below.
    pub problem: String,
    /// The number of the line that is at fault, from 1.
    pub line: Option<usize>,
    /// The number of an earlier line that has the same id.
    pub same_id_line: Option<usize>,
}

impl ErrorReport {
    /// The report of any error.
    #[must_use]
    pub fn of(error: &anyhow::Error) -> Self {
        let error = error.downcast_ref::<JobFileError>().map_or(error, |in_file| &in_file.error);
        let source = error.downcast_ref::<SourceError>();
        let field = source
            .map(|source| &source.field)
            .or_else(|| error.downcast_ref::<KeyError>().map(|key| &key.field))
            .or_else(|| error.downcast_ref::<JobError>().map(|setting| &setting.field));
        Self {
            message: format!("{error:#}"),
            field: field.cloned(),
            tasks: source.map(|source| TasksProblem::of(&source.error)),
        }
    }
}

impl TasksProblem {
    fn of(error: &anyhow::Error) -> Self {
        let in_line =
            |line: usize, problem: &str| Self { problem: problem.into(), line: Some(line), same_id_line: None };
        if let Some(LineError { line, problem }) = error.downcast_ref() {
            return in_line(*line, problem);
        }
        match error.downcast_ref() {
            Some(TaskSetError::BadLine { line, reason }) => in_line(*line, reason),
            Some(TaskSetError::TooLong { line, .. }) => in_line(*line, &LineError::too_long(*line).problem),
            Some(TaskSetError::DuplicateId { line, first, id }) => Self {
                same_id_line: Some(*first),
                ..in_line(*line, &format!("expected a unique id, got {id:?} again"))
            },
            _ => Self { problem: error.root_cause().to_string(), ..Self::default() },
        }
    }
}
