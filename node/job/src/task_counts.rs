//! How many tasks each set of a job has. A count that surprises the submitter shows that a source was misread.

use serde::Serialize;
use starling_protocol::words::count;
use std::fmt;

/// The size of one task set.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct TaskCount {
    pub name: String,
    /// Training tasks.
    pub train: usize,
    /// Held-out tasks; `None` for a set without `heldout`.
    pub heldout: Option<usize>,
    /// The datasets of the Hub that they came from, each as `owner/name@commit`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub datasets: Vec<String>,
}

impl fmt::Display for TaskCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let train = (self.train > 0).then(|| count(self.train, "training task"));
        let counts: Vec<_> = train.into_iter().chain(self.heldout.map(|tasks| count(tasks, "held-out task"))).collect();
        write!(f, "task set {}: {}", self.name, counts.join(", "))?;
        if self.datasets.is_empty() { Ok(()) } else { write!(f, ", from {}", self.datasets.join(" and ")) }
    }
}

#[cfg(test)]
mod tests {
    use crate::job_file::JobFile;

    #[tokio::test]
    async fn each_set_is_counted_by_its_tasks_and_not_by_its_lines() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("a.csv"), "id,question\n1,\"two\nlines\"\n\n2,x\n3,y\n").unwrap();
        std::fs::write(dir.path().join("b.jsonl"), "\n{\"id\":\"b\"}\n \n").unwrap();
        let job = "name='j'\nsteps=1\nmodel={name='m'}\n[[tasks]]\nname='a'\ntrain='a.csv'\nheldout='b.jsonl'\n\
                   [[tasks]]\nname='b'\ntrain='b.jsonl'\n";
        let job = JobFile::parse(job).unwrap().read_tasks(dir.path(), None).await.unwrap();
        let lines: Vec<String> = job.task_sets.iter().map(ToString::to_string).collect();
        assert_eq!(lines, ["task set a: 3 training tasks, 1 held-out task", "task set b: 1 training task"]);
    }
}
