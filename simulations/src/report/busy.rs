//! The report's section on throughput, with a picture of each server's busy time.

use crate::run::Outcome;
use crate::scenario::Scenario;
use crate::throughput::Work;

const ROW: usize = 16;
const NAMES_WIDTH: f64 = 150.0;
const WIDTH: f64 = 1200.0;

pub(super) fn section(scenario: &Scenario, outcome: &Outcome) -> String {
    let Some(throughput) = &outcome.throughput else { return String::new() };
    let seconds = outcome.virtual_time.as_secs_f64();
    let scale = (WIDTH - NAMES_WIDTH) / seconds;
    let servers = (0..).zip(scenario.node_names()).filter(|(_, (_, group))| scenario.nodes[*group].role.serves());
    let (mut picture, mut y) = (String::new(), 0);
    for (node, (name, _)) in servers {
        let name = name.replace('&', "&amp;").replace('<', "&lt;").replace('*', "&#42;");
        picture += &format!(r#"<text y="{}" font-size="11" fill="currentColor">{name}</text>"#, y + 12);
        for (work, colour, offset, width) in [(Work::Generation, "#4c8dd6", 8, 12), (Work::Training, "#e08a2e", 8, 6)] {
            let times = throughput.busy.get(&(crate::event::NodeIx(node), work)).into_iter().flatten();
            let x = |time: std::time::Duration| NAMES_WIDTH + scale * time.as_secs_f64();
            let path: String =
                times.map(|time| format!("M{:.1} {}H{:.1}", x(time.start), y + offset, x(time.end))).collect();
            picture += &format!(r#"<path d="{path}" stroke="{colour}" stroke-width="{width}"/>"#);
        }
        y += ROW;
    }
    format!(
        r#"<section class="panel chart" style="margin-bottom: 12px"><h2>Busy time over {seconds:.0} s: generation in blue, training in orange</h2>
<p class="sum">{}</p><svg viewBox="0 0 {WIDTH} {y}" width="100%" role="img" aria-label="Busy time of each server">{picture}</svg></section>"#,
        throughput.to_string().replace('\n', "<br>")
    )
}
