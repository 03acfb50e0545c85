//! Which certificates are accepted, and the errors for the others.

use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls_pki_types::CertificateDer;
use tokio_rustls::TlsAcceptor;

use super::*;

pub(super) struct TestAuthority {
    issuer: Issuer<'static, KeyPair>,
    certificate: CertificateDer<'static>,
}

impl TestAuthority {
    pub(super) fn new() -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&key).unwrap().into();
        Self {
            issuer: Issuer::new(params, key),
            certificate,
        }
    }

    pub(super) fn policy(&self) -> ConnectionPolicy {
        trusting(&self.certificate)
    }

    /// Returns an acceptor with a certificate for `name` from this CA.
    pub(super) fn server(&self, name: &str) -> TlsAcceptor {
        let key = KeyPair::generate().unwrap();
        let leaf = CertificateParams::new(vec![name.to_owned()])
            .unwrap()
            .signed_by(&key, &self.issuer)
            .unwrap();
        acceptor(leaf.der(), &key)
    }
}

fn trusting(certificate: &CertificateDer<'static>) -> ConnectionPolicy {
    ConnectionPolicy {
        ca_certificates: vec![certificate.clone()],
        ..ConnectionPolicy::default()
    }
}

fn acceptor(certificate: &CertificateDer<'static>, key: &KeyPair) -> TlsAcceptor {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let config = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            vec![certificate.clone()],
            key.serialize_der().try_into().unwrap(),
        )
        .unwrap();
    TlsAcceptor::from(Arc::new(config))
}

/// Fetches the first bytes of a blob with these policies.
pub(super) async fn fetch(
    policies: &[(&str, ConnectionPolicy)],
    registry: &ScriptedServer,
) -> Result<Vec<u8>, UpstreamError> {
    let (upstream, _) = upstream_with(policies);
    read_all(
        upstream
            .fetch(&origin(&registry.url("/b"), &[]), 0..9, LENGTH)
            .await?,
    )
    .await
}

pub(super) fn dial_error(error: &UpstreamError) -> &DialError {
    let UpstreamError::Dial(error) = error else {
        panic!("{error}")
    };
    error
}

/// Creates a self-signed CA certificate, as the registry's manual recommends.
fn self_signed(
    name: &str,
    change: impl FnOnce(&mut CertificateParams),
) -> (rcgen::Certificate, KeyPair) {
    let key = KeyPair::generate().unwrap();
    let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    change(&mut params);
    (params.self_signed(&key).unwrap(), key)
}

// S3
#[tokio::test]
async fn a_trusted_self_signed_certificate_needs_a_valid_name_and_dates() {
    for (name, change, accepted) in [
        ("localhost", (|_| {}) as fn(&mut CertificateParams), true),
        ("other.example.org", |_| {}, false),
        (
            "localhost",
            |params| params.not_after = rcgen::date_time_ymd(2001, 1, 1),
            false,
        ),
        (
            "localhost",
            |params| params.not_before = rcgen::date_time_ymd(3001, 1, 1),
            false,
        ),
    ] {
        let (certificate, key) = self_signed(name, change);
        let with_file = trusting(certificate.der());
        let tls = acceptor(certificate.der(), &key);
        let registry =
            ScriptedServer::start_at("127.0.0.1:0", Some(tls), |seen| serve(seen, BLOB, &[])).await;
        match fetch(&[("localhost", with_file.clone())], &registry).await {
            Ok(bytes) => assert!(accepted && bytes == BLOB[..9], "{name}"),
            Err(error) => assert!(
                !accepted && matches!(dial_error(&error), DialError::Tls { .. }),
                "{name}: {error}"
            ),
        }
        // A certificate with the same name but another key is rejected.
        let (stranger, key) = self_signed(name, change);
        let tls = acceptor(stranger.der(), &key);
        let other =
            ScriptedServer::start_at("127.0.0.1:0", Some(tls), |seen| serve(seen, BLOB, &[])).await;
        assert!(fetch(&[("localhost", with_file)], &other).await.is_err());
        assert!(other.seen().is_empty());
    }
    // Without the CA file, the certificate is untrusted.
    let (certificate, key) = self_signed("localhost", |_| {});
    let tls = acceptor(certificate.der(), &key);
    let registry =
        ScriptedServer::start_at("127.0.0.1:0", Some(tls), |seen| serve(seen, BLOB, &[])).await;
    let error = fetch(&[("localhost", ConnectionPolicy::default())], &registry)
        .await
        .unwrap_err();
    assert!(
        matches!(dial_error(&error), DialError::Untrusted { .. }),
        "{error}"
    );
}

#[tokio::test]
async fn a_private_ca_extends_only_to_its_redirect_targets() {
    let ca = TestAuthority::new();
    let other = TestAuthority::new();
    let storage = ScriptedServer::start_at("127.0.0.1:0", Some(ca.server("localhost")), |seen| {
        serve(seen, BLOB, &[])
    })
    .await;
    let to = storage.url("/bucket/b?signature=1");
    let first = to.clone();
    let second = to.clone();
    let registry =
        ScriptedServer::start_at("127.0.0.1:0", Some(ca.server("localhost")), move |_| {
            redirect(&first)
        })
        .await;
    let stranger =
        ScriptedServer::start_at("127.0.0.1:0", Some(other.server("localhost")), move |_| {
            redirect(&second)
        })
        .await;
    let at = |origin: &ScriptedServer| format!("localhost:{}", origin.address.port());
    let registry_host = at(&registry);
    let stranger_host = at(&stranger);
    let storage_host = at(&storage);
    let (upstream, _) = upstream_with(&[
        (&registry_host, ca.policy()),
        (&stranger_host, other.policy()),
        // This allows loopback but configures no CA.
        (&storage_host, ConnectionPolicy::default()),
    ]);
    let fetch =
        async |url: &str| read_all(upstream.fetch(&origin(url, &[]), 0..9, LENGTH).await?).await;
    assert_eq!(fetch(&registry.url("/b")).await.unwrap(), &BLOB[..9]);
    // The pooled connection that was opened for the registry is not reused for these.
    for url in [&stranger.url("/b"), &to] {
        let error = fetch(url).await.unwrap_err();
        assert!(
            matches!(dial_error(&error), DialError::Untrusted { .. }),
            "{url}: {error}"
        );
    }
    assert_eq!(storage.seen().len(), 1);
}
