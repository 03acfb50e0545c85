//! Connects to a registry, directly or through the proxy from the environment.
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

/// The dialler, proxies and TLS settings for registry connections. An agent has one instance.
pub struct Egress {
    pub(crate) dialer: Dialer,
    pub(crate) proxies: Proxies,
    pub(crate) tls: RegistryTls,
    pub(crate) certificates: ClientCertificates,
}

impl Egress {
    /// Returns the `Proxy-Authorization` for plain HTTP requests to `server`.
    pub fn proxy_authorization(&self, server: &Server) -> Option<HeaderValue> {
        let proxy = self.proxies.select(false, server.host(), server.port())?;
        proxy.basic_auth().cloned()
    }

    /// Connects to the host of `url`. For HTTPS, it verifies the host's certificate, and trusts
    /// `extra_ca` if the host has no private CA of its own. `extra_ca` is the CA of the registry
    /// that has led to this host. With `shows_certificate`, it presents the client certificate that
    /// is configured for the host.
    pub async fn connect(
        &self,
        url: &Uri,
        extra_ca: Option<PrivateCa>,
        shows_certificate: bool,
    ) -> Result<UpstreamStream, DialError> {
        let (https, host, port) = split_url(url);
        if !https {
            return self.connect_without_server_tls(&host, port, false).await;
        }
        let name = server_name(&host)?;
        let link = self.connect_without_server_tls(&host, port, true).await?;
        let server = Server::from_url(url).ok().filter(|_| shows_certificate);
        // The certificate is looked up by the server, and not by the request's certificate ID. A
        // request that began before a reload still has the ID of the previous certificate.
        let certificate = server.and_then(|server| self.certificates.for_server(&server));
        let key = certificate.map(|certificate| certificate.key.clone());
        self.tls.start_tls(link, name, port, extra_ca, key).await
    }

    /// Opens a connection for plain HTTP or, with `is_raw`, for any bytes. If `HTTPS_PROXY` applies
    /// to the host, a raw connection is a `CONNECT` tunnel through that proxy, because such a
    /// connection mostly carries TLS.
    pub async fn connect_without_server_tls(
        &self,
        host: &str,
        port: u16,
        is_raw: bool,
    ) -> Result<UpstreamStream, DialError> {
        let Some(proxy) = self.proxies.select(is_raw, host, port) else {
            return Ok(UpstreamStream::Plain(self.dialer.dial(host, port).await?));
        };
        self.dialer.check_host_without_resolving(host, port)?;
        let (proxy_has_tls, proxy_host, proxy_port) = split_url(proxy.uri());
        let failed = |reason| DialError::Proxy {
            host: host.to_owned(),
            proxy: authority(&proxy_host, proxy_port),
            reason,
        };
        let connecting = async {
            // The operator has chosen the proxy, so it may be on this machine.
            let stream = self.dialer.dial_checked(&proxy_host, proxy_port, true);
            let link = UpstreamStream::Plain(stream.await?);
            if !proxy_has_tls {
                return Ok(link);
            }
            let name = server_name(&proxy_host)?;
            self.tls.start_tls(link, name, proxy_port, None, None).await
        };
        let mut link = connecting.await.map_err(|error| match error {
            DialError::AddressForbidden {
                reason: RefusedAddress::ThisAgent,
                ..
            } => failed(TunnelError::ThisAgent),
            error => failed(TunnelError::Unreachable(Box::new(error))),
        })?;
        if !is_raw {
            return Ok(UpstreamStream::Proxy(Box::new(link)));
        }
        tunnel::request_tunnel(&mut link, &authority(host, port), proxy.basic_auth())
            .await
            .map_err(failed)?;
        Ok(link)
    }
}
