use super::webhook::{Format, Webhook};
use super::*;
use crate::config::args::RunArgs;
use axum::http::{HeaderMap, StatusCode, Uri};
use serde_json::{Value, json};
use tokio::time::Instant;

fn event(job: &str) -> Event {
    Event::new(EventKind::JobEnded, &"m".parse().unwrap(), Some(job), "finished")
}

/// Delivers to a local server that responds with `status`. Returns the outcome, the content type and the body.
async fn post(path: &str, format: Option<Format>, job: &str, status: u16) -> (Result<(), String>, String, String) {
    let (sender, mut requests) = mpsc::channel(16);
    let respond = move |uri: Uri, headers: HeaderMap, body: String| async move {
        sender.send((headers, body)).await.unwrap();
        (StatusCode::from_u16(status).unwrap(), [("location", "/elsewhere")], uri.to_string())
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}{path}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(respond)).into_future());
    let outcome = Webhook::new(&url, format).unwrap().deliver(&event(job)).await;
    let (headers, body) = requests.try_recv().unwrap();
    assert!(requests.is_empty());
    (outcome, headers["content-type"].to_str().unwrap().to_owned(), body)
}

async fn post_json(path: &str, format: Option<Format>, job: &str) -> Value {
    let (outcome, content_type, body) = post(path, format, job, 204).await;
    assert_eq!((outcome, content_type.as_str()), (Ok(()), "application/json"));
    serde_json::from_str(&body).unwrap()
}

#[tokio::test]
async fn each_service_gets_its_format_and_names_mention_nobody() {
    let job = "<!here>&\n@everyone```";
    assert!(post_json("/triggers/T0/1/key", None, job).await["message"].is_string());
    let slack = post_json("/services/T0/B0/key", None, job).await;
    assert_eq!(slack["text"], "Job &lt;!here&gt;&amp; @\u{200b}everyone``` of model m: finished.");
    assert_eq!(slack["mrkdwn"], false);
    assert_eq!(post_json("/", Some(Format::Slack), "m@7").await["text"], "Job m@7 of model m: finished.");
    for path in ["/api/webhooks/1/key", "/api/v10/webhooks/1/key?thread_id=2"] {
        let content = "```\nJob <!here>& @everyone''' of model m: finished.\n```";
        assert_eq!(
            post_json(path, None, job).await,
            json!({ "content": content, "allowed_mentions": { "parse": [] } })
        );
    }
    let long = post_json("/api/webhooks/1/key", None, &"aé".repeat(3000)).await;
    assert!(long["content"].as_str().unwrap().len() <= 2000);
    let message = "Job é of model m: finished.";
    assert_eq!(post("/services", None, "é", 200).await, (Ok(()), "text/plain; charset=utf-8".into(), message.into()));
    let fields = json!({ "event": "job_ended", "model": "m", "job": "é", "message": message });
    assert_eq!(post_json("/", Some(Format::Json), "é").await, fields);
}

#[tokio::test]
async fn no_error_shows_the_url_and_no_redirect_is_followed() {
    for (status, words) in [(404, "404 Not Found"), (302, "302 Found")] {
        assert_eq!(post("/secret", None, "a", status).await.0, Err(format!("the server responded with {words}")));
    }
    let refused = Webhook::new("http://a:secret@127.0.0.1:0/secret", None).unwrap().deliver(&event("a")).await;
    assert!(!refused.unwrap_err().contains("secret"));
    for options in [
        ["--notify-url", "localhost/secret"],
        ["--notify-url", "secret:1"],
        ["--notify-command", "http://localhost/secret"],
        ["--notify-command", " "],
        ["--stall-after", "0s"],
    ] {
        let error = format!("{:#}", NotifySettings::new(&RunArgs::parse(&options).unwrap().notify).unwrap_err());
        assert!(error.starts_with(&format!("{}: expected", options[0])) && !error.contains("secret"), "{error}");
    }
}

#[cfg(unix)]
#[tokio::test]
async fn a_command_gets_names_as_data() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let script = r#"{ echo "$# $STARLING_EVENT $STARLING_MODEL $STARLING_JOB"; cat; } > "$0"; exit 3"#;
    let program = command::Program::new(&format!("sh -c '{script}' {}", file.path().display())).unwrap();
    assert_eq!(program.deliver(&event("$(echo a);\0b")).await.unwrap_err(), "the program ended with exit status: 3");
    let written = std::fs::read_to_string(file.path()).unwrap();
    assert_eq!(written, "0 job_ended m $(echo a); b\nJob $(echo a); b of model m: finished.\n");
}

/// Hangs in every attempt that begins before its time, and then keeps the jobs' names.
struct HangsUntil(Instant, Mutex<Vec<String>>);

#[async_trait]
impl Target for HangsUntil {
    fn option(&self) -> &'static str {
        "--test"
    }

    async fn deliver(&self, event: &Event) -> Result<(), String> {
        if Instant::now() < self.0 {
            std::future::pending::<()>().await;
        }
        self.1.lock().extend(event.job.clone());
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_target_that_hangs_delays_no_other_and_gets_the_rest_in_order() {
    let target = |seconds| Arc::new(HangsUntil(Instant::now() + Duration::from_secs(seconds), Mutex::default()));
    let (hanging, sound) = (target(1200), target(0));
    let notifier =
        Notifier::start(&NotifySettings { targets: vec![hanging.clone(), sound.clone()], stall_after: None });
    for job in ["a", "b", "c"] {
        notifier.send(&event(job));
    }
    sleep(POLL_EVERY).await;
    assert_eq!(*sound.1.lock(), ["a", "b", "c"]);
    sleep(Duration::from_secs(1100)).await;
    assert_eq!(notifier.failures(), ["--test fails: it took more than 15s (2 notifications waiting, 1 given up)"]);
    notifier.flush().await;
    assert_eq!(*hanging.1.lock(), ["b", "c"]);
    assert!(notifier.failures().is_empty());
}
