//! Job files and the task sets that they name, read into a submission.

pub mod error;
pub mod gguf_choice;
pub mod http_client;
pub mod hub;
pub mod job_file;
pub mod model_source;
pub mod task_counts;
pub mod task_file;
pub mod task_source;
mod text_or_table;
