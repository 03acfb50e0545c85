//! Opens the rest of a read at a new supplier, after another supplier has delivered its start. The
//! new supplier is the upstream, the successor of the agent that began the read, or a new pull that
//! replaces a corrupt piece in the cache.
//!
//! A client that reads a whole blob relies on the agent to verify it, but that check comes at the
//! blob's end, which the first supplier has not reached. So a *second read* gets the whole blob
//! from the new supplier, alongside the read of the rest. The second read ends with an error if the
//! blob fails that check. The client does not get the last `BuiltInLimits::withheld_bytes` until
//! the second read has ended without an error. The bytes of the second read must also match those
//! that the client has received.

use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use tokio_util::task::AbortOnDropHandle;

use super::download_stats::Download;
use super::error::PullError;
use super::open::{find_or_pull, find_or_pull_from_peers};
use super::pulls::Pulls;
use super::request::{BlobRequest, BlobStream};
use super::task_read::{Delivered, TaskRead};
use super::uncached;
use super::withhold::withhold_end;

/// Opens the rest of `read` in the cache, with a pull for the missing pieces. `file_download` is
/// that of the file, if `read` is a part.
pub(super) async fn from_cache(
    pulls: &Arc<Pulls>,
    read: TaskRead,
    delivered: Delivered,
    file_download: Option<Arc<Download>>,
) -> Result<BlobStream, PullError> {
    let open_in_cache = |read| {
        let pulls = pulls.clone();
        let file_download = file_download.clone();
        async move {
            match read {
                TaskRead::Blob(request) => {
                    let (bytes, watch) = find_or_pull(&pulls, *request, file_download).await?;
                    // A slow disk ends the stream early, which must not pass for its end.
                    let end = stream::once(async move {
                        let has_ended_early = watch.is_some_and(|watch| watch.has_ended_early());
                        has_ended_early.then(|| Err(PullError::store("the disk is too slow")))
                    });
                    Ok(bytes.chain(end.filter_map(ready)).boxed())
                }
                TaskRead::FromPeers(task, length, range) => {
                    find_or_pull_from_peers(&pulls, task, length, range).await
                }
                TaskRead::UnknownLength(..) => Err(PullError::RangeNotShared),
            }
        }
        .boxed()
    };
    let is_verified = false;
    open(pulls, read, delivered, is_verified, open_in_cache).await
}

/// Opens the rest of `read` at its upstream.
pub(super) async fn from_upstream(
    pulls: &Arc<Pulls>,
    read: TaskRead,
    delivered: Delivered,
) -> Result<BlobStream, PullError> {
    let open_at_upstream = |read| {
        let pulls = pulls.clone();
        async move {
            // Only a `TaskRead::Blob` has a request that could fetch a range. For other reads, the
            // choice of error does not matter, because the caller reports the failure that has
            // interrupted the read instead.
            let TaskRead::Blob(request) = read else {
                return Err(PullError::Stopping);
            };
            // A `Download` has the statistics and the bandwidth limit of one download.
            let download_state = Download::new(&pulls.context.limits);
            uncached::open(&pulls, &request, download_state).await
        }
        .boxed()
    };
    let is_verified = false;
    open(pulls, read, delivered, is_verified, open_at_upstream).await
}

/// Opens a resumed download at its upstream. `earlier` is what an earlier response has sent, which
/// may be more than the client has kept.
pub(super) async fn resumed_at_upstream(
    pulls: &Arc<Pulls>,
    request: &BlobRequest,
    earlier: Delivered,
) -> Result<BlobStream, PullError> {
    let download = Download::new(&pulls.context.limits);
    let whole = BlobRequest {
        range: 0..request.length,
        ..request.clone()
    };
    let whole_blob = uncached::open(pulls, &whole, download.clone()).await?;
    let kept = Delivered {
        length: request.range.start,
        checksum: None,
    };
    let second_read = skip_delivered(compare_start(whole_blob, earlier), kept);
    let bytes = compare_at_end(uncached::open(pulls, request, download).await?, second_read);
    let length = request.range.end - request.range.start;
    let withheld_bytes = pulls.built_in_limits().withheld_bytes;
    let pulls = pulls.clone();
    let task = request.task;
    let record_success = stream::once(async move {
        pulls.reads.forget_unverified_start(task);
        Ok(Bytes::new())
    });
    let bytes = bytes.chain(record_success).boxed();
    Ok(withhold_end(bytes, Some(length), withheld_bytes))
}

/// Opens the bytes of `read` that have not been delivered, through `open_at_supplier`.
/// `is_verified` says that both the delivered bytes and the supplier's come from a complete blob
/// that has matched its digest, so that no second read is needed.
pub(super) async fn open(
    pulls: &Pulls,
    read: TaskRead,
    delivered: Delivered,
    is_verified: bool,
    open_at_supplier: impl Fn(TaskRead) -> BoxFuture<'static, Result<BlobStream, PullError>>,
) -> Result<BlobStream, PullError> {
    // `read` is repeated from its start if nothing has been delivered, or if it is for a file of
    // unknown length, which can be read in no other way.
    if delivered.length == 0 || matches!(read, TaskRead::UnknownLength(..)) {
        return Ok(skip_delivered(open_at_supplier(read).await?, delivered));
    }
    let rest = read.rest_after(delivered.length);
    if rest.is_empty() {
        return Ok(stream::empty().boxed());
    }
    // Only the read of a whole blob needs a second read. `is_whole` is false for a part of a large
    // file, whose bytes are checked later against the digest of the whole file.
    if is_verified || !read.is_whole() {
        return open_at_supplier(read.resumed_with_range(rest)).await;
    }
    // Two reads run side by side, so that the client keeps getting bytes during the check.
    let whole_blob = open_at_supplier(read.clone().resumed_with_range(0..rest.end)).await?;
    let second_read = skip_delivered(whole_blob, delivered);
    let rest_length = rest.end - rest.start;
    let bytes = match open_at_supplier(read.resumed_with_range(rest)).await {
        // The supplier serves no ranges, so the client gets the rest from the second read.
        Err(PullError::UpstreamIgnoresRanges) => return Ok(second_read),
        opened => compare_at_end(opened?, second_read),
    };
    Ok(withhold_end(
        bytes,
        Some(rest_length),
        pulls.built_in_limits().withheld_bytes,
    ))
}

/// Returns a stream of `bytes`, which ends with an error unless `second_read` has yielded the same
/// bytes and no error.
fn compare_at_end(bytes: BlobStream, second_read: BlobStream) -> BlobStream {
    let hashing = second_read.try_fold(blake3::Hasher::new(), |mut hasher, chunk| {
        hasher.update(&chunk);
        ready(Ok(hasher))
    });
    // The second read is hashed in a Tokio task of its own, so that it does not wait for the
    // client.
    let hashing = AbortOnDropHandle::new(tokio::spawn(hashing));
    let state = (bytes, Box::new(blake3::Hasher::new()), hashing);
    let chunks = stream::try_unfold(state, |(mut bytes, mut hasher, hashing)| async move {
        if let Some(chunk) = bytes.try_next().await? {
            hasher.update(&chunk);
            return Ok(Some((chunk, (bytes, hasher, hashing))));
        }
        let expected = hashing.await.or(Err(PullError::Stopping))??;
        if expected.finalize() == hasher.finalize() {
            Ok(None)
        } else {
            Err(PullError::UnsafeResume)
        }
    });
    chunks.boxed()
}

/// Drops the first `delivered.length` bytes, after [`compare_start`] has checked them.
fn skip_delivered(bytes: BlobStream, delivered: Delivered) -> BlobStream {
    let mut bytes = compare_start(bytes, delivered);
    let rest = async move {
        let mut bytes_to_skip = delivered.length;
        let mut chunk = Bytes::new();
        while bytes_to_skip > 0 {
            chunk = bytes.try_next().await?.ok_or(PullError::UnsafeResume)?;
            let skipped = chunk.split_to(bytes_to_skip.min(chunk.len() as u64) as usize);
            bytes_to_skip -= skipped.len() as u64;
        }
        let rest_of_chunk = (!chunk.is_empty()).then_some(Ok(chunk));
        Ok::<_, PullError>(stream::iter(rest_of_chunk).chain(bytes))
    };
    stream::once(rest).try_flatten().boxed()
}

/// Returns a stream of `bytes`, which fails if they begin otherwise than those that the client has
/// received. They are compared only if `delivered` has a checksum, which is computed only for the
/// read of a whole, unverified blob.
fn compare_start(bytes: BlobStream, delivered: Delivered) -> BlobStream {
    let Some(expected) = delivered.checksum else {
        return bytes;
    };
    let mut checksum = crc32fast::Hasher::new();
    let mut bytes_left = delivered.length;
    let compare = move |chunk: Bytes| {
        let compared = bytes_left.min(chunk.len() as u64);
        checksum.update(&chunk[..compared as usize]);
        bytes_left -= compared;
        let differs = bytes_left == 0 && checksum.clone().finalize() != expected;
        ready(if differs {
            Err(PullError::UnsafeResume)
        } else {
            Ok(chunk)
        })
    };
    bytes.and_then(compare).boxed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_rest_fails_if_the_second_read_differs_or_fails() {
        let stream_of = |chunks: &[Result<&'static str, PullError>]| {
            let chunks = Vec::from_iter(chunks.iter().map(|chunk| chunk.clone().map(Bytes::from)));
            stream::iter(chunks).boxed()
        };
        for (second_read, expected) in [
            (vec![Ok("abcd")], Ok("abcd")),
            (vec![Ok("abXd")], Err(PullError::UnsafeResume)),
            (
                vec![Ok("abcd"), Err(PullError::Poisoned)],
                Err(PullError::Poisoned),
            ),
        ] {
            let rest = compare_at_end(stream_of(&[Ok("ab"), Ok("cd")]), stream_of(&second_read));
            assert_eq!(
                rest.map_ok(Vec::from).try_concat().await,
                expected.map(Vec::from)
            );
        }
    }

    #[tokio::test]
    async fn the_rest_fails_if_the_supplier_begins_with_other_bytes() {
        // The new supplier has "abcd".
        for (client_has, expected) in [
            ("", Ok("abcd")),
            ("ab", Ok("cd")),
            ("abc", Ok("d")),
            ("abcd", Ok("")),
            ("aXc", Err(PullError::UnsafeResume)),
            ("abcde", Err(PullError::UnsafeResume)),
        ] {
            let delivered = Delivered {
                length: client_has.len() as u64,
                checksum: Some(crc32fast::hash(client_has.as_bytes())),
            };
            let bytes = stream::iter(["ab", "cd"].map(|chunk| Ok(Bytes::from(chunk))));
            let rest = skip_delivered(bytes.boxed(), delivered)
                .map_ok(Vec::from)
                .try_concat()
                .await;
            assert_eq!(rest, expected.map(Vec::from), "{client_has}");
        }
    }
}
