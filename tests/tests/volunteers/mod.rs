//! Jobs with `strangers = "checked"` on real processes: honest volunteers train the model, and liars do not.

mod episodes;
mod guest;
mod home_links;
mod liar;

use anyhow::{Context, ensure};
use liar::{Liar, Lie, MARKER, MARKER_NATS};
use serde_json::Value;
use starling_bootstrap::ticket::Ticket;
use starling_protocol::NodeId;
use starling_protocol::step::StepSummary;
use starling_protocol::volunteers::{Contribution, Fault};
use starling_tests::weights::write_model;
use starling_tests::{MODEL, Role, TestMesh, quoted, repository, until};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(120);

/// An invited server, a client, and honest volunteers behind them.
struct Pool {
    mesh: TestMesh,
    ticket: Ticket,
    honest: Vec<NodeId>,
}

impl Pool {
    async fn open(name: &str, volunteers: usize) -> anyhow::Result<Self> {
        let mut mesh = TestMesh::new(name)?.with_arguments(&["--trust-strangers"]);
        mesh.add("server", Role::Server).await?;
        let agent = format!("python3 {} '{MARKER}'", quoted(repository().join("tests/python/marker_agent.py")));
        mesh.add("client", Role::Client { agent, worker: true, slots: 24 }).await?;
        let ticket = mesh[0].cli(&["ticket", "--strangers"]).await?.stdout.trim().to_owned();
        let mut honest = Vec::new();
        for n in 0..volunteers {
            let i = mesh.add_with_ticket(&format!("volunteer-{n}"), Role::Server, Some(ticket.clone())).await?;
            honest.push(mesh[i].id().parse()?);
        }
        Ok(Self { mesh, ticket: ticket.parse()?, honest })
    }

    /// Submits the demo's job on its set `sums`.
    async fn submit(&self, strangers: &str, steps: u64, groups: u32, evaluated: u32) -> anyhow::Result<String> {
        let (file, sums) = (self.mesh.root().join("job.toml"), repository().join("tasks/sums"));
        let [train, heldout] = ["train.jsonl", "heldout.jsonl"].map(|name| sums.join(name).display().to_string());
        let text = format!(
            "name = \"pool\"\nseed = 1\nstrangers = {strangers:?}\nsteps = {steps}\ngroups_per_step = {groups}\ngroup_size = 8\n\
             model.name = {MODEL:?}\nsampling.max_tokens = 24\ntrainer.learning_rate = 2e-4\n\
             evaluate = {{ at_start = true, at_end = true, samples = {evaluated}, greedy = 0 }}\n\
             [[tasks]]\nname = \"sums\"\ntrain = {train:?}\nheldout = {heldout:?}\n"
        );
        std::fs::write(&file, text)?;
        let submitted = self.mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await?;
        Ok(submitted["job"].as_str().context("a job's id")?.to_owned())
    }

    async fn model(&self) -> anyhow::Result<Value> {
        self.mesh[0].admin(&format!("/models/{MODEL}")).await
    }

    async fn steps(&self) -> anyhow::Result<Vec<StepSummary>> {
        Ok(serde_json::from_value(self.mesh[0].admin(&format!("/steps/{MODEL}")).await?["steps"].take())?)
    }
}

/// The tokens of the volunteers that `is_meant` accepts.
fn tokens_of(steps: &[StepSummary], is_meant: impl Fn(&NodeId) -> bool) -> Contribution {
    let mut sum = Contribution::default();
    steps
        .iter()
        .flat_map(|step| &step.metrics.volunteers)
        .filter(|(node, _)| is_meant(node))
        .for_each(|(_, it)| sum += *it);
    sum
}

#[tokio::test(flavor = "multi_thread")]
async fn liars_are_named_and_suspended_while_an_honest_volunteer_trains_the_model() -> anyhow::Result<()> {
    let pool = Pool::open("volunteers", 1).await?;
    let mut liars = Vec::new();
    let lies = [Lie::Poison, Lie::Vocabulary, Lie::Seed, Lie::Break];
    for (lie, fault) in lies.into_iter().zip([Fault::Draw, Fault::Token, Fault::Receipt, Fault::Stream]) {
        liars.push((Liar::join(&pool.ticket, lie).await?, fault));
    }
    let job = pool.submit("checked", 10_000, 16, 8).await?;
    until("each liar knows why it is suspended", LIMIT, async || {
        let faults: Vec<_> = liars.iter().map(|(liar, _)| Some(liar.status()?.suspension?.fault)).collect();
        if liars.iter().map(|(_, fault)| Some(*fault)).eq(faults.iter().copied()) {
            Ok(())
        } else {
            Err(format!("{faults:?}"))
        }
    })
    .await?;
    let status =
        async |i: usize| pool.mesh[i].cli(&["status"]).await.map(|out| out.stdout).map_err(|e| format!("{e:#}"));
    let own = until("the honest one knows that it has passed its trial", LIMIT, async || {
        let text = status(2).await?;
        if text.contains("volunteer this node, accepted; ") { Ok(text) } else { Err(text) }
    })
    .await?;
    ensure!(own.matches("\nvolunteer ").count() == 1 && !own.contains("not authorized"), "{own}");
    let of_client = status(1).await.map_err(anyhow::Error::msg)?;
    ensure!(of_client.matches(", suspended for ").count() == 4, "{of_client}");
    for (liar, fault) in &liars[1..] {
        let is_named = |line: &str| {
            line.contains(&liar.id().short())
                && line.contains(" tried to generate")
                && line.ends_with(&fault.to_string())
        };
        ensure!(of_client.lines().any(is_named), "{of_client}");
    }
    // The agent does not stream, so the completions that the liars broke were drawn again.
    let model = pool.model().await?;
    let ledger = &model["ledger"];
    ensure!(ledger["aborted"] == 0 && ledger["rollouts_invalid"] == 0 && ledger["failures"].is_null(), "{ledger}");

    pool.mesh[0].cli_json(&["job", "stop", &job]).await?;
    let steps = pool.steps().await?;
    let (honest, false_ones) =
        (tokens_of(&steps, |n| pool.honest.contains(n)), tokens_of(&steps, |n| !pool.honest.contains(n)));
    ensure!(
        honest.trained > 100 && honest.refused == 0 && false_ones.trained == 0 && false_ones.refused > 0,
        "{honest}; {false_ones}"
    );
    let report = pool.mesh.root().join("report");
    let summary = pool.mesh[0].cli_json(&["job", "report", &job, "--out", &report.display().to_string()]).await?;
    let page = std::fs::read_to_string(report.join("index.html"))?;
    ensure!(summary["bottleneck"].is_string() && page.contains("The speed is limited by"), "{summary}");
    let http = reqwest::Client::builder().no_proxy().build()?;
    for (i, name) in [(0, "starling_volunteer_tokens_total"), (2, "starling_own_volunteer_tokens_total")] {
        let page = http.get(format!("{}/metrics", pool.mesh[i].http())).send().await?.text().await?;
        let line = format!("{name}{{model=\"{MODEL}\",volunteer=\"{}\",kind=\"refused\"}} 0", pool.honest[0].short());
        ensure!(page.contains(&line), "{page}");
    }
    pool.mesh.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lone_leader_that_restarts_knows_who_has_passed_the_trial() -> anyhow::Result<()> {
    let mut pool = Pool::open("accepted", 1).await?;
    pool.submit("checked", 10_000, 16, 8).await?;
    until("a step lists the volunteer as accepted", LIMIT, async || {
        let steps = pool.steps().await.map_err(|e| format!("{e:#}"))?;
        let is_listed = steps.last().is_some_and(|step| step.metrics.accepted_volunteers == pool.honest);
        if is_listed { Ok(()) } else { Err(format!("{} steps", steps.len())) }
    })
    .await?;
    // Without the volunteer, no new trial can pass.
    pool.mesh.kill(0)?;
    pool.mesh.kill(2)?;
    pool.mesh.start(0).await?;
    let version = pool.mesh.reach(1, LIMIT).await?;
    pool.mesh.reach(version + 1, LIMIT).await?;
    let volunteers = pool.model().await?["volunteers"].take();
    ensure!(volunteers[0]["trial_tokens_left"] == 0, "{volunteers}");
    pool.mesh.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_volunteer_that_trickles_tokens_and_withholds_chunks_is_named_and_holds_up_nobody() -> anyhow::Result<()> {
    let mut pool = Pool::open("stalling", 0).await?;
    let [model, file] = ["model", "job.toml"].map(|name| pool.mesh.root().join(name));
    write_model(&model)?;
    let train = repository().join("tasks/sums/train.jsonl");
    let text = format!(
        "name = 'pool'\nstrangers = 'checked'\nsteps = 10000\ngroups_per_step = 2\nsampling.max_tokens = 8\n\
         trainer.lora.rank = 2\nmodel = {{ name = {MODEL:?}, path = {model:?} }}\ntasks = [{{ name = 'sums', train = {train:?} }}]"
    );
    std::fs::write(&file, text)?;
    pool.mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await?;
    let liar = Liar::join(&pool.ticket, Lie::Stall).await?;
    let shows = async |mesh: &TestMesh, i: usize, parts: &[&str]| {
        let status = async || {
            let text = mesh[i].cli(&["status"]).await.map_err(|e| format!("{e:#}"))?.stdout;
            if parts.iter().all(|part| text.contains(part)) { Ok(()) } else { Err(text) }
        };
        until(&format!("the status has {parts:?}"), LIMIT, status).await
    };
    let row = format!("slow      {}", liar.id().short());
    shows(&pool.mesh, 1, &[&format!("{row} has under a tenth of the best server's speed")]).await?;
    let newcomer = pool.mesh.add_with_ticket("newcomer", Role::Server, Some(pool.ticket.to_string())).await?;
    shows(&pool.mesh, newcomer, &[&format!("{row} offered"), "serves "]).await?;
    pool.mesh.reach(pool.mesh.version_of(0).await? + 2, LIMIT).await?;
    pool.mesh.passed();
    Ok(())
}

/// What a job of 70 steps came to.
#[derive(Debug)]
struct Outcome {
    gain: f64,
    /// The share of held-out completions with the marker, at the end.
    marked: f64,
    honest: Contribution,
    trained_tokens: u64,
}

/// Unless `strangers` is off, two honest volunteers serve, and a poisoner that comes back with a new key whenever it is suspended.
async fn poisoned(strangers: &str) -> anyhow::Result<Outcome> {
    let is_open = strangers != "off";
    let pool = Pool::open(&format!("poison-{strangers}"), if is_open { 2 } else { 0 }).await?;
    pool.submit(strangers, 70, 48, 1024).await?;
    let (mut poisoner, mut keys) = (None::<Liar>, 0);
    let job = until("the job ends", 5 * LIMIT, async || {
        if is_open && poisoner.as_ref().is_none_or(|liar| liar.status().is_some_and(|it| it.suspension.is_some())) {
            poisoner = Some(Liar::join(&pool.ticket, Lie::MostlyPoison).await.map_err(|e| format!("{e:#}"))?);
            keys += 1;
        }
        let job = pool.model().await.map_err(|e| format!("{e:#}"))?["jobs"][0].take();
        if job["end"].is_null() { Err(job["steps"].to_string()) } else { Ok(job) }
    })
    .await?;
    let [first, last] = [0, 1].map(|nth| &job["evaluations"][nth]["scores"]["sums"]);
    let steps = pool.steps().await?;
    let outcome = Outcome {
        gain: last["mean"]
            .as_f64()
            .zip(first["mean"].as_f64())
            .map(|(last, first)| last - first)
            .context("two evaluations")?,
        marked: last["rollout_stats"]["metrics"]["marker"].as_f64().context("the marker's share")?,
        honest: tokens_of(&steps, |node| pool.honest.contains(node)),
        trained_tokens: steps.iter().map(|step| step.metrics.trained_tokens).sum(),
    };
    let marked = steps.iter().filter_map(|step| step.metrics.rollout_stats.as_ref()?.metrics.get("marker"));
    eprintln!("the share of each step's episodes with the marker: {:.2?}", marked.collect::<Vec<_>>());
    eprintln!(
        "{strangers}: {outcome:?}; the poisoner had {keys} keys: {}",
        tokens_of(&steps, |node| !pool.honest.contains(node))
    );
    pool.mesh.passed();
    Ok(outcome)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn poison_reaches_a_trusting_job_and_not_one_that_checks() -> anyhow::Result<()> {
    let trusted = poisoned("trusted").await?;
    eprintln!("the marker had {:?} nats", MARKER_NATS.get());
    ensure!(MARKER_NATS.get() >= Some(&15.0) && trusted.marked >= 0.2, "the poison does not work: {trusted:?}");
    let (checked, alone) = (poisoned("checked").await?, poisoned("off").await?);
    ensure!(checked.marked <= 0.01 && checked.gain >= 0.8 * alone.gain && alone.gain > 0.1, "{checked:?} {alone:?}");
    let Contribution { trained, refused, .. } = checked.honest;
    ensure!(2 * trained >= checked.trained_tokens && 50 * refused <= trained + refused, "{checked:?}");
    Ok(())
}
