//! The response bodies of the demo's registry: a small buffer, or a blob that is generated chunk by
//! chunk.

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

/// The largest chunk. It fills only a few TLS records, which keeps the memory per connection low.
const CHUNK_BYTES: u64 = 64 << 10;

/// Under a bandwidth limit, chunks are made small enough for this many per second, so that a slow
/// blob arrives smoothly.
const CHUNKS_PER_SECOND: u64 = 50;

/// A buffer that counts its bytes as the connection consumes them.
#[derive(Debug)]
pub(super) struct Chunk {
    bytes: Bytes,
    /// The counter of the bytes that the response has sent, or `None` for a body whose bytes are
    /// not counted.
    sent_bytes: Option<Arc<AtomicU64>>,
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
        if let Some(sent_bytes) = &self.sent_bytes {
            sent_bytes.fetch_add(count as u64, Ordering::Relaxed);
        }
    }
}

/// A blob's bandwidth limit, which all responses with that blob share. Each chunk reserves the time
/// that it takes at this rate.
#[derive(Debug)]
pub(super) struct Pacer {
    bytes_per_second: NonZeroU64,
    reserved_until: Mutex<Instant>,
}

impl Pacer {
    pub(super) fn new(bytes_per_second: NonZeroU64) -> Self {
        Self {
            bytes_per_second,
            reserved_until: Mutex::new(Instant::now()),
        }
    }

    /// Reserves the time that `byte_count` bytes take at this rate, after all earlier reservations.
    /// Returns the end of that time, at which the bytes may be sent.
    fn reserve(&self, byte_count: u64) -> Instant {
        let mut reserved_until = lock(&self.reserved_until);
        let start = (*reserved_until).max(Instant::now());
        *reserved_until =
            start + Duration::from_secs_f64(byte_count as f64 / self.bytes_per_second.get() as f64);
        *reserved_until
    }

    fn chunk_bytes_max(&self) -> u64 {
        (self.bytes_per_second.get() / CHUNKS_PER_SECOND).clamp(1, CHUNK_BYTES)
    }
}

/// A response body.
pub(super) enum ResponseBody {
    /// A small body, such as a manifest, or `None` if nothing is left to send. Its bytes are not
    /// counted.
    InMemory(Option<Bytes>),
    /// A range of a blob.
    Blob(Box<RangeStream>),
}

/// A range of a blob as a response's body.
pub(super) struct RangeStream {
    pub(super) blob: DemoBlob,
    /// The range that is still to be generated.
    pub(super) remaining: Range<u64>,
    /// The offset in the blob of a byte to corrupt, if the registry has been told to serve wrong
    /// bytes.
    pub(super) corrupt_offset: Option<u64>,
    pub(super) pacer: Option<Arc<Pacer>>,
    /// The timer for the next chunk under a bandwidth limit.
    pub(super) next_chunk_timer: Option<Pin<Box<Sleep>>>,
    /// The registry's flag that says whether it has sent this blob whole. The last chunk sets it to
    /// true. The field is `None` if this response has only some of the blob's bytes.
    pub(super) sent_whole_flag: Option<Arc<AtomicBool>>,
    pub(super) sent_bytes: Arc<AtomicU64>,
    /// Counts this response as open until the body is dropped.
    pub(super) _open_response_guard: OpenResponseGuard,
}

impl ResponseBody {
    pub(super) fn empty() -> Self {
        Self::InMemory(None)
    }
}

impl RangeStream {
    fn poll_chunk(&mut self, context: &mut Context<'_>) -> Poll<Option<Chunk>> {
        if self.remaining.is_empty() {
            return Poll::Ready(None);
        }
        let chunk_bytes_max = self
            .pacer
            .as_ref()
            .map_or(CHUNK_BYTES, |pacer| pacer.chunk_bytes_max());
        let start = self.remaining.start;
        let range = start..self.remaining.end.min(start + chunk_bytes_max);
        if let Some(pacer) = &self.pacer {
            let next_chunk_timer = self.next_chunk_timer.get_or_insert_with(|| {
                Box::pin(tokio::time::sleep_until(
                    pacer.reserve(range.end - range.start),
                ))
            });
            ready!(next_chunk_timer.as_mut().poll(context));
            self.next_chunk_timer = None;
        }
        self.remaining.start = range.end;
        if let Some(flag) = self.sent_whole_flag.as_ref()
            && self.remaining.is_empty()
        {
            flag.store(true, Ordering::Release);
        }
        Poll::Ready(Some(Chunk {
            bytes: self.generate(&range),
            sent_bytes: Some(Arc::clone(&self.sent_bytes)),
        }))
    }

    /// Generates the bytes of `range`, with one bit flipped if the range includes `corrupt_offset`.
    fn generate(&self, range: &Range<u64>) -> Bytes {
        let bytes = self.blob.read(range.clone());
        let Some(corrupt_offset) = self
            .corrupt_offset
            .filter(|corrupt_offset| range.contains(corrupt_offset))
        else {
            return bytes;
        };
        let mut bytes = Vec::from(bytes);
        // The cast is safe, because the byte is inside this chunk, which is at most `CHUNK_BYTES`
        // long.
        bytes[(corrupt_offset - range.start) as usize] ^= 1;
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
            Self::InMemory(bytes) => bytes.take().map(|bytes| Chunk {
                bytes,
                sent_bytes: None,
            }),
            Self::Blob(stream) => ready!(stream.poll_chunk(context)),
        };
        Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.size_hint().exact() == Some(0)
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(match self {
            Self::InMemory(bytes) => bytes.as_ref().map_or(0, |bytes| bytes.len() as u64),
            Self::Blob(stream) => stream.remaining.end - stream.remaining.start,
        })
    }
}
