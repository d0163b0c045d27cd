//! Lines of a program's output, in bounded memory.

use starling_protocol::secrets::Secrets;
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};

/// Longest line that is kept: the limit of a task line, and far more than a result needs.
pub(crate) const LINE_LEN_BYTES_MAX: usize = 64 << 10;
/// Bytes that are kept of a longer line.
const HEAD_LEN_BYTES: usize = 4 << 10;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Line {
    /// The line without its end; bytes that are not UTF-8 are replaced. Several lines come together if none can be a
    /// JSON object: a program that writes millions of them costs its node next to nothing.
    Text(String),
    /// The line was too long, and only its start was kept.
    TooLong {
        /// Its length in bytes.
        len_bytes: usize,
        head: String,
    },
    /// The other side closed the stream, or reading failed, which for a pipe means the same.
    End,
}

/// Splits a stream into lines.
#[derive(Debug)]
pub(crate) struct LineReader<R> {
    inner: BufReader<R>,
    partial: Vec<u8>,
    /// Bytes of the current line that were dropped.
    dropped: usize,
    read_bytes: u64,
}

impl<R: AsyncRead + Unpin> LineReader<R> {
    pub(crate) fn new(inner: R) -> Self {
        Self { inner: BufReader::new(inner), partial: Vec::new(), dropped: 0, read_bytes: 0 }
    }

    /// Bytes read so far, the unfinished line included.
    pub(crate) fn read_bytes(&self) -> u64 {
        self.read_bytes
    }

    /// The next line. Cancel-safe: the bytes read of an unfinished line are kept for the next call.
    ///
    /// Returns at the latest after `LINE_LEN_BYTES_MAX` bytes were read, with `None` when the line is not complete, so
    /// that a caller can look at [`Self::read_bytes`] even if no line ever ends.
    pub(crate) async fn next(&mut self) -> Option<Line> {
        let from = self.read_bytes;
        loop {
            let chunk = match self.inner.fill_buf().await {
                Ok(chunk) if !chunk.is_empty() => chunk,
                Ok(_) | Err(_) => {
                    let unfinished = !self.partial.is_empty() || self.dropped > 0;
                    return Some(if unfinished { self.take() } else { Line::End });
                }
            };
            let chatter = if self.partial.is_empty() && self.dropped == 0 { chatter(chunk) } else { 0 };
            if chatter > 0 {
                let text = String::from_utf8_lossy(&chunk[..chatter - 1]).into_owned();
                self.inner.consume(chatter);
                self.read_bytes += chatter as u64;
                return Some(Line::Text(text));
            }
            let end = chunk.iter().position(|b| *b == b'\n');
            let part = &chunk[..end.unwrap_or(chunk.len())];
            let room = LINE_LEN_BYTES_MAX.saturating_sub(self.partial.len());
            self.partial.extend_from_slice(&part[..part.len().min(room)]);
            self.dropped += part.len().saturating_sub(room);
            let used = part.len() + usize::from(end.is_some());
            self.inner.consume(used);
            self.read_bytes += used as u64;
            if end.is_some() {
                return Some(self.take());
            }
            if self.read_bytes - from >= LINE_LEN_BYTES_MAX as u64 {
                return None;
            }
        }
    }

    fn take(&mut self) -> Line {
        let dropped = std::mem::take(&mut self.dropped);
        let bytes = std::mem::take(&mut self.partial);
        if dropped == 0 {
            return Line::Text(String::from_utf8_lossy(&bytes).into_owned());
        }
        let head = String::from_utf8_lossy(&bytes[..HEAD_LEN_BYTES.min(bytes.len())]).into_owned();
        Line::TooLong { len_bytes: bytes.len() + dropped, head }
    }
}

/// Length of the whole lines at the start of `chunk` that cannot be a JSON object.
fn chatter(chunk: &[u8]) -> usize {
    let mut len = 0;
    while let Some(end) = chunk[len..].iter().position(|b| *b == b'\n') {
        let line = &chunk[len..len + end];
        // Outside of ASCII there are further kinds of blanks, so such lines are kept.
        if line.iter().find(|b| !b.is_ascii_whitespace()).is_some_and(|b| *b == b'{' || !b.is_ascii()) {
            break;
        }
        len += end + 1;
    }
    len
}

/// The last bytes of a stream.
#[derive(Debug)]
pub(crate) struct Tail {
    bytes: Vec<u8>,
    kept: usize,
}

impl Tail {
    /// Length for errors: enough for a Python traceback's end, little enough for a message in the mesh.
    pub(crate) const OF_ERRORS: usize = 2 << 10;
    /// Length for rollouts: most agents' whole output.
    pub(crate) const OF_OUTPUT: usize = 8 << 10;

    pub(crate) fn of(kept: usize) -> Self {
        Self { bytes: Vec::new(), kept }
    }

    pub(crate) fn push(&mut self, chunk: &[u8]) {
        self.bytes.extend_from_slice(chunk);
        // The bytes are not moved for each short line of a flood.
        if self.bytes.len() > 4 * self.kept {
            // What lies before the cut shows whether the end begins within a secret.
            self.bytes.drain(..self.bytes.len() - 2 * self.kept);
        }
    }

    pub(crate) fn text(&self, secrets: &Secrets) -> String {
        let from = self.bytes.len().saturating_sub(self.kept);
        secrets.redact_part(&self.bytes, from..self.bytes.len()).trim().to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn lines(bytes: &[u8]) -> Vec<Line> {
        let mut reader = LineReader::new(bytes);
        let mut out = Vec::new();
        loop {
            match reader.next().await {
                Some(Line::End) => return out,
                Some(line) => out.push(line),
                None => {}
            }
        }
    }

    #[tokio::test]
    async fn lines_are_split_and_an_unfinished_one_is_kept() {
        let text = |s: &str| Line::Text(s.to_owned());
        assert_eq!(lines(b"a\n\nb").await, [text("a\n"), text("b")]);
        let json = "a\nb\n {\"x\": 1}\n{\"x\": 2}\n\u{a0}{\"x\": 3}\nc\n";
        let each = ["a\nb", " {\"x\": 1}", "{\"x\": 2}", "\u{a0}{\"x\": 3}", "c"];
        assert_eq!(lines(json.as_bytes()).await, each.map(text));
        assert_eq!(lines(b"").await, []);
    }

    #[tokio::test]
    async fn a_long_line_is_dropped_and_the_next_one_read() {
        let mut bytes = vec![b'x'; 5 * LINE_LEN_BYTES_MAX];
        bytes.extend_from_slice(b"\nnext\n");
        let got = lines(&bytes).await;
        assert_eq!(got[0], Line::TooLong { len_bytes: 5 * LINE_LEN_BYTES_MAX, head: "x".repeat(HEAD_LEN_BYTES) });
        assert_eq!(got[1], Line::Text("next".into()));
    }

    #[test]
    fn a_tail_keeps_the_end() {
        let mut tail = Tail::of(Tail::OF_ERRORS);
        tail.push(&[b'a'; 5000]);
        tail.push(b"end\n");
        assert_eq!(tail.text(&Secrets::default()).len(), Tail::OF_ERRORS - 1);
        assert!(tail.text(&Secrets::default()).ends_with("aend"));
    }
}
