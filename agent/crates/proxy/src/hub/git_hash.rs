//! Verifies a hub's file that is not in LFS. Its entity tag is git's SHA-1 of it, which a task's ID
//! cannot hold, so the proxy reads the cluster's whole copy before it serves any of it.

use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA1_FOR_LEGACY_USE_ONLY};
use darter_exchange::pull::{BlobRequest, CorruptionEvidence, PullError, ReadIntent};
use futures_util::TryStreamExt as _;
use http::header::ETAG;
use tokio::time::timeout;

use super::file_url;
use super::metadata::HubFile;
use crate::adapter::{Content, Services};

/// How long a client waits for the check before the hub serves it. huggingface_hub gives up after
/// ten seconds without a byte.
const CHECK_TIMEOUT: Duration = Duration::from_secs(8);

/// After a mismatch, the file is fetched once more.
const ATTEMPTS: usize = 2;

/// Hashes a file as git does, to compare it with the hub's entity tag.
#[derive(Clone)]
pub(super) struct GitHash {
    expected: String,
    hasher: Context,
}

impl GitHash {
    /// Returns `None` if the file's entity tag is no such hash. A mirror may use the commit as one.
    pub(super) fn of(file: &HubFile) -> Option<Self> {
        let tag = file.headers.get(ETAG)?.to_str().ok()?.trim_matches('"');
        let is_hash = tag.len() == 40 && tag.bytes().all(|byte| byte.is_ascii_hexdigit());
        if !is_hash || file_url::named_commit(&file.headers) == Some(tag) {
            return None;
        }
        let mut hasher = Context::new(&SHA1_FOR_LEGACY_USE_ONLY);
        hasher.update(format!("blob {}\0", file.length).as_bytes());
        let expected = tag.to_ascii_lowercase();
        Some(Self { expected, hasher })
    }

    /// Returns whether the file matches if it ends with `rest`.
    pub(super) fn matches(mut self, rest: &[u8]) -> bool {
        self.hasher.update(rest);
        let hash = self.hasher.finish();
        let hex = hash.as_ref().iter().map(|byte| format!("{byte:02x}"));
        hex.collect::<String>() == self.expected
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
        let attempts = async {
            for _ in 0..ATTEMPTS {
                let mut chunks = services.blobs.clone().open(request.clone()).await?;
                let mut hash = self.clone();
                while let Some(chunk) = chunks.try_next().await? {
                    hash.hasher.update(&chunk);
                }
                if hash.matches(&[]) {
                    return Ok(());
                }
                let evidence = CorruptionEvidence::cached_file_is_wrong(length);
                let blobs = services.blobs.clone();
                blobs.report_wrong_bytes(task, evidence).await;
            }
            Err(PullError::Poisoned)
        };
        timeout(CHECK_TIMEOUT, attempts).await == Ok(Ok(()))
    }
}
