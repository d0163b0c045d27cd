//! The model card of an export: the base model, and the jobs that made the version, with their settings and scores.

use crate::serving::origin::StoredOrigin;
use serde_json::Value;
use starling_api::checkpoint::CheckpointVersion;
use starling_protocol::ModelName;
use starling_protocol::control::EvalScore;
use starling_protocol::status::{JobStatus, PrintedFormula};
use starling_protocol::words::count;
use std::collections::BTreeSet;

/// The name under which the base model's own card is exported.
pub(super) const BASE_CARD: &str = "BASE_MODEL.md";

/// What an export has.
pub(super) struct Card<'a> {
    pub(super) model: &'a ModelName,
    pub(super) version: CheckpointVersion,
    /// The Hub's name of the library that loads the files.
    pub(super) library: &'a str,
    /// The jobs that led to the version, each with the last of its steps that did.
    pub(super) jobs: &'a [(JobStatus, u64)],
    pub(super) origin: Option<&'a StoredOrigin>,
    /// The `README.md` with which the model was imported.
    pub(super) base_card: Option<&'a [u8]>,
    /// For adapters: whether they apply to the weights of `origin` as these are on the Hub.
    pub(super) adapter_on_origin: Option<bool>,
}

impl Card<'_> {
    /// `README.md`, with the metadata that the Hugging Face Hub reads.
    pub(super) fn text(&self) -> String {
        let (model, version, jobs) = (self.model, self.version.step.unwrap_or(self.version.version.steps()), self.jobs);
        let library = self.library;
        let mut lines =
            vec!["---".to_owned(), format!("library_name: {library}"), "pipeline_tag: text-generation".into()];
        // The Hub and its users take this for the model on which an adapter is loaded.
        let base_model = self.origin.filter(|_| self.adapter_on_origin != Some(false));
        lines.extend(base_model.map(|origin| format!("base_model: {}", Value::from(&*origin.hub.repository))));
        lines.extend(self.licence());
        let datasets = jobs.iter().filter_map(|(job, _)| job.settings.as_ref()).flat_map(|it| &it.datasets);
        let datasets: BTreeSet<_> = datasets.filter_map(|dataset| dataset.split('@').next()).collect();
        lines.extend((!datasets.is_empty()).then(|| format!("datasets: {}", Value::from_iter(datasets))));
        lines.extend(["tags: [starling]\n---\n".into(), format!("# {}\n", plain(model.as_str()))]);
        let base = self.origin.map(|origin| {
            format!(", from {} at commit {}", plain(&origin.hub.repository), plain(&origin.hub.revision))
        });
        let what = if self.adapter_on_origin.is_some() { "The LoRA adapters of version" } else { "Version" };
        lines.push(format!("{what} {version} of a model that was trained with Starling{}.", base.unwrap_or_default()));
        if self.adapter_on_origin == Some(false) {
            lines.push("They apply to the weights that their job started from, which `starling checkpoint export --adapter` writes into `base/`.".into());
        }
        if self.base_card.is_some() {
            lines.push(format!("The base model's own card is [{BASE_CARD}]({BASE_CARD})."));
        }
        for (job, steps) in jobs {
            lines.push(format!("\n## Job {}\n", plain(&job.name)));
            if let Some(resumed) = job.settings.as_ref().and_then(|settings| settings.resumes.as_ref()) {
                let (model, steps) = (plain(resumed.model.as_str()), resumed.steps);
                lines.push(format!("It continued the training of {model} after step {steps}.\n"));
            }
            lines.extend(settings(job, *steps));
            lines.extend(self.scores(job));
        }
        lines.join("\n") + "\n"
    }

    /// The lines of the base model's metadata that name its licence, which also holds for what is derived from it.
    fn licence(&self) -> Vec<String> {
        let card = String::from_utf8_lossy(self.base_card.unwrap_or_default());
        let metadata = card.strip_prefix("---").unwrap_or_default().lines().take_while(|line| line.trim() != "---");
        let is_licence = |key: &str| ["license", "license_name", "license_link"].contains(&key);
        let named = metadata.filter_map(|line| line.split_once(": ")).filter(|(key, _)| is_licence(key));
        let named = named.map(|(key, value)| (key, value.trim().trim_matches(['"', '\''])));
        let named = named.filter(|(_, value)| value.starts_with(char::is_alphanumeric));
        named.map(|(key, value)| format!("{key}: {}", Value::from(value))).collect()
    }

    fn scores(&self, job: &JobStatus) -> Vec<String> {
        let mut lines = Vec::new();
        for evaluation in &job.evaluations {
            let step = evaluation.step;
            let this =
                if Some(step) == self.version.step && self.jobs.last().is_some_and(|(last, _)| last.job == job.job) {
                    " (this version)"
                } else {
                    ""
                };
            let row =
                |(set, score): (&String, &EvalScore)| format!("| {step}{this} | {} | {} |", plain(set), figures(score));
            lines.extend(evaluation.scores.iter().map(row));
        }
        if !lines.is_empty() {
            lines.insert(0, "\n| after step | held-out set | score |\n|---|---|---|".into());
        }
        lines
    }
}

fn settings(job: &JobStatus, steps: u64) -> Vec<String> {
    let mut rows = vec![("steps", format!("{steps} of {}", job.of))];
    if let Some(it) = &job.settings {
        let algorithm = serde_json::to_value(it.algorithm).ok().and_then(|name| name.as_str().map(str::to_owned));
        let groups = format!("{} of {}", count(it.groups_per_step, "group"), count(job.group_size, "episode"));
        rows.extend([
            ("algorithm", if it.supervised { "supervised fine-tuning".into() } else { algorithm.unwrap_or_default() }),
            ("batch", if it.supervised { count(it.groups_per_step, "transcript") } else { groups }),
            ("learning rate", format!("{:e}", it.learning_rate)),
            ("trained", it.lora_rank.map_or("all weights".into(), |rank| format!("LoRA adapters of rank {rank}"))),
            ("seed", it.seed.to_string()),
        ]);
        let formula = |it: &PrintedFormula| plain(&format!("{}: {}", it.name, it.lines.join("; ")));
        rows.extend(it.formulas.iter().map(|it| ("own formula", formula(it))));
        rows.extend(it.teacher.iter().map(|teacher| ("teacher", plain(teacher.as_str()))));
        rows.extend(it.datasets.iter().map(|dataset| ("dataset", plain(dataset))));
    }
    let rows = rows.into_iter().map(|(name, value)| format!("| {name} | {value} |"));
    std::iter::once("| setting | value |\n|---|---|".to_owned()).chain(rows).collect()
}

fn figures(score: &EvalScore) -> String {
    let sampled = format!("mean reward {:.3} ± {:.3} of {}", score.mean, score.ci95, count(score.samples, "episode"));
    let greedy = format!("greedy {:.3} of {}", score.greedy_mean, count(score.greedy_samples, "episode"));
    let figures = [(score.samples > 0).then_some(sampled), (score.greedy_samples > 0).then_some(greedy)];
    figures.into_iter().flatten().chain(score.remarks()).collect::<Vec<_>>().join(", ")
}

/// A user's text as Markdown that shows it.
fn plain(text: &str) -> String {
    let escaped = |c: char| match c {
        '\\' | '`' | '*' | '_' | '[' | ']' | '<' | '>' | '|' | '#' | '&' | '!' => format!("\\{c}"),
        _ if c.is_control() => " ".into(),
        _ => c.to_string(),
    };
    text.chars().map(escaped).collect()
}
