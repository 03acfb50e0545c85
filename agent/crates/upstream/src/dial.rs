//! The only way to connect to hosts that a client or registry named.
//!
//! The dialler resolves a name once, checks each address with [`filter`] and connects to the
//! checked address. A DNS rebinding attack therefore cannot change the address between the check
//! and the connection. Every redirect is checked again. An outbound HTTP proxy resolves names
//! itself, so for a connection through a proxy only the text of the name can be checked.
//!
//! The module [`egress`] connects to an upstream, directly or through such a proxy. `proxies`
//! selects the proxy, and `tunnel` sends it a `CONNECT` request. `link` has the type for an open
//! connection. The module `tls` uses `trust` to verify a server's certificate. `resolver` resolves
//! names.
//!
//! Connections to other members do not use this module. Their addresses come from authenticated
//! gossip, never from a request.

pub mod egress;
pub mod filter;
pub mod link;
pub mod proxies;
pub mod tls;
pub mod tunnel;

mod resolver;
mod trust;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use darter_common::host::HostPattern;
use http::Uri;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::timeout;

use filter::RefusedAddress;
use resolver::Resolver;
pub use resolver::ServiceError;
use tunnel::TunnelError;

/// Timeout for each step of a connection: resolving the name, connecting to one address, opening a
/// proxy's tunnel, and the TLS handshake. docker and containerd have the same timeout for a dial.
/// For containerd 2.1.4, see
/// <https://github.com/containerd/containerd/blob/v2.1.4/core/remotes/docker/registry.go#L254>
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);

/// The delay before the next address is tried: the Connection Attempt Delay of RFC 8305.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Maximum number of addresses tried per name.
const ADDRESSES_MAX: usize = 4;

/// A failure to open a connection. [`DialError::is_refused_by_agent`] separates the agent's
/// refusals from network errors.
#[derive(Debug, Clone, thiserror::Error)]
pub enum DialError {
    /// The name does not resolve. May be retried.
    #[error("{host} does not resolve")]
    Resolve {
        /// The name.
        host: String,
        /// The resolver's error.
        #[source]
        source: Arc<io::Error>,
    },
    /// The name may be a Kubernetes Service, but neither the cluster's DNS nor the node's resolves
    /// it. May be retried.
    #[error("{host} does not resolve")]
    ServiceUnresolved {
        /// The name.
        host: String,
        /// Why the cluster's DNS gave no address.
        #[source]
        reason: ServiceError,
    },
    /// The name has no address. May be retried.
    #[error("{host} has no address")]
    NoAddress {
        /// The name.
        host: String,
    },
    /// The filter rejected the name, or all of its addresses. Never retried.
    #[error("{host} is {reason}, which the agent refuses to connect to")]
    AddressForbidden {
        /// The requested name.
        host: String,
        /// Why the name, or its last address, was rejected.
        reason: RefusedAddress,
    },
    /// No address accepted the connection. May be retried.
    #[error("{host} cannot be reached")]
    Connect {
        /// The name.
        host: String,
        /// The last attempt's error.
        #[source]
        source: Arc<io::Error>,
    },
    /// No trusted CA signed the host's certificate. Either the configuration lacks the CA, or the
    /// connection is being intercepted.
    #[error(
        "{host} shows a certificate of no trusted CA; name the CA's file in \
         registries.\"{}\".ca_file. If the container runtime trusts that CA, run `darter node \
         configure` again, or on Kubernetes restart the agent's pod. A pod sees the node's system \
         CAs only with the Helm value nodeCAs",
        config_key(host, *port)
    )]
    Untrusted {
        /// The name.
        host: String,
        /// The port.
        port: u16,
        /// The handshake error.
        #[source]
        source: Arc<io::Error>,
    },
    /// The host refused the client certificate, or the lack of one.
    #[error(
        "{host} {reason}; the agent presents the certificate in registries.\"{}\".client, and only \
         for clients on its own node",
        config_key(host, *port)
    )]
    ClientCertificate {
        /// The name.
        host: String,
        /// The port.
        port: u16,
        /// The host's TLS alert in words, such as "says that the client certificate has expired".
        reason: &'static str,
    },
    /// The host answered the TLS handshake with another protocol, usually HTTP. The operator must
    /// fix the configuration.
    #[error(
        "{host} speaks HTTP, not HTTPS: set insecure_http in registries.\"{}\"",
        config_key(host, *port)
    )]
    ServerLacksTls {
        /// The name.
        host: String,
        /// The port.
        port: u16,
    },
    /// The outbound proxy that the agent's environment variables name did not connect to the host.
    #[error(
        "cannot reach {host} through the proxy {proxy}, which is set in the agent's environment"
    )]
    Proxy {
        /// The name.
        host: String,
        /// The proxy's address.
        proxy: String,
        /// The proxy's error.
        #[source]
        reason: TunnelError,
    },
    /// The TLS handshake failed, for example because the certificate is another host's or has
    /// expired.
    #[error("no trusted TLS connection to {host}")]
    Tls {
        /// The name.
        host: String,
        /// The handshake error.
        #[source]
        source: Arc<io::Error>,
    },
}

impl DialError {
    /// Returns whether the agent itself refused to connect.
    pub fn is_refused_by_agent(&self) -> bool {
        matches!(self, Self::AddressForbidden { .. })
    }

    /// Returns whether the server has shown a certificate that has expired.
    #[must_use]
    pub fn is_certificate_expired(&self) -> bool {
        let Self::Tls { source, .. } = self else {
            return false;
        };
        matches!(
            source.get_ref().and_then(|error| error.downcast_ref()),
            Some(rustls::Error::InvalidCertificate(
                rustls::CertificateError::ExpiredContext { .. }
            ))
        )
    }

    /// Returns the cause in words for a client, which name none of the agent's settings. Where
    /// possible, they resemble what docker and containerd print for the same error.
    #[must_use]
    pub fn cause_for_client(&self) -> String {
        match self {
            Self::Resolve { .. }
            | Self::NoAddress { .. }
            | Self::ServiceUnresolved {
                reason: ServiceError::NoClusterDns,
                ..
            } => "no such host".to_owned(),
            Self::ServiceUnresolved { reason, .. } => format!("no such host: {reason}"),
            Self::AddressForbidden { .. } => "the agent does not connect there".to_owned(),
            Self::Connect { source, .. } => source.kind().to_string(),
            Self::Untrusted { .. } => "certificate signed by unknown authority".to_owned(),
            Self::ClientCertificate { .. } => "no accepted client certificate".to_owned(),
            Self::ServerLacksTls { .. } => "HTTP response to a TLS handshake".to_owned(),
            Self::Proxy { .. } => "the agent's proxy did not connect".to_owned(),
            Self::Tls { source, .. } => format!("TLS: {source}"),
        }
    }

    /// Returns whether the host is down or unreachable. A host with an untrusted certificate did
    /// respond, so it is neither.
    pub fn is_down(&self) -> bool {
        matches!(
            self,
            Self::Resolve { .. }
                | Self::ServiceUnresolved { .. }
                | Self::NoAddress { .. }
                | Self::Connect { .. }
                | Self::Proxy { .. }
        )
    }
}

/// Returns the name under which the configuration's section `registries` lists a registry.
fn config_key(host: &str, port: u16) -> String {
    if port == 443 {
        host.to_owned()
    } else {
        authority(host, port)
    }
}

/// Formats `host:port`, with brackets around an IPv6 address.
pub(crate) fn authority(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

/// Returns the canonical spelling of a host: lower case, and without brackets or a final dot. An IP
/// address is written as the standard library prints it.
pub fn canonical_host(host: &str) -> String {
    let host = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'))
        .unwrap_or(host);
    let host = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    host.parse::<IpAddr>()
        .map(|address| address.to_string())
        .unwrap_or(host)
}

/// Returns three things about a URL: whether it uses HTTPS, its canonical host, and its port. A
/// missing host is returned as empty.
fn split_url(url: &Uri) -> (bool, String, u16) {
    let https = url.scheme_str() == Some("https");
    let port = url.port_u16().unwrap_or(if https { 443 } else { 80 });
    (https, canonical_host(url.host().unwrap_or_default()), port)
}

/// Opens connections to allowed addresses.
#[derive(Debug)]
pub struct Dialer {
    own_listen_addresses: Vec<SocketAddr>,
    configured_hosts: Vec<HostPattern>,
    resolver: Resolver,
}

impl Dialer {
    /// Creates a dialler. It refuses to connect to `own_listen_addresses`, on which this agent
    /// listens. The `configured_hosts` are allowed to have loopback or link-local addresses, unless
    /// those addresses come from the Kubernetes cluster's DNS. The addresses of a cloud's metadata
    /// service are refused for every host.
    pub fn new(
        own_listen_addresses: &[SocketAddr],
        configured_hosts: impl IntoIterator<Item = HostPattern>,
    ) -> Self {
        Self {
            own_listen_addresses: own_listen_addresses.into(),
            configured_hosts: configured_hosts.into_iter().collect(),
            resolver: Resolver::default(),
        }
    }

    /// Has the dialler resolve Kubernetes Services with the DNS servers that a pod's resolv.conf
    /// names. Blocks briefly to read that file.
    #[must_use]
    pub fn with_cluster_dns(mut self, resolv_conf: Option<&Path>) -> Self {
        self.resolver = resolv_conf
            .map(Resolver::with_cluster_dns)
            .unwrap_or_default();
        self
    }

    /// Connects to a name or address, with TCP_NODELAY set. The first address to accept wins.
    ///
    /// # Errors
    /// See [`DialError`]. This function never returns the variants for TLS or for a proxy.
    pub async fn dial(&self, host: &str, port: u16) -> Result<TcpStream, DialError> {
        let host = canonical_host(host);
        self.dial_allowed_address(&host, port, self.is_configured(&host, port))
            .await
    }

    /// Like [`Self::dial`], for the tunnel of a client on this machine. That client may also reach
    /// the machine under its own name, which Debian maps to a loopback address.
    async fn dial_for_tunnel(&self, host: &str, port: u16) -> Result<TcpStream, DialError> {
        let host = canonical_host(host);
        match self.dial(&host, port).await {
            Err(DialError::AddressForbidden {
                reason: filter::RefusedAddress::Loopback,
                ..
            }) if resolver::is_machine_in_hosts_file(&host).await => {
                let may_be_local = true;
                self.dial_allowed_address(&host, port, may_be_local).await
            }
            dialled => dialled,
        }
    }

    /// Resolves a canonical host, and connects to an address that the filter allows. `may_be_local`
    /// allows loopback and link-local addresses, except those from the Kubernetes cluster's DNS.
    async fn dial_allowed_address(
        &self,
        host: &str,
        port: u16,
        may_be_local: bool,
    ) -> Result<TcpStream, DialError> {
        let resolved = self.resolver.resolve(host, port).await?;
        // Whoever owns a Kubernetes Service can point it at any address, including the node's
        // loopback.
        let may_be_local = may_be_local && !resolved.is_from_cluster_dns;
        let addresses = self.allowed_addresses(host, may_be_local, resolved.addresses)?;
        let connected = race(addresses, connect).await;
        connected.map_err(|source| DialError::Connect {
            host: host.to_owned(),
            source: Arc::new(source),
        })
    }

    /// Checks a canonical host that a proxy will resolve. An IP address gets the full check, but a
    /// name is judged by its text alone.
    fn check_host_without_resolving(&self, host: &str, port: u16) -> Result<(), DialError> {
        match host.parse() {
            Ok(address) => {
                let may_be_local = self.is_configured(host, port);
                self.allowed_addresses(host, may_be_local, vec![SocketAddr::new(address, port)])
                    .map(|_| ())
            }
            Err(_) => filter::check_name(host).map_err(|reason| DialError::AddressForbidden {
                host: host.to_owned(),
                reason,
            }),
        }
    }

    /// Returns whether the host is in the configuration, and so is allowed to have a loopback or
    /// link-local address.
    fn is_configured(&self, host: &str, port: u16) -> bool {
        self.configured_hosts
            .iter()
            .any(|pattern| pattern.matches(host, port))
    }

    /// Returns the allowed `addresses` in the order to try them. `may_be_local` allows loopback and
    /// link-local addresses.
    fn allowed_addresses(
        &self,
        host: &str,
        may_be_local: bool,
        addresses: Vec<SocketAddr>,
    ) -> Result<Vec<SocketAddr>, DialError> {
        let mut last_refusal = None;
        let mut allowed = Vec::with_capacity(addresses.len());
        for address in addresses {
            match filter::check_address(address, may_be_local, &self.own_listen_addresses) {
                Ok(()) => allowed.push(address),
                Err(reason) => last_refusal = Some(reason),
            }
        }
        match last_refusal {
            _ if !allowed.is_empty() => Ok(interleave_families(allowed)),
            Some(reason) => Err(DialError::AddressForbidden {
                host: host.to_owned(),
                reason,
            }),
            None => Err(DialError::NoAddress {
                host: host.to_owned(),
            }),
        }
    }
}

/// Fails a step of a connection after [`ATTEMPT_TIMEOUT`].
async fn with_attempt_timeout<T>(step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(ATTEMPT_TIMEOUT, step).await?
}

/// Returns up to [`ADDRESSES_MAX`] addresses, alternating between IPv4 and IPv6 (RFC 8305, section
/// 4). Each family stays in the resolver's order.
fn interleave_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let first_is_v4 = addresses.first().is_some_and(SocketAddr::is_ipv4);
    let (first_family, other_family): (Vec<_>, Vec<_>) = addresses
        .into_iter()
        .partition(|address| address.is_ipv4() == first_is_v4);
    let mut first_family = first_family.into_iter();
    let mut other_family = other_family.into_iter();
    let pairs = std::iter::from_fn(|| {
        Some([first_family.next(), other_family.next()]).filter(|pair| *pair != [None, None])
    });
    pairs.flatten().flatten().take(ADDRESSES_MAX).collect()
}

/// Races connection attempts and returns the first to succeed, cancelling the rest. Each starts
/// [`ATTEMPT_DELAY`] after the previous one, or as soon as one fails, and times out after
/// [`ATTEMPT_TIMEOUT`].
async fn race<C, F>(addresses: Vec<SocketAddr>, connect: impl Fn(SocketAddr) -> F) -> io::Result<C>
where
    C: Send + 'static,
    F: Future<Output = io::Result<C>> + Send + 'static,
{
    let mut attempts = JoinSet::new();
    let mut last_error = io::Error::from(io::ErrorKind::TimedOut);
    let mut untried = addresses.into_iter().peekable();
    loop {
        if let Some(address) = untried.next() {
            attempts.spawn(with_attempt_timeout(connect(address)));
        }
        let next_attempt_delay = if untried.peek().is_some() {
            ATTEMPT_DELAY
        } else {
            Duration::MAX
        };
        match timeout(next_attempt_delay, attempts.join_next()).await {
            Ok(Some(Ok(Ok(connection)))) => return Ok(connection),
            Ok(Some(Ok(Err(error)))) => last_error = error,
            Ok(Some(Err(panic))) => last_error = io::Error::other(panic),
            Ok(None) => return Err(last_error),
            // The delay is over, so the next attempt starts.
            Err(_) => {}
        }
    }
}

async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    fn dialer(own_listen_addresses: &[SocketAddr], configured_hosts: &[&str]) -> Dialer {
        Dialer::new(
            own_listen_addresses,
            configured_hosts.iter().map(|host| host.parse().unwrap()),
        )
    }

    // Security rule S2: the filter checks each resolved address, however the host was spelled.
    #[tokio::test]
    async fn loopback_is_refused_unless_configured() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        for host in [
            "127.0.0.1",
            "localhost",
            "LOCALHOST.",
            "::ffff:127.0.0.1",
            "[::ffff:7f00:1]",
            "0x7f.1",
            "0.0.0.0",
        ] {
            let error = dialer(&[], &["registry.example.org"])
                .dial(host, port)
                .await
                .unwrap_err();
            assert!(error.is_refused_by_agent(), "{host}: {error}");
        }
        let stream = dialer(&[], &["127.0.0.1"])
            .dial("127.0.0.1", port)
            .await
            .unwrap();
        assert!(stream.nodelay().unwrap());
        assert!(
            dialer(&[], &[&format!("127.0.0.1:{port}")])
                .dial("127.0.0.1", port)
                .await
                .is_ok()
        );
        // A host that is configured with a port is allowed only at that port.
        assert!(
            dialer(&[], &["127.0.0.1:1"])
                .dial("127.0.0.1", port)
                .await
                .unwrap_err()
                .is_refused_by_agent()
        );
    }

    // Security rule S2: a name is judged by its addresses, of which some may be allowed and others
    // refused.
    #[test]
    fn each_resolved_address_is_checked() {
        let dialer = dialer(&[], &["configured.example.org"]);
        let allowed = |host: &str, addresses: &[&str]| {
            let addresses = addresses
                .iter()
                .map(|ip| SocketAddr::new(ip.parse().unwrap(), 80))
                .collect();
            dialer.allowed_addresses(host, dialer.is_configured(host, 80), addresses)
        };
        // These addresses are refused even for a configured host.
        for address in [
            "169.254.169.254",
            "169.254.170.2",
            "fd00:ec2::254",
            "::ffff:169.254.169.254",
            "64:ff9b::a9fe:a9fe",
            "100.100.100.200",
            "0.0.0.0",
            "255.255.255.255",
        ] {
            for host in [
                "metadata.google.internal",
                "evil.example.org",
                "configured.example.org",
            ] {
                assert!(
                    allowed(host, &[address]).unwrap_err().is_refused_by_agent(),
                    "{host} at {address}"
                );
                let remaining = allowed(host, &[address, "192.0.2.1", address]).unwrap();
                assert_eq!(
                    remaining,
                    ["192.0.2.1:80".parse().unwrap()],
                    "{host} at {address} too"
                );
            }
        }
        for address in ["127.0.0.1", "::1", "169.254.1.1", "fe80::1"] {
            assert!(
                allowed("evil.example.org", &[address])
                    .unwrap_err()
                    .is_refused_by_agent(),
                "{address}"
            );
            assert_eq!(
                allowed("configured.example.org", &[address]).unwrap().len(),
                1,
                "{address}"
            );
        }
        assert!(matches!(
            allowed("evil.example.org", &[]),
            Err(DialError::NoAddress { .. })
        ));
    }

    #[test]
    fn address_families_alternate() {
        let addresses = |list: &[&str]| {
            list.iter()
                .map(|address| address.parse().unwrap())
                .collect::<Vec<SocketAddr>>()
        };
        let [a, b, c, d] = [
            "[2001:db8::1]:1",
            "[2001:db8::2]:1",
            "[2001:db8::3]:1",
            "[2001:db8::4]:1",
        ];
        let [x, y] = ["192.0.2.1:1", "192.0.2.2:1"];
        assert_eq!(
            interleave_families(addresses(&[a, b, c, d, x])),
            addresses(&[a, x, b, c])
        );
        assert_eq!(
            interleave_families(addresses(&[x, y, a])),
            addresses(&[x, a, y])
        );
        assert_eq!(interleave_families(addresses(&[x])), addresses(&[x]));
    }

    #[tokio::test(start_paused = true)]
    async fn an_unresponsive_address_costs_one_attempt_delay() {
        let addresses = |count: u16| {
            (1..=count)
                .map(|port| SocketAddr::from(([192, 0, 2, 1], port)))
                .collect::<Vec<_>>()
        };
        // The port selects the behaviour: 3 accepts, 7 refuses, and the others are silent.
        let connect = |address: SocketAddr| async move {
            match address.port() {
                3 => Ok(address.port()),
                7 => Err(io::ErrorKind::ConnectionRefused.into()),
                _ => std::future::pending().await,
            }
        };
        let begin = tokio::time::Instant::now();
        assert_eq!(race(addresses(4), connect).await.unwrap(), 3);
        assert_eq!(begin.elapsed(), 2 * ATTEMPT_DELAY);
        // A refusal starts the next attempt at once.
        let begin = tokio::time::Instant::now();
        let refused_first = vec![
            SocketAddr::from(([192, 0, 2, 1], 7)),
            SocketAddr::from(([192, 0, 2, 1], 3)),
        ];
        assert_eq!(race(refused_first, connect).await.unwrap(), 3);
        assert_eq!(begin.elapsed(), Duration::ZERO);
        let begin = tokio::time::Instant::now();
        assert_eq!(
            race(addresses(2), connect).await.unwrap_err().kind(),
            io::ErrorKind::TimedOut
        );
        assert_eq!(begin.elapsed(), ATTEMPT_TIMEOUT + ATTEMPT_DELAY);
    }

    #[tokio::test]
    async fn own_listeners_are_refused_even_if_configured() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let own_address = listener.local_addr().unwrap();
        let error = dialer(&[own_address], &["127.0.0.1"])
            .dial("127.0.0.1", own_address.port())
            .await
            .unwrap_err();
        assert!(
            matches!(
                error,
                DialError::AddressForbidden {
                    reason: RefusedAddress::ThisAgent,
                    ..
                }
            ),
            "{error}"
        );
    }

    #[tokio::test]
    async fn a_closed_port_counts_as_down_and_not_as_refused_by_the_agent() {
        // A bound socket that is not listening refuses connections and reserves the port.
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let port = socket.local_addr().unwrap().port();
        let error = dialer(&[], &["127.0.0.1"])
            .dial("127.0.0.1", port)
            .await
            .unwrap_err();
        assert!(error.is_down() && !error.is_refused_by_agent(), "{error}");
    }
}
