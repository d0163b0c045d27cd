//! Which models a server loads, and whose trainers it has room for. The decision is a pure function of their claims.
//!
//! Jobs go first, in the order of their submission, and each with all the models that its episodes need. Models with
//! requests follow, and idle ones get what is left.

use starling_compute::ModelNeed;
use starling_protocol::job::TrainerSpec;
use starling_protocol::{ModelName, Timestamp};
use std::collections::{BTreeMap, BTreeSet};

/// A server that has so many models loaded keeps no further one that is not in use.
pub(super) const LOADED_MAX: usize = 16;
/// The limit for models that are in use. A node's record has room for about so many.
const IN_USE_MAX: usize = 96;

/// How much a model is asked for outside of jobs, the most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Demand {
    /// It has a place, and requests run or wait.
    Busy,
    /// It has no place, and requests wait.
    Awaited,
    Recent,
    /// It is loaded while there is room.
    Idle,
    None,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Claim {
    pub(super) model: ModelName,
    /// What it takes without a trainer; `None` if this server does not serve it.
    pub(super) need: Option<ModelNeed>,
    pub(super) demand: Demand,
    pub(super) job: Option<JobClaim>,
}

/// A model's running job.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct JobClaim {
    /// Such as `job sums of qwen`.
    pub(super) label: String,
    pub(super) submitted: Timestamp,
    /// The models that learn from its episodes, by jobs of their own.
    pub(super) partners: Vec<ModelName>,
    /// Its teacher, its judges and its frozen roles.
    pub(super) helpers: Vec<ModelName>,
    /// The model whose rated calls the job trains on. Its users come first where the device cannot hold both.
    pub(super) served: Option<ModelName>,
    /// `None` if this server could not even train it alone.
    pub(super) trainer: Option<TrainerSpec>,
    pub(super) training: Training,
}

/// This server's part in a job's steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Training {
    Elsewhere,
    /// It is asked for parts of steps, which it computes if there is room.
    Offered,
    /// It leads the job, and has no trainer yet.
    Due,
    Running,
}

#[derive(Debug, Default)]
pub(super) struct Admitted {
    pub(super) needs: Vec<ModelNeed>,
    /// Why a needed model is not among `needs`, or is there without the trainer of its job.
    pub(super) waits: BTreeMap<ModelName, String>,
}

/// The models of all running jobs, with their partners and helpers.
pub(super) fn needed_by_jobs(claims: &[Claim]) -> BTreeSet<ModelName> {
    let jobs = claims.iter().filter_map(|claim| Some((&claim.model, claim.job.as_ref()?)));
    jobs.flat_map(|(own, job)| job.helpers.iter().chain(&job.partners).chain(&job.served).chain([own]))
        .cloned()
        .collect()
}

/// Jobs that can only make progress together, and their models on this server.
struct Team<'a> {
    jobs: Vec<&'a JobClaim>,
    needs: Vec<ModelNeed>,
}

impl<'a> Team<'a> {
    fn of(claim: &'a Claim, all: &'a [Claim]) -> Option<Self> {
        let job = claim.job.as_ref()?;
        let is_partner = all.iter().filter_map(|other| other.job.as_ref()).any(|it| it.partners.contains(&claim.model));
        if is_partner && job.partners.is_empty() {
            return None;
        }
        let find = |model: &ModelName| all.iter().find(|other| other.model == *model);
        let learners: Vec<&Claim> = [claim].into_iter().chain(job.partners.iter().filter_map(find)).collect();
        let jobs: Vec<&JobClaim> = learners.iter().filter_map(|learner| learner.job.as_ref()).collect();
        let with_trainer = |learner: &&Claim| {
            let here = learner.job.as_ref().filter(|job| matches!(job.training, Training::Due | Training::Running));
            Some(ModelNeed { trainer: here.and_then(|job| job.trainer.clone()), ..learner.need.clone()? })
        };
        let helpers = jobs.iter().flat_map(|job| &job.helpers).filter_map(|helper| find(helper)?.need.clone());
        let served = job.served.iter().filter_map(|served| find(served)?.need.clone());
        let needs: Vec<_> = served.chain(learners.iter().filter_map(with_trainer)).chain(helpers).collect();
        (!needs.is_empty()).then(|| Self { jobs, needs: joined(&[], &needs) })
    }

    /// Whether all its trainers here run. A team with only some of them keeps no place, or two could block each other.
    fn is_running(&self) -> bool {
        let has = |training| self.jobs.iter().any(|job| job.training == training);
        has(Training::Running) && !has(Training::Due)
    }

    fn order(&self) -> impl Ord + use<> {
        let awaits_larger_server = self.jobs.iter().any(|job| job.training == Training::Due && job.trainer.is_none());
        (!self.is_running(), awaits_larger_server, self.jobs.iter().map(|job| job.submitted).min())
    }
}

/// Both lists with each model once, and with its trainer if either has that.
fn joined(present: &[ModelNeed], more: &[ModelNeed]) -> Vec<ModelNeed> {
    let mut all = present.to_vec();
    for need in more {
        match all.iter_mut().find(|other| other.outlook.model == need.outlook.model) {
            Some(same) => same.trainer = same.trainer.take().or_else(|| need.trainer.clone()),
            None => all.push(need.clone()),
        }
    }
    all
}

impl Admitted {
    /// `claims` are sorted by their demand. Idle models are admitted while there are fewer than [`LOADED_MAX`] in all.
    pub(super) fn decide(claims: &[Claim], fit_together: impl Fn(&[ModelNeed]) -> bool) -> Self {
        let fits = |needs: &[ModelNeed]| needs.len() <= 1 || needs.len() <= IN_USE_MAX && fit_together(needs);
        let mut admitted = Self::default();
        let last_job = admitted.add_jobs(claims, &fits);
        let of_jobs = admitted.needs.len();
        let behind = match last_job {
            Some(job) => format!("waiting for memory, which {job} uses"),
            None => "waiting for memory, which the requests of other models use".to_owned(),
        };
        admitted.add_other_trainers(claims, &fits);
        for claim in claims.iter().filter(|claim| claim.demand != Demand::None) {
            let is_decided = admitted.get(&claim.model).is_some() || admitted.waits.contains_key(&claim.model);
            let Some(need) = claim.need.as_ref().filter(|_| !is_decided) else { continue };
            let is_in_use = claim.demand <= Demand::Awaited;
            let limit = if is_in_use { of_jobs + LOADED_MAX } else { LOADED_MAX };
            let need = ModelNeed { is_idle: claim.demand == Demand::Idle, ..need.clone() };
            let is_added = admitted.needs.len() < limit && admitted.add(&[need], &fits);
            if is_in_use && !is_added {
                admitted.waits.insert(claim.model.clone(), behind.clone());
            }
        }
        admitted
    }

    pub(super) fn get(&self, model: &ModelName) -> Option<&ModelNeed> {
        self.needs.iter().find(|need| need.outlook.model.as_ref() == Some(model))
    }

    /// Returns the last job that it has admitted.
    fn add_jobs<'a>(&mut self, claims: &'a [Claim], fits: &impl Fn(&[ModelNeed]) -> bool) -> Option<&'a str> {
        let mut teams: Vec<_> = claims.iter().filter_map(|claim| Team::of(claim, claims)).collect();
        teams.sort_by_key(Team::order);
        let mut last_admitted = None;
        let mut last_waiting = None;
        for team in teams {
            let label = team.jobs[0].label.as_str();
            // What does not even fit on an empty device is left to other servers.
            let mut own = Self::default();
            for need in &team.needs {
                if !own.add(std::slice::from_ref(need), fits) {
                    let why = format!("waiting for another server: this one cannot hold all the models of {label}");
                    self.note_wait(need, why);
                }
            }
            let is_next = last_waiting.is_none() || team.is_running();
            if is_next && self.add(&own.needs, fits) {
                last_admitted = Some(label);
                continue;
            }
            let ahead = last_waiting.replace(label).or(last_admitted).unwrap_or_default();
            own.needs.iter().for_each(|need| self.note_wait(need, format!("waiting for memory, behind {ahead}")));
        }
        last_admitted
    }

    /// Looks whether there is room for the trainers of jobs that other servers lead, so that none hands its job to
    /// this one in vain.
    fn add_other_trainers(&mut self, claims: &[Claim], fits: &impl Fn(&[ModelNeed]) -> bool) {
        for (model, job) in claims.iter().filter_map(|claim| Some((&claim.model, claim.job.as_ref()?))) {
            let Some(served) = self.get(model).filter(|need| need.trainer.is_none()) else { continue };
            let trained = ModelNeed { trainer: job.trainer.clone(), ..served.clone() };
            let all = joined(&self.needs, std::slice::from_ref(&trained));
            if !fits(&all) {
                self.note_wait(&trained, "waiting for memory, which other models use".into());
            } else if job.training != Training::Elsewhere && !self.waits.contains_key(model) {
                self.needs = all;
            }
        }
    }

    fn add(&mut self, more: &[ModelNeed], fits: &impl Fn(&[ModelNeed]) -> bool) -> bool {
        let all = joined(&self.needs, more);
        let has_room = fits(&all);
        if has_room {
            self.needs = all;
            // A model may have waited as a part of another team.
            for model in more.iter().filter_map(|need| need.outlook.model.as_ref()) {
                self.waits.remove(model);
            }
        }
        has_room
    }

    fn note_wait(&mut self, need: &ModelNeed, why: String) {
        let Some(model) = &need.outlook.model else { return };
        if self.get(model).is_none_or(|has| has.trainer.is_none() && need.trainer.is_some()) {
            self.waits.entry(model.clone()).or_insert(why);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_compute::Outlook;

    fn name(model: &str) -> ModelName {
        model.parse().unwrap()
    }

    fn claim(model: &str, served_bytes: u64, demand: Demand) -> Claim {
        let need = ModelNeed {
            outlook: Outlook { model: Some(name(model)), ..Outlook::default() },
            config: Default::default(),
            weights_len_bytes: served_bytes,
            served_bytes,
            base: None,
            trainer: None,
            is_idle: false,
        };
        Claim { model: name(model), need: Some(need), demand, job: None }
    }

    fn job(model: &str, bytes: u64, submitted: u64, training: Training) -> Claim {
        let job = JobClaim {
            label: format!("job {model}"),
            submitted: Timestamp(submitted),
            partners: Vec::new(),
            helpers: Vec::new(),
            served: None,
            trainer: Some(TrainerSpec::default()),
            training,
        };
        Claim { job: Some(job), ..claim(model, bytes, Demand::Idle) }
    }

    /// The admitted models and the waits. A trainer takes as much as its model.
    fn decide(claims: &[Claim], free_bytes: u64) -> (String, Vec<String>) {
        let bytes = |need: &ModelNeed| need.served_bytes << u8::from(need.trainer.is_some());
        let admitted = Admitted::decide(claims, |all| all.iter().map(bytes).sum::<u64>() <= free_bytes);
        let models = admitted.needs.iter().map(|need| need.outlook.model.as_ref().unwrap().as_str());
        (models.collect(), admitted.waits.iter().map(|(model, why)| format!("{model}: {why}")).collect())
    }

    #[test]
    fn jobs_wait_in_their_order_and_none_overtakes_or_displaces_another() {
        let claims = [job("a", 1, 2, Training::Due), job("b", 3, 1, Training::Due), job("c", 3, 3, Training::Running)];
        let (models, waits) = decide(&claims, 10);
        assert_eq!(models, "c");
        assert_eq!(waits, ["a: waiting for memory, behind job b", "b: waiting for memory, behind job c"]);
    }

    #[test]
    fn two_jobs_with_partners_do_not_block_each_other() {
        let mut claims = vec![job("p", 1, 1, Training::Running), job("q", 1, 2, Training::Running)];
        for (model, partner) in [("a", "p"), ("b", "q")] {
            let mut claim = job(model, 1, 3, Training::Due);
            claim.job.as_mut().unwrap().partners.push(name(partner));
            claims.push(claim);
        }
        assert_eq!(decide(&claims, 4).0, "ap");
    }

    #[test]
    fn a_teacher_goes_before_requests_and_one_that_is_too_large_does_not_stop_its_student() {
        let mut student = job("s", 1, 1, Training::Due);
        student.job.as_mut().unwrap().helpers.push(name("t"));
        let claims = [claim("r", 1, Demand::Busy), student, claim("t", 3, Demand::None)];
        assert_eq!(decide(&claims, 5), ("st".into(), vec!["r: waiting for memory, which job s uses".into()]));
        let (models, waits) = decide(&claims, 4);
        assert_eq!(models, "sr");
        assert_eq!(waits, ["t: waiting for another server: this one cannot hold all the models of job s"]);
    }

    #[test]
    fn a_job_never_displaces_the_model_that_it_serves() {
        let mut learner = job("t", 1, 1, Training::Due);
        learner.job.as_mut().unwrap().served = Some(name("s"));
        let claims = [learner, claim("s", 1, Demand::None)];
        assert_eq!((decide(&claims, 3).0, decide(&claims, 1).0), ("st".into(), "s".into()));
    }

    #[test]
    fn a_job_that_waits_for_a_larger_server_keeps_no_other_job_waiting() {
        let mut large = job("a", 4, 1, Training::Due);
        large.job.as_mut().unwrap().trainer = None;
        assert_eq!(decide(&[large, job("b", 1, 2, Training::Due)], 4).0, "b");
    }
}
