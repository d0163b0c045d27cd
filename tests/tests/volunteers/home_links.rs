//! Real volunteers on slow links: how they get the weights, and how much of their work trains.

use super::{LIMIT, tokens_of};
use anyhow::{Context, ensure};
use starling_protocol::step::{StepSummary, UnusedEpisodes};
use starling_tests::weights::write_model;
use starling_tests::{Network, Role, TestMesh, quoted, repository, until};
use std::path::Path;
use std::time::Duration;

/// Lets the mesh's first node open a pool for `model`, and has volunteers join. Every node uploads 20 Mbit/s.
async fn open_pool(mesh: &mut TestMesh, model: &Path, volunteers: usize, keys: &str) -> anyhow::Result<()> {
    let (file, train) = (mesh.root().join("job.toml"), repository().join("tasks/sums/train.jsonl"));
    let text = format!(
        "name = 'pool'\nseed = 1\nstrangers = 'checked'\nmodel = {{ name = 'pooled', path = {model:?} }}\n\
         tasks = [{{ name = 'sums', train = {train:?} }}]\n{keys}\n"
    );
    std::fs::write(&file, text)?;
    mesh[0].cli_json(&["job", "submit", &file.display().to_string()]).await?;
    let ticket = mesh[0].cli(&["ticket", "--strangers"]).await?.stdout.trim().to_owned();
    for n in 0..volunteers {
        mesh.network()?.throttle(n + 1, Some("20mbit"))?;
    }
    mesh.network()?.throttle(0, Some("20mbit"))?;
    for n in 0..volunteers {
        mesh.add_with_ticket(&format!("volunteer-{n}"), Role::Server, Some(ticket.clone())).await?;
    }
    until("all volunteers serve", 5 * LIMIT, async || {
        for node in &mesh.nodes()[1..] {
            let status = node.admin("/status").await.map_err(|e| format!("{e:#}"))?;
            status["serving"][0].as_object().ok_or_else(|| status["doing"].to_string())?;
        }
        Ok(())
    })
    .await
}

/// The copies of `model` that the first node has sent.
async fn copies_sent(mesh: &TestMesh, model: &Path) -> anyhow::Result<f64> {
    let http = reqwest::Client::builder().no_proxy().build()?;
    let page = http.get(format!("{}/metrics", mesh[0].http())).send().await?.text().await?;
    let name = "starling_network_bytes_total{direction=\"sent\",kind=\"weights\"} ";
    let sent: f64 = page.lines().find_map(|line| line.strip_prefix(name)).context(name)?.parse()?;
    Ok(sent / model.join("model.safetensors").metadata()?.len() as f64)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn six_newcomers_take_at_most_three_copies_from_the_owner() -> anyhow::Result<()> {
    let mut mesh = TestMesh::new("newcomers")?.within(Network::new(7)?);
    let model = mesh.root().join("model");
    write_model(&model)?;
    mesh.add("owner", Role::Server).await?;
    open_pool(&mut mesh, &model, 6, "steps = 1").await?;
    let copies = copies_sent(&mesh, &model).await?;
    eprintln!("the owner sent {copies:.2} copies");
    ensure!((1.0..=3.0).contains(&copies), "{copies} copies");
    mesh.passed();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: `make acceptance` runs it"]
async fn smollm2_trains_what_begins_beside_a_volunteer_with_a_fifth_of_a_core() -> anyhow::Result<()> {
    let model = std::env::var("STARLING_TEST_SMOLLM2").context("STARLING_TEST_SMOLLM2")?;
    let mut mesh = TestMesh::new("home-links")?.with_arguments(&["--trust-strangers"]).within(Network::new(4)?);
    mesh.add("owner", Role::Server).await?;
    let keys = "steps = 10\ngroups_per_step = 6\ngroup_size = 8\nsampling.max_tokens = 96\ntrainer.lora.rank = 8";
    open_pool(&mut mesh, model.as_ref(), 2, keys).await?;
    let copies = copies_sent(&mesh, model.as_ref()).await?;
    let agent = format!("python3 {}", quoted(repository().join("tests/python/explaining_agent.py")));
    mesh.add("client", Role::Client { agent, worker: true, slots: 32 }).await?;
    let throttled = async {
        loop {
            mesh[2].pause();
            tokio::time::sleep(Duration::from_millis(80)).await;
            mesh[2].resume();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let trained = until("ten steps", 15 * LIMIT, async || {
        let mut list = mesh[0].admin("/steps/pooled").await.map_err(|e| format!("{e:#}"))?;
        let steps: Vec<StepSummary> = serde_json::from_value(list["steps"].take()).map_err(|e| e.to_string())?;
        if steps.len() == 10 { Ok(steps) } else { Err(format!("{} steps", steps.len())) }
    });
    let steps = tokio::select! { steps = trained => steps?, () = throttled => unreachable!() };
    mesh[2].resume();

    let (status, text) = (mesh[3].admin("/status").await?, mesh[3].cli(&["status"]).await?.stdout);
    let finished = status["agents"]["ended"].as_u64().context("the client's count")?;
    let consumed: u64 = steps.iter().map(|step| step.consumed).sum();
    let unused: UnusedEpisodes = steps.iter().filter_map(|step| step.metrics.unused).sum();
    let [quick, slow] = [1, 2].map(|i| tokens_of(&steps, |node| node.to_string() == mesh[i].id()));
    eprintln!("{text}\n{consumed} of {finished} finished episodes trained; unused: {unused}; {copies:.2} copies");
    eprintln!("the quick volunteer: {quick}; the slow one: {slow}");
    ensure!(10 * consumed >= 9 * finished && quick.trained > 0 && quick.refused + slow.refused == 0);
    mesh.stop_all().await?;
    mesh.read_stores()?.ensure_clean()?;
    mesh.passed();
    Ok(())
}
