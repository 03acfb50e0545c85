//! The server's end of TLS towards clients: what is shown to them, and handshakes with a deadline.
//!
//! Not here: who gets which certificate.

use std::sync::Arc;
use std::time::Duration;

use rustls::server::Acceptor;
use rustls::{ServerConfig, crypto::aws_lc_rs};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::LazyConfigAcceptor;

pub(super) use tokio_rustls::server::TlsStream;

/// How long a client may take for its handshake; it is as patient as with request headers.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// What a client inside a tunnel may speak, the better first.
const INSIDE: &[&[u8]] = &[HTTP_2, b"http/1.1"];

/// What the listener itself offers. Not HTTP/2: Go's clients offer it to a proxy that is spoken to over TLS, and send
/// CONNECT as HTTP/1.1 whatever was agreed.
const LISTENER: &[&[u8]] = &[b"http/1.1"];

const HTTP_2: &[u8] = b"h2";

/// A certificate chain and its key, as the configuration has read them.
pub struct Pair {
    /// One or more certificates, the server's own first.
    pub chain: Vec<CertificateDer<'static>>,
    /// Its private key.
    pub key: PrivateKeyDer<'static>,
}

impl Clone for Pair {
    fn clone(&self) -> Self {
        Self {
            chain: self.chain.clone(),
            key: self.key.clone_key(),
        }
    }
}

/// Why there is no TLS connection, or cannot be any.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// Certificate and key are no pair, or of a kind that cannot be used. The operator's mistake.
    #[error("certificate and key cannot be used together")]
    Pair(#[source] rustls::Error),
    /// The client asked for another host than its tunnel leads to. The client's mistake.
    #[error("the client asked for {0:?}, which its tunnel does not lead to")]
    OtherName(String),
    /// The handshake failed; often because the client does not trust the certificate.
    #[error("the handshake failed")]
    Handshake(#[source] std::io::Error),
    /// The client did not finish its handshake in time.
    #[error("the handshake was not finished in time")]
    TimedOut,
}

impl TlsError {
    /// Whether the client has said that it does not trust the certificate: Go's clients call it bad, OpenSSL's its CA unknown.
    pub(super) fn is_distrust(&self) -> bool {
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

/// What the agent shows to clients: a certificate chain and its key.
#[derive(Clone)]
pub(super) struct Identity(Arc<ServerConfig>);

impl Identity {
    /// The listener's own.
    pub(super) fn of_listener(pair: Pair) -> Result<Self, TlsError> {
        Self::new(pair, LISTENER)
    }

    /// For what is inside tunnels.
    pub(super) fn inside(pair: Pair) -> Result<Self, TlsError> {
        Self::new(pair, INSIDE)
    }

    fn new(Pair { chain, key }: Pair, protocols: &[&[u8]]) -> Result<Self, TlsError> {
        let mut config =
            ServerConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()))
                .with_safe_default_protocol_versions()
                .and_then(|builder| builder.with_no_client_auth().with_single_cert(chain, key))
                .map_err(TlsError::Pair)?;
        config.alpn_protocols = protocols.iter().map(|protocol| protocol.to_vec()).collect();
        Ok(Self(Arc::new(config)))
    }

    /// Takes a client's handshake. A client that names a host must name `expected`, where that is given.
    pub(super) async fn accept<I>(
        &self,
        io: I,
        expected: Option<&str>,
    ) -> Result<TlsStream<I>, TlsError>
    where
        I: AsyncRead + AsyncWrite + Unpin,
    {
        let handshake = async {
            let hello = LazyConfigAcceptor::new(Acceptor::default(), io)
                .await
                .map_err(TlsError::Handshake)?;
            if let (Some(expected), Some(name)) = (expected, hello.client_hello().server_name())
                && !name.eq_ignore_ascii_case(expected)
            {
                return Err(TlsError::OtherName(name.to_owned()));
            }
            hello
                .into_stream(Arc::clone(&self.0))
                .await
                .map_err(TlsError::Handshake)
        };
        tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake)
            .await
            .map_err(|_| TlsError::TimedOut)?
    }

    #[cfg(test)]
    pub(super) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// Whether client and agent have agreed on HTTP/2.
pub(super) fn speaks_http2<I>(stream: &TlsStream<I>) -> bool {
    stream.get_ref().1.alpn_protocol() == Some(HTTP_2)
}
