//! A job file: whether it can be submitted, and whether this mesh can run it.

use super::Examined;
use super::finding::{Fault, Finding, Outcome};
use crate::job_file::{JobFile, Submission};
use anyhow::Context;
use serde_json::Value;
use starling_protocol::judge::{JudgeModel, JudgedBy};
use starling_protocol::text_file;
use std::path::Path;

/// What the mesh has for jobs, as its nodes' records say.
#[derive(Debug, Default)]
pub(crate) struct Offered {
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
    pub(crate) fn new(nodes: &Value, models: &Value, examined: &Examined) -> Self {
        let nodes = nodes["nodes"].as_array().into_iter().flatten().filter(|node| node["live"] == true);
        let records: Vec<&Value> =
            nodes.map(|node| &node["record"]).filter(|record| record["paused"].is_null()).collect();
        let is_server =
            |record: &&&Value| record["roles"].as_array().is_some_and(|roles| roles.iter().any(|r| r == "server"));
        let names = models["models"].as_array().into_iter().flatten().filter_map(|model| model["model"].as_str());
        Self {
            agent_slots: records.iter().filter_map(|record| record["agent_slots"].as_u64()).sum(),
            servers: records.iter().filter(is_server).count(),
            models: names.map(str::to_owned).collect(),
            judges: examined.judges.clone(),
            services: examined.services.clone(),
        }
    }
}

/// Reads the job as `starling job submit` does, with its tasks.
///
/// # Errors
/// The refusal, which names the field or file.
pub(crate) async fn read(file: &Path) -> Result<Submission, String> {
    let read = async {
        let text = text_file::read(std::fs::read(file)?)?;
        let base = file.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
        JobFile::parse(&text)?.into_submission(base).await.context("it can be read")
    };
    read.await.map_err(|e| format!("{e:#}").trim_start_matches("it can be read: ").to_owned())
}

/// `offered` is `None` where no node runs.
pub(crate) fn judge(job: &Result<Submission, String>, offered: Option<&Offered>) -> Vec<Outcome> {
    let job = match job {
        Ok(job) => job,
        Err(why) => {
            let remedy = "Correct it: docs/training/jobs.md has all keys.";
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
        _ if job.spec.has_callers_tasks() => {}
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
            ("a model", model.as_str(), format!("Bring it: `starling node run --role server --model {model}=PATH`."))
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
    use serde_json::json;

    const JOB: &str = "name='a'\nsteps=1\nmodel={name='m'}\n[[tasks]]\nname='t'\ntrain='t.jsonl'\n";

    fn offered(agent_slots: u64, servers: usize) -> Offered {
        let server = json!({ "live": true, "record": { "roles": ["server"], "agent_slots": 0, "paused": null } });
        let client =
            json!({ "live": true, "record": { "roles": ["client"], "agent_slots": agent_slots, "paused": null } });
        let gone = json!({ "live": false, "record": { "roles": ["server"], "agent_slots": 64, "paused": null } });
        let nodes = [vec![server; servers], vec![client, gone]].concat();
        let nodes = json!({ "nodes": nodes });
        let examined = Examined { judges: vec!["tests".into()], ..Examined::default() };
        Offered::new(&nodes, &json!({ "models": [{ "model": "m" }] }), &examined)
    }

    async fn found(more: &str, offered: Option<&Offered>) -> Vec<Outcome> {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("t.jsonl"), "{\"id\":\"a\"}\n").unwrap();
        std::fs::write(folder.path().join("job.toml"), format!("{JOB}{more}")).unwrap();
        judge(&read(&folder.path().join("job.toml")).await, offered)
    }

    #[tokio::test]
    async fn a_mistake_in_the_file_is_told_in_the_reader_s_words() {
        assert_eq!(ids(&found("", None).await), [""; 0]);
        let wrong = found("heldout='missing.jsonl'\n", None).await;
        assert_eq!(ids(&wrong), ["job-file"]);
        assert!(format!("{wrong:?}").contains("missing.jsonl"), "{wrong:?}");
        assert_eq!(ids(&judge(&read(Path::new("/no/such/job.toml")).await, None)), ["job-file"]);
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
