//! Fetches a range, or a file without a digest, again for `Cache-Control: no-cache`.
//!
//! No digest covers these, so wrong bytes from the source can stay in the cluster. The client
//! receives the source's bytes, which are compared with the cluster's. If the source twice sends
//! the same different bytes, the members discard the copies that contain the old ones.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use darter_store::{Blob, BlobStatus};
use darter_swarm::times;
use darter_tracker::{Bitmap, PieceDigest, PieceIndex};
use darter_upstream::{RangeBody, SourceError};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::HeaderMap;
use http::header::{CACHE_CONTROL, RANGE, USER_AGENT};

use super::account::Inflow;
use super::resume::is_long_tail;

use super::error::PullError;
use super::handle::Pulls;
use super::request::{BlobRequest, BlobStream};
use super::wrong_copies::WrongCopy;

/// Programs that send `no-cache` with ordinary downloads, and check them against checksums of their
/// own. Their files would never be shared.
const ALWAYS_NO_CACHE: [&[u8]; 3] = [b"Apache-Maven/", b"Gradle/", b"Debian APT-"];

impl Pulls {
    /// Opens a blob, or a part whose bytes are counted towards `file`.
    pub(super) async fn open_for(
        self: &Arc<Self>,
        request: BlobRequest,
        file: Option<Arc<Inflow>>,
    ) -> Result<BlobStream, PullError> {
        if !wants_fresh_range(&request.origin.headers) {
            return self.open_cached(request, file).await;
        }
        let task = request.task;
        let was_running = self.has_readers(&task);
        let stored = self.context.store.look(&task);
        let cached = self.open_cached(request.clone(), file).await?;
        let Some(blob) = self.context.store.find(&task) else {
            return Ok(cached);
        };
        let is_whole = request.range == (0..request.length) || is_long_tail(&request, self.sizes());
        if is_verified(&blob) || task.content().is_some() && is_whole {
            return Ok(cached);
        }
        let pieces = blob.geometry().pieces();
        let range = RefreshedRange {
            pulls: self.clone(),
            older: match stored {
                _ if was_running => Bitmap::full(pieces),
                Some((_, held)) => held,
                None => Bitmap::new(pieces),
            },
            request,
            blob,
            cached,
            source: None,
            has_ranges: true,
            compared: None,
            wrong: BTreeMap::new(),
        };
        let next = async |mut range: RefreshedRange| Ok(range.next().await?.map(|it| (it, range)));
        Ok(stream::try_unfold(range, next).boxed())
    }
}

pub(super) fn wants_fresh_range(client: &HeaderMap) -> bool {
    let values = client.get_all(CACHE_CONTROL).iter();
    let mut directives = values.flat_map(|it| it.to_str().unwrap_or_default().split(','));
    let program = client.get(USER_AGENT).map_or(&[][..], |it| it.as_bytes());
    let is_habit = ALWAYS_NO_CACHE.iter().any(|it| program.starts_with(it));
    (client.contains_key(RANGE) || !is_habit)
        && directives.any(|it| it.trim().eq_ignore_ascii_case("no-cache"))
}

fn is_verified(blob: &Blob) -> bool {
    blob.task().content().is_some() && blob.state().borrow().outcome == BlobStatus::Complete
}

/// One client's read of a range from both the cluster and the source.
struct RefreshedRange {
    pulls: Arc<Pulls>,
    /// Its range is the part that has not been returned.
    request: BlobRequest,
    blob: Arc<Blob>,
    /// The pieces that this node may have received before the request.
    older: Bitmap,
    cached: BlobStream,
    /// The rest of the range, from the first piece that was not fetched for this request.
    source: Option<RangeBody>,
    /// Whether the source may serve ranges.
    has_ranges: bool,
    /// The piece that is being compared.
    compared: Option<(PieceIndex, PieceDigest)>,
    /// The pieces to report, each with its digest unless it was still arriving.
    wrong: BTreeMap<PieceIndex, Option<PieceDigest>>,
}

impl RefreshedRange {
    async fn next(&mut self) -> Result<Option<Bytes>, PullError> {
        if self.request.range.is_empty() {
            return Ok(None);
        }
        let Some(cached) = self.cached.try_next().await? else {
            return Ok(None);
        };
        let bytes = self.compare(cached).await?;
        self.request.range.start += bytes.len() as u64;
        // The client's next request must not find the wrong pieces.
        if self.request.range.is_empty() && !self.wrong.is_empty() {
            // This waits for the last piece to be stored.
            let _ = self.cached.next().await;
            self.report().await;
            self.wrong.clear();
        }
        Ok(Some(bytes))
    }

    /// Returns the bytes to send in place of a chunk of the cache, which lies within one piece.
    async fn compare(&mut self, cached: Bytes) -> Result<Bytes, SourceError> {
        let rest = self.request.range.clone();
        let piece = self.blob.geometry().piece_at(rest.start);
        let received = self.pulls.received(self.blob.task());
        let is_fresh = !self.older.contains(piece) && received.is_some_and(|it| it.from_peers == 0);
        if self.source.is_none() && (is_fresh || !self.has_ranges) {
            return Ok(cached);
        }
        // Another request may discard the copy while this one waits for the source.
        if self.compared.is_none_or(|(last, _)| last != piece) {
            self.compared = digest_of(&self.blob, piece).await.map(|it| (piece, it));
        }
        let mut source = match self.source.take() {
            Some(source) => source,
            None => match self.fetch(rest.clone()).await {
                // The client would otherwise get the whole file for each range.
                Err(SourceError::NoRange) => {
                    self.has_ranges = false;
                    return Ok(cached);
                }
                source => source?,
            },
        };
        let fresh = read_exactly(&mut source, cached.len()).await?;
        self.source = Some(source);
        if fresh == cached || is_verified(&self.blob) {
            return Ok(cached);
        }
        if self.wrong.is_empty() {
            let mut again = self
                .fetch(rest.start..rest.start + cached.len() as u64)
                .await?;
            match read_exactly(&mut again, cached.len()).await? {
                again if again == cached => return Ok(cached),
                again if again == fresh => {}
                _ => return Err(SourceError::Broken("its bytes differ every time")),
            }
        }
        self.wrong
            .insert(piece, self.compared.map(|(_, digest)| digest));
        Ok(fresh)
    }

    /// Takes `&mut self` because a stream cannot be shared between threads.
    async fn fetch(&mut self, range: Range<u64>) -> Result<RangeBody, SourceError> {
        let BlobRequest { origin, length, .. } = &self.request;
        let upstream = &self.pulls.context.upstream;
        upstream.fetch_urgent(origin, range, *length).await
    }

    /// Tells all members, including this one, of the wrong pieces.
    fn report(&self) -> impl Future<Output = ()> + use<> {
        let (pulls, blob, wrong) = (self.pulls.clone(), self.blob.clone(), self.wrong.clone());
        async move {
            let (task, mut pieces) = (*blob.task(), Vec::new());
            for (piece, mut digest) in wrong {
                if digest.is_none() {
                    digest = digest_of(&blob, piece).await;
                }
                pieces.extend(digest.map(|it| (piece, it)));
            }
            let copies = [WrongCopy { task, pieces }];
            pulls.discard_wrong(&copies).await;
            pulls.report_wrong(&copies).await;
        }
    }
}

/// Reports the wrong pieces of a response that ends early. The timeout keeps such reports from piling up.
impl Drop for RefreshedRange {
    fn drop(&mut self) {
        if !self.wrong.is_empty() {
            let report = tokio::time::timeout(times::MEMORY, self.report());
            let stopping = self.pulls.stopping.clone();
            self.pulls
                .loops
                .spawn(stopping.run_until_cancelled_owned(report));
        }
    }
}

async fn digest_of(blob: &Arc<Blob>, piece: PieceIndex) -> Option<PieceDigest> {
    let (proof, _) = blob.piece(piece).await.ok()?;
    Some(proof.digest)
}

async fn read_exactly(body: &mut RangeBody, length: usize) -> Result<Bytes, SourceError> {
    let mut bytes = BytesMut::with_capacity(length);
    while bytes.len() < length {
        let part = body.read(length - bytes.len()).await?;
        bytes.extend_from_slice(&part.ok_or(SourceError::Broken("the body ended early"))?);
    }
    Ok(bytes.freeze())
}
