//! Sources of a task set's lines: files, Hugging Face datasets, programs, services. All are read once, when the job is
//! submitted; from then on the set lies in the mesh.

mod card;
pub(crate) mod dataset;
mod json;
mod parquet;
mod program;
mod rows;
mod splits;
mod table;
mod text;

pub use dataset::{HELDOUT, TRAIN};

use crate::http_client::{client_for, explain};
use crate::hub::{HubName, RepositoryKind, Snapshot};
use crate::task_file::Sink;
use anyhow::{Context, anyhow, ensure};
use reqwest::Url;
use reqwest::header::CONTENT_TYPE;
use rows::{Kind, TaskLines};
use serde::de::value::MapAccessDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use starling_protocol::task::TASK_SET_LEN_BYTES_MAX;
use std::fs::File;
use std::io::{Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::timeout;

/// Limit for a service's silence: before its answer, and within it.
const SERVICE_SILENCE_MAX: Duration = Duration::from_secs(300);
/// Limit for the whole answer, which may have gigabytes.
const SERVICE_TIME_MAX: Duration = Duration::from_secs(24 * 3600);

/// `train` or `heldout` of a set in `job.toml`: a path, or a table.
#[derive(Debug, Clone, PartialEq)]
pub enum TaskSource {
    /// A file of JSON, a table, a Parquet file, or a Hugging Face dataset by its directory or its name on the Hub.
    Path {
        /// The path, relative to the job file.
        path: PathBuf,
        /// Subset of a dataset.
        subset: Option<String>,
        /// Split of a dataset's folder.
        split: Option<String>,
    },
    /// A program that writes JSON lines.
    Command(Vec<String>),
    /// A service that answers `GET` with JSON lines.
    Url(String),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SourceTable {
    path: Option<PathBuf>,
    subset: Option<String>,
    split: Option<String>,
    command: Option<Vec<String>>,
    url: Option<String>,
}

impl<'de> Deserialize<'de> for TaskSource {
    fn deserialize<D: Deserializer<'de>>(d: D) -> Result<Self, D::Error> {
        // Deserialized by hand, as an untagged enum would forget the mistake's place in the file.
        struct PathOrTable;
        impl<'de> Visitor<'de> for PathOrTable {
            type Value = TaskSource;
            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("a path, or a table with one of `path`, `command`, `url`")
            }
            fn visit_str<E: serde::de::Error>(self, path: &str) -> Result<Self::Value, E> {
                Ok(TaskSource::Path { path: path.into(), subset: None, split: None })
            }
            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
                match SourceTable::deserialize(MapAccessDeserializer::new(map))? {
                    SourceTable { path: Some(path), subset, split, command: None, url: None } => {
                        Ok(TaskSource::Path { path, subset, split })
                    }
                    SourceTable { path: None, subset: None, split: None, command: Some(command), url: None }
                        if !command.is_empty() =>
                    {
                        Ok(TaskSource::Command(command))
                    }
                    SourceTable { path: None, subset: None, split: None, command: None, url: Some(url) } => {
                        Ok(TaskSource::Url(url))
                    }
                    _ => {
                        let expected = "expected one of `path` (with `subset` and `split`), `command`, `url`";
                        Err(serde::de::Error::custom(expected))
                    }
                }
            }
        }
        d.deserialize_any(PathOrTable)
    }
}

impl TaskSource {
    /// Writes the tasks to `out` as JSON lines. Of `splits` the first that a dataset's folder has is read; paths
    /// and programs are relative to `base`. Returns `owner/name@commit` for a dataset of the Hub.
    ///
    /// # Errors
    /// Names the file, program or address.
    pub async fn read(&self, base: &Path, splits: &[&str], out: &mut Sink<'_>) -> anyhow::Result<Option<String>> {
        // The span names the source, as its warnings name lines only.
        let about = tracing::warn_span!("tasks", from = %self);
        let read = match self {
            Self::Path { path, subset, split } => {
                if let Some(name) = HubName::in_path(path, base)? {
                    let snapshot = Snapshot::of(RepositoryKind::Dataset, &name).await?;
                    if snapshot.files.contains_key(card::FILE) {
                        snapshot.download(&[card::FILE.into()]).await?;
                    }
                    let listed: Vec<String> = snapshot.files.keys().cloned().collect();
                    let choose =
                        || dataset::listed_files(&snapshot.dir, &listed, subset.as_deref(), split.as_deref(), splits);
                    let files = about.in_scope(choose).with_context(|| name.to_string())?;
                    snapshot.download(&files).await?;
                    let files: Vec<_> = files.iter().map(|file| snapshot.dir.join(file)).collect();
                    return about.in_scope(|| read_files(&snapshot.dir, &files, out)).map(|()| Some(snapshot.pinned()));
                }
                let path = base.join(path);
                let read = about.in_scope(|| read_path(&path, subset.as_deref(), split.as_deref(), splits, out));
                read.with_context(|| path.display().to_string())
            }
            Self::Command(command) => {
                let read = program::output(command, base).await.and_then(|file| rows::read(file, Kind::Any, out));
                read.with_context(|| format!("tasks of {command:?}"))
            }
            Self::Url(url) => {
                let read = fetch(url).await.and_then(|(file, kind)| about.in_scope(|| rows::read(file, kind, out)));
                read.with_context(|| format!("tasks of {url}"))
            }
        };
        read.map(|()| None)
    }

    /// Removes the leading `prefix` from its path: for a job whose files were moved along.
    pub fn rebase(&mut self, prefix: &str) {
        if let Self::Path { path, .. } = self
            && let Ok(rest) = path.strip_prefix(prefix)
        {
            *path = rest.to_owned();
        }
    }
}

impl std::fmt::Display for TaskSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Path { path, .. } => write!(f, "{}", path.display()),
            Self::Command(command) => write!(f, "{}", command.join(" ")),
            Self::Url(url) => f.write_str(url),
        }
    }
}

fn read_path(
    path: &Path,
    subset: Option<&str>,
    split: Option<&str>,
    usual: &[&str],
    out: &mut Sink<'_>,
) -> anyhow::Result<()> {
    if !path.is_dir() {
        ensure!(subset.is_none(), "expected a dataset's directory, as `subset` is set, got a file");
        ensure!(!dataset::is_arrow(path), dataset::ARROW_REFUSED);
        ensure!(!dataset::is_metadata(path), "expected tasks, got a file that only describes a dataset");
        return rows::read(open(path)?, Kind::of_name(&path.to_string_lossy()), out);
    }
    read_files(path, &dataset::files(path, subset, split, usual)?, out)
}

/// Reads the `files` of the dataset in the directory `path`.
fn read_files(path: &Path, files: &[PathBuf], out: &mut Sink<'_>) -> anyhow::Result<()> {
    let mut tasks = TaskLines::new(out);
    for file in files {
        let _about = tracing::warn_span!("file", name = %file.strip_prefix(path).unwrap_or(file).display()).entered();
        let kind = Kind::of_name(&file.to_string_lossy());
        let added = open_unpacked(file).and_then(|file| rows::add_file(file, kind, files.len() == 1, &mut tasks));
        added.with_context(|| file.display().to_string())?;
    }
    Ok(())
}

/// The file, or a copy of what a pipe brings.
fn open(path: &Path) -> anyhow::Result<File> {
    let file = File::open(path)?;
    if file.metadata()?.is_file() { Ok(file) } else { spooled(file) }
}

/// As [`open`], for a dataset's file, which its user cannot unpack first.
fn open_unpacked(path: &Path) -> anyhow::Result<File> {
    let file = open(path)?;
    if path.extension().is_some_and(|end| end == "gz") {
        spooled(flate2::read::MultiGzDecoder::new(file))
    } else {
        Ok(file)
    }
}

fn spooled(mut file: impl Read) -> anyhow::Result<File> {
    let (mut spool, mut part) = (Spool::new()?, vec![0; 1 << 16]);
    while let len @ 1.. = file.read(&mut part)? {
        spool.write(&part[..len])?;
    }
    spool.finish()
}

/// A temporary file without a name, for bytes that come only once: Parquet is read from its end.
struct Spool {
    file: File,
    len_bytes: u64,
}

impl Spool {
    fn new() -> anyhow::Result<Self> {
        Ok(Self { file: tempfile::tempfile().with_context(Self::failure)?, len_bytes: 0 })
    }

    fn write(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        self.len_bytes += bytes.len() as u64;
        let gib = TASK_SET_LEN_BYTES_MAX >> 30;
        ensure!(self.len_bytes <= TASK_SET_LEN_BYTES_MAX, "expected at most {gib} GiB of tasks, got more");
        self.file.write_all(bytes).with_context(Self::failure)
    }

    fn finish(mut self) -> anyhow::Result<File> {
        self.file.rewind()?;
        Ok(self.file)
    }

    fn failure() -> String {
        format!("cannot keep the tasks in {}; TMPDIR names another directory", std::env::temp_dir().display())
    }
}

async fn fetch(url: &str) -> anyhow::Result<(File, Kind)> {
    let url: Url = url.parse()?;
    ensure!(matches!(url.scheme(), "http" | "https"), "expected an http or https address, got {}", url.scheme());
    let failed = |error| anyhow!(explain(error));
    let silent = |_elapsed| anyhow!("the service was silent for {SERVICE_SILENCE_MAX:?}");
    let sent =
        timeout(SERVICE_SILENCE_MAX, client_for(&url, SERVICE_TIME_MAX)?.get(url).send()).await.map_err(silent)?;
    let mut answer = sent.and_then(reqwest::Response::error_for_status).map_err(failed)?;
    let kind = answer.headers().get(CONTENT_TYPE).and_then(|kind| kind.to_str().ok()).unwrap_or_default();
    let is_table = ["text/csv", "text/tab-separated-values"].iter().any(|table| kind.starts_with(table));
    let kind = if is_table { Kind::Table } else { Kind::of_name(answer.url().path()) };
    let mut spool = Spool::new()?;
    while let Some(more) = timeout(SERVICE_SILENCE_MAX, answer.chunk()).await.map_err(silent)?.map_err(failed)? {
        spool.write(&more)?;
    }
    Ok((spool.finish()?, kind))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ::parquet::data_type::{ByteArray, ByteArrayType, Int64Type};
    use ::parquet::file::writer::SerializedFileWriter;
    use ::parquet::schema::parser::parse_message_type;
    use axum::Router;
    use axum::routing::get;
    use std::sync::Arc;

    async fn read(source: &str, base: &Path) -> anyhow::Result<String> {
        #[derive(Deserialize)]
        struct Set {
            train: TaskSource,
        }
        let (source, mut lines) = (toml::from_str::<Set>(&format!("train = {source}"))?.train, Vec::new());
        source.read(base, HELDOUT, &mut |bytes| Ok(lines.write_all(bytes)?)).await?;
        Ok(String::from_utf8(lines)?)
    }

    fn write_parquet(path: &Path, questions: &[&str]) {
        let schema = "message row { required binary question (UTF8); required int64 answer; }";
        let schema = Arc::new(parse_message_type(schema).unwrap());
        let mut writer = SerializedFileWriter::new(File::create(path).unwrap(), schema, Arc::default()).unwrap();
        let mut group = writer.next_row_group().unwrap();
        let texts: Vec<ByteArray> = questions.iter().map(|q| ByteArray::from(*q)).collect();
        let mut column = group.next_column().unwrap().unwrap();
        column.typed::<ByteArrayType>().write_batch(&texts, None, None).unwrap();
        column.close().unwrap();
        let numbers: Vec<i64> = (0..).take(questions.len()).collect();
        let mut column = group.next_column().unwrap().unwrap();
        column.typed::<Int64Type>().write_batch(&numbers, None, None).unwrap();
        column.close().unwrap();
        group.close().unwrap();
        writer.close().unwrap();
    }

    #[tokio::test]
    async fn a_dataset_is_read_from_parquet_and_by_its_split() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("data")).unwrap();
        write_parquet(&dir.path().join("data/test-00000-of-00002.parquet"), &["1+1", "ü"]);
        write_parquet(&dir.path().join("data/test-00001-of-00002.parquet"), &["3"]);
        std::fs::write(dir.path().join("data/testing.jsonl"), "{\"id\": 7}\n").unwrap();
        let lines = read("'.'", dir.path()).await.unwrap();
        let first = r#"{"id":"row-000000","question":"1+1","answer":0}"#;
        assert_eq!((lines.lines().next().unwrap(), lines.lines().count()), (first, 3), "{lines}");
        assert_eq!(read("{ path = '.', split = 'testing' }", dir.path()).await.unwrap(), "{\"id\":\"7\"}\n");
        let e = read("{ path = '.', split = 'train' }", dir.path()).await.unwrap_err();
        assert!(format!("{e:#}").contains("the split train"), "{e:#}");
    }

    #[tokio::test]
    async fn what_describes_or_wraps_the_rows_never_becomes_a_task() {
        let read_from = async |source: &str, files: &[(&str, &str)]| {
            let dir = tempfile::tempdir().unwrap();
            for (name, text) in files {
                std::fs::write(dir.path().join(name), text).unwrap();
            }
            read(source, dir.path()).await.map_err(|e| format!("{e:#}"))
        };
        let (rows, about) = ("[{\"id\":\"a\"}]", "{\n\"rows\": 1\n}");
        let task = Ok("{\"id\":\"a\"}\n".to_owned());
        for name in ["test_stats.json", "test.meta.json", "test-metadata.json"] {
            assert_eq!(read_from("'.'", &[("test.json", rows), (name, about)]).await, task, "{name}");
        }
        assert_eq!(read_from("'.'", &[("test_stats.json", rows)]).await, task, "a list has rows, whatever its name");
        assert_eq!(read_from("'state.json'", &[("state.json", rows)]).await, task);
        for (source, file, wanted) in [
            ("'state.json'", ("state.json", about), "got a file that only describes a dataset"),
            ("'.'", ("test.json", "{\"version\":1,\"data\":[{\"q\":1},{\"q\":2}]}"), "all of them in \"data\""),
            ("'data.arrow'", ("data.arrow", ""), "to_parquet"),
        ] {
            let error = read_from(source, &[file]).await.unwrap_err();
            assert!(error.contains(wanted), "{error}");
        }
    }

    #[tokio::test]
    async fn tasks_are_read_as_windows_and_spreadsheets_save_them() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), format!("\u{feff}{text}")).unwrap();
        write("marked.jsonl", "{\"id\":\"a\"}\r\n{\"id\":\"b\"}\r\n");
        write("table.CSV", "id;answer\r\na;\"1\r\n2\"\r\n");
        std::fs::write(dir.path().join("packed.jsonl.gz"), [0x1f, 0x8b, 8]).unwrap();
        assert_eq!(read("'marked.jsonl'", dir.path()).await.unwrap(), "{\"id\":\"a\"}\n{\"id\":\"b\"}\n");
        assert_eq!(read("'table.CSV'", dir.path()).await.unwrap(), "\n{\"id\":\"a\",\"answer\":\"1\\n2\"}\n");
        let error = format!("{:#}", read("'packed.jsonl.gz'", dir.path()).await.unwrap_err());
        assert!(error.contains("packed.jsonl.gz: expected a text file, got a file compressed by gzip"), "{error}");

        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let sheet = async || ([(CONTENT_TYPE, "text/csv; charset=utf-8")], "id,answer\na,1\n");
        let latin = async || b"{\"id\":\"gr\xfc\xdfe\"}".to_vec();
        let routes = Router::new().route("/export", get(sheet)).route("/latin", get(latin));
        tokio::spawn(async { axum::serve(listener, routes).await });
        let tasks = read(&format!("{{ url = '{url}/export' }}"), dir.path()).await.unwrap();
        assert_eq!(tasks, "\n{\"id\":\"a\",\"answer\":\"1\"}\n");
        let error = format!("{:#}", read(&format!("{{ url = '{url}/latin' }}"), dir.path()).await.unwrap_err());
        assert!(error.contains("which is 'ü' in Latin-1"), "{error}");
    }

    #[tokio::test]
    async fn a_program_or_service_gives_lines_and_failures_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let made = read(r#"{ command = ["sh", "-c", "echo '{\"id\":\"a\"}'"] }"#, dir.path()).await.unwrap();
        assert_eq!(made, "{\"id\":\"a\"}\n");
        for (source, wanted) in [
            (r#"{ command = ["sh", "-c", "exit 3"] }"#, "exit status: 3"),
            (r#"{ command = [] }"#, "expected one of `path`"),
            (r#"{ path = "a", url = "b" }"#, "expected one of `path`"),
            (r#"{ file = "a" }"#, "unknown field `file`"),
            (r#"{ url = "http://127.0.0.1:1/tasks" }"#, "http://127.0.0.1:1/tasks"),
            (r#"{ url = "http://127.0.0.1:1/tasks" }"#, "Connection refused"),
            (r#"{ url = "s3://bucket/tasks" }"#, "expected an http or https address, got s3"),
            ("'none.jsonl'", "none.jsonl"),
        ] {
            let e = format!("{:#}", read(source, dir.path()).await.unwrap_err());
            assert!(e.contains(wanted), "{source}: {e}");
        }
    }
}
