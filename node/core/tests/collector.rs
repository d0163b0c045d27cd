//! Data that the collector deletes, the time of it, and above all data that must stay.

use crate::common::{TestKey, id, job_spec, model};
use starling_core::maintenance::{Collected, Collector, CollectorView, MaintenanceConfig, SPACE_FREED_WITHIN};
use starling_fixtures::{example_step, noise};
use starling_protocol::assignment::{EvalPhase, Purpose};
use starling_protocol::control::{Applied, ControlEntry, JobEnd, ModelState, StepCommitted};
use starling_protocol::job::JobSpec;
use starling_protocol::manifest::Manifest;
use starling_protocol::rollout::read_rollout;
use starling_protocol::step::EvaluationCompleted;
use starling_protocol::wire::UsableRollouts;
use starling_protocol::{Hash, JobId, PolicyVersion, RolloutId, Term, Timestamp};
use starling_storage::blobs::{has_blob, put_manifest_bytes};
use starling_storage::consumed::mark_consumed;
use starling_storage::rollouts::{has_rollout, put_rollouts};
use starling_storage::schema::job_rollout_key;
use starling_storage::steps::put_step;
use starling_storage::{
    Batch, Durability, Family, MemoryStore, SharedStore, Store, audit, by_use, files, given_up, history, named,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const JOB: JobId = JobId([7; 16]);
const HOUR: Duration = Duration::from_secs(3600);
/// Time of the first step; one follows each hour.
const FIRST: Timestamp = Timestamp(1_000_000_000);

fn config() -> MaintenanceConfig {
    MaintenanceConfig {
        rollouts_kept: Some(3 * HOUR),
        versions_kept: 2,
        orphans_kept: HOUR,
        ..MaintenanceConfig::default()
    }
}

/// A replica's store and state after `steps` steps, each of which consumed two rollouts, and left two unconsumed.
struct Replica {
    store: Arc<MemoryStore>,
    state: ModelState,
    consumed: Vec<RolloutId>,
    unconsumed: Vec<RolloutId>,
    weights: Vec<Manifest>,
    tasks: Manifest,
}

fn put(store: &dyn Store, n: u64) -> RolloutId {
    let bytes = noise(n, 64);
    put_rollouts(store, &[(Hash::of(&bytes), &bytes, JOB)], Durability::Synced).unwrap();
    Hash::of(&bytes)
}

fn replica(steps: u64) -> Replica {
    let store = Arc::new(MemoryStore::new());
    let mut state = ModelState::default();
    let blob = |n: u64| put_manifest_bytes(&*store, &noise(n, 1000)).unwrap();
    let (mut weights, tasks) = (vec![blob(1000)], blob(1));
    let files = BTreeMap::from([("config.json".to_owned(), blob(2))]);
    let mut apply = |entry| assert_eq!(state.apply(Term(1), &entry), Applied::Yes);
    apply(ControlEntry::ModelCreated {
        fork: None,
        model: model(),
        weights: weights[0].clone(),
        files,
        roster: Default::default(),
    });
    apply(ControlEntry::JobSubmitted { job: JOB, spec: Box::new(job_spec(tasks.clone())), at: FIRST });
    let mut consumed = Vec::new();
    for version in 1..=steps {
        let ids = vec![put(&*store, 10 * version), put(&*store, 10 * version + 1)];
        weights.push(blob(1000 + version));
        let step = StepCommitted {
            weights: weights.last().unwrap().clone(),
            optimizer_state: Some(blob(2000 + version)),
            at: FIRST + HOUR * u32::try_from(version - 1).unwrap(),
            ..example_step(version, ids.clone())
        };
        let mut batch = Batch::new();
        put_step(&mut batch, &model(), &step, Term(1));
        mark_consumed(&mut batch, ids.clone(), PolicyVersion(version));
        store.write(batch, Durability::Synced).unwrap();
        apply(ControlEntry::StepCommitted(Box::new(step)));
        consumed.extend(ids);
    }
    let unconsumed = vec![put(&*store, 5), put(&*store, 6)];
    Replica { store, state, consumed, unconsumed, weights, tasks }
}

impl Replica {
    fn known(&self, now: Timestamp) -> CollectorView {
        CollectorView {
            models: vec![(model(), Arc::new(self.state.clone()))],
            superseded: Vec::new(),
            in_use: Vec::new(),
            complete: true,
            now,
        }
    }
    fn collect(&self, collector: &mut Collector, known: &CollectorView) -> Collected {
        collector.step(&*self.store, known, &config(), false).unwrap()
    }
    fn held(&self, ids: &[RolloutId]) -> Vec<bool> {
        ids.iter().map(|id| has_rollout(&*self.store, *id).unwrap()).collect()
    }
    fn has(&self, m: &Manifest) -> bool {
        m.chunks.iter().all(|c| has_blob(&*self.store, *c).unwrap())
    }
}

#[test]
fn a_consumed_rollout_goes_after_its_time_and_an_unconsumed_one_never() {
    let r = replica(4);
    let mut collector = Collector::default();
    let before = FIRST + 3 * HOUR - Duration::from_millis(1);
    assert_eq!(r.collect(&mut collector, &r.known(before)).rollouts, 0);
    assert_eq!(r.collect(&mut collector, &r.known(FIRST + 4 * HOUR)).rollouts, 4, "of the first two steps");
    assert_eq!(r.held(&r.consumed), [false, false, false, false, true, true, true, true]);
    let much_later = FIRST + 10_000 * HOUR;
    assert_eq!(r.collect(&mut collector, &r.known(much_later)).rollouts, 4);
    assert_eq!(r.held(&r.unconsumed), [true, true]);
    let all = [r.consumed.clone(), r.unconsumed.clone()].concat();
    let report = audit(&[r.store.clone() as SharedStore], all).unwrap();
    assert!(report.is_clean(), "{report:?}");
    assert_eq!((report.consumed_and_deleted, report.held), (8, 2));
}

#[test]
fn rollouts_that_expired_while_a_node_was_off_stay_ten_minutes_unless_its_disk_is_full() {
    let start = FIRST + 10_000 * HOUR;
    for (after_s, is_full, deleted) in [(599, false, 0), (600, false, 4), (0, true, 4)] {
        let r = replica(2);
        let known = r.known(start + Duration::from_secs(after_s));
        let collected = Collector::starting_at(start, &config()).step(&*r.store, &known, &config(), is_full).unwrap();
        assert_eq!(collected.rollouts, deleted, "after {after_s} s");
    }
}

#[test]
fn what_a_job_leaves_over_goes_after_its_time_once_the_job_has_ended() {
    let mut r = replica(2);
    // The rollout of an episode that ended at 2 ms.
    let left = crate::holders::seal(1, TestKey(id(1)));
    put_rollouts(&*r.store, &[(left.id, &left.bytes, JOB)], Durability::Synced).unwrap();
    let mut collector = Collector::default();
    let much_later = FIRST + 10_000 * HOUR;
    r.collect(&mut collector, &r.known(much_later));
    assert_eq!(r.held(&[left.id]), [true], "the job runs, and may use it");

    let end = ControlEntry::JobEnded { job: JOB, end: JobEnd::Stopped, by: None };
    assert_eq!(r.state.apply(Term(1), &end), Applied::Yes);
    let due = Timestamp(2) + 3 * HOUR;
    assert_eq!(r.collect(&mut collector, &r.known(due - Duration::from_millis(1))).rollouts, 0);
    assert_eq!(r.collect(&mut collector, &r.known(due)).rollouts, 0, "it has just been looked at");
    assert_eq!(r.collect(&mut collector, &r.known(due + HOUR)).rollouts, 1);
    assert_eq!(r.held(&[left.id]), [false]);
    assert!(given_up::is_left_over(&*r.store, left.id).unwrap(), "a holder that does not know the job is told so");
    assert_eq!(r.held(&r.unconsumed), [true, true], "nobody can tell how old these are");
    let report = audit(&[r.store.clone() as SharedStore], [left.id]).unwrap();
    assert!(report.is_clean() && report.consumed_and_deleted >= 1, "{report:?}");
}

/// Rollouts of version 1: one for training, and one for each of two evaluations.
fn put_one_of_each_use(store: &dyn Store) -> [RolloutId; 3] {
    let evaluates = |phase| Purpose::Eval { phase, greedy: false, slot: 0 };
    [Purpose::Train, evaluates(EvalPhase::Start), evaluates(EvalPhase::Step(1))].map(|purpose| {
        let mut rollout = read_rollout(&crate::holders::seal(1, TestKey(id(1))).bytes).unwrap();
        rollout.purpose = purpose;
        let sealed = rollout.seal(&TestKey(id(1))).unwrap();
        put_rollouts(store, &[(sealed.id, &sealed.bytes, JOB)], Durability::Synced).unwrap();
        sealed.id
    })
}

#[test]
fn stale_rollouts_and_those_of_past_evaluations_expire_while_their_job_runs() {
    for (steps, held) in [(17, [true, false, true]), (18, [false, false, true])] {
        let mut r = replica(steps);
        let ids = put_one_of_each_use(&*r.store);
        let evaluation = EvaluationCompleted {
            step: 0,
            job: JOB,
            phase: EvalPhase::Start,
            version: PolicyVersion(0),
            scores: BTreeMap::new(),
        };
        r.state.jobs[0].evaluations.to_mut().push(evaluation);
        r.collect(&mut Collector::default(), &r.known(Timestamp(2) + 2 * HOUR));
        assert_eq!(r.held(&ids), [true; 3]);
        r.collect(&mut Collector::default(), &r.known(Timestamp(2) + 3 * HOUR));
        assert_eq!(r.held(&ids), held);
        let keys = r.store.scan(Family::Meta, b"by_use/", Some(b"by_use0"), 10).unwrap();
        assert_eq!(keys.len(), held.iter().filter(|is_held| **is_held).count());
        assert!(audit(&[r.store.clone() as SharedStore], ids).unwrap().is_clean());
    }
}

#[test]
fn rollouts_that_an_older_release_has_stored_are_listed_by_their_use() {
    let store = MemoryStore::new();
    let ids @ [trains, _, evaluates] = put_one_of_each_use(&store);
    let mut batch = Batch::new();
    batch.delete_range(Family::Meta, b"by_use/".to_vec(), b"by_use0".to_vec());
    for id in ids {
        batch.put(Family::RolloutsByJob, job_rollout_key(JOB, id), []);
    }
    store.write(batch, Durability::Synced).unwrap();
    by_use::complete(&store).unwrap();
    let page = |oldest_steps, evaluation, after| {
        by_use::list_usable(&store, JOB, UsableRollouts { oldest_steps, evaluation }, after, 1).unwrap()
    };
    let (running, first, second) = (Some(EvalPhase::Step(1)), trains.min(evaluates), trains.max(evaluates));
    assert_eq!([page(1, None, None), page(2, running, None)], [[trains], [evaluates]]);
    assert_eq!([page(0, running, None), page(0, running, Some(first))], [[first], [second]]);
    assert_eq!(page(2, Some(EvalPhase::End), None), []);
}

/// Whoever sealed it said so, and would fill the disk for ever.
#[test]
fn an_episode_that_claims_to_end_in_a_thousand_years_goes_with_its_job() {
    let mut r = replica(2);
    let mut rollout = read_rollout(&crate::holders::seal(1, TestKey(id(1))).bytes).unwrap();
    rollout.ended = Timestamp(u64::MAX);
    let left = rollout.seal(&TestKey(id(1))).unwrap();
    put_rollouts(&*r.store, &[(left.id, &left.bytes, JOB)], Durability::Synced).unwrap();
    assert_eq!(
        r.state.apply(Term(1), &ControlEntry::JobEnded { job: JOB, end: JobEnd::Stopped, by: None }),
        Applied::Yes
    );
    let (mut collector, over) = (Collector::default(), FIRST + HOUR);
    r.collect(&mut collector, &r.known(over));
    r.collect(&mut collector, &r.known(over + 2 * HOUR));
    assert_eq!(r.held(&[left.id]), [true]);
    r.collect(&mut collector, &r.known(over + 3 * HOUR));
    assert_eq!(r.held(&[left.id]), [false]);
}

#[test]
fn without_the_log_that_says_so_nothing_is_deleted() {
    let r = replica(4);
    let mut known = r.known(FIRST + 10_000 * HOUR);
    known.models.clear();
    known.complete = false;
    let mut collector = Collector::default();
    for _ in 0..3 {
        assert_eq!(r.collect(&mut collector, &known), Collected { wrapped: true, ..Collected::default() });
    }
    assert!(r.held(&r.consumed).iter().all(|h| *h));
    assert!(r.weights.iter().all(|m| r.has(m)));
}

#[test]
fn a_replica_that_came_by_a_snapshot_goes_by_the_next_step_that_it_knows() {
    let r = replica(4);
    let mut batch = Batch::new();
    for version in 1..=3 {
        batch.delete(Family::Models, starling_storage::schema::step_key(&model(), PolicyVersion(version)));
    }
    r.store.write(batch, Durability::Synced).unwrap();
    let mut collector = Collector::default();
    assert_eq!(r.collect(&mut collector, &r.known(FIRST + 5 * HOUR)).rollouts, 0, "the fourth is two hours old");
    assert_eq!(r.collect(&mut collector, &r.known(FIRST + 6 * HOUR)).rollouts, 8);
}

#[test]
fn old_weights_and_orphans_go_when_they_were_of_no_use_for_long_enough() {
    let r = replica(6);
    let orphan = put_manifest_bytes(&*r.store, b"nobody names it").unwrap();
    let mut collector = Collector::default();
    let start = FIRST + 6 * HOUR;
    assert_eq!(r.collect(&mut collector, &r.known(start)).blobs, 0, "seen for the first time");
    let moment = Duration::from_millis(1);
    assert_eq!(r.collect(&mut collector, &r.known(start + HOUR / 60 - moment)).blobs, 0);
    // Of seven versions the collector deletes those that a step made before the kept ones, with their optimizer states.
    let done = r.collect(&mut collector, &r.known(start + HOUR / 60));
    assert_eq!((done.blobs, done.blob_bytes), (3 + 3, 6 * 1000));
    assert_eq!(r.collect(&mut collector, &r.known(start + HOUR - moment)).blobs, 0);
    // The model's first weights, which no step names, and the orphan: a log entry that names them could be on its way.
    let done = r.collect(&mut collector, &r.known(start + HOUR));
    assert_eq!((done.blobs, done.blob_bytes), (2, 1000 + 15));
    assert!(!r.has(&orphan));
    assert_eq!(r.weights.iter().map(|m| r.has(m)).collect::<Vec<_>>(), [false, false, false, false, true, true, true]);
    assert!(r.has(&r.tasks) && r.has(&r.state.files["config.json"]));
    assert!(r.has(&r.state.optimizer_state.as_ref().unwrap().1));
}

/// At two seconds a step a minute has thirty steps, more than the collector looks back.
#[test]
fn old_weights_go_however_fast_new_ones_come() {
    let r = replica(60);
    let mut collector = Collector::default();
    let start = FIRST + 60 * HOUR;
    let mut early = r.known(start);
    Arc::make_mut(&mut early.models[0].1).version = PolicyVersion(10);
    r.collect(&mut collector, &early);
    r.collect(&mut collector, &r.known(start + HOUR / 60));
    // Versions after the first five may have been in use at the first look; the model's first weights were made by no
    // step.
    assert!(r.weights[1..=5].iter().all(|m| !r.has(m)));
}

/// A model that the node has heard of, and whose group it is not in, may need chunks that no state here names.
#[test]
fn beside_an_unknown_model_old_weights_go_and_orphans_stay() {
    let r = replica(6);
    let orphan = put_manifest_bytes(&*r.store, b"nobody names it").unwrap();
    let mut collector = Collector::default();
    let known = |now| CollectorView { complete: false, ..r.known(now) };
    r.collect(&mut collector, &known(FIRST + 6 * HOUR));
    assert_eq!(r.collect(&mut collector, &known(FIRST + 600 * HOUR)).blobs, 3 + 3);
    assert!(r.has(&orphan) && r.has(&r.weights[0]));
}

/// Weights that are stored and not committed yet are seen as orphans; the notes on them must not stay when they are
/// deleted.
#[test]
fn what_others_delete_leaves_room_for_new_orphans() {
    const REMEMBERED_MAX: u32 = 1 << 16;
    let r = replica(1);
    let mut collector = Collector::default();
    let whole = |collector: &mut Collector, now| while !r.collect(collector, &r.known(now)).wrapped {};
    let many: Vec<Hash> =
        (0..REMEMBERED_MAX).map(|i| put_manifest_bytes(&*r.store, &i.to_be_bytes()).unwrap().chunks[0]).collect();
    whole(&mut collector, FIRST);
    starling_storage::blobs::delete_blobs(&*r.store, many).unwrap();
    whole(&mut collector, FIRST);
    let orphan = put_manifest_bytes(&*r.store, b"nobody names it").unwrap();
    whole(&mut collector, FIRST);
    whole(&mut collector, FIRST + HOUR);
    assert!(!r.has(&orphan));
}

#[test]
fn a_chunk_that_becomes_of_use_again_is_kept() {
    let mut r = replica(1);
    let early = put_manifest_bytes(&*r.store, b"stored before the entry that names it").unwrap();
    let mut collector = Collector::default();
    r.collect(&mut collector, &r.known(FIRST));
    let spec = JobSpec { name: "second".into(), ..job_spec(early.clone()) };
    let entry = ControlEntry::JobSubmitted { job: JobId([8; 16]), spec: Box::new(spec), at: FIRST };
    assert_eq!(r.state.apply(Term(1), &entry), Applied::Yes);
    r.collect(&mut collector, &r.known(FIRST + 2 * HOUR));
    assert!(r.has(&early));
}

const DAY: Duration = Duration::from_secs(86_400);
const BEAT: Duration = Duration::from_secs(5);

fn with_quota(history_quota_bytes: u64) -> MaintenanceConfig {
    MaintenanceConfig { rollouts_kept: None, history_quota_bytes, ..config() }
}

impl Replica {
    /// Collects at each beat for as long as users are told to wait, and returns whether a reclaim was wanted.
    fn collect_until_freed(&self, collector: &mut Collector, from: Timestamp) -> bool {
        let beats = (0..).map(|n| BEAT * n).take_while(|passed| *passed < SPACE_FREED_WITHIN);
        beats.filter(|passed| self.collect(collector, &self.known(from + *passed)).wants_reclaim).count() > 0
    }
    fn drop_model(&mut self) {
        assert_eq!(self.state.apply(Term(1), &ControlEntry::ModelDropped), Applied::Yes);
    }
}

/// Each rollout has 64 bytes, and each step two of them.
#[test]
fn episodes_older_than_a_day_stay_within_the_quota_and_the_oldest_go_first() {
    let r = replica(4);
    let mut collector = Collector::default();
    let mut steps_held_at = |now, quota, is_full| {
        collector.step(&*r.store, &r.known(now), &with_quota(quota), is_full).unwrap();
        r.held(&r.consumed).chunks(2).map(|of_step| of_step.iter().filter(|it| **it).count()).collect::<Vec<_>>()
    };
    assert_eq!(steps_held_at(FIRST + DAY - BEAT, 0, true), [2, 2, 2, 2], "younger ones need no room");
    assert_eq!(steps_held_at(FIRST + DAY + HOUR, 256, false), [2, 2, 2, 2]);
    assert_eq!(steps_held_at(FIRST + DAY + 2 * HOUR, 256, false), [0, 2, 2, 2]);
    assert_eq!(steps_held_at(FIRST + 1000 * DAY, 384, true), [0, 2, 2, 2], "neither age nor a full disk deletes any");
    assert_eq!(steps_held_at(FIRST + 1000 * DAY, 200, false), [0, 0, 1, 2]);
    assert_eq!(r.held(&r.unconsumed), [true, true]);
    let all = [r.consumed.clone(), r.unconsumed.clone()].concat();
    assert!(audit(&[r.store.clone() as SharedStore], all).unwrap().is_clean());
}

#[test]
fn a_limit_of_age_also_holds_in_the_history() {
    let r = replica(4);
    let config = MaintenanceConfig { rollouts_kept: Some(7 * DAY), ..with_quota(u64::MAX) };
    let deleted_at = |now| Collector::default().step(&*r.store, &r.known(now), &config, false).unwrap().rollouts;
    assert_eq!(deleted_at(FIRST + 2 * DAY), 0);
    assert_eq!(history::size_bytes(&*r.store).unwrap(), 8 * 64);
    assert_eq!(deleted_at(FIRST + 7 * DAY + HOUR), 4);
    assert_eq!(r.held(&r.consumed), [false, false, false, false, true, true, true, true]);
}

#[test]
fn an_evaluations_episode_that_the_quota_deletes_is_not_lost_for_the_audit() {
    let mut r = replica(1);
    let ids = put_one_of_each_use(&*r.store);
    let end = ControlEntry::JobEnded { job: JOB, end: JobEnd::Stopped, by: None };
    assert_eq!(r.state.apply(Term(1), &end), Applied::Yes);
    for (quota, is_held) in [(1 << 20, true), (0, false)] {
        Collector::default().step(&*r.store, &r.known(FIRST + 9 * DAY), &with_quota(quota), false).unwrap();
        assert_eq!(r.held(&ids), [is_held; 3]);
        assert!(audit(&[r.store.clone() as SharedStore], ids).unwrap().is_clean());
    }
}

#[test]
fn a_history_of_many_pages_shrinks_to_its_quota_and_goes_with_its_model() {
    let mut r = replica(0);
    let entry = |at| history::Entry { at: Timestamp(at), job: JOB, id: put(&*r.store, 10_000 + at), len_bytes: 64 };
    let entries: Vec<_> = (0..40_000).map(entry).collect();
    history::add(&*r.store, &entries).unwrap();
    let mut collector = Collector::default();
    let mut whole = |r: &Replica, quota| {
        while !collector.step(&*r.store, &r.known(FIRST), &with_quota(quota), false).unwrap().wrapped {}
    };
    whole(&r, 35_000 * 64);
    assert_eq!(history::oldest(&*r.store, Timestamp(0), 1).unwrap(), [entries[5000]]);
    r.drop_model();
    whole(&r, u64::MAX);
    assert_eq!(history::size_bytes(&*r.store).unwrap(), 0);
    assert_eq!(r.store.scan(Family::Rollouts, &[], None, 1).unwrap(), []);
}

#[test]
fn a_dropped_model_leaves_nothing_within_the_time_that_users_are_told_even_after_a_restart() {
    let mut r = replica(2);
    let mut writer = files::FilesWriter::new(r.store.clone());
    writer.begin("large", 1000).unwrap();
    writer.append(&noise(3, 1000)).unwrap();
    r.state.files.insert("large".into(), writer.finish().unwrap());
    let upload = put_manifest_bytes(&*r.store, b"its entry is still to come").unwrap();
    let now = FIRST + 2 * HOUR;
    r.collect(&mut Collector::default(), &r.known(now));
    // As a replica does when a step replaces them before the collector has seen them.
    named::add(&*r.store, &model(), &r.weights[..1]).unwrap();
    r.drop_model();

    assert!(r.collect_until_freed(&mut Collector::starting_at(now, &config()), now), "the space is reclaimed");
    assert_eq!(starling_storage::blobs::list_blobs(&*r.store, None, 99).unwrap(), [(upload.chunks[0], 26)]);
    assert_eq!(r.store.list_files().unwrap(), []);
    assert!(named::all(&*r.store).unwrap().is_empty());
    let all = [r.consumed.clone(), r.unconsumed.clone()].concat();
    assert_eq!(r.held(&all), [false; 6]);
    assert!(audit(&[r.store.clone() as SharedStore], all).unwrap().is_clean());
}

#[test]
fn a_task_set_that_is_uploaded_again_after_a_drop_waits_for_its_new_job() {
    let mut r = replica(1);
    let mut collector = Collector::default();
    r.collect(&mut collector, &r.known(FIRST));
    r.drop_model();
    r.collect(&mut collector, &r.known(FIRST));
    assert_eq!(put_manifest_bytes(&*r.store, &noise(1, 1000)).unwrap(), r.tasks);
    r.collect_until_freed(&mut collector, FIRST);
    assert!(r.has(&r.tasks) && !r.has(&r.weights[1]));
}

#[test]
fn what_a_copy_shares_with_a_dropped_model_stays_while_the_node_has_no_state_of_the_copy() {
    let mut r = replica(0);
    let (name, copy) = ("copy".parse::<starling_protocol::ModelName>().unwrap(), Arc::new(r.state.clone()));
    let mut collector = Collector::default();
    let mut both = r.known(FIRST);
    both.models.push((name.clone(), copy.clone()));
    r.collect(&mut collector, &both);
    r.drop_model();
    for of_copy in [None, Some(Arc::default()), Some(copy)] {
        for now in [FIRST, FIRST + DAY] {
            let mut known = CollectorView { complete: false, ..r.known(now) };
            known.models.extend(of_copy.clone().map(|state| (name.clone(), state)));
            r.collect(&mut collector, &known);
        }
        assert!(r.has(&r.weights[0]));
    }
}

#[test]
fn what_a_state_stops_naming_goes_soon_unless_it_is_open_or_among_the_newest_versions() {
    let mut r = replica(2);
    let mut collector = Collector::default();
    r.collect(&mut collector, &r.known(FIRST));
    let config_file = r.state.files.remove("config.json").unwrap();
    for now in [FIRST, FIRST + SPACE_FREED_WITHIN] {
        r.collect(&mut collector, &CollectorView { in_use: vec![config_file.clone()], ..r.known(now) });
    }
    assert!(r.has(&config_file));
    r.collect(&mut collector, &r.known(FIRST + SPACE_FREED_WITHIN + BEAT));
    assert!(!r.has(&config_file) && r.has(&r.weights[1]) && r.has(&r.tasks));
}
