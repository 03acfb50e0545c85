//! TLS that ends here, so that the requests inside can be served by the swarm.
//!
//! Only for hosts that the operator named. The certificate that is shown is either one that the operator had made for
//! those hosts, or a leaf that is minted per host from the operator's CA; see [`leaf`].

pub mod leaf;

mod distrust;

use std::time::{Instant, SystemTime};

use darter_config::HostPattern;
use tokio::io::{AsyncRead, AsyncWrite};

use super::address::Endpoint;
use super::tls::{Identity, Pair, TlsError, TlsStream};
use distrust::Distrust;
use leaf::{Authority, LeafError};

/// What is hijacked, and with what.
#[derive(Clone)]
pub struct HijackSettings {
    /// A CA, or a certificate that names the hijacked hosts, with its key.
    pub pair: Pair,
    /// The hosts whose TLS ends here. None: nothing is hijacked.
    pub hosts: Vec<HostPattern>,
}

/// Why nothing, or not this connection, can be hijacked.
#[derive(Debug, thiserror::Error)]
pub enum HijackError {
    /// Certificate or key are of no use, or the handshake failed; see [`TlsError`] for whose fault it is.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The CA cannot be used, or a leaf cannot be minted.
    #[error(transparent)]
    Leaf(#[from] LeafError),
}

/// The hosts whose TLS ends here, and what they are shown.
pub(super) struct Hijack {
    hosts: Vec<HostPattern>,
    shown: Shown,
    distrust: Distrust,
}

enum Shown {
    /// The same certificate whatever the host.
    Certificate(Identity),
    /// A leaf per host.
    Leaves(Box<Authority>),
}

impl Hijack {
    /// A certificate that may issue others is taken for a CA.
    pub(super) fn new(settings: &HijackSettings) -> Result<Self, HijackError> {
        let shown = match Authority::new(&settings.pair)? {
            Some(authority) => Shown::Leaves(Box::new(authority)),
            None => Shown::Certificate(Identity::inside(settings.pair.clone())?),
        };
        Ok(Self {
            hosts: settings.hosts.clone(),
            shown,
            distrust: Distrust::new(),
        })
    }

    /// Whether TLS to that address ends here.
    pub(super) fn covers(&self, address: &Endpoint) -> bool {
        self.hosts
            .iter()
            .any(|pattern| address.is_meant_by(pattern))
    }

    /// Takes the handshake of a client whose tunnel leads to `host`. One who does not trust the certificate is told of in the log.
    pub(super) async fn accept<I>(
        &self,
        io: I,
        host: &Endpoint,
    ) -> Result<TlsStream<I>, HijackError>
    where
        I: AsyncRead + AsyncWrite + Unpin,
    {
        let identity = match &self.shown {
            Shown::Certificate(identity) => identity.clone(),
            Shown::Leaves(authority) => authority.leaf(host.host(), SystemTime::now())?,
        };
        let accepted = identity.accept(io, Some(host.host())).await;
        if accepted.as_ref().is_err_and(TlsError::is_distrust) {
            self.distrust.note(host, Instant::now());
        }
        Ok(accepted?)
    }
}
