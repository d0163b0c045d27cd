//! Redaction of the values that an agent gets from its client: they must not leave that machine.
//!
//! Output and errors lose every value that may be a secret. Prompts lose only those that surely are, because a changed
//! prompt changes what the model learns, and a variable may as well hold a part of the task.

use memchr::memmem;
use std::collections::BTreeMap;
use std::ops::Range;

/// The beginning of every episode's key, which hexadecimal digits follow.
pub const EPISODE_KEY_PREFIX: &str = "sk-starling-";
/// The name under which an episode's key is redacted.
pub const EPISODE_KEY_NAME: &str = "key";

/// A variable is a secret if a part of its name ends in one of these.
const SECRET_NAMES: [&str; 9] =
    ["KEY", "TOKEN", "SECRET", "PASSWORD", "PASSWD", "PASS", "CREDENTIALS", "AUTH", "COOKIE"];
const PLACEHOLDERS: [&str; 5] = ["true", "false", "none", "null", "empty"];
/// Shorter secrets would match ordinary text, and so would other values below [`VALUE_LEN_MIN`].
const SECRET_LEN_MIN: usize = 4;
const VALUE_LEN_MIN: usize = 8;
/// A piece of this length is recognized in output, where the agent or a library may have cut a secret off.
const PIECE_LEN: usize = 12;
/// So many letters and digits in a row are neither a word nor a name.
const RANDOM_LEN_MIN: usize = 16;

/// A range of a text, with the name of the value that it has.
type Match<'a> = (Range<usize>, &'a str);

/// The values to redact, each of which is replaced by its name in brackets. It always knows episodes' keys.
#[derive(Clone, Default)]
pub struct Secrets {
    /// Every spelling of every value, with the value's name and whether prompts lose it too.
    spellings: BTreeMap<String, (String, bool)>,
    pieces: BTreeMap<[u8; PIECE_LEN], String>,
}

impl std::fmt::Debug for Secrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secrets")
    }
}

impl Secrets {
    /// Adds an environment variable, unless its value is harmless: short, or a number.
    pub fn add_variable(&mut self, name: &str, value: &str) {
        let upper = name.to_ascii_uppercase();
        if upper.split('_').any(|part| SECRET_NAMES.iter().any(|end| part.ends_with(end))) {
            self.add_secret(name, value);
        } else if value.trim().len() >= VALUE_LEN_MIN && value.parse::<f64>().is_err() {
            self.add(name, value.trim(), false);
            self.add_parts(name, value);
        }
    }

    /// Adds a value that is known to be a secret, or to contain some, as a file of JSON does.
    pub fn add_secret(&mut self, name: &str, value: &str) {
        self.add_password(name, value.trim());
        self.add_parts(name, value);
        for word in words(value).filter(|word| word.len() >= VALUE_LEN_MIN && has_letters_and_digits(word)) {
            self.add(name, word, false);
        }
        // Lines such as `PASSWORD=…` or `"password": "…"`.
        for (field, value) in value.lines().filter_map(|line| line.split_once(['=', ':'])) {
            let field = field.trim().trim_matches('"').to_ascii_uppercase();
            if SECRET_NAMES.iter().any(|end| field.ends_with(end)) {
                self.add_password(name, value.trim().trim_matches(['"', '\'', ',']));
            }
        }
    }

    fn add_password(&mut self, name: &str, value: &str) {
        if value.len() >= SECRET_LEN_MIN && !PLACEHOLDERS.iter().any(|word| word.eq_ignore_ascii_case(value)) {
            // A password such as `postgres` is a word that a task may use.
            let is_no_word = value.len() >= VALUE_LEN_MIN && has_letters_and_digits(value);
            self.add(name, value, is_no_word || value.len() >= RANDOM_LEN_MIN);
        }
    }

    /// Adds the parts that a program may use without the rest: tokens, and the passwords of URLs.
    fn add_parts(&mut self, name: &str, value: &str) {
        words(value).filter(|word| is_random(word)).for_each(|word| self.add(name, word, true));
        for after_scheme in value.split("://").skip(1) {
            let authority = after_scheme.split(['/', ' ', '\n']).next().unwrap_or_default();
            if let Some((_, password)) = authority.rsplit_once('@').and_then(|(user, _)| user.split_once(':')) {
                self.add_password(name, password);
            }
        }
    }

    fn add(&mut self, name: &str, value: &str, is_sure: bool) {
        let json = serde_json::Value::from(value).to_string();
        let escaped = &json[1..json.len() - 1];
        for spelling in [value, escaped, &escaped.replace('/', "\\/"), &value.replace(' ', "+")] {
            self.spellings.entry(spelling.to_owned()).or_insert_with(|| (name.to_owned(), false)).1 |= is_sure;
        }
        if is_sure && words(value).count() == 1 {
            let pieces = value.as_bytes().windows(PIECE_LEN).filter_map(|piece| piece.try_into().ok());
            self.pieces.extend(pieces.map(|piece| (piece, name.to_owned())));
        }
    }

    /// An agent's output or error, redacted.
    #[must_use]
    pub fn redact(&self, text: &str) -> String {
        self.redact_part(text.as_bytes(), 0..text.len())
    }

    /// This `part` of an agent's output, redacted. A value that the cut divides is still recognized.
    #[must_use]
    pub fn redact_part(&self, text: &[u8], part: Range<usize>) -> String {
        String::from_utf8_lossy(&replaced(text, part, self.find(text, false))).into_owned()
    }

    /// The body of a request to a model, redacted; `None` if it has no secret.
    #[must_use]
    pub fn redact_request(&self, body: &[u8]) -> Option<Vec<u8>> {
        let found = self.find(body, true);
        (!found.is_empty()).then(|| replaced(body, 0..body.len(), found))
    }

    fn find(&self, text: &[u8], is_prompt: bool) -> Vec<Match<'_>> {
        let mut found = self.find_plain(text, is_prompt);
        if !self.spellings.is_empty() && text.contains(&b'%') {
            // Libraries differ in which characters of a URL they encode, so the text is decoded instead.
            let (decoded, starts) = percent_decoded(text);
            let encoded = self.find_plain(&decoded, is_prompt).into_iter();
            found.extend(encoded.map(|(range, name)| (starts[range.start]..starts[range.end], name)));
        }
        found
    }

    fn find_plain(&self, text: &[u8], is_prompt: bool) -> Vec<Match<'_>> {
        let mut found = Vec::new();
        for at in memmem::find_iter(text, EPISODE_KEY_PREFIX) {
            let digits_at = at + EPISODE_KEY_PREFIX.len();
            let digits = text[digits_at..].iter().take_while(|byte| byte.is_ascii_hexdigit()).count();
            found.extend((digits >= VALUE_LEN_MIN).then_some((at..digits_at + digits, EPISODE_KEY_NAME)));
        }
        for (spelling, (name, _)) in self.spellings.iter().filter(|(_, (_, is_sure))| *is_sure || !is_prompt) {
            found.extend(memmem::find_iter(text, spelling).map(|at| (at..at + spelling.len(), name.as_str())));
        }
        if !is_prompt && !self.pieces.is_empty() {
            let pieces = text.windows(PIECE_LEN).enumerate();
            found.extend(pieces.filter_map(|(at, piece)| Some((at..at + PIECE_LEN, self.pieces.get(piece)?.as_str()))));
        }
        found
    }
}

fn words(value: &str) -> impl Iterator<Item = &str> {
    value.split(|c: char| c.is_whitespace() || "\"'\\:,;@&?=".contains(c)).filter(|word| !word.is_empty())
}

fn has_letters_and_digits(text: &str) -> bool {
    text.contains(char::is_alphabetic) && text.contains(char::is_numeric)
}

fn is_random(word: &str) -> bool {
    let mut runs = word.split(|c: char| !c.is_ascii_alphanumeric());
    runs.any(|run| run.len() >= RANDOM_LEN_MIN && has_letters_and_digits(run))
}

/// The text with each `%XX` as one byte, and for each of its bytes and its end the place in `text`.
fn percent_decoded(text: &[u8]) -> (Vec<u8>, Vec<usize>) {
    let digit = |at: usize| u8::try_from(char::from(*text.get(at)?).to_digit(16)?).ok();
    let (mut decoded, mut starts) = (Vec::new(), Vec::new());
    let mut at = 0;
    while let Some(&byte) = text.get(at) {
        let encoded = digit(at + 1).zip(digit(at + 2)).filter(|_| byte == b'%');
        decoded.push(encoded.map_or(byte, |(high, low)| high << 4 | low));
        starts.push(at);
        at += if encoded.is_some() { 3 } else { 1 };
    }
    starts.push(at);
    (decoded, starts)
}

/// The `part` of `text`, in which ranges that overlap are replaced together.
fn replaced(text: &[u8], part: Range<usize>, mut found: Vec<Match<'_>>) -> Vec<u8> {
    found.retain(|(range, _)| range.end > part.start && range.start < part.end);
    found.sort_by_key(|(range, _)| (range.start, std::cmp::Reverse(range.end)));
    let mut out = Vec::new();
    let mut copied_to = part.start;
    for (number, (range, name)) in found.into_iter().enumerate() {
        if number == 0 || range.start >= copied_to {
            out.extend(&text[copied_to..range.start.max(copied_to)]);
            out.extend(format!("[{name}]").bytes());
        }
        copied_to = copied_to.max(range.end.min(part.end));
    }
    out.extend(&text[copied_to..part.end]);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "tvly-8fJ2kQ9xLm4Zp7Rw1Vb6";

    fn secrets() -> Secrets {
        let mut secrets = Secrets::default();
        for (name, value) in [
            ("SEARCH_API_KEY", TOKEN),
            ("DB_PASSWORD", "pä ss/w+rd&\"1"),
            ("PGPASSWORD", "postgres"),
            ("DATABASE", "mysql://app:hunter2hunter@db.example/shop"),
            ("GREETING", "Good morning"),
            ("DEBUG", "1"),
            ("MAX_TOKENS", "4096"),
            ("USE_AUTH", "false"),
            ("MODE", "fast"),
        ] {
            secrets.add_variable(name, value);
        }
        secrets.add_secret(
            "account",
            "{\n\"type\": \"service\",\n\"id\": \"a81Kd02mZq77Xw4e\",\n\"password\": \"swordfish\"\n}\n",
        );
        secrets
    }

    #[test]
    fn output_loses_every_spelling_and_part_of_a_value() {
        for (text, redacted) in [
            (format!("GET /?key={TOKEN}&q=1 {TOKEN}"), "GET /?key=[SEARCH_API_KEY]&q=1 [SEARCH_API_KEY]"),
            (format!("{}... ...{}", &TOKEN[..14], &TOKEN[9..]), "[SEARCH_API_KEY]... ...[SEARCH_API_KEY]"),
            ("?p=p%C3%A4+ss%2Fw%2Brd%26%221 100%".into(), "?p=[DB_PASSWORD] 100%"),
            ("?p=p%c3%a4%20ss/w%2brd%26%221".into(), "?p=[DB_PASSWORD]"),
            (r#"{"p": "pä ss\/w+rd&\"1"}"#.into(), r#"{"p": "[DB_PASSWORD]"}"#),
            ("denied for app with hunter2hunter".into(), "denied for app with [DATABASE]"),
            ("postgres, Good morning".into(), "[PGPASSWORD], [GREETING]"),
            (
                "{'id': 'a81Kd02mZq77Xw4e', 'password': 'swordfish'}".into(),
                "{'id': '[account]', 'password': '[account]'}",
            ),
            (format!("Bearer sk-starling-{}/critic", "0f".repeat(32)), "Bearer [key]/critic"),
        ] {
            assert_eq!(secrets().redact(&text), redacted);
        }
    }

    #[test]
    fn harmless_values_stay() {
        let text = "{ step 1 of 4096 is fast: false } in /opt/agent/lib/starling.py, a service at db.example";
        assert_eq!(secrets().redact(text), text);
    }

    #[test]
    fn a_cut_leaves_no_part_of_a_value() {
        let text = "<Good morning>";
        for cut in 2..text.len() - 1 {
            assert_eq!(secrets().redact_part(text.as_bytes(), cut..text.len()), "[GREETING]>");
            assert_eq!(secrets().redact_part(text.as_bytes(), 0..cut), "<[GREETING]");
        }
    }

    #[test]
    fn a_prompt_loses_only_what_is_surely_a_secret() {
        assert_eq!(secrets().redact_request(b"Good morning, start postgres with MODE=fast"), None);
        let body = serde_json::json!({ "content": format!("403 for ?key={TOKEN}, pä ss/w+rd&\"1, hunter2hunter") });
        let redacted = secrets().redact_request(body.to_string().as_bytes()).unwrap();
        assert_eq!(redacted, br#"{"content":"403 for ?key=[SEARCH_API_KEY], [DB_PASSWORD], [DATABASE]"}"#);
    }
}
