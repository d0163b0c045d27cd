//! HTTP clients for addresses that users give: task services, models outside the mesh.

use reqwest::{Client, Url};
use std::net::IpAddr;
use std::time::Duration;

/// A client for `url`, whose requests may take `time_max`. It ignores the environment's proxy (`HTTP_PROXY`) for this
/// machine's own addresses, which the proxy would look for on its own machine.
///
/// # Errors
/// reqwest's, when TLS cannot be set up.
pub fn client_for(url: &Url, time_max: Duration) -> reqwest::Result<Client> {
    let builder = Client::builder().timeout(time_max);
    if is_here(url) { builder.no_proxy() } else { builder }.build()
}

/// Whether the URL leads to this machine.
fn is_here(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    let address = host.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().map(|ip| ip.to_canonical());
    match address {
        // Servers that listen on every address print `0.0.0.0`.
        Ok(ip) => ip.is_loopback() || ip.is_unspecified(),
        Err(_name) => host == "localhost" || host.ends_with(".localhost"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::Router;
    use axum::routing::get;

    /// Variable that marks the child process, which has a proxy in its environment.
    const INNER: &str = "STARLING_TEST_WITH_PROXY";

    #[tokio::test]
    async fn a_proxy_is_not_asked_for_this_machines_own_services() {
        if std::env::var_os(INNER).is_none() {
            let own_name = "http_client::tests::a_proxy_is_not_asked_for_this_machines_own_services";
            let mut again = tokio::process::Command::new(std::env::current_exe().unwrap());
            again.args([own_name, "--exact"]).env_remove("NO_PROXY").env_remove("no_proxy");
            // Nothing listens on the proxy's port.
            let output = again.envs([(INNER, "1"), ("http_proxy", "http://127.0.0.1:1")]).output().await.unwrap();
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
            return;
        }
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url: Url = format!("http://{}/", listener.local_addr().unwrap()).parse().unwrap();
        tokio::spawn(async { axum::serve(listener, Router::new().route("/", get(async || "here"))).await });
        let answer = client_for(&url, Duration::from_secs(9)).unwrap().get(url.clone()).send().await.unwrap();
        assert_eq!(answer.text().await.unwrap(), "here");
        Client::new().get(url).send().await.expect_err("the proxy is in use");
    }

    #[test]
    fn this_machines_addresses_are_known() {
        let here = |url: &str| is_here(&url.parse().unwrap());
        for url in
            ["http://127.0.0.1:9/v1", "http://127.8.0.1", "http://[::1]:9", "http://LOCALHOST/a", "http://0.0.0.0:8000"]
        {
            assert!(here(url), "{url}");
        }
        for url in
            ["http://192.168.0.7", "https://api.example.com", "http://localhost.example.com", "http://[2001:db8::1]"]
        {
            assert!(!here(url), "{url}");
        }
    }
}
