//! Connects to an upstream, directly or through the proxy that the environment names, for example
//! in `http_proxy` or `https_proxy` (see the module `proxies`).
//!
//! Connections to cluster members never use this module.

use darter_common::server::Server;
use http::{HeaderValue, Uri};

use super::filter::RefusedAddress;
use super::link::UpstreamStream;
use super::proxies::Proxies;
use super::tls::{PrivateCa, RegistryTls, server_name};
use super::tunnel::{self, TunnelError};
use super::{DialError, Dialer, authority, split_url};
use crate::certificate::ClientCertificates;

/// The dialler, proxies and TLS settings for connections to upstreams. An agent has one instance.
pub struct Egress {
    pub(crate) dialer: Dialer,
    pub(crate) proxies: Proxies,
    pub(crate) tls: RegistryTls,
    pub(crate) certificates: ClientCertificates,
}

impl Egress {
    /// Returns the `Proxy-Authorization` with which the agent reaches `server`.
    pub fn proxy_authorization(&self, server: &Server) -> Option<HeaderValue> {
        let proxy = self
            .proxies
            .select(server.is_https(), server.host(), server.port())?;
        proxy.basic_auth().cloned()
    }

    /// Connects to the host of `url`. For HTTPS, it verifies the host's certificate, and also
    /// trusts `extra_ca` unless the configuration gives the host a CA of its own. `extra_ca` is the
    /// CA of the registry that has named this host, for example in a redirect. With
    /// `presents_certificate`, the agent presents the client certificate that is configured for the
    /// host.
    pub async fn connect(
        &self,
        url: &Uri,
        extra_ca: Option<PrivateCa>,
        presents_certificate: bool,
    ) -> Result<UpstreamStream, DialError> {
        let (is_https, host, port) = split_url(url);
        let is_raw = is_https;
        if !is_https {
            return self.connect_without_server_tls(&host, port, is_raw).await;
        }
        let link = self.connect_without_server_tls(&host, port, is_raw).await?;
        let name = server_name(&host)?;
        let server = Server::from_url(url).ok().filter(|_| presents_certificate);
        // The certificate is looked up only now, because it may have been reloaded since the
        // caller's request began.
        let certificate = server.and_then(|server| self.certificates.for_server(&server));
        let certified_key = certificate.map(|certificate| certificate.certified_key.clone());
        self.tls
            .start_tls(link, name, port, extra_ca, certified_key)
            .await
    }

    /// Opens the connection for a client's blind tunnel, which usually carries TLS.
    pub async fn connect_tunnel(&self, host: &str, port: u16) -> Result<UpstreamStream, DialError> {
        let is_raw = true;
        if self.proxies.select(is_raw, host, port).is_some() {
            return self.connect_without_server_tls(host, port, is_raw).await;
        }
        let stream = self.dialer.dial_for_tunnel(host, port).await?;
        Ok(UpstreamStream::Plain(stream))
    }

    /// Opens a connection to `host`, and starts no TLS with that host. Without `is_raw`, the
    /// connection is for plain HTTP requests, and `http_proxy` applies. With `is_raw`, it may carry
    /// any bytes. Those are usually TLS, so `https_proxy` applies, and a connection through that
    /// proxy is a `CONNECT` tunnel.
    pub async fn connect_without_server_tls(
        &self,
        host: &str,
        port: u16,
        is_raw: bool,
    ) -> Result<UpstreamStream, DialError> {
        let uses_https_proxy = is_raw;
        let Some(proxy) = self.proxies.select(uses_https_proxy, host, port) else {
            return Ok(UpstreamStream::Plain(self.dialer.dial(host, port).await?));
        };
        // Clients must not reach forbidden addresses, such as loopback. The proxy resolves a name,
        // so the agent can check only the name itself, and not the addresses behind it.
        self.dialer.check_host_without_resolving(host, port)?;
        let (proxy_has_tls, proxy_host, proxy_port) = split_url(proxy.uri());
        let proxy_error = |reason| DialError::Proxy {
            host: host.to_owned(),
            proxy: authority(&proxy_host, proxy_port),
            reason,
        };
        let connecting = async {
            // The operator has chosen the proxy, so the address filter lets it be on this machine.
            let may_be_local = true;
            let stream = self
                .dialer
                .dial_allowed_address(&proxy_host, proxy_port, may_be_local);
            let link = UpstreamStream::Plain(stream.await?);
            if !proxy_has_tls {
                return Ok(link);
            }
            let name = server_name(&proxy_host)?;
            let extra_ca = None;
            let client_certificate = None;
            self.tls
                .start_tls(link, name, proxy_port, extra_ca, client_certificate)
                .await
        };
        let mut link = connecting.await.map_err(|error| match error {
            DialError::AddressForbidden {
                reason: RefusedAddress::ThisAgent,
                ..
            } => proxy_error(TunnelError::ThisAgent),
            error => proxy_error(TunnelError::Unreachable(Box::new(error))),
        })?;
        if !is_raw {
            // This variant tells the caller to send absolute URLs, as a proxy needs them.
            return Ok(UpstreamStream::Proxy(Box::new(link)));
        }
        tunnel::request_tunnel(&mut link, &authority(host, port), proxy.basic_auth())
            .await
            .map_err(proxy_error)?;
        Ok(link)
    }
}
