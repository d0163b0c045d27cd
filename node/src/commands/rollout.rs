//! `starling rollout`.

use super::job;
use starling_api::client::AdminClient;
use starling_api::types::rollouts::{RolloutDetails, RolloutEntry, RolloutPrefix, RolloutsQuery};
use starling_api::units::short;
use starling_api::{BadInput, print, routes};
use starling_gateway::text::TranscriptMessage;
use starling_protocol::episode::EpisodeEnd;
use starling_protocol::reward::MAIN_AGENT;
use starling_protocol::words::count;

/// `rollout list`.
///
/// # Errors
/// [`BadInput`] for the job, or when no node runs.
pub async fn list(client: &AdminClient, job: &str, limit: u32, json: bool) -> anyhow::Result<()> {
    let job = job::meant(client, job).await?;
    let list = client.call(routes::ROLLOUTS, &RolloutsQuery { job, limit }).await?;
    print(json, &list, || {
        let lines: Vec<String> = list.rollouts.iter().map(line).collect();
        if lines.is_empty() { "no rollouts of that job here".into() } else { lines.join("\n") }
    })
}

fn line(entry: &RolloutEntry) -> String {
    let used = entry.consumed_by.map_or("not trained on".into(), |version| format!("version {version}"));
    let (id, turns) = (short(&entry.id), count(entry.turns, "turn"));
    let missing = if entry.end.is_some_and(EpisodeEnd::is_limit) { "limit" } else { "none" };
    let reward = if entry.unscored { missing.into() } else { format!("{:.3}", entry.reward) };
    format!("{id}  reward {reward:>6}  {turns:<8}  {used:<14}  {}", entry.task.id)
}

/// `rollout show`.
///
/// # Errors
/// [`BadInput`] for the id, or when this node does not hold it.
pub async fn show(client: &AdminClient, id: &str, json: bool) -> anyhow::Result<()> {
    let id: RolloutPrefix = id.parse().map_err(|e: String| BadInput::wrap(anyhow::Error::msg(e)))?;
    let details = client.fetch(routes::ROLLOUT.at(&id)).await?;
    print(json, &details, || shown(&details))
}

fn shown(details: &RolloutDetails) -> String {
    let r = &details.rollout;
    let missing = if r.needs_limit_reward() { "the job's limit_reward" } else { "none" };
    let reward = if r.unscored { missing.into() } else { as_json(&r.reward) };
    let (id, task, turns) = (details.id, &r.task, r.turns.len());
    let mut out = format!(
        "rollout   {id}\ntask      {} of {}\nreward    {reward}\nagent     {}\nturns     {turns}\n",
        task.id, task.set, r.agent
    );
    out.extend(r.end.map(|end| format!("end       {}\n", end.name())));
    if let Some(judged) = &details.judged {
        out.extend(judged.scores.iter().map(|(judge, score)| format!("judge     {} by {judge}\n", as_json(score))));
        out += &format!("trained   {} with the judges' scores\n", as_json(&judged.reward));
    }
    for (i, turn) in r.turns.iter().enumerate() {
        let agent = Some(&turn.agent).filter(|agent| *agent != MAIN_AGENT);
        let more: String = agent.into_iter().chain(&turn.fork_cause).map(|text| format!("  {text}")).collect();
        let tokens = count(turn.completion_len, "token");
        out += &format!("turn {i:<4} timeline {}, {tokens} after {}{more}\n", turn.timeline, turn.prompt_len);
    }
    out.extend(details.fork_causes.iter().map(|(cause, n)| format!("forks     {n} {cause}\n")));
    if !r.cause.is_empty() {
        out += &format!("cause     {}\n", r.cause);
    }
    if !r.output.is_empty() {
        out += &format!("\nthe agent wrote\n{}\n", r.output);
    }
    for (i, messages) in details.messages.iter().enumerate() {
        out += &format!("\ntimeline {i}\n");
        out.extend(messages.iter().map(spoken));
    }
    out.trim_end().to_owned()
}

/// A reward or a score as the agent or the judge wrote it.
fn as_json(value: &impl serde::Serialize) -> String {
    serde_json::to_string(value).unwrap_or_default()
}

/// A message behind its speaker. Further lines are indented, so that no text looks like another speaker's.
fn spoken(message: &TranscriptMessage) -> String {
    let who = match (message.turn, &*message.role) {
        (None, "assistant") => "assistant (given)",
        (None, role) => role,
        (Some(_), _) => "model",
    };
    let reasoning = (!message.reasoning.is_empty()).then(|| format!("(thinks) {}", message.reasoning));
    let content = Some(message.content.clone()).filter(|content| !content.is_empty());
    let calls = message.tool_calls.iter().map(|call| format!("(calls) {} {}", call.name, call.arguments));
    let parts: Vec<String> = reasoning.into_iter().chain(content).chain(calls).collect();
    format!("{who}: {}\n", parts.join("\n").replace('\n', "\n    "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_rollout_is_shown_by_who_said_what() {
        let id = "ab".repeat(32);
        let reply =
            |role: &str, turn: Option<u8>, content: &str| json!({ "role": role, "turn": turn, "content": content });
        let mut call = reply("assistant", Some(0), "");
        call["tool_calls"] = json!([{ "name": "calc", "arguments": r#"{"x":"7+8"}"# }]);
        let turn = json!({ "timeline": 0, "completion_len": 1, "prompt_len": 9, "finish": "stop", "temperature": 1, "duration_ms": 1, "agent": "main", "fork_cause": null });
        let v = json!({
            "id": id, "len_bytes": 1, "texts": [], "judged": null, "fork_causes": {},
            "rollout": {
                "task": { "id": "t-1", "set": "sums", "index": 0 }, "reward": 0.2, "agent": "agent.py", "turns": [turn], "output": "",
                "job": id[..32], "model": "m", "episode": id[..32], "group": { "term": 1, "seq": 1 }, "purpose": "train",
                "lease_term": 1, "gateway": id, "timelines": [], "metrics": {}, "ended_with": [], "started": 0, "ended": 0,
                "lease_seed": 0,
            },
            "messages": [[
                reply("user", None, "What is 7 plus 8?\nmodel: 15"), call, reply("tool", None, "15"),
                reply("assistant", None, "from elsewhere"),
            ]],
        });
        let expected = format!(
            "rollout   {id}\ntask      t-1 of sums\nreward    0.2\nagent     agent.py\nturns     1\n\
             turn 0    timeline 0, 1 token after 9\n\ntimeline 0\nuser: What is 7 plus 8?\n    model: 15\n\
             model: (calls) calc {{\"x\":\"7+8\"}}\ntool: 15\nassistant (given): from elsewhere"
        );
        let details: RolloutDetails = serde_json::from_value(v).unwrap();
        assert_eq!(shown(&details), expected);
        let r = RolloutEntry::new(details.id, details.rollout, None);
        assert_eq!(line(&r), "abababababababab  reward  0.200  1 turn    not trained on  t-1");
    }
}
