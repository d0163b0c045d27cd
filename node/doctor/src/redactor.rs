//! Blots out what strangers must not read: everything that looks like an address, a key or a path, and known names.
//!
//! Only sentences of Starling come here. What agents, tasks and other programs say is left out of bug reports as a whole.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// Words of this length with a digit are taken for keys.
const KEY_LEN_MIN: usize = 16;
/// Names with a dot that are no hosts.
const FILES: [&str; 6] = ["identity.key", "admin.token", "mesh.json", "node.json", "listen.json", "config.json"];

#[derive(Clone, Debug, Default)]
pub(super) struct Redactor {
    /// Names of users, hosts, models and jobs, the longest first.
    names: Vec<String>,
}

impl Redactor {
    /// Blots out `names`, too, wherever they stand as words.
    pub(super) fn new(names: impl IntoIterator<Item = String>) -> Self {
        let names: BTreeSet<String> = names.into_iter().filter(|name| !name.trim().is_empty()).collect();
        let mut names: Vec<String> = names.into_iter().collect();
        names.sort_by_key(|name| std::cmp::Reverse(name.len()));
        Self { names }
    }

    /// `text` without secrets.
    pub(super) fn text(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for name in &self.names {
            text = without_word(&text, name);
        }
        let is_between = |c: char| c.is_whitespace() || "\"'`()<>{}|,;=".contains(c);
        let (mut out, mut rest) = (String::with_capacity(text.len()), text.as_str());
        while let Some(at) = rest.find(is_between) {
            let (word, after) = rest.split_at(at);
            out.push_str(&shown(word));
            let len = after.chars().next().map_or(0, char::len_utf8);
            out.push_str(&after[..len]);
            rest = &after[len..];
        }
        out.push_str(&shown(rest));
        out
    }
}

/// `text` with each `name` that stands as a word of its own replaced.
fn without_word(text: &str, name: &str) -> String {
    let is_part = |c: Option<char>| c.is_some_and(|c| c.is_alphanumeric() || c == '_');
    let (mut out, mut rest) = (String::with_capacity(text.len()), text);
    while let Some(at) = rest.find(name) {
        let (before, after) = (&rest[..at], &rest[at + name.len()..]);
        let is_inside = is_part(before.chars().next_back()) || is_part(after.chars().next());
        out.push_str(before);
        out.push_str(if is_inside { name } else { "[name]" });
        rest = after;
    }
    out + rest
}

/// A word, or what it was.
fn shown(word: &str) -> String {
    let bare = word.trim_end_matches(['.', ':', '!', '?']);
    let end = &word[bare.len()..];
    let is_rate = bare.strip_suffix("/s").is_some_and(|unit| unit.chars().all(char::is_alphabetic));
    let label = if bare.is_empty() || is_rate || FILES.contains(&bare) || bare.starts_with("[name]") {
        None
    } else if is_address(bare) {
        Some("[address]")
    } else if bare.contains(['/', '\\']) && bare.len() > 1 {
        Some("[path]")
    } else if bare.len() >= KEY_LEN_MIN && bare.contains(|c: char| c.is_ascii_digit()) {
        Some("[key]")
    } else {
        None
    };
    label.map_or_else(|| word.to_owned(), |label| format!("{label}{end}"))
}

fn is_address(word: &str) -> bool {
    let is_ip = word.parse::<IpAddr>().is_ok() || word.parse::<SocketAddr>().is_ok();
    // IPv6 with a device or in brackets, and MAC addresses.
    let has_colons = word.matches(':').count() > 1;
    let marks = ["/ip4/", "/ip6/", "/dns", "/p2p/", "://", "@"];
    is_ip || has_colons || marks.iter().any(|mark| word.contains(mark)) || is_host(word)
}

/// `home.example.org`, with or without a port. Versions such as `0.1.0` have digits alone.
fn is_host(word: &str) -> bool {
    let host = word.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(word, |(host, _)| host);
    let labels: Vec<&str> = host.split('.').collect();
    let is_label =
        |label: &&str| !label.is_empty() && label.chars().all(|c| c.is_alphanumeric() || c == '-' || c == '_');
    labels.len() > 1
        && labels.iter().all(is_label)
        && labels.last().is_some_and(|last| last.contains(char::is_alphabetic))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_keys_paths_and_names_are_gone_and_the_rest_stays() {
        let redactor = Redactor::new(["ada", "ada-laptop", "my-model", ""].map(str::to_owned));
        for (text, shown) in [
            ("cannot listen on 10.0.0.7:4001: in use", "cannot listen on [address]: in use"),
            ("at /ip4/1.2.3.4/udp/1/quic-v1, [::1]:80 or fe80::1%eth0.", "at [address], [address] or [address]."),
            ("home.example.org, home.example.org:1 and me@example.org", "[address], [address] and [address]"),
            ("http://10.0.0.1/v1?key=abc", "[address]=abc"),
            ("st-0a1b2c3d4e5f60718293 starling1mzxw6ytboi23", "[key] [key]"),
            ("`chmod 600 /home/ada/.starling/identity.key`", "`chmod 600 [path]`"),
            (
                "training my-model on ada-laptop of ada, not of canada",
                "training [name] on [name] of [name], not of canada",
            ),
            ("release 0.10.0 takes 2.5 s, 12 GiB: 3f9a01c2", "release 0.10.0 takes 2.5 s, 12 GiB: 3f9a01c2"),
            ("größer als 1/2?", "größer als [path]?"),
            ("23 GiB at 12 GB/s", "23 GiB at 12 GB/s"),
        ] {
            assert_eq!(redactor.text(text), shown);
        }
    }
}
