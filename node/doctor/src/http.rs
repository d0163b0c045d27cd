//! The HTTP port: who may use it, and how long its certificate is good.

use super::target::Target;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, RootCertStore};
use starling_api::types::doctor::{Fault, Finding, Outcome};
use starling_api::units::show_time;
use starling_protocol::Timestamp;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

/// Certificates are renewed some weeks before their end: one that is so near to it was not.
const SOON: Duration = Duration::from_secs(10 * 86_400);

/// The end of a certificate, if that is near.
#[derive(Debug, PartialEq, Eq)]
enum Validity {
    Good,
    Ends(Timestamp),
    /// In the verifier's words.
    Unusable(String),
}

pub(super) fn look(target: &Target) -> Vec<Outcome> {
    let has_token = target.settings.http.token.is_some();
    let who =
        if has_token { "callers need a key" } else { "only this machine reaches the port, and other users need a key" };
    let mut outcomes = vec![Outcome::Fine(who.into())];
    if let Some(file) = &target.args.http.tls_cert {
        outcomes.push(match validity(file, UnixTime::now()) {
            Ok(validity) => judge(file, &validity),
            Err(why) => Outcome::NotMeasured(why),
        });
    }
    outcomes
}

/// Has the verifier look at a certificate as it will be soon.
fn validity(file: &Path, now: UnixTime) -> Result<Validity, String> {
    let certificate = CertificateDer::from_pem_file(file).map_err(|e| e.to_string())?;
    // It vouches for itself: callers know who else does, and only the time counts here, which is checked first.
    let mut roots = RootCertStore::empty();
    roots.add(certificate.clone()).map_err(|e| e.to_string())?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build();
    let verifier = verifier.map_err(|e| e.to_string())?;
    let name = ServerName::try_from("localhost").map_err(|e| e.to_string())?;
    let soon = UnixTime::since_unix_epoch(Duration::from_secs(now.as_secs()) + SOON);
    Ok(match verifier.verify_server_cert(&certificate, &[], &name, &[], soon) {
        Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => {
            Validity::Ends(Timestamp(not_after.as_secs() * 1000))
        }
        Err(rustls::Error::InvalidCertificate(
            error @ (CertificateError::Expired
            | CertificateError::NotValidYetContext { .. }
            | CertificateError::BadEncoding),
        )) => Validity::Unusable(error.to_string()),
        _ => Validity::Good,
    })
}

fn judge(file: &Path, validity: &Validity) -> Outcome {
    let what = match validity {
        Validity::Good => return Outcome::Fine(format!("{} is good for more than ten days", file.display())),
        Validity::Ends(at) => format!("the certificate {} ends {}", file.display(), show_time(*at)),
        Validity::Unusable(why) => format!("the certificate {} cannot be used: {why}", file.display()),
    };
    let remedy = "Renew it, as with `certbot renew`: the node reads the new file by itself.";
    Outcome::Fault(Finding::new(
        Fault::Certificate,
        what,
        "callers refuse to connect to this node from then on",
        remedy,
    ))
}

#[cfg(test)]
mod tests {
    use super::super::target::tests::target;
    use super::super::tests::ids;
    use super::*;

    /// What is found with a certificate whose last day is in `year`.
    fn found(year: i32) -> Vec<Outcome> {
        let folder = tempfile::tempdir().unwrap();
        let (cert, key) = (folder.path().join("cert.pem"), folder.path().join("key.pem"));
        let pair = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(vec!["starling.example".into()]).unwrap();
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        std::fs::write(&cert, params.self_signed(&pair).unwrap().pem()).unwrap();
        std::fs::write(&key, pair.serialize_pem()).unwrap();
        let (cert, key) = (cert.display().to_string(), key.display().to_string());
        let (_folder, target, refused) = target(&["--tls-cert", &cert, "--tls-key", &key]);
        assert_eq!(refused, []);
        look(&target)
    }

    #[test]
    fn a_certificate_that_was_not_renewed_is_a_fault() {
        assert_eq!(ids(&found(3000)), [""; 0]);
        let stale = found(2024);
        assert_eq!(ids(&stale), ["certificate"]);
        assert!(format!("{stale:?}").contains("ends 202"), "{stale:?}");
    }
}
