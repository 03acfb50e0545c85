//! Lets one node make each call to the model hub's API for the whole cluster.
//!
//! The API's responses about a commit, which list its files or describe it, never change. The hub's
//! adapter saves them as *documents*: small responses whose body is in the cache and whose headers
//! are a fact, so that all nodes can read them. When many nodes need the same document at once, the
//! one that claims its URL fetches it.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use darter_common::hash::sha256;
use darter_common::lock::lock;
use darter_common::model::is_commit;
use darter_exchange::claims::Claim;
use darter_hub::revision::{ApiResponse, HubApi, RESPONSE_BYTES_MAX};
use darter_tracker::TaskId;
use http::{Response, Uri};
use tokio::time::{Instant, sleep};

use crate::fetch::error::FetchError;
use crate::fetch::session::Session;

/// How long a node waits for others to fetch a document, before it calls the hub itself.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// How often a waiting node repeats its claim.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The hub's API, with the cluster's saved responses in front of it.
pub(super) struct ClusterCachedHubApi<'a> {
    session: &'a Session,
    /// The bodies of the documents that have been read, by the task that stores each.
    documents: Mutex<BTreeMap<TaskId, Bytes>>,
    has_met_outage: AtomicBool,
}

impl<'a> ClusterCachedHubApi<'a> {
    pub(super) fn new(session: &'a Session) -> Self {
        Self {
            session,
            documents: Mutex::default(),
            has_met_outage: AtomicBool::new(false),
        }
    }

    /// Returns whether a document could not be read, because the hub was down or rate-limited.
    pub(super) fn has_met_outage(&self) -> bool {
        self.has_met_outage.load(Ordering::Relaxed)
    }

    pub(super) fn into_documents(self) -> BTreeMap<TaskId, Bytes> {
        std::mem::take(&mut lock(&self.documents))
    }

    pub(super) async fn read_from_hub(&self, url: &Uri) -> Result<ApiResponse, FetchError> {
        let response = self
            .session
            .read(url, "application/json", RESPONSE_BYTES_MAX);
        response.await.map(api_response)
    }

    async fn read_from_cluster(&self, url: &Uri) -> Option<ApiResponse> {
        let response = self.session.saved_hub_response(url, RESPONSE_BYTES_MAX);
        response.await.map(api_response)
    }

    /// Reads a document from the cluster, or fetches it for the cluster.
    async fn document(&self, url: &Uri) -> Result<ApiResponse, FetchError> {
        let job = format!("fetch {url}");
        let claims = &self.session.fetcher.services().blobs;
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            if let Some(saved) = self.read_from_cluster(url).await {
                return Ok(saved);
            }
            if Instant::now() >= deadline {
                return self.read_from_hub(url).await;
            }
            let mut claim = claims.claim(&job, WAIT_MAX).await;
            while claim == Claim::Taken && Instant::now() < deadline {
                sleep(POLL_INTERVAL).await;
                claim = claims.claim(&job, WAIT_MAX).await;
            }
            if claim == Claim::Granted {
                // The document, or the grant that lets these credentials read it, may have been
                // recorded meanwhile.
                let response = match self.read_from_cluster(url).await {
                    Some(saved) => Ok(saved),
                    None => self.read_from_hub(url).await,
                };
                claims.finish_claim(&job).await;
                return response;
            }
            // The fetched document needs time to become known to the other members.
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl HubApi for ClusterCachedHubApi<'_> {
    type Error = FetchError;

    async fn get(&self, url: &Uri) -> Result<ApiResponse, FetchError> {
        // Only the responses about a commit are read from the cluster, because other responses can
        // change.
        let is_at_commit = url.path().split('/').any(is_commit);
        // `document_task_namer` computes the task under which a document of one repository is
        // saved. The repository is determined anew for each URL: after a rename, the later pages of
        // a listing are saved under the repository's new name. `hub_documents` returns `None` if
        // the cluster does not save this repository's documents.
        let document_task_namer = self.session.hub_documents(url);
        let Some(document_task_namer) = document_task_namer.filter(|_| is_at_commit) else {
            return self.read_from_hub(url).await;
        };
        let response = self.document(url).await.inspect_err(|error| {
            self.has_met_outage
                .fetch_or(error.is_outage_or_rate_limit(), Ordering::Relaxed);
        })?;
        let body = &response.body;
        if let Some(task) = document_task_namer.task(sha256(body), body.len() as u64) {
            lock(&self.documents).insert(task, body.clone());
        }
        Ok(response)
    }

    fn is_outage_or_rate_limit(error: &FetchError) -> bool {
        error.is_outage_or_rate_limit()
    }
}

fn api_response(response: Response<Bytes>) -> ApiResponse {
    let (head, body) = response.into_parts();
    ApiResponse {
        headers: head.headers,
        body,
    }
}
