//! HTTP and HTTPS clients for addresses that users give: task services, and models outside the mesh.

use anyhow::Context;
use reqwest::redirect::Policy;
use reqwest::{Client, Url};
use rustls::CertificateError;
use starling_api::units::show_time;
use starling_protocol::Timestamp;
use std::error::Error;
use std::net::IpAddr;
use std::time::Duration;

/// Limit for connecting, with the TLS handshake: a host that drops packets would else take the whole request's time.
const CONNECT_TIME_MAX: Duration = Duration::from_secs(30);

/// A client for `url`, whose requests may take `time_max`.
///
/// It trusts the system's CA certificates, or those of `SSL_CERT_FILE` and `SSL_CERT_DIR` if either is set. It uses the
/// environment's proxy, except for this machine's own addresses, which the proxy would look for on its own machine.
///
/// # Errors
/// When `url` needs TLS and no CA certificate is found.
pub fn client_for(url: &Url, time_max: Duration) -> anyhow::Result<Client> {
    build(url, time_max, Policy::default)
}

/// As [`client_for`], but a redirect is returned as the response.
///
/// # Errors
/// As [`client_for`].
pub fn client_without_redirects(url: &Url, time_max: Duration) -> anyhow::Result<Client> {
    build(url, time_max, Policy::none)
}

fn build(url: &Url, time_max: Duration, redirects: fn() -> Policy) -> anyhow::Result<Client> {
    let is_https = url.scheme() == "https";
    let builder = || {
        // A redirect must not take a request, with its key, out of TLS.
        let builder = Client::builder().timeout(time_max).connect_timeout(CONNECT_TIME_MAX).https_only(is_https);
        let builder = builder.redirect(redirects()).user_agent(concat!("starling/", env!("CARGO_PKG_VERSION")));
        if is_here(url) { builder.no_proxy() } else { builder }
    };
    match builder().build() {
        // Plain HTTP must work on machines without CA certificates, such as minimal containers.
        Err(_no_certificates) if !is_https => Ok(builder().tls_certs_only([]).build()?),
        built => built.context(
            "expected CA certificates for HTTPS, found none: install the package ca-certificates, or check that \
             SSL_CERT_FILE and SSL_CERT_DIR name PEM files",
        ),
    }
}

/// `url` for messages, without the parts that may be secret.
#[must_use]
pub fn shown(url: &Url) -> String {
    format!("{}{}", url.origin().ascii_serialization(), url.path())
}

/// Why a request failed and what helps, without its URL.
#[must_use]
pub fn explain(error: reqwest::Error) -> String {
    let error = error.without_url();
    let causes = || std::iter::successors(Some(&error as &(dyn Error + 'static)), |error| cause_of(*error));
    match causes().find_map(|cause| cause.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidCertificate(problem)) => return explain_certificate(problem),
        Some(rustls::Error::InvalidMessage(_)) => return "the server does not speak TLS: try http://".into(),
        Some(other) => return format!("TLS failed: {other}"),
        None => {}
    }
    if error.is_timeout() {
        return "no response in time".into();
    }
    // The first two say only that a request failed, and that it failed while connecting.
    let mut texts: Vec<String> =
        causes().skip(if error.is_connect() { 2 } else { 0 }).map(ToString::to_string).collect();
    texts.dedup();
    if texts.is_empty() { error.to_string() } else { texts.join(": ") }
}

/// [`Error::source`], except that an I/O error's own source skips the error that it wraps.
fn cause_of<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a (dyn Error + 'static)> {
    match error.downcast_ref::<std::io::Error>() {
        Some(error) => error.get_ref().map(|inner| inner as &(dyn Error + 'static)),
        None => error.source(),
    }
}

fn explain_certificate(problem: &CertificateError) -> String {
    let time = |at: &rustls::pki_types::UnixTime| show_time(Timestamp(at.as_secs().saturating_mul(1000)));
    match problem {
        CertificateError::UnknownIssuer => "the server's certificate is from an unknown CA: to trust a private CA, \
                                            name its certificate in SSL_CERT_FILE or SSL_CERT_DIR"
            .into(),
        CertificateError::ExpiredContext { time: now, not_after } => {
            format!(
                "the server's certificate expired {}, and this machine's clock shows {}",
                time(not_after),
                time(now)
            )
        }
        CertificateError::NotValidYetContext { time: now, not_before } => format!(
            "the server's certificate is valid only from {}, and this machine's clock shows {}",
            time(not_before),
            time(now)
        ),
        // `openssl req -x509` makes such certificates by default, and rustls has no variant for them.
        CertificateError::Other(other) if other.to_string().contains("CaUsedAsEndEntity") => {
            "the server presents a CA's certificate as its own: give it one with basicConstraints=CA:FALSE".into()
        }
        other => format!("the server's certificate is refused: {other}"),
    }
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
            let own_name = std::thread::current().name().unwrap().to_owned();
            let mut again = tokio::process::Command::new(std::env::current_exe().unwrap());
            again.args([&own_name, "--exact"]).env_remove("NO_PROXY").env_remove("no_proxy");
            // Nothing listens on the proxy's port.
            again.envs(["http_proxy", "HTTP_PROXY"].map(|name| (name, "http://127.0.0.1:1")));
            let output = again.env(INNER, "1").output().await.unwrap();
            let report = String::from_utf8_lossy(&output.stdout);
            assert!(report.contains("ok. 1 passed"), "{report}");
            return;
        }
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url: Url = format!("http://{}/", listener.local_addr().unwrap()).parse().unwrap();
        tokio::spawn(async { axum::serve(listener, Router::new().route("/", get(async || "here"))).await });
        let answer = client_for(&url, Duration::from_secs(9)).unwrap().get(url.clone()).send().await.unwrap();
        assert_eq!(answer.text().await.unwrap(), "here");
        Client::builder().build().unwrap().get(url).send().await.expect_err("the proxy is in use");
    }

    #[test]
    fn a_url_is_shown_without_its_password_and_query() {
        let url = "https://user:secret@example.com:8443/v1/models?key=secret".parse().unwrap();
        assert_eq!(shown(&url), "https://example.com:8443/v1/models");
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
