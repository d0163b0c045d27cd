//! Submission of jobs: the node finds or creates the job's model, fills in the settings that the file left to it, and
//! puts the job into the model's log. It also stops jobs.

use super::architecture::Architecture;
use super::{AdminError, task_sets};
use crate::admin::nearest::nearest;
use crate::node::Node;
use crate::serving::model_files;
use crate::serving::model_import::{ImportError, NewModel};
use starling_api::EMBEDDED_MODEL;
use starling_api::types::jobs::{JobStopped, ModelOrigin, Submission, SubmitReport};
use starling_core::NodeCore;
use starling_job::job_file::learning_rate;
use starling_protocol::control::{ControlEntry, JobEnd};
use starling_protocol::lora::{LoraSpec, LoraTarget};
use starling_protocol::manifest::Layout;
use starling_protocol::roster::Strangers;
use starling_protocol::{JobId, ModelName};
use std::time::Duration;

/// Number of attempts at a request that needs the leader, with a pause in between: a new group elects its leader first,
/// which takes an election timeout or two.
const LEADER_TRIES: usize = 20;
const LEADER_PAUSE: Duration = Duration::from_millis(500);
/// A node that has just joined hears of the mesh's models within this time: one announcement of their leaders, and one
/// more.
const HEARS_WITHIN: Duration = Duration::from_secs(4);
/// How long a job waits for its model's `config.json` only to have the architecture checked.
const CONFIG_WITHIN: Duration = Duration::from_secs(2);
/// A step's log entry has 32 bytes for each rollout that it consumed, and must fit in one message of 4 MiB.
const EPISODES_PER_STEP_MAX: u64 = 130_000;
/// Most models that an error names.
const NAMED_MAX: usize = 8;

/// Puts a job into its model's log; creates the model if the mesh has none of that name.
pub(crate) async fn submit_job(node: &Node, mut s: Submission) -> Result<SubmitReport, AdminError> {
    if s.spec.deployers.is_empty() {
        s.spec.deployers = vec![node.core.node()];
    }
    // Programs of former releases post none.
    if s.spec.strangers == Strangers::Unsaid {
        s.spec.strangers = Strangers::Off;
    }
    s.spec.validate().map_err(AdminError::bad)?;
    let episodes = s.spec.episodes_per_step();
    if episodes > EPISODES_PER_STEP_MAX {
        return Err(AdminError::bad(format!(
            "`groups_per_step` times `group_size`: expected at most {EPISODES_PER_STEP_MAX} episodes, got {episodes}"
        )));
    }
    let core = &node.core;
    let model = s.spec.model.clone();
    // Otherwise the embedded model could take the name of a model that this node is still reading.
    node.arrivals.wait(&model).await;
    let is_there = is_known(core, &model) || (s.only_existing && is_heard_of(core, &model).await);
    if !is_there {
        create(node, &s).await?;
    }
    let manifests = task_sets::take(core, &mut s.spec, s.files).await?;
    task_sets::check_voters(core, &s.spec)?;
    if let Some(first) = manifests.first() {
        core.place_on_second(&model, first.hash, manifests.clone()).await.map_err(AdminError::failed)?;
    }
    let config = || model_files::fetch_one(core, &model, "config.json");
    let is_all_linear = s.spec.trainer.lora.as_ref().is_some_and(LoraSpec::is_all_linear);
    let config = match s.chooses_learning_rate || is_all_linear {
        true => Some(with_leader(config).await?),
        false => tokio::time::timeout(CONFIG_WITHIN, config()).await.ok().and_then(Result::ok),
    };
    let architecture = config.map(|config| Architecture::of(&model, &config)).transpose()?;
    if let Some(architecture) = architecture.as_ref().filter(|_| s.chooses_learning_rate) {
        s.spec.trainer.learning_rate = learning_rate(architecture.parameters(), s.spec.trainer.lora.is_some());
    }
    // Former releases know these layers by their names only.
    if let (Some(lora), true, Some(Architecture::Builtin(_))) = (&mut s.spec.trainer.lora, is_all_linear, &architecture)
    {
        lora.targets = LoraTarget::ALL.to_vec();
    }
    let warnings = architecture.iter().flat_map(|architecture| architecture.warnings(core, &s.spec)).collect();
    // Replicas of former releases would not know the field.
    s.spec.optimizer_state_paced &= with_leader(|| layout(core, &model)).await? == Layout::Files;
    let chosen = s.chooses_learning_rate.then_some(s.spec.trainer.learning_rate);
    let at = (core.clock())();
    let job = s.spec.id(at.0);
    let entry = ControlEntry::JobSubmitted { job, spec: Box::new(s.spec), at };
    let accepted = with_leader(|| propose(core, &model, &entry)).await;
    accepted.map_err(|e| AdminError::failed(format!("the job was not accepted: {e}")))?;
    Ok(SubmitReport { job, model, created: !is_there, learning_rate: chosen, warnings })
}

/// Repeats `work`, which fails until the model has a leader.
async fn with_leader<T, F: Future<Output = Result<T, String>>>(work: impl Fn() -> F) -> Result<T, AdminError> {
    let mut message = String::new();
    for _ in 0..LEADER_TRIES {
        match work().await {
            Ok(done) => return Ok(done),
            Err(e) => message = e,
        }
        tokio::time::sleep(LEADER_PAUSE).await;
    }
    Err(AdminError::failed(message))
}

async fn layout(core: &NodeCore, model: &ModelName) -> Result<Layout, String> {
    match core.groups().state(model).map(|state| state.get()).filter(|state| state.model.is_some()) {
        Some(state) => Ok(state.layout),
        None => core.status_at_group(model).await.map(|status| status.layout).map_err(|e| e.to_string()),
    }
}

async fn propose(core: &NodeCore, model: &ModelName, entry: &ControlEntry) -> Result<(), String> {
    core.models().propose(model, entry.clone()).await.map_err(|e| e.to_string())
}

/// Whether the node knows the model. Just after its start it may have models in its store that it has not announced
/// yet.
fn is_known(core: &NodeCore, model: &ModelName) -> bool {
    core.models().get(model).is_some() || core.groups().state(model).is_some_and(|state| !state.get().dropped)
}

/// Waits for the first announcement of a model that has to exist.
async fn is_heard_of(core: &NodeCore, model: &ModelName) -> bool {
    let heard = async {
        while !is_known(core, model) && core.membership().live().len() > 1 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    drop(tokio::time::timeout(HEARS_WITHIN, heard).await);
    is_known(core, model)
}

/// Creates a model that the mesh lacks, from its path or from the embedded one.
async fn create(node: &Node, s: &Submission) -> Result<(), AdminError> {
    let (core, model) = (&node.core, &s.spec.model);
    let known = core.models().list().into_iter().map(|a| a.model).chain(node.arrivals.models()).collect::<Vec<_>>();
    if s.only_existing {
        return Err(AdminError::missing(missing(model, &known)));
    }
    let new = match &s.model.path {
        Some(path) => {
            super::paths::check_visible("model.path", path)?;
            let _told = node.arrivals.begin(model, path);
            NewModel::read(core, &node.arrivals, model, path).await
        }
        None => {
            if s.model.from != Some(ModelOrigin::Embedded)
                && let Some(meant) = mistyped(model, known)
            {
                return Err(AdminError::bad(meant));
            }
            NewModel::embedded(core).await
        }
    };
    let new = new.map_err(|e| match e {
        ImportError::Refused(e) => AdminError::bad(format!("model.path: {e:#}")),
        ImportError::Failed(e) => AdminError::failed(format!("{e:#}")),
    })?;
    new.create(core, model).await.map_err(AdminError::failed)
}

/// The error if a new name looks mistyped. The embedded model's own name never does, as people choose it on purpose.
fn mistyped(model: &ModelName, mut known: Vec<ModelName>) -> Option<String> {
    let embedded: ModelName = EMBEDDED_MODEL.parse().ok()?;
    if *model == embedded {
        return None;
    }
    known.push(embedded);
    let meant = nearest(model, &known)?;
    Some(format!(
        "model.name: no model \"{model}\" is on the mesh; did you mean \"{meant}\"? A new model of that name, made from the \
         embedded one, takes `model.from = \"embedded\"`"
    ))
}

/// The error for a missing model that has to exist, with the way to create it.
fn missing(model: &ModelName, known: &[ModelName]) -> String {
    let there = match nearest(model, known) {
        Some(meant) => format!("; did you mean \"{meant}\"?"),
        None if known.is_empty() => ", which has none yet.".into(),
        None => {
            let names: Vec<&str> = known.iter().map(ModelName::as_str).take(NAMED_MAX).collect();
            let more = if known.len() > NAMED_MAX { ", …" } else { "" };
            format!(", which has {}{more}.", names.join(", "))
        }
    };
    format!(
        "model.name: no model \"{model}\" is on the mesh{there} A server brings it from a Hugging Face directory or a \
         GGUF file: `starling node run --role server --model {model}=PATH`"
    )
}

/// `POST /jobs/{job}/stop`.
pub(crate) async fn stop(node: Node, job: JobId) -> Result<JobStopped, AdminError> {
    for a in node.core.models().list() {
        let state = node.core.groups().state(&a.model);
        let waits = state.is_some_and(|s| s.borrow().jobs.iter().any(|j| j.job == job && j.end.is_none()));
        if waits || a.running_job == Some(job) {
            let entry = ControlEntry::JobEnded { job, end: JobEnd::Stopped };
            node.core.models().propose(&a.model, entry).await.map_err(AdminError::failed)?;
            return Ok(JobStopped { job, end: JobEnd::Stopped });
        }
    }
    Err(AdminError::missing(format!("job {job} neither runs nor waits on this mesh, as far as this node knows")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_api::types::jobs::ModelSource;
    use starling_job::job_file::JobFile;

    fn name(name: &str) -> ModelName {
        ModelName::new(name).unwrap()
    }

    #[test]
    fn a_model_that_is_missing_is_told_with_what_there_is() {
        let near = missing(&name("smolm2"), &[name("smollm2")]);
        assert!(near.starts_with("model.name: no model \"smolm2\" is on the mesh; did you mean \"smollm2\"? A server"));
        let none = missing(&name("smollm2"), &[]);
        assert!(none.contains("which has none yet") && none.contains("--model smollm2=PATH"), "{none}");
        let many: Vec<_> = (0..20).map(|i| name(&format!("run-{i}"))).collect();
        let many = missing(&name("smollm2"), &many);
        assert!(many.contains("which has run-0, run-1, ") && many.contains("run-7, …."), "{many}");
        let typed = |typed: &str| mistyped(&name(typed), vec![name("smollm2"), name("starling-bytes")]);
        let slip = typed("smolm2").unwrap();
        assert!(
            slip.starts_with("model.name: no model \"smolm2\" is on the mesh; did you mean \"smollm2\"?"),
            "{slip}"
        );
        assert!(typed("starlingbyte").unwrap().contains("mean \"starling-byte\"?"));
        assert_eq!((typed("starling-byte"), typed("solver")), (None, None));
    }

    #[test]
    fn a_submission_says_what_the_node_made_and_chose() {
        let text = "name = 'a'\nsteps = 1\nmodel = { name = 'toy' }\ntasks = 'callers'";
        let submitted = JobFile::parse(text).unwrap().into_submission(std::path::Path::new("."));
        let mut submitted = futures::executor::block_on(submitted).unwrap();
        assert!(submitted.chooses_learning_rate && !submitted.only_existing);
        let report = |created, learning_rate| SubmitReport {
            job: JobId([7; 16]),
            model: name("toy"),
            created,
            learning_rate,
            warnings: Vec::new(),
        };
        let there = report(false, None).text(&submitted);
        assert!(there.ends_with("trains toy (already on the mesh)"), "{there}");
        let made = report(true, Some(2e-4)).text(&submitted);
        assert!(made.contains("a copy of the embedded 0.9 M model, as no model had that name"), "{made}");
        assert!(made.contains("\nlearning rate 2e-4, by the model's size"), "{made}");
        submitted.model = ModelSource { from: Some(ModelOrigin::Embedded), ..submitted.model };
        assert!(report(true, None).text(&submitted).ends_with("a copy of the embedded 0.9 M model)"));
    }
}
