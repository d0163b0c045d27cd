//! Waits for judges that do not answer, or score nothing. A group that a judge cannot score is dropped after some
//! tries; a judge that fails group after group is at fault itself, and each further question would cost the group's
//! episodes, and money if a service is paid. So the job waits for such a judge, and asks it now and then until it
//! scores again.

use parking_lot::{Mutex, MutexGuard};
use starling_core::leader::JudgeFailure;
use starling_protocol::judge::JudgeSpec;
use starling_protocol::ledger::JudgedPlace;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Number of groups in a row without a score after which the judge is at fault.
const GROUPS_MAX: usize = 3;
/// Pause before a judge that does not answer is asked again.
const PAUSE_AWAY: Duration = Duration::from_secs(2);
/// First pause before a judge at fault is asked again; the pause doubles with each failure.
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// Longest such pause.
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// Number of judges whose failures are remembered; those of jobs that are over stay until there are more.
const JUDGES_MAX: usize = 64;

/// The failures of each judge since its last score.
#[derive(Debug, Default)]
pub(super) struct JudgeBackoff(Mutex<BTreeMap<String, Failures>>);

#[derive(Debug)]
struct Failures {
    groups: Vec<JudgedPlace>,
    why: String,
    /// The judge is not asked before this time.
    again: Option<Instant>,
    pause: Duration,
}

impl Failures {
    fn is_at_fault(&self) -> bool {
        self.groups.len() >= GROUPS_MAX
    }

    fn not_now(&self) -> JudgeFailure {
        let why = &self.why;
        JudgeFailure::NotNow(if self.is_at_fault() {
            format!("it scores nothing, and is asked again now and then: {why}")
        } else {
            why.clone()
        })
    }
}

/// The judge with its settings, as text: a judge that a new job changed counts as another one.
fn name(judge: &JudgeSpec) -> String {
    format!("{:?}", judge.by)
}

impl JudgeBackoff {
    /// Whether `judge` may be asked at `now`.
    ///
    /// # Errors
    /// [`JudgeFailure::NotNow`] with the last failure.
    pub(super) fn may_ask(&self, judge: &JudgeSpec, now: Instant) -> Result<(), JudgeFailure> {
        let mut known = self.known();
        let Some(failures) = known.get_mut(&name(judge)) else { return Ok(()) };
        let Some(again) = failures.again else { return Ok(()) };
        if now < again {
            return Err(failures.not_now());
        }
        // One group tries the judge for all others.
        failures.again = Some(now + failures.pause);
        if failures.is_at_fault() {
            failures.pause = (failures.pause * 2).min(PAUSE_MAX);
        }
        Ok(())
    }

    /// Whether the last question to `judge` failed: it is then asked before other judges, whose scores might be wasted.
    pub(super) fn is_in_doubt(&self, judge: &JudgeSpec) -> bool {
        self.known().contains_key(&name(judge))
    }

    /// `judge` gave its scores.
    pub(super) fn on_scores(&self, judge: &JudgeSpec) {
        self.known().remove(&name(judge));
    }

    /// `judge` gave no scores to the episodes at `place`. Returns the failure for the leader: the judge failed, or the
    /// leader has to wait for it.
    pub(super) fn on_failure(
        &self,
        judge: &JudgeSpec,
        place: JudgedPlace,
        failure: JudgeFailure,
        now: Instant,
    ) -> JudgeFailure {
        let mut known = self.known();
        if known.len() >= JUDGES_MAX {
            known.clear();
        }
        let new = || Failures { groups: Vec::new(), why: String::new(), again: None, pause: PAUSE_AWAY };
        let failures = known.entry(name(judge)).or_insert_with(new);
        match failure {
            JudgeFailure::NotNow(why) => {
                failures.why = why;
                failures.again.get_or_insert(now + PAUSE_AWAY);
            }
            JudgeFailure::Failed(why) => {
                if !failures.is_at_fault() && !failures.groups.contains(&place) {
                    failures.groups.push(place);
                }
                failures.why.clone_from(&why);
                if !failures.is_at_fault() {
                    failures.again = None;
                    return JudgeFailure::Failed(why);
                }
                failures.pause = failures.pause.max(PAUSE_MIN);
                failures.again.get_or_insert(now + PAUSE_MIN);
            }
        }
        failures.not_now()
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<String, Failures>> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_protocol::Term;
    use starling_protocol::ids::GroupId;
    use starling_protocol::judge::JudgedBy;

    fn place(seq: u64) -> JudgedPlace {
        JudgedPlace::Group(GroupId { term: Term(1), seq })
    }

    fn judge(program: &str) -> JudgeSpec {
        JudgeSpec { name: "j".into(), weight: 1.0, by: JudgedBy::Program(program.into()) }
    }

    #[test]
    fn a_judge_that_fails_every_group_is_waited_for_until_it_scores() {
        let (backoff, start) = (JudgeBackoff::default(), Instant::now());
        let (bad, good) = (judge("bad"), judge("good"));
        let at = |s: u64| start + Duration::from_secs(s);
        let fail = |group: u64, s| backoff.on_failure(&bad, place(group), JudgeFailure::Failed("no key".into()), at(s));
        let is_waited_for =
            |failure: &JudgeFailure| matches!(failure, JudgeFailure::NotNow(why) if why.contains("no key"));
        // One group tells nothing about the judge, however often it fails.
        for _ in 0..9 {
            assert_eq!(fail(1, 0), JudgeFailure::Failed("no key".into()));
        }
        assert!(!is_waited_for(&fail(2, 0)) && is_waited_for(&fail(3, 0)) && is_waited_for(&fail(1, 0)));
        let asked = (0..600).filter(|s| backoff.may_ask(&bad, at(*s)).is_ok()).collect::<Vec<_>>();
        assert_eq!(asked, [5, 10, 20, 40, 80, 160, 320], "ever more rarely");
        backoff.may_ask(&good, at(0)).unwrap();
        assert!(backoff.is_in_doubt(&bad) && !backoff.is_in_doubt(&good));
        backoff.on_scores(&bad);
        backoff.may_ask(&bad, at(600)).unwrap();
        assert!(!is_waited_for(&fail(4, 600)), "it begins anew");
    }

    #[test]
    fn a_judge_that_is_away_is_asked_by_one_group_at_a_time() {
        let (backoff, start, away) = (JudgeBackoff::default(), Instant::now(), judge("away"));
        let not_now = JudgeFailure::NotNow("busy".into());
        for i in 0..8 {
            assert_eq!(backoff.on_failure(&away, place(i), not_now.clone(), start), not_now);
        }
        assert_eq!(backoff.may_ask(&away, start), Err(not_now));
        let asked = (0..8).filter(|_| backoff.may_ask(&away, start + PAUSE_AWAY).is_ok()).count();
        assert_eq!(asked, 1);
    }
}
