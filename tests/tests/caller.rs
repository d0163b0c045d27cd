//! A caller of a node's gateway, in an episode or outside.

use anyhow::{Context, ensure};
use serde_json::{Value, json};
use starling_tests::{MODEL, TestNode, patience, until};
use std::time::Duration;

const LIMIT: Duration = Duration::from_secs(180);

#[derive(Clone)]
pub(crate) struct Caller {
    client: reqwest::Client,
    http: String,
    begun: Value,
}

impl Caller {
    pub(crate) fn of(node: &TestNode) -> anyhow::Result<Self> {
        let client = reqwest::Client::builder().no_proxy().timeout(patience(LIMIT)).build()?;
        Ok(Self { client, http: node.http().to_owned(), begun: Value::Null })
    }

    pub(crate) async fn in_episode(node: &TestNode) -> anyhow::Result<Self> {
        let caller = Self::of(node)?;
        let begin = async || caller.post("/v1/episodes", json!({})).await.map_err(|e| format!("{e:#}"));
        Ok(Self { begun: until("an episode begins", LIMIT, begin).await?, ..caller })
    }

    pub(crate) async fn post(&self, route: &str, body: Value) -> anyhow::Result<Value> {
        let mut request = self.client.post(format!("{}{route}", self.http)).json(&body);
        if let Some(key) = self.begun["api_key"].as_str() {
            request = request.bearer_auth(key);
        }
        let response = request.send().await?;
        let (status, answer) = (response.status(), response.json::<Value>().await?);
        ensure!(status.is_success(), "{route}: {status} {answer}");
        Ok(answer)
    }

    pub(crate) async fn chat(&self, messages: &[Value]) -> anyhow::Result<Value> {
        self.post("/v1/chat/completions", json!({ "model": MODEL, "messages": messages, "max_tokens": 4 })).await
    }

    pub(crate) async fn end(&self, reward: f64) -> anyhow::Result<Value> {
        let episode = self.begun["episode"].as_str().context("an episode")?;
        self.post(&format!("/v1/episodes/{episode}/end"), json!({ "reward": reward })).await
    }
}

pub(crate) fn user(text: &str) -> Value {
    json!({ "role": "user", "content": text })
}
