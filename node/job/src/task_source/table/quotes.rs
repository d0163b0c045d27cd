//! The check of a table's quotation marks: the library accepts them anywhere, and then splits cells in other places than
//! intended.

use crate::error::LineError;
use starling_protocol::task::TASK_LINE_LEN_BYTES_MAX;
use std::io::{self, Read};

#[derive(Clone, Copy)]
enum At {
    /// Start of a cell, perhaps after spaces.
    Start {
        spaces: bool,
    },
    Bare,
    Quoted {
        since: usize,
    },
    /// After a quotation mark that ends the cell or is the first of two.
    Mark {
        since: usize,
    },
}

/// The bytes of a table. Reading fails at a wrong quotation mark, and in a row that is too long for a task.
pub(super) struct CheckedQuotes<R> {
    bytes: R,
    separator: u8,
    at: At,
    line: usize,
    /// The line on which the row began, and its bytes so far.
    row: (usize, usize),
}

impl<R> CheckedQuotes<R> {
    pub(super) fn new(bytes: R, separator: u8, line: usize) -> Self {
        Self { bytes, separator, at: At::Start { spaces: false }, line, row: (line, 0) }
    }

    fn check(&mut self, byte: u8) -> Result<(), String> {
        let (line, ends) = (self.line, byte == b'\n' || byte == self.separator);
        self.at = match (self.at, byte) {
            (At::Quoted { since }, b'"') => At::Mark { since },
            (At::Quoted { since }, _) | (At::Mark { since }, b'"') => At::Quoted { since },
            (At::Start { .. } | At::Bare | At::Mark { .. }, _) if ends => At::Start { spaces: false },
            (At::Mark { .. }, _) => {
                return Err(format!(
                    "line {line}: got a quotation mark within a text; it is written twice there: \"\""
                ));
            }
            (At::Start { spaces: true }, b'"') => {
                return Err(format!("line {line}: got a space before a quotation mark; leave the space out"));
            }
            (At::Start { .. }, b'"') => At::Quoted { since: line },
            (At::Start { .. }, b' ') => At::Start { spaces: true },
            (At::Start { .. } | At::Bare, _) => At::Bare,
        };
        self.line += usize::from(byte == b'\n');
        self.row.1 += 1;
        match self.at {
            At::Start { .. } if byte == b'\n' => self.row = (self.line, 0),
            _ if self.row.1 <= TASK_LINE_LEN_BYTES_MAX => {}
            At::Quoted { .. } => {
                return Err(format!("{}; is a quotation mark not closed?", LineError::too_long(self.row.0)));
            }
            At::Start { .. } | At::Bare | At::Mark { .. } => return Err(LineError::too_long(self.row.0).to_string()),
        }
        Ok(())
    }
}

impl<R: Read> Read for CheckedQuotes<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.bytes.read(buffer)?;
        if let (0, At::Quoted { since }) = (len, self.at) {
            return Err(io::Error::other(format!("line {since}: got a quotation mark that nothing closes")));
        }
        buffer[..len].iter().try_for_each(|byte| self.check(*byte)).map_err(io::Error::other)?;
        Ok(len)
    }
}
