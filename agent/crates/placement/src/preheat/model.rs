//! Fetches a revision of a model through the proxy, for a preheat or for an entry of the
//! configuration's `hold` list.
//!
//! Besides its files, a revision needs the model hub's *documents*: the listing of its files, and
//! the API's descriptions of it. Without them, no client can load the model while the hub is down.
//! Files that are too short for the swarm (under 64 KiB) are saved as documents too.

mod api;

use std::collections::BTreeMap;

use bytes::Bytes;
use darter_common::hash::sha256;
use darter_common::lock::lock;
use darter_common::model::{FilePatterns, Model};
use darter_exchange::pull::Pulls;
use darter_hub::revision::{
    HubApi as _, HubRepository, RateLimitWaits, Revision, RevisionError, RevisionFile, next_page,
};
use darter_proxy::HubDocuments;
use darter_tracker::TaskId;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http::{StatusCode, Uri};
use tokio::time::sleep;

use self::api::{ClusterCachedHubApi, is_commit};
use super::client::{CONCURRENT_DOWNLOADS, PreheatClient, PreheatProgress, status_error};
use super::error::FetchError;

/// The most pages of the whole repository's listing that are saved when only one of its files or
/// folders is fetched. The public hub has 1,000 entries on each page.
const REPOSITORY_LISTING_PAGES_MAX: usize = 100;

/// The file that `HubModel::resolve_commit` asks for if it knows no other. The public hub puts it
/// into every new repository.
const USUAL_FILE: &str = ".gitattributes";

/// A model on the hub that the agent mirrors, as one set of credentials sees it.
pub(crate) struct HubModel<'a> {
    api: ClusterCachedHubApi<'a>,
    /// Computes the task of each document. It is `None` if the cluster saves no documents of this
    /// hub.
    document_task_namer: Option<HubDocuments>,
    hub_url: String,
    /// The parsed `hf://` name. It has a repository, a branch, tag or commit (`revision`), and a
    /// `path` that may select one file or folder of the repository.
    model: &'a Model,
    patterns: &'a FilePatterns,
}

impl<'a> HubModel<'a> {
    pub(crate) fn new(
        client: &'a PreheatClient,
        pulls: &'a Pulls,
        hub: &Uri,
        model: &'a Model,
        patterns: &'a FilePatterns,
    ) -> Self {
        let hub_url = hub.to_string();
        // `hub_documents` takes from the URL only which repository is meant. No request is sent.
        let document_task_namer = model
            .refs_url(&hub_url)
            .and_then(|url| client.hub_documents(url));
        Self {
            api: ClusterCachedHubApi::new(client, pulls),
            document_task_namer,
            hub_url,
            model,
            patterns,
        }
    }

    fn repository(&self) -> HubRepository<'_, ClusterCachedHubApi<'a>> {
        HubRepository {
            api: &self.api,
            hub: &self.hub_url,
            model: self.model,
        }
    }

    /// Returns a value that computes the task of each of the repository's documents, if the cluster
    /// saves those documents.
    pub(crate) fn document_task_namer(&self) -> Option<&HubDocuments> {
        self.document_task_namer.as_ref()
    }

    /// Returns the commit that the model's branch or tag points to now, or `None` if the hub names
    /// no commit. `known_file` is the path of a file of an earlier revision of the model.
    ///
    /// The hub names the commit in its response for any file, even a missing one. This function
    /// asks for a file before it tries the hub's API, because the hub's rate limit is higher for
    /// files than for its API: <https://huggingface.co/docs/hub/rate-limits>.
    pub(crate) async fn resolve_commit(
        &self,
        known_file: Option<&str>,
    ) -> Result<Option<String>, FetchError> {
        let file = known_file
            .or(self.model.possible_file_path())
            .unwrap_or(USUAL_FILE);
        // Without a commit, the URL names the branch or tag.
        let url = self.file_url(None, file)?;
        let response = self.api.client.head(&url).await;
        let status = response.status();
        // The hub gives the reason for a refusal in `x-error-code`. A 403 without that header may
        // come from a gateway, so it does not count as a refusal.
        let is_refused = status == StatusCode::UNAUTHORIZED
            || status == StatusCode::FORBIDDEN && response.headers().contains_key("x-error-code");
        if is_refused || status == StatusCode::TOO_MANY_REQUESTS {
            return Err(self.reword_for_model(status_error(&url, response).await));
        }
        let commit = response.headers().get("x-repo-commit");
        match commit.and_then(|commit| commit.to_str().ok()) {
            Some(commit) if is_commit(commit) => Ok(Some(commit.to_owned())),
            _ => self
                .repository()
                .resolve_commit()
                .await
                .map_err(|error| self.reword_for_model(error)),
        }
    }

    /// Words an error status in terms of the model, since the user has named a model and not a URL.
    /// The hub sends the same status for a missing and for a private model.
    fn reword_for_model(&self, mut error: FetchError) -> FetchError {
        let FetchError::Status {
            path,
            status,
            error_text: body_text,
            ..
        } = &mut error
        else {
            return error;
        };
        *path = format!("the hub's repository {}", self.model);
        if matches!(status.as_u16(), 401 | 403 | 404) {
            // The hub's own explanation is better than a list of possible causes.
            let cause = match body_text.trim_end_matches('.') {
                "" => format!(
                    "It does not exist, has no revision {}, or is private or gated",
                    self.model.revision()
                ),
                explanation => explanation.to_owned(),
            };
            let advice = match (self.api.client.has_credentials(), *status) {
                (_, StatusCode::NOT_FOUND) => "",
                (true, _) => ". Check the token, and its access to the model",
                (false, _) => {
                    ". No token was sent: set HF_TOKEN for a command, or login_file for an entry \
                     of hold"
                }
            };
            *body_text = format!("{cause}{advice}");
        }
        error
    }

    /// Lists the files of a commit that the model's path and `patterns` select, gets its documents,
    /// and has the hub authorize the download.
    pub(crate) async fn list_and_authorize(
        &self,
        commit: Option<String>,
    ) -> Result<Revision, FetchError> {
        let revision = self
            .repository()
            .list_revision(commit, self.patterns)
            .await?;
        // The first download of a file makes the proxy fetch the documents that the cluster lacks,
        // and each node would do that by itself. So they are fetched before any download, through
        // `ClusterCachedHubApi`, which asks the hub once for the whole cluster.
        if let Some(commit) = &revision.commit {
            self.read_remaining_documents(commit).await;
        }
        if let Some(file) = revision.files().iter().max_by_key(|file| file.size) {
            self.authorize(revision.commit.as_deref(), &file.path, file.size)
                .await?;
        }
        Ok(revision)
    }

    /// Returns advice if the selected files have the weights in several formats, or have no weights
    /// at all.
    pub(crate) fn weight_format_advice(&self, revision: &Revision) -> Option<String> {
        let advice = self.repository().weight_format_advice(revision)?;
        Some(advice.to_string())
    }

    /// Has the hub check the credentials, by requesting a byte of a file. `path` should name the
    /// largest file, because the hub may serve a small one, such as the model card, to anyone.
    /// Listing the files is not enough, because the hub lists even a gated model, which only
    /// approved users may download, without checking credentials. The request also refreshes the
    /// grant for these credentials, which lets the agent serve the model in an outage.
    pub(crate) async fn authorize(
        &self,
        commit: Option<&str>,
        path: &str,
        size: Option<u64>,
    ) -> Result<(), FetchError> {
        // An empty file has no byte to request.
        if size == Some(0) {
            return Ok(());
        }
        self.api
            .client
            .check_file_access(&self.file_url(commit, path)?, size)
            .await
    }

    fn file_url(&self, commit: Option<&str>, path: &str) -> Result<Uri, RevisionError> {
        self.model
            .file_url(&self.hub_url, commit, path)
            .ok_or(RevisionError::InvalidUrl)
    }

    /// Reads the documents that the hub's own clients ask for, and that were not needed to list the
    /// files. The responses are not used here, but the proxy saves each document that is read, for
    /// the whole cluster. A hub other than the public one may not have all documents, so a failure
    /// is no error.
    async fn read_remaining_documents(&self, commit: &str) {
        if self.document_task_namer.is_none() {
            return;
        }
        for with_sizes in [false, true] {
            if let Some(url) = self
                .model
                .revision_info_url(&self.hub_url, commit, with_sizes)
            {
                let _ = self.api.get(&url).await;
            }
        }
        // An empty path selects the whole repository, whose listing has been read already.
        if self.model.path().is_empty() {
            return;
        }
        let root_folder = "";
        let is_recursive = true;
        let mut next_url = self
            .model
            .tree_url(&self.hub_url, commit, root_folder, is_recursive);
        for _ in 0..REPOSITORY_LISTING_PAGES_MAX {
            let Some(url) = next_url else { break };
            let page = self.api.get(&url).await.ok();
            next_url = page.and_then(|page| next_page(&url, &page.headers).ok()?);
        }
    }

    /// Returns the documents that have been read since the last call, and drops them from this
    /// value's memory.
    pub(crate) fn take_documents(&self) -> BTreeMap<TaskId, Bytes> {
        std::mem::take(&mut lock(&self.api.documents))
    }

    /// Returns whether a document is missing because the hub was down or rate-limited, so that a
    /// later attempt may get it.
    pub(crate) fn lacks_documents_temporarily(&self) -> bool {
        self.api.has_met_outage()
    }

    /// Stores the documents in the cache, and registers each with its home, so that peers can find
    /// it. Returns their tasks and lengths.
    pub(crate) async fn cache_documents(&self) -> Result<Vec<(TaskId, u64)>, FetchError> {
        let mut tasks = Vec::new();
        for (task, bytes) in self.take_documents() {
            tasks.push((task, bytes.len() as u64));
            self.api.pulls.store_and_register(task, bytes).await?;
        }
        Ok(tasks)
    }

    /// Downloads a file into the cache, and returns its task and length. Returns `None` for an
    /// empty file. If the cluster saves no documents, it returns `None` for every file that is too
    /// short for the swarm. A file without a listed size also gives `None` if its response is too
    /// short for the swarm or states no length.
    pub(crate) async fn cache_file(
        &self,
        file: &RevisionFile,
        progress: &PreheatProgress,
    ) -> Result<Option<(TaskId, u64)>, FetchError> {
        let client = self.api.client;
        if !file.size.is_some_and(HubDocuments::is_too_short_for_swarm) {
            let cached = client.download(&file.url, file.size, progress).await?;
            let (task, length) = cached.unzip();
            // There is no task if the response was too short for the swarm, or had no length. The
            // length then counts as 0, which fails the check against a listed size.
            let length = length.unwrap_or(0);
            let content_digest = task.and_then(|task| task.content());
            file.verify(Some(length), content_digest)?;
            return Ok(cached);
        }
        let mut body = client.open_file(&file.url, file.size).await?;
        let mut bytes = Vec::new();
        // The first condition bounds the memory if the hub sends more bytes than it has listed.
        while HubDocuments::is_too_short_for_swarm(bytes.len() as u64)
            && let Some(chunk) = body.next_chunk(&progress.received_bytes).await?
        {
            bytes.extend_from_slice(&chunk);
        }
        let length = bytes.len() as u64;
        let digest = sha256(&bytes);
        file.verify(Some(length), Some(digest))?;
        let Some(task) = self
            .document_task_namer()
            .and_then(|document_task_namer| document_task_namer.task(digest, length))
        else {
            return Ok(None);
        };
        self.api
            .pulls
            .store_and_register(task, bytes.into())
            .await?;
        Ok(Some((task, length)))
    }

    /// Fetches the current revision into the cache, and returns its tasks with their lengths.
    pub(super) async fn preheat(
        &self,
        progress: &PreheatProgress,
    ) -> Result<Vec<(TaskId, u64)>, FetchError> {
        let resolve_revision = || async {
            let known_file = None;
            let commit = self.resolve_commit(known_file).await?;
            self.list_and_authorize(commit).await
        };
        let revision = retry_after_rate_limit(resolve_revision, progress).await?;
        *lock(&progress.notice) = self.weight_format_advice(&revision);
        // This fails if the total exceeds the `PreheatClient`'s limit on the bytes to download.
        self.api
            .client
            .add_to_progress_total_within_limit(revision.total_known_bytes(), progress)?;
        // Requesting the hub's list of branches and tags (its refs) makes the proxy save the list
        // for outages. The proxy then also records the newest commit of `main`, and resolves `main`
        // to that commit in an outage. So only a preheat of `main` requests the list. After a
        // preheat of another revision, the cluster might lack that commit's files.
        if self.model.revision() == "main"
            && let Some(refs) = self.model.refs_url(&self.hub_url)
        {
            let _ = self.api.client.fetch_hub_api_response(&refs).await;
        }
        let files = revision.files();
        let download = |index| {
            retry_after_rate_limit(move || self.cache_file(&files[index], progress), progress)
        };
        let downloads = stream::iter(0..files.len()).map(download);
        let tasks: Vec<_> = downloads
            .buffer_unordered(CONCURRENT_DOWNLOADS)
            .try_collect()
            .await?;
        let documents = self.cache_documents().await?;
        Ok(tasks.into_iter().flatten().chain(documents).collect())
    }
}

/// Runs `attempt`. If it meets a rate limit, waits and runs it again, as often as `RateLimitWaits`
/// allows.
async fn retry_after_rate_limit<T, F: Future<Output = Result<T, FetchError>>>(
    attempt: impl Fn() -> F,
    progress: &PreheatProgress,
) -> Result<T, FetchError> {
    let mut waits = RateLimitWaits::default();
    loop {
        let result = attempt().await;
        let Some(pause) = waits.next_retry_pause(&result) else {
            return result;
        };
        *lock(&progress.notice) =
            Some("the download has had to wait for the hub's rate limit".to_owned());
        sleep(pause).await;
    }
}
