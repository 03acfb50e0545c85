//! The node's certificate, by which a container runtime recognises its agent. Any user can listen
//! on the agent's port while the agent is down, and would otherwise get the runtime's pull secrets.
//!
//! `darter node configure` makes the certificate, and has the runtime trust it. The agent only
//! reads it, and goes on serving plain HTTP on the same ports.

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use darter_common::http::Io;
use darter_common::lock::lock;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, SanType};
use rustls::server::ParsedCertificate;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpStream;

use crate::tls::{CertificatePair, ServerIdentity};

/// The first byte that a TLS client sends (RFC 8446, 5.1). No HTTP request begins with it.
const HANDSHAKE_RECORD: u8 = 22;

/// How long a stopping agent waits to learn whether a new client speaks TLS.
pub(crate) const FIRST_BYTE_GRACE: Duration = Duration::from_millis(100);

/// The text of the certificate and of its key. It is no CA, so it vouches for no other server.
#[derive(Clone)]
pub struct NodeCertificate {
    pem: String,
    pair: CertificatePair,
}

impl NodeCertificate {
    /// Makes a certificate for `addresses` that never expires.
    ///
    /// # Errors
    /// Fails if no key can be generated.
    pub fn generate(addresses: &[IpAddr]) -> anyhow::Result<Self> {
        let mut parameters = CertificateParams::new(["localhost".to_owned()])?;
        let names = addresses.iter().copied().map(SanType::IpAddress);
        parameters.subject_alt_names.extend(names);
        parameters.distinguished_name = DistinguishedName::new();
        parameters
            .distinguished_name
            .push(DnType::CommonName, "darter agent");
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let pem = parameters.self_signed(&key)?.pem() + &key.serialize_pem();
        Self::parse(pem).ok_or_else(|| anyhow::anyhow!("the new certificate is unreadable"))
    }

    /// Reads the result of [`Self::secret_pem`].
    #[must_use]
    pub fn parse(pem: String) -> Option<Self> {
        let pair = CertificatePair {
            chain: vec![CertificateDer::from_pem_slice(pem.as_bytes()).ok()?],
            key: PrivateKeyDer::from_pem_slice(pem.as_bytes()).ok()?,
        };
        Some(Self { pem, pair })
    }

    /// Returns the certificate with its key.
    #[must_use]
    pub fn secret_pem(&self) -> &str {
        &self.pem
    }

    /// Returns the certificate alone.
    #[must_use]
    pub fn der(&self) -> &CertificateDer<'static> {
        &self.pair.chain[0]
    }

    /// Returns whether the certificate is valid for `address`.
    #[must_use]
    pub fn names(&self, address: IpAddr) -> bool {
        ParsedCertificate::try_from(self.der())
            .and_then(|parsed| rustls::client::verify_server_name(&parsed, &address.into()))
            .is_ok()
    }

    /// Accepts a client as the agent would, with or without TLS.
    pub async fn accept(&self, stream: TcpStream) -> Option<Box<dyn Io>> {
        if !begins_with_tls(&stream).await {
            return Some(Box::new(stream));
        }
        let identity = ServerIdentity::for_listener(self.pair.clone()).ok()?;
        Some(Box::new(identity.accept(stream, None).await.ok()?))
    }
}

/// Waits for a client's first byte, and leaves it unread.
pub(crate) async fn begins_with_tls(stream: &TcpStream) -> bool {
    let mut first = [0];
    stream.peek(&mut first).await.is_ok() && first == [HANDSHAKE_RECORD]
}

/// The places where the agent looks for its certificate.
pub(crate) struct CertificateFiles {
    paths: Vec<PathBuf>,
    /// Stays in use if the files vanish, as when somebody empties the cache.
    latest: Mutex<Option<ServerIdentity>>,
}

impl CertificateFiles {
    pub(crate) fn new(paths: Vec<PathBuf>) -> Self {
        let identity = read_first(&paths);
        if identity.is_none()
            && let Some(path) = paths.iter().find(|path| path.exists())
        {
            tracing::warn!(
                path = %path.display(),
                "cannot read the node's certificate, so runtimes bypass this agent; run `darter \
                 node configure` again"
            );
        }
        Self {
            latest: Mutex::new(identity),
            paths,
        }
    }

    /// Reads the files again, so that a new certificate needs no reload.
    pub(crate) async fn identity(&self) -> Option<ServerIdentity> {
        let paths = self.paths.clone();
        let found = tokio::task::spawn_blocking(move || read_first(&paths)).await;
        let mut latest = lock(&self.latest);
        if let Ok(Some(identity)) = found {
            *latest = Some(identity);
        }
        latest.clone()
    }
}

fn read_first(paths: &[PathBuf]) -> Option<ServerIdentity> {
    paths.iter().find_map(|path| {
        let certificate = NodeCertificate::parse(std::fs::read_to_string(path).ok()?)?;
        ServerIdentity::for_listener(certificate.pair).ok()
    })
}
