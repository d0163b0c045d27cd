//! `starling job preview`.

use super::download::download_small_files;
use super::submit::read;
use anyhow::Context;
use serde::Serialize;
use starling_api::client::AdminClient;
use starling_api::terminal::{Colour, Terminal, plain};
use starling_api::types::preview::{Lengths, Preview, PreviewRequest, SetPreview, TokenSpan};
use starling_api::{print, routes};
use starling_protocol::words::count;
use std::path::{Path, PathBuf};

/// Of a longer span so many characters are shown at each end.
const SHOWN_CHARS: usize = 1000;

/// The arguments of `job preview`.
#[derive(Debug, clap::Args)]
pub struct PreviewArgs {
    /// The job file.
    file: PathBuf,
    /// The number of rows to show of each set.
    #[arg(long, default_value_t = 3)]
    rows: usize,
    /// Report tasks without a `prompt`, as `job submit --check-prompts` does.
    #[arg(long)]
    check_prompts: bool,
    /// A JSON file with a list of tools in the form of OpenAI's chat completions, to show the tasks' prompts with.
    #[arg(long, value_name = "FILE")]
    tools: Option<PathBuf>,
}

#[derive(Serialize)]
struct Shown {
    #[serde(flatten)]
    preview: Preview,
    /// What the command prints for people.
    text: String,
}

fn read_tools(file: &Path) -> anyhow::Result<Vec<serde_json::Value>> {
    let text = std::fs::read_to_string(file).with_context(|| format!("--tools: cannot read {}", file.display()))?;
    serde_json::from_str(text.trim_start_matches('\u{feff}')).context("--tools: expected a JSON list")
}

/// `job preview`.
///
/// # Errors
/// [`starling_api::BadInput`] for the file, or the node's refusal.
pub async fn preview(client: &AdminClient, args: &PreviewArgs, json: bool) -> anyhow::Result<()> {
    let tools = args.tools.as_deref().map(read_tools).transpose().map_err(starling_api::BadInput::wrap)?;
    let mut job = read(client, &args.file, args.check_prompts).await?;
    download_small_files(client, &mut job, false).await?;
    let request = PreviewRequest { submission: job.submission, rows: args.rows, tools: tools.unwrap_or_default() };
    let preview = client.call_long(routes::PREVIEW_JOB, &request, || "it tokenizes the rows".into()).await?;
    let out = if json { Terminal::default() } else { Terminal::of_stdout() };
    let head = format!(
        "{} has a context of {} tokens. Tokens between ⟦ and ⟧ train.",
        request.submission.spec.model, preview.context_len
    );
    let text =
        std::iter::once(head).chain(preview.sets.iter().flat_map(|set| lines(set, out))).collect::<Vec<_>>().join("\n");
    let shown = Shown { preview, text };
    print(json, &shown, || shown.text.clone())
}

fn lines(set: &SetPreview, out: Terminal) -> Vec<String> {
    let mut lines = vec![format!("\n{}: {}", plain(&set.name), count(u64::from(set.rows), "row"))];
    for row in &set.first_rows {
        for (i, sequence) in row.sequences.iter().enumerate() {
            let of = row.sequences.len();
            let part = if of > 1 { format!(", sequence {} of {of}", i + 1) } else { String::new() };
            lines.push(out.paint(Colour::Soft, &format!("── {}{part}", plain(&row.id))));
            lines.push(sequence.iter().map(|span| marked(span, out)).collect());
        }
    }
    let estimated = (set.measured_rows < set.rows).then(|| format!(", estimated from {} of them", set.measured_rows));
    lines.push(out.paint(Colour::Soft, &format!("── all rows{}", estimated.unwrap_or_default())));
    for (name, lengths) in [("tokens", set.tokens), ("trained tokens", set.trained_tokens)] {
        let Some(Lengths { min, median, p90, p99, max, total }) = lengths else { continue };
        lines.push(format!("{name}: min {min}, median {median}, p90 {p90}, p99 {p99}, max {max}, total {total}"));
    }
    if !set.unused_columns.is_empty() {
        let what = match (set.trained_tokens, set.tokens) {
            (Some(_), _) => "columns that are not used",
            (None, Some(_)) => "columns that only reward functions and agents get",
            (None, None) => "there is no `prompt`, so the agent makes the prompts from the columns",
        };
        lines.push(format!("{what}: {}", plain(&set.unused_columns.join(", "))));
    }
    lines.extend(set.unlike_trl.iter().map(|difference| format!("note: unlike in TRL's SFTTrainer, {difference}")));
    lines.extend(set.warnings.iter().map(|warning| out.paint(Colour::Look, &format!("warning: {}", plain(warning)))));
    lines
}

fn marked(span: &TokenSpan, out: Terminal) -> String {
    let mut chars: Vec<char> = plain(&span.text).chars().collect();
    if chars.len() > 3 * SHOWN_CHARS {
        let middle = SHOWN_CHARS..chars.len() - SHOWN_CHARS;
        let gap = format!(" […{} characters…] ", middle.len());
        chars.splice(middle, gap.chars());
    }
    let text = String::from_iter(chars);
    if span.trained { out.paint(Colour::Curve, &format!("⟦{text}⟧")) } else { text }
}
