//! What a model's log says of its weights: whole ones or adapters, and copies of the optimizer's state.

use starling_fixtures::job;
use starling_protocol::control::{Applied, ControlEntry, JobEnd, ModelState, StepCommitted, StepMetrics};
use starling_protocol::job::{JobSpec, TrainerSpec};
use starling_protocol::lora::{LoraSpec, LoraTarget};
use starling_protocol::manifest::{DeltaManifest, Manifest};
use starling_protocol::{JobId, ModelName, NodeId, PolicyVersion, Term, Timestamp};

const FIRST: JobId = JobId([1; 16]);
const SECOND: JobId = JobId([2; 16]);

fn named(name: &str) -> Manifest {
    Manifest::of(name.as_bytes())
}

fn step(job: JobId, version: u64, weights: &str, delta: Option<(&str, &str)>) -> StepCommitted {
    StepCommitted {
        job,
        term: Term(1),
        parent: PolicyVersion(version - 1),
        version: PolicyVersion(version),
        weights: named(weights),
        weights_delta: delta.map(|(base, patch)| DeltaManifest { base: named(base), patch: named(patch) }),
        optimizer_state: None,
        holders: vec![NodeId([1; 32])],
        consumed: Vec::new(),
        scores: Vec::new(),
        sets: Vec::new(),
        at: Timestamp(0),
        metrics: StepMetrics::default(),
        merged: None,
        outcomes: Vec::new(),
    }
}

/// A model with a job that trains adapters, and a second job behind it.
fn model() -> ModelState {
    let mut state = ModelState::default();
    let lora = Some(LoraSpec { rank: 2, alpha: 4.0, targets: LoraTarget::ALL.to_vec() });
    let spec = JobSpec { trainer: TrainerSpec { lora, ..TrainerSpec::default() }, ..job(ModelName::new("m").unwrap()) };
    let submitted = |job| ControlEntry::JobSubmitted { job, spec: Box::new(spec.clone()), at: Timestamp(0) };
    let created = ControlEntry::ModelCreated {
        fork: None,
        model: spec.model.clone(),
        weights: named("base"),
        files: Default::default(),
        roster: Default::default(),
    };
    apply(&mut state, &[created, submitted(FIRST), submitted(SECOND)]);
    state
}

fn apply(state: &mut ModelState, entries: &[ControlEntry]) {
    for entry in entries {
        assert_eq!(state.apply(Term(1), entry), Applied::Yes, "{entry:?}");
    }
}

fn needs(state: &ModelState, name: &str) -> bool {
    state.needed_manifests().any(|m| *m == named(name))
}

#[test]
fn adapters_and_what_they_lie_on_are_kept_in_place_of_the_weights_that_they_make() {
    let mut state = model();
    assert!(needs(&state, "base"));
    for version in 1..=3 {
        let (made, adapters) = (format!("weights {version}"), format!("adapters {version}"));
        let step = step(FIRST, version, &made, Some(("base", &adapters)));
        apply(&mut state, &[ControlEntry::StepCommitted(Box::new(step))]);
        assert_eq!([&made, &adapters, "base"].map(|m| needs(&state, m)), [false, true, true]);
        assert_eq!(state.served_manifests().cloned().collect::<Vec<_>>(), [named(&adapters), named("base")]);
    }
    // The next job leads on from these very weights.
    apply(&mut state, &[ControlEntry::JobEnded { job: FIRST, end: JobEnd::Finished, by: None }]);
    assert_eq!(["weights 3", "base"].map(|m| needs(&state, m)), [true, true]);
    let step = step(SECOND, 4, "weights 4", Some(("weights 3", "adapters 4")));
    apply(&mut state, &[ControlEntry::StepCommitted(Box::new(step))]);
    assert_eq!(["weights 3", "adapters 4", "weights 4", "base"].map(|m| needs(&state, m)), [true, true, false, false]);
}

/// Steps of release 0.1.0 had merged weights, and the difference to the former ones.
#[test]
fn whole_weights_are_kept_whatever_the_job_trains() {
    let mut state = model();
    for version in 1..=2 {
        let former = if version == 1 { "base".to_owned() } else { format!("weights {}", version - 1) };
        let step = step(FIRST, version, &format!("weights {version}"), Some((&former, "difference")));
        apply(&mut state, &[ControlEntry::StepCommitted(Box::new(step))]);
    }
    assert_eq!(["weights 2", "base", "difference"].map(|m| needs(&state, m)), [true, true, false]);
}

#[test]
fn copies_of_the_optimizers_state_follow_their_steps_in_any_order() {
    let mut state = model();
    let steps: Vec<_> = (1..=3).map(|version| step(FIRST, version, &format!("weights {version}"), None)).collect();
    apply(&mut state, &steps.iter().cloned().map(Box::new).map(ControlEntry::StepCommitted).collect::<Vec<_>>());
    let kept = |version: u64| ControlEntry::OptimizerStateKept {
        version: PolicyVersion(version),
        state: named(&format!("state {version}")),
        holders: vec![NodeId([1; 32])],
    };
    apply(&mut state, &[kept(2)]);
    for late in [1, 2, 4] {
        assert_eq!(state.apply(Term(1), &kept(late)), Applied::Already, "version {late}");
    }
    assert_eq!(state.optimizer_state, Some((PolicyVersion(2), named("state 2"))));
    assert!(needs(&state, "state 2"));
    // A branch that goes back behind it has no state, and takes one again.
    state.go_back(&steps[0], &steps[1..], None);
    assert_eq!(state.optimizer_state, None);
    apply(&mut state, &[kept(1)]);
}

#[test]
fn a_pinned_version_is_needed_until_it_is_unpinned_or_given_up() {
    let mut state = model();
    let steps = [1, 2, 3].map(|v| step(FIRST, v, &format!("weights {v}"), Some(("base", &format!("adapters {v}")))));
    for (step, name) in steps.iter().zip(["one", "two", "three"]) {
        apply(&mut state, &[ControlEntry::StepCommitted(Box::new(step.clone()))]);
        let pinned = ControlEntry::VersionPinned { name: name.into(), pin: state.current_version().map(Box::new) };
        apply(&mut state, &[pinned]);
    }
    assert_eq!(["adapters 1", "adapters 2", "weights 1"].map(|m| needs(&state, m)), [true, true, false]);
    apply(&mut state, &[ControlEntry::VersionPinned { name: "one".into(), pin: None }]);
    state.go_back(&steps[1], &steps[2..], None);
    assert_eq!(["adapters 1", "adapters 2", "adapters 3"].map(|m| needs(&state, m)), [false, true, false]);
    apply(&mut state, &[ControlEntry::ModelDropped]);
    assert_eq!(state.needed_manifests().count(), 0);
}

#[test]
fn of_two_jobs_that_resume_one_version_the_second_fails() {
    let mut state = model();
    let trained =
        |job, version| ControlEntry::StepCommitted(Box::new(step(job, version, "weights", Some(("base", "adapters")))));
    let ended = |job| ControlEntry::JobEnded { job, end: JobEnd::Stopped, by: None };
    apply(&mut state, &[trained(FIRST, 1), ended(FIRST), ended(SECOND)]);
    let point = state.run(FIRST).unwrap().resume_point(1).unwrap();
    let spec = Box::new(JobSpec { resumes: Some(point.place()), ..point.source.spec });
    let resuming = |id| ControlEntry::JobSubmitted { job: JobId([id; 16]), spec: spec.clone(), at: Timestamp(1) };
    let winner = JobId([3; 16]);
    apply(&mut state, &[resuming(3), resuming(4), trained(winner, 2), ended(winner), resuming(5)]);
    let has_failed: Vec<bool> = state.jobs.iter().skip(2).map(|job| job.failure.is_some()).collect();
    assert_eq!(has_failed, [false, true, true]);
    assert_eq!(state.running_job(), None);
    assert_eq!(state.reference.unwrap().weights, named("base"));
}
