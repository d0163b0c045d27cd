//! Options of the HTTP port, and the file with keys.

use super::{Keyless, Tls};
use crate::config::listening;
use crate::config::refusal::Refused;
use anyhow::{Context, anyhow, bail, ensure};
use axum::http::HeaderValue;
use clap::Args;
use serde::Deserialize;
use starling_api::units::parse_bytes;
use starling_gateway::{ApiKey, KeyLimits};
use starling_job::job_file::from_toml;
use starling_protocol::text_file;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Shortest secret: 128 bits in hexadecimal.
const KEY_LEN_BYTES_MIN: usize = 32;

/// Who reaches the node by HTTP, and how.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "HTTP")]
pub struct HttpArgs {
    /// The address of the HTTP API, which agents and this command line use. An address other than loopback requires
    /// --http-token.
    #[arg(long, default_value = "127.0.0.1:10086", value_name = "ADDR:PORT")]
    pub http: String,
    /// A host name that the HTTP API accepts besides `localhost`, such as `host.docker.internal` for agents in
    /// containers. Can be repeated. Only needed without --http-token; with a token, every host name is accepted.
    #[arg(long, value_name = "NAME")]
    pub http_host: Vec<String>,
    /// The bearer token that HTTP callers must send, unless they have an episode's key or a key from --http-keys.
    /// Without it, programs of the node's own user need no key.
    #[arg(long, env = "STARLING_HTTP_TOKEN", hide_env_values = true)]
    pub http_token: Option<String>,
    /// A TOML file with additional API keys and the limits of each key; see docs/reference/http.md.
    #[arg(long, value_name = "FILE")]
    pub http_keys: Option<PathBuf>,
    /// Serve TLS with this certificate chain (PEM). Local agents and the command line get a separate loopback port
    /// without TLS.
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    pub tls_cert: Option<PathBuf>,
    /// The certificate's private key (PEM).
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub tls_key: Option<PathBuf>,
    /// Allow browser requests from this origin (CORS), e.g. `https://shop.example`. Can be repeated. Default: none.
    #[arg(long, value_name = "ORIGIN")]
    pub cors: Vec<String>,
}

/// The checked options of the HTTP port.
#[derive(Debug, Clone)]
pub struct HttpSettings {
    /// Address and port to listen on.
    pub listen: SocketAddr,
    /// Names that the port answers to without a token, besides `localhost`.
    pub hosts: Vec<String>,
    /// The token that callers without another key must bring.
    pub token: Option<String>,
    /// The callers that need no key.
    pub keyless: Keyless,
    /// Limits of each episode's key.
    pub episode_limits: KeyLimits,
    /// Keys of `--http-keys` that ask the models.
    pub keys: Vec<ApiKey>,
    /// Keys of `--http-keys` that read `/metrics`, and nothing else.
    pub metrics_keys: Vec<String>,
    /// The certificate; `None`: the port speaks plain HTTP.
    pub tls: Option<Arc<Tls>>,
    /// Origins whose pages may call.
    pub cors: Vec<HeaderValue>,
}

impl HttpSettings {
    /// Settings without a token and with the default limits, for all callers that reach `listen`.
    #[must_use]
    pub fn open(listen: SocketAddr) -> Self {
        let (hosts, episode_limits, keys, metrics_keys, cors) = Default::default();
        Self {
            listen,
            hosts,
            token: None,
            keyless: Keyless::Anybody,
            episode_limits,
            keys,
            metrics_keys,
            tls: None,
            cors,
        }
    }

    /// Checks `args`.
    ///
    /// # Errors
    /// Names the option, what was expected and what came.
    pub fn new(args: &HttpArgs) -> anyhow::Result<Self> {
        let (listen, own_name) = address(&args.http)?;
        let mut hosts = args.http_host.iter().map(|name| host(name)).collect::<anyhow::Result<Vec<_>>>()?;
        hosts.extend(own_name);
        if let Some(token) = &args.http_token {
            // An empty token is mostly a variable that is not set, and callers without a token would match it.
            ensure!(!token.is_empty(), "--http-token: expected a token, got an empty one");
            ensure!(
                token.bytes().all(|b| b.is_ascii_graphic()),
                "--http-token: expected visible ASCII, without spaces"
            );
        }
        if !listen.ip().is_loopback() && args.http_token.is_none() {
            return Err(Refused::HttpWithoutToken
                .mark(anyhow::anyhow!("--http {listen}: beyond loopback, --http-token is needed")));
        }
        let Keys { episode_limits, keys, metrics_keys } = match &args.http_keys {
            Some(path) => read_keys(path).with_context(|| format!("--http-keys {}", path.display()))?,
            None => Default::default(),
        };
        let asking = keys.iter().map(|k| (&k.key, k.name.as_str()));
        let mut named = asking.chain(metrics_keys.iter().map(|key| (key, "metrics")));
        if let Some((_, name)) = named.find(|(key, _)| Some(*key) == args.http_token.as_ref()) {
            bail!("--http-keys: the key of {name:?} is --http-token; give it one of its own");
        }
        let tls = match (&args.tls_cert, &args.tls_key) {
            (Some(certificate), Some(key)) => {
                Some(Arc::new(Tls::load(certificate, key).map_err(|e| Refused::Certificate.mark(e))?))
            }
            _ => None,
        };
        let cors = args.cors.iter().map(|o| origin(o)).collect::<anyhow::Result<Vec<_>>>()?;
        if cors.iter().any(|o| o == "*") && args.http_token.is_none() {
            return Err(Refused::HttpWithoutToken
                .mark(anyhow::anyhow!("--cors *: any page could use this node; --http-token is needed")));
        }
        let keyless = if args.http_token.is_some() { Keyless::Nobody } else { Keyless::OwnUser };
        Ok(Self {
            listen,
            hosts,
            token: args.http_token.clone(),
            keyless,
            episode_limits,
            keys,
            metrics_keys,
            tls,
            cors,
        })
    }
}

/// The address on which `--http` listens, and the host name if one was given instead of an address.
fn address(text: &str) -> anyhow::Result<(SocketAddr, Option<String>)> {
    if let Ok(address) = text.parse() {
        return Ok((address, None));
    }
    let parts = text.rsplit_once(':').filter(|(name, _)| is_name(name));
    let parts = parts.and_then(|(name, port)| Some((name, port.parse::<u16>().ok()?)));
    let (name, port) =
        parts.with_context(|| format!("--http {text}: expected ADDRESS:PORT, such as 127.0.0.1:10086"))?;
    let address = listening::address_of(name, |_| true).with_context(|| format!("--http {text}"))?;
    Ok((SocketAddr::new(address, port), Some(name.to_owned())))
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_'))
}

/// A host name as in a `Host` header, without the port.
fn host(name: &str) -> anyhow::Result<String> {
    ensure!(is_name(name), "--http-host {name}: expected a name such as host.docker.internal, without scheme and port");
    Ok(name.to_owned())
}

/// `scheme://host[:port]` as browsers send it.
fn origin(text: &str) -> anyhow::Result<HeaderValue> {
    let ok = text == "*"
        || text.split_once("://").is_some_and(|(scheme, site)| {
            matches!(scheme, "http" | "https") && !site.is_empty() && !site.contains(['/', '?', '#', '@', ' '])
        });
    ensure!(ok, "--cors {text}: expected an origin such as https://shop.example, without a path");
    text.parse().map_err(|_not_visible| anyhow!("--cors {text}: expected ASCII"))
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct KeysFile {
    #[serde(default)]
    episodes: Limits,
    #[serde(default)]
    keys: Vec<NamedKey>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct NamedKey {
    name: String,
    key: String,
    #[serde(default)]
    may: May,
    limits: Option<Limits>,
}

/// What a key is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum May {
    /// Ask the models.
    #[default]
    Models,
    /// Read `/metrics`.
    Metrics,
}

/// A checked file of keys.
#[derive(Debug, Default, PartialEq, Eq)]
struct Keys {
    episode_limits: KeyLimits,
    keys: Vec<ApiKey>,
    metrics_keys: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Limits {
    requests_per_s: Option<NonZeroU32>,
    calls_at_once: Option<NonZeroUsize>,
    body_max: Option<String>,
}

impl Limits {
    fn checked(self, at: &str) -> anyhow::Result<KeyLimits> {
        let default = KeyLimits::default();
        let body = self.body_max.as_deref().map(parse_bytes).transpose().with_context(|| format!("{at}.body_max"))?;
        Ok(KeyLimits {
            requests_per_s: self.requests_per_s.unwrap_or(default.requests_per_s),
            calls_at_once: self.calls_at_once.unwrap_or(default.calls_at_once),
            body_len_bytes_max: match body {
                Some(bytes) => usize::try_from(bytes).with_context(|| format!("{at}.body_max"))?,
                None => default.body_len_bytes_max,
            },
        })
    }
}

fn read_keys(path: &Path) -> anyhow::Result<Keys> {
    parse_keys(&text_file::read(std::fs::read(path)?)?)
}

fn parse_keys(text: &str) -> anyhow::Result<Keys> {
    let file: KeysFile = from_toml(text)?;
    let mut seen = BTreeSet::new();
    let (mut keys, mut metrics_keys) = (Vec::with_capacity(file.keys.len()), Vec::new());
    for (i, NamedKey { name, key, may, limits }) in file.keys.into_iter().enumerate() {
        let len = key.len();
        let usable = len >= KEY_LEN_BYTES_MIN && key.bytes().all(|b| b.is_ascii_graphic());
        ensure!(usable, "keys[{i}].key: expected {KEY_LEN_BYTES_MIN} or more visible ASCII characters, got {len}");
        ensure!(seen.insert(key.clone()), "keys[{i}].key: it is the key of another one too");
        if may == May::Metrics {
            ensure!(limits.is_none(), "keys[{i}].limits: expected none for a key that may read metrics");
            metrics_keys.push(key);
        } else {
            let limits = limits.unwrap_or_default().checked(&format!("keys[{i}].limits"))?;
            keys.push(ApiKey { name, key, limits });
        }
    }
    Ok(Keys { episode_limits: file.episodes.checked("episodes")?, keys, metrics_keys })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_of_keys_has_limits_for_each() {
        let Keys { episode_limits: episodes, keys, metrics_keys } = parse_keys(
            "[episodes]\nrequests_per_s = 5\n\n[[keys]]\nname = \"shop\"\nkey = \"0123456789abcdef0123456789abcdef\"\n\
             limits = { calls_at_once = 2, body_max = \"1MiB\" }\n\n[[keys]]\nname = \"prometheus\"\nmay = \"metrics\"\n\
             key = \"f123456789abcdef0123456789abcdef\"\n",
        )
        .unwrap();
        assert_eq!(episodes, KeyLimits { requests_per_s: NonZeroU32::new(5).unwrap(), ..KeyLimits::default() });
        assert_eq!((keys[0].name.as_str(), keys[0].limits.body_len_bytes_max), ("shop", 1 << 20));
        assert_eq!(keys[0].limits.calls_at_once.get(), 2);
        assert_eq!((keys.len(), metrics_keys), (1, vec!["f123456789abcdef0123456789abcdef".to_owned()]));
        assert_eq!(parse_keys("").unwrap(), Keys::default());
    }

    #[test]
    fn what_is_wrong_with_a_key_is_named() {
        let key = "key = \"0123456789abcdef0123456789abcdef\"";
        for (text, message) in [
            ("[[keys]]\nname = \"a\"\nkey = \"short\"".to_owned(), "keys[0].key: expected 32"),
            (format!("[[keys]]\nname = \"a\"\n{key}\n[[keys]]\nname = \"b\"\n{key}"), "keys[1].key: it is the key"),
            (format!("[[keys]]\nname = \"a\"\n{key}\nlimits = {{ body_max = \"much\" }}"), "keys[0].limits.body_max"),
            (format!("[[keys]]\nname = \"a\"\n{key}\nlimit = 1"), "limit"),
            (format!("[[keys]]\nname = \"a\"\n{key}\nmay = \"all\""), "all"),
            (
                format!("[[keys]]\nname = \"a\"\n{key}\nmay = \"metrics\"\nlimits = {{}}"),
                "keys[0].limits: expected none",
            ),
            ("[episodes]\ncalls_at_once = 0".to_owned(), "calls_at_once"),
        ] {
            let error = format!("{:#}", parse_keys(&text).unwrap_err());
            assert!(error.contains(message), "{text}: {error}");
            assert!(!error.contains("0123456789abcdef0123") || message == "limit", "no secret in a message: {error}");
        }
    }

    #[test]
    fn an_empty_token_is_none() {
        let args = |token: &str| HttpArgs {
            http: "0.0.0.0:10086".into(),
            http_host: vec![],
            http_token: Some(token.into()),
            http_keys: None,
            tls_cert: None,
            tls_key: None,
            cors: vec![],
        };
        for (bad, message) in [("", "got an empty one"), ("two words", "without spaces"), ("\n", "without spaces")] {
            assert!(HttpSettings::new(&args(bad)).unwrap_err().to_string().contains(message), "{bad:?}");
        }
        assert!(HttpSettings::new(&args("secret")).is_ok());
    }

    #[test]
    fn a_name_stands_for_its_address_and_is_answered_to() {
        for (text, address, name) in [
            ("localhost:10086", "127.0.0.1:10086", Some("localhost")),
            ("LocalHost:0", "127.0.0.1:0", Some("LocalHost")),
            ("[::1]:80", "[::1]:80", None),
            ("127.0.0.1:80", "127.0.0.1:80", None),
        ] {
            let expected = (address.parse().unwrap(), name.map(str::to_owned));
            assert_eq!(super::address(text).unwrap(), expected, "{text}");
        }
        for bad in ["localhost", "localhost:", "localhost:99999", ":80", "::1:80", "http://localhost:80", "10086"] {
            let error = address(bad).unwrap_err().to_string();
            assert!(error.contains(&format!("--http {bad}: expected ADDRESS:PORT")), "{error}");
        }
    }

    #[test]
    fn a_host_is_a_bare_name() {
        assert_eq!(host("host.docker.internal").unwrap(), "host.docker.internal");
        for bad in ["", "*", "http://a", "a:10086", "a/b", "a b"] {
            assert!(host(bad).unwrap_err().to_string().contains(&format!("--http-host {bad}:")), "{bad}");
        }
    }

    #[test]
    fn an_origin_has_no_path() {
        assert_eq!(origin("https://shop.example:8443").unwrap(), "https://shop.example:8443");
        for bad in ["shop.example", "https://", "https://shop.example/", "ftp://a", "https://a b"] {
            assert!(origin(bad).unwrap_err().to_string().contains(bad), "{bad}");
        }
    }
}
