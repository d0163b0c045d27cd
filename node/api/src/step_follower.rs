//! Follows the steps of a job, also when its model goes on in another branch.

use crate::client::AdminClient;
use crate::routes;
use crate::types::jobs::{Job, StepsQuery};
use starling_protocol::step::StepSummary;

/// The steps of one job, as far as they were read.
#[derive(Clone, Debug, Default)]
pub struct StepFollower {
    steps: Vec<StepSummary>,
}

impl StepFollower {
    /// The steps in the order of their numbers.
    #[must_use]
    pub fn steps(&self) -> &[StepSummary] {
        &self.steps
    }

    /// Reads what is new of `job`, and returns those steps. After a change of branch, they replace the steps that had
    /// their numbers.
    ///
    /// # Errors
    /// When the node cannot be asked.
    pub async fn update(&mut self, client: &AdminClient, job: &Job) -> anyhow::Result<&[StepSummary]> {
        self.steps.retain(|step| step.job == job.job);
        let last = self.steps.last().map(|step| step.version);
        if job.steps == job.first_step && last.is_none() || job.version == last {
            return Ok(&[]);
        }
        let query = StepsQuery { from: last.unwrap_or_default().0, job: Some(job.job), flat: false };
        Ok(self.merge(client.call(routes::STEPS.at(&job.model), &query).await?.steps))
    }

    fn merge(&mut self, listed: Vec<StepSummary>) -> &[StepSummary] {
        let before = listed.first().map_or(0, |first| self.steps.partition_point(|step| step.step < first.step));
        let known =
            self.steps[before..].iter().zip(&listed).take_while(|(old, new)| old.version == new.version).count();
        self.steps.truncate(before);
        self.steps.extend(listed);
        &self.steps[before + known..]
    }
}

impl FromIterator<StepSummary> for StepFollower {
    fn from_iter<I: IntoIterator<Item = StepSummary>>(steps: I) -> Self {
        Self { steps: steps.into_iter().collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::examples;
    use starling_protocol::PolicyVersion;

    #[test]
    fn steps_of_the_branch_that_goes_on_replace_those_with_their_numbers() {
        let listed = |steps: &[(u64, u64)]| {
            let step = |(step, version): &(u64, u64)| StepSummary { step: *step, ..examples::step(1, *version) };
            steps.iter().map(step).collect::<Vec<_>>()
        };
        let numbers = |steps: &[StepSummary]| steps.iter().map(|it| (it.step, it.version)).collect::<Vec<_>>();
        let mut follower = StepFollower::default();
        assert_eq!(follower.merge(listed(&[(1, 11), (2, 12), (3, 53)])).len(), 3);
        assert_eq!(numbers(follower.merge(listed(&[(3, 53), (4, 54)]))), [(4, PolicyVersion(54))]);
        assert!(follower.merge(listed(&[(4, 54)])).is_empty());
        let winner = listed(&[(1, 11), (2, 12), (3, 13)]);
        assert_eq!(numbers(follower.merge(winner.clone())), [(3, PolicyVersion(13))]);
        assert_eq!(follower.steps(), winner);
    }
}
