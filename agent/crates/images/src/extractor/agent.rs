//! The agent, as one job sees it.

use std::io::{self, ErrorKind};
use std::sync::atomic::Ordering;

use darter_common::lock::lock;
use tokio::net::UnixStream;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::state::Extractor;
use crate::plan::UnpackState;
use crate::unpack::protocol::{Reply, Ticket};

/// Dropping it closes the job's connection.
pub(super) struct Agent<'a> {
    pub(super) extractor: &'a Extractor,
    pub(super) state: watch::Sender<UnpackState>,
    pub(super) replies: mpsc::Sender<Reply>,
    pub(super) has_gone: CancellationToken,
}

impl Agent<'_> {
    pub(super) fn report(&self, state: UnpackState) {
        self.state.send_replace(state);
    }

    /// Returns the connection on which the plan's layer with this index arrives.
    pub(super) async fn request_layer(&self, index: usize) -> io::Result<UnixStream> {
        let ticket = Ticket(self.extractor.next_ticket.fetch_add(1, Ordering::Relaxed));
        let (sender, connection) = oneshot::channel();
        {
            let mut awaited = lock(&self.extractor.awaited_layers);
            awaited.retain(|_, job| !job.is_closed());
            awaited.insert(ticket, sender);
        }
        let request = self.replies.send(Reply::NeedsLayer(index, ticket)).await;
        request.map_err(|_| ErrorKind::BrokenPipe)?;
        connection.await.map_err(io::Error::other)
    }
}
