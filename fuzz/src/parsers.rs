//! The agent's parsers as the targets need them, private ones among them.
//!
//! Each function reads bytes as the agent does, and gives what came of it in public types. Not here: what has to hold for that;
//! the targets say it.

use std::ops::Range;
use std::path::PathBuf;

use darter_proxy::Proxy;
use darter_proxy::address::Endpoint;
use darter_tracker::{Digest, Geometry, PieceIndex, PieceProof, TaskId};
use darter_upstream as upstream;
use http::{HeaderMap, Request, Uri};
use hyper::body::Body;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::AsyncRead;
use url::Url;

// These files need nothing of the modules around them, so they are read once more, and stay private where they belong.
// Not every function of theirs is used here.
#[allow(dead_code)]
#[path = "../../agent/store/src/journal.rs"]
mod journal;
#[allow(dead_code)]
#[path = "../../agent/proxy/src/range.rs"]
mod range;
#[allow(dead_code)]
#[path = "../../agent/proxy/src/route.rs"]
mod route;

/// The message of a frame, without the length in front.
pub fn frame<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    darter_transport::decode(body).ok()
}

/// A frame, with the length in front; none if it would be too long.
pub fn framed<T: Serialize>(message: &T) -> Option<Vec<u8>> {
    darter_transport::encode(message).ok().map(Vec::from)
}

/// Where a CONNECT wants to go.
pub fn tunnel_target(uri: &Uri) -> Option<Endpoint> {
    Proxy::tunnel_target(uri)
}

/// Whether a request is passed on, as far as its head tells.
pub fn admits<B: Body>(request: &Request<B>) -> bool {
    Proxy::admits(request)
}

/// A client's bytes as they are watched, and whether a head had both a length and a coding.
pub fn watch<I: AsyncRead>(io: I) -> (impl AsyncRead, impl Fn() -> bool) {
    Proxy::watch(io)
}

/// What a Range header asks for of so many bytes: nothing where it is refused, or left to the registry; an empty list for the whole.
pub fn ranges(header: &str, length: u64) -> Option<Vec<Range<u64>>> {
    match range::parse(header) {
        range::Wanted::Whole => Some(Vec::new()),
        range::Wanted::One(spec) => spec.within(length).map(|range| vec![range]),
        range::Wanted::Several(specs) => range::parts(&specs, length),
        range::Wanted::TooMany | range::Wanted::Registrys | range::Wanted::Invalid => None,
    }
}

/// The bytes and the total of a registry's `Content-Range`.
pub fn content_range(headers: &HeaderMap) -> Option<(Range<u64>, u64)> {
    upstream::content_range(headers)
}

/// Where the links of a folder's index lead, and where they would stand below a folder `in`.
pub fn links(index: &Url, html: &str) -> Vec<(Url, PathBuf)> {
    darter_tools::get::leads(index, html)
}

/// What a path is about.
pub enum Route {
    /// A blob of a repository.
    Blob(String, Digest),
    /// A manifest of a repository, and its tag unless it is named by a digest.
    Manifest(String, Option<String>, Option<Digest>),
    /// Nothing that the swarm has to do with.
    Other,
}

/// Judges the path of a request.
pub fn route(path: &str) -> Route {
    match route::route(path) {
        route::Route::Blob { name, digest } => Route::Blob(name, digest),
        route::Route::Manifest { name, digest } => {
            Route::Manifest(name, route::tag(path).map(str::to_owned), digest)
        }
        route::Route::MalformedDigest | route::Route::Other => Route::Other,
    }
}

/// A journal for a blob that is cut in this way and has these pieces.
pub fn journal(task: &TaskId, geometry: &Geometry, pieces: &[PieceProof]) -> Vec<u8> {
    let records = (0..)
        .zip(pieces)
        .map(|(piece, proof)| journal::record(task, geometry, PieceIndex(piece), proof));
    [journal::header(task, geometry)]
        .into_iter()
        .chain(records)
        .collect::<Vec<_>>()
        .concat()
}

/// What the bytes of a journal say, and how long it may get.
pub fn read_journal(
    task: &TaskId,
    bytes: &[u8],
) -> Option<(Geometry, Vec<(PieceIndex, PieceProof)>, u64)> {
    let geometry = journal::read_header(task, bytes)?;
    Some((
        geometry,
        journal::read_records(task, &geometry, bytes),
        journal::length_max(&geometry),
    ))
}
