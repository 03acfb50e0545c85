//! Reads a file of unknown length from its upstream on behalf of the cluster. The file is shared in
//! slices with a task each, its *segments*.
//!
//! The member that reads has the *claim*, which is the permission to do so. The claim is an
//! ordinary lease from the home of the file's own task. That task poses as a one-byte blob, and is
//! never stored. The claim is renewed during the read and released at its end. Like any lease, it
//! expires if its member falls silent. The next member that lacks a segment then reads the file
//! from the start, and stores the missing segments.

use std::convert::Infallible;
use std::sync::{Arc, Weak};

use bytes::{Bytes, BytesMut};
use darter_common::lock::lock;
use darter_store::{Blob, HashedBytes};
use darter_swarm::{batch, times};
use darter_tracker::{
    Geometry, PieceIndex, PieceSizeRule, RegisterRequest, ServiceDownRequest, Tracker as _,
};
use darter_upstream::{RangeBody, UpstreamError};
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::upstream_reads::{UndeliveredSegments, UpstreamRead, UpstreamReads};
use super::{SegmentedFile, full_segment_length};
use crate::pull::error::PullError;
use crate::pull::run::UPSTREAM_READ_BYTES;

/// The limit on the files that one node reads at a time. The proxy forwards the requests for
/// further files to their upstreams.
const UPSTREAM_READS_MAX: usize = 8;

/// The byte that is appended to every segment. A segment of less than the full length marks the end
/// of the file, and may have none of the file's bytes. The padding keeps it from being empty.
const PADDING: u8 = 0;

impl UpstreamReads {
    /// Starts a read that stores the segments of the claimed file from `offset` on. Two clients may
    /// get here at once, so a read of the file may be running already. If that read has yet to
    /// store the segment at `offset`, it is returned instead.
    pub(super) fn begin(
        &self,
        mut claim: UpstreamClaim,
        offset: u64,
    ) -> Result<Arc<UpstreamRead>, PullError> {
        let task = claim.file.task;
        let mut reads = lock(&self.reading);
        reads.retain(|_, read| read.upgrade().is_some_and(|read| read.is_in_progress()));
        let running_read = reads.get(&task).and_then(Weak::upgrade);
        if let Some(running_read) = running_read.filter(|read| read.will_store(offset)) {
            // The home sees one claim per node, and the running read still needs it.
            claim.needs_release = false;
            return Ok(running_read);
        }
        // The limit applies only at the start of a file. Once a client has received bytes, its
        // request can no longer be forwarded to the upstream.
        if offset == 0 && reads.len() >= UPSTREAM_READS_MAX {
            return Err(PullError::declined(
                "too many files of unknown length are being read",
            ));
        }
        claim.is_used_by_read = true;
        let (progress, stored_up_to) = watch::channel(Ok(offset));
        let undelivered = Arc::<UndeliveredSegments>::default();
        let job_undelivered = undelivered.clone();
        let pulls = claim.file.pulls.clone();
        let job = pulls.running.spawn_awaited_on_stop(async move {
            let result = tokio::select! {
                result = claim.file.read_and_store(offset, &job_undelivered, &progress) => result,
                never = claim.renew_forever() => match never {},
            };
            if let Err(error) = result {
                drop(progress.send_replace(Err(error)));
            }
        });
        let read = Arc::new(UpstreamRead {
            stored_up_to,
            undelivered,
            _job: AbortOnDropHandle::new(job),
        });
        reads.insert(task, Arc::downgrade(&read));
        Ok(read)
    }
}

/// The permission to read an upstream for the cluster. Dropping this value normally releases the
/// claim at the home. A value that a node has created with `ungranted` to read without permission
/// releases nothing, even if the home grants the claim during that read.
pub(super) struct UpstreamClaim {
    file: SegmentedFile,
    /// Whether a home may have granted the claim, and this value is responsible for releasing it.
    needs_release: bool,
    /// Whether `UpstreamReads::begin` has started a read with this value.
    is_used_by_read: bool,
}

impl UpstreamClaim {
    /// Requests the claim. A node without a home to ask always gets it.
    pub(super) async fn acquire(file: &SegmentedFile) -> Option<Self> {
        let mut claim = Self::ungranted(file);
        // If this future is cancelled during the request, the home may still grant the claim, and
        // dropping `claim` must then release it.
        claim.needs_release = true;
        let is_granted = claim.request_lease().await;
        claim.needs_release = is_granted;
        is_granted.then_some(claim)
    }

    /// Creates a claim that no home has granted. A node reads with such a claim once it has waited
    /// for a granted one for `claim_timeout`, which is 10 to 20 minutes.
    pub(super) fn ungranted(file: &SegmentedFile) -> Self {
        Self {
            file: file.clone(),
            needs_release: false,
            is_used_by_read: false,
        }
    }

    /// Asks the home for the lease, and returns whether this node may read the upstream.
    async fn request_lease(&self) -> bool {
        let tracker = &self.file.pulls.context.tracker;
        let task = self.file.task;
        let Some(home) = tracker.home(&task) else {
            return true;
        };
        // The claim is the lease for the only piece of a one-byte blob.
        let Ok(geometry) = Geometry::new(1, PieceSizeRule::Auto.piece_size(1)) else {
            return true;
        };
        let stored_pieces = None;
        let mut request = RegisterRequest::new(task, Some(geometry), stored_pieces);
        // `runs` has the pieces that this node says it is fetching from the upstream.
        request.runs.push(batch::single(PieceIndex(0)));
        // The home then grants only one lease at a time.
        request.is_rangeless = true;
        tracker
            .register(home, request)
            .await
            .is_ok_and(|response| !response.leases.is_empty())
    }

    /// Renews the claim, and calls `register_segments` in case a segment's home has changed. If
    /// another member has taken the claim, both members go on reading. That costs one extra
    /// download from the upstream, but no client waits.
    async fn renew_forever(&self) -> Infallible {
        loop {
            sleep(times::PULSE * 3).await;
            self.request_lease().await;
            self.file.register_segments().await;
        }
    }
}

impl Drop for UpstreamClaim {
    fn drop(&mut self) {
        if !self.needs_release {
            return;
        }
        // The home sees one claim per node, and another client's read may still need it.
        let reads = self.file.pulls.reads.unknown_length_upstream_reads();
        if !self.is_used_by_read && reads.find(&self.file.task).is_some() {
            return;
        }
        let pulls = self.file.pulls.clone();
        let task = self.file.task;
        self.file.pulls.running.spawn_awaited_on_stop(async move {
            let tracker = &pulls.context.tracker;
            if let Some(home) = tracker.home(&task) {
                // This call withdraws the node from the task, which ends its lease. If the call is
                // lost, the home notices that the claim is no longer renewed.
                let request = ServiceDownRequest { task };
                let _ = tracker.service_down(home, request).await;
            }
        });
    }
}

impl SegmentedFile {
    /// Reads the whole file from the upstream, and stores the segments that begin at the offset
    /// `store_from` or later. The segments before that offset are only compared with this node's
    /// stored copies.
    ///
    /// Each stored segment is added to `undelivered`, which keeps it from eviction until the
    /// clients have received it. The segment's end offset is then sent on `stored_up_to`.
    async fn read_and_store(
        &self,
        store_from: u64,
        undelivered: &UndeliveredSegments,
        stored_up_to: &watch::Sender<Result<u64, PullError>>,
    ) -> Result<(), PullError> {
        let mut body = self
            .pulls
            .context
            .upstream
            .fetch_unknown_length(&self.upstream_request)
            .await?;
        let mut next_offset = 0;
        let mut bytes = self.read_segment(&mut body, 0).await?;
        loop {
            let segment_offset = next_offset;
            let padded_length = bytes.len() as u64;
            let is_last =
                padded_length < full_segment_length(segment_offset, self.pulls.built_in_limits());
            if is_last && segment_offset < store_from {
                // The file ends before `store_from`, so it has shrunk since the segments up to that
                // offset were read.
                return Err(UpstreamError::FileChanged.into());
            }
            // The padding byte is not in the file.
            next_offset += padded_length - 1;
            let store = async {
                let existing = self.find_identical(segment_offset, &bytes).await?;
                if segment_offset < store_from {
                    return Ok(());
                }
                let blob = if let Some(existing) = existing {
                    existing
                } else {
                    self.store_segment(segment_offset, &bytes, undelivered)
                        .await?
                };
                lock(undelivered).insert(segment_offset, blob);
                // The last segment may contain only the padding byte, and `next_offset` then equals
                // `segment_offset`. The clients that wait for that segment need to see an offset
                // beyond its start.
                drop(stored_up_to.send_replace(Ok(next_offset.max(segment_offset + 1))));
                Ok(())
            };
            if is_last {
                return store.await;
            }
            // Read the next segment while this one is stored.
            let ((), next_bytes) =
                tokio::try_join!(store, self.read_segment(&mut body, next_offset))?;
            bytes = next_bytes;
        }
    }

    /// Reads the segment at `offset` from `body`, and appends the padding byte.
    async fn read_segment(&self, body: &mut RangeBody, offset: u64) -> Result<Bytes, PullError> {
        let download = &self.download;
        let unpadded_length =
            full_segment_length(offset, self.pulls.built_in_limits()) as usize - 1;
        let mut bytes = BytesMut::new();
        while bytes.len() < unpadded_length {
            download.bandwidth_limit.wait_for_capacity().await;
            let Some(chunk) = body
                .read(UPSTREAM_READ_BYTES.min(unpadded_length - bytes.len()))
                .await?
            else {
                break;
            };
            download.bandwidth_limit.record_bytes(chunk.len() as u64);
            download.stats.add_bytes_from_upstream(chunk.len() as u64);
            bytes.extend_from_slice(&chunk);
        }
        bytes.extend_from_slice(&[PADDING]);
        Ok(bytes.freeze())
    }

    /// Returns the stored copy of the segment at `offset`, if any. Fails if it differs from
    /// `bytes`. That can happen, because an upstream may change a file's content without any sign
    /// that it is a new version.
    async fn find_identical(
        &self,
        offset: u64,
        bytes: &Bytes,
    ) -> Result<Option<Arc<Blob>>, PullError> {
        let Some(blob) = self.pulls.find_complete(&self.segment_id(offset)) else {
            return Ok(None);
        };
        let mut is_identical = blob.geometry().length() == bytes.len() as u64;
        for (piece, piece_bytes) in pieces(*blob.geometry(), bytes) {
            let (proof, _) = blob.read_piece(piece).await?;
            is_identical &= proof.digest == HashedBytes::hash(piece_bytes).await?.digest();
        }
        if is_identical {
            Ok(Some(blob))
        } else {
            Err(UpstreamError::FileChanged.into())
        }
    }

    /// Signs and stores a segment, and registers it with its home.
    async fn store_segment(
        &self,
        offset: u64,
        bytes: &Bytes,
        undelivered: &UndeliveredSegments,
    ) -> Result<Arc<Blob>, PullError> {
        let task = self.segment_id(offset);
        let pulls = &self.pulls;
        let geometry = pulls.known_or_new_geometry(&task, bytes.len() as u64)?;
        let blob = loop {
            match pulls.create_blob(task, geometry).await {
                // The segments in `undelivered` can be evicted once the clients have received them,
                // so space becomes free as the clients read on.
                Err(PullError::CacheFull { .. }) if !lock(undelivered).is_empty() => {
                    sleep(times::PULSE).await;
                }
                created => break created?,
            }
        };
        let piece_count = pieces(*blob.geometry(), bytes).count() as u32;
        pulls
            .store_pieces_and_await_completion(&blob, piece_count, bytes.clone())
            .await?;
        pulls
            .reads
            .unknown_length_upstream_reads()
            .record_stored(task);
        self.register_segments().await;
        Ok(blob)
    }

    /// Registers this node as a holder of the last `RECENT_SEGMENTS_MAX` segments that it has
    /// stored, of any file. A segment is skipped if it is registered with its current home already.
    async fn register_segments(&self) {
        let pulls = &self.pulls;
        let recent = lock(&pulls.reads.unknown_length_upstream_reads().recent_segments).clone();
        let may_announce_in_gossip = false;
        for (segment, registered_with) in recent {
            if let Some(home) = pulls.context.tracker.home(&segment)
                && registered_with != Some(home)
                && pulls
                    .register_stored_pieces(home, segment, may_announce_in_gossip)
                    .await
            {
                let mut recent = lock(&pulls.reads.unknown_length_upstream_reads().recent_segments);
                for (_, registered_with) in recent.iter_mut().filter(|(task, _)| *task == segment) {
                    *registered_with = Some(home);
                }
            }
        }
    }
}

/// Splits a segment into pieces, and stops at the first piece that `bytes` does not have in full.
/// `geometry` may describe more bytes than that: it may belong to a longer segment that was stored
/// for the same offset before the file changed.
fn pieces(geometry: Geometry, bytes: &Bytes) -> impl Iterator<Item = (PieceIndex, Bytes)> {
    (0..geometry.pieces())
        .map(PieceIndex)
        .map_while(move |piece| {
            let start = geometry.offset(piece) as usize;
            let end = start + geometry.piece_length(piece) as usize;
            (end <= bytes.len()).then(|| (piece, bytes.slice(start..end)))
        })
}
