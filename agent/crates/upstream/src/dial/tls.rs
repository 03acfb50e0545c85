//! Client-side TLS for registries. It trusts the system roots, plus a registry's private CA if one
//! is configured.
//!
//! The agent verifies the chain, validity and name on every connection, and this cannot be disabled
//! (security rule S3 in `docs/dev/requirements.md`). A registry without TLS must be configured for
//! plain HTTP. `darter get --insecure` runs in its own process and supplies its own verifier.

use std::io;
use std::sync::Arc;

use darter_common::host::HostPattern;
use rustls::CertificateError::{BadSignature, Other, UnknownIssuer};
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{Resumption, VerifierBuilderError, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{AlertDescription, ClientConfig, InvalidMessage, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::BufReader;
use tokio_rustls::TlsConnector;

use super::link::UpstreamStream;
use super::trust::TrustedCertVerifier;
use super::{DialError, with_attempt_timeout};

/// Size of the read buffer under TLS: four records.
const READ_AHEAD_BYTES: usize = 64 * 1024;

/// A failure to set up TLS. The configuration has already parsed each certificate, so the cause is
/// in the library.
#[derive(Debug, thiserror::Error)]
pub enum TlsSetupError {
    /// The crypto provider supports none of the default TLS versions.
    #[error("TLS cannot be set up")]
    Provider(#[from] rustls::Error),
    /// No verifier can be built from these certificates.
    #[error("no certificate of a registry can be verified")]
    Verifier(#[from] VerifierBuilderError),
}

/// A registry's private CA, which is also trusted for the hosts that the registry redirects to.
/// The number is an index into the private configurations of [`RegistryTls`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PrivateCa(usize);

/// The TLS client configurations for all registries.
pub struct RegistryTls {
    /// The configuration for hosts without a private CA.
    default_config: Arc<ClientConfig>,
    /// The configurations for the hosts that have a private CA.
    private: Vec<(HostPattern, Arc<ClientConfig>)>,
}

impl RegistryTls {
    /// Loads the system roots, which may be empty, and adds the CAs of individual registries.
    pub fn new<'a>(
        authorities: impl IntoIterator<Item = (HostPattern, &'a [CertificateDer<'static>])>,
    ) -> Result<Self, TlsSetupError> {
        let system: Arc<[_]> = rustls_native_certs::load_native_certs().certs.into();
        let default_config = trusting([system.clone(), Arc::default()])?;
        let private = authorities
            .into_iter()
            .map(|(name, cas)| Ok((name, trusting([system.clone(), cas.into()])?)));
        let mut private: Vec<_> = private.collect::<Result<_, TlsSetupError>>()?;
        // A pattern with a port is more specific, so it comes first.
        private.sort_by_key(|(pattern, _)| pattern.host.port.is_none());
        Ok(Self {
            default_config,
            private,
        })
    }

    /// Trusts the system roots and `cas` for every registry. This is for commands that run outside
    /// the agent.
    pub fn trusting(cas: Vec<CertificateDer<'static>>) -> Result<Self, TlsSetupError> {
        let system = rustls_native_certs::load_native_certs().certs;
        Ok(Self {
            default_config: trusting([system.into(), cas.into()])?,
            private: Vec::new(),
        })
    }

    /// Uses a custom verifier. This is for commands that run outside the agent, such as `darter get
    /// --insecure`.
    pub fn verified_by(verifier: Arc<dyn ServerCertVerifier>) -> Result<Self, TlsSetupError> {
        Ok(Self {
            default_config: config(verifier)?,
            private: Vec::new(),
        })
    }

    /// Returns the CA configured for `host` at `port`.
    pub fn private_ca(&self, host: &str, port: u16) -> Option<PrivateCa> {
        self.private
            .iter()
            .position(|(pattern, _)| pattern.matches(host, port))
            .map(PrivateCa)
    }

    /// Starts TLS on `link` and verifies that the server is `name`. If the server has no configured
    /// CA, `extra_ca` is trusted in addition to the system roots. `client` is the client
    /// certificate to present, with its key.
    pub(super) async fn start_tls(
        &self,
        link: UpstreamStream,
        name: ServerName<'static>,
        port: u16,
        extra_ca: Option<PrivateCa>,
        client: Option<Arc<CertifiedKey>>,
    ) -> Result<UpstreamStream, DialError> {
        let host = name.to_str().into_owned();
        let private = self
            .private_ca(&host, port)
            .or(extra_ca)
            .and_then(|PrivateCa(at)| self.private.get(at));
        let mut config = private
            .map_or(&self.default_config, |(_, config)| config)
            .clone();
        if let Some(client) = client {
            let copy = Arc::make_mut(&mut config);
            copy.client_auth_cert_resolver = Arc::new(SingleCertAndKey::from(client));
            // The copy shares its cache of TLS sessions with the original. With resumption, a
            // request without the certificate could resume this session, and so get the
            // certificate's identity.
            copy.resumption = Resumption::disabled();
        }
        // Read all available data at once rather than one record at a time.
        let link = BufReader::with_capacity(READ_AHEAD_BYTES, link);
        let handshake = TlsConnector::from(config).connect(name, link);
        let source = match with_attempt_timeout(handshake).await {
            Ok(stream) => return Ok(UpstreamStream::Tls(Box::new(stream))),
            Err(error) => Arc::new(error),
        };
        // A reset, EOF or timeout is a network failure. Other errors come from the handshake.
        Err(match tls_cause(&source) {
            _ if source.kind() != io::ErrorKind::InvalidData => DialError::Connect { host, source },
            // The certificate's CA is unknown, a different CA has the same name, or the certificate
            // is itself a CA.
            Some(rustls::Error::InvalidCertificate(UnknownIssuer | BadSignature | Other(_))) => {
                DialError::Untrusted { host, port, source }
            }
            // The server has replied with something other than TLS.
            Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
                DialError::ServerLacksTls { host, port }
            }
            _ => client_certificate_error(&host, port, &source)
                .unwrap_or(DialError::Tls { host, source }),
        })
    }
}

/// Returns the error for a server that has refused the client's certificate, or the lack of one.
pub(crate) fn client_certificate_error(
    host: &str,
    port: u16,
    error: &io::Error,
) -> Option<DialError> {
    let rustls::Error::AlertReceived(alert) = tls_cause(error)? else {
        return None;
    };
    let reason = match alert {
        AlertDescription::CertificateRequired => "requires a client certificate",
        AlertDescription::CertificateExpired => "says that the client certificate has expired",
        AlertDescription::AccessDenied
        | AlertDescription::BadCertificate
        | AlertDescription::CertificateRevoked
        | AlertDescription::CertificateUnknown
        | AlertDescription::DecryptError
        | AlertDescription::UnknownCA
        | AlertDescription::UnsupportedCertificate => {
            "has got no client certificate that it accepts"
        }
        _ => return None,
    };
    Some(DialError::ClientCertificate {
        host: host.to_owned(),
        port,
        reason,
    })
}

/// Returns the error of the TLS library, if that is the cause.
pub(crate) fn tls_cause(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Returns the name that the certificate of `host` must have. A host without a valid one is not
/// dialled.
pub(super) fn server_name(host: &str) -> Result<ServerName<'static>, DialError> {
    ServerName::try_from(host.to_owned()).map_err(|error| {
        let source = Arc::new(io::Error::new(io::ErrorKind::InvalidInput, error));
        DialError::Tls {
            host: host.to_owned(),
            source,
        }
    })
}

/// Builds a configuration that trusts these certificates, either as roots or as the very
/// certificate that a server presents. The two lists are the system's certificates and the
/// configured ones.
fn trusting(
    trusted: [Arc<[CertificateDer<'static>]>; 2],
) -> Result<Arc<ClientConfig>, TlsSetupError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(
        trusted
            .iter()
            .flat_map(|certificates| certificates.iter().cloned()),
    );
    let webpki = if roots.is_empty() {
        tracing::warn!(
            "this host has no trusted root certificates: only registries with a ca_file are \
             reachable"
        );
        None
    } else {
        Some(WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build()?)
    };
    let algorithms = provider().signature_verification_algorithms;
    config(Arc::new(TrustedCertVerifier {
        trusted,
        webpki,
        algorithms,
    }))
}

fn config(verifier: Arc<dyn ServerCertVerifier>) -> Result<Arc<ClientConfig>, TlsSetupError> {
    let mut config = ClientConfig::builder_with_provider(provider())
        .with_safe_default_protocol_versions()?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}
