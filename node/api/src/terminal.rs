//! Abilities of the reader's terminal.

use starling_machine::terminal::{self, Width};
use std::io::{IsTerminal, Write};

/// Width if neither the terminal nor the environment tells one.
const USUAL_WIDTH: usize = 80;
/// Narrowest terminal for which text is laid out.
const LEAST_WIDTH: usize = 24;

/// Colours of texts, as SGR parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Colour {
    Soft,
    Curve,
    /// Text that deserves a look.
    Look,
    Alarm,
}

/// The abilities of an output stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Terminal {
    /// Columns; `None` for a file or another program, whose lines are not wrapped.
    pub width: Option<usize>,
    /// Whether the user wants colours.
    pub colours: bool,
    /// Whether a line may be overwritten.
    pub rewrites: bool,
}

impl Terminal {
    /// The abilities of standard output.
    pub fn of_stdout() -> Self {
        Self::of(std::io::stdout().is_terminal(), terminal::size_of(std::io::stdout()).unzip().0)
    }

    /// The abilities of standard error.
    pub fn of_stderr() -> Self {
        Self::of(std::io::stderr().is_terminal(), terminal::size_of(std::io::stderr()).unzip().0)
    }

    fn of(is_terminal: bool, width: Option<Width>) -> Self {
        if !is_terminal {
            return Self::default();
        }
        let is_set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let moves = std::env::var_os("TERM").is_none_or(|term| term != "dumb");
        let width = width.map_or(USUAL_WIDTH, |Width(columns)| columns.into()).max(LEAST_WIDTH);
        // https://no-color.org
        Self { width: Some(width), colours: moves && !is_set("NO_COLOR"), rewrites: moves }
    }

    /// `text` in a colour, if the user wants colours.
    pub fn paint(&self, colour: Colour, text: &str) -> String {
        let code = match colour {
            Colour::Soft => "2",
            Colour::Curve => "36",
            Colour::Look => "33",
            Colour::Alarm => "1;31",
        };
        if self.colours && !text.is_empty() { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }
}

/// Text of people and their programs without control characters: it cannot move the cursor, colour other text or turn
/// its direction.
pub fn plain(text: &str) -> String {
    let shown = |c: char| match c {
        '\n' => c,
        '\t' => ' ',
        c if c.is_control() || is_direction(c) => '\u{fffd}',
        c => c,
    };
    text.chars().map(shown).collect()
}

/// Whether a character changes the direction of the text behind it.
#[must_use]
pub fn is_direction(c: char) -> bool {
    matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{200e}' | '\u{200f}' | '\u{061c}')
}

/// A line of standard error that the next one overwrites.
#[derive(Debug, Default)]
pub struct Passing {
    stands: bool,
}

impl Passing {
    /// Shows `text` in place of the former line, cut to the terminal's width.
    pub fn show(&mut self, terminal: Terminal, text: &str) {
        let line = text.lines().next().unwrap_or_default();
        let cut: String = line.chars().take(terminal.width.unwrap_or(USUAL_WIDTH) - 1).collect();
        let mut out = std::io::stderr();
        // If standard error is closed, nobody can be told.
        let _ = write!(out, "\r\x1b[K{}", terminal.paint(Colour::Soft, &cut)).and_then(|()| out.flush());
        self.stands = true;
    }

    /// Clears the line for other output.
    pub fn clear(&mut self) {
        if std::mem::take(&mut self.stands) {
            let mut out = std::io::stderr();
            let _ = write!(out, "\r\x1b[K").and_then(|()| out.flush());
        }
    }
}

impl Drop for Passing {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_do_not_speak_to_the_terminal() {
        assert_eq!(plain("a\x1b[2J\r\tb\nc\u{202e}"), "a\u{fffd}[2J\u{fffd} b\nc\u{fffd}");
    }

    #[test]
    fn colours_are_for_who_wants_them() {
        let wanted = Terminal { width: Some(80), colours: true, rewrites: true };
        assert_eq!(wanted.paint(Colour::Alarm, "x"), "\x1b[1;31mx\x1b[0m");
        assert_eq!(Terminal::default().paint(Colour::Alarm, "x"), "x");
    }
}
