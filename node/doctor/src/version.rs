//! Releases: this node's against those of other members, and of nodes that cannot be members for theirs.

use super::target::Target;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_protocol::wire::DialFailure;
use starling_protocol::words::count;

/// Most older nodes that a finding names.
const NAMED_MAX: usize = 8;

#[derive(Debug, Default)]
struct Facts {
    own: String,
    /// The other live members, each with its release.
    others: Vec<(String, String)>,
    /// Nodes that speak another version of the messages, with what the mesh says of them.
    apart: Vec<(String, String)>,
}

pub(super) fn look(target: &Target) -> Vec<Outcome> {
    let Some(node) = &target.node else { return vec![Outcome::NotMeasured(super::NO_NODE.into())] };
    let records = node.core.membership().live_records().into_iter();
    let others = records
        .filter(|record| record.node != node.core.node())
        .map(|record| (record.node.short(), record.version.clone()));
    let reports = node.mesh.reachability().into_iter().chain(node.core.missed());
    let mut apart: Vec<_> = reports
        .filter(|report| report.kind == DialFailure::OtherVersion)
        .map(|report| (report.peer.short(), report.error))
        .collect();
    apart.sort();
    apart.dedup();
    judge(&Facts { own: env!("CARGO_PKG_VERSION").into(), others: others.collect(), apart })
}

fn judge(facts: &Facts) -> Vec<Outcome> {
    let mut found = Vec::new();
    for (peer, why) in &facts.apart {
        found.push(Outcome::Fault(Finding::new(
            Fault::OtherVersion,
            format!("{peer} does not understand this node: {why}"),
            "the two cannot share a mesh",
            "Update the older one.",
        )));
    }
    let newer: Vec<&String> =
        facts.others.iter().map(|(_, release)| release).filter(|other| parts(other) > parts(&facts.own)).collect();
    if let Some(newest) = newer.iter().max_by_key(|version| parts(version)) {
        found.push(Outcome::Fault(Finding::new(
            Fault::Outdated,
            format!(
                "{} of the mesh have release {newest}, this one has {}",
                count(newer.len() as u64, "node"),
                facts.own
            ),
            "its new features can be used only once all voters run it",
            "Stop this node, replace the program, and start it again.",
        )));
    }
    let older =
        facts.others.iter().filter(|(_, release)| !parts(release).is_empty() && parts(release) < parts(&facts.own));
    let older: Vec<String> = older.map(|(node, release)| format!("{node} has {release}")).collect();
    if !older.is_empty() {
        let (nodes, named) = (count(older.len(), "node"), older[..older.len().min(NAMED_MAX)].join(", "));
        found.push(Outcome::Fault(Finding::new(
            Fault::OlderPeer,
            format!("the mesh has {nodes} with a release older than {}: {named}", facts.own),
            "those nodes lack the newer release's fixes",
            "Stop those nodes one at a time, replace the program, and start them again.",
        )));
    }
    if found.is_empty() {
        let fine = if facts.others.is_empty() {
            format!("release {}", facts.own)
        } else {
            format!("no member has another release than {}", facts.own)
        };
        found.push(Outcome::Fine(fine));
    }
    found
}

/// The numbers of a release, for comparison; empty for a text that is none.
fn parts(version: &str) -> Vec<u64> {
    let numbers = version.split(['-', '+']).next().unwrap_or_default().split('.').map(str::parse);
    numbers.collect::<Result<_, _>>().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::super::tests::ids;
    use super::*;

    fn of(others: &[&str]) -> Vec<Outcome> {
        judge(&Facts {
            own: "0.9.1".into(),
            others: others.iter().map(|v| ("ab12".into(), (*v).to_owned())).collect(),
            apart: Vec::new(),
        })
    }

    #[test]
    fn newer_and_older_releases_are_reported() {
        let older = of(&["0.3.0", "0.9.1"]);
        assert_eq!(ids(&older), ["version-peer-old"]);
        assert!(format!("{older:?}").contains("1 node with a release older than 0.9.1: ab12 has 0.3.0"), "{older:?}");
        assert_eq!(ids(&of(&[])), [""; 0]);
        assert_eq!(ids(&of(&["0.9.1", "nonsense", ""])), [""; 0]);
        let found = of(&["0.10.0", "0.9.2", "0.9.1"]);
        assert_eq!(ids(&found), ["version-old"]);
        assert!(format!("{found:?}").contains("2 nodes of the mesh have release 0.10.0"), "{found:?}");
    }

    #[test]
    fn a_node_that_speaks_otherwise_is_named() {
        let apart = vec![("ab12".to_owned(), "it runs an older Starling".to_owned())];
        assert_eq!(ids(&judge(&Facts { own: "1.0.0".into(), apart, ..Facts::default() })), ["version-apart"]);
    }
}
