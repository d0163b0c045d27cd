//! The tokens that may train, by the receipts of their turns.

use super::*;
use crate::rollout::{RolloutError, open_rollouts};

#[test]
fn of_many_rollouts_only_those_that_their_gateway_did_not_sign_are_refused() {
    let mut world = World::default();
    let _plan = world.call(&[message("user", "q")], &message("assistant", "a"));
    let sealed = |reward: f32| Rollout { reward: reward.into(), ..world.rollout() }.seal(&Notary).unwrap().bytes;
    let mut many: Vec<Vec<u8>> = (0..6_u8).map(|i| sealed(f32::from(i))).collect();
    assert!(open_rollouts(&many, &Notary).iter().all(Result::is_ok));
    *many[2].last_mut().unwrap() ^= 1; // of the signature
    many[4].truncate(9);
    let opened = open_rollouts(&many, &Notary);
    let bad: Vec<usize> = (0..6).filter(|i| opened[*i].is_err()).collect();
    assert_eq!(bad, [2, 4]);
    assert!(matches!(opened[2], Err(RolloutError::BadSignature { .. })), "{:?}", opened[2]);
}

#[test]
fn a_rollout_that_trains_on_tokens_without_a_receipt_is_refused() {
    let mut world = World::default();
    let messages = [message("user", "q"), message("assistant", "a"), message("user", "r")];
    let asked = world.ask(0, &messages[..1]);
    world.answer(&asked, &messages[1], 5, 2, &mut Draw(1));
    let asked = world.ask(0, &messages);
    // The server was lost after the last token: no receipt covers any of them.
    world.answer(&asked, &messages[1], 3, 3, &mut Draw(2));
    world.check();
    let good = world.rollout();
    assert_eq!(good.turns[1].receipt, None);
    let (first, second) = (good.turns[0].prompt_len as usize, good.turns[1].prompt_len as usize);
    // Two tokens of a lost server, the prompt, and an answer without any receipt.
    for at in [first, first + 1, 0, second - 1, second, second + 2] {
        let mut bad = good.clone();
        bad.timelines[0].loss_mask[at] = true;
        match bad.seal(&Notary) {
            Err(RolloutError::Field { field, .. }) => assert_eq!(field, format!("timelines[0].loss_mask[{at}]")),
            other => panic!("token {at}: {other:?}"),
        }
    }
    // A receipt does not stretch over more tokens than its server signed for.
    let mut bad = good.clone();
    bad.turns[0].receipt.as_mut().unwrap().unreceipted_len = 0;
    bad.timelines[0].loss_mask[first] = true;
    let sealed = bad.seal(&Notary).unwrap();
    let refused = verify_rollout(sealed.id, &sealed.bytes, &Notary);
    assert!(matches!(refused, Err(RolloutError::BadReceipt { turn: 0, .. })), "{refused:?}");
    bad.turns[0].receipt.as_mut().unwrap().unreceipted_len = 6;
    assert!(bad.seal(&Notary).unwrap_err().to_string().contains("turns[0].receipt.unreceipted_len"));
}

#[test]
fn tokens_that_a_grammar_forced_do_not_train_and_their_receipt_holds() {
    let mut world = World::default();
    let _plan = world.call(&[message("user", "q")], &message("assistant", "a"));
    let ObservedCall { prompt, completion, .. } = &world.calls[0];
    let (len, logprobs) = (prompt.len(), completion.logprobs.clone());
    world.tree.calls[0].forced = vec![0, 2];
    let sealed = world.rollout().seal(&Notary).unwrap();
    let rollout = verify_rollout(sealed.id, &sealed.bytes, &Notary).unwrap().rollout;
    assert_eq!(rollout.timelines[0].loss_mask[len..], [false, true, false]);
    assert_eq!(rollout.timelines[0].behaviour_logprobs[len..], logprobs);
}
