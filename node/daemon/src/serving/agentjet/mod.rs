//! The training side of AgentJet's swarm API: its engine is a job whose tasks come from callers.

mod config;

use crate::config::settings::model_source;
use crate::node::Node;
use crate::proposal;
use crate::submission::submit_job;
use async_trait::async_trait;
use axum::body::Bytes;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use starling_api::data_dir::DataDir;
use starling_api::types::jobs::{ModelSource, Submission};
use starling_core::client::CollectionError;
use starling_gateway::agentjet::{ConfigError, Configured, NoRound, Round, Training};
use starling_protocol::control::{ControlEntry, JobEnd};
use starling_protocol::wire::WaitReason;
use starling_protocol::{Hash, JobId, ModelName, PolicyVersion};
use std::io::Cursor;
use std::time::{Duration, Instant};

/// A node that has just started hears of the mesh's models within this time: until then its engine is not called
/// offline, which would send clients away.
const HEARS_WITHIN: Duration = Duration::from_secs(30);
/// File in the node's folder that remembers the engine.
const FILE: &str = "agentjet.json";

/// The job that the node's AgentJet clients train.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Bound {
    model: ModelName,
    job: JobId,
}

#[derive(Debug)]
pub(crate) struct NodeTraining {
    node: Node,
    data: DataDir,
    started: Instant,
    bound: Mutex<Option<Bound>>,
    configured: Mutex<Option<Submission>>,
}

impl NodeTraining {
    /// The training side of `node`, whose folder is `data`.
    #[must_use]
    pub(crate) fn new(node: Node, data: DataDir) -> Self {
        let bound =
            std::fs::read_to_string(data.path().join(FILE)).ok().and_then(|text| serde_json::from_str(&text).ok());
        let (bound, configured) = (Mutex::new(bound), Mutex::default());
        Self { node, data, started: Instant::now(), bound, configured }
    }

    fn bound(&self) -> MutexGuard<'_, Option<Bound>> {
        self.bound.lock()
    }

    /// Binds the node's clients to this job, also after a restart.
    fn bind(&self, to: Bound) {
        let mut bound = self.bound();
        if bound.as_ref() == Some(&to) {
            return;
        }
        if let Err(error) = self.data.write_json(FILE, &to) {
            tracing::warn!(%error, "cannot remember which job AgentJet's clients train");
        }
        *bound = Some(to);
    }

    /// The model of the node's own job first, then all others that are being trained: any node may have started a job.
    fn candidates(&self) -> Vec<ModelName> {
        let own = self.bound().as_ref().map(|b| b.model.clone());
        let known = self.node.core.models().list();
        let own = own.filter(|m| known.iter().any(|a| a.model == *m));
        let others = known.into_iter().filter(|a| a.running_job.is_some() && Some(&a.model) != own.as_ref());
        own.clone().into_iter().chain(others.map(|a| a.model)).collect()
    }

    /// The model that a configuration names: one of the mesh, or a folder or file on this machine.
    fn find_model(&self, path: &str) -> Result<ModelSource, ConfigError> {
        let expected = "a model of the mesh, or a Hugging Face directory or GGUF file on the node's machine";
        let wrong = || ConfigError { key: config::MODEL_PATH.into(), expected: expected.into(), got: path.into() };
        let known = |name: &ModelName| {
            self.node.core.models().get(name).is_some() || name.as_str() == starling_api::EMBEDDED_MODEL
        };
        let name: Option<ModelName> = path.parse().ok();
        if let Some(name) = name.filter(known) {
            return Ok(ModelSource::named(name));
        }
        let (name, file) = model_source(path).map_err(|_missing| wrong())?;
        Ok(ModelSource { path: Some(file), ..ModelSource::named(name) })
    }
}

#[async_trait]
impl Training for NodeTraining {
    async fn round(&self, version: PolicyVersion, agreeing: Vec<String>) -> Result<Round, NoRound> {
        let own = self.bound().clone();
        let client = self.node.backend.client();
        let mut why = "no job runs whose tasks come from callers".to_owned();
        for model in self.candidates() {
            let is_own = own.as_ref().is_some_and(|b| b.model == model);
            match client.collection(&model, version, agreeing.clone()).await {
                Ok(status) => {
                    self.bind(Bound { model: model.clone(), job: status.job });
                    return Ok(Round { model, status: *status });
                }
                Err(e @ CollectionError::None { .. }) => match &e {
                    CollectionError::None { reason: WaitReason::LeaderStarting, .. } => {
                        return Err(NoRound::Booting(e.to_string()));
                    }
                    CollectionError::None { reason: WaitReason::TasksOfJob { queued: true }, .. } => {
                        return Err(NoRound::Booting(format!("{e}; the one for callers waits for its end")));
                    }
                    _ if is_own => why = e.to_string(),
                    _ => {}
                },
                Err(CollectionError::NoAnswer(e)) if is_own => return Err(NoRound::Unreachable(e)),
                Err(CollectionError::NoAnswer(_)) => {}
            }
        }
        if own.is_some_and(|b| self.node.core.models().get(&b.model).is_none()) && self.started.elapsed() < HEARS_WITHIN
        {
            return Err(NoRound::Unreachable("this node has just started and hears of its model soon".into()));
        }
        Err(NoRound::Offline(why))
    }

    async fn configure(&self, yaml: &str) -> Result<Configured, ConfigError> {
        let (submission, configured) = config::read(yaml, |path| self.find_model(path))?;
        *self.configured.lock() = Some(submission);
        Ok(configured)
    }

    async fn start(&self) -> Result<(), String> {
        let submission = self.configured.lock().clone();
        let submission = submission.ok_or("no configuration yet: call sync_train_config first")?;
        let report = Box::pin(submit_job(&self.node, submission)).await.map_err(|e| e.to_string())?;
        self.bind(Bound { model: report.model, job: report.job });
        Ok(())
    }

    async fn stop(&self) -> Result<(), String> {
        let Some(Bound { model, job }) = self.bound().clone() else { return Ok(()) };
        let entry = ControlEntry::JobEnded { job, end: JobEnd::Stopped, by: None };
        proposal::commit(&self.node.core, &model, entry).await.map_err(|e| e.to_string())
    }

    async fn keep_code(&self, archive: Bytes) -> Result<String, String> {
        check_archive(&archive)?;
        let folder = self.data.path().join("agentjet-code");
        let path = folder.join(format!("{}.zip", Hash::of(&archive)));
        let written = async {
            tokio::fs::create_dir_all(&folder).await?;
            tokio::fs::write(&path, &archive).await
        };
        written.await.map_err(|e| format!("{}: {e}", path.display()))?;
        Ok(path.display().to_string())
    }

    fn data_dir(&self) -> String {
        self.data.path().display().to_string()
    }
}

/// An archive of the `ajet` package and nothing else. It is kept packed, as Python imports it: no name in it becomes a
/// path.
fn check_archive(archive: &[u8]) -> Result<(), String> {
    let archive = zip::ZipArchive::new(Cursor::new(archive)).map_err(|e| format!("expected a zip archive: {e}"))?;
    let mut members = 0;
    for name in archive.file_names() {
        let name = name.map_err(|e| e.to_string())?;
        if !name.starts_with("ajet/") || name.split('/').any(|part| part == "..") {
            return Err(format!("expected members below `ajet/` only, got {name:?}"));
        }
        members += 1;
    }
    if members == 0 { Err("the archive is empty".into()) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Python: `zipfile.ZipFile(f, "w").writestr(name, "")`, as bytes: local header, central directory, end.
    fn archive(name: &str) -> Vec<u8> {
        let len = u16::try_from(name.len()).unwrap().to_le_bytes();
        let mut zip = b"PK\x03\x04\x14\0\0\0\0\0\0\0\x21\0\0\0\0\0\0\0\0\0\0\0\0\0".to_vec();
        zip.extend(len);
        zip.extend([0, 0]);
        zip.extend(name.as_bytes());
        let directory = zip.len();
        zip.extend(b"PK\x01\x02\x14\x03\x14\0\0\0\0\0\0\0\x21\0\0\0\0\0\0\0\0\0\0\0\0\0");
        zip.extend(len);
        zip.extend([0; 16]);
        zip.extend(name.as_bytes());
        let directory_len = zip.len() - directory;
        zip.extend(b"PK\x05\x06\0\0\0\0\x01\0\x01\0");
        zip.extend(u32::try_from(directory_len).unwrap().to_le_bytes());
        zip.extend(u32::try_from(directory).unwrap().to_le_bytes());
        zip.extend([0, 0]);
        zip
    }

    #[test]
    fn only_archives_of_the_package_are_kept() {
        assert_eq!(check_archive(&archive("ajet/__init__.py")), Ok(()));
        for bad in ["ajet/../../etc/passwd", "/ajet/x.py", "other/x.py", "ajet"] {
            assert!(check_archive(&archive(bad)).unwrap_err().contains(bad), "{bad}");
        }
        assert!(check_archive(b"not a zip").unwrap_err().contains("zip"));
    }
}
