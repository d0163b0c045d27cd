//! Draws what was seen.

use super::super::node::roles;
use super::keys::{Page, View};
use super::snapshot::Snapshot;
use crate::report::series::{show, show_seconds, smoothed};
use ratatui::backend::TestBackend;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style, Stylize};
use ratatui::symbols::Marker;
use ratatui::text::{Line, Span};
use ratatui::widgets::{Axis, Block, Borders, Chart, Dataset, GraphType, Paragraph, Row, Table, TableState, Wrap};
use ratatui::{Frame, Terminal};
use starling_api::overview::{self, Tone, sentence};
use starling_api::terminal::plain;
use starling_api::types::jobs::JobEntry;
use starling_api::types::nodes::{NodeEntry, describe_device};
use starling_api::units::{short, show_bytes};
use starling_protocol::words::count;

/// Lines of the chosen job below the list.
const JOB_HEIGHT: u16 = 16;
/// Steps on each side of one whose rewards make its point of the curve.
const AROUND: usize = 4;
/// Size of the picture for files and other programs.
const PLAIN_WIDTH: u16 = 120;
const PLAIN_HEIGHT: u16 = 60;

/// Draws the page that the user looks at.
pub(super) fn draw(frame: &mut Frame<'_>, snapshot: &Snapshot, view: &View) {
    let rows = Layout::vertical([Constraint::Length(2), Constraint::Min(1), Constraint::Length(1)]);
    let [head, body, foot] = rows.areas(frame.area());
    frame.render_widget(tabs(snapshot, view), head);
    page(frame, body, snapshot, view);
    frame.render_widget(help(snapshot, view), foot);
}

fn page(frame: &mut Frame<'_>, area: Rect, snapshot: &Snapshot, view: &View) {
    match view.page {
        Page::Now => frame.render_widget(Paragraph::new(now(snapshot)).wrap(Wrap { trim: false }), area),
        Page::Mesh => nodes(frame, area, snapshot, view),
        Page::Jobs => {
            let [list, job] = Layout::vertical([Constraint::Min(4), Constraint::Length(JOB_HEIGHT)]).areas(area);
            jobs(frame, list, snapshot, view);
            history(frame, job, snapshot);
        }
    }
}

/// All pages one below the other, for a file or another program.
pub(super) fn plain_picture(snapshot: &Snapshot) -> anyhow::Result<String> {
    let mut terminal = Terminal::new(TestBackend::new(PLAIN_WIDTH, PLAIN_HEIGHT))?;
    let mut parts = Vec::new();
    for at in Page::ALL {
        let view = View { page: at, row: usize::MAX, ..View::default() };
        terminal.draw(|frame| page(frame, frame.area(), snapshot, &view))?;
        // What would fill the screen is left out.
        let mut text = lines(terminal.backend());
        text.dedup_by(|line, before| line.is_empty() && before.is_empty());
        parts.push(format!("{}\n\n{}", at.title(), text.join("\n").trim_end()));
    }
    Ok(parts.join("\n\n"))
}

/// The lines of a picture, without the spaces at their ends.
fn lines(picture: &TestBackend) -> Vec<String> {
    let buffer = picture.buffer();
    let rows = buffer.content().chunks(usize::from(buffer.area.width).max(1));
    rows.map(|row| row.iter().map(ratatui::buffer::Cell::symbol).collect::<String>().trim_end().to_owned()).collect()
}

fn tabs(snapshot: &Snapshot, view: &View) -> Line<'static> {
    let mut parts =
        vec![Span::raw("Starling ").bold(), Span::raw(format!("{}   ", short(&snapshot.status.node))).dim()];
    for page in Page::ALL {
        let title = if page == view.page { format!("[{}]", page.title()) } else { format!(" {} ", page.title()) };
        parts.push(if page == view.page { title.bold() } else { title.dim() });
    }
    parts.into()
}

fn help(snapshot: &Snapshot, view: &View) -> Line<'static> {
    if let Some(why) = &snapshot.lost {
        return Line::from(format!("✕ {}; this view is out of date", plain(why))).red();
    }
    if view.types {
        return Line::from(format!("/{}▏  Enter keeps it, Esc clears it", plain(&view.filter)));
    }
    let filter = if view.filter.is_empty() { String::new() } else { format!("  filter: {}", plain(&view.filter)) };
    Line::from(format!("←→ page  ↑↓ row  / filter  q end{filter}")).dim()
}

/// A sign and a colour; the sign alone is enough.
fn sign(tone: Tone) -> Span<'static> {
    match tone {
        Tone::Good => "✓ ".green(),
        Tone::Calm => "○ ".dim(),
        Tone::Look => "! ".yellow().bold(),
    }
}

fn now(snapshot: &Snapshot) -> Vec<Line<'static>> {
    let status = &snapshot.status;
    let verdict = overview::verdict(status, &snapshot.jobs, snapshot.steps.steps(), snapshot.at);
    let mut out = vec![Line::from(vec![sign(verdict.tone), plain(&verdict.text).bold()]), Line::default()];
    let waits = overview::waits(status, snapshot.at);
    for wait in &waits {
        let age = format!("  for {}", show_seconds(snapshot.at.since(wait.since).as_secs_f64()));
        let tone = if wait.title.is_some() { Tone::Look } else { Tone::Calm };
        for text in &wait.details {
            out.push(Line::from(vec![sign(tone), Span::raw(plain(text)), age.clone().dim()]));
        }
        if let Some(remedy) = wait.remedy {
            out.push(Line::from(format!("  What helps: {}", plain(remedy))));
        }
    }
    let reported: Vec<&str> = waits.iter().flat_map(|wait| wait.details.iter().copied()).collect();
    let doing = status.doing.iter().map(String::as_str).filter(|message| !reported.contains(message));
    out.extend(doing.map(|message| Line::from(format!("  {}", sentence(&plain(message))))));
    let advise = |advice: &String| Line::from(vec![sign(Tone::Calm), sentence(&plain(advice)).into()]);
    out.extend(status.advice.iter().map(advise));
    out.push(Line::default());
    for entry in snapshot.jobs.running() {
        let steps = entry.known().map_or("its leader does not report its progress".into(), |job| {
            let left = overview::left(job, snapshot.steps.steps(), snapshot.at);
            let left = left.map(|left| format!(", about {} left", show_seconds(left.as_secs_f64())));
            format!("step {} of {}{}", job.steps, job.of, left.unwrap_or_default())
        });
        let name = plain(entry.name().unwrap_or("a job"));
        out.push(Line::from(vec![name.bold(), format!("  {steps}, trains {}", entry.model()).into()]));
    }
    out.push(Line::default());
    let (nodes, connected) = (count(status.members.len(), "node"), status.connected.len());
    let left = status.store.headroom_bytes.map(|bytes| format!(", {} left", show_bytes(bytes)));
    out.push(Line::from(format!("mesh    {nodes}, {connected} connected")).dim());
    out.push(
        Line::from(format!("disk    {} used{}", show_bytes(status.store.size_bytes), left.unwrap_or_default())).dim(),
    );
    out.push(Line::from(format!("device  {}", plain(&describe_device(&status.device)))).dim());
    out
}

/// Draws rows with the chosen one marked.
fn list(frame: &mut Frame<'_>, area: Rect, table: Table<'_>, rows: usize, view: &View) {
    let chosen = (view.row < rows).then_some(view.row);
    let marked = table.row_highlight_style(Style::new().add_modifier(Modifier::REVERSED)).column_spacing(2);
    frame.render_stateful_widget(marked, area, &mut TableState::new().with_selected(chosen));
}

fn nodes(frame: &mut Frame<'_>, area: Rect, snapshot: &Snapshot, view: &View) {
    let all = snapshot.nodes(view);
    let row = |node: &&NodeEntry| {
        let record = &node.record;
        let state = match node {
            _ if !node.live && node.left => "○ left",
            _ if !node.live => "✕ gone",
            _ if record.paused.is_some() => "○ paused",
            _ => "✓ live",
        };
        let connection = node.connection.as_ref().map(ToString::to_string).unwrap_or_default();
        let connection = if node.is_self { "this node".into() } else { plain(&connection) };
        Row::new([
            short(&record.node),
            state.into(),
            roles(node),
            plain(&record.version),
            plain(&record.device.name),
            connection,
        ])
    };
    let widths = [16, 8, 14, 8].map(Constraint::Length).into_iter().chain([Constraint::Fill(1), Constraint::Fill(2)]);
    let head = Row::new(["node", "state", "role", "release", "device", "line"]).dim();
    let table = Table::new(all.iter().map(row), widths).header(head);
    list(frame, area, table, all.len(), view);
}

fn jobs(frame: &mut Frame<'_>, area: Rect, snapshot: &Snapshot, view: &View) {
    let all = snapshot.jobs(view);
    if all.is_empty() {
        let why = if view.filter.is_empty() {
            "no jobs: `starling job submit FILE` starts one"
        } else {
            "no job fits the filter"
        };
        return frame.render_widget(Paragraph::new(why), area);
    }
    let row = |entry: &&JobEntry| {
        let steps = entry.known().map_or("-".into(), |job| format!("{}/{}", job.steps, job.of));
        let id = entry.id().unwrap_or_default().short();
        Row::new([plain(entry.name().unwrap_or("-")), entry.model().to_string(), steps, snapshot.state_of(entry), id])
    };
    let widths = [
        Constraint::Fill(2),
        Constraint::Fill(2),
        Constraint::Length(13),
        Constraint::Length(9),
        Constraint::Length(8),
    ];
    let table =
        Table::new(all.iter().map(row), widths).header(Row::new(["job", "model", "steps", "state", "id"]).dim());
    list(frame, area, table, all.len(), view);
}

/// The reward's curves of the chosen job.
fn history(frame: &mut Frame<'_>, area: Rect, snapshot: &Snapshot) {
    let history = snapshot.history();
    let frame_of = Block::new().borders(Borders::TOP).title("reward");
    if history.last() < 2 {
        let why = "the curve begins with the second step";
        return frame.render_widget(Paragraph::new(why.dim()).block(frame_of), area);
    }
    let colours = [Color::Cyan, Color::Yellow, Color::Green, Color::Magenta, Color::Blue];
    let curves: Vec<(String, Vec<(f64, f64)>)> = history
        .sets()
        .into_iter()
        .map(|set| {
            let points = smoothed(&history.rewards(set), AROUND);
            let points: Vec<(f64, f64)> = points.iter().map(|point| (point.step as f64, point.value)).collect();
            let ends = points.first().zip(points.last()).map(|(a, b)| format!(" {} → {}", show(a.1), show(b.1)));
            (format!("{}{}", plain(set), ends.unwrap_or_default()), points)
        })
        .collect();
    let values = || curves.iter().flat_map(|(_, points)| points.iter().map(|point| point.1));
    let (low, high) = (values().fold(0.0, f64::min), values().fold(1.0, f64::max));
    let markers = [Marker::Braille, Marker::Dot, Marker::Block, Marker::HalfBlock];
    let sets = curves.iter().enumerate().map(|(i, (name, points))| {
        let set = Dataset::default().name(name.clone()).data(points).graph_type(GraphType::Line);
        set.marker(markers[i % markers.len()]).style(colours[i % colours.len()])
    });
    let last = history.last() as f64;
    // The names are there as long as they fit at all.
    let chart = Chart::new(sets.collect())
        .hidden_legend_constraints((Constraint::Percentage(90), Constraint::Percentage(90)))
        .block(frame_of)
        .x_axis(Axis::default().bounds([1.0, last]).labels(["1".to_owned(), history.last().to_string()]).dim())
        .y_axis(Axis::default().bounds([low, high]).labels([show(low), show(high)]).dim());
    frame.render_widget(chart, area);
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_api::examples;
    use starling_api::types::jobs::{Job, JobList};
    use starling_api::types::nodes::NodeList;
    use starling_api::types::status::Status;
    use starling_api::types::waits::{Reason, Wait};
    use starling_protocol::control::JobEnd;
    use starling_protocol::record::{NodeRecord, Role};
    use starling_protocol::{NodeId, Timestamp};

    fn snapshot() -> Snapshot {
        let node = |id: u8, live: bool| {
            let record = NodeRecord { node: NodeId([id; 32]), roles: vec![Role::Server], ..NodeRecord::default() };
            NodeEntry { live, is_self: live, record, ..NodeEntry::default() }
        };
        let step = |i: u64| {
            let mut step = examples::step(2, i);
            (step.at, step.metrics.trained_tokens) = (Timestamp(40_000 + 1000 * i), 9);
            step.metrics.reward.insert("sums\u{1b}[2J".into(), i as f64 / 20.0);
            step
        };
        let text = "no client asks for episodes".to_owned();
        let old = Job { steps: 9, end: Some(JobEnd::Finished), ..examples::job(1, "old") };
        let new = Job { steps: 20, of: 30, ..examples::job(2, "new") };
        Snapshot {
            status: Status {
                doing: vec![text.clone(), "training version 20".into()],
                waits: vec![Wait {
                    reason: Reason::NoClient,
                    text,
                    since: Timestamp(0),
                    remedy: Some("`starling join` helps.".into()),
                }],
                ..Status::default()
            },
            jobs: JobList { jobs: [old, new].map(JobEntry::Known).into() },
            nodes: NodeList { nodes: vec![node(0xaa, true), node(0xbb, false)] },
            steps: (1..=20).map(step).collect(),
            lost: None,
            at: Timestamp(60_000),
        }
    }

    fn picture(view: &View) -> String {
        let mut terminal = Terminal::new(TestBackend::new(100, 30)).unwrap();
        terminal.draw(|frame| draw(frame, &snapshot(), view)).unwrap();
        lines(terminal.backend()).join("\n")
    }

    #[test]
    fn each_page_answers_its_question() {
        let now = picture(&View::default());
        let message = [
            "! No client runs episodes.",
            "for 1 min 00 s",
            "What helps: `starling join` helps.",
            "Training version 20.",
        ];
        assert!(message.iter().all(|message| now.contains(message)), "{now}");
        assert!(now.contains("new  step 20 of 30, about 10 s left, trains m"), "{now}");
        let mesh = picture(&View { page: Page::Mesh, ..View::default() });
        assert!(mesh.contains("aaaaaaaaaaaaaaaa  ✓ live") && mesh.contains("bbbbbbbbbbbbbbbb  ✕ gone"), "{mesh}");
        let jobs = picture(&View { page: Page::Jobs, ..View::default() });
        assert!(jobs.contains("20/30") && jobs.contains("finished") && jobs.contains("reward"), "{jobs}");
        assert!(jobs.lines().any(|line| line.contains("20/30") && line.contains("running")), "{jobs}");
        assert!(!jobs.contains('\u{1b}'), "a set's name does not speak to the terminal");
        let filtered = picture(&View { page: Page::Jobs, filter: "old".into(), types: true, ..View::default() });
        assert!(filtered.contains("9/9") && !filtered.contains("20/30") && filtered.contains("/old▏"), "{filtered}");
    }

    #[test]
    fn a_pipe_gets_all_pages() {
        let plain = plain_picture(&snapshot()).unwrap();
        let places = ["Now\n", "\nMesh\n", "\nJobs\n"].map(|title| plain.find(title).unwrap());
        assert!(places.is_sorted() && plain.lines().all(|line| line.trim_end() == line), "{plain}");
    }

    #[test]
    fn a_small_terminal_is_no_error() {
        for (width, height) in [(1, 1), (20, 3), (40, 8)] {
            for page in Page::ALL {
                let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
                terminal.draw(|frame| draw(frame, &snapshot(), &View { page, ..View::default() })).unwrap();
            }
        }
    }
}
