//! The agent: before a start it runs one task here, later its episodes tell.

use super::target::Target;
use super::trial::{self, Ended, Trial};
use starling_agents::RunnerStats;
use starling_api::types::doctor::{Fault, Finding, Outcome};
use std::time::Duration;

/// An agent that takes longer may still be a good one.
const LIMIT: Duration = Duration::from_millis(2800);

pub async fn look(target: &Target) -> Vec<Outcome> {
    if let Some(node) = &target.node {
        return vec![match &node.runner {
            Some(runner) => judge_stats(&runner.stats()),
            None => Outcome::Fine(NO_AGENT.into()),
        }];
    }
    let Some(config) = target.settings.agent.clone() else { return vec![Outcome::Fine(NO_AGENT.into())] };
    if config.deployed {
        return vec![Outcome::NotMeasured("deployed agents come with their episodes".into())];
    }
    match trial::run(config, target.task.clone().unwrap_or_default(), LIMIT).await {
        Ok(trial) => vec![judge_trial(&trial, target.task.is_some())],
        Err(why) => vec![Outcome::NotMeasured(why)],
    }
}

const NO_AGENT: &str = "this node is not configured to run an agent";

fn judge_trial(trial: &Trial, has_own_task: bool) -> Outcome {
    let called = match trial.called {
        Some(called) => format!("called the model after {:.1} s", called.as_secs_f64()),
        None => "did not call the model".into(),
    };
    match &trial.ended {
        Ended::Reward => {
            Outcome::Fine(format!("ended a task with a reward in {:.1} s, and {called}", trial.took.as_secs_f64()))
        }
        Ended::Late => Outcome::NotMeasured(format!("it still ran after {LIMIT:?}, and {called}")),
        Ended::Failed(message) => {
            let remedy = match has_own_task {
                true => "Run it by hand with this task: docs/training/agents.md.",
                false => "Run it by hand, or try it with your own task: `starling doctor job.toml --agent …`.",
            };
            let what = format!("the agent failed at one task; it {called}");
            Outcome::Fault(Finding::new(Fault::AgentFails, what, "its episodes would fail", remedy).saying(message))
        }
    }
}

fn judge_stats(stats: &RunnerStats) -> Outcome {
    let aborted: u64 = stats.aborted.values().sum();
    match &stats.last_failure {
        // One in three is more than bad luck.
        Some(message) if aborted * 2 >= stats.ended.max(1) => {
            let what = format!("{aborted} of {} episodes of this node's agent failed", aborted + stats.ended);
            let remedy =
                "Fix the agent and restart the node, or deploy it again: `starling status` shows the failure in full.";
            let effect = "they count against the model if it had answered, and are otherwise run again";
            Outcome::Fault(Finding::new(Fault::AgentFails, what, effect, remedy).saying(message.to_string()))
        }
        _ if stats.ended == 0 => Outcome::NotMeasured("this node's agent has ended no episode yet".into()),
        _ => Outcome::Fine(format!("{} episodes ended, {aborted} lost", stats.ended)),
    }
}

#[cfg(test)]
mod tests {
    use super::super::target::tests::target;
    use super::super::tests::ids;
    use super::*;

    async fn tried(script: &str) -> Vec<Outcome> {
        let (_folder, target, refused) = target(&["--agent", &format!("sh -c '{script}'")]);
        assert_eq!(refused, []);
        look(&target).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_agent_ends_a_task_or_its_own_words_are_told() {
        let good = tried(r#"grep -q sums && echo "{\"reward\": 1}""#).await;
        assert!(matches!(&good[..], [Outcome::Fine(message)] if message.contains("ended a task")), "{good:?}");
        let bad = tried(r#"echo "no module named openai" >&2; exit 1"#).await;
        assert_eq!(ids(&bad), ["agent-fails"], "{bad:?}");
        let Outcome::Fault(finding) = &bad[0] else { unreachable!("it has an id") };
        assert!(finding.quote.as_ref().unwrap().contains("no module named openai"), "{finding:?}");
        assert!(!finding.what.contains("openai"), "{finding:?}");
        let missing = tried("exec no-such-program").await;
        assert_eq!(ids(&missing), ["agent-fails"]);
        let slow = tried("sleep 60").await;
        assert!(matches!(&slow[..], [Outcome::NotMeasured(_)]), "{slow:?}");
    }

    #[test]
    fn a_running_agent_is_judged_by_its_episodes() {
        let of = |ended, lost: u64| {
            let aborted = if lost > 0 { [("exit", lost)].into() } else { Default::default() };
            judge_stats(&RunnerStats {
                ended,
                aborted,
                last_failure: (lost > 0).then(|| "x".into()),
                ..RunnerStats::default()
            })
        };
        assert_eq!(ids(&[of(100, 3), of(0, 0)]), [""; 0]);
        assert_eq!(ids(&[of(0, 1), of(10, 7)]), ["agent-fails"; 2]);
    }
}
