use super::*;
use starling_protocol::feedback::{CallCounts, FeedbackSpec, user_hash};
use starling_protocol::{EpisodeId, JobId, NodeId, Term};

const APPLICATION: &str = "shop";

fn served() -> ModelName {
    ModelName::new("served").unwrap()
}

/// A call of about 1,400 bytes that was answered at the second `number`.
fn add(recordings: &mut Recordings, number: u8, settings: &FeedbackSpec) -> RecordingId {
    let ended = Timestamp(u64::from(number) * 1000);
    let id = RecordingId::new(NodeId([1; 32]), ended + settings.keep(), EpisodeId([number; 16]));
    let tokens = CallTokens { message_log: vec![number; 1000], ended, ..CallTokens::default() };
    let (application, users, version) = (APPLICATION.into(), vec![user_hash("ada")], PolicyVersion(0));
    recordings.add(Recording { id, application, users, settings: settings.clone(), version, tokens }).unwrap();
    id
}

fn rate(recordings: &mut Recordings, id: RecordingId, reward: f32, at_s: u64) -> Result<(), RatingError> {
    let rating = Rating { reward, ..Rating::default() };
    recordings.rate((&Rater::Operator, &[id], &rating), true, Timestamp(at_s * 1000)).unwrap()
}

/// Seals the calls that are due, and returns their rewards.
fn seal(recordings: &mut Recordings, at_s: u64) -> Vec<f32> {
    let mut rewards = Vec::new();
    let seal = |call: DueCall| {
        rewards.push(call.rating.reward);
        let (model, job, term, leased_at) = (served(), JobId::default(), Term(1), PolicyVersion(0));
        let rollout = Hash::of(&call.id.to_bytes());
        Some((Seal { model, job, term, leased_at, rollout, replication: 2, expires: call.expires }, vec![1]))
    };
    recordings.seal((APPLICATION, &served()), (Timestamp(at_s * 1000), 100), seal).unwrap();
    rewards
}

fn counts(recordings: &mut Recordings) -> CallCounts {
    recordings.counts(Timestamp(0)).unwrap()[APPLICATION].models[&served()].clone()
}

#[test]
fn the_last_rating_within_the_settling_time_is_sealed_once_also_after_a_power_loss() {
    let store = Arc::new(MemoryStore::new());
    let mut recordings = Recordings::open(store.clone(), 1 << 20).unwrap();
    let id = add(&mut recordings, 1, &FeedbackSpec::new(served()));
    assert_eq!((rate(&mut recordings, id, -1.0, 10), rate(&mut recordings, id, 2.5, 60)), (Ok(()), Ok(())));
    assert_eq!((seal(&mut recordings, 69), seal(&mut recordings, 70)), (vec![], vec![2.5]));

    store.crash();
    let mut recordings = Recordings::open(store, 1 << 20).unwrap();
    assert_eq!(rate(&mut recordings, id, 2.5, 80), Ok(()));
    assert_eq!(rate(&mut recordings, id, 3.0, 80), Err(RatingError::Sealed { index: 0 }));
    assert_eq!((seal(&mut recordings, 1000).len(), recordings.unreplicated(9).unwrap().len()), (0, 1));
    let counts = counts(&mut recordings);
    assert_eq!((counts.ratings, counts.rating_age_ms, counts.versions[&PolicyVersion(0)].mean()), (1, 9000, Some(2.5)));
}

#[test]
fn with_a_default_reward_complaints_do_not_overtake_other_calls() {
    let mut recordings = Recordings::none();
    let settings = FeedbackSpec { unrated: Some(0.0), ..FeedbackSpec::new(served()) };
    let ids = [1, 2, 3].map(|number| add(&mut recordings, number, &settings));
    rate(&mut recordings, ids[1], -1.0, 5).unwrap();
    assert_eq!((seal(&mut recordings, 3600), seal(&mut recordings, 3603)), (vec![], vec![0.0, -1.0, 0.0]));
}

#[test]
fn calls_wait_their_usual_time_after_the_clock_was_set_back_also_across_a_restart() {
    for restarts in [false, true] {
        let store = Arc::new(MemoryStore::new());
        let mut recordings = Recordings::open(store.clone(), 1 << 20).unwrap();
        recordings.follow_clock(Timestamp(0)).unwrap();
        let rated = add(&mut recordings, 200, &FeedbackSpec::new(served()));
        add(&mut recordings, 201, &FeedbackSpec { unrated: Some(0.0), ..FeedbackSpec::new(served()) });
        rate(&mut recordings, rated, 2.0, 90_000).unwrap();
        if restarts {
            recordings = Recordings::open(store, 1 << 20).unwrap();
        }
        recordings.follow_clock(Timestamp(10_000)).unwrap();
        let sealed = [69, 70, 3609, 3610].map(|at_s| seal(&mut recordings, at_s));
        assert_eq!(sealed, [vec![], vec![2.0], vec![], vec![0.0]]);
    }
}

#[test]
fn a_full_share_evicts_the_oldest_unrated_calls_and_no_rated_one() {
    let (mut recordings, settings) =
        (Recordings::open(Arc::new(MemoryStore::new()), 5000).unwrap(), FeedbackSpec::new(served()));
    let rated = add(&mut recordings, 1, &settings);
    rate(&mut recordings, rated, 1.0, 1).unwrap();
    let ids = [2, 3, 4, 5].map(|number| add(&mut recordings, number, &settings));
    assert_eq!(rate(&mut recordings, ids[1], 2.0, 6), Err(RatingError::Evicted { index: 0 }));
    assert_eq!(rate(&mut recordings, ids[2], 3.0, 6), Ok(()));
    assert_eq!((counts(&mut recordings).evicted, seal(&mut recordings, 100)), (2, vec![1.0, 3.0]));
}

#[test]
fn ratings_that_expire_or_are_forgotten_are_counted_and_leave_no_call() {
    let (mut recordings, settings) = (Recordings::none(), FeedbackSpec::new(served()));
    for id in [1, 2].map(|number| add(&mut recordings, number, &settings)) {
        rate(&mut recordings, id, 1.0, 5).unwrap();
    }
    recordings.expire(Timestamp(1000) + settings.keep()).unwrap();
    let stranger = Rater::Application("desk".into());
    assert_eq!(recordings.forget(&stranger, user_hash("ada")).unwrap(), Forgotten::default());
    assert_eq!(recordings.forget(&Rater::Operator, user_hash("ada")).unwrap(), Forgotten { deleted: 1, sealed: 0 });
    assert_eq!(counts(&mut recordings).dropped, [(DropCause::Expired, 1), (DropCause::Forgotten, 1)].into());
    let rows = |family| recordings.store().scan(family, &[], None, 9).unwrap().len();
    assert_eq!((rows(Family::Rollouts), rows(Family::Meta)), (0, 1), "only the application's counts are left");
}
