//! The agent's side of a job in the extractor.

use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, FuturesUnordered};
use futures_util::{StreamExt as _, TryStreamExt as _};
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::protocol::{self, Purpose, Reply, Request, Ticket};
use crate::plan::{PlannedLayer, UnpackPlan, UnpackState};

/// How long the extractor may be silent. A waiting pull then goes on without it.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);

/// The bytes of a layer's blob. The stream fails before its last chunk unless the digest matches.
pub type LayerStream = BoxStream<'static, io::Result<Bytes>>;

/// Opens a layer for the extractor.
pub(super) type OpenLayer<'a> =
    dyn Fn(&PlannedLayer) -> BoxFuture<'a, io::Result<LayerStream>> + Sync + 'a;

/// The reason that a job has no final state.
#[derive(Debug, thiserror::Error)]
pub(super) enum ClientError {
    #[error("no extractor answers at {0}: {1}")]
    Absent(String, io::Error),
    #[error("the extractor has stopped, or is of another release")]
    Stopped,
    #[error("the extractor has been silent for {SILENCE_TIMEOUT:?}")]
    Silent,
    #[error("a layer did not arrive: {0}")]
    Layer(io::Error),
}

/// Runs a job, and returns its final state. `report` gets each state as soon as it arrives.
pub(super) async fn run_job(
    socket: &Path,
    plan: &UnpackPlan,
    purpose: Purpose,
    open_layer: &OpenLayer<'_>,
    report: impl Fn(&UnpackState),
) -> Result<UnpackState, ClientError> {
    let job = connect(socket, &Request::Job(plan.clone(), purpose)).await;
    let job = job.map_err(|error| ClientError::Absent(socket.display().to_string(), error))?;
    let mut replies = stream::unfold(job, async |mut job| {
        let reply = timeout(SILENCE_TIMEOUT, protocol::receive::<Reply>(&mut job)).await;
        Some((reply, job))
    })
    .boxed();
    let mut transfers = FuturesUnordered::new();
    let mut final_state = None;
    loop {
        let reply = tokio::select! {
            Some(reply) = replies.next() => reply,
            Some(sent) = transfers.next() => match sent {
                Ok(()) => continue,
                Err(error) => return Err(error),
            },
        };
        match reply {
            Ok(Ok(Reply::State(state))) => {
                let state = state.with_sanitized_reason();
                report(&state);
                final_state = state.has_ended().then_some(state);
            }
            Ok(Ok(Reply::NeedsLayer(index, ticket))) => {
                let layer = plan.layers.get(index).ok_or(ClientError::Stopped)?;
                transfers.push(send_layer(socket, ticket, open_layer(layer)));
            }
            Ok(Err(_)) => return final_state.ok_or(ClientError::Stopped),
            Err(_) => return final_state.ok_or(ClientError::Silent),
        }
    }
}

async fn connect(socket: &Path, request: &Request) -> io::Result<UnixStream> {
    let mut connection = UnixStream::connect(socket).await?;
    protocol::send(&mut connection, request).await?;
    Ok(connection)
}

async fn send_layer(
    socket: &Path,
    ticket: Ticket,
    layer: BoxFuture<'_, io::Result<LayerStream>>,
) -> Result<(), ClientError> {
    let mut chunks = layer.await.map_err(ClientError::Layer)?;
    let connection = connect(socket, &Request::Layer(ticket)).await;
    let mut connection = connection.map_err(|_| ClientError::Stopped)?;
    while let Some(chunk) = chunks.try_next().await.map_err(ClientError::Layer)? {
        // The extractor tells the job why it has stopped reading.
        if connection.write_all(&chunk).await.is_err() {
            break;
        }
    }
    Ok(())
}
