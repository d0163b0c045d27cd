//! Single cases of resumes, meetings and late entries.

use super::model::Model;
use super::training::{Settings, source};
use starling_protocol::assignment::EvalPhase;
use starling_protocol::control::{Applied, ControlEntry, JobEnd};
use starling_protocol::job::JobSpec;
use starling_protocol::{JobId, PolicyVersion};

fn submit(model: &mut Model, at: u8, steps: u64) -> JobId {
    model.submit(at, model.starting_at_source(&Settings { seed: at.into(), ..Settings::default() }, steps))
}

/// A run of ten steps that has taken three when its two servers are separated.
fn separated() -> (JobId, [Model; 2]) {
    let mut model = Model::imported();
    let run = submit(&mut model, 1, 10);
    model.start();
    (0..3).for_each(|_| model.step());
    (run, model.partition(1))
}

fn resume(model: &mut Model, run: JobId, at: u8, learning_rate: f64) {
    let status = model.status(run);
    model.end(status.current, JobEnd::Stopped);
    let mut spec = model.resuming(run, &Settings { seed: 1, ..Settings::default() }, status.of - status.steps);
    spec.trainer.learning_rate = learning_rate;
    model.submit(at, spec);
    model.start();
    model.step();
}

#[test]
fn resumes_on_the_losing_side_go_on_from_the_newest_version_of_the_winner() {
    for resumes in 1..=2 {
        let (run, [mut loser, mut winner]) = separated();
        (0..resumes).for_each(|i| resume(&mut loser, run, 2 + i, 1e-5));
        (0..4).for_each(|_| winner.step());
        let (newest, optimizer_state) = (winner.served(), winner.save_optimizer_state());
        assert!(winner.wins_against(&loser));
        winner.take_over(&loser);
        winner.start();
        let job = winner.running();
        assert_eq!((job.spec.trainer.learning_rate, job.run_steps(), job.sets[0].opened), (1e-5, 7, 7));
        assert_eq!(winner.served(), newest);
        assert_eq!(winner.state.optimizer_state, Some((winner.state.version, optimizer_state)));
        winner.finish();
        let status = winner.status(run);
        assert_eq!((status.steps, status.of, status.end, status.failure), (10, 10, Some(JobEnd::Finished), None));
        assert_eq!(winner.state.runs().len(), 1);
    }
}

#[test]
fn a_resume_that_has_finished_on_the_losing_side_stops_nothing() {
    let (run, [mut loser, mut winner]) = separated();
    resume(&mut loser, run, 2, 1e-5);
    loser.finish();
    winner.take_over(&loser);
    assert_eq!(winner.running().job, run);
}

#[test]
fn the_runs_that_two_separated_servers_have_finished_both_keep_their_results() {
    let [mut loser, mut winner] = Model::imported().partition(1);
    let (lost, won) = (submit(&mut loser, 1, 2), submit(&mut winner, 2, 3));
    loser.finish();
    winner.finish();
    let before = (loser.status(lost), winner.status(won));
    assert!(winner.wins_against(&loser));
    winner.take_over(&loser);
    assert_eq!(before.0.evaluations.len(), 3);
    assert_eq!((winner.status(lost), winner.status(won)), before);
    for name in ["0", "best", "2"] {
        let weights = winner.version(lost, name).weights.unwrap();
        assert_eq!(Some(&weights), loser.version(lost, name).weights.as_ref());
        assert!(winner.needs(&weights.weights));
    }
    // A member that returns late still has the run.
    winner.apply(ControlEntry::RunDeleted { job: lost });
    winner.take_over(&loser);
    assert!(winner.state.run(lost).is_none());
}

#[test]
fn a_late_optimizer_state_of_the_previous_run_does_not_reach_the_next() {
    for restarts in [true, false] {
        let mut model = Model::imported();
        submit(&mut model, 1, 2);
        model.finish();
        let spec = model.starting_at_source(&Settings::default(), 2);
        model.submit(2, JobSpec { start: spec.start.clone().filter(|_| restarts), ..spec });
        model.start();
        let (late, state) = model.optimizer_state_of(2);
        assert_eq!(model.try_apply(late), Applied::Already);
        assert!(model.state.optimizer_state.is_none() && !model.needs(&state));
        model.step();
        let own = model.save_optimizer_state();
        assert_eq!(model.state.optimizer_state, Some((model.state.version, own)));
    }
}

#[test]
fn a_worse_score_of_a_resume_leaves_the_best() {
    let mut model = Model::imported();
    let run = submit(&mut model, 1, 1);
    model.start();
    model.step();
    model.score_as(EvalPhase::End, 9);
    model.end(run, JobEnd::Finished);
    let best = model.served();
    model.submit(2, model.resuming(run, &Settings::default(), 2));
    model.finish();
    assert!(model.needs(&best.weights));
    assert_eq!((model.status(run).best_step, model.version(run, "best").weights), (Some(1), Some(best)));
}

#[test]
fn a_branch_that_goes_back_behind_a_restart_repeats_it() {
    let mut model = Model::imported();
    let (first, second) = (submit(&mut model, 1, 2), submit(&mut model, 2, 2));
    model.finish();
    model.finish();
    let last = model.served();
    model.open_branch(2, 1);
    assert_eq!(model.state.served_step().map(|it| (it.job, it.step, it.version)), Some((first, 2, PolicyVersion(2))));
    assert_eq!(model.status(second).evaluations, []);
    model.start();
    assert_eq!(model.served(), source().into());
    model.finish();
    assert_eq!(model.served(), last);
}
