//! `starling feedback`.

use clap::Subcommand;
use starling_api::client::AdminClient;
use starling_api::types::feedback::{ForgetRequest, RateRequest};
use starling_api::{print, routes, wall_clock};
use starling_protocol::words::count;

/// `feedback`.
#[derive(Debug, Subcommand)]
pub enum FeedbackCommand {
    /// Show the served models with their versions, and the calls and ratings of all gateways.
    #[command(after_help = "Example:\n  starling feedback status")]
    Status,
    /// Rate recorded calls of any application.
    #[command(after_help = "Example:\n  starling feedback rate chatcmpl-3f9a01c2… --reward -1")]
    Rate {
        /// The ids of the responses.
        #[arg(required = true, value_name = "ID")]
        ids: Vec<String>,
        /// Any finite number; higher is better.
        #[arg(long, allow_negative_numbers = true, value_parser = finite)]
        reward: f32,
    },
    /// Delete an end user's recorded calls on all gateways.
    ///
    /// Calls that have been sealed for training may still train, and are deleted after the job's `feedback.keep`. Weights
    /// forget nothing. The command fails if an invited node does not respond.
    #[command(after_help = "Example:\n  starling feedback forget user-4711")]
    Forget {
        /// What the calls had in `user`, `safety_identifier` or `metadata.user_id`.
        user: String,
        /// A node or a spare key that need not respond, by at least 8 digits of its id. Can be repeated.
        #[arg(long, value_name = "NODE")]
        skip: Vec<String>,
    },
}

/// JSON has no other numbers.
fn finite(text: &str) -> Result<f32, &'static str> {
    text.parse().ok().filter(|number: &f32| number.is_finite()).ok_or("expected a finite 32-bit number")
}

/// Runs the command.
///
/// # Errors
/// When no node runs, or the request is refused.
pub async fn run(client: &AdminClient, command: FeedbackCommand, json: bool) -> anyhow::Result<()> {
    match command {
        FeedbackCommand::Status => {
            let report = client.fetch(routes::FEEDBACK).await?;
            print(json, &report, || report.text(wall_clock()))
        }
        FeedbackCommand::Rate { ids, reward } => {
            let rated = client.call(routes::RATE, &RateRequest { ids, reward, metrics: Default::default() }).await?;
            print(json, &rated, || format!("{} rated", count(rated.rated, "call")))
        }
        FeedbackCommand::Forget { user, skip } => {
            let forgotten = client.call(routes::FORGET, &ForgetRequest { user, skip }).await?;
            print(json, &forgotten, || forgotten.to_string())
        }
    }
}
