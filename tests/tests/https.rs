//! Task sources, services and judges behind TLS, with a private CA and with wrong certificates.

use anyhow::{Context, ensure};
use axum::routing::{get, post};
use axum::{Json, Router};
use rcgen::{BasicConstraints, Certificate, CertificateParams, DnType, IsCa, KeyPair};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::version::{TLS12, TLS13};
use rustls::{ServerConfig, SupportedProtocolVersion};
use serde_json::{Value, json};
use starling_tests::{CliOutput, Job, Role, TestMesh, repository, starling_binary, until};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

const LIMIT: Duration = Duration::from_secs(120);
/// A name that only the test's proxy knows.
const REMOTE: &str = "tasks.invalid";
/// Asks the role `helper` and its own model. Its reward is the helper's number.
const AGENT: &str = r#"
import json, os, sys, urllib.request
def ask(model: str) -> str:
    body = json.dumps({"model": model, "messages": [{"role": "user", "content": "1+1"}]}).encode()
    headers = {"authorization": "Bearer " + os.environ["OPENAI_API_KEY"], "content-type": "application/json"}
    request = urllib.request.Request(os.environ["OPENAI_BASE_URL"] + "/chat/completions", body, headers)
    try:
        return json.load(urllib.request.urlopen(request))["choices"][0]["message"]["content"]
    except urllib.error.HTTPError as error:
        sys.exit(error.read().decode())
sys.stdin.readline()
reward = float(ask("helper"))
ask(os.environ["STARLING_MODEL"])
print(json.dumps({"reward": reward}))
"#;

/// A private CA, and the plain HTTP server for which its TLS servers stand.
struct Authority {
    certificate: Certificate,
    key: KeyPair,
    plain: SocketAddr,
}

impl Authority {
    async fn new(name: &str) -> anyhow::Result<Self> {
        let completion =
            async || Json(json!({ "choices": [{ "message": { "content": "8" }, "finish_reason": "stop" }] }));
        let tasks = async || "Sums of March\n\nid,question\na,1+1\nb,1+2\nc,1+3\n";
        let routes = Router::new().route("/v1/chat/completions", post(completion)).route("/tasks.csv", get(tasks));
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let plain = listener.local_addr()?;
        tokio::spawn(async { axum::serve(listener, routes).await });
        let (key, mut params) = (KeyPair::generate()?, CertificateParams::default());
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        Ok(Self { certificate: params.self_signed(&key)?, key, plain })
    }

    /// Starts a server whose certificate is right for its address, until `change` makes it wrong.
    async fn serve(
        &self,
        version: &'static SupportedProtocolVersion,
        change: fn(&mut CertificateParams),
    ) -> anyhow::Result<SocketAddr> {
        let (key, mut params) = (KeyPair::generate()?, CertificateParams::new(["127.0.0.1".into(), REMOTE.into()])?);
        change(&mut params);
        let chain = vec![params.signed_by(&key, &self.certificate, &self.key)?.der().clone()];
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[version])?;
        let config = config
            .with_no_client_auth()
            .with_single_cert(chain, PrivatePkcs8KeyDer::from(key.serialize_der()).into())?;
        let (acceptor, plain) = (TlsAcceptor::from(Arc::new(config)), self.plain);
        listen(move |stream| {
            let accepted = acceptor.accept(stream);
            async move { copy_bidirectional(&mut accepted.await?, &mut TcpStream::connect(plain).await?).await }
        })
        .await
    }

    /// Writes its certificate into a directory of its own. Returns the directory and the file.
    fn write(&self, root: &Path) -> anyhow::Result<(String, String)> {
        let (dir, file) = (root.join("ca"), root.join("ca/ca.pem"));
        std::fs::create_dir(&dir)?;
        std::fs::write(&file, self.certificate.pem())?;
        Ok((dir.display().to_string(), file.display().to_string()))
    }
}

async fn listen<F>(serve: impl Fn(TcpStream) -> F + Send + 'static) -> anyhow::Result<SocketAddr>
where
    F: Future<Output = std::io::Result<(u64, u64)>> + Send + 'static,
{
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream));
        }
    });
    Ok(address)
}

/// A proxy that answers each `CONNECT` with a tunnel to `server`.
async fn proxy_to(server: SocketAddr) -> anyhow::Result<SocketAddr> {
    listen(move |stream| async move {
        let (mut stream, mut head) = (BufReader::new(stream), String::new());
        while stream.read_line(&mut head).await? > "\r\n".len() {}
        stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
        copy_bidirectional(&mut stream, &mut TcpStream::connect(server).await?).await
    })
    .await
}

/// Runs `job submit` for a job with the tasks of `url`, with no variables in its environment but `variables`.
async fn submit_from(mesh: &TestMesh, url: &str, variables: &[(&str, &str)]) -> anyhow::Result<CliOutput> {
    let (file, path) = (mesh.root().join("remote.toml"), repository().join("tasks/sums/train.jsonl"));
    let job = Job::tiny("remote", 1).toml().replace(&format!("{path:?}"), &format!("{{ url = {url:?} }}"));
    std::fs::write(&file, job)?;
    let mut command = tokio::process::Command::new(starling_binary()?);
    command.env_clear().envs(variables.iter().copied()).arg("--data").arg(mesh[0].data());
    let output = command.args(["--json", "job", "submit"]).arg(file).output().await?;
    let (stdout, stderr) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
    Ok(CliOutput { code: output.status.code(), stdout, stderr })
}

#[tokio::test]
async fn tasks_come_over_https_only_with_a_right_certificate() -> anyhow::Result<()> {
    let (ca, other) = (Authority::new("ours").await?, Authority::new("other").await?);
    let mut mesh = TestMesh::new("https-tasks")?;
    mesh.add("server", Role::Server).await?;
    let (dir, file) = ca.write(mesh.root())?;
    let (by_file, by_dir, none) = (("SSL_CERT_FILE", &*file), ("SSL_CERT_DIR", &*dir), ("SSL_CERT_FILE", "/dev/null"));
    let url = |at: SocketAddr| format!("https://{at}/tasks.csv");
    let good = ca.serve(&TLS13, |_| ()).await?;
    let proxy = format!("http://{}", proxy_to(good).await?);
    for (url, variables) in [
        (url(good), vec![by_file]),
        (url(ca.serve(&TLS12, |_| ()).await?), vec![by_dir]),
        (format!("https://{REMOTE}/tasks.csv"), vec![by_file, ("HTTPS_PROXY", &proxy)]),
        (format!("http://{}/tasks.csv", ca.plain), vec![none]),
    ] {
        let output = submit_from(&mesh, &url, &variables).await?;
        let sets = output.json().with_context(|| url.clone())?["task_sets"].clone();
        ensure!(sets == json!([{ "name": "sums", "train": 3, "heldout": null }]), "{url}: {sets}");
        ensure!(output.stderr.contains("line 3 is read as the header") && output.stderr.contains(&url), "{output:?}");
    }
    let expired = |params: &mut CertificateParams| params.not_after = rcgen::date_time_ymd(2020, 6, 15);
    let of_ca = |params: &mut CertificateParams| params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    for (at, variable, problem) in [
        (other.serve(&TLS13, |_| ()).await?, by_file, "from an unknown CA: to trust a private CA"),
        (ca.serve(&TLS13, expired).await?, by_file, "certificate expired 2020-06-1"),
        (ca.serve(&TLS13, |params| drop(params.subject_alt_names.remove(0))).await?, by_file, "not valid for name"),
        (ca.serve(&TLS13, of_ca).await?, by_file, "CA:FALSE"),
        (ca.plain, by_file, "does not speak TLS"),
        (good, none, "expected CA certificates for HTTPS, found none"),
    ] {
        submit_from(&mesh, &url(at), &[variable]).await?.ensure_refused(&[&url(at), problem])?;
    }
    mesh.passed();
    Ok(())
}

/// What the doctor of node `i` quotes with its findings of `id`.
async fn findings(mesh: &TestMesh, i: usize, id: &str) -> anyhow::Result<Vec<String>> {
    let report: Value = serde_json::from_str(&mesh[i].cli(&["doctor", "--json"]).await?.stdout)?;
    let found = report["findings"].as_array().context("findings")?.iter().filter(|finding| finding["id"] == id);
    Ok(found.map(|finding| finding["said"].as_str().unwrap_or_default().to_owned()).collect())
}

#[tokio::test]
async fn a_judge_and_a_service_are_called_over_https_and_the_doctor_finds_a_wrong_certificate() -> anyhow::Result<()> {
    let (ca, other) = (Authority::new("ours").await?, Authority::new("other").await?);
    let good = format!("good=https://{}/v1", ca.serve(&TLS13, |_| ()).await?);
    let wrong = format!("https://{}/v1", other.serve(&TLS13, |_| ()).await?);
    let is_explained = |text: &str| text.contains(&wrong) && text.contains("from an unknown CA");
    let mesh = TestMesh::new("https-services")?;
    let (_, file) = ca.write(mesh.root())?;
    let agent = mesh.root().join("agent.py");
    std::fs::write(&agent, AGENT)?;
    let options = ["--service", &good, "--service", &format!("wrong={wrong}")];
    let mut mesh = mesh.with_variable("SSL_CERT_FILE", &file).with_arguments(&options);
    let server = mesh.add("server", Role::Server).await?;
    let agent = format!("python3 {}", agent.display());
    let client = mesh.add("client", Role::Client { agent, worker: false, slots: 2 }).await?;
    let submit = async |name: &str, helper: &str, judge: &str| {
        let (file, job) = (mesh.root().join(format!("{name}.toml")), Job::tiny(name, 1).toml());
        let roles = format!("[roles]\nhelper = {{ service = '{helper}', model = 'any' }}\n");
        let judges = format!("[[judges]]\nname = 'j'\nrubric = 'It is right.'\nmodel = 'any'\nservice = '{judge}'\n");
        std::fs::write(&file, format!("{job}{roles}{judges}"))?;
        let submitted = mesh[server].cli_json(&["job", "submit", &file.display().to_string()]).await?;
        submitted["job"].as_str().map(str::to_owned).context("a job")
    };
    let services = findings(&mesh, server, "service").await?;
    ensure!(matches!(&services[..], [only] if is_explained(only)), "{services:?}");

    let job = submit("trusted", "good", "good").await?;
    mesh.reach(1, LIMIT).await?;
    let listed = mesh[server].cli_json(&["rollout", "list", &job]).await?;
    let consumed = listed["rollouts"].as_array().into_iter().flatten().find(|r| !r["consumed_by"].is_null());
    let id = consumed.and_then(|rollout| rollout["id"].as_str()).context("a rollout that trained")?;
    let shown = mesh[server].cli_json(&["rollout", "show", id]).await?;
    let score = shown["judged"]["scores"]["j"].as_f64().context("a score")?;
    ensure!(shown["rollout"]["reward"] == 8.0 && (score - 0.8).abs() < 1e-5, "{shown}");
    ensure!(findings(&mesh, server, "job-judge").await?.is_empty());

    let job = submit("wrong-judge", "good", "wrong").await?;
    until("the doctors of the leader and of a client name the judge", LIMIT, async || {
        let at = async |node| findings(&mesh, node, "job-judge").await.map_err(|e| format!("{e:#}"));
        let (here, there) = (at(server).await?, at(client).await?);
        if here.iter().any(|text| is_explained(text)) && !there.is_empty() {
            Ok(())
        } else {
            Err(format!("{here:?} {there:?}"))
        }
    })
    .await?;
    mesh[server].cli_json(&["job", "stop", &job]).await?;

    submit("wrong-helper", "wrong", "good").await?;
    until("the agent is told what is wrong with the service", LIMIT, async || {
        let status = mesh[client].admin("/status").await.map_err(|e| format!("{e:#}"))?.to_string();
        if is_explained(&status) { Ok(()) } else { Err(status) }
    })
    .await?;
    ensure!(findings(&mesh, server, "job-judge").await?.is_empty(), "the next job does not wait for a judge");
    mesh.passed();
    Ok(())
}
