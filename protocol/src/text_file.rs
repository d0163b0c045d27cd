//! Text files as people's programs save them: with a byte order mark, in UTF-16, with the line ends of any system.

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
    if let Some(&(_, what, fix)) = FORMATS.iter().find(|(start, ..)| bytes.starts_with(start)) {
        return Err(NotText::Format { what, fix });
    }
    let text = match bytes[..] {
        [0xff, 0xfe, ref rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, ref rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        // UTF-16 without a mark: no other text begins with a character beside a zero byte.
        [b'\t'..=b'~', 0, ..] => utf16(&bytes, u16::from_le_bytes)?,
        [0, b'\t'..=b'~', ..] => utf16(&bytes, u16::from_be_bytes)?,
        _ => utf8(bytes)?,
    };
    let text = if text.contains('\r') { text.replace("\r\n", "\n").replace('\r', "\n") } else { text };
    // Files that were joined into one have a mark each.
    Ok(if text.contains("\n\u{feff}") { text.replace("\n\u{feff}", "\n") } else { text })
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

fn utf8(bytes: Vec<u8>) -> Result<String, NotText> {
    let mut text = String::from_utf8(bytes).map_err(|e| {
        let (at, bytes) = (e.utf8_error().valid_up_to(), e.as_bytes());
        let line = bytes[..at].split(|b| *b == b'\n').count();
        match e.utf8_error().error_len() {
            None => NotText::Cut { line },
            Some(_) => NotText::Encoding { line, byte: bytes[at] },
        }
    })?;
    if text.starts_with('\u{feff}') {
        text.drain(..'\u{feff}'.len_utf8());
    }
    Ok(text)
}

fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, NotText> {
    let (pairs, rest) = bytes.as_chunks::<2>();
    let mut text = String::with_capacity(bytes.len());
    for c in char::decode_utf16(pairs.iter().map(|pair| unit(*pair))) {
        match c {
            Ok(c) => text.push(c),
            Err(_half) => return Err(NotText::Cut { line: text.split('\n').count() }),
        }
    }
    if rest.is_empty() { Ok(text) } else { Err(NotText::Cut { line: text.split('\n').count() }) }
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
            ("UTF-16 LE without a mark", utf16_of(&windows, u16::to_le_bytes)),
            ("UTF-16 BE without a mark", utf16_of(&windows, u16::to_be_bytes)),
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
