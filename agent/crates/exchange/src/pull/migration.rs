//! Moves the bytes of a stored *excerpt* into their blob. Caches up to release 0.5.0 have such a
//! second task, with small pieces, for each blob of which short ranges were read.
//!
//! An excerpt's ID is a hash of the blob's, so only a read of the blob can find it. Until then it
//! is stored and evicted like any other task. That is also all that happens to the excerpt of a
//! file without a digest, whose bytes nothing could verify.

use std::sync::Arc;

use darter_store::Blob;
use darter_swarm::times;
use darter_tracker::{Bitmap, PieceIndex, PieceRange, TaskId};
use futures_util::TryStreamExt as _;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::error::PullError;
use super::forms::RequestedBlob;
use super::parts::whole_or_part_tasks;
use super::piece_ranges::{bytes_of, has_range};
use super::pull_reader::PullReader;
use super::run::sign_and_store;

/// Returns the ID under which a task's excerpt is stored.
pub(super) fn excerpt_of(task: &TaskId) -> TaskId {
    let context = "darter: the excerpt of a blob or file";
    let mut hash = blake3::derive_key(context, task.to_string().as_bytes());
    hash[..8].fill(0xec);
    TaskId::file(hash)
}

/// Copies each piece of the blob that its excerpt has in full, and then removes the excerpt. The
/// client waits at most [`times::GONE`], and the next read copies the rest.
pub(super) async fn adopt_excerpt(blob: &RequestedBlob) {
    let store = blob.pulls.context.store.clone();
    let task = blob.request.task;
    let Some(excerpt) = task.content().and_then(|_| store.find(&excerpt_of(&task))) else {
        return;
    };
    match timeout(times::GONE, Box::pin(copy_pieces(blob, &excerpt))).await {
        Ok(Ok(())) => {
            let discard = move || store.discard_and_notify_subscribers(excerpt.task());
            drop(spawn_blocking(discard).await);
        }
        Ok(Err(error)) => tracing::debug!(%task, %error, "stored ranges cannot be reused"),
        Err(_) => {}
    }
}

async fn copy_pieces(blob: &RequestedBlob, excerpt: &Arc<Blob>) -> Result<(), PullError> {
    let RequestedBlob { pulls, request } = blob;
    let available = excerpt.stored_pieces();
    let tasks = if request.is_file {
        whole_or_part_tasks(request.task, request.length, pulls.built_in_limits())
    } else {
        vec![(request.task, request.length)]
    };
    let mut offset = 0;
    for (task, length) in tasks {
        let geometry = pulls.known_or_new_geometry(&task, length)?;
        let piece_at = |first| PieceRange { first, count: 1 };
        let bytes_in_excerpt = |piece| {
            let bytes = bytes_of(piece_at(piece), &geometry);
            offset + bytes.start..offset + bytes.end
        };
        let stored = pulls.context.store.peek(&task);
        let mut wanted = Bitmap::new(geometry.pieces());
        let mut pieces = Vec::new();
        for piece in (0..geometry.pieces()).map(PieceIndex) {
            let bytes = bytes_in_excerpt(piece);
            if has_range(excerpt.geometry(), &available, request.length, &bytes)
                && !stored.as_ref().is_some_and(|(_, had)| had.contains(piece))
            {
                wanted.insert(piece);
                pieces.push(piece);
            }
        }
        if !pieces.is_empty() {
            let wanted_bytes = pieces.len() as u64 * u64::from(geometry.piece_size().bytes());
            let target = pulls.open_blob_with_room_for(task, geometry, wanted_bytes.min(length));
            let target = target.await?;
            target.mark_wanted(Some(&wanted));
            for piece in pieces {
                let chunks = PullReader::stored(excerpt, bytes_in_excerpt(piece)).into_stream(None);
                let chunks = chunks.try_collect().await?;
                sign_and_store(&pulls.context, &target, piece_at(piece), chunks).await?;
            }
        }
        offset += length;
    }
    Ok(())
}
