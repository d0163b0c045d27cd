//! The status of a model, as one member of its group sees it: version, jobs, and the leader's progress with the next step.

use crate::algorithm::Preset;
use crate::checkpoint::CheckpointKind;
use crate::control::{EvaluationCompleted, JobEnd, ModelFiles};
use crate::deployment::DeploymentsReport;
use crate::feedback::FeedbackSpec;
use crate::gate::GateHistory;
use crate::ids::{JobId, ModelName, NodeId, PolicyVersion, Term};
use crate::job::JobSpec;
use crate::ledger::Bottleneck;
use crate::ledger::{FailingShare, Failures, Ledger};
use crate::lineage::Lineage;
use crate::manifest::{DeltaManifest, Manifest};
use crate::pin::Pins;
use crate::promotion::Promotions;
use crate::record::Fitness;
use crate::run::{Run, RunStep};
use crate::set_aside::SetAside;
use crate::shared_step::StepShares;
use crate::time::Timestamp;
use crate::volunteers::{ExcludedCalls, VolunteerStatus};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The status of a model. Of a node that is not in its group only the first four fields say something.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ModelStatus {
    /// Whether the node is in the model's group.
    pub member: bool,
    /// The newest committed version that the node applied, or heard of; `None` if of none.
    pub version: Option<PolicyVersion>,
    /// The newest term that the node knows.
    pub term: Option<Term>,
    /// The leader, as far as the node knows.
    pub leader: Option<NodeId>,
    /// Whether the node itself leads.
    pub is_leader: bool,
    /// The branch of the group that the node is in, with those before it.
    pub lineage: Lineage,
    /// Value of the node's device for training the model.
    pub fitness: Fitness,
    /// What the group waits for, in words.
    pub wait: Option<String>,
    /// Voters of the group.
    pub voters: Vec<NodeId>,
    /// Weights of `version`.
    pub weights: Option<Manifest>,
    /// The way to them from other weights, if it was published.
    pub weights_delta: Option<DeltaManifest>,
    /// The newest optimizer state and its version.
    pub optimizer_state: Option<(PolicyVersion, Manifest)>,
    /// The weights that the job's policy is compared with, or that its adapters lie on.
    pub reference: Option<Manifest>,
    /// Tokenizer, configuration and templates, by file name.
    pub files: ModelFiles,
    /// Number of consumed rollouts.
    pub consumed: u64,
    /// Terms under which a step was committed.
    pub terms: BTreeSet<Term>,
    /// The deployed agents.
    pub agents: DeploymentsReport,
    /// The work of the node's leader.
    pub activity: Activity,
    /// Episodes of the job that runs; only its leader has them.
    pub ledger: Option<LedgerStatus>,
    /// The jobs that are not over, the one whose version is served, and the last few others, in the order of submission.
    pub jobs: Vec<JobStatus>,
    /// The version of a job that the model serves.
    pub served: Option<RunStep>,
    /// The weights from which the model was imported, if it keeps them.
    pub source: Option<Manifest>,
    /// The servers that the model was moved to; empty if it was not moved.
    #[serde(default)]
    pub servers: BTreeSet<NodeId>,
    /// The versions that are kept by name.
    #[serde(default)]
    pub pins: Pins,
    /// The volunteers of a job with `strangers = "checked"`. The leader knows all, and a volunteer itself.
    #[serde(default)]
    pub volunteers: Vec<VolunteerStatus>,
    /// The calls of the running job that volunteers may not take. The leader and its volunteers know those of all
    /// clients, and any other node its own.
    #[serde(default)]
    pub excluded_calls: ExcludedCalls,
    /// The versions of branches that did not go on.
    #[serde(default)]
    pub set_aside: Vec<SetAside>,
    /// What a meeting with another branch waits for on this node, in words.
    #[serde(default)]
    pub meeting: Option<String>,
    /// The number of entries that the node's log has had.
    #[serde(default)]
    pub log_len: u64,
    /// The versions of a model that a job has named in `serve`.
    #[serde(default)]
    pub promotions: Promotions,
}

/// What a running job lacks so that its next step comes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Blocker {
    /// The job has not begun in this term: its trainer is on its way, or fails.
    Trainer,
    /// Agents whose episodes end: too many fail in a row for chance.
    SoundAgents,
    /// Somebody who asks for episodes.
    Clients,
    /// Judges that give scores: one cannot be reached, or fails group after group.
    Judges,
    /// Enough rated calls for a batch, which is no fault.
    Ratings,
}

/// A leader's present work. It never waits without saying for what.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Activity {
    /// The work or the wait, in words.
    pub doing: String,
    /// Begin of the work, milliseconds since the epoch.
    pub since_ms: u64,
    /// `doing` without the text of agents and judges that it quotes.
    #[serde(default)]
    pub redacted: String,
}

/// A job with its progress, which includes that of its resumes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct JobStatus {
    /// The job's id.
    pub job: JobId,
    /// Its name in the job file.
    pub name: String,
    /// The number of its newest step.
    pub steps: u64,
    /// The number of its last step, when it is finished; 0 for an evaluation.
    pub of: u64,
    /// Cause of its end; `None` while it runs or waits.
    pub end: Option<JobEnd>,
    /// Finished evaluations.
    pub evaluations: Vec<EvaluationCompleted>,
    /// Their number. Between nodes, `evaluations` has only the first ones, and the others travel in pages. A
    /// model's status has only the newest ones.
    #[serde(default)]
    pub evaluation_count: usize,
    /// Whether the evaluation of its newest step is still to come.
    #[serde(default)]
    pub awaits_evaluation: bool,
    /// Time of submission, on the submitting node's clock.
    pub at: Timestamp,
    /// Whether callers bring its tasks.
    pub callers: bool,
    /// Episodes of a group.
    pub group_size: u32,
    /// The version of its best evaluation.
    #[serde(default)]
    pub best: Option<PolicyVersion>,
    /// Null on an untrusted node.
    #[serde(default)]
    pub settings: Option<JobSettings>,
    /// Why the leader has stopped the job, if it could not be trained.
    #[serde(default)]
    pub failure: Option<String>,
    /// Its id and those of its resumes, which episodes carry.
    pub jobs: Vec<JobId>,
    /// The one among `jobs` that runs, waits or ran last.
    pub current: JobId,
    /// The time at which that one was submitted.
    pub resumed_at: Timestamp,
    /// The step from which that one goes on.
    pub resumed_step: u64,
    /// The step at which it began, which is 0 unless it continues another job's numbers.
    pub first_step: u64,
    /// The versions with which it began and that its newest step made; null before it begins.
    pub versions: Option<(PolicyVersion, PolicyVersion)>,
    /// The step of its best evaluation.
    pub best_step: Option<u64>,
    /// How many of its newest evaluations measure the same. A resume can change what they measure.
    pub comparable_evaluations: u64,
    /// The version of another job from which it began, or which it evaluates.
    pub origin: Option<RunStep>,
    /// The versions that it keeps, besides the model's few newest ones. Empty on an untrusted node.
    pub kept: Vec<KeptStep>,
    /// The length of the weights and task sets that only this job keeps, where all jobs are listed.
    pub size_bytes: u64,
    /// Null unless it trains on rated calls.
    #[serde(default)]
    pub feedback: Option<FeedbackSpec>,
    /// The decisions of its gate since it was last submitted or resumed.
    #[serde(default)]
    pub gate: GateHistory,
}

/// A version that a job keeps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct KeptStep {
    /// The step that made it.
    pub step: u64,
    /// Its number in the model's history.
    pub version: PolicyVersion,
    /// Why it is kept, besides its pins.
    pub kinds: Vec<CheckpointKind>,
    /// The names under which it is pinned.
    pub pins: Vec<String>,
    /// Whether its optimizer state is kept too.
    pub has_optimizer_state: bool,
}

impl KeptStep {
    fn all_of(run: &Run<'_>) -> Vec<Self> {
        let best = run.best_steps();
        let of_step = |step: u64| {
            let listed = run.checkpoints().filter(|(of, _)| *of == step).map(|(_, kept)| kept.kind);
            let mut kinds: Vec<_> =
                listed.filter(|it| matches!(it, CheckpointKind::Periodic | CheckpointKind::Recent)).collect();
            kinds.extend((step == run.first_step()).then_some(CheckpointKind::Base));
            kinds.extend(
                (Some(step) == run.peak_step() && !kinds.contains(&CheckpointKind::Recent))
                    .then_some(CheckpointKind::Peak),
            );
            kinds.extend(best.contains(&step).then_some(CheckpointKind::Best));
            kinds.extend((step == run.last_step()).then_some(CheckpointKind::Last));
            let pins = run.pins().filter(|(name, of)| *of == step && !crate::pin::is_automatic(name));
            let pins = pins.map(|(name, _)| name.clone()).collect();
            let has_optimizer_state = run.optimizer_states().any(|(of, _)| of == step);
            Some(Self { step, version: run.version_of(step)?, kinds, pins, has_optimizer_state })
        };
        run.kept_steps().into_iter().filter(|_| run.trains()).filter_map(of_step).collect()
    }
}

/// The settings of a job that a model card names, or that a script needs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct JobSettings {
    /// Whether it trains on transcripts.
    pub supervised: bool,
    /// The preset that its algorithm starts from.
    pub algorithm: Preset,
    /// The model that is distilled into its own.
    pub teacher: Option<ModelName>,
    /// The highest learning rate of its schedule.
    pub learning_rate: f64,
    /// Null if it trains all weights.
    pub lora_rank: Option<u32>,
    /// Groups in a step, or transcripts.
    pub groups_per_step: u32,
    /// The seed of its tasks' order and of its sampling.
    pub seed: u64,
    /// Its datasets from the Hugging Face Hub, each as `owner/name@commit`.
    pub datasets: Vec<String>,
    /// The supervised job that runs before it.
    pub warm_start: Option<JobId>,
    /// Its own formulas of the loss and of the advantages.
    #[serde(default)]
    pub formulas: Vec<PrintedFormula>,
    /// Null if the job does not set it.
    #[serde(default)]
    pub straggler_timeout_s: Option<u32>,
    /// How a Python script runs its episodes; null in lists, once the job is over.
    #[serde(default)]
    pub script: Option<Box<crate::script::ScriptSettings>>,
    /// The job whose training it took over, if it is a fork.
    #[serde(default)]
    pub resumes: Option<crate::resume::Resumed>,
    /// The node at which it was submitted, if that is recorded.
    #[serde(default)]
    pub submitted_by: Option<NodeId>,
    /// The node at which somebody stopped it, if that is recorded.
    #[serde(default)]
    pub stopped_by: Option<NodeId>,
    /// Whether its loss has a KL penalty, without which the divergence from the reference policy is not measured.
    #[serde(default)]
    pub has_kl_penalty: bool,
}

/// A formula of a job, for people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct PrintedFormula {
    /// What it computes, such as `loss` or `advantage of sums`.
    pub name: String,
    /// Each line as `name = expression`, after the lines that it reads.
    pub lines: Vec<String>,
}

impl PrintedFormula {
    fn all_of(spec: &JobSpec) -> Vec<Self> {
        let loss = spec.trainer.algorithm.loss_formula().map(|it| Self { name: "loss".into(), lines: it.printed() });
        let advantages = spec.advantage_formulas().map(|(set, formula)| Self {
            name: set.map_or("advantage".into(), |set| format!("advantage of {set}")),
            lines: formula.printed(),
        });
        loss.into_iter().chain(advantages).collect()
    }
}

/// The status without the evaluations.
impl From<&Run<'_>> for JobStatus {
    fn from(run: &Run<'_>) -> Self {
        let (first, job, best_step) = (run.first_job(), run.current_job(), run.best_step());
        // A resume may find that another branch has taken its steps already.
        let is_cut_short = job.end == Some(JobEnd::Finished) && job.steps == 0 && job.spec.continues().is_some();
        Self {
            job: run.id(),
            name: job.spec.name.clone(),
            steps: run.last_step(),
            of: if is_cut_short { run.last_step() } else { job.spec.planned_steps().max(run.last_step()) },
            jobs: run.jobs().map(|job| job.job).collect(),
            current: job.job,
            resumed_at: job.at,
            resumed_step: job.spec.steps_before(),
            first_step: run.first_step(),
            versions: run.version_of(run.first_step()).zip(run.version_of(run.last_step())),
            best_step,
            comparable_evaluations: run.comparable_evaluations(),
            origin: run.origin(),
            kept: KeptStep::all_of(run),
            size_bytes: 0,
            feedback: job.spec.feedback.as_deref().cloned(),
            gate: job.gate.clone(),
            end: job.end.clone(),
            failure: job.failure.clone(),
            evaluations: Vec::new(),
            evaluation_count: run.evaluation_count(),
            awaits_evaluation: job.end.is_none() && job.steps > 0 && crate::ledger::due_phase(job).is_some(),
            at: first.at,
            callers: job.spec.has_callers_tasks(),
            group_size: job.spec.group_size,
            best: best_step.and_then(|step| run.version_of(step)),
            settings: Some(JobSettings {
                supervised: job.spec.supervised,
                algorithm: job.spec.trainer.algorithm.preset,
                teacher: job.spec.teacher.as_ref().map(|teacher| teacher.model.clone()),
                learning_rate: job.spec.trainer.learning_rate,
                lora_rank: job.spec.trainer.lora.as_ref().map(|lora| lora.rank),
                groups_per_step: job.spec.groups_per_step,
                seed: job.spec.seed,
                datasets: job.spec.datasets.clone(),
                warm_start: first.spec.warm_start,
                formulas: PrintedFormula::all_of(&job.spec),
                straggler_timeout_s: job.spec.straggler_timeout_s,
                script: job.spec.script.clone().filter(|_| job.end.is_none()),
                resumes: first.spec.resumes.clone(),
                submitted_by: first.spec.submitted_by,
                stopped_by: job.stopped_by,
                has_kl_penalty: job.spec.trainer.algorithm.kl.coefficient > 0.0,
            }),
        }
    }
}

/// Episodes of the job that runs, as its leader counts them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct LedgerStatus {
    /// Leased episodes, those not begun included.
    pub running: u64,
    /// Leased episodes that have not begun.
    pub leased_ahead: u64,
    /// Episodes that run a second time, beside a slow first run.
    pub second_runs: u64,
    /// Episodes that ended and were not trained on yet.
    pub accepted: u64,
    /// Groups that are whole and were not trained on yet.
    pub whole_groups: u64,
    /// Most episodes that may run or be accepted.
    pub quota: u64,
    /// Places of groups that an earlier leader opened, beyond the quota.
    pub adopted: u64,
    /// Leases given in this term.
    pub assigned: u64,
    /// Second runs of slow episodes in this term.
    pub hedged: u64,
    /// Rollouts admitted in this term.
    pub rollouts_accepted: u64,
    /// Rollouts that were not needed.
    pub rollouts_ignored: u64,
    /// Rollouts that did not verify.
    pub rollouts_invalid: u64,
    /// Episodes given back by their clients.
    pub aborted: u64,
    /// Leases taken over from an earlier leader.
    pub leases_adopted: u64,
    /// Leases that ran out.
    pub leases_expired: u64,
    /// Rollouts that became too old to train on.
    pub stale_dropped: u64,
    /// Failures since the last accepted episode, if they are too many for chance.
    pub failures: Option<Failures>,
    /// The share of episodes that fail while others are accepted, if it is worth a word.
    pub failing_share: Option<FailingShare>,
    /// Running episodes that were given up in this term, because their step had gone on without them.
    #[serde(default)]
    pub given_up: u64,
    /// Steps behind the next one whose episodes may run now; at most the job's `staleness_max`.
    #[serde(default)]
    pub depth: u32,
    /// What has limited the last steps.
    pub bottleneck: Option<Bottleneck>,
    /// What each invited server did for the last step of this term.
    #[serde(default)]
    pub last_step: StepShares,
    /// Whether no second node could take a replica of the last step's weights, so that only the leader stored them.
    #[serde(default)]
    pub single_replica: bool,
}

impl From<&Ledger> for LedgerStatus {
    fn from(l: &Ledger) -> Self {
        let c = l.counts();
        Self {
            running: l.running(),
            leased_ahead: l.leased_ahead(),
            second_runs: l.second_runs(),
            accepted: l.accepted(),
            whole_groups: l.whole_groups(),
            quota: l.quota(),
            given_up: c.given_up,
            depth: l.depth(),
            bottleneck: l.bottleneck(),
            last_step: StepShares::default(),
            single_replica: false,
            adopted: l.adopted_groups() * u64::from(l.job().spec.group_size),
            assigned: c.assigned,
            hedged: c.hedged,
            rollouts_accepted: c.accepted,
            rollouts_ignored: c.ignored,
            rollouts_invalid: c.invalid,
            aborted: c.aborted,
            leases_adopted: c.adopted,
            leases_expired: c.expired,
            stale_dropped: c.stale_dropped,
            failures: l.failures(),
            failing_share: l.failing_share(),
        }
    }
}
