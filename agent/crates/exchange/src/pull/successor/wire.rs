//! The messages with which a retired agent reads the rest of its clients' blobs from its successor,
//! which may be of another release.
//!
//! A frame consists of one byte for its kind, a length of 32 bits and a body. A connection carries
//! one request. The successor first replies with a result, which says whether it could open the
//! blob. If so, the blob's bytes follow, and then a second result, which says whether all of them
//! could be read. The request and both results are JSON.

use std::io;

use bytes::Bytes;
use darter_tracker::{PieceSize, TaskId};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::pull::error::PullError;
use crate::pull::integrity::notices::DamageNotice;
use crate::pull::request::BlobStream;
use crate::pull::task_read::{Delivered, TaskRead};

const JSON_FRAME: u8 = b'j';
const BYTES_FRAME: u8 = b'b';

/// The limit on a frame's body. A `BYTES_FRAME` has one chunk of a blob, and no chunk is longer
/// than a piece.
const FRAME_BYTES_MAX: u32 = PieceSize::MAX_BYTES;

#[derive(Serialize, Deserialize)]
pub(super) enum Request {
    /// Asks for the bytes of a read that have not been delivered to the client.
    Read(TaskRead, Delivered),
    /// Asks the successor to deliver a notice about a task's wrong bytes, because the retired agent
    /// has no connections to the members. The `usize` is the number of other members to tell.
    ///
    /// The reply is the boolean result of `wrong_bytes::notify`. A reply can only carry bytes or an
    /// error, so the error [`PullError::UnsafeResume`] stands for `true`, and success without bytes
    /// for `false`. Only the result of `IsResumeRefused` matters.
    Notify(TaskId, usize, DamageNotice),
}

/// Sends a request, and returns the bytes of the reply. If the connection breaks, the error is
/// [`PullError::Stopping`].
pub(super) async fn request(
    mut connection: UnixStream,
    request: &Request,
) -> Result<BlobStream, PullError> {
    send_json(&mut connection, request)
        .await
        .or(Err(PullError::Stopping))?;
    // The first frame is a result, which says whether the successor could open the blob.
    next_chunk(&mut connection).await?;
    let chunks = stream::try_unfold(connection, |mut connection| async move {
        Ok(next_chunk(&mut connection)
            .await?
            .map(|chunk| (chunk, connection)))
    });
    Ok(chunks.boxed())
}

/// Reads the next frame. For a `BYTES_FRAME`, returns its bytes. Any other frame has a result:
/// success is returned as `None`, and a failure as its error.
async fn next_chunk(connection: &mut UnixStream) -> Result<Option<Bytes>, PullError> {
    match receive(connection).await.or(Err(PullError::Stopping))? {
        (BYTES_FRAME, bytes) => Ok(Some(bytes)),
        (_, result) => parse::<Result<(), PullError>>(&result)?.map(|()| None),
    }
}

/// Receives one request and responds with the bytes from `open`, unless the requester leaves.
pub(super) async fn serve<F>(mut connection: UnixStream, open: impl FnOnce(Request) -> F)
where
    F: Future<Output = Result<BlobStream, PullError>>,
{
    let Ok((_kind, request)) = receive(&mut connection).await else {
        return;
    };
    let (mut incoming, mut outgoing) = connection.split();
    // A failure to send means that the requester has left, which `PullError::Abandoned` stands for.
    let send_all = async {
        let mut chunks = open(parse(&request)?).await?;
        let sent = send_json(&mut outgoing, &Ok::<(), ()>(())).await;
        sent.or(Err(PullError::Abandoned))?;
        while let Some(bytes) = chunks.try_next().await? {
            send(&mut outgoing, BYTES_FRAME, &bytes)
                .await
                .or(Err(PullError::Abandoned))?;
        }
        Ok(())
    };
    let result: Result<(), PullError> = tokio::select! {
        result = send_all => result,
        // The requester writes nothing more, so this completes when it closes the socket.
        _ = incoming.read_u8() => return,
    };
    // The requester may have left.
    let _ = send_json(&mut outgoing, &result).await;
}

/// Parses a request or a result. Its error, `Declined`, means that only the upstream can
/// serve the read.
fn parse<T: DeserializeOwned>(json: &[u8]) -> Result<T, PullError> {
    serde_json::from_slice(json).map_err(|_| {
        PullError::declined("this agent and its successor do not understand each other")
    })
}

async fn send_json(to: &mut (impl AsyncWrite + Unpin), value: &impl Serialize) -> io::Result<()> {
    send(to, JSON_FRAME, &serde_json::to_vec(value)?).await
}

async fn send(to: &mut (impl AsyncWrite + Unpin), kind: u8, body: &[u8]) -> io::Result<()> {
    let length = u32::try_from(body.len()).map_err(io::Error::other)?;
    let header = [&[kind][..], &length.to_be_bytes()].concat();
    to.write_all(&header).await?;
    to.write_all(body).await
}

async fn receive(from: &mut (impl AsyncRead + Unpin)) -> io::Result<(u8, Bytes)> {
    let kind = from.read_u8().await?;
    let length = from.read_u32().await?;
    if length > FRAME_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut body = vec![0; length as usize];
    from.read_exact(&mut body).await?;
    Ok((kind, body.into()))
}

#[cfg(test)]
mod tests {
    use darter_upstream::UpstreamRequest;
    use http::{HeaderMap, Uri};
    use serde_json::{json, to_value};

    use super::*;
    use crate::pull::request::BlobRequest;

    /// The successor may be of another release, so the names in the JSON must not change, even
    /// where the Rust names differ from them.
    #[test]
    fn messages_keep_the_names_of_release_0_4() {
        let task = TaskId::file([1; 32]);
        let upstream_request =
            UpstreamRequest::new(Uri::from_static("https://a.example/b"), HeaderMap::new());
        let delivered = Delivered {
            length: 3,
            checksum: Some(7),
        };
        let blob_length = 9;
        let read = TaskRead::from(BlobRequest::whole(
            task,
            blob_length,
            upstream_request.clone(),
        ));
        let blob = json!({
            "task": task,
            "length": 9,
            "origin": upstream_request,
            "range": { "start": 0, "end": 9 },
            "further": [],
            "is_file": false,
            "intent": {
                "is_open_ended": false,
                "may_resume": false,
                "resumes_closed": false,
                "is_fresh": false,
                "keeps_copy": false,
            },
            "holds_out": false,
        });
        assert_eq!(
            to_value(Request::Read(read, delivered)).unwrap(),
            json!({ "Read": [{ "Blob": blob }, { "length": 3, "checksum": 7 }] })
        );
        assert_eq!(
            to_value(TaskRead::FromPeers(task, blob_length, 1..2)).unwrap(),
            json!({ "FromPeers": [task, 9, { "start": 1, "end": 2 }] })
        );
        assert_eq!(
            to_value(TaskRead::UnknownLength(
                task,
                upstream_request.clone().into()
            ))
            .unwrap(),
            json!({ "Unmeasured": [task, upstream_request] })
        );
        assert_eq!(to_value(PullError::Abandoned).unwrap(), json!("Resting"));
    }
}
