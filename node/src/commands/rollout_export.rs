//! `starling rollout export`.

use super::job;
use anyhow::{Context, anyhow};
use serde::Serialize;
use starling_api::client::AdminClient;
use starling_api::terminal::plain;
use starling_api::types::episode_export::{
    EpisodeColumns, EpisodeFilter, EpisodePageRequest, ExportedEpisode, LeftOut,
};
use starling_api::types::jobs::JobsQuery;
use starling_api::{BadInput, print, routes};
use starling_gateway::export::{ExportedRow, RowContent, RowDifference};
use starling_protocol::NodeId;
use starling_protocol::episode::EpisodeEnd;
use starling_protocol::words::count;
use std::collections::BTreeMap;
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
    /// Write only episodes with at most this reward.
    #[arg(long, value_name = "REWARD", allow_negative_numbers = true)]
    max_reward: Option<f32>,
    /// Write only the episodes of this step.
    #[arg(long, value_name = "N")]
    step: Option<u64>,
    /// Write only episodes with this end, such as max_tokens.
    #[arg(long, value_parser = EpisodeEnd::named)]
    end: Option<EpisodeEnd>,
    /// Write only episodes whose messages or output contain this text, in any letter case.
    #[arg(long)]
    text: Option<String>,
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
    /// The ids of the rows that would not train as their episodes did.
    rows_with_other_tokens: BTreeMap<RowDifference, Vec<String>>,
    #[serde(flatten)]
    left_out: LeftOut,
    without_completion: usize,
    deleted: usize,
    unreachable: Vec<NodeId>,
}

#[derive(Serialize)]
struct Row<'a> {
    id: &'a str,
    #[serde(flatten)]
    columns: &'a EpisodeColumns,
    same_tokens: bool,
    #[serde(flatten)]
    content: &'a RowContent,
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
    let RolloutExportArgs { step, min_reward, max_reward, end, .. } = *args;
    let (evaluation, text) = ((!args.evaluations).then_some(false), args.text.clone());
    let filter = EpisodeFilter { evaluation, step, min_reward, max_reward, end, text };
    let mut request = EpisodePageRequest { job, cursor: None, unreachable: Vec::new(), filter };
    // The log has the number of an evaluation's episodes, but not their ids.
    let jobs = client.call(routes::JOBS, JobsQuery::ALL).await?;
    let evaluations = jobs.known().filter(|it| it.job == job && args.evaluations).flat_map(|it| &it.evaluations);
    let scores = evaluations.flat_map(|evaluation| evaluation.scores.values());
    let mut unseen_evaluations: usize = scores.map(|score| (score.samples + score.greedy_samples) as usize).sum();
    loop {
        let page = client.call_long(routes::EXPORT_EPISODES, &request, || "it fetches episodes".into()).await?;
        summary.deleted += page.missing;
        summary.left_out.evaluations_left_out += page.left_out.evaluations_left_out;
        summary.left_out.below_min_reward += page.left_out.below_min_reward;
        summary.left_out.filtered_out += page.left_out.filtered_out;
        unseen_evaluations = unseen_evaluations.saturating_sub(page.evaluations);
        for episode in &page.episodes {
            write_episode(episode, &mut file, &mut summary).with_context(cannot_write)?;
        }
        (request.cursor, request.unreachable) = (page.next, page.unreachable);
        if request.cursor.is_none() {
            break;
        }
    }
    summary.deleted += unseen_evaluations;
    summary.unreachable = request.unreachable;
    file.into_inner().with_context(cannot_write)?.persist_noclobber(&args.out).with_context(cannot_write)?;
    print(json, &summary, || summary.in_words(&args.out))
}

fn write_episode(episode: &ExportedEpisode, file: &mut impl Write, summary: &mut Summary) -> std::io::Result<()> {
    let ExportedEpisode { columns, conversations, rows } = episode;
    if columns.turns == 0 {
        summary.without_completion += 1;
    } else {
        summary.episodes += 1;
        summary.with_images += usize::from(conversations.iter().flatten().any(|message| !message.images.is_empty()));
        for (index, ExportedRow { content, difference }) in rows.iter().enumerate() {
            let id = format!("{}-{index}", columns.rollout);
            serde_json::to_writer(&mut *file, &Row { id: &id, columns, same_tokens: difference.is_none(), content })?;
            writeln!(file)?;
            summary.rows += 1;
            if let Some(difference) = difference {
                summary.rows_with_other_tokens.entry(*difference).or_default().push(id);
            }
        }
    }
    Ok(())
}

fn cause_in_words(difference: RowDifference) -> &'static str {
    match difference {
        RowDifference::Images => "the episode has images",
        RowDifference::Guessed => "the messages were guessed from the tokens, since the rollout does not keep them",
        RowDifference::CutOff => "a limit or a stop string cut an answer off",
        RowDifference::Spelling => "the template or the tokenizer turns an answer into other tokens than were sampled",
        RowDifference::Refused => "fine-tuning refuses or skips it, as it does if the only answer is a broken call",
    }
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
            ("of evaluations left out; --evaluations includes them", self.left_out.evaluations_left_out),
            ("left out by --min-reward", self.left_out.below_min_reward),
            ("left out by the other filters", self.left_out.filtered_out),
            ("left out because the agent got no completion", self.without_completion),
            ("not found: already deleted, or stored only on nodes that are offline", self.deleted),
        ];
        let remarks = remarks.into_iter().filter(|(_, episodes)| *episodes > 0);
        lines.extend(remarks.map(|(what, episodes)| format!("{} {what}", count(episodes, "episode"))));
        if !self.rows_with_other_tokens.is_empty() {
            lines.push(
                "these rows would not train the tokens that the model sampled, and have `same_tokens` false:".into(),
            );
        }
        for (difference, ids) in &self.rows_with_other_tokens {
            let (rows, cause) = (count(ids.len(), "row"), cause_in_words(*difference));
            lines.push(format!("  {rows} because {cause}; the first is of rollout {:.12}", ids[0]));
        }
        lines.extend(
            self.unreachable.iter().map(|node| format!("node {} did not answer, and may store more", node.short())),
        );
        lines.join("\n")
    }
}
