//! Wrappers around the agent's parsers, including private ones.
//!
//! Each function parses bytes as the agent does and returns public types. The targets check the
//! invariants.

use std::ops::Range;
use std::path::PathBuf;

use darter_common::server::Server;
use darter_proxy::Proxy;
use darter_tracker::{Geometry, PieceIndex, PieceProof, TaskId};
use darter_upstream as upstream;
use http::{HeaderMap, Request, Uri};
use hyper::body::Body;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::AsyncRead;
use url::Url;

// These files are self-contained, so they are compiled again here and stay private in their crates.
// Some of their functions are unused here.
#[allow(dead_code)]
#[path = "../../agent/crates/store/src/journal.rs"]
mod journal;
#[allow(dead_code)]
#[path = "../../agent/crates/proxy/src/range.rs"]
mod range;

type Proofs = Vec<(PieceIndex, PieceProof)>;

/// Decodes a frame without its length prefix.
pub(crate) fn frame<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    darter_transport::decode(body).ok()
}

/// Encodes a frame with its length prefix. Returns `None` if it is too long.
pub(crate) fn framed<T: Serialize>(message: &T) -> Option<Vec<u8>> {
    darter_transport::encode(message).ok().map(Vec::from)
}

/// Returns the target of a CONNECT.
pub(crate) fn tunnel_target(uri: &Uri) -> Option<Server> {
    Proxy::tunnel_target(uri)
}

/// Returns whether the proxy accepts a request's head.
pub(crate) fn admits<B: Body>(request: &Request<B>) -> bool {
    Proxy::admits(request)
}

/// Wraps a client stream. The closure returns whether a head had both a length and a transfer
/// coding.
pub(crate) fn watch<I: AsyncRead>(io: I) -> (impl AsyncRead, impl Fn() -> bool) {
    Proxy::detect_ambiguous_framing(io)
}

/// Resolves a `Range` header against a length. Returns `None` if it is rejected or left to the
/// registry, and an empty list for the whole blob.
pub(crate) fn ranges(header: &str, length: u64) -> Option<Vec<Range<u64>>> {
    match range::parse(header) {
        range::RangeRequest::Whole => Some(Vec::new()),
        range::RangeRequest::One(spec) => spec.within(length).map(|range| vec![range]),
        range::RangeRequest::Several(specs) => range::resolve(&specs, length),
        range::RangeRequest::TooMany
        | range::RangeRequest::Unsupported
        | range::RangeRequest::Invalid => None,
    }
}

/// Returns the range and total of a registry's `Content-Range`.
pub(crate) fn content_range(headers: &HeaderMap) -> Option<(Range<u64>, u64)> {
    upstream::content_range(headers)
}

/// Returns the links of an index page, each with its local path under a directory `in`.
pub(crate) fn links(index: &Url, html: &str) -> Vec<(Url, PathBuf)> {
    darter_tools::get::index_links(index, html)
}

/// Encodes a journal for a blob with this layout and these pieces.
pub(crate) fn journal(task: &TaskId, geometry: &Geometry, pieces: &[PieceProof]) -> Vec<u8> {
    let records = (0..)
        .zip(pieces)
        .map(|(piece, proof)| journal::encode_record(task, geometry, PieceIndex(piece), proof));
    [journal::encode_header(task, geometry)]
        .into_iter()
        .chain(records)
        .collect::<Vec<_>>()
        .concat()
}

/// Decodes a journal and returns its maximum length too.
pub(crate) fn read_journal(task: &TaskId, bytes: &[u8]) -> Option<(Geometry, Proofs, u64)> {
    let geometry = journal::read_header(task, bytes)?;
    Some((
        geometry,
        journal::read_records(task, &geometry, bytes),
        journal::proof_records_end(&geometry),
    ))
}
