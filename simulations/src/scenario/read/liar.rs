//! Parses the liars of a scenario file.

use super::{OneOrMany, Problem, Reader};
use crate::scenario::members::Members;
use crate::scenario::select::Select;
use crate::scenario::{Admission, Liar, Lie, Scenario, maybe_seconds};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct RawLiar {
    nodes: OneOrMany,
    #[serde(default)]
    does: Option<BTreeSet<Lie>>,
    #[serde(default)]
    share: Option<f64>,
    #[serde(default, deserialize_with = "maybe_seconds")]
    from_s: Option<Duration>,
}

impl Reader<'_> {
    pub(super) fn liar(
        &self,
        at: usize,
        raw: RawLiar,
        members: &Members,
        scenario: &Scenario,
    ) -> Result<Liar, Problem> {
        let selects = self.selects(at, "nodes", &raw.nodes, members)?;
        if selects.iter().any(|s| matches!(s, Select::Leader | Select::Followers | Select::Random(_))) {
            return self.problem(at, "nodes", "expected names or roles: a liar is one from its start");
        }
        let nodes: BTreeSet<String> = selects.iter().flat_map(|s| members.possible(s)).map(str::to_owned).collect();
        let groups: BTreeMap<_, _> = scenario.node_names().into_iter().collect();
        let group_of = |name: &String| &scenario.nodes[groups[name]];
        let of_members = raw.does.iter().flatten().any(|lie| lie.is_of_member());
        if of_members && !raw.does.iter().flatten().all(|lie| lie.is_of_member()) {
            return self.problem(at, "does", "expected the lies of invited nodes or those of strangers, got both");
        }
        if let Some(other) = nodes.iter().find(|name| (group_of(name).admission == Admission::Invited) != of_members) {
            let expected = match of_members {
                true => "expected invited nodes for these lies",
                false => "expected nodes with `standing = \"stranger\"`, as invited ones are trusted with these lies",
            };
            return self.problem(at, "nodes", format!("{expected}, got {other:?}"));
        }
        let holds = nodes.iter().any(|name| group_of(name).role.holds());
        if let Some(lie) = raw.does.iter().flatten().find(|lie| lie.is_of_holder() && !holds) {
            let lie = serde_json::to_string(lie).unwrap_or_default();
            let expected = "expected a server or a witness among `nodes`, as others are never asked";
            return self.problem(at, "does", format!("{expected}, got {lie}"));
        }
        if raw.does.as_ref().is_some_and(BTreeSet::is_empty) {
            return self.problem(at, "does", "expected at least one lie; without the key a liar tells all");
        }
        let does = raw.does.unwrap_or_else(|| Lie::ALL.into_iter().filter(|lie| !lie.is_of_member()).collect());
        Ok(Liar { nodes, does, share: self.share(at, "share", raw.share.unwrap_or(1.0))?, from: raw.from_s })
    }
}
