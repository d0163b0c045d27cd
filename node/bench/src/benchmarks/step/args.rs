//! The options of `starling bench step`.

use super::workload::Workload;
use clap::Args;
use std::path::PathBuf;

#[derive(Clone, Debug, Args)]
pub struct StepArgs {
    /// For `step`: the workloads to run, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "short,gsm8k,agent")]
    pub workload: Vec<Workload>,
    /// For `step`: train.jsonl of GSM8K, from github.com/openai/grade-school-math.
    #[arg(long, value_name = "FILE")]
    pub gsm8k: Option<PathBuf>,
    /// For `step`: the job's trainer.dtype.
    #[arg(long, default_value = "bf16", value_parser = ["bf16", "f32"])]
    pub dtype: String,
    /// For `step`: the precision in which TRL computes. Default: the one that is faster on this machine.
    #[arg(long, value_parser = ["bf16", "f32"])]
    pub trl_dtype: Option<String>,
}
