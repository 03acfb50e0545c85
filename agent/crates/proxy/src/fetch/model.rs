//! Lists a revision of a model.
//!
//! Besides its files, a revision needs the model hub's *documents*: the listing of its files, and
//! the API's descriptions of it. Without them, no client can load the model while the hub is down.
//! Files that are too short for the swarm (under 64 KiB) are saved as documents too.

mod api;

use darter_common::model::{FilePatterns, Model, is_commit};
use darter_common::url::redact;
use darter_hub::revision::{HubApi as _, HubRepository, RevisionError, next_page};
use darter_upstream::content_range;
use http::header::RANGE;
use http::{HeaderValue, Method, StatusCode, Uri};
use hyper::body::Body as _;

use self::api::ClusterCachedHubApi;
use super::body::is_html_page;
use super::error::FetchError;
use super::session::{Session, status_error};
use super::source::Listing;

/// The most pages of the whole repository's listing that are saved when only one of its files or
/// folders is fetched. The public hub has 1,000 entries on each page.
const REPOSITORY_LISTING_PAGES_MAX: usize = 100;

/// The file that `HubModel::resolve_commit` asks for if it knows no other. The public hub puts it
/// into every new repository.
const USUAL_FILE: &str = ".gitattributes";

/// A model on the hub that the agent mirrors, as one set of credentials sees it.
pub(super) struct HubModel<'a> {
    session: &'a Session,
    api: ClusterCachedHubApi<'a>,
    hub_url: String,
    model: &'a Model,
}

impl<'a> HubModel<'a> {
    pub(super) fn new(session: &'a Session, model: &'a Model) -> Result<Self, FetchError> {
        let hub_url = session.fetcher.hub_url().ok_or(FetchError::NoHub)?;
        Ok(Self {
            session,
            api: ClusterCachedHubApi::new(session),
            hub_url: hub_url.to_string(),
            model,
        })
    }

    fn repository(&self) -> HubRepository<'_, ClusterCachedHubApi<'a>> {
        HubRepository {
            api: &self.api,
            hub: &self.hub_url,
            model: self.model,
        }
    }

    /// Returns the commit that the model's branch or tag points to now, or `None` if the hub names
    /// no commit. `known_file` is the path of a file of an earlier revision of the model.
    ///
    /// The hub names the commit in its response for any file, even a missing one. This function
    /// asks for a file before it tries the hub's API, because the hub's rate limit is higher for
    /// files than for its API: <https://huggingface.co/docs/hub/rate-limits>.
    pub(super) async fn resolve_commit(
        &self,
        known_file: Option<&str>,
    ) -> Result<Option<String>, FetchError> {
        let file = known_file
            .or(self.model.possible_file_path())
            .unwrap_or(USUAL_FILE);
        // Without a commit, the URL names the branch or tag.
        let url = self.file_url(None, file)?;
        let response = self.session.head(&url).await;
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
            let advice = match (self.session.has_credentials(), *status) {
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
    pub(super) async fn list(
        self,
        commit: Option<&str>,
        patterns: &FilePatterns,
    ) -> Result<Listing, FetchError> {
        let repository = self.repository();
        let revision = repository
            .list_revision(commit.map(str::to_owned), patterns)
            .await?;
        let refs_url = self.model.refs_url(&self.hub_url);
        let small_files = refs_url.and_then(|url| self.session.hub_documents(&url));
        // The first download of a file makes the hub's adapter fetch the documents that the cluster
        // lacks, and each node would do that by itself. So they are fetched before any download,
        // through `ClusterCachedHubApi`, which asks the hub once for the whole cluster.
        if let Some(commit) = &revision.commit
            && small_files.is_some()
        {
            self.read_remaining_documents(commit).await;
        }
        if let Some(file) = revision.files().iter().max_by_key(|file| file.size) {
            self.authorize(revision.commit.as_deref(), &file.path, file.size)
                .await?;
        }
        let advice = repository.weight_format_advice(&revision);
        Ok(Listing {
            items: revision.files().to_vec(),
            manifests: Vec::new(),
            advice: advice.map(|advice| advice.to_string()),
            small_files,
            lacks_documents: self.api.has_met_outage(),
            documents: self.api.into_documents(),
        })
    }

    /// Has the hub check the credentials, by requesting a byte of a file. `path` should name the
    /// largest file, because the hub may serve a small one, such as the model card, to anyone.
    /// Listing the files is not enough, because the hub lists even a gated model, which only
    /// approved users may download, without checking credentials. The request also refreshes the
    /// grant for these credentials, which lets the agent serve the model in an outage.
    pub(super) async fn authorize(
        &self,
        commit: Option<&str>,
        path: &str,
        size: Option<u64>,
    ) -> Result<(), FetchError> {
        // An empty file has no byte to request.
        if size == Some(0) {
            return Ok(());
        }
        let url = self.file_url(commit, path)?;
        let mut request = self.session.request(Method::GET, &url);
        request
            .headers
            .insert(RANGE, HeaderValue::from_static("bytes=0-0"));
        let response = self.session.get_file(request).await?.response;
        let status = response.status();
        let total_length = content_range(response.headers()).map(|(_, total_length)| total_length);
        // A gateway in front of the hub may answer an unauthorized client with its sign-in page and
        // status 200. So the response must report the listed length. If the response or the listing
        // has no length, the response must at least not be HTML.
        let is_file = match total_length.or(response.size_hint().exact()).zip(size) {
            Some((sent, listed)) => sent == listed,
            None => !is_html_page(&response),
        };
        if !status.is_success() || !is_file {
            let path = redact(&url);
            return Err(FetchError::NotTheRequestedFile { path, status });
        }
        Ok(())
    }

    fn file_url(&self, commit: Option<&str>, path: &str) -> Result<Uri, RevisionError> {
        self.model
            .file_url(&self.hub_url, commit, path)
            .ok_or(RevisionError::InvalidUrl)
    }

    /// Reads the documents that the hub's own clients ask for, and that were not needed to list the
    /// files. The responses are not used here, but the adapter saves each document that is read,
    /// for the whole cluster. A hub other than the public one may not have all documents, so a
    /// failure is no error.
    async fn read_remaining_documents(&self, commit: &str) {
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

    /// Requests the hub's list of branches and tags, which its adapter saves for outages. The
    /// adapter also records the newest commit of `main`, and resolves `main` to it in an outage. So
    /// nothing is requested for another revision, after which the cluster might lack that commit.
    pub(super) async fn save_refs(&self) {
        if self.model.revision() == "main"
            && let Some(refs) = self.model.refs_url(&self.hub_url)
        {
            let _ = self.api.read_from_hub(&refs).await;
        }
    }
}
