//! Compares what a model says and keeps with the reference.

use super::model::Model;
use super::reference::{Begin, Kind, Reference, Run};
use super::training::{NAMES, file, source};
use starling_protocol::Hash;
use starling_protocol::control::JobEnd;
use starling_protocol::manifest::Manifest;
use starling_protocol::run::{RunStep, job_named};
use starling_protocol::status::JobStatus;
use std::collections::BTreeSet;

pub(super) fn compare(model: &Model, reference: &Reference) {
    let statuses: Vec<_> = model.state.runs().iter().map(|run| model.status(run.id())).collect();
    assert_eq!(statuses.len(), reference.listed().count(), "the number of runs");
    for run in reference.listed() {
        let status = statuses.iter().find(|status| status.job == run.id()).expect("a run is not listed");
        compare_status(status, run);
        if run.kind == Kind::Training {
            compare_versions(model, status, run);
        }
    }
    compare_served(model, reference);
    compare_names(&statuses, reference);
    compare_training(model, reference);
    compare_files(model, reference);
}

fn place(step: &RunStep) -> (starling_protocol::JobId, u64) {
    (step.job, step.step)
}

fn compare_status(status: &JobStatus, run: &Run) {
    let (id, job, last) = (run.id(), run.current_job(), run.last_step());
    assert!(status.jobs.iter().eq(run.jobs.iter().map(|job| &job.id)), "the jobs of {id}: {:?}", status.jobs);
    assert_eq!(
        (status.current, status.name.as_str(), &status.end, status.failure.is_some()),
        (job.id, job.settings.name, &job.end, job.has_failed),
        "the state of {id}"
    );
    let planned = if job.end == Some(JobEnd::Finished) && job.began.is_some() { last } else { job.planned.max(last) };
    assert_eq!((status.first_step, status.steps, status.of), (run.first_step, last, planned), "the steps of {id}");
    assert_eq!(status.origin.as_ref().map(place), run.origin, "the origin of {id}");
    if run.kind == Kind::Training {
        assert_eq!(status.best_step, run.best_steps().pop(), "the best step of {id}");
        assert_eq!(status.comparable_evaluations, run.comparable_scores() as u64, "the comparable scores of {id}");
    }
    // An evaluation has the number of the step that it scores.
    let offset = run.origin.filter(|_| run.kind == Kind::Evaluation).map_or(0, |(_, step)| step);
    let scores =
        run.jobs.iter().flat_map(|job| &job.scores).map(|(step, score, _)| (id, step + offset, f64::from(*score)));
    let reported: Vec<_> = status.evaluations.iter().map(|it| (it.job, it.step, it.scores["set"].mean)).collect();
    assert_eq!(reported, scores.collect::<Vec<_>>(), "the scores of {id}");
}

fn compare_versions(model: &Model, status: &JobStatus, run: &Run) {
    let (id, kept) = (run.id(), run.kept_steps());
    let listed: BTreeSet<_> = status.kept.iter().map(|kept| kept.step).collect();
    assert!(listed.is_superset(&kept), "the kept steps of {id}: expected {kept:?}, got {listed:?}");
    let named = listed.iter().map(|step| (Some(step.to_string()), *step));
    let best = run.best_steps().pop().map(|step| (Some("best".to_owned()), step));
    for (name, step) in named.chain(best).chain([(None, run.last_step())]) {
        let found = model.state.version_named(Some(id), name.as_deref());
        let Some((weights, number)) = run.steps.get(&step) else {
            assert!(found.is_err(), "{id} has not begun, and has {found:?}");
            continue;
        };
        let found = found.unwrap();
        let is_gone = run.gone.contains(&step) && found.weights.is_none();
        assert!(is_gone || found.weights.as_ref() == Some(weights), "the weights of {id}@{name:?}");
        assert_eq!(
            (found.step.as_ref().map(place), found.version.steps(), found.is_in_chain),
            (Some((id, step)), *number as u64, !run.is_carried),
            "the numbers of {id}@{name:?}"
        );
    }
}

fn compare_served(model: &Model, reference: &Reference) {
    let served = model.state.version_named(None, None).unwrap();
    assert_eq!(served.weights.as_ref(), Some(reference.served()), "the served weights");
    assert_eq!(served.version.steps() + 1, reference.versions.len() as u64, "the number of versions");
    assert_eq!(model.state.served_step().as_ref().map(place), reference.served_step(), "the served step");
    if let Some(run) = reference.served_step().and_then(|(run, _)| reference.run(run)) {
        let best = model.state.version_named(None, Some("best")).ok().and_then(|best| best.step);
        assert_eq!(best.as_ref().map(place), run.best_steps().pop().map(|step| (run.id(), step)), "the model's best");
    }
    assert!(model.state.pins.iter().map(|(name, _)| name).eq(reference.pins.keys()), "the pins");
    for (name, number) in &reference.pins {
        let found = model.state.version_named(None, Some(name)).unwrap();
        assert_eq!(found.version.steps(), *number as u64, "the version of the pin {name}");
        assert_eq!(found.weights.as_ref(), Some(&reference.versions[*number].0), "the weights of the pin {name}");
    }
}

fn compare_names(statuses: &[JobStatus], reference: &Reference) {
    for name in NAMES {
        let mut named: Vec<_> = reference.listed().filter(|run| run.current_job().settings.name == name).collect();
        if named.iter().any(|run| run.kind == Kind::Training && run.current_job().planned > 0) {
            named.retain(|run| run.kind == Kind::Training);
        }
        // Ids rise with the time of submission.
        named.sort_by_key(|run| run.current_job().id);
        let meant = named.iter().find(|run| run.current_job().end.is_none()).or(named.last()).map(|run| run.id());
        assert_eq!(job_named(statuses.iter(), name).ok().map(|it| it.job), meant, "the run named {name}");
    }
    if let Some(run) = reference.listed().max_by_key(|run| run.jobs.len()) {
        let prefix = run.jobs.last().unwrap().id.short();
        assert_eq!(job_named(statuses.iter(), &prefix).ok().map(|it| it.job), Some(run.id()), "the run of {prefix}");
    }
}

/// The optimizer state and the place in the tasks follow only the run's ancestors.
fn compare_training(model: &Model, reference: &Reference) {
    let state = model.state.optimizer_state.as_ref().map(|(_, state)| state);
    let run = reference.serving().filter(|run| !run.is_deleted);
    let is_own = |state| run.is_some_and(|run| run.optimizers.iter().any(|(_, own)| own == state));
    assert!(state.is_none_or(is_own), "the optimizer state is another run's");
    let Some((run, _)) = reference.running().filter(|(run, job)| job.began.is_some() && run.kind == Kind::Training)
    else {
        return;
    };
    assert!(run.optimizer.is_none() || state == run.optimizer.as_ref(), "the optimizer state is not the newest");
    // Only the parent's settings say whether its place means the same.
    if !matches!(run.begin, Begin::Fork { parent, .. } if reference.run(parent).is_none()) {
        assert_eq!(model.running().sets[0].opened, run.last_step(), "the place in the tasks");
    }
}

/// The files without which a promise to users would be broken.
fn promised(reference: &Reference) -> BTreeSet<Hash> {
    let pinned = reference.pins.values().map(|number| &reference.versions[*number].0);
    let mut files: Vec<Manifest> = pinned.chain([reference.served()]).flat_map(|it| it.manifests()).cloned().collect();
    files.extend(reference.source.clone());
    for run in reference.listed().filter(|run| run.kind == Kind::Training || run.current_job().end.is_none()) {
        files.extend([file("tasks"), run.current_job().settings.heldout.clone()]);
        files.extend(run.kept_steps().iter().flat_map(|step| run.steps[step].0.manifests()).cloned());
        files.extend(run.reference.clone().filter(|_| run.last_step() > 0 && !run.steps.is_empty()));
        match &run.begin {
            _ if !run.steps.is_empty() => {}
            Begin::Source => files.push(source()),
            Begin::Weights(weights) => files.extend(weights.manifests().cloned()),
            Begin::Fork { weights, reference, .. } => files.extend(weights.manifests().chain(reference).cloned()),
            Begin::Served | Begin::WarmStart(_) => {}
        }
    }
    files.iter().map(|file| file.hash).collect()
}

fn compare_files(model: &Model, reference: &Reference) {
    let needed: BTreeSet<_> = model.state.needed_manifests().map(|it| it.hash).collect();
    let mut allowed = promised(reference);
    assert_eq!(allowed.difference(&needed).next(), None, "a promised file is not needed");
    assert_eq!(needed.difference(&model.store).next(), None, "a needed file has been collected");
    // A job's first version is its candidate for the peak, and the one to which a branch may go back.
    for run in reference.listed().filter(|run| run.kind == Kind::Training) {
        let first = run.jobs.iter().filter_map(|job| job.began).flat_map(|(step, _)| run.steps[&step].0.manifests());
        let tasks = run.jobs.iter().map(|job| &job.settings.heldout);
        allowed.extend(first.chain(tasks).chain(&run.reference).map(|it| it.hash));
    }
    let optimizers = reference.serving().filter(|run| !run.is_deleted).into_iter().flat_map(|run| &run.optimizers);
    let set_aside = model.state.set_aside.iter().flat_map(|it| it.manifests());
    allowed.extend(optimizers.map(|(_, state)| state).chain(set_aside).map(|it| it.hash).chain([source().hash]));
    assert_eq!(needed.difference(&allowed).next(), None, "a file is needed that no run keeps");
}
