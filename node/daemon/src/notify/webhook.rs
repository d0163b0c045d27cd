//! Notifications by HTTP.

use super::{ATTEMPT_LIMIT, Event, Target};
use anyhow::{Context, ensure};
use async_trait::async_trait;
use clap::ValueEnum;
use reqwest::header::{CONTENT_TYPE, USER_AGENT};
use reqwest::{Client, Url};
use serde_json::json;
use starling_job::http_client::{client_without_redirects, explain};

/// Discord demands this form.
const DISCORD_USER_AGENT: &str = concat!("DiscordBot (starling, ", env!("CARGO_PKG_VERSION"), ")");

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    Text,
    Slack,
    Discord,
    Json,
}

impl Format {
    /// The path decides, since both services have several hosts. A topic of ntfy is a single segment.
    fn of(url: &Url) -> Self {
        match url.path_segments().into_iter().flatten().collect::<Vec<_>>()[..] {
            ["services", _, _, _, ..] | ["api", .., "webhooks", _, _, "slack"] => Self::Slack,
            ["api", "webhooks", _, _, ..] | ["api", _, "webhooks", _, _, ..] => Self::Discord,
            // Slack's workflows take their variables as JSON.
            ["triggers" | "workflows", _, _, _, ..] => Self::Json,
            _ => Self::Text,
        }
    }
}

pub(super) struct Webhook {
    url: Url,
    format: Format,
    client: Client,
}

impl Webhook {
    pub(super) fn new(url: &str, format: Option<Format>) -> anyhow::Result<Self> {
        const EXPECTED: &str = "expected a URL that begins with https:// or http://";
        let url = Url::parse(url).context(EXPECTED)?;
        ensure!(matches!(url.scheme(), "http" | "https"), "{EXPECTED}, got another scheme");
        // A redirect would reveal the URL as the referrer, and may turn the POST into a GET that seems to succeed.
        let client = client_without_redirects(&url, ATTEMPT_LIMIT)?;
        Ok(Self { format: format.unwrap_or_else(|| Format::of(&url)), url, client })
    }
}

#[async_trait]
impl Target for Webhook {
    fn option(&self) -> &'static str {
        "--notify-url"
    }

    async fn deliver(&self, event: &Event) -> Result<(), String> {
        let (request, Event { kind, model, job, message }) = (self.client.post(self.url.clone()), event);
        let request = match self.format {
            Format::Text => request
                .header(CONTENT_TYPE, "text/plain; charset=utf-8")
                .header("Title", "Starling")
                .body(message.clone()),
            Format::Slack => {
                // Slack's mentions are in angle brackets. Services that copy its format also act on a bare @channel.
                let text = message.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
                // `MODEL@VERSION` is no mention, and must stay fit to be copied into a terminal.
                let defuse = |piece: &str| match piece.strip_suffix('@') {
                    Some(before) if !before.ends_with(|c: char| c.is_ascii_alphanumeric()) => {
                        format!("{piece}\u{200b}")
                    }
                    _ => piece.to_owned(),
                };
                let text: String = text.split_inclusive('@').map(defuse).collect();
                request.json(&json!({ "text": text, "mrkdwn": false, "unfurl_links": false, "unfurl_media": false }))
            }
            Format::Discord => {
                // Discord has no switch for Markdown, but renders none within a code block.
                let content = format!("```\n{}\n```", message.replace('`', "'"));
                let request = request.header(USER_AGENT, DISCORD_USER_AGENT);
                request.json(&json!({ "content": content, "allowed_mentions": { "parse": [] } }))
            }
            Format::Json => {
                request.json(&json!({ "event": kind.name(), "model": model, "job": job, "message": message }))
            }
        };
        // The response's body is not shown, because error pages often repeat the URL.
        let status = request.send().await.map_err(explain)?.status();
        if status.is_success() { Ok(()) } else { Err(format!("the server responded with {status}")) }
    }
}
