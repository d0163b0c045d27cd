//! The `starling` binary.

use anyhow::Context;
use starling_api::BadInput;
use starling_api::client::AdminClient;
use starling_api::data_dir::DataDir;
use starling_api::types::models::{CheckpointQuery, ExportPart, ModelChange};
use starling_api::units::{harmless, parse_time};
use starling_bench::{benchmarks, pretrain};
use starling_bootstrap::ticket::Ticket;
use starling_daemon::config::args::RunArgs;
use starling_daemon::config::retention::Retention;
use starling_daemon::config::settings::RunSettings;
use starling_daemon::lifecycle::run;
use starling_daemon::serving::template_worker;
use starling_job::error::ErrorReport;
use starling_machine::allocator;
use starling_machine::child::BLOCKING_THREADS;
use starling_node::cli::{
    AgentCommand, CheckpointCommand, Cli, Command, EngineCommand, GroupCommand, JobCommand, MemberCommand,
    ModelCommand, NodeCommand, OwnerCommand, RolloutCommand, StoreCommand,
};
use starling_node::commands::model::ModelVersion;
use starling_node::commands::service::{self, ServiceCommand};
use starling_node::commands::{
    agent, checkpoint, dashboard, doctor, engine, feedback, group, job, member, model, node, rollout, rollout_export,
    shell, sim, status, store, top,
};
use starling_node::demo;
use starling_node::log_queue::{self, LogQueue};
use std::ffi::OsStr;
use std::io::{IsTerminal, Write};
use std::path::Path;
use std::process::ExitCode;
use tracing_subscriber::fmt::writer::BoxMakeWriter;

#[global_allocator]
static ALLOCATOR: allocator::HugePages = allocator::HugePages;

fn main() -> ExitCode {
    if let Some(code) = template_worker::asked_for()
        .or_else(starling_bench::demo_agent::asked_for)
        .or_else(starling_llama::worker::asked_for)
    {
        return code;
    }
    allocator::settle();
    starling_machine::terminal::enable_escape_sequences();
    let raised = starling_machine::raise_open_files();
    let cli = parse_command_line();
    let json_errors = cli.json_errors;
    // Simulated nodes fail by design, thousands a minute, so their log is off unless the user asks for it.
    let quiet = matches!(cli.command, Command::Sim(_));
    if quiet {
        allocator::restart_with_huge_pages();
    }
    // Kademlia warns that it knows no peer, which is normal for a mesh's first node.
    let levels = "info,openraft=error,libp2p=warn,libp2p_kad::behaviour=error,quinn=warn,netlink_proto=warn";
    let usual = if quiet { "off" } else { levels };
    let writer = match cli.command {
        Command::Join(_) | Command::Node(NodeCommand::Run(_)) | Command::Service(ServiceCommand::Run) => {
            BoxMakeWriter::new(LogQueue::default)
        }
        _ => BoxMakeWriter::new(std::io::stderr),
    };
    // A service's log also goes into a file.
    let is_terminal = std::io::stderr().is_terminal() && !matches!(cli.command, Command::Service(ServiceCommand::Run));
    tracing_subscriber::fmt()
        .with_env_filter(
            tracing_subscriber::EnvFilter::try_from_env("STARLING_LOG").unwrap_or_else(|_unset| usual.into()),
        )
        .with_writer(writer)
        .with_ansi(has_colours(is_terminal, std::env::var_os("NO_COLOR").as_deref()))
        .init();
    if let Err(error) = raised {
        tracing::warn!(%error, "the limit of open files stays as it is");
    }
    let runtime =
        match tokio::runtime::Builder::new_multi_thread().max_blocking_threads(BLOCKING_THREADS).enable_all().build() {
            Ok(r) => r,
            Err(e) => return fail(&anyhow::Error::new(e).context("cannot start the runtime"), json_errors),
        };
    let result = runtime.block_on(Box::pin(execute(cli)));
    runtime.shutdown_timeout(std::time::Duration::from_secs(1));
    log_queue::finish();
    exit(result.unwrap_or_else(|e| fail(&e, json_errors)))
}

fn parse_command_line() -> Cli {
    let words: Vec<_> = std::env::args_os().collect();
    Cli::from_words(&words).unwrap_or_else(|error| {
        // Clap has not parsed the flag if the command line is wrong.
        if error.use_stderr() && words.get(1).is_some_and(|word| word == "--json-errors") {
            let message = error.to_string().trim_start_matches("error: ").trim_end().to_owned();
            exit(fail(&BadInput::wrap(anyhow::Error::msg(message)), true));
        }
        error.exit()
    })
}

/// Ends the process without the destructors of C++ libraries. A thread that was given up may still be inside of RocksDB
/// or a GPU's driver, and would crash on what they free.
fn exit(code: ExitCode) -> ! {
    let _closed = std::io::stdout().flush();
    let number = (0..=u8::MAX).find(|number| ExitCode::from(*number) == code).unwrap_or(1);
    starling_machine::this_process::exit_now(number)
}

/// Whether the log has colours: on a terminal, unless the user wants none: <https://no-color.org>.
fn has_colours(is_terminal: bool, no_color: Option<&OsStr>) -> bool {
    is_terminal && no_color.is_none_or(OsStr::is_empty)
}

/// Prints the error, and returns the exit code: 2 if the user's input is at fault, and 1 otherwise.
fn fail(error: &anyhow::Error, as_json: bool) -> ExitCode {
    let printed = as_json && print_json_error(error).is_ok();
    if !printed {
        let line = format!("starling: {}\n", harmless(&format!("{error:#}")));
        log_queue::copy_to_file(line.as_bytes());
        eprint!("{line}");
    }
    if error.chain().any(|cause| cause.is::<BadInput>()) { ExitCode::from(2) } else { ExitCode::FAILURE }
}

fn print_json_error(error: &anyhow::Error) -> anyhow::Result<()> {
    let outermost = error.chain().next().and_then(|outermost| outermost.downcast_ref::<BadInput>());
    let report = ErrorReport::of(outermost.map_or(error, BadInput::error));
    starling_api::print(true, &serde_json::json!({ "error": report }), String::new)
}

async fn execute(cli: Cli) -> anyhow::Result<ExitCode> {
    let json = cli.json;
    let data = || DataDir::open(cli.data.as_deref());
    let client = || AdminClient::of_starting(&data()?);
    match cli.command {
        Command::Init => node::init(&data()?, json)?,
        Command::Ticket(asked) => node::ticket(&client()?, &asked, json).await?,
        Command::Revoke { what, since, model } => {
            member::revoke(&client()?, &what, since.as_deref(), model, json).await?;
        }
        Command::Member(MemberCommand::List { model }) => member::list(&client()?, model, json).await?,
        Command::Member(MemberCommand::Invite { node, model }) => {
            member::invite(&client()?, &node, model, json).await?;
        }
        Command::Owner(OwnerCommand::List) => member::owners(&client()?, json).await?,
        Command::Owner(OwnerCommand::Export { file }) => member::export(&client()?, &file, json).await?,
        Command::Owner(OwnerCommand::Import { file }) => member::import(&client()?, &file, json).await?,
        Command::Join(args) => {
            run_node(&data()?, &args.run, Some(node::invitation(&args.ticket)?)).await?;
        }
        Command::Node(NodeCommand::Run(args)) => run_node(&data()?, &args, None).await?,
        Command::Service(ServiceCommand::Install(args)) => service::install(&data()?, &args, json)?,
        Command::Service(ServiceCommand::Uninstall) => service::uninstall(&data()?, json)?,
        Command::Service(ServiceCommand::Run) => {
            let data = DataDir::open(Some(&std::path::absolute(data()?.path())?))?;
            service::keep_log(&data);
            let (args, ticket) = service::load(&data).map_err(BadInput::wrap)?;
            Box::pin(run_node(&data, &args, ticket)).await?;
        }
        Command::Node(NodeCommand::List) => node::list(&client()?, json).await?,
        Command::Node(NodeCommand::Connect { addresses }) => node::connect(&client()?, addresses, json).await?,
        Command::Node(NodeCommand::Drain) => node::drain(&client()?, json).await?,
        Command::Node(NodeCommand::Pause { length }) => {
            let length = length.as_deref().map(parse_time).transpose();
            node::pause(&client()?, length.context("--for").map_err(BadInput::wrap)?, json).await?;
        }
        Command::Node(NodeCommand::Resume) => node::resume(&client()?, json).await?,
        Command::Engine(EngineCommand::Install { engine, from, python, require_gpu }) => {
            let options = engine::VllmOptions { python: python.as_deref(), require_gpu };
            tokio::task::block_in_place(|| engine::install(&data()?, engine.parse()?, from, options, json))?;
        }
        Command::Engine(EngineCommand::Status { engine_python }) => {
            tokio::task::block_in_place(|| engine::status(&data()?, engine_python.as_deref(), json))?;
        }
        Command::Engine(EngineCommand::Rank { address, engine_python }) => {
            tokio::task::block_in_place(|| engine::rank(&data()?, &address, engine_python.as_deref()))?;
        }
        Command::Store(StoreCommand::Stat) => store::stat(&data()?, json).await?,
        Command::Store(StoreCommand::Fsck) => return tokio::task::block_in_place(|| store::fsck(&data()?, json)),
        Command::Store(StoreCommand::Upgrade) => tokio::task::block_in_place(|| store::upgrade(&data()?, json))?,
        Command::Store(StoreCommand::Gc { history_quota, rollouts_kept, orphans }) => {
            let data = data()?;
            let retention = Retention::choose(history_quota.as_deref(), rollouts_kept.as_deref(), data.path());
            let retention = retention.map_err(BadInput::wrap)?;
            tokio::task::block_in_place(|| store::gc(&data, retention, orphans, json))?;
        }
        Command::Status => status::status(&client()?, json).await?,
        Command::Doctor(args) => return doctor::doctor(&data()?, &args, json).await,
        Command::Dashboard(args) => dashboard::dashboard(&client()?, &args, json).await?,
        Command::Top => top::top(&client()?).await?,
        Command::Completions(args) => shell::completions(&args)?,
        Command::Man(args) => shell::man(&args)?,
        Command::Job(JobCommand::Submit(args)) => Box::pin(job::submit(&client()?, args, json)).await?,
        Command::Job(JobCommand::Rows { source, heldout }) => job::rows(&source, heldout).await?,
        Command::Job(JobCommand::Preview(args)) => Box::pin(job::preview(&client()?, &args, json)).await?,
        Command::Job(JobCommand::Evaluate(asked)) => Box::pin(job::evaluate(&client()?, asked, json)).await?,
        Command::Job(JobCommand::Watch { job: id }) => job::watch(&client()?, id.as_deref(), json).await?,
        Command::Job(JobCommand::Report { job: id, out }) => job::report(&client()?, id.as_deref(), out, json).await?,
        Command::Job(JobCommand::Export(args)) => job::export(&client()?, &args, json).await?,
        Command::Job(JobCommand::List { dropped }) => job::list(&client()?, dropped, json).await?,
        Command::Job(JobCommand::Resume(args)) => job::resume(&client()?, args, json).await?,
        Command::Job(JobCommand::Stop { job: id }) => job::stop(&client()?, &id, json).await?,
        Command::Job(JobCommand::Delete { job: id }) => job::delete(&client()?, &id, json).await?,
        Command::Agent(command) => on_agents(&client()?, command, json).await?,
        Command::Feedback(command) => feedback::run(&client()?, command, json).await?,
        Command::Model(command) => on_models(&client()?, command, json).await?,
        Command::Group(GroupCommand::Reopen { model: Some(model), .. }) => {
            group::reopen(&client()?, &model, json).await?
        }
        Command::Group(GroupCommand::Reopen { model: None, .. }) => group::reopen_all(&client()?, json).await?,
        Command::Rollout(RolloutCommand::List { job, limit }) => rollout::list(&client()?, &job, limit, json).await?,
        Command::Rollout(RolloutCommand::Export(args)) => rollout_export::export(&client()?, &args, json).await?,
        Command::Rollout(RolloutCommand::Show { id }) => rollout::show(&client()?, &id, json).await?,
        Command::Checkpoint(CheckpointCommand::Export {
            model,
            out,
            version,
            adapter,
            no_base,
            base,
            dtype,
            format,
            thank_volunteers,
        }) => {
            let part = match (adapter, base) {
                (true, _) => ExportPart::Adapter,
                (_, true) => ExportPart::Base,
                _ => ExportPart::Model,
            };
            let query = CheckpointQuery { part, version, dtype, format, thank_volunteers };
            checkpoint::export_command(&client()?, &model, &out, query, !no_base, json).await?;
        }
        Command::Checkpoint(CheckpointCommand::Pin { model: ModelVersion { model, version }, name }) => {
            model::change(&client()?, &model, ModelChange::Pin { version, name }, json).await?;
        }
        Command::Checkpoint(CheckpointCommand::Unpin { model, name }) => {
            model::change(&client()?, &model, ModelChange::Unpin(name), json).await?;
        }
        Command::Checkpoint(CheckpointCommand::List) => checkpoint::list(&client()?, json).await?,
        Command::Pretrain(args) => tokio::task::block_in_place(|| pretrain::pretrain(&args, json))?,
        Command::Bench(args) => Box::pin(benchmarks::bench(&args, cli.data.as_deref(), json)).await?,
        Command::Sim(args) => return tokio::task::block_in_place(|| sim::sim(&args, json)),
        Command::Demo(args) => return Box::pin(demo::demo(&args, json)).await,
    }
    Ok(ExitCode::SUCCESS)
}

async fn on_models(client: &AdminClient, command: ModelCommand, json: bool) -> anyhow::Result<()> {
    match command {
        ModelCommand::List => model::list(client, json).await,
        ModelCommand::Move { model, servers } => model::change(client, &model, ModelChange::Move(servers), json).await,
        ModelCommand::Copy { model: ModelVersion { model, version }, name } => {
            model::change(client, &model, ModelChange::Copy { version, name }, json).await
        }
        ModelCommand::Use { job: ModelVersion { model, version } } => {
            model::change(client, &model, ModelChange::Use { version }, json).await
        }
        ModelCommand::Promote { job: ModelVersion { model, version }, to } => {
            model::change(client, &model, ModelChange::Promote { version, to }, json).await
        }
        ModelCommand::Rollback { model } => model::change(client, &model, ModelChange::Rollback, json).await,
        ModelCommand::Drop { model } => model::change(client, &model, ModelChange::Drop, json).await,
    }
}

async fn on_agents(client: &AdminClient, command: AgentCommand, json: bool) -> anyhow::Result<()> {
    match command {
        AgentCommand::Deploy { path, canary, watch, model } => {
            let target = agent::Target { path, model, percent: canary.unwrap_or(100) };
            if watch { target.watch(client, json).await } else { target.deploy(client, json).await }
        }
        AgentCommand::List { model } => agent::list(client, model, json).await,
        AgentCommand::Status { model } => agent::status(client, model, json).await,
        AgentCommand::Rollback { bundle, model } => agent::rollback(client, bundle, model, json).await,
        AgentCommand::Pin { bundle, release, model } => agent::pin(client, bundle, release, model, json).await,
    }
}

async fn run_node(data: &DataDir, args: &RunArgs, ticket: Option<Ticket>) -> anyhow::Result<()> {
    data.make_private()?;
    let settings = RunSettings::new(args, Path::new(data.path())).map_err(BadInput::wrap)?;
    run::run(data.clone(), settings, ticket, starling_doctor::of_running_node(data.clone(), args.clone())).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_have_colours_on_a_terminal_of_somebody_who_wants_them() {
        let cases = [(true, None, true), (true, Some(""), true), (true, Some("1"), false), (false, None, false)];
        for (is_terminal, no_color, expected) in cases {
            assert_eq!(has_colours(is_terminal, no_color.map(OsStr::new)), expected, "{is_terminal} {no_color:?}");
        }
    }
}
