//! TLS towards registries: the host's own roots and, for a configured registry, its private CA beside them.
//!
//! Every connection of the agent is verified: chain, validity and name. There is no switch to turn that off (S3); a registry without
//! TLS is configured as such and gets no TLS at all. `darter get --insecure`, a person's own call in a process of its own, brings a
//! verifier of its own.

use std::io;
use std::sync::Arc;

use darter_common::host::HostPattern;
use rustls::client::danger::ServerCertVerifier;
use rustls::client::{VerifierBuilderError, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::{ClientConfig, InvalidMessage, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName};
use tokio::io::BufReader;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::link::Link;
use super::trust::{Verifier, is_untrusted};
use super::{ATTEMPT_TIMEOUT, DialError};

/// What is read ahead of TLS: four records.
const READ_AHEAD_BYTES: usize = 64 * 1024;

/// Why there can be no TLS. The configuration has read each certificate before, so the library is to blame; nothing started.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    /// The crypto provider offers no TLS version that is known here.
    #[error("TLS cannot be set up")]
    Provider(#[from] rustls::Error),
    /// Nothing can be verified with these certificates.
    #[error("no certificate of a registry can be verified")]
    Verifier(#[from] VerifierBuilderError),
}

/// The private CA of a registry, for the hosts that this registry redirects to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PrivateCa(usize);

/// What TLS connections are made with, for all registries.
pub struct RegistryTls {
    plain: Arc<ClientConfig>,
    private: Vec<(HostPattern, Arc<ClientConfig>)>,
}

impl RegistryTls {
    /// Loads the host's roots, of which there may be none, and takes the CAs of single registries.
    pub fn new<'a>(
        authorities: impl IntoIterator<Item = (HostPattern, &'a [CertificateDer<'static>])>,
    ) -> Result<Self, SetupError> {
        let host: Arc<[_]> = rustls_native_certs::load_native_certs().certs.into();
        let plain = trusting([host.clone(), Arc::default()])?;
        let private = authorities
            .into_iter()
            .map(|(name, own)| Ok((name, trusting([host.clone(), own.into()])?)));
        let mut private: Vec<_> = private.collect::<Result<_, SetupError>>()?;
        // The more specific pattern wins.
        private.sort_by_key(|(pattern, _)| pattern.host.port.is_none());
        Ok(Self { plain, private })
    }

    /// For one call of a person: the host's roots and these certificates, whatever the registry.
    pub fn trusting(own: Vec<CertificateDer<'static>>) -> Result<Self, SetupError> {
        let host = rustls_native_certs::load_native_certs().certs;
        Ok(Self {
            plain: trusting([host.into(), own.into()])?,
            private: Vec::new(),
        })
    }

    /// For one call of a person who verifies in another way.
    pub fn verified_by(verifier: Arc<dyn ServerCertVerifier>) -> Result<Self, SetupError> {
        Ok(Self {
            plain: config(verifier)?,
            private: Vec::new(),
        })
    }

    /// The CA that is configured for `host` at `port`.
    pub fn private_ca(&self, host: &str, port: u16) -> Option<PrivateCa> {
        self.private
            .iter()
            .position(|(pattern, _)| pattern.matches(host, port))
            .map(PrivateCa)
    }

    /// Makes the other end of `link` prove that it is `name`. Where no CA is configured for it, `also` counts beside this machine's
    /// roots.
    pub(super) async fn secure(
        &self,
        link: Link,
        name: ServerName<'static>,
        port: u16,
        also: Option<PrivateCa>,
    ) -> Result<Link, DialError> {
        let host = name.to_str().into_owned();
        let private = self
            .private_ca(&host, port)
            .or(also)
            .and_then(|PrivateCa(at)| self.private.get(at));
        let config = private.map_or(&self.plain, |(_, config)| config);
        // What the kernel has is read at once, and not a record at a time.
        let link = BufReader::with_capacity(READ_AHEAD_BYTES, link);
        match timeout(
            ATTEMPT_TIMEOUT,
            TlsConnector::from(config.clone()).connect(name, link),
        )
        .await
        {
            Ok(Ok(stream)) => Ok(Link::Tls(Box::new(stream))),
            // A reset or an end of file is the network's doing; anything else is what the handshake found.
            Ok(Err(error)) if error.kind() != io::ErrorKind::InvalidData => {
                Err(DialError::Connect {
                    host,
                    source: Arc::new(error),
                })
            }
            Ok(Err(error)) if is_untrusted(&error) => Err(DialError::Untrusted {
                host,
                port,
                source: Arc::new(error),
            }),
            Ok(Err(error)) if is_no_tls(&error) => Err(DialError::Plain { host, port }),
            Ok(Err(error)) => Err(DialError::Tls {
                host,
                source: Arc::new(error),
            }),
            Err(_) => Err(DialError::Connect {
                host,
                source: Arc::new(io::ErrorKind::TimedOut.into()),
            }),
        }
    }
}

/// Whether what came was no TLS at all.
fn is_no_tls(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(
        cause,
        Some(rustls::Error::InvalidMessage(
            InvalidMessage::InvalidContentType
        ))
    )
}

/// What a certificate has to be for, to be one of `host`. There is none for some hosts, which are not worth a connection then.
pub(super) fn server_name(host: &str) -> Result<ServerName<'static>, DialError> {
    ServerName::try_from(host.to_owned()).map_err(|error| {
        let source = Arc::new(io::Error::new(io::ErrorKind::InvalidInput, error));
        DialError::Tls {
            host: host.to_owned(),
            source,
        }
    })
}

/// Trusts these certificates, each of which may also be a server's own.
fn trusting(trusted: [Arc<[CertificateDer<'static>]>; 2]) -> Result<Arc<ClientConfig>, SetupError> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(
        trusted
            .iter()
            .flat_map(|certificates| certificates.iter().cloned()),
    );
    let usual = if roots.is_empty() {
        tracing::warn!(
            "this host has no trusted root certificates: only registries with a ca_file are reachable"
        );
        None
    } else {
        Some(WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build()?)
    };
    let algorithms = provider().signature_verification_algorithms;
    config(Arc::new(Verifier {
        trusted,
        usual,
        algorithms,
    }))
}

fn config(verifier: Arc<dyn ServerCertVerifier>) -> Result<Arc<ClientConfig>, SetupError> {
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
