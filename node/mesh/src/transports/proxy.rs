//! Connections through the HTTP or SOCKS proxy of this machine.

use super::endpoint::Endpoint;
use super::socket::{self, Stream};
use crate::error::{Failure, plain_cause, status_line};
use crate::reach::Reach;
use http::Uri;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::{SocksV4, SocksV5};
use hyper_util::client::proxy::matcher::{Intercept, Matcher};
use starling_protocol::wire::DialFailure;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tower_service::Service;

/// curl's port for a proxy that names none, unless the proxy has TLS.
const DEFAULT_PORT: u16 = 1080;
/// The longest head of a proxy's response.
const HEAD_LEN_BYTES_MAX: usize = 16 << 10;

/// The proxy through which a node dials when a direct connection fails. By default there is none.
#[derive(Clone, Debug, Default)]
pub struct Proxies(Option<Arc<Matcher>>);

impl Proxies {
    /// The proxy that curl would use for HTTPS, or else the one of the system's settings on macOS and Windows.
    #[must_use]
    pub fn of_this_machine() -> Self {
        Self::of_variables(|name| std::env::var(name).ok())
    }

    /// As [`Self::of_this_machine`], with the environment that `variable` reads.
    #[must_use]
    pub fn of_variables(variable: impl Fn(&str) -> Option<String>) -> Self {
        let first = |names: &[&'static str]| {
            names.iter().find_map(|name| Some((*name, variable(name).filter(|value| !value.is_empty())?)))
        };
        let Some((name, url)) = first(&["https_proxy", "HTTPS_PROXY", "all_proxy", "ALL_PROXY"]) else {
            return Self(Some(Arc::new(Matcher::from_system())));
        };
        // Such a character ends the URL's host, so messages would show a part of the credentials as the proxy's address.
        let after_scheme = url.split_once("://").map_or(url.as_str(), |(_, rest)| rest);
        if after_scheme.rsplit_once('@').is_some_and(|(credentials, _)| credentials.contains(['/', '?', '#'])) {
            tracing::warn!("{name} is ignored: in its user and password, write / as %2F, ? as %3F and # as %23");
            return Self::default();
        }
        if Matcher::builder().https(&url).build().intercept(&Uri::from_static("https://example.org")).is_none() {
            // The value may hold a password.
            tracing::warn!("{name} is ignored: expected a URL that starts with http://, https:// or socks5://");
        }
        let exceptions = first(&["no_proxy", "NO_PROXY"]).map(|(_, hosts)| hosts).unwrap_or_default();
        // The library applies `*` only to names.
        let exceptions = if exceptions.trim() == "*" { "*,0.0.0.0/0,::/0".to_owned() } else { exceptions };
        Self(Some(Arc::new(Matcher::builder().https(url).no(exceptions).build())))
    }

    pub(super) fn for_endpoint(&self, endpoint: &Endpoint) -> Option<Proxy> {
        // To the proxy, a loopback address would mean the proxy's own machine.
        let is_this_machine = endpoint.host.eq_ignore_ascii_case("localhost")
            || endpoint.host.parse().is_ok_and(|ip| Reach::of_ip(ip) == Reach::Machine);
        let target: Uri = format!("https://{endpoint}").parse().ok().filter(|_| !is_this_machine)?;
        let settings = self.0.as_ref()?.intercept(&target)?;
        let url = settings.uri();
        let host = url.host()?.trim_matches(['[', ']']).to_owned();
        let port = url.port_u16().unwrap_or(if url.scheme_str() == Some("https") { 443 } else { DEFAULT_PORT });
        Some(Proxy { address: Endpoint { host, port, tunnel: None }, settings, target })
    }
}

/// The proxy for one endpoint. Messages show only its `address`, which has no credentials.
pub(super) struct Proxy {
    address: Endpoint,
    settings: Intercept,
    target: Uri,
}

impl Proxy {
    /// A stream to `endpoint`. The proxy has `limit` to accept the connection, and twice that to make its own.
    pub(super) async fn connect(&self, endpoint: &Endpoint, limit: Duration) -> Result<Stream, Failure> {
        let connecting = async {
            match self.settings.uri().scheme_str() {
                Some("http" | "https") => self.connect_by_http(endpoint, limit).await,
                _ => self.connect_by_socks(limit).await,
            }
        };
        let connected = tokio::time::timeout(3 * limit, connecting).await;
        let connected = connected.unwrap_or_else(|_elapsed| Err("did not connect in time".into()));
        connected.map_err(|why| Failure::new(DialFailure::Proxy, format!("the proxy {} {why}", self.address)))
    }

    /// hyper-util has this request too, but its error does not tell the proxy's status.
    async fn connect_by_http(&self, endpoint: &Endpoint, limit: Duration) -> Result<Stream, String> {
        let Endpoint { host, port, .. } = &self.address;
        let connected = socket::connect(host, *port, limit).await;
        let mut stream: Stream = Box::new(connected.map_err(|why| format!("cannot be reached: {why}"))?);
        if self.settings.uri().scheme_str() == Some("https") {
            stream = socket::start_tls(stream, host).await.map_err(|e| format!("failed the TLS handshake: {e}"))?;
        }
        let credentials = self.settings.basic_auth().and_then(|value| value.to_str().ok());
        let authorization = credentials.map(|value| format!("Proxy-Authorization: {value}\r\n")).unwrap_or_default();
        let request = format!("CONNECT {endpoint} HTTP/1.1\r\nHost: {endpoint}\r\n{authorization}\r\n");
        let closed = |e| format!("closed the connection: {e}");
        stream.write_all(request.as_bytes()).await.map_err(closed)?;
        stream.flush().await.map_err(closed)?;
        // Byte by byte, because whatever follows the head is the peer's.
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") && !head.ends_with(b"\n\n") && head.len() < HEAD_LEN_BYTES_MAX {
            head.push(stream.read_u8().await.map_err(closed)?);
        }
        match status_line(&head) {
            (Some(200..300), _) => Ok(stream),
            (Some(401 | 407), line) if credentials.is_some() => Err(format!("refused the user and password: {line}")),
            (Some(401 | 407), line) => Err(format!("wants a user and a password in its URL: {line}")),
            (_, line) => Err(format!("refused to connect to {endpoint}: {line}")),
        }
    }

    async fn connect_by_socks(&self, limit: Duration) -> Result<Stream, String> {
        let mut sockets = HttpConnector::new();
        sockets.set_connect_timeout(Some(limit));
        let proxy: Uri = format!("http://{}", self.address).parse().map_err(|e| format!("has no valid host: {e}"))?;
        let (scheme, target) = (self.settings.uri().scheme_str().unwrap_or_default(), self.target.clone());
        let resolves_here = matches!(scheme, "socks4" | "socks5");
        let connected = if scheme.starts_with("socks4") {
            SocksV4::new(proxy, sockets).local_dns(resolves_here).call(target).await
        } else {
            let mut client = SocksV5::new(proxy, sockets).local_dns(resolves_here);
            if let Some((user, password)) = self.settings.raw_auth() {
                client = client.with_auth(user.to_owned(), password.to_owned());
            }
            client.call(target).await
        };
        let stream = connected.map_err(|e| format!("did not connect: {}", plain_cause(&e)))?.into_inner();
        socket::tune(&stream);
        Ok(Box::new(stream))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    fn proxy(variables: &[(&str, &str)], host: &str) -> Option<Proxy> {
        let read = |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned());
        Proxies::of_variables(read).for_endpoint(&endpoint(host))
    }

    fn endpoint(host: &str) -> Endpoint {
        Endpoint { host: host.into(), port: 4001, tunnel: None }
    }

    #[test]
    fn the_variables_mean_what_they_mean_to_curl() {
        let chosen = |variables: &[(&str, &str)], host| proxy(variables, host).map(|proxy| proxy.address.to_string());
        let both = [("HTTPS_PROXY", "http://upper:1"), ("https_proxy", "lower"), ("all_proxy", "socks5h://all:3")];
        assert_eq!(chosen(&both, "a.example").as_deref(), Some("lower:1080"));
        assert_eq!(chosen(&[("https_proxy", ""), both[2]], "a.example").as_deref(), Some("all:3"));
        assert_eq!(chosen(&[("https_proxy", "https://u:p@w@tls")], "::2").as_deref(), Some("tls:443"));
        for (exceptions, host) in [(".example", "a.example"), ("10.0.0.0/8", "10.1.2.3"), ("*", "1.2.3.4"), ("", "::1")]
        {
            assert_eq!(chosen(&[both[0], ("no_proxy", exceptions)], host), None, "{host}");
        }
    }

    #[test]
    fn credentials_are_never_taken_for_the_proxy_s_address() {
        let chosen = |url: &str| proxy(&[("https_proxy", url)], "a.example").map(|proxy| proxy.address.to_string());
        for url in ["http://ann:12/34@proxy:1", "http://ann:12#34@proxy:1", "socks5://to?ken@proxy:1"] {
            assert_eq!(chosen(url), None, "{url}");
        }
        assert_eq!(chosen("http://ann:12%2F34@proxy:1/").as_deref(), Some("proxy:1"));
    }

    /// Connects through a proxy that sends each of `responses` after a request. Returns the requests, and the first
    /// byte of the stream or the failure.
    async fn through(url: &str, responses: &[&[u8]]) -> (Vec<Vec<u8>>, Result<u8, String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("{url}{}", listener.local_addr().unwrap());
        let serve = async {
            let (mut socket, mut requests) = (listener.accept().await.unwrap().0, Vec::new());
            for response in responses {
                let mut request = Vec::with_capacity(1024);
                socket.read_buf(&mut request).await.unwrap();
                requests.push(request);
                socket.write_all(response).await.unwrap();
            }
            socket.write_all(b"!").await.unwrap();
            requests
        };
        let connect = async {
            let proxy = proxy(&[("https_proxy", &url)], "a.example").unwrap();
            let mut stream =
                proxy.connect(&endpoint("a.example"), Duration::from_secs(20)).await.map_err(|e| e.message)?;
            Ok(stream.read_u8().await.unwrap())
        };
        tokio::join!(serve, connect)
    }

    #[tokio::test]
    async fn a_refusal_names_the_proxy_and_its_status_and_no_password() {
        let (requests, first) = through("http://ann:s%40cret@", &[b"HTTP/1.0 200 OK\r\nVia: x\r\n\r\n"]).await;
        let request = String::from_utf8_lossy(&requests[0]);
        assert!(request.starts_with("CONNECT a.example:4001 HTTP/1.1\r\n"), "{request}");
        assert!(request.contains("Proxy-Authorization: Basic YW5uOnNAY3JldA==\r\n"), "{request}");
        assert_eq!(first, Ok(b'!'));
        for (url, response, expected) in [
            ("http://ann:secret@", "HTTP/1.1 407 No\r\n\r\n", "refused the user and password: 407"),
            ("http://", "HTTP/1.1 407 No\r\n\r\n", "wants a user and a password"),
            (
                "http://ann:secret@",
                "HTTP/1.1 403 secret\r\n\r\n",
                "refused to connect to a.example:4001: 403 Forbidden",
            ),
        ] {
            let message = through(url, &[response.as_bytes()]).await.1.unwrap_err();
            assert!(message.starts_with("the proxy 127.0.0.1:") && message.contains(expected), "{message}");
            assert!(!message.contains("secret"), "{message}");
        }
    }

    #[tokio::test]
    async fn a_socks_proxy_gets_the_name_and_the_credentials() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("socks5h://ann:secret@{}", listener.local_addr().unwrap());
        let serve = async {
            let (mut socket, mut requests) = (listener.accept().await.unwrap().0, Vec::with_capacity(1024));
            for response in [&[5, 2][..], &[1, 0], &[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]] {
                socket.read_buf(&mut requests).await.unwrap();
                socket.write_all(response).await.unwrap();
            }
            String::from_utf8_lossy(&requests).into_owned()
        };
        let (proxy, endpoint) = (proxy(&[("ALL_PROXY", &url)], "a.example").unwrap(), endpoint("a.example"));
        let (requests, connected) = tokio::join!(serve, proxy.connect(&endpoint, Duration::from_secs(20)));
        assert_eq!(connected.err(), None);
        assert!(requests.contains("\x03ann\x06secret") && requests.contains("\x09a.example"), "{requests:?}");
    }
}
