//! LiteLLM's proxy in front of the null engine.

use super::http::MODEL;
use super::null_servers::Addresses;
use anyhow::{Context, bail};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::process::{Child, Command};

/// Limit for its start: its imports take many seconds.
const START_LIMIT: Duration = Duration::from_secs(120);

/// The running proxy; dropping it ends the proxy.
#[derive(Debug)]
pub(super) struct LiteLlm {
    pub(super) base: String,
    pub(super) child: Child,
    _dir: TempDir,
}

/// Name of the model that leads to the engine with a pause.
pub(super) const SLOW_MODEL: &str = "slow";

impl LiteLlm {
    /// Starts `program` with its defaults: one worker, no database, no callbacks.
    ///
    /// # Errors
    /// When it does not start.
    pub(super) async fn start(program: &Path, engines: &Addresses) -> anyhow::Result<Self> {
        let dir = tempfile::tempdir()?;
        let config = dir.path().join("config.yaml");
        let model = |name: &str, engine: &str| {
            format!(
                "  - model_name: {name}\n    litellm_params:\n      model: openai/{MODEL}\n      api_base: {engine}/v1\n      \
                 api_key: none\n"
            )
        };
        let models = model(MODEL, &engines.engine) + &model(SLOW_MODEL, &engines.slow_engine);
        std::fs::write(&config, format!("model_list:\n{models}"))?;
        let port = std::net::TcpListener::bind(("127.0.0.1", 0))?.local_addr()?.port();
        let mut command = Command::new(program);
        command.arg("--config").arg(&config).args(["--host", "127.0.0.1", "--port", &port.to_string()]);
        // The proxy may have no strong key, as only this process calls it, on loopback; and without the local cost map
        // it fetches a list of prices at its start.
        command.env("LITELLM_DANGEROUSLY_PERMIT_WEAK_OR_UNSET_MASTER_KEY", "true");
        command.env("LITELLM_LOCAL_MODEL_COST_MAP", "True").env("LITELLM_LOG", "ERROR").env("NO_PROXY", "127.0.0.1");
        command.current_dir(dir.path()).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        let child = command.kill_on_drop(true).spawn();
        let child = child.with_context(|| format!("--litellm {}: cannot be started", program.display()))?;
        let mut this = Self { base: format!("http://127.0.0.1:{port}"), child, _dir: dir };
        let (http, begin) = (starling_api::client::local_http().build()?, Instant::now());
        while !http.get(format!("{}/health/liveliness", this.base)).send().await.is_ok_and(|r| r.status().is_success())
        {
            if let Some(status) = this.child.try_wait()? {
                bail!("--litellm {}: it ended at its start ({status})", program.display());
            }
            if begin.elapsed() > START_LIMIT {
                bail!("--litellm {}: it did not answer within {START_LIMIT:?}", program.display());
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        Ok(this)
    }
}
