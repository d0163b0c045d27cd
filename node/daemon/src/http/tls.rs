//! TLS 1.3 with a certificate from files, which are read again when they change: certificates are renewed every few
//! weeks.

use anyhow::{Context, ensure};
use parking_lot::RwLock;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio_rustls::TlsAcceptor;

/// How often the files are checked for a change.
const LOOK_EVERY: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct Tls {
    certificate: PathBuf,
    key: PathBuf,
    config: RwLock<Arc<ServerConfig>>,
}

impl Tls {
    /// Loads two PEM files: the certificate with its chain, and its private key.
    ///
    /// # Errors
    /// Names the file, or says that the two do not belong together.
    pub fn load(certificate: &Path, key: &Path) -> anyhow::Result<Self> {
        let config = RwLock::new(Arc::new(read(certificate, key)?));
        Ok(Self { certificate: certificate.to_owned(), key: key.to_owned(), config })
    }

    /// An acceptor with the newest certificate.
    pub(super) fn acceptor(&self) -> TlsAcceptor {
        TlsAcceptor::from(self.config.read().clone())
    }

    /// Reads the files again whenever they change. Never returns.
    pub async fn keep_fresh(&self) {
        let mut read_at = self.changed();
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let changed = self.changed();
            if changed != read_at {
                read_at = changed;
                self.refresh();
            }
        }
    }

    /// Reads the files. An unusable pair, perhaps half written, leaves the old one in place.
    fn refresh(&self) {
        match read(&self.certificate, &self.key) {
            Ok(config) => {
                *self.config.write() = Arc::new(config);
                tracing::info!(certificate = %self.certificate.display(), "the certificate was read again");
            }
            Err(e) => tracing::warn!("the old certificate stays: {e:#}"),
        }
    }

    fn changed(&self) -> [Option<SystemTime>; 2] {
        [&self.certificate, &self.key].map(|path| path.metadata().and_then(|m| m.modified()).ok())
    }
}

fn read(certificate: &Path, key: &Path) -> anyhow::Result<ServerConfig> {
    let of = |option: &str, path: &Path| format!("{option} {}", path.display());
    let chain = CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let chain = chain.with_context(|| of("--tls-cert", certificate))?;
    ensure!(!chain.is_empty(), "{}: expected certificates in PEM, got none", of("--tls-cert", certificate));
    let secret = PrivateKeyDer::from_pem_file(key).with_context(|| of("--tls-key", key))?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    // TLS 1.2 is compiled in only for the servers that this node calls.
    let config = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&rustls::version::TLS13])?;
    let config = config.with_no_client_auth().with_single_cert(chain, secret);
    let mut config =
        config.with_context(|| format!("{} with {}", of("--tls-cert", certificate), of("--tls-key", key)))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::Router;
    use axum::http::HeaderMap;
    use axum::routing::get;
    use rustls::pki_types::ServerName;
    use rustls::{ClientConfig, RootCertStore};
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::{TcpListener, TcpStream};
    use tokio_rustls::TlsConnector;
    use tokio_util::sync::CancellationToken;

    /// Writes a new pair for `localhost` into `dir`.
    fn new_pair(dir: &Path) -> (PathBuf, PathBuf) {
        let pair = rcgen::generate_simple_self_signed(vec!["localhost".into()]).unwrap();
        let (certificate, key) = (dir.join("cert.pem"), dir.join("key.pem"));
        std::fs::write(&certificate, pair.cert.pem()).unwrap();
        std::fs::write(&key, pair.key_pair.serialize_pem()).unwrap();
        (certificate, key)
    }

    /// The answer to a caller that trusts the certificate in `trusted` alone.
    async fn fetch(address: std::net::SocketAddr, trusted: &[u8]) -> std::io::Result<String> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(trusted).unwrap()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let connector = TlsConnector::from(Arc::new(config.with_root_certificates(roots).with_no_client_auth()));
        let name = ServerName::try_from("localhost").unwrap();
        let mut stream = connector.connect(name, TcpStream::connect(address).await?).await?;
        stream.write_all(b"GET / HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n").await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        Ok(answer)
    }

    #[tokio::test]
    async fn a_renewed_certificate_serves_new_connections_and_a_broken_one_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let (certificate, key) = new_pair(dir.path());
        let first = std::fs::read(&certificate).unwrap();
        let tls = Arc::new(Tls::load(&certificate, &key).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let scheme = |headers: HeaderMap| async move { headers["x-forwarded-proto"].to_str().unwrap().to_owned() };
        let stop = CancellationToken::new();
        let app = Router::new().route("/", get(scheme));
        let served = tokio::spawn(crate::http::serve(listener, Some(tls.clone()), app, stop.clone()));
        let answer = fetch(address, &first).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200") && answer.ends_with("https"), "{answer}");

        std::fs::write(&certificate, "half a fi").unwrap();
        tls.refresh();
        assert!(fetch(address, &first).await.is_ok(), "the old one stays");
        new_pair(dir.path());
        tls.refresh();
        let second = std::fs::read(&certificate).unwrap();
        assert!(fetch(address, &second).await.is_ok() && fetch(address, &first).await.is_err());
        stop.cancel();
        served.await.unwrap();
    }

    #[test]
    fn files_that_are_of_no_use_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let (certificate, key) = new_pair(dir.path());
        let other = dir.path().join("other");
        std::fs::create_dir(&other).unwrap();
        let (_, foreign) = new_pair(&other);
        let nothing = dir.path().join("nothing");
        std::fs::write(&nothing, "").unwrap();
        for (certificate, key, message) in [
            (&nothing, &key, "--tls-cert"),
            (&certificate, &nothing, "--tls-key"),
            (&certificate, &dir.path().join("missing"), "--tls-key"),
            (&certificate, &foreign, "with --tls-key"),
        ] {
            let error = format!("{:#}", Tls::load(certificate, key).unwrap_err());
            assert!(error.contains(message), "{message}: {error}");
        }
    }
}
