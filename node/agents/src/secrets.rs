//! Recognizes a node's secrets by their content, so that no bundle and no sandbox gets them under any name.

use regex::bytes::{Regex, RegexSet};
use std::borrow::Cow;
use std::fmt;
use std::sync::LazyLock;

/// A shorter value, such as the token `test`, also occurs in files that have nothing to do with it.
const DISTINCT_LEN_BYTES_MIN: usize = 12;
/// Patterns of the secrets that every node writes in the same form.
const FORMS: [(Secret, &str); 3] = [
    (Secret::NodeKey, r"(?-u)starling-identity-1\s+[0-9a-fA-F]{64}"),
    (Secret::AdminToken, r"(?-u)\bst-[0-9a-f]{48}\b"),
    // A ticket still works in upper case, and after a mail has wrapped and quoted it.
    (Secret::Ticket, r"(?i-u)starling1a(?:[\s>\x80-\xff]*[a-z2-7]){100}"),
];

/// What makes a file or a directory secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Secret {
    /// A node's private key, or a spare one.
    NodeKey,
    /// A node's admin token.
    AdminToken,
    /// A ticket.
    Ticket,
    /// A node's data directory.
    DataDirectory,
    /// A `.env` file.
    EnvFile,
    /// The secret that this node got through the named option.
    OfOption(&'static str),
}

impl fmt::Display for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NodeKey => f.write_str("it contains a node's private key"),
            Self::AdminToken => f.write_str("it contains a node's admin token"),
            Self::Ticket => f.write_str("it contains a ticket"),
            Self::DataDirectory => f.write_str("it is a node's data directory"),
            Self::EnvFile => f.write_str("it is a .env file"),
            Self::OfOption(option) => write!(f, "it contains the secret of this node's {option}"),
        }
    }
}

/// The secrets to look for. The default has those whose form gives them away: keys, admin tokens and tickets.
#[derive(Clone, Default)]
pub struct Secrets {
    values: Vec<(&'static str, Regex)>,
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.values.iter().map(|(option, _)| option)).finish()
    }
}

impl Secrets {
    /// Also looks for `value`, which the node got through `option`.
    pub fn add(&mut self, option: &'static str, value: &[u8]) {
        // The beginning identifies a long value, and a pattern's size is limited.
        let value: Vec<u8> = value.trim_ascii().iter().copied().filter(|byte| *byte != 0).take(512).collect();
        let escaped: String = value.iter().map(|byte| format!(r"\x{byte:02x}")).collect();
        let pattern = match value.len() {
            0 => return,
            1..DISTINCT_LEN_BYTES_MIN => format!(r"(?-u)\A\s*{escaped}\s*\z"),
            _ => format!("(?-u){escaped}"),
        };
        #[expect(clippy::expect_used, reason = "every byte is escaped")]
        self.values.push((option, Regex::new(&pattern).expect("a literal of bounded length")));
    }

    /// The first secret that occurs anywhere in `content`.
    #[must_use]
    pub fn find(&self, content: &[u8]) -> Option<Secret> {
        #[expect(clippy::expect_used, reason = "the patterns are constant")]
        static PATTERNS: LazyLock<RegexSet> =
            LazyLock::new(|| RegexSet::new(FORMS.map(|(_, pattern)| pattern)).expect("valid patterns"));
        // PowerShell's `>` writes UTF-16, which has a zero beside each of these characters.
        let text: Cow<'_, [u8]> = if content.contains(&0) {
            content.iter().copied().filter(|byte| *byte != 0).collect()
        } else {
            content.into()
        };
        let by_form = PATTERNS.matches(&text).iter().next().map(|index| FORMS[index].0);
        let by_value = || self.values.iter().find(|(_, value)| value.is_match(&text));
        by_form.or_else(|| by_value().map(|(option, _)| Secret::OfOption(option)))
    }
}

/// Whether a directory is a node's, given which of its files are secret and which entries it has. A copy of a key
/// alone does not make it one.
pub(crate) fn is_data_directory(is_secret: impl Fn(&str) -> bool, has: impl Fn(&str) -> bool) -> bool {
    ["store", "mesh.json", "service.json"].into_iter().any(has)
        && ["identity.key", "admin.token"].into_iter().any(is_secret)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn key() -> String {
        format!("starling-identity-1 {}\n", "0f".repeat(32))
    }

    pub(crate) fn ticket() -> String {
        format!("starling1a{}", "ieh3".repeat(60))
    }

    #[test]
    fn a_secret_is_found_wherever_and_however_it_was_saved() {
        let find = |text: &str| Secrets::default().find(text.as_bytes());
        assert_eq!(find(&key()), Some(Secret::NodeKey));
        assert_eq!(find(&format!("curl -H 'Authorization: Bearer st-{}'", "0f".repeat(24))), Some(Secret::AdminToken));
        let mailed = ticket().to_uppercase().replace("3I", "3\r\n> I");
        for text in [ticket(), format!("#!/bin/sh\nstarling join {} --role client\n", ticket()), mailed] {
            assert_eq!(find(&text), Some(Secret::Ticket), "{text}");
        }
        let utf16: Vec<u8> = format!("\u{feff}{}", ticket()).encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(Secrets::default().find(&utf16), Some(Secret::Ticket));
        let hash = format!("test-{}", "0f".repeat(24));
        for harmless in ["starling join starling1abc... --role client", "starling-identity-1 HEX", &hash, ""] {
            assert_eq!(find(harmless), None, "{harmless}");
        }
    }

    #[test]
    fn a_short_value_counts_only_as_a_whole_file() {
        let mut secrets = Secrets::default();
        secrets.add("--http-token", b"test");
        secrets.add("--service-key", b"a long key (v1.*)\n");
        secrets.add("--agent-secret", b"\n");
        assert_eq!(secrets.find(b"test\n"), Some(Secret::OfOption("--http-token")));
        assert_eq!(secrets.find(b"KEY='a long key (v1.*)'"), Some(Secret::OfOption("--service-key")));
        assert_eq!((secrets.find(b"def test(): pass"), secrets.find(b"")), (None, None));
        assert!(!format!("{secrets:?}").contains("74"), "{secrets:?}");
    }
}
