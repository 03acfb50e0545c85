//! Asks containerd for its images, over gRPC on its socket. Both calls only read.
//!
//! The messages have the fields of `containerd.services.namespaces.v1` and
//! `containerd.services.images.v1` that are needed here.

use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http::Request;
use http::header::{CONTENT_TYPE, TE};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::net::UnixStream;
use tokio_util::task::AbortOnDropHandle;

use crate::image::{ImageName, ImagePart};
use crate::manifest;

/// Maximum size of a response. It equals containerd's default limit and fits about 50,000 names.
const RESPONSE_BYTES_MAX: usize = 16 << 20;

/// A gRPC message begins with a flag for compression and its length.
const PREFIX_BYTES: usize = 5;

/// containerd's record of an image name.
#[derive(Debug)]
pub(crate) struct RuntimeImage {
    pub(crate) namespace: String,
    pub(crate) name: ImageName,
    pub(crate) root: ImagePart,
    pub(crate) created_at: SystemTime,
    pub(crate) updated_at: SystemTime,
}

/// Lists the images of all namespaces. Kubernetes uses `k8s.io`, and Docker uses `moby`.
pub(crate) async fn images(socket: &Path) -> io::Result<Vec<RuntimeImage>> {
    let stream = TokioIo::new(UnixStream::connect(socket).await?);
    let (mut sender, connection) = handshake(TokioExecutor::new(), stream)
        .await
        .map_err(io::Error::other)?;
    let _connection = AbortOnDropHandle::new(tokio::spawn(connection));
    let namespaces: NamespaceList =
        list(&mut sender, "namespaces.v1.Namespaces", "default").await?;
    let mut records = Vec::new();
    for namespace in namespaces.namespaces {
        let listed: ImageList = list(&mut sender, "images.v1.Images", &namespace.name).await?;
        let images = listed.images.into_iter();
        records.extend(images.filter_map(|image| record(&namespace.name, image)));
    }
    Ok(records)
}

/// Calls `List` of a service with an empty request.
async fn list<T: Message + Default>(
    sender: &mut SendRequest<Full<Bytes>>,
    service: &str,
    namespace: &str,
) -> io::Result<T> {
    let request = Request::post(format!(
        "http://localhost/containerd.services.{service}/List"
    ))
    .header(CONTENT_TYPE, "application/grpc")
    .header(TE, "trailers")
    .header("containerd-namespace", namespace)
    .body(Full::new(Bytes::from_static(&[0; PREFIX_BYTES])))
    .map_err(io::Error::other)?;
    let (head, body) = sender
        .send_request(request)
        .await
        .map_err(io::Error::other)?
        .into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX)
        .collect()
        .await
        .map_err(io::Error::other)?;
    // A response without a message has its status in the headers.
    let status = body.trailers().unwrap_or(&head.headers);
    if status.get("grpc-status").is_none_or(|code| code != "0") {
        let message = status
            .get("grpc-message")
            .and_then(|message| message.to_str().ok());
        return Err(io::Error::other(
            message.unwrap_or("the answer is not containerd's"),
        ));
    }
    T::decode(body.to_bytes().get(PREFIX_BYTES..).unwrap_or_default()).map_err(io::Error::other)
}

/// Converts a message, skipping names that no client can pull, such as the bare image ID that
/// Kubernetes adds.
fn record(namespace: &str, image: ImageMessage) -> Option<RuntimeImage> {
    let time = |time: Timestamp| {
        let nanos = Duration::from_nanos(time.nanos.into());
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_secs(time.seconds).checked_add(nanos)?)
    };
    let target = image.target?;
    let manifest = Some(manifest::type_from_name(&target.media_type)?);
    Some(RuntimeImage {
        namespace: namespace.to_owned(),
        name: image.name.parse().ok()?,
        created_at: time(image.created_at?)?,
        updated_at: time(image.updated_at?)?,
        root: ImagePart {
            digest: target.digest.parse().ok()?,
            length: target.size,
            manifest,
        },
    })
}

#[derive(Message)]
struct NamespaceList {
    #[prost(message, repeated, tag = "1")]
    namespaces: Vec<NamespaceMessage>,
}

#[derive(Message)]
struct NamespaceMessage {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Message)]
struct ImageList {
    #[prost(message, repeated, tag = "1")]
    images: Vec<ImageMessage>,
}

#[derive(Message)]
struct ImageMessage {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, optional, tag = "3")]
    target: Option<DescriptorMessage>,
    #[prost(message, optional, tag = "7")]
    created_at: Option<Timestamp>,
    #[prost(message, optional, tag = "8")]
    updated_at: Option<Timestamp>,
}

#[derive(Message)]
struct DescriptorMessage {
    #[prost(string, tag = "1")]
    media_type: String,
    #[prost(string, tag = "2")]
    digest: String,
    #[prost(uint64, tag = "3")]
    size: u64,
}

#[derive(Message)]
struct Timestamp {
    #[prost(uint64, tag = "1")]
    seconds: u64,
    #[prost(uint32, tag = "2")]
    nanos: u32,
}
