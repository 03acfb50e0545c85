//! The messages between the agent and the extractor, on the extractor's Unix socket.
//!
//! Each connection begins with one [`Request`]. A message is its length in four bytes, and JSON.
//! The extractor has no network, so it asks the agent for each layer, which arrives on a connection
//! of its own.

use std::io::{self, ErrorKind};
use std::time::Duration;

use darter_store::DiskSpace;
use darter_tracker::Digest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::plan::{UnpackPlan, UnpackState};

/// The limit on a message. A plan with the most layers has an eighth of it.
const MESSAGE_BYTES_MAX: u32 = 1 << 20;

/// The longest time between two messages of the extractor during a job.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// What the agent says first.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Starts a job, which closing the connection cancels. The extractor sends [`Reply`]s.
    Job(UnpackPlan, Purpose),
    /// The layer for this ticket follows. The agent withholds its end unless its digest matches.
    Layer(Ticket),
}

/// Connects a [`Reply::NeedsLayer`] with its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Ticket(pub(crate) u64);

/// Why a job runs.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Purpose {
    /// containerd is pulling the image, and waits for this configuration.
    Pull { config: Digest },
    /// That pull has skipped layers. containerd's content store gets those that `manifest` keeps
    /// from the garbage collector.
    StoreLayers { manifest: Digest },
    /// A preheat or `hold` wants the image unpacked ahead of its pull.
    Preheat(AheadLimits),
    /// Likewise, but only if a container uses another image of the repository.
    Rollout(AheadLimits),
}

/// The agent's settings for images that wait for their pull.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct AheadLimits {
    pub(crate) ttl: Duration,
    pub(crate) min_free: DiskSpace,
}

/// What the extractor says during a job. It closes the connection some time after a final state.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    State(UnpackState),
    /// Asks for the plan's layer with this index.
    NeedsLayer(usize, Ticket),
}

pub(crate) async fn send(
    socket: &mut (impl AsyncWrite + Unpin),
    message: &impl Serialize,
) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    let length = u32::try_from(json.len()).map_err(io::Error::other)?;
    let frame = [&length.to_be_bytes(), json.as_slice()].concat();
    socket.write_all(&frame).await
}

/// Fails with `UnexpectedEof` once the connection is closed.
pub(crate) async fn receive<T: DeserializeOwned>(
    socket: &mut (impl AsyncRead + Unpin),
) -> io::Result<T> {
    let length = socket.read_u32().await?;
    if length > MESSAGE_BYTES_MAX {
        return Err(ErrorKind::InvalidData.into());
    }
    let mut json = vec![0; length as usize];
    socket.read_exact(&mut json).await?;
    Ok(serde_json::from_slice(&json)?)
}
