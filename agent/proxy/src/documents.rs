//! Small responses that are saved for an outage as they pass: a hub's listings and small files, and
//! a registry's referrers. The body is a blob in the cache, and the caller records the rest as a
//! fact.

use std::io::Read as _;

use bytes::{Bytes, BytesMut};
use darter_common::hash::sha256;
use darter_images::fact::SavedResponse;
use darter_tracker::{Digest, TaskId};
use darter_upstream::is_encoded;
use flate2::read::MultiGzDecoder;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::header::CONTENT_ENCODING;
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};

use crate::adapter::{Services, claimed_task};
use crate::authorize::Repository;
use crate::body::{self, AnswerBody};
use crate::buffers::{ALLOWANCE_BYTES, BufferBudget, BufferReservation};
use crate::wanted::list;

/// The longest document: the listing of a repository with about 100,000 files.
pub(crate) const DOCUMENT_BYTES_MAX: usize = 8 << 20;

/// Domain separator for these task names.
const CONTEXT: &str = "darter: a document of a repository";

/// The headers that are saved. They describe the content, and are the same for all clients.
const SAVED_HEADERS: [&str; 14] = [
    "accept-ranges",
    "cache-control",
    "content-disposition",
    "content-type",
    "docker-distribution-api-version",
    "etag",
    "last-modified",
    "link",
    "oci-filters-applied",
    "vary",
    "x-error-code",
    "x-linked-etag",
    "x-linked-size",
    "x-repo-commit",
];

/// Describes a response whose body has this length and digest.
pub(crate) fn describe(
    status: StatusCode,
    headers: &HeaderMap,
    length: u64,
    digest: Option<Digest>,
) -> SavedResponse {
    let named = |name: &'static str| {
        let values = headers.get_all(name).iter();
        values.filter_map(move |it| Some((name.to_owned(), it.to_str().ok()?.to_owned())))
    };
    SavedResponse {
        status: status.as_u16(),
        headers: SAVED_HEADERS.into_iter().flat_map(named).collect(),
        length,
        digest,
    }
}

/// Returns the headers of a saved response.
pub(crate) fn headers(saved: &SavedResponse) -> HeaderMap {
    let parse = |(name, value): &(String, String)| {
        let name = SAVED_HEADERS.into_iter().find(|it| it == name)?;
        Some((
            HeaderName::from_static(name),
            HeaderValue::try_from(value).ok()?,
        ))
    };
    saved.headers.iter().filter_map(parse).collect()
}

/// Passes a response on, and saves its body once that is complete. `record` then gets its
/// description and its body, or `None` if it is too long or unreadable.
pub(crate) fn saving(
    services: &Services,
    repository: &Repository,
    response: Response<AnswerBody>,
    record: impl FnOnce(Option<(SavedResponse, &[u8])>) + Send + 'static,
) -> Response<AnswerBody> {
    let (head, source) = response.into_parts();
    let (blobs, repository) = (services.blobs.clone(), repository.clone());
    let (status, headers) = (head.status, head.headers.clone());
    let finish = move |bytes: Option<Bytes>| {
        let Some(bytes) = bytes.and_then(|it| decoded(it, &headers)) else {
            return record(None);
        };
        let digest = sha256(&bytes);
        if let Some(task) = task(&repository, digest)
            && !bytes.is_empty()
        {
            blobs.keep(task, bytes.clone());
        }
        let saved = describe(status, &headers, bytes.len() as u64, Some(digest));
        record(Some((saved, &bytes)));
    };
    let (chunks, length) = body::into_chunks(source);
    let copy = BodyCopy {
        bytes: Some(BytesMut::new()),
        missing: length,
        budget: services.forwarder.buffers.clone(),
        reservation: None,
        finish: Some(finish),
    };
    let chunks = stream::unfold((chunks, copy), async |(mut chunks, mut copy)| {
        let next = chunks.next().await;
        match &next {
            Some(Ok(bytes)) => copy.push(bytes),
            Some(Err(_)) => copy.finish = None,
            None => copy.end(),
        }
        Some((next?, (chunks, copy)))
    });
    Response::from_parts(head, body::streamed(chunks, length))
}

/// Reads the body of a saved response from the cluster.
pub(crate) async fn read(
    services: &Services,
    repository: &Repository,
    saved: &SavedResponse,
) -> Option<Bytes> {
    let length = usize::try_from(saved.length).ok();
    let length = length.filter(|it| *it <= DOCUMENT_BYTES_MAX)?;
    if length == 0 {
        return Some(Bytes::new());
    }
    let (task, blobs) = (task(repository, saved.digest?)?, services.blobs.clone());
    let reservation = services.forwarder.buffers.reserve(length)?;
    let chunks = blobs.open_from_peers(task, saved.length).await.ok()?;
    let chunks: Vec<Bytes> = chunks.try_collect().await.ok()?;
    Some(reservation.hold(chunks.concat().into()))
}

/// A copy of a body that is passing.
struct BodyCopy<F> {
    /// `None` once it has grown too long.
    bytes: Option<BytesMut>,
    /// The bytes that are still to come. Nobody asks for more after the last of them.
    missing: Option<u64>,
    budget: BufferBudget,
    reservation: Option<BufferReservation>,
    finish: Option<F>,
}

impl<F: FnOnce(Option<Bytes>)> BodyCopy<F> {
    fn push(&mut self, chunk: &[u8]) {
        let length = self.bytes.as_ref().map_or(0, |it| it.len() + chunk.len());
        if length > ALLOWANCE_BYTES && self.reservation.is_none() {
            self.reservation = self.budget.reserve(DOCUMENT_BYTES_MAX);
        }
        if length > DOCUMENT_BYTES_MAX || length > ALLOWANCE_BYTES && self.reservation.is_none() {
            (self.bytes, self.reservation) = (None, None);
        }
        if let Some(bytes) = &mut self.bytes {
            bytes.extend_from_slice(chunk);
        }
        self.missing = self.missing.map(|it| it.saturating_sub(chunk.len() as u64));
        if self.missing == Some(0) {
            self.end();
        }
    }

    fn end(&mut self) {
        if let Some(finish) = self.finish.take_if(|_| self.missing.unwrap_or(0) == 0) {
            finish(self.bytes.take().map(BytesMut::freeze));
        }
    }
}

fn decoded(bytes: Bytes, headers: &HeaderMap) -> Option<Bytes> {
    if !list(headers, &CONTENT_ENCODING).eq(["gzip"]) {
        return (!is_encoded(headers)).then_some(bytes);
    }
    let (mut decoder, mut plain) = (MultiGzDecoder::new(&bytes[..]), Vec::new());
    let limit = DOCUMENT_BYTES_MAX as u64 + 1;
    decoder.by_ref().take(limit).read_to_end(&mut plain).ok()?;
    (plain.len() <= DOCUMENT_BYTES_MAX).then(|| plain.into())
}

fn task(repository: &Repository, digest: Digest) -> Option<TaskId> {
    let Repository { registry, name, .. } = repository;
    let mut source = blake3::Hasher::new_derive_key(CONTEXT);
    claimed_task(
        digest,
        source.update(format!("{registry}/{name}").as_bytes()),
    )
}
