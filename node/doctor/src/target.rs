//! What is examined: a node's folder and options, and the node itself if it runs.

use super::job::JobTrainer;
use super::models::{self, Model};
use super::trial::Task;
use starling_api::data_dir::DataDir;
use starling_api::types::doctor::{Fault, Finding};
use starling_bootstrap::ticket::Ticket;
use starling_daemon::config::args::RunArgs;
use starling_daemon::config::refusal::Refused;
use starling_daemon::config::settings::RunSettings;
use starling_daemon::node::Node;
use starling_external::{SetupError, Survey};
use starling_protocol::job::TrainerSpec;
use std::sync::{Arc, LazyLock, OnceLock};

/// The place that all checks look at.
#[derive(Clone, Debug)]
pub struct Target {
    pub data: DataDir,
    pub args: Arc<RunArgs>,
    pub settings: Arc<RunSettings>,
    /// The node, if this is its process.
    pub node: Option<Node>,
    /// The ticket with which the node is to join.
    pub ticket: Option<Arc<Ticket>>,
    /// A task of the job that is checked, for the agent.
    pub task: Option<Task>,
    /// What that job trains.
    pub job: Option<Arc<JobTrainer>>,
    /// The models that the node would import, once a check has inspected them.
    pub inspected: Arc<OnceLock<Vec<Model>>>,
    /// What vLLM would run on, once a check has looked; `None` if it is neither installed nor asked for.
    pub surveyed: Arc<OnceLock<Option<Result<Survey, SetupError>>>>,
    /// Whether the node would refuse to start without vLLM, once a check has looked.
    pub requires_vllm: Arc<OnceLock<bool>>,
}

impl Target {
    /// A node that does not run yet, with the options that it will be started with. Those that would be refused are
    /// faults, and count as not given. Blocks.
    ///
    /// # Errors
    /// When not even the defaults work here.
    pub fn before_start(data: DataDir, mut args: RunArgs) -> anyhow::Result<(Self, Vec<Finding>)> {
        // Who names an agent alone wants to have it tried.
        if args.agents.agent.is_some() && (args.role.is_empty() || args.role == ["server"]) {
            args.role = vec!["server".into(), "client".into()];
        }
        let (args, settings, refused) = accepted(args, &data)?;
        Ok((Self::new(data, args, settings, None), refused))
    }

    /// The node whose process this is, with the options that it was started with. Those that would be refused by now,
    /// as a file is gone, are faults. Blocks.
    pub(crate) fn of_running(node: Node, data: DataDir, args: RunArgs) -> anyhow::Result<(Self, Vec<Finding>)> {
        let (args, settings, refused) = accepted(args, &data)?;
        Ok((Self::new(data, args, settings, Some(node)), refused))
    }

    fn new(data: DataDir, args: RunArgs, settings: RunSettings, node: Option<Node>) -> Self {
        let (args, settings) = (Arc::new(args), Arc::new(settings));
        let (inspected, surveyed, requires_vllm) = Default::default();
        Self { data, args, settings, node, ticket: None, task: None, job: None, inspected, surveyed, requires_vllm }
    }

    /// The models of `--model`, and the one that the job brings. One that cannot be read is missing: the engine names
    /// what is wrong with it at the import. Blocks.
    pub(crate) fn models(&self) -> &[Model] {
        self.inspected.get_or_init(|| {
            let all = models::sources(&self.settings, self.job.as_deref());
            all.filter_map(|(name, path, quantize)| models::inspect(name.clone(), path, quantize)).collect()
        })
    }

    /// The trainer of the job, if that is for this model. A 4-bit base is otherwise planned with the usual adapters.
    pub(crate) fn trainer(&self, model: &Model) -> Option<&TrainerSpec> {
        static USUAL: LazyLock<TrainerSpec> = LazyLock::new(starling_external::usual_trainer);
        let of_job = self.job.as_ref().filter(|job| job.model == model.name).map(|job| &job.trainer);
        of_job.or(model.is_int4().then_some(&USUAL))
    }
}

/// The options that a start would accept, and what is wrong with the others.
fn accepted(mut args: RunArgs, data: &DataDir) -> anyhow::Result<(RunArgs, RunSettings, Vec<Finding>)> {
    let usual = RunArgs::parse(&[])?;
    let mut refused: Vec<Finding> = Vec::new();
    // Each round gives up more of what was asked for, and the last one everything.
    for round in 0..4 {
        let error = match RunSettings::new(&args, data.path()) {
            Ok(settings) => return Ok((args, settings, refused)),
            Err(error) => error,
        };
        let options = Refused::of(&error);
        let finding = refusal(&format!("{error:#}"), options);
        if round == 3 {
            args = usual.clone();
        } else if matches!(options, Some(Refused::Http | Refused::HttpWithoutToken | Refused::Certificate)) {
            args.http = usual.http.clone();
        } else if matches!(options, Some(Refused::Agents | Refused::Sandbox)) {
            args.agents = usual.agents.clone();
        } else {
            let RunArgs { role, agents, http, threads, device, .. } = args;
            args = RunArgs { role, agents, http, threads, device, ..usual.clone() };
        }
        if refused.last() != Some(&finding) {
            refused.push(finding);
        }
    }
    let settings = RunSettings::new(&args, data.path())?;
    Ok((args, settings, refused))
}

/// The fault behind an option that a start refuses.
fn refusal(error: &str, options: Option<Refused>) -> Finding {
    let stays_down = "the node will not start";
    if options == Some(Refused::HttpWithoutToken) {
        let remedy = "Add --http-token, or listen on 127.0.0.1.";
        return Finding::new(
            Fault::HttpOpen,
            error,
            "others would use this node's models and agents, so it will not start",
            remedy,
        );
    }
    if options == Some(Refused::Certificate) {
        return Finding::new(Fault::Certificate, error, stays_down, "Name a certificate with its key, both PEM files.");
    }
    if options == Some(Refused::Sandbox) {
        let remedy = "Follow that advice, or run agents that you fully trust without a sandbox.";
        return Finding::new(Fault::Sandbox, error, stays_down, remedy);
    }
    // It repeats what was typed.
    Finding::new(Fault::Option, "an option would be refused", stays_down, "Correct it: `starling node run --help`.")
        .saying(error)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// A folder of its own, examined before a start with `options`.
    pub(crate) fn target(options: &[&str]) -> (tempfile::TempDir, Target, Vec<Finding>) {
        let folder = tempfile::tempdir().unwrap();
        let data = DataDir::open(Some(folder.path())).unwrap();
        let (target, refused) = Target::before_start(data, RunArgs::parse(options).unwrap()).unwrap();
        (folder, target, refused)
    }

    #[test]
    fn options_that_a_start_refuses_are_faults_and_the_others_count() {
        let (_folder, target, refused) =
            target(&["--http", "0.0.0.0:1", "--threads", "3", "--agent", "true", "--agent-dir", "/no/such/folder"]);
        assert_eq!(refused.iter().map(|f| f.id.as_str()).collect::<Vec<_>>(), ["http-open", "option"]);
        assert!(refused[1].quote.as_ref().unwrap().starts_with("--agent-dir /no/such/folder"), "{refused:?}");
        assert_eq!(target.settings.threads, 3);
        assert!(target.settings.agent.is_none() && target.settings.http.listen.ip().is_loopback());
    }

    #[test]
    fn an_agent_alone_is_a_client_s() {
        let (_folder, target, refused) = target(&["--agent", "true"]);
        assert_eq!(refused, []);
        assert!(target.settings.agent.is_some());
    }
}
