//! A text file of any size, decoded a block at a time.

use starling_protocol::text_file::Decoder;
use std::io::{self, Read};

/// Bytes that are decoded at a time.
const BLOCK_LEN_BYTES: usize = 1 << 20;

/// The part of a text that was decoded and not consumed yet, and the way to more.
pub(super) struct Text<'a> {
    source: Box<dyn Read + 'a>,
    block_len: usize,
    /// `None` after the last block.
    decoder: Option<Decoder>,
    decoded: String,
    /// Bytes of `decoded` that are consumed.
    consumed: usize,
    /// The line of the first byte that is not consumed, from 1, and the bytes before it in that line.
    line: usize,
    column: usize,
}

impl<'a> Text<'a> {
    pub(super) fn new(source: impl Read + 'a) -> Self {
        Self::in_blocks(source, BLOCK_LEN_BYTES)
    }

    pub(super) fn in_blocks(source: impl Read + 'a, block_len: usize) -> Self {
        let (source, decoder) = (Box::new(source), Some(Decoder::default()));
        Self { source, block_len, decoder, decoded: String::new(), consumed: 0, line: 1, column: 0 }
    }

    /// The text that is at hand.
    pub(super) fn rest(&self) -> &str {
        &self.decoded[self.consumed..]
    }

    /// The line on which [`Self::rest`] begins, and the bytes before it there.
    pub(super) fn position(&self) -> (usize, usize) {
        (self.line, self.column)
    }

    pub(super) fn consume(&mut self, len: usize) {
        self.column += len;
        for at in memchr::memchr_iter(b'\n', &self.decoded.as_bytes()[self.consumed..][..len]) {
            (self.line, self.column) = (self.line + 1, len - at - 1);
        }
        self.consumed += len;
    }

    /// Adds a block to [`Self::rest`]; `false` at the end of the file.
    pub(super) fn read_more(&mut self) -> anyhow::Result<bool> {
        let Some(mut decoder) = self.decoder.take() else { return Ok(false) };
        let mut bytes = Vec::with_capacity(self.block_len);
        let is_last = self.source.by_ref().take(self.block_len as u64).read_to_end(&mut bytes)? < self.block_len;
        let block = decoder.decode(&bytes, is_last)?;
        self.decoder = (!is_last).then_some(decoder);
        self.decoded.drain(..std::mem::take(&mut self.consumed));
        self.decoded.push_str(&block);
        Ok(true)
    }

    /// Reads until [`Self::rest`] has `len` bytes; `false` if the file ends before.
    pub(super) fn fill(&mut self, len: usize) -> anyhow::Result<bool> {
        while self.rest().len() < len {
            if !self.read_more()? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The next character that is no white space, with its offset in [`Self::rest`].
    pub(super) fn peek_visible(&mut self) -> anyhow::Result<Option<(usize, char)>> {
        let mut from = 0;
        loop {
            if let Some((at, c)) = self.rest()[from..].char_indices().find(|(_, c)| !c.is_whitespace()) {
                return Ok(Some((from + at, c)));
            }
            from = self.rest().len();
            if !self.read_more()? {
                return Ok(None);
            }
        }
    }

    /// Consumes white space, and returns the character behind it.
    pub(super) fn skip_space(&mut self) -> anyhow::Result<Option<char>> {
        let next = self.peek_visible()?;
        self.consume(next.map_or(self.rest().len(), |(at, _)| at));
        Ok(next.map(|(_, c)| c))
    }

    /// The line from `start` in [`Self::rest`] on, without its end; `None` if it has more than `len_max` bytes.
    pub(super) fn line_from(&mut self, start: usize, len_max: usize) -> anyhow::Result<Option<&str>> {
        let mut end = start;
        loop {
            let found = memchr::memchr(b'\n', &self.rest().as_bytes()[end..]);
            end = found.map_or(self.rest().len(), |at| end + at);
            if end - start > len_max {
                return Ok(None);
            }
            if found.is_some() || !self.read_more()? {
                return Ok(Some(&self.rest()[start..end]));
            }
        }
    }

    /// The bytes that are not consumed, for a reader that counts lines by itself.
    pub(super) fn into_bytes(self) -> impl Read + 'a {
        TextBytes { at: self.consumed, text: self }
    }
}

struct TextBytes<'a> {
    text: Text<'a>,
    /// Bytes of the decoded text that were read, which may end within a character.
    at: usize,
}

impl Read for TextBytes<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.at == self.text.decoded.len() {
            self.text.consumed = std::mem::take(&mut self.at);
            if !self.text.read_more().map_err(io::Error::other)? {
                self.at = self.text.decoded.len();
                return Ok(0);
            }
        }
        let len = (&self.text.decoded.as_bytes()[self.at..]).read(buffer)?;
        self.at += len;
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_protocol::text_file;

    #[test]
    fn blocks_of_any_length_decode_as_the_whole_file_does() {
        let text = "\u{feff}id;Frage\r\na;\"größer 🦆\"\r\n\u{feff}BZh\u{feff}x\rPAR1\n\nü🦆🦆 end\r\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| text.encode_utf16().flat_map(unit).collect::<Vec<u8>>();
        let latin = [text.replace("x\r", "x").as_bytes(), b"gr\xfc\xdfe\n"].concat();
        for bytes in [text.into(), utf16(u16::to_le_bytes), utf16(u16::to_be_bytes), latin] {
            let whole = text_file::read(bytes.clone()).map_err(|e| e.to_string());
            for block_len in 8..=bytes.len() {
                let mut read = String::new();
                let result = Text::in_blocks(&bytes[..], block_len).into_bytes().read_to_string(&mut read);
                assert_eq!(result.map(|_| read).map_err(|e| e.to_string()), whole, "blocks of {block_len}");
            }
        }
    }
}
