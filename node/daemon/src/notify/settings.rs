//! The options for notifications. Nothing else names a target: no job, no peer and no route.

use super::Target;
use super::command::Program;
use super::webhook::{Format, Webhook};
use anyhow::{Context, ensure};
use clap::Args;
use starling_api::units::parse_time;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub(super) const URL_VARIABLE: &str = "STARLING_NOTIFY_URL";

/// Where the node reports on jobs.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Notifications")]
pub struct NotifyArgs {
    /// A webhook of Slack or Discord, a topic of ntfy, or any other URL that gets a POST when a job stalls, recovers,
    /// raises an alarm or ends, and when steps are set aside. The variable keeps it out of the list of processes.
    #[arg(long, value_name = "URL", env = URL_VARIABLE, hide_env_values = true)]
    pub(crate) notify_url: Option<String>,
    /// The body that --notify-url gets. Default: slack or discord for their webhooks, and otherwise text, as ntfy takes it.
    #[arg(long, value_enum, value_name = "FORMAT", requires = "notify_url")]
    notify_format: Option<Format>,
    /// A program with its arguments that is run, without a shell, for the same events. It gets the message on its
    /// standard input, and the variables STARLING_EVENT, STARLING_MODEL, STARLING_JOB and STARLING_MESSAGE.
    #[arg(long, value_name = "COMMAND")]
    notify_command: Option<String>,
    /// The time without a step after which a job counts as stalled, e.g. 2h. Default: five usual steps and at least a
    /// minute, or at least 30 minutes during a job's first steps and while episodes still end.
    #[arg(long, value_name = "TIME")]
    stall_after: Option<String>,
}

/// [`NotifyArgs`], checked.
#[derive(Clone)]
pub struct NotifySettings {
    pub(super) targets: Vec<Arc<dyn Target>>,
    pub(crate) stall_after: Option<Duration>,
}

impl NotifySettings {
    pub(crate) fn new(args: &NotifyArgs) -> anyhow::Result<Self> {
        let mut targets: Vec<Arc<dyn Target>> = Vec::new();
        // Compose files and units often set a variable to nothing.
        if let Some(url) = args.notify_url.as_deref().filter(|url| !url.is_empty()) {
            targets.push(Arc::new(Webhook::new(url, args.notify_format).context("--notify-url")?));
        }
        if let Some(command) = &args.notify_command {
            targets.push(Arc::new(Program::new(command).context("--notify-command")?));
        }
        let stall_after = args.stall_after.as_deref().map(parse_time).transpose().context("--stall-after")?;
        if let Some(time) = stall_after {
            ensure!(time >= Duration::from_secs(1), "--stall-after: expected at least 1s, got {time:?}");
        }
        Ok(Self { targets, stall_after })
    }
}

impl fmt::Debug for NotifySettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NotifySettings").field("stall_after", &self.stall_after).finish_non_exhaustive()
    }
}
