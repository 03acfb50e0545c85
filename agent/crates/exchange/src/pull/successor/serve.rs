//! The successor's side of a hot restart: serves the rest of a read to the *retired agent*, which
//! is the one that this agent has replaced.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use tokio::net::UnixStream;

use super::wire::{self, Request};
use crate::pull::error::PullError;
use crate::pull::integrity::wrong_bytes;
use crate::pull::pulls::Pulls;
use crate::pull::range_reader::{Consumer, RangeReader};
use crate::pull::remainder;

impl Pulls {
    /// Answers one request of a retired agent. That agent has already authorised its client.
    pub fn serve_predecessor(self: Arc<Self>, connection: UnixStream) -> BoxFuture<'static, ()> {
        Box::pin(wire::serve(connection, |request| async move {
            match request {
                Request::Read(read, delivered) => {
                    // The retired agent sends a checksum of the bytes that its client already has,
                    // if they came from a copy that was not verified.
                    let is_verified =
                        delivered.checksum.is_none() && self.find_complete(&read.task()).is_some();
                    let open = |read| RangeReader::open(self.clone(), read, Consumer::Predecessor);
                    remainder::open(&self, read, delivered, is_verified, open).await
                }
                // The retired agent has no connections to the members, so this agent delivers its
                // notice about wrong bytes. `notify` returns whether any recipient has recorded the
                // damage, has discarded a copy, or refuses to let a client resume.
                Request::Notify(task, member_count, notice) => {
                    if wrong_bytes::notify(&self, &task, member_count, notice).await {
                        // The protocol has no boolean reply, so this error stands for `true`.
                        Err(PullError::UnsafeResume)
                    } else {
                        Ok(stream::empty().boxed())
                    }
                }
            }
        }))
    }
}
