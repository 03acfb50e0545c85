//! Response bodies: a small buffer, or a blob that is generated chunk by chunk.

use std::num::NonZeroU64;
use std::ops::Range;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use darter_common::lock::lock;
use hyper::body::{Body, Frame, SizeHint};
use tokio::time::{Instant, Sleep};

use super::super::image::DemoBlob;
use super::stats::OpenResponseGuard;

/// The chunk size: a few TLS records, which keeps the memory per connection low.
const CHUNK_BYTES: u64 = 64 << 10;

/// The chunk frequency under a rate limit, so that a slow blob arrives smoothly.
const CHUNKS_PER_SECOND: u64 = 50;

/// A buffer that counts its bytes as the connection consumes them.
#[derive(Debug)]
pub(super) struct Chunk {
    bytes: Bytes,
    taken: Option<Arc<AtomicU64>>,
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.bytes.remaining()
    }

    fn chunk(&self) -> &[u8] {
        self.bytes.chunk()
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        if let Some(taken) = &self.taken {
            taken.fetch_add(count as u64, Ordering::Relaxed);
        }
    }
}

/// A blob's rate limit, shared by its readers and tracked as the next free instant.
#[derive(Debug)]
pub(super) struct Pace {
    bytes_per_second: NonZeroU64,
    free: Mutex<Instant>,
}

impl Pace {
    pub(super) fn new(bytes_per_second: NonZeroU64) -> Self {
        Self {
            bytes_per_second,
            free: Mutex::new(Instant::now()),
        }
    }

    /// Reserves the time for `bytes` and returns when they may be sent.
    fn book(&self, bytes: u64) -> Instant {
        let mut free = lock(&self.free);
        let start = (*free).max(Instant::now());
        *free = start + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second.get() as f64);
        *free
    }

    fn chunk_bytes(&self) -> u64 {
        (self.bytes_per_second.get() / CHUNKS_PER_SECOND).clamp(1, CHUNK_BYTES)
    }
}

/// A response body.
pub(super) enum ResponseBody {
    /// Bytes that are not counted.
    Held(Option<Bytes>),
    /// Part of a blob.
    Blob(Box<RangeStream>),
}

/// A range of a blob as a response's body.
pub(super) struct RangeStream {
    pub(super) blob: DemoBlob,
    /// The range that is still to be generated.
    pub(super) left: Range<u64>,
    /// The offset of the byte to corrupt.
    pub(super) wrong: Option<u64>,
    pub(super) pace: Option<Arc<Pace>>,
    /// The timer for the next chunk under a rate limit.
    pub(super) due: Option<Pin<Box<Sleep>>>,
    /// A flag to set after the last byte, if this is the whole blob.
    pub(super) warms: Option<Arc<AtomicBool>>,
    pub(super) taken: Arc<AtomicU64>,
    /// Counts this response as open until the body is dropped.
    pub(super) _open: OpenResponseGuard,
}

impl ResponseBody {
    pub(super) fn empty() -> Self {
        Self::Held(None)
    }
}

impl RangeStream {
    fn poll_chunk(&mut self, context: &mut Context<'_>) -> Poll<Option<Chunk>> {
        if self.left.is_empty() {
            return Poll::Ready(None);
        }
        let most = self
            .pace
            .as_ref()
            .map_or(CHUNK_BYTES, |pace| pace.chunk_bytes());
        let range = self.left.start..self.left.end.min(self.left.start + most);
        if let Some(pace) = &self.pace {
            let due = self.due.get_or_insert_with(|| {
                Box::pin(tokio::time::sleep_until(pace.book(range.end - range.start)))
            });
            ready!(due.as_mut().poll(context));
            self.due = None;
        }
        self.left.start = range.end;
        if let Some(warm) = self.warms.as_ref().filter(|_| self.left.is_empty()) {
            warm.store(true, Ordering::Release);
        }
        Poll::Ready(Some(Chunk {
            bytes: self.bytes(&range),
            taken: Some(Arc::clone(&self.taken)),
        }))
    }

    fn bytes(&self, range: &Range<u64>) -> Bytes {
        let bytes = self.blob.read(range.clone());
        let Some(wrong) = self.wrong.filter(|wrong| range.contains(wrong)) else {
            return bytes;
        };
        let mut bytes = Vec::from(bytes);
        // The byte is inside this chunk, which is at most CHUNK_BYTES long.
        bytes[(wrong - range.start) as usize] ^= 1;
        bytes.into()
    }
}

impl Body for ResponseBody {
    type Data = Chunk;
    type Error = std::convert::Infallible;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        let chunk = match self.get_mut() {
            Self::Held(bytes) => bytes.take().map(|bytes| Chunk { bytes, taken: None }),
            Self::Blob(part) => ready!(part.poll_chunk(context)),
        };
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.size_hint().exact() == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(match self {
            Self::Held(bytes) => bytes.as_ref().map_or(0, |bytes| bytes.len() as u64),
            Self::Blob(part) => part.left.end - part.left.start,
        })
    }
}
