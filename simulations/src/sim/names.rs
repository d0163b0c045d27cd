//! Replaces node ids by the scenario's names in texts for people.

use crate::event::NodeIx;
use hashbrown::HashMap;
use starling_protocol::NodeId;

/// Hexadecimal digits of a whole identity.
const IDENTITY_LEN: usize = 64;

/// The names of a run's nodes.
#[derive(Debug, Default)]
pub(crate) struct Names {
    names: Vec<String>,
    /// Nodes by the beginning of their identity, as nodes name each other. The map is never iterated: its order means
    /// nothing.
    by_short: HashMap<String, NodeIx>,
}

impl Names {
    pub(crate) fn new(names: Vec<String>) -> Self {
        Self { names, by_short: HashMap::new() }
    }

    /// Adds another identity of a node.
    pub(crate) fn add(&mut self, node: NodeIx, id: NodeId) {
        self.by_short.insert(id.short(), node);
    }

    /// `text` with names in place of identities, and of the checkers' numbers of nodes (`node 3`).
    pub(crate) fn reported(&self, text: &str) -> String {
        let name = |ix: NodeIx| self.names.get(ix.0 as usize).map(String::as_str);
        let mut out = String::with_capacity(text.len());
        let mut rest = text;
        while !rest.is_empty() {
            let len = rest.find(|c: char| !c.is_ascii_alphanumeric()).unwrap_or(rest.len());
            let (word, after) = rest.split_at(len);
            // Some texts have the whole identity.
            let short = if word.len() == IDENTITY_LEN { &word[..8] } else { word };
            if let Some(named) = self.by_short.get(short).and_then(|ix| name(*ix)) {
                out.push_str(named);
            } else if let Some((number, after)) = after
                .strip_prefix(' ')
                .filter(|_| word == "node")
                .map(|after| after.split_at(after.find(|c: char| !c.is_ascii_digit()).unwrap_or(after.len())))
                && let Some(named) = number.parse().ok().and_then(|ix| name(NodeIx(ix)))
            {
                out.push_str(named);
                rest = after;
                continue;
            } else {
                out.push_str(word);
            }
            // The text between two words.
            let between = after.find(|c: char| c.is_ascii_alphanumeric()).unwrap_or(after.len());
            out.push_str(&after[..between]);
            rest = &after[between..];
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::key::SimKey;

    #[test]
    fn nodes_are_called_as_the_scenario_calls_them() {
        let mut names = Names::new(vec!["server-1".into(), "größer-2".into()]);
        let (first, second) = (SimKey::named("server-1").0, SimKey::named("größer-2").0);
        names.add(NodeIx(0), first);
        names.add(NodeIx(1), second);
        for (message, reported) in [
            (
                format!("placing new weights: {} does not take them", first.short()),
                "placing new weights: server-1 does not take them",
            ),
            (format!("({}), {}", second.short(), first.short()), "(größer-2), server-1"),
            (format!("{second} gave no answer within 5s"), "größer-2 gave no answer within 5s"),
            ("node 1 and node 0: »4 of 5«".into(), "größer-2 and server-1: »4 of 5«"),
            ("node 7, a node, rollout 0123abcd".into(), "node 7, a node, rollout 0123abcd"),
        ] {
            assert_eq!(names.reported(&message), reported);
        }
    }
}
