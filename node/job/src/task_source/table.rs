//! Tables as spreadsheets and scripts write them: the column names first, cells between commas, semicolons or tabs.

mod preamble;
mod quotes;

use super::rows::TaskLines;
use super::text::Text;
use anyhow::{Context, bail, ensure};
use csv::{Reader, ReaderBuilder, StringRecord};
use quotes::CheckedQuotes;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::io::Read;

/// Possible separators of cells.
const SEPARATORS: [u8; 3] = [b',', b';', b'\t'];
/// Number of rows by which the separator is chosen.
const LOOKED_AT_MAX: usize = 100;
/// Bytes in which those rows are looked for: they are all there unless they have more than 80 KiB each.
const SAMPLE_LEN_BYTES: usize = 8 << 20;
/// Texts that spreadsheets write for a failed formula; they take a text that begins with `=` for a formula.
const FAILED: [&str; 7] = ["#NAME?", "#REF!", "#VALUE!", "#DIV/0!", "#N/A", "#NUM!", "#NULL!"];

/// Adds the rows of `text`, each on its own line. Every cell is a string, unchanged.
///
/// # Errors
/// Names the line, the wrong text and the right form.
pub(super) fn read(mut text: Text<'_>, tasks: &mut TaskLines<'_, '_>) -> anyhow::Result<()> {
    let has_more = text.fill(SAMPLE_LEN_BYTES)?;
    // Excel declares the separator in this line.
    let declared = match text.rest().as_bytes() {
        [b's', b'e', b'p', b'=', separator, b'\n', ..] => Some(*separator),
        _ => None,
    };
    text.consume(declared.map_or(0, |_| "sep=;\n".len()));
    let sample = if has_more { whole_rows(text.rest()) } else { text.rest() };
    let separators = declared.as_ref().map_or(&SEPARATORS[..], std::slice::from_ref);
    let separator = match preamble::find(sample, separators) {
        Some((len, separator)) => {
            let (skipped, table) = sample.split_at(len);
            let start =
                |text: &str| text.trim_start().lines().next().unwrap_or_default().chars().take(60).collect::<String>();
            tracing::warn!(
                "line {} is read as the header, {:?}; the title or notes above it are skipped: {:?}",
                text.position().0 + skipped.matches('\n').count(),
                start(table),
                start(skipped)
            );
            text.consume(len);
            separator
        }
        None => declared.map_or_else(|| separator_of(sample), Ok)?,
    };
    let first_line = text.position().0;
    // With a line end behind the last row too, a row's line follows from where it ends.
    let bytes = CheckedQuotes::new(text.into_bytes().chain(&b"\n"[..]), separator, first_line);
    let mut header: Option<Header> = None;
    let mut doubts = Doubts::default();
    let (mut reader, mut record) = (reader(bytes, separator), StringRecord::new());
    while reader.read_record(&mut record)? {
        let next_line = first_line + usize::try_from(reader.position().line())? - 1;
        let line = next_line - 1 - record.as_slice().matches('\n').count();
        if record.iter().all(|cell| cell.trim().is_empty()) {
            continue;
        }
        let Some(header) = &mut header else {
            header = Some(Header::new(&record).with_context(|| format!("line {line}"))?);
            continue;
        };
        if header.is_again(&record) {
            continue;
        }
        let row = header.row(&record, char::from(separator)).with_context(|| format!("line {line}"))?;
        doubts.look_at(line, &row, separator);
        tasks.add_row(line, row)?;
    }
    ensure!(header.is_none_or(|h| h.rows > 0), "expected a row for each task below the columns' names, got none");
    if let Some((line, name)) = doubts.odd_row() {
        tracing::warn!(
            "line {line}: column {name:?} is empty in this row alone, which is a task too: take it out if it is a sum or a note"
        );
    }
    Ok(())
}

fn reader<R: Read>(bytes: R, separator: u8) -> Reader<R> {
    ReaderBuilder::new().has_headers(false).flexible(true).delimiter(separator).from_reader(bytes)
}

/// The start of a table without the row that it ends in, unless that is the first.
fn whole_rows(start: &str) -> &str {
    let (mut is_quoted, mut end) = (false, start.len());
    for (at, byte) in start.bytes().enumerate() {
        is_quoted ^= byte == b'"';
        if byte == b'\n' && !is_quoted {
            end = at + 1;
        }
    }
    &start[..end]
}

/// The separator that splits the first row into several cells, and the next rows into as many.
fn separator_of(text: &str) -> anyhow::Result<u8> {
    let widths = |separator: u8| {
        let mut reader = reader(text.as_bytes(), separator);
        let records = reader.records().take(LOOKED_AT_MAX).map_while(Result::ok);
        records.filter(|r| r.iter().any(|cell| !cell.is_empty())).map(|r| r.len()).collect::<Vec<_>>()
    };
    let mut fitting: Vec<(u8, Vec<usize>)> = SEPARATORS.map(|s| (s, widths(s))).into();
    fitting.retain(|(_, widths)| widths.first().is_some_and(|first| *first > 1));
    if fitting.is_empty() {
        // The table has one column, unless a title is above it.
        let is_split = |widths: Vec<usize>| widths.len() > 2 && widths[1..].iter().all(|w| *w > 1 && *w == widths[1]);
        if let Some(other) = SEPARATORS[1..].iter().find(|separator| is_split(widths(**separator))) {
            tracing::warn!(
                "the table is read as one column, though all rows below the first have {:?} in them: remove the first \
                 if it is a title",
                char::from(*other)
            );
        }
        return Ok(b',');
    }
    if fitting.len() > 1 {
        fitting.retain(|(_, widths)| widths.iter().all(|width| *width == widths[0]));
    }
    let [(separator, _)] = fitting[..] else {
        bail!(
            "line 1: expected one of commas, semicolons and tabs between the columns' names, got several; specify \
             which with a line `sep=;` above"
        )
    };
    Ok(separator)
}

/// The columns' names. A column without a name must be empty, or be the first and have numbers, as the index
/// of pandas and R has.
struct Header {
    names: Vec<String>,
    /// Whether a space follows each separator, as some people type it; it is not part of the cell.
    spaced: bool,
    rows: usize,
}

impl Header {
    fn new(record: &StringRecord) -> anyhow::Result<Self> {
        let mut names: Vec<String> = Vec::with_capacity(record.len());
        for name in record.iter().map(Self::name) {
            ensure!(
                !name.parse().is_ok_and(f64::is_finite),
                "expected the columns' names, got {name:?}; put a row with names above"
            );
            ensure!(
                name.is_empty() || !names.iter().any(|n| n == name),
                "expected a name for each column, got {name:?} twice"
            );
            names.push(name.to_owned());
        }
        let spaced = record.len() > 1 && record.iter().skip(1).all(|name| name.starts_with(' '));
        Ok(Self { names, spaced, rows: 0 })
    }

    /// Whether `record` repeats the names, as in a file that joins several tables.
    fn is_again(&self, record: &StringRecord) -> bool {
        let is_named = |(name, cell): (&String, &str)| Header::name(cell) == name;
        self.names.len() > 1 && self.names.len() == record.len() && self.names.iter().zip(record).all(is_named)
    }

    /// A column's name as agents get it.
    fn name(cell: &str) -> &str {
        let name = cell.trim();
        if name.eq_ignore_ascii_case("id") { "id" } else { name }
    }

    fn row(&mut self, record: &StringRecord, separator: char) -> anyhow::Result<Map<String, Value>> {
        let mut row = Map::new();
        for (i, cell) in record.iter().enumerate() {
            let cell = cell.strip_prefix(' ').filter(|_| self.spaced).unwrap_or(cell);
            match self.names.get(i) {
                Some(name) if !name.is_empty() => {
                    row.insert(name.clone(), cell.into());
                }
                _ if cell.is_empty() || i == 0 && cell.parse().is_ok_and(f64::is_finite) => {}
                _ if i == 0 => bail!(
                    "got {cell:?} in column 1, which has no name: name it, or save the table without its index, with \
                     `index=False` in pandas or `row.names=FALSE` in R"
                ),
                _ => bail!(
                    "got {cell:?} in column {}, which has no name: the first row has to name the columns, and says {:?}; remove \
                     it if it is a title or a note, and put quotation marks around a text with {separator:?} in it",
                    i + 1,
                    self.names.join(&separator.to_string())
                ),
            }
        }
        // Spreadsheets may leave out empty cells at the end of a row.
        for name in self.names.iter().skip(record.len()).filter(|name| !name.is_empty()) {
            row.insert(name.clone(), "".into());
        }
        if let Some(Value::String(id)) = row.get_mut("id") {
            *id = id.trim().to_owned();
            ensure!(!id.is_empty(), "column `id`: expected a text, got an empty cell");
        }
        self.rows += 1;
        Ok(row)
    }
}

/// Doubtful contents, each reported once.
#[derive(Default)]
struct Doubts {
    comma: bool,
    failed: bool,
    /// Lines of the first and the last row, and the number of rows.
    first: usize,
    last: usize,
    rows: usize,
    /// For each column: number of rows without a value, and the line of the last one.
    empty: BTreeMap<String, (usize, usize)>,
}

impl Doubts {
    fn look_at(&mut self, line: usize, row: &Map<String, Value>, separator: u8) {
        if self.rows == 0 {
            self.first = line;
        }
        (self.last, self.rows) = (line, self.rows + 1);
        for (name, _) in row.iter().filter(|(_, cell)| cell.as_str().is_some_and(|cell| cell.trim().is_empty())) {
            let (rows, last) = self.empty.entry(name.clone()).or_default();
            (*rows, *last) = (*rows + 1, line);
        }
        for (name, cell) in row.iter().filter_map(|(name, cell)| Some((name, cell.as_str()?))) {
            let digits = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_digit());
            let number = || cell.trim_start_matches('-').split_once(',').is_some_and(|(a, b)| digits(a) && digits(b));
            if separator == b';' && !self.comma && number() {
                self.comma = true;
                tracing::warn!(
                    "line {line}: column {name:?}: agents get {cell:?} as it stands, with a comma, not a point"
                );
            }
            if !self.failed && FAILED.contains(&cell) {
                self.failed = true;
                tracing::warn!(
                    "line {line}: column {name:?}: {cell} is what spreadsheets write for a formula that failed"
                );
            }
        }
    }

    /// The first or last row and a column, if that row alone has no value there: people put sums and units into such
    /// rows.
    fn odd_row(&self) -> Option<(usize, &str)> {
        let is_odd = |rows, line| rows == 1 && self.rows > 2 && (line == self.first || line == self.last);
        self.empty.iter().find(|(_, (rows, line))| is_odd(*rows, *line)).map(|(name, (_, line))| (*line, name.as_str()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tasks(text: &str) -> Result<String, String> {
        let lines =
            super::super::rows::tests::written(|out| read(Text::new(text.as_bytes()), &mut TaskLines::new(out)));
        Ok(lines
            .map_err(|e| format!("{e:#}"))?
            .split('\n')
            .filter(|line| !line.is_empty())
            .collect::<Vec<_>>()
            .join("\n"))
    }

    #[test]
    fn a_table_is_the_same_however_a_spreadsheet_saved_it() {
        let plain = "id,question,answer\n7,\"2, or 3?\",3\n8,\"He said \"\"no\"\"\nand left\",1/2\n";
        let expected = "{\"id\":\"7\",\"question\":\"2, or 3?\",\"answer\":\"3\"}\n\
                        {\"id\":\"8\",\"question\":\"He said \\\"no\\\"\\nand left\",\"answer\":\"1/2\"}";
        let semicolons = plain.replace("question,answer", "question;answer").replace("id,", "id;").replace("7,", "7;");
        let semicolons = semicolons.replace("8,", "8;").replace("\",", "\";");
        for (how, text) in [
            ("commas", plain.to_owned()),
            ("semicolons", semicolons.clone()),
            ("tabs", semicolons.replace(';', "\t")),
            ("Excel's first line", format!("sep=;\n{semicolons}")),
            ("a header by hand", plain.replace("id,question,answer", " ID , question,answer ")),
            (
                "spaces behind commas",
                plain
                    .replace("id,question,answer", "id, question, answer")
                    .replace(",3", ", 3")
                    .replace(",1/2", ", 1/2"),
            ),
            (
                "empty rows and columns",
                plain.replace("answer\n", "answer,,\n,,,,\n").replace("3\n", "3,,\n\n") + ",,,,\n",
            ),
            ("a table behind another", plain.replace("\n8,", "\nid,question,answer\n8,")),
            ("a shuffled index", plain.replace("id,", ",id,").replace("\n7", "\n5,7").replace("\n8", "\n0,8")),
            (
                "the row names of R",
                plain.replace("id,", "\"\",id,").replace("\n7", "\n\"2\",7").replace("\n8", "\n\"2.1\",8"),
            ),
            ("the index of pandas", plain.replace("id,", ",id,").replace("\n7", "\n0,7").replace("\n8", "\n1,8")),
        ] {
            assert_eq!(tasks(&text).as_deref(), Ok(expected), "{how}: {text}");
        }
        assert_eq!(tasks("question\n2+2\n").as_deref(), Ok(r#"{"id":"row-000000","question":"2+2"}"#));
        assert_eq!(tasks("id,a,b\n1,x\n").as_deref(), Ok(r#"{"id":"1","a":"x","b":""}"#), "the end may be left out");
    }

    #[test]
    fn a_title_and_notes_above_an_unambiguous_header_are_skipped() {
        let (with_id, words) =
            ("id,question,answer\na,Why?,So\nb,How?,Thus\n", "question,answer\nWhy?,So\nHow?,Thus\n");
        let (phrases, numbers) = ("The question,Right answer\nWhy?,So\n", "The question,Right answer\n1+1,2\n2+2,4\n");
        for (above, table) in [
            ("Tasks of March\n", with_id),
            ("Tasks of March\n", words),
            ("Tasks of March\n", numbers),
            ("Tasks of March,\n", phrases),
            ("Tasks of March\n\n", phrases),
            ("\nTasks of March,,\nAuthor,Ann,\n,,\n", with_id),
            ("# Tasks\n# made by a script\n", phrases),
            ("# Tasks, second try, by Ann, in March\n", with_id),
            ("Source,Ann,2024\n\n", with_id),
            ("The \"best\" tasks\n\"Two\nlines\"\n", with_id),
        ] {
            for separator in [",", ";", "\t"] {
                let text = format!("{above}{table}").replace(',', separator);
                assert_eq!(tasks(&text), Ok(tasks(table).unwrap()), "{text}");
                assert_eq!(tasks(&format!("sep={separator}\n{text}")), tasks(table), "{text}");
            }
        }
        assert_eq!(tasks("Tasks, March\nid;answer\na;1,5\n").as_deref(), Ok(r#"{"id":"a","answer":"1,5"}"#));
        let error = tasks("Tasks\n\nid,answer\na,1\n ,2\n").unwrap_err();
        assert!(error.starts_with("line 5: "), "lines keep their numbers: {error}");
    }

    #[test]
    fn a_header_is_never_skipped_as_a_title() {
        for (text, count) in [
            ("question\nfoo; bar\nbaz; qux\n", 2),
            ("code\nx=1;y=2\na=1;b=2\n", 2),
            ("word,language\nid,Indonesian\nde,German\n", 2),
            ("id;q\nx;a,b\ny;c,5\n", 2),
            ("id,code\n1,\"x\n\nfoo;bar\nbaz;qux\na;b\nc;d\"\n", 1),
        ] {
            assert_eq!(tasks(text).unwrap().lines().count(), count, "{text}");
        }
        for text in [
            "question\nHello, world\nGoodbye, moon\n",
            "question,answer\nred,green,blue\ncyan,pink,grey\n",
            "question,answer\n\nred,green,blue\n\ncyan,pink,grey\n",
            "Tasks\nThe question,Right answer\nWhy?,So\n",
            "Tasks\n\nWhat is 2+2?,four\nWhat is 1+1?,two\n",
        ] {
            let error = tasks(text).unwrap_err();
            assert!(error.contains("which has no name") && error.contains("if it is a title"), "{text}: {error}");
        }
    }

    #[test]
    fn what_could_be_misread_is_refused_with_its_line() {
        for (text, message) in [
            ("id,answer\n\n1,2,5\n", "line 3: got \"5\" in column 3, which has no name"),
            ("Tasks of March,,\nid,question,answer\n", "line 2: got \"question\" in column 2, which has no name"),
            (",answer\nfirst,2\n", "line 2: got \"first\" in column 1, which has no name: name it, or save"),
            ("id,answer,answer\n", "line 1: expected a name for each column, got \"answer\" twice"),
            ("id,answer\n\n", "expected a row for each task below the columns' names, got none"),
            ("1,What is 2+2?,4\n", "line 1: expected the columns' names, got \"1\""),
            ("id,answer\n ,2\n", "line 2: column `id`: expected a text, got an empty cell"),
            ("id,answer\n1,\"2\n2,3\n", "line 2: got a quotation mark that nothing closes"),
            ("id,answer\n1,\"a \"b\" c\"\n", "line 2: got a quotation mark within a text"),
            ("id,answer\n1, \"a, b\"\n", "line 2: got a space before a quotation mark"),
            (
                "id,a;b\n1,2;3\n",
                "line 1: expected one of commas, semicolons and tabs between the columns' names, got several",
            ),
        ] {
            let error = tasks(text).unwrap_err();
            assert!(error.starts_with(message), "{text}: {error}");
        }
    }

    #[test]
    fn a_first_or_last_row_with_less_than_the_others_is_told() {
        let odd = |cells: &[&str]| {
            let mut doubts = Doubts::default();
            for (i, cell) in cells.iter().enumerate() {
                doubts.look_at(i + 2, &Map::from_iter([("answer".to_owned(), (*cell).into())]), b',');
            }
            doubts.odd_row().map(|(line, name)| (line, name.to_owned()))
        };
        assert_eq!(odd(&["1", "2", "3", ""]), Some((5, "answer".into())), "a sum");
        assert_eq!(odd(&["", "2", "3"]), Some((2, "answer".into())), "units");
        for usual in [&["1", "", "3"][..], &["", "2", ""], &["1", ""], &["1", "2", "3"]] {
            assert_eq!(odd(usual), None, "{usual:?}");
        }
    }
}
