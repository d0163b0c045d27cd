//! Finds a table's header below a title or notes.
//!
//! A header above rows with unquoted separators looks much like a title above a header. So lines are skipped only if
//! something else marks the header, too.

use super::{Header, LOOKED_AT_MAX, SEPARATORS, reader};
use csv::StringRecord;

/// Most rows of a title and notes, without empty ones.
const NOTES_MAX: usize = 20;
/// Most words of a column's name.
const NAME_WORDS_MAX: usize = 5;

/// A row that is not empty.
struct Row {
    cells: StringRecord,
    /// Its first byte in the text.
    start: usize,
    /// Number of cells up to the last one that has a value.
    width: usize,
    /// Whether an empty row or line is right above it.
    is_set_apart: bool,
}

/// The length of the title and notes with which `text` begins, and the separator of the table below them. `None` if it
/// begins with its header, or if that is in doubt.
pub(super) fn find(text: &str, separators: &[u8]) -> Option<(usize, u8)> {
    let tables: Vec<(u8, Vec<Row>)> = separators.iter().map(|separator| (*separator, rows(text, *separator))).collect();
    let is_regular = |rows: &[Row]| {
        rows.first().is_some_and(|first| first.width > 1 && rows.iter().all(|row| row.cells.len() == first.width))
    };
    let is_regular = tables.iter().any(|(_, rows)| is_regular(rows));
    let mut found = tables.iter().filter_map(|(separator, rows)| {
        let header = (1..rows.len().min(NOTES_MAX + 1)).find(|at| is_header(rows, *at, is_regular))?;
        Some((rows[header].start, *separator))
    });
    found.next().filter(|_| found.next().is_none())
}

fn rows(text: &str, separator: u8) -> Vec<Row> {
    let mut reader = reader(text.as_bytes(), separator);
    let (mut rows, mut is_set_apart) = (Vec::new(), false);
    for cells in reader.records().take(LOOKED_AT_MAX).map_while(Result::ok) {
        // The library counts the empty lines above a row as part of it.
        let at = cells.position().and_then(|at| usize::try_from(at.byte()).ok()).unwrap_or_default();
        let empty_lines = text.as_bytes()[at..].iter().take_while(|byte| **byte == b'\n').count();
        let last = cells.iter().enumerate().filter(|(_, cell)| !cell.trim().is_empty()).map(|(i, _)| i).last();
        if let Some(last) = last {
            let is_set_apart = is_set_apart || empty_lines > 0;
            rows.push(Row { cells, start: at + empty_lines, width: last + 1, is_set_apart });
        }
        is_set_apart = last.is_none();
    }
    rows
}

/// Whether `rows[at]` is the header. `is_regular` says that the text is also a regular table from its first row on.
fn is_header(rows: &[Row], at: usize, is_regular: bool) -> bool {
    let (notes, header, body) = (&rows[..at], &rows[at], &rows[at + 1..]);
    let fits_body = body.iter().all(|row| row.width <= header.width)
        && 2 * body.iter().filter(|row| row.cells.len() > 1).count() > body.len();
    if header.width < 2 || !fits_body || !header.has_names() || notes.iter().any(Row::names_id) {
        return false;
    }
    // Some programs write an empty line after every row.
    let is_set_apart = header.is_set_apart && !body.iter().all(|row| row.is_set_apart);
    let are_comments = notes.iter().all(|note| note.cells[0].starts_with('#'));
    if is_regular || notes.iter().any(|note| note.width >= header.width) {
        return header.names_id() && (header.is_set_apart || are_comments);
    }
    if is_set_apart || header.names_id() {
        return true;
    }
    // A spreadsheet pads a title to the table's width.
    let are_padded = notes.iter().all(|note| note.cells.len() >= header.width);
    let is_word = |name: &str| name.chars().all(|c| c.is_alphanumeric() || "_-.".contains(c));
    let has_numbers = |i| body.iter().all(|row| row.cells.get(i).is_some_and(|cell| cell.parse::<f64>().is_ok()));
    notes.iter().all(Row::is_single)
        && body.iter().all(|row| row.cells.len() == header.cells.len())
        && (are_comments || are_padded || header.cells.iter().all(is_word) || (0..header.width).any(has_numbers))
}

impl Row {
    /// Whether it has one value, as a title does.
    fn is_single(&self) -> bool {
        self.cells.iter().filter(|cell| !cell.trim().is_empty()).count() == 1
    }

    fn names_id(&self) -> bool {
        self.width > 1 && self.cells.iter().any(|cell| Header::name(cell) == "id")
    }

    /// Whether its cells could name columns: they are distinct and short, and neither numbers nor sentences.
    fn has_names(&self) -> bool {
        let is_name = |cell: &str| {
            cell.split_whitespace().count() <= NAME_WORDS_MAX
                && !cell.trim_end().ends_with(['?', '!'])
                && !cell.bytes().any(|byte| SEPARATORS.contains(&byte) || b"\n=".contains(&byte))
        };
        Header::new(&self.cells).is_ok() && self.cells.iter().all(is_name)
    }
}
