//! The settings of a resumed job: the stored ones, but for the keys that its user names.
//!
//! The stored settings are written out as a job file, so that changes are read and refused as in any other.

use super::from_toml;
use super::json::{self, merge};
use anyhow::{Context, bail, ensure};
use serde_json::{Map, Value, json};
use starling_protocol::job::JobSpec;
use starling_protocol::lora::LoraTarget;

/// Keys of a job file with their values.
pub(super) type Keys = Map<String, Value>;

/// The keys that say what trains on what, and who takes part. Only a job file changes them, since they need its files
/// or its checks.
const OF_FILE: &[&str] = &[
    "model",
    "tasks",
    "transcripts",
    "teacher",
    "roles",
    "judges",
    "reward_weight",
    "deployers",
    "strangers",
    "share_gated_weights",
    "script",
    "resume",
    "steps",
];

/// The settings that a job file names, without those that are [`OF_FILE`].
pub(super) fn named_in(mut file: Value) -> Keys {
    if file["tasks"].is_null() {
        let transcripts = file["transcripts"].clone();
        if let Some(size) = transcripts.get("batch_size") {
            file["groups_per_step"] = size.clone();
        }
        if let Some(rate) = transcripts.get("learning_rate") {
            file["trainer"]["learning_rate"] = rate.clone();
        }
    }
    let mut named = file.as_object().cloned().unwrap_or_default();
    named.retain(|key, _| !OF_FILE.contains(&key.as_str()));
    named
}

/// Reads assignments such as `trainer.learning_rate=1e-5`. A value is JSON, TOML or a bare word.
///
/// # Errors
/// For an assignment without `=`.
pub fn changes_of(assignments: &[String]) -> anyhow::Result<Keys> {
    let mut changes = json!({});
    for assignment in assignments {
        let (path, text) =
            assignment.split_once('=').with_context(|| format!("--set: expected KEY=VALUE, got {assignment:?}"))?;
        let as_toml = || from_toml::<Keys>(&format!("value = {text}")).ok()?.shift_remove("value");
        let value = serde_json::from_str(text).ok().or_else(as_toml).unwrap_or_else(|| text.trim().into());
        let mut place = &mut changes;
        for key in path.trim().split('.') {
            ensure!(place.is_null() || place.is_object(), "--set: expected a table around {path}, got {place}");
            place = &mut place[key];
        }
        *place = value;
    }
    Ok(serde_json::from_value(changes)?)
}

/// The `stored` settings with `changes`. The model, the steps, the tasks and the participants are those of `frame`.
///
/// # Errors
/// Names the key that is unknown, or that cannot change.
pub fn resumed_spec(stored: &JobSpec, changes: &Keys, mut frame: JobSpec) -> anyhow::Result<JobSpec> {
    let mut changes = changes.clone();
    // `starling.resume` gives all of a script's settings, which no other key depends on.
    if let Some(script) = changes.shift_remove("script") {
        frame.script = Some(serde_json::from_value(script).context("script")?);
    }
    ensure!(!changes.contains_key("steps"), "steps: expected it as `--steps`, got it in `--set`");
    if let Some(key) = changes.keys().find(|key| OF_FILE.contains(&key.as_str())) {
        bail!(
            "{key}: expected no change of this key, got one; to change it, submit the whole job with `resume = true`"
        );
    }
    let algorithm = changes.get("algorithm");
    ensure!(!frame.supervised || algorithm.is_none(), "algorithm: expected none in a job without `tasks`");
    let mut keys = keys_of(stored);
    let preset = algorithm.and_then(|it| it.as_str().or(it["preset"].as_str()));
    if preset.is_some_and(|preset| keys["algorithm"]["preset"] != preset) {
        keys["collection"].take();
    }
    if preset.is_some() || stored.supervised {
        keys["algorithm"].take();
    }
    merge(&mut keys, &changes.clone().into());
    let mut spec = json::from_value(keys.clone())?.with_keys(keys)?.without_tasks()?;
    if algorithm.is_none() {
        spec.trainer.algorithm = stored.trainer.algorithm.clone();
    }
    // The stored staleness was chosen for an algorithm that corrects it.
    let loses_correction = spec.trainer.algorithm.ignores_sampler() && !stored.trainer.algorithm.ignores_sampler();
    if loses_correction && !changes.contains_key("staleness_max") {
        spec.staleness_max = 0;
    }
    // The node has spelled `all-linear` out.
    if let (Some(lora), Some(before)) = (&mut spec.trainer.lora, &stored.trainer.lora)
        && lora.is_all_linear()
        && before.targets == LoraTarget::ALL
    {
        lora.targets.clone_from(&before.targets);
    }
    let JobSpec {
        model,
        steps,
        tasks,
        supervised,
        teacher,
        roles,
        judging,
        deployers,
        strangers,
        script,
        datasets,
        ..
    } = frame;
    let spec = JobSpec {
        model,
        steps,
        tasks,
        supervised,
        teacher,
        roles,
        judging,
        deployers,
        strangers,
        script,
        datasets,
        ..spec
    };
    spec.check_resumes(stored)?;
    Ok(spec)
}

/// A job file that leaves none of these settings to a default.
pub(super) fn keys_of(spec: &JobSpec) -> Value {
    let mut trainer = json!(spec.trainer);
    let algorithm = trainer["algorithm"].take();
    let mut evaluate = json!(spec.evaluate);
    if spec.evaluate.samples == 0 && spec.evaluate.greedy == 0 {
        evaluate["samples"].take();
        evaluate["greedy"].take();
    }
    json!({
        "name": spec.name,
        "model": { "name": spec.model, "from": "mesh" },
        "seed": spec.seed,
        "steps": spec.steps,
        "groups_per_step": spec.groups_per_step,
        "group_size": spec.group_size,
        "collection": spec.collection,
        "staleness_max": spec.staleness_max,
        "replication": spec.replication,
        "lease_ttl_s": spec.lease_ttl_ms / 1000,
        "straggler_timeout_s": spec.straggler_timeout_s,
        "draw_by_difficulty": spec.draw_by_difficulty,
        "optimizer_state_every": (!spec.optimizer_state_paced).then_some(spec.optimizer_state_every),
        "keep_every": spec.keep_every,
        "sampling": spec.sampling,
        "episode": {
            "max_turns": spec.episode.budget.max_turns,
            "max_tokens": spec.episode.budget.max_tokens,
            "time_limit_s": spec.episode.budget.time_limit_s,
            "limit_reward": spec.episode.limit_reward,
            "mask": spec.episode.mask,
        },
        "timelines": spec.timelines,
        "trainer": trainer,
        "algorithm": algorithm,
        "evaluate": evaluate,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::job_file::JobFile;

    const UNUSUAL: &str = "
        name = 'a'\nmodel = 'm'\nsteps = 9\nseed = 5\ngroups_per_step = 3\ngroup_size = 5\nstaleness_max = 2
        replication = 3\nlease_ttl_s = 7\nstraggler_timeout_s = 8\ndraw_by_difficulty = true\nkeep_every = 4
        optimizer_state_every = 2\nsampling = { temperature = 0.7, top_k = 4, max_tokens = 11 }
        episode = { max_turns = 3, time_limit_s = 90, limit_reward = -2, mask = ['max_turns'] }\nevaluate = { every = 2, greedy = 7 }
        trainer = { learning_rate = 3e-4, schedule = { shape = 'cosine', warmup_steps = 2 }, lora = { rank = 4, alpha = 9 } }
    ";

    fn spec_of(text: &str) -> JobSpec {
        JobFile::parse(text).unwrap().without_tasks().unwrap()
    }

    fn resumed(stored: &JobSpec, assignments: &[&str]) -> anyhow::Result<JobSpec> {
        let assignments: Vec<String> = assignments.iter().map(ToString::to_string).collect();
        resumed_spec(stored, &changes_of(&assignments)?, stored.clone())
    }

    #[test]
    fn only_the_named_keys_change() {
        let formula = "{ advantage = { formula = { advantage = 'reward - mean(reward)' } } }";
        for algorithm in ["'grpo'", "'dapo'", "'dppo'", "'cispo'", "'rloo'", formula] {
            let mut stored = spec_of(&format!("{UNUSUAL}algorithm = {algorithm}"));
            assert_eq!(resumed(&stored, &["trainer.lora.targets=all-linear"]).unwrap(), stored);
            let changes = ["trainer.learning_rate=1e-5", "algorithm.entropy_bonus = 0.5", "sampling={top_k = 9}"];
            let changed = resumed(&stored, &changes).unwrap();
            stored.trainer.learning_rate = 1e-5;
            stored.trainer.algorithm.entropy_bonus = 0.5;
            stored.sampling.top_k = 9;
            assert_eq!(changed, stored);
        }
        let dapo = spec_of(&format!("{UNUSUAL}algorithm = 'dapo'"));
        assert_eq!(resumed(&spec_of(UNUSUAL), &["algorithm=dapo"]).unwrap(), dapo);
    }

    #[test]
    fn a_change_to_an_algorithm_without_a_correction_trains_on_policy() {
        let staleness = |changes: &[&str]| resumed(&spec_of(UNUSUAL), changes).unwrap().staleness_max;
        assert_eq!([staleness(&["algorithm=rloo"]), staleness(&["algorithm=rloo", "staleness_max=1"])], [0, 1]);
    }

    #[test]
    fn a_refusal_names_the_key() {
        for (assignment, words) in [
            ("trainer.lora.rank=8", "trainer.lora.rank: expected 4 as in the resumed job"),
            ("trainer.lora.alpha=4", "trainer.lora.alpha: expected 9 "),
            ("trainer.lora.targets=q_proj", "trainer.lora.targets: expected"),
            ("trainer.lora=null", "trainer.lora: expected adapters"),
            ("trainer.dtype=bf16", "trainer.dtype: expected f32"),
            ("trainer.betas=[0.5, 0.9]", "trainer.betas: expected"),
            ("trainer.lr=1", "unknown field `lr`"),
            ("group_size=many", "group_size"),
            ("tasks=callers", "tasks: expected no change"),
            ("seed", "expected KEY=VALUE"),
        ] {
            let error = format!("{:#}", resumed(&spec_of(UNUSUAL), &[assignment]).unwrap_err());
            assert!(error.contains(words), "{error}");
        }
    }
}
