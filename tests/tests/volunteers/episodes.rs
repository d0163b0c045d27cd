//! The test is the agent: it sends a volunteer grammars, stops its process, and makes a call that it may not take.

use super::{LIMIT, Pool, tokens_of};
use anyhow::{Context, ensure};
use reqwest::Response;
use serde_json::{Value, json};
use starling_protocol::rollout::{Receipt, Rollout, Turn};
use starling_tests::{MODEL, Role, TestMesh, TestNode, repository, until};
use std::time::Duration;

const EPISODES: usize = 48;
/// The completions of the twentieth turn are many and long, so that the volunteer is stopped in their middle.
const CHOICES: usize = 8;
const DIGITS: usize = 250;
const STALL: Duration = Duration::from_secs(8);

async fn post(node: &TestNode, route: &str, key: &str, body: &Value) -> anyhow::Result<Response> {
    let http = reqwest::Client::builder().no_proxy().timeout(LIMIT).build()?;
    let response = http.post(format!("{}{route}", node.http())).bearer_auth(key).json(body).send().await?;
    ensure!(response.status().is_success(), "{route}: {}", response.text().await?);
    Ok(response)
}

async fn await_status(node: &TestNode, part: &str) -> anyhow::Result<()> {
    until(&format!("the status of {} has {part:?}", node.name()), LIMIT, async || {
        let text = node.cli(&["status"]).await.map_err(|e| format!("{e:#}"))?.stdout;
        if text.contains(part) { Ok(()) } else { Err(text) }
    })
    .await
}

struct Episode<'a> {
    client: &'a TestNode,
    begun: Value,
    messages: Vec<Value>,
}

impl<'a> Episode<'a> {
    async fn begin(client: &'a TestNode) -> anyhow::Result<Self> {
        let begun = post(client, "/v1/episodes", &client.admin_token()?, &json!({})).await?.json().await?;
        Ok(Self { client, begun, messages: vec![json!({ "role": "user", "content": "1+1" })] })
    }

    fn goes_to_volunteer_on_trial(&self) -> bool {
        self.begun["seed"].as_u64().is_some_and(|seed| seed % 4 == 0)
    }

    fn text(&self, field: &str) -> &str {
        self.begun[field].as_str().unwrap_or_default()
    }

    /// Asks for a JSON string of so many digits.
    async fn call(&self, digits: usize, mut body: Value) -> anyhow::Result<Response> {
        let schema = json!({ "type": "string", "pattern": format!("^[0-9]{{{digits}}}$") });
        body["response_format"] =
            json!({ "type": "json_schema", "json_schema": { "name": "digits", "strict": true, "schema": schema } });
        body["model"] = json!(MODEL);
        body["messages"] = json!(self.messages);
        post(self.client, "/v1/chat/completions", self.text("api_key"), &body).await
    }

    async fn take_turn(&mut self) -> anyhow::Result<()> {
        let mut answer: Value = self.call(1, json!({})).await?.json().await?;
        self.messages.extend([answer["choices"][0]["message"].take(), json!({ "role": "user", "content": "1" })]);
        Ok(())
    }

    async fn close(&self, verb: &str, body: Value) -> anyhow::Result<Value> {
        let route = format!("/v1/episodes/{}/{verb}", self.text("episode"));
        Ok(post(self.client, &route, self.text("api_key"), &body).await?.json().await?)
    }

    /// Ends the episode, and reads its rollout at `holder`.
    async fn end(&self, reward: usize, holder: &TestNode) -> anyhow::Result<Rollout> {
        let ended = self.close("end", json!({ "reward": reward })).await?;
        let id = ended["rollout"].as_str().context("a rollout's id")?;
        Ok(serde_json::from_value(holder.admin(&format!("/rollouts/{id}")).await?["rollout"].take())?)
    }
}

/// The number of tokens whose receipt `is_meant`.
fn tokens(turns: &[Turn], is_meant: impl Fn(&Receipt) -> bool) -> u64 {
    turns.iter().flat_map(Turn::parts).filter(|(_, receipt)| is_meant(receipt)).map(|(span, _)| span.len() as u64).sum()
}

/// Takes a turn of each episode, and stops the volunteer after the first tokens.
async fn stall(volunteer: &TestNode, buffered: &Episode<'_>, streamed: &Episode<'_>) -> anyhow::Result<()> {
    let whole = async { anyhow::Ok(buffered.call(DIGITS, json!({ "n": CHOICES })).await?.json::<Value>().await?) };
    let events = async {
        let mut response = streamed.call(DIGITS, json!({ "n": CHOICES, "stream": true })).await?;
        let mut text = String::new();
        while text.matches("data: ").count() < 4 * CHOICES {
            text += std::str::from_utf8(&response.chunk().await?.context("more events")?)?;
        }
        volunteer.pause();
        let (rest, ()) = tokio::join!(response.text(), tokio::time::sleep(STALL));
        anyhow::Ok(text + &rest?)
    };
    let answers = tokio::try_join!(whole, events);
    volunteer.resume();
    let (whole, events) = answers?;
    ensure!(events.matches(r#""finish_reason":"stop""#).count() == CHOICES, "{events}");
    for choice in whole["choices"].as_array().context("choices")? {
        let digits: String = serde_json::from_str(choice["message"]["content"].as_str().context("a text")?)?;
        ensure!(digits.len() == DIGITS, "{choice}");
    }
    Ok(())
}

/// A leader, a witness whose gateway the test uses, and a volunteer on trial. Also returns the job's id.
async fn open() -> anyhow::Result<(Pool, String)> {
    let mut mesh = TestMesh::new("volunteer-episodes")?.with_arguments(&["--trust-strangers"]);
    mesh.add("server", Role::Server).await?;
    mesh.add("client", Role::Witness).await?;
    let ticket = mesh[0].cli(&["ticket", "--strangers"]).await?.stdout.trim().to_owned();
    mesh.add_with_ticket("volunteer", Role::Server, Some(ticket.clone())).await?;
    let file = mesh.root().join("job.toml");
    let train = repository().join("tasks/sums/train.jsonl");
    let text = format!(
        "name = 'pool'\nseed = 1\nstrangers = 'checked'\nsteps = 2\ngroups_per_step = {}\ngroup_size = 8\n\
         sampling = {{ max_tokens = 300, temperature = 0.8 }}\nstaleness_max = 0\nmodel.name = {MODEL:?}\n\
         tasks = [{{ name = 'sums', train = {train:?} }}]",
        EPISODES / 8
    );
    std::fs::write(&file, text)?;
    let submitted = mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await?;
    let job = submitted["job"].as_str().context("a job's id")?.to_owned();
    await_status(&mesh[2], "this node, on trial").await?;
    Ok((Pool { honest: vec![mesh[2].id().parse()?], ticket: ticket.parse()?, mesh }, job))
}

/// Makes calls in `probe` until the volunteer has sampled one. The client chooses the server, and it learns of a trial
/// from the leader's next announcement, which may come seconds after the volunteer's own status shows that trial.
async fn await_routing_to(volunteer: &TestNode, probe: &Episode<'_>) -> anyhow::Result<()> {
    let http = reqwest::Client::builder().no_proxy().timeout(LIMIT).build()?;
    let call_and_read_metrics = async || {
        probe.call(1, json!({})).await?;
        anyhow::Ok(http.get(format!("{}/metrics", volunteer.http())).send().await?.text().await?)
    };
    until("the client sends a call to the volunteer", LIMIT, async || {
        let page = call_and_read_metrics().await.map_err(|e| format!("{e:#}"))?;
        let counter = page.lines().find(|line| line.starts_with("starling_generated_tokens_total"));
        counter.filter(|line| !line.ends_with(" 0")).map(drop).ok_or_else(|| format!("{counter:?}"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn episodes_under_a_grammar_train_although_their_volunteer_stalls_in_the_twentieth_turn() -> anyhow::Result<()> {
    let (pool, job) = open().await?;
    let [leader, client, volunteer] = [0, 1, 2].map(|i| &pool.mesh[i]);
    let mut begun = Vec::new();
    let probe = loop {
        let episode = Episode::begin(client).await?;
        if episode.goes_to_volunteer_on_trial() {
            break episode;
        }
        begun.push(episode);
    };
    await_routing_to(volunteer, &probe).await?;
    probe.close("abort", json!({ "cause": "for the report" })).await?;
    let mut long = Vec::new();
    let mut rollouts = Vec::new();
    for nth in 0..EPISODES {
        let episode = match begun.pop() {
            Some(episode) => episode,
            None => Episode::begin(client).await?,
        };
        if long.len() < 2 && episode.goes_to_volunteer_on_trial() {
            long.push(episode);
        } else {
            episode.call(3, json!({ "top_p": if rollouts.is_empty() { 0.95 } else { 1.0 } })).await?;
            rollouts.push(episode.end(nth % 2, leader).await?);
        }
    }
    let [buffered, streamed] = &mut long[..] else { anyhow::bail!("the volunteer has {} episodes", long.len()) };
    for _ in 0..19 {
        tokio::try_join!(buffered.take_turn(), streamed.take_turn())?;
    }
    stall(volunteer, buffered, streamed).await?;

    let is_of_volunteer = |receipt: &Receipt| receipt.signature.signer == pool.honest[0];
    for (episode, has_read) in [(buffered, false), (streamed, true)] {
        let rollout = episode.end(2, leader).await?;
        let (before, twentieth) = rollout.turns.split_at(19);
        let durations_ms: Vec<_> = before.iter().map(|turn| turn.duration_ms).collect();
        ensure!(
            tokens(before, is_of_volunteer) == tokens(before, |_| true),
            "the episode left its volunteer before the stall; its turns took {durations_ms:?} ms"
        );
        ensure!(tokens(before, is_of_volunteer) > 0 && tokens(twentieth, is_of_volunteer) == 0, "{:?}", rollout.turns);
        ensure!(twentieth.iter().all(|turn| turn.receipted().len() == turn.completion_len as usize), "{twentieth:?}");
        ensure!((tokens(twentieth, |receipt| receipt.vouched_for.is_some()) > 0) == has_read, "{twentieth:?}");
        rollouts.push(rollout);
    }
    pool.mesh.reach(1, LIMIT).await?;
    let steps = pool.steps().await?;
    let counted = tokens_of(&steps, |_| true);
    let signed: u64 = rollouts.iter().map(|rollout| tokens(&rollout.turns, is_of_volunteer)).sum();
    ensure!(counted.given == signed && counted.trained > 0 && counted.refused == 0, "{counted} of {signed}");
    let digits = 2 * (19 + CHOICES * DIGITS) + 3 * (EPISODES - 2);
    ensure!(steps[0].metrics.trained_tokens == digits as u64, "expected {digits} tokens: {:?}", steps[0].metrics);

    for node in [leader, client, volunteer] {
        await_status(node, "excluded  volunteers could not take 1 call with top_p, top_k or min_p").await?;
    }
    let report = pool.mesh.root().join("report");
    let summary = leader.cli_json(&["job", "report", &job, "--out", &report.display().to_string()]).await?;
    let page = std::fs::read_to_string(report.join("index.html"))?;
    ensure!(summary["unused"]["aborted"] == 1 && page.contains("aborted by clients"), "{summary}");
    pool.mesh.passed();
    Ok(())
}
