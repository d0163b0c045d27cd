//! Seeded sequences of what users, leaders and networks do. After each action the model must agree with the reference.

use super::comparison::compare;
use super::model::Model;
use super::reference::{Begin, Job, Kind, Reference, Run};
use super::training::{Method, NAMES, Settings, file, score, source};
use starling_protocol::JobId;
use starling_protocol::assignment::EvalPhase;
use starling_protocol::checkpoint::CheckpointKind;
use starling_protocol::control::{Applied, ControlEntry, JobEnd, Refusal};
use starling_protocol::job::JobSpec;
use starling_protocol::run::{NamedVersion, Start, Weights};
use std::collections::BTreeMap;
use std::ops::Range;

const SEQUENCES: u64 = 1000;
const ACTIONS: u8 = 40;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Action {
    Submit,
    Start,
    Score,
    Step,
    LateOptimizerState,
    Stop,
    Resume,
    ResumeEarlier,
    Fork,
    Evaluate,
    EvaluateOnCopy,
    Pin,
    Unpin,
    Use,
    Delete,
    Collect,
    Replay,
    Partition,
    Meet,
    GoBack,
}

/// How often each action is drawn. One that the state does not allow is drawn again.
const WEIGHTS: [(Action, usize); 20] = [
    (Action::Submit, 4),
    (Action::Start, 30),
    (Action::Score, 4),
    (Action::Step, 30),
    (Action::LateOptimizerState, 1),
    (Action::Stop, 3),
    (Action::Resume, 4),
    (Action::ResumeEarlier, 1),
    (Action::Fork, 1),
    (Action::Evaluate, 1),
    (Action::EvaluateOnCopy, 1),
    (Action::Pin, 2),
    (Action::Unpin, 1),
    (Action::Use, 2),
    (Action::Delete, 2),
    (Action::Collect, 2),
    (Action::Replay, 1),
    (Action::Partition, 2),
    (Action::Meet, 2),
    (Action::GoBack, 2),
];

#[derive(Clone, Copy, PartialEq)]
enum Bug {
    SkipRestart,
    ForgetBest,
    DropLast,
}

/// SplitMix64, with the bug that the sequence plants and the time, which makes ids.
struct Dice {
    state: u64,
    now: u8,
    bug: Option<Bug>,
}

impl Dice {
    fn below(&mut self, bound: u64) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let x = (self.state ^ (self.state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (x ^ (x >> 31)) % bound
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn pick<T>(&mut self, items: impl IntoIterator<Item = T>) -> Option<T> {
        let mut items: Vec<T> = items.into_iter().collect();
        (!items.is_empty()).then(|| items.swap_remove(self.below(items.len() as u64).try_into().unwrap()))
    }

    fn tick(&mut self) -> u8 {
        self.now += 1;
        self.now
    }

    /// There are only two seeds, so that different runs also reach equal weights.
    fn settings(&mut self) -> Settings {
        Settings {
            name: self.pick(NAMES).unwrap(),
            seed: self.below(2),
            method: self.pick([Method::Full, Method::KlPenalty, Method::Lora]).unwrap(),
            heldout: file(&format!("held-out tasks {}", self.now)),
            evaluate_every: 1 + self.below(2),
            keep_every: self.one_in(3).then_some(2),
        }
    }
}

/// A model in one branch, and what is expected of it. An action returns `None` if it is not possible.
#[derive(Clone)]
struct Side {
    model: Model,
    reference: Reference,
}

impl Side {
    fn trainings(&self) -> impl Iterator<Item = &Run> {
        self.reference.listed().filter(|run| run.kind == Kind::Training)
    }

    /// A run with one of its kept steps.
    fn kept(&self, dice: &mut Dice) -> Option<(Run, u64, NamedVersion)> {
        let (run, step) =
            dice.pick(self.trainings().flat_map(|run| run.kept_steps().into_iter().map(move |it| (run, it))))?;
        Some((run.clone(), step, self.model.version(run.id(), &step.to_string())))
    }

    fn log(&mut self, dice: &mut Dice, spec: JobSpec, run: Run, settings: Settings) -> JobId {
        let planned = run.first_step + spec.steps;
        let job = self.model.submit(dice.tick(), spec);
        self.reference.submit(run, Job::new(job, settings, planned));
        job
    }

    fn submit(&mut self, dice: &mut Dice) -> Option<()> {
        let (settings, steps) = (dice.settings(), 1 + dice.below(3));
        let spec = settings.spec(self.model.name(), steps);
        let (spec, run) = match dice.below(4) {
            0 => (spec, Run::default()),
            1 => {
                let (run, step, version) = self.kept(dice)?;
                (self.model.starting_at(&version, spec), starting_at(&run, step, Kind::Training))
            }
            _ => (self.model.starting_at_source(&settings, steps), Run { begin: Begin::Source, ..Run::default() }),
        };
        let first = self.log(dice, spec, run, settings);
        if dice.one_in(5) {
            let settings = dice.settings();
            let spec = JobSpec { warm_start: Some(first), ..settings.spec(self.model.name(), steps) };
            self.log(dice, spec, Run { begin: Begin::WarmStart(first), ..Run::default() }, settings);
        }
        Some(())
    }

    fn start(&mut self, dice: &Dice) -> Option<()> {
        let job = self.reference.running().filter(|(_, job)| job.began.is_none())?.1.id;
        let served = self.model.served();
        let jobs = self.model.state.jobs.matching_mut(|it| it.job == job && dice.bug == Some(Bug::SkipRestart));
        for start in jobs.filter_map(|it| it.spec.start.as_deref_mut()).filter(|it| matches!(it, Start::Source(_))) {
            *start = Start::Weights(served.clone());
        }
        self.reference.start(&self.model.store);
        self.model.start();
        for results in std::sync::Arc::make_mut(&mut self.model.state.results)
            .values_mut()
            .filter(|_| dice.bug == Some(Bug::DropLast))
        {
            results.versions.retain(|kept| kept.kind != CheckpointKind::Last);
        }
        Some(())
    }

    fn score(&mut self) -> Option<()> {
        self.reference.running()?.1.began?;
        self.model.score(self.model.due_evaluation()?);
        self.reference.score();
        Some(())
    }

    /// Takes the running job's next step, or finishes it.
    fn step(&mut self, dice: &mut Dice) -> Option<()> {
        let (run, job) = self.reference.running().filter(|(_, job)| job.began.is_some())?;
        let (job, is_over) = (job.id, run.last_step() == job.planned);
        self.score();
        if is_over {
            self.model.end(job, JobEnd::Finished);
            self.reference.end(job, JobEnd::Finished);
            return Some(());
        }
        self.model.step();
        self.reference.step();
        if dice.one_in(2) {
            self.reference.save_optimizer_state(self.model.save_optimizer_state());
        }
        self.model.keep_checkpoints();
        Some(())
    }

    fn late_optimizer_state(&mut self, dice: &mut Dice) -> Option<()> {
        let serving = self.reference.serving().filter(|run| !run.is_deleted).map(Run::id);
        let is_foreign = |number: &usize| self.reference.versions[*number].1 != serving;
        let is_step = |number: &usize| !self.model.records[number - 1].is_restart();
        let number = dice.pick((1..self.reference.versions.len()).filter(is_foreign).filter(is_step))?;
        let (entry, _) = self.model.optimizer_state_of(number);
        assert_eq!(self.model.try_apply(entry), Applied::Already, "a late optimizer state is taken");
        Some(())
    }

    fn stop(&mut self, run: &Run) -> Option<()> {
        let job = Some(run.current_job()).filter(|job| job.end.is_none())?.id;
        self.model.end(job, JobEnd::Stopped);
        self.reference.end(job, JobEnd::Stopped);
        Some(())
    }

    fn resume(&mut self, dice: &mut Dice) -> Option<()> {
        let run = dice.pick(self.trainings().filter(|run| !run.is_carried))?.clone();
        self.stop(&run);
        let (mut settings, steps) = (run.current_job().settings.clone(), 1 + dice.below(3));
        if dice.one_in(4) {
            settings.heldout = dice.settings().heldout;
        }
        let job = self.model.submit(dice.tick(), self.model.resuming(run.id(), &settings, steps));
        self.reference.resume(run.id(), Job::new(job, settings, run.last_step() + steps));
        for earlier in self.model.state.jobs.matching_mut(|it| dice.bug == Some(Bug::ForgetBest) && run.has(it.job)) {
            earlier.evaluations.to_mut().clear();
        }
        Some(())
    }

    /// Goes on from a kept step as a new run, on this model or on a new one, which it returns.
    fn fork(&mut self, dice: &mut Dice, beside: bool) -> Option<Option<Self>> {
        let (run, step, _) = self.kept(dice).filter(|(_, step, _)| *step > 0)?;
        let (settings, weights) = (run.current_job().settings.clone(), run.steps[&step].0.clone());
        let (spec, point) = self.model.forking(run.id(), step, settings.spec(self.model.name(), 2));
        let optimizer = point.optimizer_state.clone();
        let is_own = |state| run.optimizers.iter().any(|(of, own)| own == state && *of <= step);
        assert!(optimizer.as_ref().is_none_or(is_own), "a fork takes a foreign or later optimizer state");
        let newest = run.optimizer.as_ref().filter(|it| step == run.last_step() && self.model.store.contains(&it.hash));
        assert!(newest.is_none() || newest == optimizer.as_ref(), "a fork lacks the newest optimizer state");
        let (parent, reference) = (point.source.job, run.reference.clone());
        let begin = Begin::Fork { parent, weights: weights.clone(), reference, optimizer };
        let new = Run { begin, origin: Some((run.id(), step)), first_step: step, ..Run::default() };
        if !beside {
            self.log(dice, spec, new, settings);
            return Some(None);
        }
        let mut fork =
            Self { model: Model::created("fork", &weights, Some(point)), reference: Reference::new(weights) };
        fork.log(dice, JobSpec { model: fork.model.name(), ..spec }, new, settings);
        fork.start(dice);
        assert_eq!(fork.model.running().sets[0].opened, step, "the place of a fork in the tasks");
        Some(Some(fork))
    }

    /// Evaluates what the model serves by then, or names the served version while the model is idle.
    fn evaluate(&mut self, dice: &mut Dice) -> Option<()> {
        let (run, step, version) = self.kept(dice)?;
        let settings = run.current_job().settings.clone();
        let spec = evaluation(settings.spec(self.model.name(), 0));
        let (spec, run) = match self.reference.running().is_none() && run.steps[&step].0 == *self.reference.served() {
            true => (self.model.starting_at(&version, spec), starting_at(&run, step, Kind::Evaluation)),
            false => (spec, Run { kind: Kind::Evaluation, ..Run::default() }),
        };
        self.log(dice, spec, run, settings);
        Some(())
    }

    fn evaluate_on(&self, copy: &mut Model, dice: &mut Dice) -> Option<()> {
        let (run, step, version) = self.kept(dice)?;
        let (settings, weights) = (&run.current_job().settings, &run.steps[&step].0);
        let job = copy.submit(dice.tick(), copy.starting_at(&version, evaluation(settings.spec(copy.name(), 0))));
        copy.finish();
        let status = copy.status(job);
        let scores: Vec<_> =
            status.evaluations.iter().map(|it| (it.phase, it.step, it.version, it.scores["set"].mean)).collect();
        assert_eq!(scores, [(EvalPhase::Start, step, version.version, score(weights, &settings.heldout).into())]);
        assert_eq!((status.of, status.origin), (0, version.step));
        assert!(copy.state.needed_manifests().all(|needed| weights.manifests().any(|it| it == needed)));
        assert!(weights.manifests().all(|it| copy.needs(it)));
        Some(())
    }

    fn pin(&mut self, dice: &mut Dice) -> Option<()> {
        let (run, step, version) = self.kept(dice).filter(|(run, ..)| !run.is_carried)?;
        let name = format!("pin{}", dice.tick());
        self.model.pin(&name, &version);
        assert_eq!(self.model.version(run.id(), &name), version);
        self.reference.pins.insert(name, run.steps[&step].1);
        Some(())
    }

    fn unpin(&mut self, dice: &mut Dice) -> Option<()> {
        let name = dice.pick(self.reference.pins.keys())?.clone();
        self.reference.pins.remove(&name);
        self.model.apply(ControlEntry::VersionPinned { name, pin: None });
        Some(())
    }

    fn serve(&mut self, dice: &mut Dice) -> Option<()> {
        let (run, step, version) = self.kept(dice).filter(|_| self.reference.running().is_none())?;
        let settings = run.current_job().settings.clone();
        let spec = self.model.starting_at(&version, settings.spec(self.model.name(), 0).without_steps());
        self.log(dice, spec, starting_at(&run, step, Kind::Use), settings);
        Some(())
    }

    fn delete(&mut self, dice: &mut Dice) -> Option<()> {
        let run = dice.pick(self.reference.listed().filter(|run| run.kind != Kind::Use))?;
        let (job, is_over) = (dice.pick(&run.jobs)?.id, run.current_job().end.is_some());
        let expected = if is_over { Applied::Yes } else { Applied::Refused(Refusal::NotOver(job)) };
        assert_eq!(self.model.try_apply(ControlEntry::RunDeleted { job }), expected);
        is_over.then(|| self.reference.delete(job))
    }

    fn go_back(&mut self, dice: &mut Dice) -> Option<()> {
        let is_stored = |weights: &Weights| weights.manifests().all(|it| self.model.store.contains(&it.hash));
        let earlier = 1..self.reference.versions.len() - 1;
        let to = dice.pick(earlier.filter(|number| is_stored(&self.reference.versions[*number].0)))?;
        let kept: Vec<_> = self.reference.runs.iter().map(Run::kept_steps).collect();
        self.model.open_branch(to, dice.tick());
        self.reference.go_back(to);
        // A step that is last or best again may have been let go of, and only the model knows whether it has.
        for (run, kept) in self.reference.runs.iter_mut().zip(kept).filter(|(run, _)| !run.is_deleted) {
            let is_named = |step: &u64| self.model.version(run.id(), &step.to_string()).weights.is_some();
            let is_served = |step: &u64| run.steps[step].1 == to && !run.is_carried;
            let wanted = run.kept_steps().into_iter().chain(run.gone.clone());
            run.gone = wanted.filter(|step| !kept.contains(step) && !is_served(step) && !is_named(step)).collect();
        }
        self.model.fetch_needed();
        Some(())
    }
}

fn starting_at(run: &Run, step: u64, kind: Kind) -> Run {
    Run { kind, begin: Begin::Weights(run.steps[&step].0.clone()), origin: Some((run.id(), step)), ..Run::default() }
}

fn evaluation(spec: JobSpec) -> JobSpec {
    let evaluate = starling_protocol::job::EvaluateSpec { every: 0, ..spec.evaluate };
    JobSpec { evaluate, ..spec.without_steps() }
}

struct Mesh {
    seed: u64,
    dice: Dice,
    /// The model in one branch, or in two during a partition.
    branches: Vec<Side>,
    fork: Option<Side>,
    evaluation_copy: Model,
    done: Vec<Action>,
}

impl Mesh {
    fn new(seed: u64, bug: Option<Bug>) -> Self {
        let mut dice = Dice { state: seed, now: 0, bug };
        let mut side = Side { model: Model::imported(), reference: Reference::new(source().into()) };
        side.reference.source = Some(source());
        let settings = dice.settings();
        let (spec, run) = (side.model.starting_at_source(&settings, 3), Run { begin: Begin::Source, ..Run::default() });
        side.log(&mut dice, spec, run, settings);
        side.start(&dice);
        let evaluation_copy = Model::created("m/evaluation", &source().into(), None);
        Self { seed, dice, branches: vec![side], fork: None, evaluation_copy, done: Vec::new() }
    }

    fn act(&mut self, action: Action) -> Option<()> {
        let dice = &mut self.dice;
        let side = match (action, &mut self.branches[..]) {
            (Action::Partition, [side]) => {
                let of = |model| Side { model, reference: side.reference.clone() };
                self.branches = side.model.partition(dice.tick()).map(of).into();
                &mut self.branches[0]
            }
            (Action::Meet, [a, b]) => {
                let loser = usize::from(a.model.wins_against(&b.model));
                let (loser, winner) = (self.branches.remove(loser), &mut self.branches[0]);
                winner.model.take_over(&loser.model);
                winner.reference.take_over(&loser.reference);
                winner
            }
            (Action::Partition | Action::Meet, _) => return None,
            (_, branches) => match self.fork.as_mut().filter(|_| dice.one_in(5)) {
                Some(fork) => fork,
                None => dice.pick(branches)?,
            },
        };
        let mut fork = None;
        match action {
            Action::Submit => side.submit(dice)?,
            Action::Start => side.start(dice)?,
            Action::Score => side.score()?,
            Action::Step => side.step(dice)?,
            Action::LateOptimizerState => side.late_optimizer_state(dice)?,
            Action::Stop => side.stop(&dice.pick(side.reference.listed())?.clone())?,
            Action::Resume => side.resume(dice)?,
            Action::ResumeEarlier | Action::Fork => fork = side.fork(dice, action == Action::Fork)?,
            Action::Evaluate => side.evaluate(dice)?,
            Action::EvaluateOnCopy => side.evaluate_on(&mut self.evaluation_copy, dice)?,
            Action::Pin => side.pin(dice)?,
            Action::Unpin => side.unpin(dice)?,
            Action::Use => side.serve(dice)?,
            Action::Delete => side.delete(dice)?,
            Action::Collect => side.model.collect(dice.one_in(2)),
            // A replay would undo a planted bug.
            Action::Replay => dice.bug.is_none().then(|| side.model.replay())?,
            Action::GoBack => side.go_back(dice)?,
            Action::Partition | Action::Meet => {}
        }
        compare(&side.model, &side.reference);
        if let Some(fork) = fork {
            compare(&fork.model, &fork.reference);
            self.fork = Some(fork);
        }
        Some(())
    }
}

impl Drop for Mesh {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("seed {} fails at the last of {:?}", self.seed, self.done);
        }
    }
}

/// Returns how often each action took place.
fn run_sequences(seeds: Range<u64>, bug: Option<Bug>) -> BTreeMap<Action, u64> {
    let deck: Vec<_> = WEIGHTS.iter().flat_map(|(action, weight)| std::iter::repeat_n(*action, *weight)).collect();
    let mut counts = BTreeMap::new();
    for seed in seeds {
        let mut mesh = Mesh::new(seed, bug);
        while mesh.done.len() < ACTIONS.into() {
            let action = deck[usize::try_from(mesh.dice.below(deck.len() as u64)).unwrap()];
            mesh.done.push(action);
            match mesh.act(action) {
                Some(()) => *counts.entry(action).or_default() += 1,
                None => drop(mesh.done.pop()),
            }
        }
    }
    counts
}

#[test]
fn runs_agree_with_the_reference_after_every_action() {
    let counts = run_sequences(0..SEQUENCES, None);
    assert!(counts.len() == WEIGHTS.len() && counts.values().all(|count| *count >= 200), "{counts:?}");
}

#[test]
#[should_panic(expected = "the weights of")]
fn a_skipped_restart_is_caught() {
    run_sequences(0..SEQUENCES, Some(Bug::SkipRestart));
}

#[test]
#[should_panic(expected = "the best step of")]
fn a_resume_that_forgets_the_best_is_caught() {
    run_sequences(0..SEQUENCES, Some(Bug::ForgetBest));
}

#[test]
#[should_panic(expected = "the kept steps of")]
fn a_dropped_last_version_is_caught() {
    run_sequences(0..SEQUENCES, Some(Bug::DropLast));
}
