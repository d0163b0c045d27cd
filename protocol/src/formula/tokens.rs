//! The text of one line, cut into numbers, names, quoted texts and symbols.

/// Longer symbols come first.
const SYMBOLS: [&str; 14] = ["**", "<=", ">=", "==", "!=", "<", ">", "+", "-", "*", "/", "(", ")", ","];

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum TokenKind {
    Number(f64),
    Name,
    /// Its text includes the quotes.
    Quoted,
    Symbol,
    /// A character or a number that means nothing.
    Invalid,
    End,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Token<'a> {
    pub(super) kind: TokenKind,
    pub(super) text: &'a str,
    /// In characters, from 1.
    pub(super) column: usize,
}

impl Token<'_> {
    /// The token and its place, for an error.
    pub(super) fn describe(&self) -> String {
        if self.kind == TokenKind::End {
            return "the end of the line".to_owned();
        }
        let shown: String = self.text.chars().take(super::NAME_LEN_BYTES_MAX).collect();
        format!("`{}` at column {}", shown.escape_debug(), self.column)
    }
}

pub(super) fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || character == '_'
}

/// The last token is [`TokenKind::End`].
pub(super) fn split(line: &str) -> Vec<Token<'_>> {
    let mut tokens = Vec::new();
    let mut rest = line;
    let mut column = 1;
    while let Some(first) = rest.chars().next() {
        let (kind, len) = first_token(rest, first);
        let (text, behind) = rest.split_at(len);
        if !first.is_whitespace() {
            tokens.push(Token { kind, text, column });
        }
        column += text.chars().count();
        rest = behind;
    }
    tokens.push(Token { kind: TokenKind::End, text: "", column });
    tokens
}

/// The kind and the length in bytes of the token with which `text` begins.
fn first_token(text: &str, first: char) -> (TokenKind, usize) {
    if first.is_ascii_digit() || first == '.' {
        let mut before = first;
        let is_behind_number = |character: char| {
            let is_exponent_sign = matches!(character, '+' | '-') && matches!(before, 'e' | 'E');
            before = character;
            !(is_name_character(character) || character == '.' || is_exponent_sign)
        };
        let len = text.find(is_behind_number).unwrap_or(text.len());
        return (text[..len].parse().map_or(TokenKind::Invalid, TokenKind::Number), len);
    }
    if is_name_character(first) {
        return (TokenKind::Name, text.find(|character| !is_name_character(character)).unwrap_or(text.len()));
    }
    if matches!(first, '"' | '\'')
        && let Some(len) = text[1..].find(first)
    {
        return (TokenKind::Quoted, len + 2);
    }
    match SYMBOLS.iter().find(|symbol| text.starts_with(**symbol)) {
        Some(symbol) => (TokenKind::Symbol, symbol.len()),
        None => (TokenKind::Invalid, first.len_utf8()),
    }
}
