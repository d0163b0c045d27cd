//! `starling rollout export`.

use super::job;
use anyhow::{Context, anyhow};
use serde::Serialize;
use serde_json::{Value, json};
use starling_api::client::AdminClient;
use starling_api::terminal::plain;
use starling_api::types::episode_export::{EpisodeColumns, EpisodePageRequest, ExportedEpisode};
use starling_api::types::jobs::JobsQuery;
use starling_api::{BadInput, print, routes};
use starling_gateway::text::{TranscriptCall, TranscriptMessage};
use starling_protocol::NodeId;
use starling_protocol::words::count;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

/// The arguments of `rollout export`.
#[derive(Debug, clap::Args)]
pub struct RolloutExportArgs {
    /// The job's name, id or id prefix.
    job: String,
    /// The file to write, which must not exist yet.
    #[arg(long, value_name = "FILE")]
    out: PathBuf,
    /// Write only episodes with at least this reward.
    #[arg(long, value_name = "REWARD", allow_negative_numbers = true)]
    min_reward: Option<f32>,
    /// Also write the episodes of evaluations. Training on them would spoil the held-out tasks.
    #[arg(long)]
    evaluations: bool,
}

/// What became of the job's episodes.
#[derive(Debug, Default, Serialize)]
struct Summary {
    episodes: usize,
    rows: usize,
    with_images: usize,
    evaluations_left_out: usize,
    below_min_reward: usize,
    without_completion: usize,
    deleted: usize,
    unreachable: Vec<NodeId>,
}

#[derive(Serialize)]
struct Row<'a> {
    id: String,
    #[serde(flatten)]
    columns: &'a EpisodeColumns,
    messages: Vec<Value>,
}

/// `rollout export`. The file appears only when it is complete.
///
/// # Errors
/// [`BadInput`] for the job or the file, or when the node fails to answer.
pub async fn export(client: &AdminClient, args: &RolloutExportArgs, json: bool) -> anyhow::Result<()> {
    let name = args.out.display();
    if args.out.exists() {
        return Err(BadInput::wrap(anyhow!("--out: expected a new file, but {name} exists")));
    }
    let job = job::meant(client, &args.job).await?;
    let cannot_write = || format!("--out: cannot write {name}");
    let directory = args.out.parent().unwrap_or(Path::new("."));
    let partial =
        tempfile::Builder::new().suffix(".partial").make_in(directory, |path| std::fs::File::create_new(path));
    let mut file = BufWriter::new(partial.with_context(cannot_write).map_err(BadInput::wrap)?);
    let mut summary = Summary::default();
    let mut request = EpisodePageRequest { job, cursor: None, unreachable: Vec::new() };
    // The log has the number of an evaluation's episodes, but not their ids.
    let jobs = client.call(routes::JOBS, JobsQuery::ALL).await?;
    let evaluations = jobs.known().filter(|it| it.job == job && args.evaluations).flat_map(|it| &it.evaluations);
    let scores = evaluations.flat_map(|evaluation| evaluation.scores.values());
    let mut unseen_evaluations: usize = scores.map(|score| (score.samples + score.greedy_samples) as usize).sum();
    loop {
        let page = client.call_long(routes::EXPORT_EPISODES, &request, || "it fetches episodes".into()).await?;
        summary.deleted += page.missing;
        for episode in &page.episodes {
            unseen_evaluations = unseen_evaluations.saturating_sub(episode.columns.evaluation.into());
            write_episode(episode, args, &mut file, &mut summary).with_context(cannot_write)?;
        }
        request = EpisodePageRequest { job, cursor: page.next, unreachable: page.unreachable };
        if request.cursor.is_none() {
            break;
        }
    }
    summary.deleted += unseen_evaluations;
    summary.unreachable = request.unreachable;
    file.into_inner().with_context(cannot_write)?.persist_noclobber(&args.out).with_context(cannot_write)?;
    print(json, &summary, || summary.in_words(&args.out))
}

fn write_episode(
    episode: &ExportedEpisode,
    args: &RolloutExportArgs,
    file: &mut impl Write,
    summary: &mut Summary,
) -> std::io::Result<()> {
    let ExportedEpisode { columns, conversations } = episode;
    if columns.evaluation && !args.evaluations {
        summary.evaluations_left_out += 1;
    } else if args.min_reward.is_some_and(|least| columns.reward.is_none_or(|reward| reward < least)) {
        summary.below_min_reward += 1;
    } else if columns.turns == 0 {
        summary.without_completion += 1;
    } else {
        summary.episodes += 1;
        summary.with_images += usize::from(conversations.iter().flatten().any(|message| !message.images.is_empty()));
        // Conversations that branch share their first turns, which should train only once.
        let mut seen_turns = std::collections::HashSet::new();
        for (index, conversation) in conversations.iter().enumerate() {
            let messages =
                conversation.iter().map(|it| as_openai(it, it.turn.is_some_and(|turn| seen_turns.insert(turn))));
            let row = Row { id: format!("{}-{index}", columns.rollout), columns, messages: messages.collect() };
            serde_json::to_writer(&mut *file, &row)?;
            writeln!(file)?;
            summary.rows += 1;
        }
    }
    Ok(())
}

fn as_openai(message: &TranscriptMessage, trains: bool) -> Value {
    let mut written = json!({ "role": message.role, "content": message.content });
    if !message.reasoning.is_empty() {
        written["reasoning_content"] = message.reasoning.as_str().into();
    }
    if !message.tool_calls.is_empty() {
        let call = |call: &TranscriptCall| json!({ "type": "function", "function": call });
        written["tool_calls"] = message.tool_calls.iter().map(call).collect();
    }
    if message.role == "assistant" {
        written["weight"] = u8::from(trains).into();
    }
    written
}

impl Summary {
    fn in_words(&self, file: &Path) -> String {
        let file = file.display().to_string();
        let mut lines = vec![format!(
            "wrote {} as {} to {}",
            count(self.episodes, "episode"),
            count(self.rows, "row"),
            plain(&file)
        )];
        let remarks = [
            ("written with [image] in place of each image", self.with_images),
            ("of evaluations left out; --evaluations includes them", self.evaluations_left_out),
            ("left out by --min-reward", self.below_min_reward),
            ("left out because the agent got no completion", self.without_completion),
            ("not found: already deleted, or stored only on nodes that are offline", self.deleted),
        ];
        let remarks = remarks.into_iter().filter(|(_, episodes)| *episodes > 0);
        lines.extend(remarks.map(|(what, episodes)| format!("{} {what}", count(episodes, "episode"))));
        lines.extend(
            self.unreachable.iter().map(|node| format!("node {} did not answer, and may store more", node.short())),
        );
        lines.join("\n")
    }
}
