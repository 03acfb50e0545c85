//! Lets the registry serve a blob whose response has begun, if the cache turns out to have no room.
//!
//! Space is reserved only when a source has confirmed the length, and a slow one may do that after
//! the client has got the headers.

use std::sync::Arc;

use darter_common::readable::chain;
use darter_exchange::pull::{BlobStream, PullError};
use darter_tracker::{Digest, TaskId};
use darter_upstream::{BlobOrigin, is_encoded};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use http::header::RANGE;
use http::{Method, StatusCode};

use crate::body;
use crate::forward::Forwarder;

/// Returns `bytes`, which have not begun and are all of the blob, or else those of `origin`.
pub(super) fn or_from_source(
    mut bytes: BlobStream,
    forwarder: Arc<Forwarder>,
    origin: BlobOrigin,
    task: TaskId,
    length: u64,
) -> BlobStream {
    let choose = async move {
        let first = bytes.next().await;
        if let Some(Err(PullError::Full { .. } | PullError::Store { .. })) = first
            && let Some(digest) = task.content()
            && let Some(direct) = fetch(&forwarder, origin, digest, length).await
        {
            tracing::warn!(%task, "the cache has no room; falling back to the registry for a blob");
            return direct;
        }
        stream::iter(first).chain(bytes).boxed()
    };
    choose.flatten_stream().boxed()
}

async fn fetch(
    forwarder: &Forwarder,
    mut origin: BlobOrigin,
    digest: Digest,
    length: u64,
) -> Option<BlobStream> {
    origin.headers.remove(RANGE);
    let answer = forwarder.read(&Method::GET, &origin, true).await.ok()?;
    let response = forwarder.success(answer).ok()?;
    if response.status() != StatusCode::OK || is_encoded(response.headers()) {
        return None;
    }
    let (chunks, _) = body::into_chunks(response.into_body());
    let bytes =
        body::verified(chunks, digest, Some(length)).map_err(|error| PullError::Unavailable {
            reason: chain(&*error),
        });
    Some(bytes.boxed())
}
