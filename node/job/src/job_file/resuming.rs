//! The settings of a resumed job or an evaluation: the stored ones, but for the keys that its user names.
//!
//! The stored settings are written out as a job file, so that changes are read and refused as in any other.

use super::json::{self, merge};
use super::{EVALUATED, SetSampling, feedback, from_toml};
use anyhow::{Context, bail, ensure};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use starling_protocol::episode::EpisodeSpec;
use starling_protocol::job::{EvaluateSpec, JobSpec};
use starling_protocol::judge::Judging;
use starling_protocol::lora::LoraTarget;
use starling_protocol::roster::Strangers;

/// Longer values are not quoted where a resume says what changes.
const SHOWN_LEN_MAX: usize = 60;

/// Keys of a job file with their values.
pub(super) type Keys = Map<String, Value>;

/// The settings that a job file names. Of its sets, which are read apart, only their own sampling is kept.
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
    if let Some(evaluate) = file.get_mut("evaluate").and_then(Value::as_object_mut) {
        evaluate.shift_remove("heldout");
    }
    let mut named = file.as_object().cloned().unwrap_or_default();
    named.retain(|key, _| !["model", "resume", "share_gated_weights"].contains(&key.as_str()));
    if let Some(Value::Array(sets)) = named.get_mut("tasks") {
        sets.iter_mut().filter_map(Value::as_object_mut).for_each(|set| set.retain(|key, _| key == "sampling"));
    }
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

/// The `stored` settings with `changes`, which are the keys of `file` or of `--set`.
///
/// # Errors
/// Names the key that is unknown, or that cannot change.
pub fn resumed_spec(stored: &JobSpec, changes: &Keys, file: Option<&JobSpec>) -> anyhow::Result<JobSpec> {
    ensure!(!changes.contains_key("steps"), "steps: expected it as `--steps`, got it in `--set`");
    let mut spec = changed(stored, changes, file)?;
    evaluate_held_out(&mut spec, changes);
    spec.check_resumes(stored)?;
    Ok(spec)
}

/// The settings of the evaluation `file`, which names the keys `changes`, for a version that `trained` made.
///
/// # Errors
/// Names the key that is unknown, or the tasks that are missing.
pub fn evaluation_spec(trained: Option<&JobSpec>, changes: &Keys, file: &JobSpec) -> anyhow::Result<JobSpec> {
    let mut spec = match trained {
        None => file.clone(),
        // Of a job on transcripts, only these settings mean something for tasks, and the other way round.
        Some(trained) if trained.supervised != file.supervised && !file.tasks.is_empty() => {
            let mut spec = file.clone();
            if changes.get("trainer").is_none_or(|table| table["dtype"].is_null()) {
                spec.trainer.dtype = trained.trainer.dtype;
            }
            if let Some((own, trained)) = spec.script.as_mut().zip(trained.script.as_ref())
                && own.chat_template_kwargs.0.is_empty()
            {
                own.chat_template_kwargs.clone_from(&trained.chat_template_kwargs);
            }
            spec
        }
        Some(trained) => {
            let mut base = JobSpec { name: file.name.clone(), ..trained.clone().without_steps() };
            base.strangers = Strangers::Off;
            base.evaluate = EvaluateSpec { at_end: false, every: 0, patience: 0, ..trained.evaluate.clone() };
            let named = |key: &str| changes.get("evaluate").is_some_and(|table| !table[key].is_null());
            if named("samples") || named("greedy") {
                (base.evaluate.samples, base.evaluate.greedy) = (0, 0);
            }
            // Whoever evaluates brings the code, so without a script it is that of any client.
            if let (Some(script), None) = (&mut base.script, &file.script) {
                (script.functions, script.reward_weights) = Default::default();
            }
            changed(&base, changes, Some(file))?
        }
    };
    spec.tasks.retain(|set| set.heldout.is_some());
    ensure!(
        !spec.tasks.is_empty(),
        "tasks: expected held-out tasks to evaluate, got none, and the version was trained without any"
    );
    let has_size = spec.evaluate.samples > 0 || spec.evaluate.greedy > 0;
    let samples = if has_size { spec.evaluate.samples } else { EVALUATED };
    spec.evaluate = EvaluateSpec { at_start: true, at_end: false, every: 0, patience: 0, samples, ..spec.evaluate };
    Ok(spec)
}

/// Has held-out tasks evaluated before and after the job, unless it says when, or the keys that its user has `named` say no.
pub(super) fn evaluate_held_out(spec: &mut JobSpec, named: &Keys) {
    let is_unnamed = |key: &str| named.get("evaluate").is_none_or(|table| table[key].is_null());
    let is_given = ["tasks", "transcripts"].iter().any(|key| named.contains_key(*key));
    let has_held_out = is_given && spec.tasks.iter().any(|set| set.heldout.is_some());
    if has_held_out && !spec.evaluate.is_some() {
        let evaluate = &mut spec.evaluate;
        (evaluate.at_start, evaluate.at_end) = (is_unnamed("at_start"), is_unnamed("at_end"));
        let has_gate = spec.feedback.is_some();
        if has_gate && is_unnamed("every") {
            evaluate.every = feedback::GATE_EVERY;
        }
        if evaluate.is_some() && evaluate.samples == 0 && evaluate.greedy == 0 {
            *if has_gate { &mut evaluate.greedy } else { &mut evaluate.samples } = EVALUATED;
        }
    }
}

/// The keys whose values differ, in words.
#[must_use]
pub fn differences(before: &JobSpec, now: &JobSpec) -> Vec<String> {
    fn add(path: &str, before: &Value, now: &Value, found: &mut Vec<String>) {
        match (before, now) {
            _ if before == now => {}
            (Value::Object(old), Value::Object(new)) => {
                for key in old.keys().chain(new.keys().filter(|key| !old.contains_key(*key))) {
                    add(format!("{path}.{key}").trim_start_matches('.'), &before[key], &now[key], found);
                }
            }
            _ if before.to_string().len().max(now.to_string().len()) > SHOWN_LEN_MAX => found.push(path.into()),
            _ => found.push(format!("{path} from {before} to {now}")),
        }
    }
    let all_keys = |spec: &JobSpec| {
        let mut keys = keys_of(&JobSpec { steps: 0, model: before.model.clone(), ..spec.clone() });
        let sets = spec.tasks.iter().map(|set| json!([set.name, set.train.hash, set.heldout, set.weight, set.own]));
        keys["tasks"] = sets.collect();
        // Jobs of release 0.6.0 lack this key, which means nothing without a script.
        keys["clients"] = json!(spec.script.as_ref().and(spec.clients));
        keys["teacher"] =
            json!(spec.teacher.as_ref().map(|it| json!({"model": it.model, "weight": it.weight, "alone": it.alone})));
        (keys["roles"], keys["judges"], keys["script"]) =
            (json!(spec.roles), json!(spec.judging.judges), json!(spec.script));
        keys
    };
    let mut found = Vec::new();
    add("", &all_keys(before), &all_keys(now), &mut found);
    found
}

fn changed(stored: &JobSpec, changes: &Keys, file: Option<&JobSpec>) -> anyhow::Result<JobSpec> {
    let mut changes = changes.clone();
    let brings_teacher = changes.get("teacher").is_some_and(|teacher| *teacher != false);
    let needs_file = |key: &&String| {
        ["model", "tasks", "transcripts", "resume"].contains(&key.as_str()) || *key == "teacher" && brings_teacher
    };
    let heldout = changes.get("evaluate").and_then(|table| table.get("heldout")).map(|_| "evaluate.heldout");
    if let Some(key) = changes.keys().find(needs_file).map(String::as_str).or(heldout).filter(|_| file.is_none()) {
        bail!("{key}: expected no change of this key, got one; to change it, submit a job file with `resume = true`");
    }
    if let Some(name) = changes.get_mut("serve").filter(|serve| serve.is_string()) {
        *name = json!({ "as": name });
    }
    let [sets, transcripts, teacher, script] =
        ["tasks", "transcripts", "teacher", "script"].map(|key| changes.shift_remove(key));
    let with_sets = file.filter(|_| sets.is_some() || transcripts.is_some()).unwrap_or(stored);
    let algorithm = changes.get("algorithm");
    ensure!(!with_sets.supervised || algorithm.is_none(), "algorithm: expected none in a job without `tasks`");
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
    if with_sets.supervised {
        spec.trainer.algorithm = with_sets.trainer.algorithm.clone();
    }
    let mut tasks = with_sets.tasks.clone();
    // A set's own sampling lies over the job's, which the file did not know.
    for (set, named) in tasks.iter_mut().zip(sets.iter().filter_map(Value::as_array).flatten()) {
        let own = named.get("sampling").map(SetSampling::deserialize).transpose()?;
        set.own.sampling = own.and_then(|own| own.over(&spec.sampling));
    }
    let mut values = json!(stored.script);
    if let Some(Value::Object(named)) = script {
        // Weights go with their functions, in any order, and mean nothing for others.
        if let Some(own) =
            named.get("functions").map(|own| &own["reward"]).filter(|own| **own != values["functions"]["reward"])
        {
            let earlier = values["functions"]["reward"].as_array().cloned().unwrap_or_default();
            let weight = |name| values["reward_weights"].get(earlier.iter().position(|other| other == name)?).cloned();
            let weights = own.as_array().and_then(|names| names.iter().map(weight).collect::<Option<Vec<_>>>());
            values.get_mut("reward_weights").into_iter().for_each(|stored| *stored = json!(weights));
        }
        // These may have only some of the fields, as `min_p` is an argument of its own.
        let stored_fields = values["generation_kwargs"].as_object().cloned().unwrap_or_default();
        values = values.as_object().cloned().unwrap_or_default().into_iter().chain(named).collect();
        if let Some(fields) =
            values.get("generation_kwargs").and_then(Value::as_object).filter(|fields| !fields.is_empty())
        {
            values["generation_kwargs"] = stored_fields.into_iter().chain(fields.clone()).collect();
        }
    }
    let inherits = |key: &str| !changes.contains_key(key);
    if inherits("judges") {
        spec.judging.judges.clone_from(&stored.judging.judges);
    }
    Ok(JobSpec {
        tasks,
        supervised: with_sets.supervised,
        datasets: with_sets.datasets.clone(),
        teacher: if teacher.is_some() { file.and_then(|file| file.teacher.clone()) } else { stored.teacher.clone() },
        roles: if inherits("roles") { stored.roles.clone() } else { spec.roles },
        script: serde_json::from_value(values).context("script")?,
        ..spec
    })
}

/// A job file that leaves none of these settings to a default.
pub(super) fn keys_of(spec: &JobSpec) -> Value {
    // No field is left out, so that the compiler finds a new one that a resume would lose.
    let JobSpec {
        name,
        model,
        seed,
        steps,
        groups_per_step,
        group_size,
        collection,
        staleness_max,
        replication,
        lease_ttl_ms,
        optimizer_state_every,
        optimizer_state_paced,
        sampling,
        timelines,
        trainer,
        evaluate,
        deployers,
        judging: Judging { reward_weight, judges: _ },
        strangers,
        straggler_timeout_s,
        draw_by_difficulty,
        episode: EpisodeSpec { budget, limit_reward, mask },
        keep_every,
        clients,
        feedback,
        // `changed` passes these on, as no job file could name them as they are stored.
        tasks: _,
        supervised: _,
        datasets: _,
        teacher: _,
        roles: _,
        script: _,
        // The node sets these for each submission.
        warm_start: _,
        resumes: _,
        submitted_by: _,
        start: _,
        origin: _,
    } = spec;
    let mut trainer = json!(trainer);
    let algorithm = trainer["algorithm"].take();
    let mut episode = json!(budget);
    (episode["limit_reward"], episode["mask"]) = (json!(limit_reward), json!(mask));
    let mut evaluation = json!(evaluate);
    if evaluate.samples == 0 && evaluate.greedy == 0 {
        evaluation["samples"].take();
        evaluation["greedy"].take();
    }
    let mut keys = json!({
        "name": name,
        "model": { "name": model, "from": "mesh" },
        "seed": seed,
        "steps": steps,
        "groups_per_step": groups_per_step,
        "group_size": group_size,
        "collection": collection,
        "staleness_max": staleness_max,
        "replication": replication,
        "lease_ttl_s": lease_ttl_ms / 1000,
        "straggler_timeout_s": straggler_timeout_s,
        "draw_by_difficulty": draw_by_difficulty,
        "optimizer_state_every": (!optimizer_state_paced).then_some(optimizer_state_every),
        "keep_every": keep_every,
        "clients": clients,
        "sampling": sampling,
        "episode": episode,
        "timelines": timelines,
        "trainer": trainer,
        "algorithm": algorithm,
        "evaluate": evaluation,
        "deployers": deployers,
        "reward_weight": reward_weight,
        // Release 0.1.0 had no such setting, and no new job trusts untrusted nodes unless its user says so.
        "strangers": (*strangers != Strangers::Unsaid).then_some(strangers),
    });
    feedback.iter().for_each(|feedback| merge(&mut keys, &feedback::keys_of(feedback)));
    keys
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
        resumed_spec(stored, &changes_of(&assignments)?, None)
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
    fn a_resume_keeps_who_runs_a_scripts_episodes() {
        use starling_protocol::script::Clients;
        let (own, any) = (spec_of(UNUSUAL), spec_of(&format!("{UNUSUAL}clients = 'any'")));
        let released = JobSpec { clients: None, ..own.clone() };
        let clients = [&own, &any, &released].map(|stored| resumed(stored, &[]).unwrap().clients);
        assert_eq!(clients, [Clients::Own, Clients::Any, Clients::Own].map(Some));
        assert_eq!(resumed(&own, &["clients=any"]).unwrap(), any);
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
