//! Verifies a hub's file that is not in LFS. Its entity tag is git's SHA-1 of it, which a task's ID
//! cannot hold, so the proxy reads the cluster's whole copy before it serves any of it.
//!
//! A mirror's tag may only look like such a hash. So after a mismatch the hub is asked again, and
//! if it repeats the bytes, the file counts as one without a digest: each later download compares
//! its ends.

use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};
use bytes::Bytes;
use darter_exchange::pull::{BlobRequest, CorruptionEvidence, ReadIntent};
use darter_swarm::hash::add_field;
use darter_tracker::TaskId;
use darter_upstream::{Upstream, UpstreamRequest};
use futures_util::{Stream, TryStreamExt as _};
use http::header::ETAG;
use http::{Method, StatusCode};
use http_body_util::BodyExt as _;
use tokio::time::timeout;
use tracing::Instrument as _;

use super::file_url;
use super::metadata::HubFile;
use super::requests::whole_unconditional_request;
use crate::adapter::{Content, Services};
use crate::authorize::Repository;
use crate::file::ends::{self, Comparison};

/// How long a client waits for the check before the hub serves it. huggingface_hub gives up after
/// ten seconds without a byte.
const CHECK_TIMEOUT: Duration = Duration::from_secs(8);

/// A wrong copy is fetched once more.
const ATTEMPTS: usize = 2;

/// The hash that a file's entity tag claims.
pub(super) struct GitHash {
    expected: String,
    length: u64,
}

impl GitHash {
    /// Returns `None` if the file's entity tag is no such hash. A mirror may use the commit as one.
    pub(super) fn of(file: &HubFile) -> Option<Self> {
        let tag = file.headers.get(ETAG)?.to_str().ok()?.trim_matches('"');
        Self::new(tag, file.length).filter(|_| file_url::named_commit(&file.headers) != Some(tag))
    }

    pub(super) fn new(tag: &str, length: u64) -> Option<Self> {
        let is_hash = tag.len() == 40 && tag.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_hash.then(|| Self {
            expected: tag.to_ascii_lowercase(),
            length,
        })
    }

    /// Returns the task of the file at `path`. It follows from any listing that has the file, so no
    /// fact records it, and all commits share it.
    pub(super) fn task(&self, repository: &Repository, path: &str) -> TaskId {
        let scope = repository.fact_scope();
        let path = path.trim_start_matches('/');
        let mut name = blake3::Hasher::new_derive_key("darter: a hub's file by git's hash");
        for field in [&scope.server, &scope.repository, path, &self.expected] {
            add_field(&mut name, field.as_bytes());
        }
        name.update(&self.length.to_le_bytes());
        TaskId::file(name.finalize().into())
    }

    pub(super) fn matches(&self, body: &[u8]) -> bool {
        self.hash_of(body) == self.expected
    }

    fn hash_of(&self, body: &[u8]) -> String {
        let mut hasher = self.hasher();
        hasher.update(body);
        hex(hasher)
    }

    /// Calls `accept` in the background if the hub repeats a `body` that does not match.
    pub(super) fn accept_if_repeated(
        self,
        body: &[u8],
        upstream: Arc<Upstream>,
        request: UpstreamRequest,
        accept: impl FnOnce() + Send + 'static,
    ) {
        let hash = self.hash_of(body);
        let compare = async move {
            if self.hash_at_hub(&upstream, &request).await == Some(hash) {
                accept();
            }
        };
        tokio::spawn(timeout(CHECK_TIMEOUT, compare).in_current_span());
    }

    /// Downloads `content` through the swarm, and returns whether the cached copy is right. All
    /// members discard a wrong copy.
    pub(super) async fn verify(&self, services: &Services, content: &Content, length: u64) -> bool {
        let Some(task) = content.task else {
            return false;
        };
        let request = BlobRequest {
            is_file: true,
            // The client reads the stored copy afterwards.
            intent: ReadIntent {
                waits_for_slow_disk: true,
                ..ReadIntent::default()
            },
            ..BlobRequest::whole(task, length, content.upstream_request.clone())
        };
        let blobs = || services.blobs.clone();
        let attempts = async {
            for _ in 0..ATTEMPTS {
                let chunks = blobs().open(request.clone()).await.ok()?;
                let cached = self.hash(chunks).await?;
                if cached == self.expected {
                    return Some(());
                }
                // The task's note has the hash of the bytes that the hub has repeated.
                let repeated = blobs().read_note(task).await;
                let request = &content.upstream_request;
                let is_download = true;
                if repeated.is_some_and(|note| note.text == cached.as_bytes())
                    && ends::compare(services, request, task, length, is_download).await
                        == Comparison::Current(task)
                {
                    return Some(());
                }
                let fresh = self.hash_at_hub(&services.upstream, request);
                if fresh.await? == cached {
                    blobs().write_note(task, Some(cached.into())).await;
                    return Some(());
                }
                let evidence = CorruptionEvidence::cached_file_is_wrong(length);
                blobs().report_wrong_bytes(task, evidence).await;
            }
            None
        };
        timeout(CHECK_TIMEOUT, attempts).await == Ok(Some(()))
    }

    /// Hashes a new response of the hub.
    async fn hash_at_hub(&self, upstream: &Upstream, request: &UpstreamRequest) -> Option<String> {
        let request = whole_unconditional_request(request, request.url.clone());
        let extra_headers = None;
        let followed = upstream.request_following_redirects(&Method::GET, &request, extra_headers);
        let response = followed.await.ok()?.response;
        if response.status() != StatusCode::OK {
            return None;
        }
        self.hash(response.into_data_stream()).await
    }

    /// Returns `None` if the stream fails.
    async fn hash<E>(&self, chunks: impl Stream<Item = Result<Bytes, E>>) -> Option<String> {
        let mut chunks = std::pin::pin!(chunks);
        let mut hasher = self.hasher();
        while let Some(chunk) = chunks.try_next().await.ok()? {
            hasher.update(&chunk);
        }
        Some(hex(hasher))
    }

    fn hasher(&self) -> Context {
        let mut hasher = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
        hasher.update(format!("blob {}\0", self.length).as_bytes());
        hasher
    }
}

fn hex(hasher: Context) -> String {
    let hash = hasher.finish();
    String::from_iter(hash.as_ref().iter().map(|byte| format!("{byte:02x}")))
}
