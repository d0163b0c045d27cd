//! A job file: whether it can be submitted, and whether this mesh can run it.

use starling_api::types::doctor::{Diagnosis, Fault, Finding, Outcome};
use starling_api::types::jobs::{ModelSource, Submission};
use starling_api::types::models::ModelList;
use starling_api::types::nodes::NodeList;
use starling_job::job_file::{ReadJob, read_job};
use starling_protocol::ModelName;
use starling_protocol::job::TrainerSpec;
use starling_protocol::judge::{JudgeModel, JudgedBy};
use starling_protocol::record::Role;
use std::path::{Path, PathBuf};

/// What the mesh has for jobs, as its nodes' records say.
#[derive(Debug, Default)]
pub struct Offered {
    /// Agents at once, on all clients that give compute.
    agent_slots: u64,
    servers: usize,
    models: Vec<String>,
    /// Judges and services of the node that was asked.
    judges: Vec<String>,
    services: Vec<String>,
}

impl Offered {
    /// From the answers to `GET /nodes` and `GET /models`, and from what the node found.
    #[must_use]
    pub fn new(nodes: &NodeList, models: &ModelList, examined: &Diagnosis) -> Self {
        let records =
            || nodes.nodes.iter().filter(|node| node.live && node.record.paused.is_none()).map(|node| &node.record);
        Self {
            agent_slots: records().map(|record| u64::from(record.agent_slots)).sum(),
            servers: records().filter(|record| record.roles.contains(&Role::Server)).count(),
            models: models.models.iter().map(|entry| entry.model.to_string()).collect(),
            judges: examined.judges.clone(),
            services: examined.services.clone(),
        }
    }
}

/// What a job trains, for the checks of memory and disk.
#[derive(Debug)]
pub struct JobTrainer {
    pub(crate) model: ModelName,
    /// The folder or file from which the job imports the model.
    pub(crate) path: Option<PathBuf>,
    pub(crate) quantize: Option<starling_api::types::jobs::Quantization>,
    pub(crate) trainer: TrainerSpec,
    pub(crate) teacher: Option<ModelSource>,
}

impl From<&Submission> for JobTrainer {
    fn from(job: &Submission) -> Self {
        let path = job.model.path.clone();
        Self {
            model: job.spec.model.clone(),
            path,
            quantize: job.model.quantize,
            trainer: job.spec.trainer_spec(),
            teacher: job.teacher.clone(),
        }
    }
}

/// Reads the job as `starling job submit` does, with its tasks.
///
/// # Errors
/// The refusal, which names the field or file.
pub async fn read(file: &Path) -> Result<ReadJob, String> {
    read_job(file, &mut |_chunk| Ok(())).await.map_err(|e| format!("{e:#}"))
}

/// `offered` is `None` where no node runs.
pub fn judge(job: &Result<Submission, String>, offered: Option<&Offered>) -> Vec<Outcome> {
    let job = match job {
        Ok(job) => job,
        Err(why) => {
            let remedy = "Correct it: docs/reference/job-file.md has all keys.";
            let finding = Finding::new(Fault::JobFile, "the job file has a mistake", "no node takes the job", remedy);
            return vec![Outcome::Fault(finding.saying(why))];
        }
    };
    let mut outcomes = vec![Outcome::Fine("the file and its tasks can be read".into())];
    let Some(offered) = offered else {
        outcomes.push(Outcome::NotMeasured(super::NO_NODE.into()));
        return outcomes;
    };
    let episodes = job.spec.groups_per_step * job.spec.group_size;
    match offered.agent_slots {
        _ if job.spec.groups_by_task_id() || job.spec.supervised => {}
        0 => outcomes.push(Outcome::Fault(Finding::new(
            Fault::JobClients,
            format!("no client of the mesh runs agents, and a step needs {episodes} episodes"),
            "the job waits at its first step",
            "Start one: `starling join ticket.txt --role client --agent …`.",
        ))),
        slots => outcomes.push(Outcome::Fine(format!("{slots} of a step's {episodes} episodes run at once"))),
    }
    outcomes.extend(job.spec.judging.judges.iter().filter_map(|judge| judge_of(&judge.name, &judge.by, offered)));
    outcomes
}

/// A judge that cannot score, if that is known.
fn judge_of(name: &str, by: &JudgedBy, offered: &Offered) -> Option<Outcome> {
    let is_known = |model: &str| offered.models.iter().any(|known| known == model);
    let (needs, whom, remedy) = match by {
        JudgedBy::Program(program) if !offered.judges.contains(program) => {
            ("a program", program.as_str(), format!("Start the servers with --judge {program}=COMMAND."))
        }
        JudgedBy::Rubric(JudgeModel::Mesh(model), _) | JudgedBy::Compare(JudgeModel::Mesh(model), _)
            if !is_known(model.as_str()) =>
        {
            ("a model", model.as_str(), format!("Add it: `starling node run --role server --model {model}=PATH`."))
        }
        JudgedBy::Rubric(JudgeModel::Service { service, .. }, _)
        | JudgedBy::Compare(JudgeModel::Service { service, .. }, _)
            if !offered.services.contains(service) =>
        {
            ("a service", service.as_str(), format!("Start the servers with --service {service}=URL."))
        }
        _ => return None,
    };
    if needs != "a model" && offered.servers > 1 {
        let why = format!("this node lacks {needs} that a judge needs; other servers may have it");
        return Some(Outcome::NotMeasured(why));
    }
    let finding = Finding::new(
        Fault::JobJudge,
        format!("a judge of the job needs {needs} that no server has"),
        "groups wait for its scores",
        remedy,
    );
    Some(Outcome::Fault(finding.saying(format!("{name}: {whom}"))))
}

#[cfg(test)]
mod tests {
    use super::super::tests::ids;
    use super::*;
    use starling_api::types::models::ModelEntry;
    use starling_api::types::nodes::NodeEntry;
    use starling_protocol::PolicyVersion;
    use starling_protocol::record::NodeRecord;

    const JOB: &str = "name='a'\nsteps=1\nmodel={name='m'}\n[[tasks]]\nname='t'\ntrain='t.jsonl'\n";

    fn offered(agent_slots: u32, servers: usize) -> Offered {
        let node = |live, role, agent_slots| NodeEntry {
            live,
            record: NodeRecord { roles: vec![role], agent_slots, ..NodeRecord::default() },
            ..NodeEntry::default()
        };
        let others = vec![node(true, Role::Client, agent_slots), node(false, Role::Server, 64)];
        let nodes = NodeList { nodes: [vec![node(true, Role::Server, 0); servers], others].concat() };
        let (model, version) = ("m".parse().unwrap(), PolicyVersion(0));
        let model = ModelEntry {
            model,
            version,
            leader: None,
            lost_quorum: false,
            job: None,
            served_by: Vec::new(),
            moved_to: None,
        };
        let examined = Diagnosis { judges: vec!["tests".into()], ..Diagnosis::default() };
        Offered::new(&nodes, &ModelList { models: vec![model] }, &examined)
    }

    async fn found(more: &str, offered: Option<&Offered>) -> Vec<Outcome> {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("t.jsonl"), "{\"id\":\"a\"}\n").unwrap();
        std::fs::write(folder.path().join("job.toml"), format!("{JOB}{more}")).unwrap();
        judge(&read(&folder.path().join("job.toml")).await.map(|job| job.submission), offered)
    }

    #[tokio::test]
    async fn a_mistake_in_the_file_is_told_in_the_reader_s_words() {
        assert_eq!(ids(&found("", None).await), [""; 0]);
        let wrong = found("heldout='missing.jsonl'\n", None).await;
        assert_eq!(ids(&wrong), ["job-file"]);
        assert!(format!("{wrong:?}").contains("missing.jsonl"), "{wrong:?}");
        let missing = read(Path::new("/no/such/job.toml")).await.map(|job| job.submission);
        assert_eq!(ids(&judge(&missing, None)), ["job-file"]);
    }

    #[tokio::test]
    async fn a_job_needs_clients_and_its_judges() {
        assert_eq!(ids(&found("", Some(&offered(4, 1))).await), [""; 0]);
        assert_eq!(ids(&found("", Some(&offered(0, 1))).await), ["job-clients"]);
        let judges = |name: &str| format!("[[judges]]\nname='j'\nprogram='{name}'\n");
        assert_eq!(ids(&found(&judges("tests"), Some(&offered(4, 1))).await), [""; 0]);
        assert_eq!(ids(&found(&judges("style"), Some(&offered(4, 1))).await), ["job-judge"]);
        assert_eq!(ids(&found(&judges("style"), Some(&offered(4, 2))).await), [""; 0], "another server may have it");
        let model = "[[judges]]\nname='j'\nrubric='kind'\nmodel='other'\n";
        assert_eq!(ids(&found(model, Some(&offered(4, 2))).await), ["job-judge"]);
    }
}
