//! Splits a command that is given as one text.

use starling_machine::Os;

/// Program and arguments of a command, split as by a shell: quotes and backslashes hold words with blanks together.
/// Nothing is expanded, and `#` begins no comment.
///
/// A word without blanks needs no quotes: unless they enclose the whole word, or all that follows its first `=`, they
/// belong to the word, as in `--sampling {"top_p":1}`. So do quotes that never end. On Windows a backslash is an
/// ordinary character.
#[must_use]
pub fn command_words(text: &str) -> Vec<String> {
    words_on(Os::CURRENT, text)
}

pub(crate) fn words_on(os: Os, text: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let (piece, after) = rest.split_at(rest.find(char::is_whitespace).unwrap_or(rest.len()));
        let Some((word, len)) = quoted_word(os, rest) else {
            words.extend(rest.split_whitespace().map(str::to_owned));
            break;
        };
        if len > piece.len() || is_enclosed(piece) {
            words.push(word);
            rest = rest[len..].trim_start();
        } else {
            words.push(piece.to_owned());
            rest = after.trim_start();
        }
    }
    words
}

/// The first word of `text` for a shell, and its length in `text`. `None` when a quote never ends.
fn quoted_word(os: Os, text: &str) -> Option<(String, usize)> {
    let (mut word, mut quote) = (String::new(), None);
    let mut characters = text.char_indices();
    while let Some((at, c)) = characters.next() {
        match (quote, c) {
            (None, c) if c.is_whitespace() => return Some((word, at)),
            (None, '\'' | '"') => quote = Some(c),
            (Some(open), c) if c == open => quote = None,
            (_, '\\') if os == Os::Windows => word.push(c),
            (None, '\\') => word.push(characters.next()?.1),
            (Some('"'), '\\') => {
                let (_, escaped) = characters.next()?;
                if !matches!(escaped, '"' | '\\' | '$' | '`') {
                    word.push('\\');
                }
                word.push(escaped);
            }
            (_, c) => word.push(c),
        }
    }
    quote.is_none().then_some((word, text.len()))
}

fn is_enclosed(piece: &str) -> bool {
    let within = |text: &str| text.len() > 1 && ['\'', '"'].iter().any(|q| text.starts_with(*q) && text.ends_with(*q));
    within(piece) || piece.split_once('=').is_some_and(|(_, value)| within(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_and_backslashes_hold_words_with_blanks_together() {
        for (text, words) in [
            ("python3 '/home/me/My Agents/agent.py'", &["python3", "/home/me/My Agents/agent.py"][..]),
            (
                "python3 \"/home/me/My Agents/agent.py\" --worker",
                &["python3", "/home/me/My Agents/agent.py", "--worker"],
            ),
            (r"python3 /home/me/My\ Agents/agent.py", &["python3", "/home/me/My Agents/agent.py"]),
            ("sh -c 'exec ./agent \"$1\"' x", &["sh", "-c", "exec ./agent \"$1\"", "x"]),
            (r#"a "say \"hi\" to\day" ''"#, &["a", r#"say "hi" to\day"#, ""]),
            ("  a --name='b c'd  'e' --f=\"g\" ", &["a", "--name=b cd", "e", "--f=g"]),
        ] {
            assert_eq!(command_words(text), words, "{text}");
        }
    }

    #[test]
    fn windows_paths_keep_their_backslashes() {
        let text = r#""C:\Program Files\python.exe" "\\nas\my agents\a.py" D:\out\ "E:\a b\" -v"#;
        let words = [r"C:\Program Files\python.exe", r"\\nas\my agents\a.py", r"D:\out\", r"E:\a b\", "-v"];
        assert_eq!(words_on(Os::Windows, text), words);
    }

    #[test]
    fn words_without_blanks_stay_as_they_are() {
        for text in [
            "python3 agent.py --worker",
            "\ta\n b ",
            r#"a --sampling {"top_p":1,"stop":["x"]} --only \d+ C:\agents #7 it's"#,
            r"a 'b c \",
            "",
        ] {
            assert_eq!(command_words(text), text.split_whitespace().collect::<Vec<_>>(), "{text}");
        }
    }
}
