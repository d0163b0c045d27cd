//! A run as a page: a lane for each node, stepped through event by event.

mod busy;

use crate::run::Outcome;
use crate::scenario::Scenario;
use serde_json::{Value, json};
use std::fs;
use std::io;
use std::path::Path;

/// The page, without its data.
const PAGE: &str = include_str!("page.html");
/// Placeholders of the page for its style, its script and the data.
const PLACES: [&str; 4] = ["/*STYLE*/", "/*SCRIPT*/", "<!--BUSY-->", "/*TRACE*/null"];
const STYLE: &str = include_str!("page.css");
/// Parts of the page's script, in this order.
const SCRIPT: [&str; 5] = [
    include_str!("trace.js"),
    include_str!("view.js"),
    include_str!("lanes.js"),
    include_str!("panels.js"),
    include_str!("hands.js"),
];

/// Writes `index.html`, which needs no other file, and `trace.json` with the same data into `dir`. `again` is the
/// command that makes both.
///
/// # Errors
/// When the folder cannot be written.
pub fn write(dir: &Path, scenario: &Scenario, outcome: &Outcome, again: &str) -> io::Result<()> {
    fs::create_dir_all(dir)?;
    let data = data(scenario, outcome, again);
    fs::write(dir.join("trace.json"), serde_json::to_vec(&data)?)?;
    // `</` would end the script element.
    let inline = serde_json::to_string(&data)?.replace("</", "<\\/");
    // The data is inserted last, as it may contain the other placeholders.
    let (script, busy) = (SCRIPT.concat(), busy::section(scenario, outcome));
    let filled = PLACES.iter().zip([STYLE, &script, &busy, &inline]);
    fs::write(dir.join("index.html"), filled.fold(PAGE.to_owned(), |page, (place, with)| page.replacen(place, with, 1)))
}

fn data(scenario: &Scenario, o: &Outcome, again: &str) -> Value {
    let groups = scenario.node_names();
    let nodes = groups.iter().enumerate().map(|(i, (name, g))| {
        let traffic = o.traffic.get(i).cloned().unwrap_or_default();
        json!({ "name": name, "role": scenario.nodes[*g].role.roles(), "traffic": traffic })
    });
    let events = o.record.iter().map(|(at, e)| json!([at.as_secs_f64(), e]));
    let left_out = o.left_out.between.map(
        |(from, to)| json!({ "events": o.left_out.events, "from_s": from.as_secs_f64(), "to_s": to.as_secs_f64() }),
    );
    json!({
        "scenario": scenario.name,
        "about": scenario.about,
        "seed": o.seed,
        "trace": o.trace,
        "again": again,
        "longest_wait": o.longest_wait,
        "recovered": o.recovered,
        "virtual_s": o.virtual_time.as_secs_f64(),
        "healed_in_s": o.healed_in.map(|d| d.as_secs_f64()),
        "counts": o.counts,
        "throughput": o.throughput,
        "violations": o.violations,
        "nodes": nodes.collect::<Vec<_>>(),
        "left_out": left_out,
        "events": events.collect::<Vec<_>>(),
    })
}
