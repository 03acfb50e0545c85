//! Opens a connection for one HTTP/1.1 request: directly or through a proxy, with or without TLS.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use darter_common::http::{Io, send};
use http::header::HOST;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::RegistryClient;

/// The timeout for connecting, including the tunnel and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Connects to the registry at `authority`, directly or through the client's proxy. With a proxy
/// and TLS, the result is a `CONNECT` tunnel to the registry. With a proxy but without TLS, it is a
/// plain connection to the proxy.
pub(super) async fn open(client: &RegistryClient, authority: &str) -> anyhow::Result<Box<dyn Io>> {
    let connecting = async {
        let stream: Box<dyn Io> = match (client.proxy, &client.tls) {
            (None, _) => Box::new(connect_tcp(authority).await?),
            (Some(proxy), None) => Box::new(connect_tcp(&proxy.to_string()).await?),
            (Some(proxy), Some(_)) => Box::new(open_tunnel(proxy, authority).await?),
        };
        let Some(tls) = &client.tls else {
            return Ok(stream);
        };
        let name = ServerName::try_from(client.host.clone())
            .map_err(|_| anyhow!("{authority} is not a server name"))?;
        let handshake = TlsConnector::from(Arc::clone(tls))
            .connect(name, stream)
            .await;
        let tls_stream: Box<dyn Io> = Box::new(
            handshake.with_context(|| format!("the TLS handshake with {authority} failed"))?,
        );
        anyhow::Ok(tls_stream)
    };
    timeout(CONNECT_TIMEOUT, connecting)
        .await
        .unwrap_or_else(|_| bail!("no connection to {authority} within {CONNECT_TIMEOUT:?}"))
}

/// Sends a request to a proxy, without a tunnel. The proxy must accept an absolute URL even for
/// https, which an agent's proxy port does. This has no timeout, so the caller must apply one.
pub(crate) async fn send_to_proxy(
    proxy: &str,
    mut request: Request<Empty<Bytes>>,
) -> anyhow::Result<Response<Incoming>> {
    let host = request
        .uri()
        .authority()
        .map_or("", |authority| authority.as_str());
    let host = HeaderValue::from_str(host).context("cannot build the request")?;
    request.headers_mut().insert(HOST, host);
    send(connect_tcp(proxy).await?, request)
        .await
        .with_context(|| format!("the HTTP request to {proxy} failed"))
}

async fn connect_tcp(authority: &str) -> anyhow::Result<TcpStream> {
    let connected = async {
        let stream = TcpStream::connect(authority).await?;
        stream.set_nodelay(true)?;
        std::io::Result::Ok(stream)
    };
    connected
        .await
        .with_context(|| format!("cannot connect to {authority}"))
}

/// Opens a tunnel to the registry through the proxy.
async fn open_tunnel(proxy: SocketAddr, authority: &str) -> anyhow::Result<TokioIo<Upgraded>> {
    let request = Request::builder()
        .method(Method::CONNECT)
        .uri(authority)
        .header(HOST, authority)
        .body(Empty::<Bytes>::new());
    let request = request.map_err(|_| anyhow!("{authority} is not a server name"))?;
    let proxy = proxy.to_string();
    let failure_context = || format!("the HTTP request to {proxy} failed");
    let mut response = send(connect_tcp(&proxy).await?, request)
        .await
        .with_context(failure_context)?;
    if response.status() != StatusCode::OK {
        bail!(
            "the proxy answered CONNECT {authority} with {}",
            response.status()
        );
    }
    hyper::upgrade::on(&mut response)
        .await
        .map(TokioIo::new)
        .with_context(failure_context)
}
