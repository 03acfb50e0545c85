//! Connects to a registry, directly or through the proxy from the environment.
//!
//! Connections to cluster members never use this module.

use darter_common::server::Server;
use http::{HeaderValue, Uri};
use hyper_util::client::proxy::matcher::Intercept;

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
    pub fn credentials(&self, server: &Server) -> Option<HeaderValue> {
        let proxy = self.proxies.select(false, server.host(), server.port())?;
        proxy.basic_auth().cloned()
    }

    /// Connects to the host of `url`. For HTTPS, it verifies the host's certificate.
    pub async fn connect(
        &self,
        url: &Uri,
        recv_buffer_bytes: Option<u32>,
        extra_ca: Option<PrivateCa>,
        shows_certificate: bool,
    ) -> Result<UpstreamStream, DialError> {
        let (https, host, port) = split_url(url);
        if https {
            let name = server_name(&host)?;
            let link = self.open(&host, port, recv_buffer_bytes).await?;
            let server = Server::of(url).ok().filter(|_| shows_certificate);
            let client = server.and_then(|it| Some(self.certificates.of(&it)?.key.clone()));
            return self.tls.secure(link, name, port, extra_ca, client).await;
        }
        let Some(proxy) = self.proxies.select(false, &host, port) else {
            return Ok(UpstreamStream::Plain(
                self.dialer.dial(&host, port, recv_buffer_bytes).await?,
            ));
        };
        self.dialer.check_unresolved(&host, port)?;
        Ok(UpstreamStream::Proxy(Box::new(
            self.connect_to_proxy(&proxy, &host, recv_buffer_bytes)
                .await?,
        )))
    }

    /// Opens a raw connection. It uses the HTTPS proxy, because such connections mostly carry TLS.
    pub async fn open(
        &self,
        host: &str,
        port: u16,
        recv_buffer_bytes: Option<u32>,
    ) -> Result<UpstreamStream, DialError> {
        let Some(proxy) = self.proxies.select(true, host, port) else {
            return Ok(UpstreamStream::Plain(
                self.dialer.dial(host, port, recv_buffer_bytes).await?,
            ));
        };
        self.dialer.check_unresolved(host, port)?;
        let mut link = self
            .connect_to_proxy(&proxy, host, recv_buffer_bytes)
            .await?;
        let result =
            tunnel::request_tunnel(&mut link, &authority(host, port), proxy.basic_auth()).await;
        result.map_err(|reason| proxy_error(&proxy, host, reason))?;
        Ok(link)
    }

    async fn connect_to_proxy(
        &self,
        proxy: &Intercept,
        host: &str,
        recv_buffer_bytes: Option<u32>,
    ) -> Result<UpstreamStream, DialError> {
        let (https, name, port) = split_url(proxy.uri());
        let connecting = async {
            let link = UpstreamStream::Plain(
                self.dialer
                    .dial_checked(&name, port, recv_buffer_bytes, true)
                    .await?,
            );
            if https {
                self.tls
                    .secure(link, server_name(&name)?, port, None, None)
                    .await
            } else {
                Ok(link)
            }
        };
        connecting.await.map_err(|error| match error {
            DialError::Refused {
                reason: RefusedAddress::Own,
                ..
            } => proxy_error(proxy, host, TunnelError::Own),
            error => proxy_error(proxy, host, TunnelError::Unreachable(Box::new(error))),
        })
    }
}

fn proxy_error(proxy: &Intercept, host: &str, reason: TunnelError) -> DialError {
    let (_, name, port) = split_url(proxy.uri());
    DialError::Proxy {
        host: host.to_owned(),
        proxy: authority(&name, port),
        reason,
    }
}
