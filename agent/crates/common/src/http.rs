//! Types for any HTTP connection, and a client that sends one request on a connection of its own.

use std::error::Error;
use std::sync::Arc;

use http::{Request, Response};
use hyper::body::{Body, Incoming};
use hyper::client::conn::http1::handshake;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::task::AbortOnDropHandle;

/// Any error that ends a body or a connection.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// A byte stream in both directions, with or without TLS.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// Sends a request on `stream`, and returns the response as soon as its head arrives. Dropping the
/// response's `extensions` closes the connection. A caller that splits the response must therefore
/// keep its `Parts` while it reads the body.
///
/// # Errors
/// If the server does not speak HTTP, or the connection breaks before the response begins.
pub async fn send<S, B>(stream: S, request: Request<B>) -> hyper::Result<Response<Incoming>>
where
    S: Io + 'static,
    B: Body<Data: Send, Error: Into<BoxError>> + Send + 'static,
{
    let (mut sender, connection) = handshake(TokioIo::new(stream)).await?;
    let connection_task = AbortOnDropHandle::new(tokio::spawn(async move {
        // A connection error also reaches the caller, through the response or its body.
        let _ = connection.with_upgrades().await;
    }));
    let mut response = sender.send_request(request).await?;
    response.extensions_mut().insert(Arc::new(connection_task));
    Ok(response)
}
