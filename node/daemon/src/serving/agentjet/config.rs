//! AgentJet's YAML file as a job of ours. Its client sends the whole merged file, so most of its keys are about things
//! that are not set here or do not exist; each of them is reported, with the reason. A value that would change the
//! training and cannot be honoured is refused by its key.

use serde_json::{Map, Value};
use starling_api::types::jobs::{ModelSource, SourcePart, Submission};
use starling_gateway::agentjet::{ConfigError, Configured, collection_rule};
use starling_protocol::advantage::AdvantageRule;
use starling_protocol::algorithm::{Aggregation, AlgorithmSpec, KlEstimator, Objective, Preset, ReferenceKl};
use starling_protocol::job::{EvaluateSpec, JobError, JobSpec, Sampling, Schedule, ScheduleShape, TrainerSpec};
use starling_protocol::lora::{LoraSpec, LoraTarget};
use starling_protocol::roster::Strangers;
use starling_protocol::timeline::HistoryRule;

/// The key that names the model.
pub(super) const MODEL_PATH: &str = "ajet.model.path";
/// Steps of a job without a last step: it runs until it is stopped.
const ENDLESS: u64 = 1_000_000;

/// Keys, or prefixes of keys, that have no effect here, with the reason.
const IGNORED: &[(&str, &str)] = &[
    ("hydra", "of AgentJet's own loader"),
    ("defaults", "of AgentJet's own loader"),
    ("ajet.project_name", "the job has one name"),
    ("ajet.experiment_dir", "what is trained lies in the stores of the mesh"),
    ("ajet.backbone", "training is part of the node"),
    ("ajet.task_reader", "tasks come from callers"),
    ("ajet.task_judge", "rewards come from callers"),
    ("ajet.context_tracker", "calls are merged by their exact tokens"),
    ("ajet.task_runner", "callers run their own agents"),
    ("ajet.interchange_server", "the node's port is set by `--http`"),
    ("ajet.enable_interchange_server", "always on"),
    ("ajet.enable_swarm_mode", "always on"),
    ("ajet.swarm_mode_sample_collection_max_cached_episodes", "bounded by the job's quota"),
    ("ajet.debug", "of AgentJet's debug backbone"),
    ("ajet.execute_test", "of AgentJet's own tests"),
    ("ajet.execute_testing_lambda", "of AgentJet's own tests"),
    ("ajet.data.max_prompt_length", "the model's context is the limit"),
    ("ajet.data.max_response_length", "the model's context is the limit"),
    ("ajet.rollout.max_model_len", "the model's context is the limit"),
    ("ajet.rollout.max_env_worker", "episodes run as far as the job's quota allows"),
    ("ajet.rollout.user_workflow", "callers run their own agents"),
    ("ajet.rollout.force_disable_toolcalls", "tools are the request's"),
    ("ajet.rollout.multi_turn", "every timeline trains"),
    ("ajet.rollout.val_kwargs", "an evaluation samples as its requests specify"),
    (
        "ajet.rollout.compute_madness_checklist",
        "completions are not judged here: give such an episode its reward yourself",
    ),
    ("ajet.rollout.agent_madness_termination", "completions are not judged here"),
    ("ajet.rollout.agent_madness_reward", "completions are not judged here"),
    ("ajet.rollout.tensor_model_parallel_size", "servers measure their own devices"),
    ("ajet.rollout.n_vllm_engine", "servers join the mesh by themselves"),
    ("ajet.rollout.max_num_seqs", "servers measure their own devices"),
    ("ajet.rollout.gpu_memory_utilization", "servers measure their own devices"),
    ("ajet.rollout.name", "generation is part of the node"),
    ("ajet.trainer_common.logger", "metrics are at /starling/v1/steps/MODEL"),
    ("ajet.trainer_common.val_", "callers evaluate with `episode_type=\"eval\"`"),
    ("ajet.trainer_common.test_freq", "callers evaluate with `episode_type=\"eval\"`"),
    ("ajet.trainer_common.train_print_to_markdown_file_path", "metrics are at /starling/v1/steps/MODEL"),
    ("ajet.trainer_common.save_freq", "every step is kept, on two nodes"),
    ("ajet.trainer_common.save_trajectory_as_json_file", "every rollout is kept: `starling rollout list`"),
    ("ajet.trainer_common.checkpoint_base_dir", "`starling checkpoint export` writes one anywhere"),
    ("ajet.trainer_common.total_epochs", "callers decide how often a task comes"),
    ("ajet.trainer_common.nnodes", "servers join the mesh by themselves"),
    ("ajet.trainer_common.n_gpus_per_node", "servers measure their own devices"),
    ("ajet.trainer_common.fsdp_config", "training is part of the node"),
    ("ajet.trainer_common.ulysses_sequence_parallel_size", "training is part of the node"),
    ("ajet.trainer_common.kl_penalty_type", "it applies to `use_kl_in_reward` only"),
    ("ajet.trainer_common.advantage_estimation_episode_level", "advantages always compare episodes"),
    ("ajet.trainer_common.loss_weight_normalization_episode_level", "the loss does not weigh timelines by episode"),
    ("ajet.trainer_common.optim.optimizer", "AdamW"),
    ("ajet.trainer_common.optim.num_cycles", "a cosine has half a cycle"),
    ("ajet.trainer_common.optim.zero_indexed_step", "training is part of the node"),
    ("ajet.trainer_common.optim.total_training_steps", "as `trainer_common.total_training_steps`"),
    ("ajet.lora.load_format", "each step publishes merged weights"),
    ("ajet.lora.layered_summon", "each step publishes merged weights"),
];

/// The sections with verl's own settings, of which `AgentJetJob` sends several hundred.
const VERL_SECTIONS: &[&str] = &[
    "actor_rollout_ref",
    "algorithm",
    "critic",
    "custom_reward_function",
    "data",
    "global_profiler",
    "ray_kwargs",
    "reward",
    "reward_model",
    "sandbox_fusion",
    "trainer",
    "transfer_queue",
];

/// Fields of a job with the AgentJet keys that they were made from, so that an error names the caller's key.
const KEYS_OF_FIELDS: &[(&str, &str)] = &[
    ("name", "ajet.experiment_name"),
    ("steps", "ajet.trainer_common.total_training_steps"),
    ("groups_per_step", "ajet.data.train_batch_size"),
    ("group_size", "ajet.rollout.num_repeat"),
    ("sampling.temperature", "ajet.rollout.temperature"),
    ("sampling.top_p", "ajet.rollout.top_p"),
    ("sampling.max_tokens", "ajet.rollout.max_response_length_in_one_turn"),
    ("trainer.learning_rate", "ajet.trainer_common.optim.lr"),
    ("trainer.weight_decay", "ajet.trainer_common.optim.weight_decay"),
    ("trainer.betas[0]", "ajet.trainer_common.optim.betas"),
    ("trainer.betas[1]", "ajet.trainer_common.optim.betas"),
    ("trainer.max_grad_norm", "ajet.trainer_common.optim.grad_clip"),
    ("trainer.minibatches", "ajet.trainer_common.mini_batch_num"),
    ("trainer.schedule.warmup_steps", "ajet.trainer_common.optim.lr_warmup_steps"),
    ("trainer.schedule.final_fraction", "ajet.trainer_common.optim.min_lr_ratio"),
    ("algorithm.objective.clip.low", "actor_rollout_ref.actor.clip_ratio_low"),
    ("algorithm.objective.clip.high", "actor_rollout_ref.actor.clip_ratio_high"),
    ("algorithm.objective.clip.ratio_max", "actor_rollout_ref.actor.clip_ratio_c"),
    ("algorithm.entropy_bonus", "actor_rollout_ref.actor.entropy_coeff"),
    ("trainer.lora.rank", "ajet.lora.lora_rank"),
    ("trainer.lora.alpha", "ajet.lora.lora_alpha"),
    ("trainer.lora.targets", "ajet.lora.target_modules"),
];

/// The file's values by their full keys; the reader removes each key that it knows.
struct Keys(Map<String, Value>);

impl Keys {
    fn new(yaml: &str) -> Result<Self, ConfigError> {
        let wrong = |got: String| ConfigError { key: String::new(), expected: "AgentJet's YAML file".into(), got };
        let value: Value = serde_saphyr::from_str(yaml).map_err(|e| wrong(e.to_string()))?;
        let mut flat = Map::new();
        match value {
            Value::Object(fields) if fields.contains_key("ajet") => flatten("", Value::Object(fields), &mut flat),
            _ => return Err(wrong("one without `ajet`".into())),
        }
        Ok(Self(flat))
    }

    /// Takes a key's value; null counts as absent.
    fn take(&mut self, key: &str) -> Option<Value> {
        self.0.remove(key).filter(|v| !v.is_null())
    }

    fn read<T>(
        &mut self,
        key: &str,
        expected: &str,
        read: impl Fn(&Value) -> Option<T>,
    ) -> Result<Option<T>, ConfigError> {
        let Some(value) = self.take(key) else { return Ok(None) };
        let wrong = || ConfigError { key: key.into(), expected: expected.into(), got: value.to_string() };
        read(&value).ok_or_else(wrong).map(Some)
    }

    fn count(&mut self, key: &str) -> Result<Option<u32>, ConfigError> {
        self.read(key, "a whole number, 0 or more", |v| u32::try_from(v.as_u64()?).ok())
    }

    /// A count for which AgentJet writes −1 if it is not set.
    fn count_or_unset(&mut self, key: &str) -> Result<Option<u32>, ConfigError> {
        if self.0.get(key).and_then(Value::as_i64) == Some(-1) {
            self.0.remove(key);
        }
        self.count(key)
    }

    fn number(&mut self, key: &str) -> Result<Option<f64>, ConfigError> {
        self.read(key, "a number", Value::as_f64)
    }

    fn text(&mut self, key: &str) -> Result<Option<String>, ConfigError> {
        self.read(key, "a text", |v| v.as_str().map(str::to_owned))
    }

    /// One of a few words, each with its meaning.
    fn word<T: Clone>(&mut self, key: &str, known: &[(&str, T)]) -> Result<Option<T>, ConfigError> {
        let words: Vec<&str> = known.iter().map(|(word, _)| *word).collect();
        let expected = format!("one of {}", words.join(", "));
        self.read(key, &expected, |v| known.iter().find(|(word, _)| v == word).map(|(_, meaning)| meaning.clone()))
    }

    /// A setting that supports one value only.
    fn fixed(&mut self, key: &str, only: f64, expected: &str) -> Result<(), ConfigError> {
        let is_it = |v: &Value| (v.as_f64()? - only).abs().partial_cmp(&1e-9)?.is_lt().then_some(());
        self.read(key, expected, is_it).map(drop)
    }

    /// Reports the keys that the reader did not take.
    fn report(self) -> Configured {
        let mut configured = Configured::default();
        let mut left: Vec<String> = self.0.into_iter().map(|(key, _)| key).collect();
        left.sort_unstable();
        for key in left {
            let is_verls = key.split_once('.').is_some_and(|(section, _)| VERL_SECTIONS.contains(&section));
            let why = IGNORED.iter().find(|(start, _)| key.starts_with(start)).map(|(_, why)| *why);
            match why.or(is_verls.then_some("it configures verl, of which only the loss is read")) {
                Some(why) => configured.ignored.push((key, why.to_owned())),
                None => configured.unknown.push(key),
            }
        }
        configured
    }
}

/// Lists are values; empty objects are left out.
fn flatten(path: &str, value: Value, into: &mut Map<String, Value>) {
    match value {
        Value::Object(fields) => {
            for (key, value) in fields {
                let path = if path.is_empty() { key } else { format!("{path}.{key}") };
                flatten(&path, value, into);
            }
        }
        value => drop(into.insert(path.to_owned(), value)),
    }
}

/// Reads the file; `find` looks up the model by its path or name.
///
/// # Errors
/// [`ConfigError`] for the first key whose value cannot be honoured.
pub(super) fn read(
    yaml: &str,
    find: impl FnOnce(&str) -> Result<ModelSource, ConfigError>,
) -> Result<(Submission, Configured), ConfigError> {
    let mut keys = Keys::new(yaml)?;
    let path = keys.text(MODEL_PATH)?.ok_or_else(|| ConfigError {
        key: MODEL_PATH.into(),
        expected: "the model".into(),
        got: "nothing".into(),
    })?;
    let model = find(&path)?;
    let method = keys.read(
        "ajet.swarm_mode_sample_collection_method",
        "one of AgentJet's five collection methods, rollout_until_…",
        |v| collection_rule(v.as_str()?),
    )?;
    let steps = keys.count_or_unset("ajet.trainer_common.total_training_steps")?.map_or(ENDLESS, u64::from);
    let default = Sampling::default();
    let sampling = Sampling {
        temperature: keys.number("ajet.rollout.temperature")?.map_or(0.9, narrow),
        top_p: keys.number("ajet.rollout.top_p")?.map_or(default.top_p, narrow),
        top_k: keys.count_or_unset("ajet.rollout.top_k")?.unwrap_or(default.top_k),
        max_tokens: keys.count("ajet.rollout.max_response_length_in_one_turn")?.unwrap_or(4096),
    };
    let trainer = trainer(&mut keys, steps, sampling.max_tokens)?;
    let spec = JobSpec {
        name: keys.text("ajet.experiment_name")?.unwrap_or_else(|| "agentjet".into()),
        model: model.name.clone(),
        seed: 0,
        steps,
        groups_per_step: keys.count("ajet.data.train_batch_size")?.unwrap_or(32),
        group_size: keys.count("ajet.rollout.num_repeat")?.unwrap_or(4),
        collection: method.unwrap_or_default(),
        staleness_max: u32::from(!trainer.algorithm.ignores_sampler()),
        replication: 2,
        lease_ttl_ms: 60_000,
        optimizer_state_every: 1,
        optimizer_state_paced: true,
        straggler_timeout_s: None,
        draw_by_difficulty: false,
        episode: Default::default(),
        script: None,
        resumes: None,
        keep_every: None,
        submitted_by: None,
        start: None,
        origin: None,
        clients: None,
        feedback: None,
        supervised: false,
        teacher: None,
        datasets: Vec::new(),
        warm_start: None,
        trainer,
        sampling,
        timelines: HistoryRule::default(),
        tasks: Vec::new(),
        evaluate: EvaluateSpec { pass_reward: 1.0, ..EvaluateSpec::default() },
        deployers: Vec::new(),
        strangers: Strangers::Off,
        roles: Default::default(),
        judging: Default::default(),
    };
    keys.fixed("ajet.rollout.gamma", 1.0, "1, as rewards are of whole episodes")?;
    keys.fixed("ajet.trainer_common.ppo_epochs", 1.0, "1, as an episode trains once")?;
    keys.fixed("ajet.trainer_common.loss_extra_scale_ratio", 1.0, "1: set the learning rate instead")?;
    spec.validate().map_err(|JobError { field, expected, got }| {
        let key = KEYS_OF_FIELDS.iter().find(|(ours, _)| *ours == field).map_or(field.as_str(), |(_, theirs)| theirs);
        ConfigError { key: key.into(), expected: expected.into(), got }
    })?;
    // A name as the Hub has them stands for that source, which the mesh has.
    let is_of_hub = model.path.is_none() && path.split('/').count() == 2 && model.name.original() == model.name;
    let model_parts = Vec::from_iter(is_of_hub.then_some(SourcePart::Hub(path)));
    let submission = Submission { model_parts, ..Submission::new(model, spec) };
    Ok((submission, keys.report()))
}

fn trainer(keys: &mut Keys, steps: u64, max_tokens: u32) -> Result<TrainerSpec, ConfigError> {
    const OPTIM: &str = "ajet.trainer_common.optim";
    let mut optim = |key: &str| keys.number(&format!("{OPTIM}.{key}"));
    let (learning_rate, weight_decay, grad_clip) = (optim("lr")?, optim("weight_decay")?, optim("grad_clip")?);
    let (final_fraction, warmup_ratio) = (optim("min_lr_ratio")?, optim("lr_warmup_steps_ratio")?);
    let betas = keys.read(&format!("{OPTIM}.betas"), "two numbers", |v| match v.as_array()?.as_slice() {
        [first, second] => Some((first.as_f64()?, second.as_f64()?)),
        _ => None,
    })?;
    let shapes =
        [("constant", ScheduleShape::Constant), ("linear", ScheduleShape::Linear), ("cosine", ScheduleShape::Cosine)];
    let shape = keys.word(&format!("{OPTIM}.lr_scheduler_type"), &shapes)?;
    let warmup = keys.count_or_unset(&format!("{OPTIM}.lr_warmup_steps"))?;
    let share = warmup_ratio.filter(|_| steps < ENDLESS).unwrap_or(0.0).clamp(0.0, 1.0);
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a share of fewer than a million steps"
    )]
    let warmup_steps = warmup.map_or((share * steps as f64) as u64, u64::from);

    let estimators = [
        ("grpo", (Preset::Grpo, None)),
        ("rloo", (Preset::Rloo, None)),
        ("reinforce_plus_plus", (Preset::ReinforcePlusPlus, None)),
        ("reinforce_plus_plus_baseline", (Preset::Grpo, Some(AdvantageRule::GroupMeanBatchStd))),
    ];
    let estimator = keys.word("ajet.trainer_common.algorithm.adv_estimator", &estimators)?;
    let (preset, advantage) = estimator.unwrap_or((Preset::Grpo, None));
    let mut algorithm = preset.spec(max_tokens);
    algorithm.advantage = advantage.unwrap_or(algorithm.advantage);
    let no_kl = |v: &Value| (v == false).then_some(());
    // AgentJet's versions differ in where they keep this key.
    for key in ["ajet.trainer_common.use_kl_in_reward", "ajet.trainer_common.algorithm.use_kl_in_reward"] {
        keys.read(key, "false, as the KL is a part of the loss", no_kl)?;
    }
    let uses_kl = keys.read("ajet.trainer_common.use_kl_loss", "true or false", Value::as_bool)?.unwrap_or(true);
    let coefficient = keys.number("ajet.trainer_common.kl_loss_coef")?.map_or(0.002, narrow);
    let kinds = [
        ("low_var_kl", KlEstimator::K3),
        ("k3", KlEstimator::K3),
        ("mse", KlEstimator::K2),
        ("k2", KlEstimator::K2),
        ("kl", KlEstimator::K1),
        ("k1", KlEstimator::K1),
    ];
    let estimator = keys.word("ajet.trainer_common.kl_loss_type", &kinds)?.unwrap_or(KlEstimator::K3);
    algorithm.kl = ReferenceKl { estimator, coefficient: if uses_kl { coefficient } else { 0.0 } };

    read_verls_loss(keys, &mut algorithm)?;

    let rank = keys.count("ajet.lora.lora_rank")?.unwrap_or(0);
    let alpha = keys.number("ajet.lora.lora_alpha")?;
    let targets = keys.read("ajet.lora.target_modules", "all-linear, or a list of q_proj, k_proj, …", |v| match v {
        Value::String(all) if all == "all-linear" => Some(vec![LoraTarget::AllLinear]),
        list => serde_json::from_value(list.clone()).ok(),
    })?;
    let lora = LoraSpec { rank, alpha: alpha.unwrap_or(16.0), targets: targets.unwrap_or(vec![LoraTarget::AllLinear]) };
    let ours = TrainerSpec::default();
    Ok(TrainerSpec {
        learning_rate: learning_rate.unwrap_or(ours.learning_rate),
        schedule: Schedule {
            shape: shape.unwrap_or_default(),
            warmup_steps,
            final_fraction: final_fraction.unwrap_or(0.0),
        },
        weight_decay: weight_decay.unwrap_or(0.01),
        betas: betas.unwrap_or((0.9, 0.999)),
        max_grad_norm: grad_clip.unwrap_or(20.0),
        minibatches: keys.count("ajet.trainer_common.mini_batch_num")?.unwrap_or(ours.minibatches),
        algorithm,
        lora: (rank > 0).then_some(lora),
        ..ours
    })
}

/// The settings of the loss for which the section `ajet` has no keys.
fn read_verls_loss(keys: &mut Keys, algorithm: &mut AlgorithmSpec) -> Result<(), ConfigError> {
    const ACTOR: &str = "actor_rollout_ref.actor";
    keys.word(&format!("{ACTOR}.policy_loss.loss_mode"), &[("vanilla", ())])?;
    let mut actor = |key: &str| keys.number(&format!("{ACTOR}.{key}")).map(|number| number.map(narrow));
    algorithm.entropy_bonus = actor("entropy_coeff")?.unwrap_or(algorithm.entropy_bonus);
    if let Objective::Clip { low, high, ratio_max } = &mut algorithm.objective {
        let both = actor("clip_ratio")?;
        *low = actor("clip_ratio_low")?.or(both).unwrap_or(*low);
        *high = actor("clip_ratio_high")?.or(both).unwrap_or(*high);
        *ratio_max = actor("clip_ratio_c")?;
    }
    let modes = [
        ("token-mean", Aggregation::TokenMean),
        ("seq-mean-token-mean", Aggregation::SequenceMean),
        ("seq-mean-token-sum", Aggregation::SequenceSum { divisor: 1.0 }),
    ];
    if let Some(aggregation) = keys.word(&format!("{ACTOR}.loss_agg_mode"), &modes)? {
        algorithm.aggregation = aggregation;
    }
    let divides = keys.read("algorithm.norm_adv_by_std_in_grpo", "true or false", Value::as_bool)?;
    if divides == Some(false) && algorithm.advantage == AdvantageRule::Grpo {
        algorithm.advantage = AdvantageRule::MeanOnly;
    }
    Ok(())
}

#[expect(clippy::cast_possible_truncation, reason = "settings are f32; one beyond its range is refused by its job")]
fn narrow(value: f64) -> f32 {
    value as f32
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_protocol::job::CollectionRule;

    /// The file as `yaml.safe_dump` writes it.
    const FILE: &str = "ajet:
  project_name: p
  experiment_name: e
  model:
    path: Qwen/Qwen3-0.6B
  data:
    train_batch_size: 8
    max_prompt_length: 3000
  rollout:
    num_repeat: 4
    temperature: 0.9
    top_p: 1.0
    top_k: -1
    gamma: 1.0
    max_response_length_in_one_turn: 1024
    compute_madness_checklist: []
  swarm_mode_sample_collection_method: rollout_until_finish_enough_non_dummy_tasks
  trainer_common:
    total_training_steps: null
    mini_batch_num: 2
    ppo_epochs: 1
    use_kl_loss: true
    kl_loss_coef: 0.002
    kl_loss_type: low_var_kl
    algorithm:
      adv_estimator: reinforce_plus_plus_baseline
      use_kl_in_reward: false
    optim:
      lr: 1.0e-06
      betas:
      - 0.9
      - 0.999
      grad_clip: 20.0
      lr_scheduler_type: cosine
      lr_warmup_steps: -1
      lr_warmup_steps_ratio: 0.0
  lora:
    lora_rank: 8
    lora_alpha: 16
    target_modules: all-linear
  not_a_key: {deep: 1}
actor_rollout_ref:
  actor: {clip_ratio: 0.2, strategy: fsdp}
hydra:
  run:
    dir: saved/${now:%Y-%m-%d}
";

    fn read(yaml: &str) -> Result<(JobSpec, Configured), ConfigError> {
        let named = |path: &str| Ok(ModelSource::named(path.parse().unwrap()));
        super::read(yaml, named).map(|(submission, configured)| (submission.spec, configured))
    }

    #[test]
    fn the_file_becomes_a_job_for_callers_and_every_key_is_accounted_for() {
        let (spec, configured) = read(FILE).unwrap();
        assert!(spec.has_callers_tasks() && spec.collection == CollectionRule::InformativeGroups);
        assert_eq!((spec.name.as_str(), spec.model.as_str()), ("e", "Qwen/Qwen3-0.6B"));
        assert_eq!((spec.steps, spec.groups_per_step, spec.group_size), (ENDLESS, 8, 4));
        assert_eq!(spec.sampling, Sampling { temperature: 0.9, top_p: 1.0, top_k: 0, max_tokens: 1024 });
        let t = &spec.trainer;
        assert_eq!((t.betas, t.minibatches, t.schedule.shape), ((0.9, 0.999), 2, ScheduleShape::Cosine));
        assert_eq!(t.algorithm.advantage, AdvantageRule::GroupMeanBatchStd);
        assert_eq!(t.algorithm.kl, ReferenceKl { estimator: KlEstimator::K3, coefficient: 0.002 });
        assert_eq!(t.lora.as_ref().map(LoraSpec::scale), Some(2.0));
        assert_eq!(configured.unknown, ["ajet.not_a_key.deep"]);
        let ignored: Vec<&str> = configured.ignored.iter().map(|(key, _)| key.as_str()).collect();
        let wanted = [
            "actor_rollout_ref.actor.strategy",
            "ajet.data.max_prompt_length",
            "ajet.project_name",
            "ajet.rollout.compute_madness_checklist",
            "hydra.run.dir",
        ];
        assert_eq!(ignored, wanted);
    }

    #[test]
    fn verls_settings_of_the_loss_are_honoured() {
        let actor = "clip_ratio: 0.1, clip_ratio_high: 0.28, clip_ratio_c: 3.0, entropy_coeff: 0.01, \
                     loss_agg_mode: seq-mean-token-mean, policy_loss: {loss_mode: vanilla}";
        let file = FILE.replace("clip_ratio: 0.2", actor).replace("reinforce_plus_plus_baseline", "grpo");
        let got = read(&(file + "algorithm: {norm_adv_by_std_in_grpo: false}\n")).unwrap().0.trainer.algorithm;
        assert_eq!(got.objective, Objective::Clip { low: 0.1, high: 0.28, ratio_max: Some(3.0) });
        let others = (got.aggregation, got.advantage, got.entropy_bonus);
        assert_eq!(others, (Aggregation::SequenceMean, AdvantageRule::MeanOnly, 0.01));
    }

    #[test]
    fn a_value_that_cannot_be_honoured_is_refused_by_its_key() {
        for (from, to, key, expected, got) in [
            ("num_repeat: 4", "num_repeat: 1", "ajet.rollout.num_repeat", "2 to 256", "1"),
            ("num_repeat: 4", "num_repeat: many", "ajet.rollout.num_repeat", "whole number", "\"many\""),
            (
                "clip_ratio: 0.2",
                "policy_loss: {loss_mode: gpg}",
                "actor_rollout_ref.actor.policy_loss.loss_mode",
                "vanilla",
                "gpg",
            ),
            ("gamma: 1.0", "gamma: 0.9", "ajet.rollout.gamma", "1, as", "0.9"),
            ("ppo_epochs: 1", "ppo_epochs: 3", "ajet.trainer_common.ppo_epochs", "1, as", "3"),
            ("reinforce_plus_plus_baseline", "gae", "ajet.trainer_common.algorithm.adv_estimator", "grpo", "\"gae\""),
            (
                "use_kl_in_reward: false",
                "use_kl_in_reward: true",
                "ajet.trainer_common.algorithm.use_kl_in_reward",
                "false",
                "true",
            ),
            (
                "finish_enough_non_dummy_tasks",
                "done",
                "ajet.swarm_mode_sample_collection_method",
                "five",
                "\"rollout_until_done\"",
            ),
            ("use_kl_loss: true", "use_kl_in_reward: true", "ajet.trainer_common.use_kl_in_reward", "false", "true"),
            ("path: Qwen/Qwen3-0.6B", "path: null", MODEL_PATH, "the model", "nothing"),
            ("      - 0.999\n", "", "ajet.trainer_common.optim.betas", "two numbers", "[0.9]"),
            ("lr: 1.0e-06", "lr: -1", "ajet.trainer_common.optim.lr", "above 0", "-1"),
            ("ajet:", "other:", "", "AgentJet's YAML", "without"),
            ("ajet:", "[", "", "AgentJet's YAML", ""),
        ] {
            assert!(FILE.contains(from), "{from}");
            let error = read(&FILE.replace(from, to)).unwrap_err();
            assert_eq!(error.key, key, "{error}");
            assert!(error.expected.contains(expected) && error.got.contains(got), "{to}: {error}");
        }
    }
}
