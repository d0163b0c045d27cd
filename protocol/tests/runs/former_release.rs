//! A log of release 0.6.0, in which no job has a start, and which a newer leader goes on with.

use super::model::{Model, id};
use super::training::{Method, Settings, source};
use starling_protocol::assignment::EvalPhase;
use starling_protocol::control::{ControlEntry, JobEnd};
use starling_protocol::job::JobSpec;
use starling_protocol::pin::best_of;
use starling_protocol::run::Weights;
use starling_protocol::{JobId, PolicyVersion};

/// Takes a step for each score, and pins a version with the score 9 as the job's best.
fn train(model: &mut Model, scores: &[u8]) {
    for score in scores {
        model.keep_checkpoints();
        model.step();
        let job = model.running().clone();
        model.score_as(if job.steps == job.spec.steps { EvalPhase::End } else { EvalPhase::Step(job.steps) }, *score);
        if *score == 9 {
            model.pin(&best_of(job.job), &model.state.version_named(None, None).unwrap());
        }
    }
}

fn resume(model: &mut Model, at: u8, settings: &Settings, steps: u64) {
    let earlier = model.running().job;
    model.end(earlier, JobEnd::Stopped);
    model.submit(at, JobSpec { start: None, ..model.resuming(earlier, settings, steps) });
}

/// A resumed run with the versions 0 to 4, an evaluation of version 4, and a resumed run that is at its step 3 of 5.
fn stored(settings: &Settings) -> Model {
    let mut model = Model::imported();
    model.submit(1, settings.spec(model.name(), 4));
    train(&mut model, &[1, 9]);
    resume(&mut model, 2, settings, 2);
    train(&mut model, &[2, 3]);
    model.end(id(2), JobEnd::Finished);
    model.submit(3, settings.spec(model.name(), 0));
    model.score_as(EvalPhase::Start, 3);
    model.end(id(3), JobEnd::Finished);
    model.submit(4, settings.spec(model.name(), 5));
    train(&mut model, &[9, 1]);
    resume(&mut model, 5, settings, 3);
    train(&mut model, &[2]);
    model
}

fn listed(model: &Model) -> Vec<(Vec<JobId>, u64, u64, Option<u64>)> {
    let statuses = model.state.runs().into_iter().map(|run| model.status(run.id()));
    statuses.map(|status| (status.jobs, status.steps, status.of, status.best_step.filter(|_| status.of > 0))).collect()
}

fn weights_of(model: &Model, version: usize) -> Option<Weights> {
    let record = &model.records[version - 1];
    Some(Weights { weights: record.weights.clone(), adapters: record.weights_delta.clone() })
}

fn all_settings() -> [Settings; 3] {
    [Method::Full, Method::KlPenalty, Method::Lora].map(|method| Settings { method, ..Settings::default() })
}

#[test]
fn its_jobs_are_listed_as_runs() {
    for settings in all_settings() {
        let model = stored(&settings);
        let expected =
            [(vec![id(1), id(2)], 4, 4, Some(2)), (vec![id(3)], 0, 0, None), (vec![id(4), id(5)], 3, 5, Some(1))];
        assert_eq!(listed(&model), expected);
        let scores = |job| model.status(job).evaluations.iter().map(|it| (it.step, it.version.0)).collect::<Vec<_>>();
        assert_eq!(scores(id(2)), [(1, 1), (2, 2), (3, 3), (4, 4)]);
        assert_eq!(scores(id(3)), [(4, 4)]);
        assert_eq!(scores(id(4)), [(1, 5), (2, 6), (3, 7)]);
        assert_eq!(model.status(id(4)).origin.map(|it| (it.job, it.step)), Some((id(1), 4)));
        assert_eq!(model.version(id(1), "best").weights, weights_of(&model, 2));
        assert_eq!(model.state.version_named(None, Some("best")).unwrap().weights, weights_of(&model, 5));
        let gone = model.version(id(1), "3");
        assert_eq!((gone.version, gone.weights), (PolicyVersion(3), None));
    }
}

#[test]
fn its_running_job_goes_on_and_keeps_its_results_beside_later_runs() {
    for settings in all_settings() {
        let mut model = stored(&settings);
        let (before, state) = (listed(&model), model.save_optimizer_state());
        let mut uninterrupted = model.clone();
        train(&mut uninterrupted, &[0, 0]);
        model.start();
        assert_eq!((listed(&model), &model.state.optimizer_state), (before, &Some((PolicyVersion(7), state))));
        model.finish();
        assert_eq!(model.served(), uninterrupted.served());

        model.submit(6, model.starting_at_source(&settings, 1));
        model.start();
        assert_eq!(model.served(), source().into());
        model.finish();
        assert_eq!(
            listed(&model)[2..],
            [(vec![id(4), id(5)], 5, 5, Some(1)), (vec![id(6)], 1, 1, model.status(id(6)).best_step)]
        );
        for (run, name, version) in [(id(1), "best", 2), (id(4), "best", 5), (id(4), "5", 9)] {
            let weights = model.version(run, name).weights;
            assert_eq!(weights, weights_of(&model, version));
            assert!(weights.unwrap().manifests().all(|it| model.needs(it)));
        }

        model.submit(7, model.resuming(id(4), &settings, 1));
        model.finish();
        uninterrupted.end(id(5), JobEnd::Finished);
        uninterrupted.submit(7, uninterrupted.resuming(id(4), &settings, 1));
        uninterrupted.finish();
        assert_eq!(model.served(), uninterrupted.served());

        model.apply(ControlEntry::RunDeleted { job: id(2) });
        assert_eq!(model.state.pins.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>(), [best_of(id(4))]);
        model.replay();
    }
}

#[test]
fn the_first_start_keeps_the_last_version_of_its_last_run() {
    for settings in all_settings() {
        let mut model = stored(&settings);
        let state = model.save_optimizer_state();
        model.end(id(5), JobEnd::Stopped);
        model.submit(6, model.starting_at_source(&settings, 1));
        model.finish();
        model.submit(7, model.resuming(id(4), &settings, 1));
        model.start();
        assert_eq!(Some(model.served()), weights_of(&model, 7));
        assert_eq!(model.state.optimizer_state, Some((model.state.version, state)));
        assert_eq!((model.running().run_steps(), model.running().sets[0].opened), (3, 3));
    }
}
