//! Budgets of episodes, the ends that the gateway records, and whom it blames for a failure.

use super::support::{Agent, Script, World, code, request, say, user};
use serde_json::{Value, json};
use starling_gateway::{Backend, ClaimRequest};
use starling_protocol::cause::AbortKind;
use starling_protocol::episode::EpisodeEnd;
use starling_protocol::rollout::Rollout;
use starling_protocol::secrets::Secrets;
use starling_protocol::step::EqualRewardsCause;
use std::time::Duration;

async fn turn(world: &World, agent: &Agent<'_>, answer: &str) -> Value {
    world.script([say(answer)]);
    agent.ask(json!([user("Go.")]), json!({})).await
}

async fn refusal(agent: &Agent<'_>, prompt: &str) -> String {
    let (status, answer) = agent.chat(request(json!([user(prompt)]), json!({}))).await;
    assert_eq!(status, 400, "{answer}");
    code(&answer).to_owned()
}

async fn overflow(agent: &Agent<'_>) {
    assert_eq!(refusal(agent, &"x".repeat(40_000)).await, "context_length_exceeded");
}

async fn crash(world: &World, agent: &Agent<'_>) -> Value {
    let path = format!("/v1/episodes/{}/abort", agent.id);
    world.send("POST", &path, Some(&agent.key), r#"{"cause": "KeyError", "agent_failed": true}"#).await.1
}

#[tokio::test]
async fn only_a_call_beyond_the_turn_limit_ends_an_episode_at_it_and_a_reward_is_kept() {
    for end in [EpisodeEnd::Done, EpisodeEnd::MaxTurns] {
        let world = World::new();
        world.node.budget.lock().max_turns = Some(2);
        let agent = world.begin().await;
        turn(&world, &agent, "a").await;
        turn(&world, &agent, "b").await;
        if end == EpisodeEnd::MaxTurns {
            assert_eq!(refusal(&agent, "Go.").await, "episode_max_turns");
        }
        agent.end(r#"{"reward": 0.5}"#).await;
        let rollout = world.rollout().rollout;
        assert_eq!((rollout.end, rollout.score(), rollout.turns.len()), (Some(end), Some(0.5), 2));
    }
}

#[tokio::test]
async fn the_token_budget_cuts_a_completion_and_refuses_the_next() {
    let world = World::new();
    world.node.budget.lock().max_tokens = Some(10);
    let agent = world.begin().await;
    turn(&world, &agent, "abc").await;
    let cut = turn(&world, &agent, "far more than is left").await;
    assert_eq!(cut["choices"][0]["finish_reason"], "length");
    assert_eq!(refusal(&agent, "Go.").await, "episode_max_tokens");
    assert_eq!(crash(&world, &agent).await["end"], "max_tokens");
    let rollout = world.rollout().rollout;
    assert!(rollout.needs_limit_reward());
    assert_eq!(rollout.turns.iter().map(|turn| turn.completion_len).sum::<u32>(), 10);
}

#[tokio::test]
async fn an_overflow_counts_against_the_policy_only_after_its_first_turn() {
    for (has_turn, end) in [(true, "context"), (false, "prompt_too_long")] {
        let world = World::new();
        let agent = world.begin().await;
        if has_turn {
            turn(&world, &agent, "a").await;
        }
        overflow(&agent).await;
        assert_eq!(crash(&world, &agent).await["end"], end);
        assert_eq!(world.rollout().rollout.needs_limit_reward(), has_turn);
        assert_eq!(*world.node.failures.lock(), []);
    }
}

#[tokio::test]
async fn a_cut_that_the_agent_reports_as_max_tokens_ends_as_context_if_the_context_made_it() {
    for (max_tokens, end) in [(5, EpisodeEnd::MaxTokens), (500, EpisodeEnd::Context)] {
        let world = World::new();
        let agent = world.begin().await;
        world.script([say(&"y".repeat(300))]);
        let cut = agent.ask(json!([user(&"x".repeat(900))]), json!({ "max_tokens": max_tokens })).await;
        assert_eq!(cut["choices"][0]["finish_reason"], "length");
        agent.end(r#"{"reward": 0, "unscored": true, "end": "max_tokens"}"#).await;
        let rollout = world.rollout().rollout;
        assert_eq!((rollout.end, rollout.needs_limit_reward()), (Some(end), true));
    }
}

#[tokio::test]
async fn an_agent_that_recovers_from_an_overflow_ends_as_done_and_may_ask_for_masking() {
    let world = World::new();
    let agent = world.begin().await;
    turn(&world, &agent, "a").await;
    overflow(&agent).await;
    turn(&world, &agent, "b").await;
    assert_eq!(code(&agent.end(r#"{"reward": 1, "end": "error"}"#).await.1), "invalid_value");
    agent.end(r#"{"reward": 1, "mask": true}"#).await;
    let rollout = world.rollout().rollout;
    assert_eq!((rollout.end, rollout.masked), (Some(EpisodeEnd::Done), true));
}

#[tokio::test]
async fn a_crash_counts_against_the_model_only_after_a_completion_and_without_an_outage() {
    let world = World::new();
    world.node.budget.lock().max_turns = Some(2);
    for calls in ["", "answered", "answered failed", "answered failed answered"] {
        let agent = world.begin().await;
        for call in calls.split_whitespace() {
            world.script([if call == "answered" { say("a") } else { Script::Fail(Vec::new(), true) }]);
            let (status, _) = agent.chat(request(json!([user("Go.")]), json!({}))).await;
            assert_eq!(status.is_success(), call == "answered", "a failed call takes no turn");
        }
        let state = if calls.ends_with("answered") { "ended" } else { "aborted" };
        assert_eq!(crash(&world, &agent).await["state"], state);
    }
    assert_eq!(*world.node.failures.lock(), [AbortKind::Agent; 2]);
    let counted = |it: &Rollout| it.end == Some(EpisodeEnd::Error) && it.needs_limit_reward() && it.cause == "KeyError";
    assert!(world.sealed().len() == 2 && world.sealed().iter().all(counted));
}

#[tokio::test]
async fn a_reported_outage_after_a_completion_leaves_no_rollout() {
    let world = World::new();
    let agent = world.begin().await;
    turn(&world, &agent, "a").await;
    let path = format!("/v1/episodes/{}/abort", agent.id);
    let (_, answer) =
        world.send("POST", &path, Some(&agent.key), r#"{"fault": "environment", "agent_failed": true}"#).await;
    assert_eq!((&answer["state"], world.sealed().len()), (&json!("aborted"), 0));
    assert_eq!(*world.node.failures.lock(), [AbortKind::Environment]);
}

#[tokio::test]
async fn a_crash_at_a_cut_off_answer_is_a_limit_only_if_the_job_made_the_cut() {
    for (fields, end) in [(json!({}), "max_tokens"), (json!({ "max_tokens": 3 }), "error")] {
        let world = World::new();
        let agent = world.begin().await;
        world.script([say(&"y".repeat(900))]);
        assert_eq!(agent.ask(json!([user("Go.")]), fields).await["choices"][0]["finish_reason"], "length");
        assert_eq!(crash(&world, &agent).await["end"], end);
        assert!(world.rollout().rollout.needs_limit_reward());
    }
}

#[tokio::test]
async fn secrets_in_a_prompt_reach_neither_the_model_nor_the_rollout() {
    let world = World::new();
    let mut prompts = Vec::new();
    for is_redacted in [true, false] {
        let agent = world.begin().await;
        let mut secrets = Secrets::default();
        secrets.add_variable("SEARCH_KEY", "hunter2+hunter2");
        world.gateway.keep_out(agent.id.parse().unwrap(), secrets.into());
        let text =
            if is_redacted { "?k=[SEARCH_KEY] [key]".into() } else { format!("?k=hunter2%2Bhunter2 {}", agent.key) };
        world.script([say("a")]);
        agent.ask(json!([user(&text)]), json!({})).await;
        agent.end(r#"{"reward": 1}"#).await;
        let rollout = world.sealed().pop().unwrap();
        prompts.push((rollout.timelines.one_by_one().next().unwrap().tokens.clone(), rollout.message_log));
    }
    assert_eq!(prompts[0], prompts[1]);
}

#[tokio::test]
async fn an_episode_survives_a_tool_call_of_twenty_minutes_while_its_agent_is_known_to_run() {
    let world = World::new();
    let assignment = world.node.claim(ClaimRequest::default()).await.unwrap();
    world.gateway.begin_with(assignment, "started by the node").await.unwrap();
    let agent = world.begin().await;
    for minutes in [10, 20] {
        *world.node.passed.lock() = Duration::from_mins(minutes);
        assert_eq!(world.gateway.reap().await, []);
        world.send("GET", "/v1/episodes", Some(&agent.key), "").await;
    }
}

#[tokio::test]
async fn equal_rewards_tell_solved_tasks_from_hard_ones_and_from_a_policy_that_repeats_itself() {
    let group = async |answers: [&str; 3], reward: f32| {
        let world = World::new();
        for answer in answers {
            let agent = world.begin().await;
            turn(&world, &agent, answer).await;
            agent.end(&json!({ "reward": reward }).to_string()).await;
        }
        world.sealed()
    };
    let solved = group(["a"; 3], 1.0).await;
    let hard = group(["a", "b", "c"], 0.0).await;
    let repeated = group(["a"; 3], 0.0).await;
    let cause = |groups: [&Vec<Rollout>; 2]| EqualRewardsCause::with_policy(None, &groups.map(Vec::from_iter), 1.0);
    assert_eq!(cause([&solved, &solved]), Some(EqualRewardsCause::AllSolved));
    assert_eq!(cause([&hard, &hard]), Some(EqualRewardsCause::NeverSolved));
    assert_eq!(cause([&solved, &repeated]), Some(EqualRewardsCause::NoExploration));
    assert_eq!(cause([&solved, &hard]), Some(EqualRewardsCause::SolvedOrNever));
}
