//! Judges that score episodes besides their agents: programs that this node was given, models, services. Answers to
//! applications ([`starling_gateway`]'s one-to-many) have one judge, jobs may have several ([`judge_set`]).

mod backoff;
pub mod judge_set;
pub mod program;
mod service;

use crate::serving::backend::NodeBackend;
use anyhow::{Context, ensure};
use clap::Args;
use judge_set::JudgeSet;
use program::ProgramJudge;
use starling_agents::{AgentMode, RunnerConfig, command_words};
use starling_core::NodeCore;
use starling_gateway::{ApiKey, Gateway, KeyLimits, ModelJudge};
use starling_protocol::ModelName;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Processes of a judge: the number of episodes that it scores at a time.
const PROCESSES: usize = 8;
/// Time limit for scoring one episode.
const TIME_LIMIT: Duration = Duration::from_secs(120);

/// Variables of the node's environment that a judge program needs to call HTTPS services as the node does. `HTTP_PROXY`
/// is left out: the program's calls to the node's own port would go there.
const HTTPS_ENV: [&str; 6] = ["SSL_CERT_FILE", "SSL_CERT_DIR", "HTTPS_PROXY", "https_proxy", "NO_PROXY", "no_proxy"];

/// Who scores episodes.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Judges")]
pub struct JudgeArgs {
    /// A judge program, which runs like an agent in worker mode, e.g. "python3 judge.py". With a name, as in
    /// tests="python3 tests.py", it serves the jobs whose judges use that name. Without a name, it scores the
    /// completions of requests under /one-to-many. Can be repeated.
    #[arg(long, value_name = "[NAME=]COMMAND")]
    pub judge: Vec<String>,
    /// The model of the mesh that scores the completions of requests under /one-to-many.
    #[arg(long, value_name = "MODEL")]
    pub judge_model: Option<String>,
}

/// The checked options about judges.
#[derive(Debug, Clone, Default)]
pub struct JudgeSettings {
    /// The judge of answers to applications.
    answers: Option<AnswersBy>,
    /// Programs that judge for jobs, by name.
    programs: BTreeMap<String, RunnerConfig>,
}

#[derive(Debug, Clone)]
enum AnswersBy {
    Program(Box<RunnerConfig>),
    Model(ModelName),
}

impl JudgeSettings {
    /// Checks `args`; `data` is where programs get their scratch folders.
    ///
    /// # Errors
    /// Names the option, what was expected and what came.
    pub fn new(args: &JudgeArgs, data: &Path) -> anyhow::Result<Self> {
        let mut settings = Self::default();
        if let Some(model) = &args.judge_model {
            settings.answers = Some(AnswersBy::Model(model.parse().context("--judge-model")?));
        }
        for text in &args.judge {
            let (name, command) = named(text);
            let config = program(command, data).with_context(|| format!("--judge {text}"))?;
            let Some(name) = name else {
                ensure!(
                    settings.answers.is_none(),
                    "--judge {text}: expected one judge of applications' completions, got two; one for jobs has a \
                     name: NAME=COMMAND"
                );
                settings.answers = Some(AnswersBy::Program(Box::new(config)));
                continue;
            };
            let before = settings.programs.insert(name.to_owned(), config);
            ensure!(before.is_none(), "--judge {text}: expected another name, as there is a judge {name:?} already");
        }
        Ok(settings)
    }

    /// Starts the judges for `gateway`'s answers and for the jobs that this node leads; they run until `shutdown`.
    ///
    /// # Errors
    /// When a program cannot be run.
    pub fn start(
        &self,
        gateway: &Gateway,
        backend: &Arc<NodeBackend>,
        core: &NodeCore,
        at: &Address,
        shutdown: &CancellationToken,
    ) -> anyhow::Result<()> {
        match &self.answers {
            Some(AnswersBy::Model(model)) => gateway.judged_by(Arc::new(ModelJudge(model.clone()))),
            Some(AnswersBy::Program(config)) => {
                gateway.judged_by(ProgramJudge::start(config, at, shutdown).context("--judge")?)
            }
            None => {}
        }
        let programs = self.programs.iter().map(|(name, config)| {
            let judge = ProgramJudge::start(config, at, shutdown).with_context(|| format!("--judge {name}"))?;
            Ok((name.clone(), judge))
        });
        let programs = programs.collect::<anyhow::Result<_>>()?;
        core.judged_by(Arc::new(JudgeSet::new(gateway.clone(), backend.clone(), programs)));
        Ok(())
    }
}

/// The address at which judge programs reach the models, with a key that is good for nothing else.
#[derive(Debug, Clone)]
pub struct Address {
    /// Base URL, with `/v1`.
    pub base_url: String,
    /// The secret of [`key`].
    pub api_key: String,
}

/// A key for judges that are programs: it admits them to the models, and to nothing else.
#[must_use]
pub fn key() -> ApiKey {
    ApiKey { name: "judge".into(), key: hex::encode(rand::random::<[u8; 32]>()), limits: KeyLimits::default() }
}

/// Splits `NAME=COMMAND`, if the text before the sign is a name.
fn named(text: &str) -> (Option<&str>, &str) {
    let is_name = |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    match text.split_once('=') {
        Some((name, command)) if is_name(name) => (Some(name), command),
        _ => (None, text),
    }
}

fn program(command: &str, data: &Path) -> anyhow::Result<RunnerConfig> {
    ensure!(!command.trim().is_empty(), "expected a program and its arguments, got nothing");
    let mut config = RunnerConfig::new(command_words(command), AgentMode::Worker);
    (config.slots, config.time_limit) = (PROCESSES, TIME_LIMIT);
    config.pass_env = HTTPS_ENV.map(str::to_owned).into();
    config.scratch_dir = data.join("scratch");
    std::fs::create_dir_all(&config.scratch_dir)
        .with_context(|| format!("cannot make {}", config.scratch_dir.display()))?;
    config.validate()?;
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_judge_for_jobs_has_a_name() {
        let dir = tempfile::tempdir().unwrap();
        let new = |judges: &[&str], model: Option<&str>| {
            let judge = judges.iter().map(|j| (*j).to_owned()).collect();
            JudgeSettings::new(&JudgeArgs { judge, judge_model: model.map(str::to_owned) }, dir.path())
        };
        let settings = new(&["true", "tests=true --strict x=1"], None).unwrap();
        assert!(matches!(&settings.answers, Some(AnswersBy::Program(config)) if config.command == ["true"]));
        assert_eq!(settings.programs["tests"].command, ["true", "--strict", "x=1"]);
        for (judges, model, wanted) in [
            (&["true", "false"][..], None, "--judge false: expected one judge"),
            (&["true"], Some("m"), "--judge true: expected one judge"),
            (&["a=true", "a=false"], None, "--judge a=false: expected another name"),
            (&["a="], None, "--judge a="),
            (&[], Some("a b"), "--judge-model"),
        ] {
            let error = format!("{:#}", new(judges, model).unwrap_err());
            assert!(error.contains(wanted), "{error}");
        }
    }
}
