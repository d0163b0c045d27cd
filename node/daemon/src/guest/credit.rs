//! A volunteer's own tokens in every job, kept in its data directory.

use super::totals_file;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use starling_api::data_dir::DataDir;
use starling_core::NodeCore;
use starling_protocol::volunteers::JobCredit;
use starling_protocol::{ModelName, PolicyVersion};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const FILE: &str = "credit.json";
const ASK_EVERY: Duration = Duration::from_secs(5);
/// The pages of one model that are read before the totals are saved.
const PAGES_MAX: usize = 16;
/// Beyond this number of jobs, of 300 bytes each, the oldest ones are added up.
const JOBS_MAX: usize = 1000;
const JOB_NAME_CHARS_MAX: usize = 128;

/// Both parts are saved together, so no step counts twice.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Totals {
    /// The last version of each model whose step is in `jobs`.
    counted: BTreeMap<ModelName, PolicyVersion>,
    jobs: Vec<JobCredit>,
}

impl Totals {
    fn add(&mut self, mut credit: JobCredit) {
        credit.name = credit.name.chars().take(JOB_NAME_CHARS_MAX).collect();
        credit.add_to(&mut self.jobs);
        if self.jobs.len() > JOBS_MAX {
            let merged = self.jobs.remove(1);
            self.jobs[0].tokens += merged.tokens;
            self.jobs[0].name = "(earlier jobs)".into();
        }
    }
}

#[derive(Debug)]
pub struct Credit {
    data: DataDir,
    totals: Mutex<Totals>,
}

impl Credit {
    pub(crate) fn load(data: &DataDir) -> Self {
        Self { data: data.clone(), totals: Mutex::new(totals_file::load(data, FILE)) }
    }

    pub(crate) fn jobs(&self) -> Vec<JobCredit> {
        self.totals.lock().jobs.clone()
    }

    /// Counts the new steps of every model for which this node is a volunteer. Never returns.
    pub(crate) async fn follow(self: Arc<Self>, core: Arc<NodeCore>) {
        loop {
            tokio::time::sleep(ASK_EVERY).await;
            let mut totals = self.totals.lock().clone();
            // A model looks private if its job has ended while this node was off.
            let mut models = core.models().with_private();
            models.retain(|announced| core.is_volunteer(&announced.model));
            for announced in models {
                for _ in 0..PAGES_MAX {
                    let counted = totals.counted.get(&announced.model).copied().unwrap_or_default();
                    if counted >= announced.version {
                        break;
                    }
                    let Some(page) = core.own_credit(&announced.model, counted).await else { break };
                    totals.counted.insert(announced.model.clone(), page.until);
                    page.jobs.into_iter().for_each(|credit| totals.add(credit));
                }
            }
            if *self.totals.lock() != totals {
                let (credit, mut saved) = (self.clone(), totals.clone());
                // The file must not name a private model for which this node has done nothing.
                let has_served = |model: &ModelName| totals.jobs.iter().any(|job| job.model == *model);
                saved.counted.retain(|model, _| has_served(model) || !core.models().is_private(model));
                let save = move || {
                    totals_file::save(&credit.data, FILE, &saved);
                    *credit.totals.lock() = totals;
                };
                let _cancelled = tokio::task::spawn_blocking(save).await;
            }
        }
    }
}
