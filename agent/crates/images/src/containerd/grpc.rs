//! A gRPC client for containerd's socket. Dropping a call cancels it in containerd.

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf as _, Bytes};
use futures_util::{Stream, StreamExt as _};
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderMap, Request, Response};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full, Limited, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use percent_encoding::percent_decode;
use prost::Message;
use tokio::net::UnixStream;
use tokio_util::task::AbortOnDropHandle;

/// Maximum size of a response. It equals containerd's default limit, and fits a list of about
/// 50,000 images.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// A gRPC message begins with one byte that says whether it is compressed, and four bytes with its
/// length.
const PREFIX_BYTES: usize = 5;

type RequestBody = UnsyncBoxBody<Bytes, Infallible>;

/// A connection, and the containerd namespace and lease that its calls apply to. A containerd lease
/// keeps containerd's garbage collection from deleting what the calls create.
#[derive(Clone)]
pub(super) struct Channel {
    sender: SendRequest<RequestBody>,
    _connection: Arc<AbortOnDropHandle<hyper::Result<()>>>,
    pub(super) namespace: String,
    pub(super) containerd_lease_id: Option<String>,
}

impl Channel {
    pub(super) async fn connect(socket: &Path, namespace: &str) -> io::Result<Self> {
        let stream = TokioIo::new(UnixStream::connect(socket).await?);
        let (sender, connection) = handshake(TokioExecutor::new(), stream)
            .await
            .map_err(io::Error::other)?;
        Ok(Self {
            sender,
            _connection: Arc::new(AbortOnDropHandle::new(tokio::spawn(connection))),
            namespace: namespace.to_owned(),
            containerd_lease_id: None,
        })
    }

    /// Calls a method with one request, and merges its responses into one message. The gRPC
    /// statuses `NOT_FOUND`, `ALREADY_EXISTS` and `UNIMPLEMENTED` become errors of the kinds
    /// `NotFound`, `AlreadyExists` and `Unsupported`.
    pub(super) async fn call<T: Message + Default>(
        &self,
        method: &str,
        request: impl Message,
    ) -> io::Result<T> {
        let body = Full::new(encode(&request)).boxed_unsync();
        let (head, body) = self.send(method, body).await?.into_parts();
        let body = Limited::new(body, RESPONSE_BYTES_MAX)
            .collect()
            .await
            .map_err(io::Error::other)?;
        // A response without a message has its status in the headers.
        check_status(body.trailers().unwrap_or(&head.headers))?;
        decode(body.to_bytes())
    }

    /// Calls a method with a stream of requests, and discards its responses.
    pub(super) async fn call_with_request_stream(
        &self,
        method: &str,
        requests: impl Stream<Item: Message> + Send + 'static,
    ) -> io::Result<()> {
        let frames = requests.map(|request| Ok(Frame::data(encode(&request))));
        let body = StreamBody::new(frames).boxed_unsync();
        let (head, mut body) = self.send(method, body).await?.into_parts();
        while let Some(frame) = body.frame().await {
            if let Some(trailers) = frame.map_err(io::Error::other)?.trailers_ref() {
                return check_status(trailers);
            }
        }
        check_status(&head.headers)
    }

    async fn send(&self, method: &str, body: RequestBody) -> io::Result<Response<Incoming>> {
        let mut request = Request::post(format!("http://localhost/{method}"))
            .header(CONTENT_TYPE, "application/grpc")
            .header(TE, "trailers")
            .header("containerd-namespace", &self.namespace);
        if let Some(lease) = &self.containerd_lease_id {
            request = request.header("containerd-lease", lease);
        }
        let request = request.body(body).map_err(io::Error::other)?;
        let response = self.sender.clone().send_request(request);
        response.await.map_err(io::Error::other)
    }
}

/// Frames a message for gRPC, uncompressed.
fn encode(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
    let is_compressed = false;
    bytes.push(u8::from(is_compressed));
    bytes.extend((length as u32).to_be_bytes());
    // Encoding fails only if the buffer is full, and a vector grows.
    let _ = message.encode(&mut bytes);
    bytes.into()
}

/// Decodes all messages of a response into one. Protobuf's merge appends repeated fields.
fn decode<T: Message + Default>(mut body: Bytes) -> io::Result<T> {
    let mut merged = T::default();
    while body.len() >= PREFIX_BYTES {
        // Skip the compression flag.
        body.advance(1);
        let length = body.get_u32() as usize;
        let message = body.split_to(length.min(body.len()));
        merged.merge(message).map_err(io::Error::other)?;
    }
    Ok(merged)
}

/// Fails unless the gRPC status in `headers` is `OK`.
fn check_status(headers: &HeaderMap) -> io::Result<()> {
    let kind = match headers.get("grpc-status").map(|code| code.as_bytes()) {
        Some(b"0") => return Ok(()),
        Some(b"5") => io::ErrorKind::NotFound,
        Some(b"6") => io::ErrorKind::AlreadyExists,
        Some(b"12") => io::ErrorKind::Unsupported,
        _ => io::ErrorKind::Other,
    };
    let message = match headers.get("grpc-message") {
        Some(message) => percent_decode(message.as_bytes()).decode_utf8_lossy(),
        None => "the response has neither a gRPC success status nor an error message".into(),
    };
    Err(io::Error::new(kind, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Message)]
    struct Numbers {
        #[prost(uint32, repeated, tag = "1")]
        all: Vec<u32>,
    }

    #[test]
    fn the_responses_of_a_stream_are_merged() {
        let body = [vec![1, 2], vec![], vec![3]].map(|all| encode(&Numbers { all }));
        let merged: Numbers = decode(body.concat().into()).unwrap();
        assert_eq!(merged.all, [1, 2, 3]);
        assert!(decode::<Numbers>(Bytes::new()).unwrap().all.is_empty());
    }
}
