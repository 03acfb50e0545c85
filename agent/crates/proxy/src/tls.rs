//! Server-side TLS for clients: certificates, and handshakes with a timeout.
//!
//! Callers choose the certificate for each connection.

pub(crate) mod node;

use std::sync::Arc;
use std::time::Duration;

use darter_common::http::Io;
use rustls::server::Acceptor;
use rustls::{ServerConfig, crypto::aws_lc_rs};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::LazyConfigAcceptor;

pub(super) use tokio_rustls::server::TlsStream;

/// Timeout for a client's handshake, the same as for request headers.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The ALPN protocols that the agent offers inside an intercepted `CONNECT` tunnel, in order of
/// preference.
const TUNNEL_PROTOCOLS: &[&[u8]] = &[HTTP_2, b"http/1.1"];

/// The ALPN protocols that the agent offers on its own port (the *listener*). HTTP/2 is excluded,
/// because Go's client negotiates it with an HTTPS proxy, but still sends its CONNECT as HTTP/1.1.
/// This was reported for Go 1.10:
/// <https://github.com/golang/go/issues/26479>
const LISTENER_PROTOCOLS: &[&[u8]] = &[b"http/1.1"];

const HTTP_2: &[u8] = b"h2";

/// A certificate chain and its key. They come from the configuration, or the agent has issued the
/// certificate for an intercepted host.
pub struct CertificatePair {
    /// One or more certificates, the server's own first.
    pub chain: Vec<CertificateDer<'static>>,
    /// The private key of the first certificate.
    pub key: PrivateKeyDer<'static>,
}

impl Clone for CertificatePair {
    fn clone(&self) -> Self {
        Self {
            chain: self.chain.clone(),
            key: self.key.clone_key(),
        }
    }
}

/// A TLS configuration or handshake error.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The certificate and key do not match, or are of an unsupported kind.
    #[error("certificate and key cannot be used together")]
    UnusableCertificatePair(#[source] rustls::Error),
    /// The client requested a server name other than its tunnel's host.
    #[error("the client requested {0:?}, which is not its tunnel's host")]
    ServerNameMismatch(String),
    /// The handshake failed; often because the client does not trust the certificate.
    #[error("the handshake failed")]
    Handshake(#[from] std::io::Error),
    /// The client did not finish its handshake within `HANDSHAKE_TIMEOUT`.
    #[error("the handshake timed out")]
    TimedOut,
}

impl TlsError {
    /// Returns whether the client rejected the certificate. Go's TLS library then sends the alert
    /// `BadCertificate`, and OpenSSL sends `UnknownCA`.
    pub(super) fn is_certificate_rejected(&self) -> bool {
        use rustls::AlertDescription::{BadCertificate, CertificateUnknown, UnknownCA};
        let Self::Handshake(error) = self else {
            return false;
        };
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
        matches!(
            cause,
            Some(rustls::Error::AlertReceived(
                BadCertificate | CertificateUnknown | UnknownCA
            ))
        )
    }
}

/// The certificate chain and key that the agent presents to clients.
#[derive(Clone)]
pub(super) struct ServerIdentity {
    config: Arc<ServerConfig>,
}

impl ServerIdentity {
    /// Creates the listener's identity.
    pub(super) fn for_listener(pair: CertificatePair) -> Result<Self, TlsError> {
        Self::new(pair, LISTENER_PROTOCOLS)
    }

    /// Creates an identity for intercepted tunnels.
    pub(super) fn for_tunnel(pair: CertificatePair) -> Result<Self, TlsError> {
        Self::new(pair, TUNNEL_PROTOCOLS)
    }

    fn new(
        CertificatePair { chain, key }: CertificatePair,
        protocols: &[&[u8]],
    ) -> Result<Self, TlsError> {
        let mut config =
            ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
                .with_safe_default_protocol_versions()
                .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
                .map_err(TlsError::UnusableCertificatePair)?;
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Ok(Self {
            config: Arc::new(config),
        })
    }

    /// Accepts a client's handshake. With a `tunnel_host`, the server name (SNI) that the client
    /// sends, if any, must match that host.
    pub(super) async fn accept<I: Io>(
        &self,
        io: I,
        tunnel_host: Option<&str>,
    ) -> Result<TlsStream<I>, TlsError> {
        let handshake = async {
            let hello = LazyConfigAcceptor::new(Acceptor::default(), io).await?;
            if let (Some(tunnel_host), Some(name)) =
                (tunnel_host, hello.client_hello().server_name())
                && !name.eq_ignore_ascii_case(tunnel_host)
            {
                return Err(TlsError::ServerNameMismatch(name.to_owned()));
            }
            Ok(hello.into_stream(Arc::clone(&self.config)).await?)
        };
        tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake)
            .await
            .map_err(|_| TlsError::TimedOut)?
    }

    #[cfg(test)]
    pub(super) fn ptr_eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.config, &other.config)
    }
}

/// Returns whether the connection negotiated HTTP/2.
pub(super) fn negotiated_http2<I>(stream: &TlsStream<I>) -> bool {
    let (_, tls_connection) = stream.get_ref();
    tls_connection.alpn_protocol() == Some(HTTP_2)
}

/// Seeds the random generator of all TLS connections, including those to members and registries.
///
/// aws-lc gathers entropy from CPU jitter at its first use, which takes about 20 ms of CPU time.
/// Without this call, the first TLS connection between two agents would wait that long twice, once
/// for each agent, and so delay their first pull.
pub(super) fn seed_random_generator() {
    // An error is ignored here, because the first handshake would report it.
    let _ = ::aws_lc_rs::rand::fill(&mut [0]);
}
