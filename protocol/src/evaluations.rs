//! The finished evaluations of a job. A model may have thousands, so a step neither copies nor compares them.

use crate::assignment::EvalPhase;
use crate::ids::{JobId, PolicyVersion};
use crate::step::EvaluationCompleted;
use serde::{Deserialize, Serialize};
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

/// Tells an evaluation from all others of its model.
type Key = (JobId, EvalPhase, PolicyVersion);

/// A job's evaluations, the oldest first. Clones share them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Evaluations {
    list: Arc<Vec<EvaluationCompleted>>,
    /// The first result of [`Evaluations::best_after`] as an index, with the evaluation that it started from.
    #[serde(skip)]
    best: Arc<OnceLock<(Option<Key>, Option<usize>)>>,
}

impl Evaluations {
    /// The list, for a change that other clones do not see.
    pub fn to_mut(&mut self) -> &mut Vec<EvaluationCompleted> {
        self.best = Arc::default();
        Arc::make_mut(&mut self.list)
    }

    /// The number of evaluations with which both lists begin.
    #[must_use]
    pub fn common_len(&self, other: &Self) -> usize {
        if Arc::ptr_eq(&self.list, &other.list) {
            return self.len();
        }
        self.iter().zip(other.iter()).take_while(|(own, theirs)| own == theirs).count()
    }

    /// The evaluation that is left as the best one if each is compared with the best before it, beginning with `former`.
    /// `None` if that is still `former`. Every call must pass the same comparison.
    pub(crate) fn best_after(
        &self,
        former: Option<&EvaluationCompleted>,
        is_better: impl Fn(&EvaluationCompleted, &EvaluationCompleted) -> bool,
    ) -> Option<&EvaluationCompleted> {
        let find = || {
            (0..self.len()).fold(None, |best: Option<usize>, next| {
                let rival = best.map(|index| &self[index]).or(former);
                if rival.is_none_or(|rival| is_better(&self[next], rival)) { Some(next) } else { best }
            })
        };
        let key = former.map(|it| (it.job, it.phase, it.version));
        let (known_for, known) = self.best.get_or_init(|| (key, find()));
        self.get(if *known_for == key { *known } else { find() }?)
    }
}

impl Deref for Evaluations {
    type Target = [EvaluationCompleted];

    fn deref(&self) -> &Self::Target {
        &self.list
    }
}

impl PartialEq for Evaluations {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.common_len(other) == self.len()
    }
}
