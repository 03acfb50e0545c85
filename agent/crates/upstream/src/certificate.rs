//! The node's client certificates for registries.
//!
//! A request that may present a certificate has that certificate's [`CertificateId`] in its `Auth`.
//! The ID counts as a credential like any other: requests with different IDs share no grants,
//! facts, tokens or connections, and a redirect to another host drops the ID. Each server sees only
//! the certificate that is configured for it.

use std::fmt;
use std::sync::Arc;

use darter_common::host::HostPattern;
use darter_common::server::Server;
use darter_swarm::hash::add_field;
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

/// A client certificate with its key.
#[derive(Clone)]
pub struct ClientCertificate {
    pub(crate) certified_key: Arc<CertifiedKey>,
    pub(crate) id: CertificateId,
}

/// Identifies a client certificate among the credentials of a request. `Debug` does not show it.
///
/// It is a hash that includes the private key, so that no client can compute it. The module
/// `stored_form` encodes it as a header, which goes into the hash that identifies a request's
/// credentials in facts, and into the requests that pass to a successor.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct CertificateId(blake3::Hash);

impl CertificateId {
    pub(crate) fn from_hex(hex: &[u8]) -> Option<Self> {
        blake3::Hash::from_hex(hex).ok().map(Self)
    }

    pub(crate) fn to_hex(self) -> String {
        self.0.to_string()
    }
}

impl fmt::Debug for CertificateId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CertificateId(redacted)")
    }
}

impl ClientCertificate {
    /// Returns `None` unless the key belongs to the first certificate of `chain`.
    #[must_use]
    pub fn new(chain: &[CertificateDer<'static>], key: &PrivateKeyDer<'_>) -> Option<Self> {
        let (_, leaf) = x509_parser::parse_x509_certificate(chain.first()?).ok()?;
        // A certificate that is reissued with the same key, subject and issuer keeps its ID, and so
        // its grants.
        let mut hasher = blake3::Hasher::new_derive_key("darter client certificate v1");
        for field in [
            key.secret_der(),
            leaf.subject().as_raw(),
            leaf.issuer().as_raw(),
        ] {
            add_field(&mut hasher, field);
        }
        let provider = rustls::crypto::aws_lc_rs::default_provider();
        let key = CertifiedKey::from_der(chain.into(), key.clone_key(), &provider).ok()?;
        Some(Self {
            certified_key: Arc::new(key),
            id: CertificateId(hasher.finalize()),
        })
    }
}

impl PartialEq for ClientCertificate {
    fn eq(&self, other: &Self) -> bool {
        self.certified_key.cert == other.certified_key.cert
    }
}

impl Eq for ClientCertificate {}

impl fmt::Debug for ClientCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClientCertificate(redacted)")
    }
}

/// The certificate for each server.
pub(crate) struct ClientCertificates(Vec<(HostPattern, ClientCertificate)>);

impl ClientCertificates {
    pub(crate) fn new(mut certificates: Vec<(HostPattern, ClientCertificate)>) -> Self {
        // A pattern with a port is more specific, so it comes first.
        certificates.sort_by_key(|(pattern, _)| pattern.host.port.is_none());
        Self(certificates)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the certificate for `server`, or `None` if the server has none configured or does
    /// not use TLS. A pattern without a port covers only the ports 443 and 80.
    pub(crate) fn for_server(&self, server: &Server) -> Option<&ClientCertificate> {
        let (_, found) = self
            .0
            .iter()
            .find(|(pattern, _)| server.is_allowed_by(pattern))?;
        server.is_https().then_some(found)
    }
}
