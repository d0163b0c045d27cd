//! A volunteer's tokens, read from the committed steps. So they outlast jobs and leaders, and the volunteer's absence.

use crate::NodeCore;
use crate::questions::QuestionError;
use crate::runtime::blocking;
use starling_protocol::volunteers::{CreditPage, JobCredit};
use starling_protocol::wire::ModelsCall;
use starling_protocol::{ModelName, NodeId, PolicyVersion};
use starling_storage::{StoreError, steps};

/// The steps that one call reads, because anybody may make it.
const PAGE_STEPS: usize = 64;

impl NodeCore {
    /// This node's tokens in the next steps of `model` behind the version `after`; `None` if no voter reports any step.
    pub async fn own_credit(&self, model: &ModelName, after: PolicyVersion) -> Option<CreditPage> {
        let call = ModelsCall::Credit { model: model.clone(), after };
        let mut with_gap = Vec::new();
        let mut is_any_silent = false;
        for voter in self.models().group_of(model) {
            let Ok(reply) = self.question(voter, &call).await else {
                is_any_silent = true;
                continue;
            };
            match reply.credit.filter(|page| page.until > after) {
                Some(page) if page.after <= after => return Some(page),
                page => with_gap.extend(page),
            }
        }
        // Steps are skipped only if no voter has them.
        with_gap.into_iter().filter(|_| !is_any_silent).min_by_key(|page| page.after)
    }

    pub(crate) async fn credit_of(
        &self,
        volunteer: NodeId,
        model: ModelName,
        mut after: PolicyVersion,
    ) -> Result<Option<CreditPage>, QuestionError> {
        let Some(state) = self.groups().state(&model).map(|state| state.get()) else { return Ok(None) };
        let store = self.store().clone();
        let read = move || -> Result<_, StoreError> {
            let mut page = None;
            for _ in 0..PAGE_STEPS {
                let next = PolicyVersion(after.0.saturating_add(1));
                let Some(step) = steps::first_from(&*store, &model, next)? else { break };
                let page = page.get_or_insert(CreditPage { after: step.parent, until: step.parent, jobs: Vec::new() });
                // A replica that has installed a snapshot lacks the steps in between.
                if step.parent != page.until {
                    break;
                }
                after = step.version;
                page.until = step.version;
                if let Some(&tokens) = step.metrics.volunteers.get(&volunteer) {
                    let (job, name) = match state.run(step.job) {
                        Some(run) => (run.id(), run.current_job().spec.name.clone()),
                        None => (step.job, String::new()),
                    };
                    JobCredit { model: model.clone(), job, name, tokens }.add_to(&mut page.jobs);
                }
            }
            Ok(page)
        };
        Ok(blocking(read).await??)
    }
}
