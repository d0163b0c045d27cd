//! Checked volunteers that get grammars, stall, or may not take a call.

use crate::client::compute::sampled;
use crate::client::world::ReceivedCompletion;
use crate::common::{TestKey, id, model};
use crate::holders::World;
use crate::strangers::{STRANGER, Training, request};
use starling_core::client::{Client, ClientConfig};
use starling_protocol::Timestamp;
use starling_protocol::assignment::Assignment;
use starling_protocol::record::{Pause, Role};
use starling_protocol::rollout::{Receipt, Rollout, verify_rollout};
use starling_protocol::roster::Strangers;
use starling_protocol::volunteers::Exclusion;
use starling_protocol::wire::Generate;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::sleep;

const CLIENT: u8 = 99;
const SECOND: Duration = Duration::from_secs(1);

/// Who stands for a number of consecutive tokens.
#[derive(Debug, PartialEq)]
enum Part {
    Invited(usize),
    Volunteer(usize),
    Vouched(usize),
}

/// A checked job, and a leased episode that goes to its volunteer on trial.
struct Trial {
    training: Training,
    client: Client,
    episode: Assignment,
}

impl Trial {
    async fn start() -> Self {
        let training = Training::start(Strangers::Checked, Role::Server).await;
        let core = training.world.core(id(CLIENT));
        let listed = || core.models().get(&model()).and_then(|it| it.volunteers).unwrap_or_default();
        training.world.until("it is on trial", 60 * SECOND, |_| listed().on_trial == [id(STRANGER)]).await;
        let client = Client::new(core, ClientConfig { trusts_strangers: true, ..ClientConfig::default() });
        let episode = training.claim(&client, 32).await.assignments.into_iter().find(|it| it.seed % 4 == 0).unwrap();
        Self { training, client, episode }
    }

    fn plain(&self, is_buffered: bool) -> Generate {
        Generate { is_buffered, ..request(Some(&self.episode), 0, 8) }
    }

    fn with_grammar(&self) -> Generate {
        Generate { grammar: Some("start: /[ab]{6}c/".into()), stop_token_ids: vec![3], ..self.plain(false) }
    }

    async fn as_client<T>(&self, work: impl Future<Output = T>) -> T {
        self.training.world.as_node(id(CLIENT), work).await
    }

    /// A completion of which three tokens have come.
    async fn begin(&self, request: Generate) -> ReceivedCompletion {
        let generation = self.as_client(self.client.generate(request.clone())).await.unwrap();
        let mut completion = ReceivedCompletion::new(generation, request);
        self.as_client(completion.receive(3)).await;
        completion
    }

    /// Reads the rest, and returns the verified rollout.
    async fn finish(&self, completion: &mut ReceivedCompletion) -> Rollout {
        self.as_client(completion.receive(usize::MAX)).await;
        let rollout = Rollout { gateway: id(CLIENT), ..completion.rollout(&self.episode, completion.frames.len()) };
        let sealed = rollout.seal(&TestKey(id(CLIENT))).unwrap();
        verify_rollout(sealed.id, &sealed.bytes, &TestKey(id(CLIENT))).unwrap().rollout
    }

    async fn complete(&self, request: Generate) -> Rollout {
        self.finish(&mut self.begin(request).await).await
    }

    fn set_stalled(&self, is_stalled: bool) {
        self.training.controls[&STRANGER].silent.store(is_stalled, Ordering::Relaxed);
    }

    async fn pause_volunteer(&self) {
        let world = &self.training.world;
        let pause = Some(Pause { since: Timestamp(0), until: None });
        world.as_node(id(STRANGER), async { world.core(id(STRANGER)).pause(pause) }).await;
    }

    fn is_leased(&self) -> bool {
        self.client.lease(self.episode.episode).is_some()
    }

    fn excluded_at(&self, node: u8) -> BTreeMap<Exclusion, u64> {
        self.training.world.core(id(node)).model_status(&model()).excluded_calls.0
    }
}

fn parts(rollout: &Rollout) -> Vec<Part> {
    let part = |len, receipt: &Receipt| match receipt.vouched_for {
        Some(_) => Part::Vouched(len),
        None if receipt.server() == id(STRANGER) => Part::Volunteer(len),
        None => Part::Invited(len),
    };
    rollout.turns[0].parts().map(|(span, receipt)| part(span.len(), receipt)).collect()
}

#[tokio::test(start_paused = true)]
async fn a_completion_under_a_grammar_goes_to_a_volunteer_and_moves_with_its_masked_logprobs() {
    let trial = Trial::start().await;
    let whole = trial.complete(trial.with_grammar()).await;
    assert_eq!(parts(&whole), [Part::Volunteer(8)]);
    let mut completion = trial.begin(trial.with_grammar()).await;
    trial.pause_volunteer().await;
    let moved = trial.finish(&mut completion).await;
    assert_eq!(parts(&moved), [Part::Volunteer(3), Part::Invited(5)]);
    assert_eq!(moved.timelines, whole.timelines);
    for (span, receipt) in moved.turns[0].parts() {
        assert_eq!(receipt.masked(), Some((1.0, &vec![-0.125; span.len()][..])));
    }
}

#[tokio::test(start_paused = true)]
async fn a_stalled_volunteers_tokens_are_awaited_and_then_drawn_again_or_vouched_for() {
    for (seconds, is_buffered, expected) in [
        (10, true, vec![Part::Volunteer(4)]),
        (20, true, vec![Part::Invited(4)]),
        (20, false, vec![Part::Vouched(3), Part::Invited(1)]),
    ] {
        let trial = Trial::start().await;
        let mut completion = trial.begin(Generate { max_tokens: 4, ..trial.plain(is_buffered) }).await;
        trial.set_stalled(true);
        let (rollout, ()) = tokio::join!(trial.finish(&mut completion), async {
            sleep(seconds * SECOND).await;
            trial.set_stalled(false);
        });
        assert_eq!((parts(&rollout), completion.ids()), (expected, sampled(&[7, 8, 9], 1, 0, 4)));
        assert!(trial.is_leased());
    }
}

#[tokio::test(start_paused = true)]
async fn a_stop_that_a_lost_volunteer_never_signed_is_undone_or_vouched_for() {
    for (is_buffered, expected) in [(true, Part::Invited(8)), (false, Part::Vouched(2))] {
        let mut trial = Trial::start().await;
        let mut completion = trial.begin(trial.plain(is_buffered)).await;
        trial.training.world.kill(id(STRANGER));
        completion.generation.stop(2);
        completion.frames.truncate(2);
        assert_eq!(parts(&trial.finish(&mut completion).await), [expected]);
        assert!(trial.is_leased());
    }
}

#[tokio::test(start_paused = true)]
async fn a_volunteers_receipt_outlasts_the_loss_of_the_next_server() {
    for (is_buffered, rest) in [(true, vec![Part::Invited(5)]), (false, vec![Part::Vouched(2), Part::Invited(3)])] {
        let mut trial = Trial::start().await;
        let mut completion = trial.begin(Generate { is_buffered, ..trial.with_grammar() }).await;
        trial.pause_volunteer().await;
        trial.as_client(completion.receive(5)).await;
        trial.training.world.kill(trial.client.lease(trial.episode.episode).unwrap().server.unwrap());
        let parts = parts(&trial.finish(&mut completion).await);
        assert_eq!(parts.split_first(), Some((&Part::Volunteer(3), &rest[..])));
        assert!(trial.is_leased());
    }
}

#[tokio::test(start_paused = true)]
async fn the_client_the_leader_and_the_volunteer_count_excluded_calls_by_reason() {
    let trial = Trial::start().await;
    let plain = trial.plain(true);
    for request in [
        Generate { temperature: 0.4, ..plain.clone() },
        Generate { top_p: 0.9, ..plain.clone() },
        Generate { top_k: 5, ..plain.clone() },
        Generate { logit_bias: vec![(1, 1.0)], ..plain.clone() },
    ] {
        trial.complete(request).await;
    }
    let rollout = trial.complete(plain).await;
    trial.as_client(trial.client.seal_together(vec![rollout])).await.unwrap();
    let expected =
        BTreeMap::from([(Exclusion::LowTemperature, 1), (Exclusion::Truncation, 2), (Exclusion::Penalty, 1)]);
    let leader = trial.client.core().model_status(&model()).leader.unwrap().0[0];
    let all_know = |_: &World| [CLIENT, leader, STRANGER].iter().all(|node| trial.excluded_at(*node) == expected);
    trial.training.world.until("all three know them", 60 * SECOND, all_know).await;
}

#[tokio::test(start_paused = true)]
async fn calls_from_outside_a_sandbox_are_counted() {
    let training = Training::start(Strangers::Checked, Role::Server).await;
    let client = training.client(CLIENT);
    let episode = training.claim(&client, 1).await.assignments.remove(0);
    let trial = Trial { training, client, episode };
    trial.complete(trial.plain(true)).await;
    assert_eq!(trial.excluded_at(CLIENT), [(Exclusion::NoSandbox, 1)].into());
}
