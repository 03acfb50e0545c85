//! Documents: small responses that are saved while they stream to a client, so that they can be
//! served stale during an outage. They are a model hub's listings and small files, and a registry's
//! lists of OCI referrers.
//!
//! The body becomes a blob in the cache. The caller records the status and the headers as a fact.

use std::io::Read as _;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use darter_common::hash::sha256;
use darter_common::headers::list_elements;
use darter_exchange::pull::BlobStream;
use darter_facts::fact::SavedResponse;
use darter_tracker::{Digest, TaskId};
use darter_upstream::has_content_encoding;
use flate2::read::MultiGzDecoder;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::header::{CONTENT_ENCODING, LINK};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};

use crate::adapter::Services;
use crate::authorize::Repository;
use crate::body::{self, ResponseBody};
use crate::buffers::{BufferBudget, BufferReservation, UNRESERVED_BYTES_MAX};
use crate::provider::BlobProvider;

/// Limit on a document's length. It allows for a hub's listing of a repository with about 100,000
/// files.
pub(crate) const DOCUMENT_BYTES_MAX: usize = 8 << 20;

/// A `BodyCopy` reserves its memory from the proxy's `BufferBudget` in steps of this size. Its
/// first `UNRESERVED_BYTES_MAX` bytes need no reservation.
const RESERVATION_STEP_BYTES: usize = 4 * UNRESERVED_BYTES_MAX;

/// The domain separator of the hash that gives a document its task ID.
const TASK_DOMAIN: &str = "darter: a document of a repository";

/// The headers that are saved in a document's fact. They describe the content, and are the same for
/// all clients.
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

/// The query parameters that the URLs for loading a model are known to have. Any other may be a
/// credential, so neither a link with one nor the response to such a URL is saved.
pub(crate) const KNOWN_PARAMETERS: [&str; 8] = [
    "blobs",
    "cursor",
    "download",
    "expand",
    "expand[]",
    "limit",
    "recursive",
    "securityStatus",
];

/// Returns whether a response links to a URL that may contain its client's credentials. Such a
/// response is not saved, because a page without its link would look like the last one.
pub(crate) fn has_private_link(headers: &HeaderMap) -> bool {
    let mut values = headers.get_all(LINK).iter();
    values.any(|value| value.to_str().map_or(true, is_private_link))
}

fn is_private_link(header_value: &str) -> bool {
    header_value.split('<').skip(1).any(|link| {
        let url = link.split('>').next().unwrap_or_default();
        let (before_query, query) = url.split_once('?').unwrap_or((url, ""));
        let mut parameters = form_urlencoded::parse(query.as_bytes());
        before_query.contains(['@', ';'])
            || parameters.any(|(name, _)| !KNOWN_PARAMETERS.contains(&&*name))
    })
}

fn is_private((name, value): &(String, String)) -> bool {
    name == LINK.as_str() && is_private_link(value)
}

/// Returns the `SavedResponse` for a response whose body has this length and, if it is known, this
/// digest.
pub(crate) fn to_saved_response(
    status: StatusCode,
    headers: &HeaderMap,
    length: u64,
    digest: Option<Digest>,
) -> SavedResponse {
    let values_of = |name: &'static str| {
        let values = headers.get_all(name).iter();
        values.filter_map(move |value| Some((name.to_owned(), value.to_str().ok()?.to_owned())))
    };
    let saved_headers = SAVED_HEADERS.into_iter().flat_map(values_of);
    SavedResponse {
        status: status.as_u16(),
        headers: saved_headers.filter(|header| !is_private(header)).collect(),
        length,
        digest,
    }
}

/// Returns the headers of a saved response.
pub(crate) fn headers(saved: &SavedResponse) -> HeaderMap {
    let parse = |(name, value): &(String, String)| {
        // `saved` is part of a fact that may come from a peer, so `SAVED_HEADERS` filters the
        // headers here too.
        let name = SAVED_HEADERS.into_iter().find(|allowed| allowed == name)?;
        Some((
            HeaderName::from_static(name),
            HeaderValue::from_bytes(value.as_bytes()).ok()?,
        ))
    };
    let shareable = saved.headers.iter().filter(|header| !is_private(header));
    shareable.filter_map(parse).collect()
}

/// Returns the same response, and saves its body in the cache once the body has streamed
/// completely. `record` then gets the `SavedResponse`, whose status is always 200, and the
/// decompressed body. If the body is too long, does not fit into the `BufferBudget`, cannot be
/// decompressed, or comes with a private link, nothing is saved. `record` then gets an `Err` with
/// the start of the body, from which the caller may still learn something.
pub(crate) fn save_while_streaming(
    services: &Services,
    repository: &Repository,
    response: Response<ResponseBody>,
    record: impl FnOnce(Result<(SavedResponse, &[u8]), &[u8]>) + Send + 'static,
) -> Response<ResponseBody> {
    let blobs = services.blobs.clone();
    let repository = repository.clone();
    let headers = response.headers().clone();
    let finish = move |bytes, is_whole| match decode(bytes, &headers) {
        Ok(bytes) if is_whole && !has_private_link(&headers) => {
            let saved = store(&blobs, &repository, &headers, bytes.clone());
            record(Ok((saved, &bytes)));
        }
        Ok(first_bytes) | Err(first_bytes) => record(Err(&first_bytes)),
    };
    copy_while_streaming(services, response, finish)
}

/// Returns the same response, and copies its body while that streams. At the end, `finish` gets the
/// copy, and whether the copy has the whole body. It has only the start of a body that exceeds
/// `DOCUMENT_BYTES_MAX` or does not fit into the `BufferBudget`. `finish` is not called if the body
/// fails or is dropped early.
pub(crate) fn copy_while_streaming(
    services: &Services,
    response: Response<ResponseBody>,
    finish: impl FnOnce(Bytes, bool) + Send + 'static,
) -> Response<ResponseBody> {
    let (head, original) = response.into_parts();
    let (chunks, length) = body::into_chunks(original);
    let copy = BodyCopy {
        bytes: BytesMut::new(),
        is_whole: true,
        remaining_bytes: length,
        budget: services.forwarder.buffers.clone(),
        reservations: Vec::new(),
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

/// Starts to store the body of a 200 in the cache, and returns the `SavedResponse` that refers to
/// it. A body that is empty or exceeds `DOCUMENT_BYTES_MAX` is not stored.
pub(crate) fn store(
    blobs: &Arc<dyn BlobProvider>,
    repository: &Repository,
    headers: &HeaderMap,
    body: Bytes,
) -> SavedResponse {
    let digest = sha256(&body);
    let saved = to_saved_response(StatusCode::OK, headers, body.len() as u64, Some(digest));
    if let Some(task) = task(repository, digest, saved.length) {
        blobs.clone().store_in_background(task, body);
    }
    saved
}

/// Returns the task of a document, or `None` if the document is empty and needs no task, is too
/// long, or has a SHA-512 digest.
pub(crate) fn task(repository: &Repository, digest: Digest, length: u64) -> Option<TaskId> {
    let has_task = (1..=DOCUMENT_BYTES_MAX as u64).contains(&length);
    repository.task(TASK_DOMAIN, digest).filter(|_| has_task)
}

/// Opens the body of a saved response, from this node's cache or from peers. This waits for the
/// first bytes, so that the caller learns whether any member has the body before it starts a
/// response.
pub(crate) async fn open(
    blobs: &Arc<dyn BlobProvider>,
    repository: &Repository,
    saved: &SavedResponse,
) -> Option<BlobStream> {
    // Stored facts may have such a link.
    if saved.headers.iter().any(is_private) {
        return None;
    }
    let length = saved.length;
    if length == 0 {
        return Some(Box::pin(stream::empty()));
    }
    let task = task(repository, saved.digest?, length)?;
    let mut chunks = blobs.clone().open_from_peers(task, length).await.ok()?;
    let first = chunks.next().await?.ok()?;
    Some(Box::pin(stream::iter([Ok(first)]).chain(chunks)))
}

/// Reads the body of a saved response into memory, from this node's cache or from peers. Returns
/// `None` if no member delivers the body, or if it does not fit into the `BufferBudget`.
pub(crate) async fn read(
    services: &Services,
    repository: &Repository,
    saved: &SavedResponse,
) -> Option<Bytes> {
    let chunks = open(&services.blobs, repository, saved).await?;
    let reservation = services.forwarder.buffers.reserve(saved.length as usize)?;
    let chunks: Vec<Bytes> = chunks.try_collect().await.ok()?;
    Some(reservation.attach_to(chunks.concat().into()))
}

/// A copy of a body that is streaming to a client.
struct BodyCopy<F> {
    bytes: BytesMut,
    /// Whether all bytes so far were within the budget and the limit for a document. If not, only
    /// the first [`UNRESERVED_BYTES_MAX`] remain in `bytes`.
    is_whole: bool,
    /// The number of bytes still to come, if the length is known. hyper stops polling a body after
    /// the last of them, so the stream never yields `None`, and only this count shows the end.
    remaining_bytes: Option<u64>,
    budget: BufferBudget,
    reservations: Vec<BufferReservation>,
    /// The callback for the end of the body. It is `None` once it has been called, or the body has
    /// failed.
    finish: Option<F>,
}

impl<F: FnOnce(Bytes, bool)> BodyCopy<F> {
    fn push(&mut self, chunk: &[u8]) {
        if self.is_whole {
            self.bytes.extend_from_slice(chunk);
            if !self.reserve() {
                self.bytes = self.bytes[..UNRESERVED_BYTES_MAX].into();
                self.is_whole = false;
                self.reservations.clear();
            }
        }
        self.remaining_bytes = self
            .remaining_bytes
            .map(|bytes| bytes.saturating_sub(chunk.len() as u64));
        if self.remaining_bytes == Some(0) {
            self.end();
        }
    }

    /// Reserves memory for the bytes copied so far, of which the first [`UNRESERVED_BYTES_MAX`]
    /// need no reservation. Returns `false` if they exceed the budget or the limit for a document.
    fn reserve(&mut self) -> bool {
        while self.bytes.len()
            > UNRESERVED_BYTES_MAX + self.reservations.len() * RESERVATION_STEP_BYTES
        {
            let Some(reservation) = self.budget.reserve(RESERVATION_STEP_BYTES) else {
                return false;
            };
            self.reservations.push(reservation);
        }
        self.bytes.len() <= DOCUMENT_BYTES_MAX
    }

    /// Calls `finish`, unless the body is shorter than its announced length.
    fn end(&mut self) {
        let is_cut_short = self.remaining_bytes.is_some_and(|bytes| bytes > 0);
        if !is_cut_short && let Some(finish) = self.finish.take() {
            finish(std::mem::take(&mut self.bytes).freeze(), self.is_whole);
            self.reservations.clear();
        }
    }
}

/// Decompresses a body. If that fails or the result is too long, the error has as much of the
/// body's start as could be decompressed.
pub(crate) fn decode(bytes: Bytes, headers: &HeaderMap) -> Result<Bytes, Bytes> {
    if !list_elements(headers, &CONTENT_ENCODING).eq(["gzip"]) {
        // No content encoding other than gzip can be decoded here.
        return if has_content_encoding(headers) {
            Err(Bytes::new())
        } else {
            Ok(bytes)
        };
    }
    let mut decoder = MultiGzDecoder::new(&bytes[..]);
    let mut decompressed = Vec::new();
    // One byte more than the limit shows that the body is too long.
    let limit = DOCUMENT_BYTES_MAX as u64 + 1;
    match decoder.by_ref().take(limit).read_to_end(&mut decompressed) {
        Ok(..=DOCUMENT_BYTES_MAX) => Ok(decompressed.into()),
        _ => Err(decompressed.into()),
    }
}
