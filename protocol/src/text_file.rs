//! Text files as people's programs save them: with a byte order mark, in UTF-16, with the line ends of any system.

use encoding_rs::{DecoderResult, UTF_8};

/// First bytes, name and remedy of file formats that people take for text.
const FORMATS: [(&[u8], &str, &str); 15] = [
    (&[0x1f, 0x8b], "a file compressed by gzip", "unpack it with `gunzip`"),
    (&[0x28, 0xb5, 0x2f, 0xfd], "a file compressed by zstd", "unpack it with `unzstd`"),
    (&[0xfd, b'7', b'z', b'X', b'Z', 0], "a file compressed by xz", "unpack it with `unxz`"),
    (b"BZh", "a file compressed by bzip2", "unpack it with `bunzip2`"),
    (b"PK\x03\x04", "a spreadsheet or a zip archive", "save a spreadsheet as CSV, unpack an archive"),
    (&[0xd0, 0xcf, 0x11, 0xe0], "a file of an office program", "save a spreadsheet as CSV, a text as plain text"),
    (b"{\\rtf", "rich text", "save it as plain text"),
    (b"%PDF-", "a PDF", "save it as plain text"),
    (b"PAR1", "a Parquet file", "save it as text"),
    (b"ARROW1", "an Arrow file", "write it as Parquet"),
    // Arrow's stream format, in which datasets are saved and cached.
    (&[0xff; 4], "an Arrow file", "write it as Parquet"),
    (b"SQLite format 3\0", "an SQLite database", "export its table as CSV"),
    (b"version https://git-lfs.github.com/spec/", "a pointer of Git LFS", "fetch the file with `git lfs pull`"),
    (&[0xff, 0xfe, 0, 0], "UTF-32", "save it as UTF-8"),
    (&[0, 0, 0xfe, 0xff], "UTF-32", "save it as UTF-8"),
];

/// Why a file is no text, with a remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NotText {
    /// The file has the first bytes of another format.
    #[error("expected a text file, got {what}: {fix}")]
    Format {
        /// Name of that format.
        what: &'static str,
        /// The step that makes text of it.
        fix: &'static str,
    },
    /// A byte that is not valid UTF-8 at its place. Older Windows programs and spreadsheets write Latin-1 and its kin.
    #[error("line {line}: expected UTF-8, got the byte 0x{byte:02x}{}: save the file as UTF-8", latin(.byte))]
    Encoding {
        /// Number of the line, from 1.
        line: usize,
        /// The invalid byte.
        byte: u8,
    },
    /// The last character is incomplete, or half of a surrogate pair stands alone.
    #[error("line {line}: got a part of a character: the file is cut off or damaged")]
    Cut {
        /// Number of the line, from 1.
        line: usize,
    },
    /// No text has this character, but UTF-16 that is read as UTF-8 has many.
    #[error("line {line}: got a NUL character, as in UTF-16 without a byte order mark: save the file as UTF-8")]
    Nul {
        /// Number of the line, from 1.
        line: usize,
    },
}

/// The byte's meaning in Latin-1, where it is a letter or sign.
fn latin(byte: &u8) -> String {
    if *byte >= 0xa1 { format!(", which is {:?} in Latin-1", char::from(*byte)) } else { String::new() }
}

/// The text of a file: without a byte order mark, each line ended by `\n`.
///
/// # Errors
/// [`NotText`], with the format that the file has instead.
///
/// ```
/// use starling_protocol::text_file::read;
/// assert_eq!(read(b"\xff\xfea\0\r\0\n\0b\0".to_vec()).unwrap(), "a\nb");
/// ```
pub fn read(bytes: Vec<u8>) -> Result<String, NotText> {
    Decoder::default().decode(&bytes, true)
}

/// Decodes a file block by block, as [`read`] does a whole one.
pub struct Decoder {
    /// A byte order mark makes it one of UTF-16.
    decoder: encoding_rs::Decoder,
    /// The end of the previous block, where an invalid character may have begun. Empty before the first block.
    tail: Vec<u8>,
    previous: Option<char>,
    line: usize,
}

impl Default for Decoder {
    fn default() -> Self {
        Self { decoder: UTF_8.new_decoder(), tail: Vec::new(), previous: None, line: 1 }
    }
}

impl std::fmt::Debug for Decoder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Decoder").field("line", &self.line).finish_non_exhaustive()
    }
}

impl Decoder {
    /// The text of the next block. No call may follow the last block or an error.
    ///
    /// # Errors
    /// As [`read`].
    pub fn decode(&mut self, block: &[u8], is_last: bool) -> Result<String, NotText> {
        let format = FORMATS.iter().find(|(start, ..)| self.tail.is_empty() && block.starts_with(start));
        if let Some(&(_, what, fix)) = format {
            return Err(NotText::Format { what, fix });
        }
        let room = self.decoder.max_utf8_buffer_length_without_replacement(block.len());
        let mut text = String::with_capacity(room.unwrap_or_default());
        let (outcome, read) = self.decoder.decode_to_string_without_replacement(block, &mut text, is_last);
        let text = self.with_plain_line_ends(text);
        let nul = memchr::memchr(0, text.as_bytes());
        self.line += memchr::memchr_iter(b'\n', &text.as_bytes()[..nul.unwrap_or(text.len())]).count();
        self.tail = [&self.tail[self.tail.len().saturating_sub(3)..], &block[read.saturating_sub(8)..read]].concat();
        let line = self.line;
        match (nul, outcome) {
            (Some(_), _) => Err(NotText::Nul { line }),
            (None, DecoderResult::Malformed(len, after)) => {
                let byte = self.tail[self.tail.len().saturating_sub(usize::from(len + after))];
                let ends_early = is_last && read == block.len() && (0xc2..=0xf4).contains(&byte);
                let is_cut = ends_early || self.decoder.encoding() != UTF_8;
                Err(if is_cut { NotText::Cut { line } } else { NotText::Encoding { line, byte } })
            }
            (None, DecoderResult::InputEmpty | DecoderResult::OutputFull) => Ok(text),
        }
    }

    fn with_plain_line_ends(&mut self, mut text: String) -> String {
        // A line end may have begun in the previous block.
        let carried = self.previous.filter(|c| matches!(c, '\r' | '\n'));
        self.previous = text.chars().next_back().or(self.previous);
        carried.into_iter().for_each(|c| text.insert(0, c));
        // Files that were joined into one have a byte order mark each.
        for end in ["\r\n", "\r", "\n\u{feff}"] {
            if memchr::memmem::find(text.as_bytes(), end.as_bytes()).is_some() {
                text = text.replace(end, "\n");
            }
        }
        text.drain(..usize::from(carried.is_some()));
        text
    }
}

/// Names the character at `at`, where a parser stopped, if it only looks like the right one: web pages and word
/// processors put such characters in. Empty for all others, else it begins with a semicolon.
#[must_use]
pub fn lookalike(text: &str, at: usize) -> String {
    let Some(c) = text.get(at..).and_then(|rest| rest.chars().next()) else { return String::new() };
    let right = match c {
        '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => "nothing",
        '“' | '”' | '„' | '‟' | '«' | '»' | '＂' => "\"",
        '‘' | '’' | '‚' | '‛' => "'",
        '‐'..='―' | '−' => "-",
        '＝' => "=",
        c if !c.is_ascii() && c.is_whitespace() => "a plain space",
        _ => return String::new(),
    };
    format!("; there is the character U+{:04X}: write {right} instead", u32::from(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16_of(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn a_text_is_the_same_however_it_was_saved() {
        let text = "id;Frage\na;\"größer 🦆\"\n";
        let windows = text.replace('\n', "\r\n");
        let marked = format!("\u{feff}{windows}");
        for (how, bytes) in [
            ("as it is", text.into()),
            ("CRLF", windows.clone().into()),
            ("CR", text.replace('\n', "\r").into()),
            ("mark", marked.clone().into()),
            ("UTF-16 LE, as PowerShell has it", utf16_of(&marked, u16::to_le_bytes)),
            ("UTF-16 BE", utf16_of(&marked, u16::to_be_bytes)),
        ] {
            assert_eq!(read(bytes).as_deref(), Ok(text), "{how}");
        }
        assert_eq!(read(Vec::new()).as_deref(), Ok(""));
        assert_eq!(read("\u{feff}a\r\n\u{feff}b\u{feff}".into()).as_deref(), Ok("a\nb\u{feff}"), "two files in one");
    }

    #[test]
    fn a_character_that_looks_like_another_is_named() {
        assert_eq!(lookalike("a =\u{a0}1", 3), "; there is the character U+00A0: write a plain space instead");
        assert!(lookalike("a = “b”", 4).ends_with("U+201C: write \" instead"));
        for (text, at) in [("a = b", 4), ("a = ü", 4), ("a", 1), ("ü", 1)] {
            assert_eq!(lookalike(text, at), "", "{text}");
        }
    }

    #[test]
    fn what_is_no_text_is_called_by_its_name() {
        for (bytes, message) in [
            (&b"\x1f\x8b\x08\0\0"[..], "got a file compressed by gzip: unpack it with `gunzip`"),
            (b"PK\x03\x04\x14", "got a spreadsheet or a zip archive: save a spreadsheet as CSV"),
            (b"{\\rtf1\\ansi", "got rich text: save it as plain text"),
            (b"\xff\xff\xff\xff\x78\x02", "got an Arrow file: write it as Parquet"),
            (b"\xff\xfe\0\0a\0\0\0", "got UTF-32: save it as UTF-8"),
            (
                b"a\ngr\xfc\xdfe\n",
                "line 2: expected UTF-8, got the byte 0xfc, which is 'ü' in Latin-1: save the file as",
            ),
            (b"a\0\n\0", "line 1: got a NUL character"),
            (b"\x93a\x94", "line 1: expected UTF-8, got the byte 0x93: save"),
            (b"a\nb\xc3", "line 2: got a part of a character"),
            (b"\xff\xfea\0\n", "line 1: got a part of a character"),
            (b"\xff\xfea\0\n\0\x3d\xd8a\0", "line 2: got a part of a character"),
        ] {
            let error = read(bytes.to_vec()).unwrap_err().to_string();
            assert!(error.contains(message), "{bytes:?}: {error}");
        }
    }
}
