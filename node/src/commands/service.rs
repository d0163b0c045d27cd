//! `starling service`: a node that starts when its user logs in.

use crate::cli::{Cli, Command};
use crate::log_queue;
use anyhow::{Context, anyhow, bail};
use clap::{Arg, Args, Subcommand};
use serde::{Deserialize, Serialize};
use serde_json::json;
use starling_api::data_dir::DataDir;
use starling_api::units::show_time;
use starling_api::{BadInput, print};
use starling_bootstrap::ticket::Ticket;
use starling_daemon::config::args::RunArgs;
use starling_daemon::config::settings::RunSettings;
use starling_machine::autostart::{self, START_NOW, STOP_NOW};
use starling_protocol::Timestamp;
use std::ffi::OsString;
use std::path::PathBuf;

const FILE: &str = "service.json";
const LOG: &str = "node.log";
/// The beginnings of the variables that a node or its engines read, although they stand for no option.
const READ_VARIABLES: [&str; 10] = [
    "STARLING_LOG",
    "CUDA_VISIBLE_",
    "VK_",
    "LD_LIBRARY_PATH",
    "HF_HOME",
    "HF_HUB_",
    "HF_ENDPOINT",
    "HTTP_PROXY",
    "HTTPS_PROXY",
    "ALL_PROXY",
];

#[derive(Debug, Subcommand)]
pub enum ServiceCommand {
    /// Start a node whenever you log in. Takes the ticket and the options of `starling join`.
    #[command(after_help = "Example:\n  starling service install ticket.txt --when-idle 3m --traffic 200GB")]
    Install(Box<InstallArgs>),
    /// Stop starting the node at login. Its data directory stays.
    #[command(after_help = "Example:\n  starling service uninstall")]
    Uninstall,
    /// Run the installed node in this terminal, as the system does at login.
    #[command(after_help = "Example:\n  starling service run")]
    Run,
}

#[derive(Debug, Args)]
#[command(mut_args(hide_option))]
pub struct InstallArgs {
    /// A ticket, a file that contains one, or - for stdin. Without it, the node runs as with `starling node run`.
    ticket: Option<String>,
    #[command(flatten)]
    run: RunArgs,
}

fn hide_option(arg: Arg) -> Arg {
    let is_option = !arg.is_positional();
    arg.hide(is_option)
}

/// The ticket and the options may be secrets, so they are in a private file and not in the system's entry.
#[derive(Serialize, Deserialize)]
struct SavedService {
    /// The command line of `starling service install`, with the options that came from variables.
    words: Vec<String>,
    /// The directory against which its relative paths are resolved.
    directory: PathBuf,
    /// The ticket's text, so that its file may be deleted.
    ticket: Option<String>,
}

fn text(word: impl Into<OsString>) -> anyhow::Result<String> {
    word.into().into_string().map_err(|word| BadInput::wrap(anyhow!("expected valid Unicode, got {}", word.display())))
}

/// `service install`.
///
/// # Errors
/// [`BadInput`] for a ticket or an option with which the node would not start; nothing is written then.
pub fn install(data: &DataDir, args: &InstallArgs, json: bool) -> anyhow::Result<()> {
    RunSettings::new(&args.run, data.path()).map_err(BadInput::wrap)?;
    let ticket = args.ticket.as_deref().map(super::node::invitation).transpose()?;
    let mesh = data.mesh()?;
    if ticket.as_ref().zip(mesh.as_ref()).is_some_and(|(ticket, mesh)| ticket.network != mesh.network) {
        return Err(BadInput::wrap(anyhow!("ticket: this data directory belongs to another mesh: use another --data")));
    }
    let ticket_ends = ticket.as_ref().and_then(|ticket| end_of(ticket, mesh.is_some()));
    if let Some(end) = ticket_ends.filter(|end| *end < starling_api::wall_clock()) {
        return Err(BadInput::wrap(anyhow!(
            "ticket: expected a valid one, got one that ended at {} by this machine's clock; ask for a new one",
            show_time(end)
        )));
    }
    let saved = SavedService {
        words: with_variables(std::env::args_os().map(text).collect::<anyhow::Result<_>>()?)?,
        directory: std::env::current_dir()?,
        ticket: ticket.map(|ticket| ticket.to_string()),
    };
    let program = text(autostart::program_as_called()?)?;
    let directory = std::path::absolute(data.path())?;
    let command = [program.as_str(), "--data", &text(&directory)?, "service", "run"];
    data.write_json(FILE, &saved)?;
    let entry = autostart::install(&command, &directory.join(LOG)).context("cannot install the service")?;
    let unsaved = unsaved_variables(&args.run);
    print(json, &json!({ "file": entry, "ticket_ends": ticket_ends, "unsaved_variables": unsaved }), || {
        let mut lines = vec![
            format!("The node will start at your next login, through {}.", entry.display()),
            format!("To start it now, {START_NOW}."),
        ];
        lines.extend(
            ticket_ends
                .map(|end| format!("The ticket ends at {}: the node must have started by then.", show_time(end))),
        );
        if !unsaved.is_empty() {
            lines.push(format!("The service will not get these variables from this terminal: {}.", unsaved.join(", ")));
        }
        if autostart::needs_lingering() {
            lines.push(
                "It stops when you log out, also of SSH. To keep it running, run `loginctl enable-linger`.".into(),
            );
        }
        lines.join("\n")
    })
}

/// The time from which a node no longer starts with `ticket`. One that `has_joined` needs no invitation.
fn end_of(ticket: &Ticket, has_joined: bool) -> Option<Timestamp> {
    let invitation = ticket.invite.as_ref().filter(|_| !has_joined).map(|invite| invite.grant.grant.expires);
    invitation.into_iter().chain(ticket.expires_ms.map(Timestamp)).min()
}

/// The command line `words` with the options that this process got from variables, which the service will not have.
fn with_variables(mut words: Vec<String>) -> anyhow::Result<Vec<String>> {
    let end = words.iter().position(|word| word == "--").unwrap_or(words.len());
    for option in RunArgs::augment_args(clap::Command::new("")).get_arguments() {
        let (Some(name), Some(value)) = (option.get_long(), option.get_env().and_then(std::env::var_os)) else {
            continue;
        };
        let flag = format!("--{name}");
        if !words.iter().any(|word| word.split('=').next() == Some(&flag)) {
            words.insert(end, format!("{flag}={}", text(value)?));
        }
    }
    Ok(words)
}

/// This terminal's variables on which a node with `args` depends. The `PATH` decides which Python an agent gets.
fn unsaved_variables(args: &RunArgs) -> Vec<String> {
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    let is_read = |name: &String| {
        READ_VARIABLES.iter().any(|start| name.to_uppercase().starts_with(start))
            || args.agents.agent_env.contains(name)
            || (args.agents.agent.is_some() && name.eq_ignore_ascii_case("PATH"))
    };
    names.filter(is_read).collect()
}

/// Has the log written into the data directory too. Windows closes a service's console when the program ends.
pub fn keep_log(data: &DataDir) {
    if !autostart::WRITES_LOG {
        log_queue::keep_in(data.path().join(LOG));
    }
}

/// `service uninstall`.
///
/// # Errors
/// When a file cannot be removed.
pub fn uninstall(data: &DataDir, json: bool) -> anyhow::Result<()> {
    let entry = autostart::uninstall().context("cannot uninstall the service")?;
    let saved = data.path().join(FILE);
    if saved.exists() {
        std::fs::remove_file(&saved).with_context(|| format!("cannot remove {}", saved.display()))?;
    }
    print(json, &json!({ "file": entry }), || match entry {
        Some(_) => format!("The node no longer starts at login. To stop one that is running, {STOP_NOW}."),
        None => "No service is installed for this user.".into(),
    })
}

/// Enters the directory in which the service was installed, and returns its options and its ticket.
///
/// # Errors
/// When no service is installed in `data`, or its file is damaged.
pub fn load(data: &DataDir) -> anyhow::Result<(RunArgs, Option<Ticket>)> {
    let path = data.path().join(FILE);
    let unreadable = || format!("cannot read {}; run `starling service install`", path.display());
    let bytes = std::fs::read(&path).with_context(unreadable)?;
    let saved: SavedService = serde_json::from_slice(&bytes).with_context(unreadable)?;
    let words: Vec<OsString> = saved.words.into_iter().map(OsString::from).collect();
    let Command::Service(ServiceCommand::Install(args)) = Cli::from_words(&words).with_context(unreadable)?.command
    else {
        bail!(unreadable());
    };
    if let Err(error) = std::env::set_current_dir(&saved.directory) {
        tracing::warn!("cannot enter {}, so relative paths will not be found: {error}", saved.directory.display());
    }
    Ok((args.run, saved.ticket.as_deref().map(Ticket::parse).transpose()?))
}
