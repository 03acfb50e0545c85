//! Records a model hub's responses as facts, from which stale responses are built in an outage.
//!
//! A branch is recorded with its newest known commit, and responses are stored by commit, so that a
//! client gets no mix of versions. There are two exceptions. The list of branches and tags is
//! stored independently of any commit. A response that names no commit, such as a listing of files,
//! is stored under the requested *revision*, which is a branch, a tag or a commit.
//!
//! A file's *description* is the hub's response to a HEAD for the file, parsed as a `HubFile`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use darter_common::clock::WallTime;
use darter_common::hash::sha256;
use darter_facts::fact::{Fact, FactValue, SavedResponse, Subject};
use darter_tracker::TaskId;
use darter_upstream::UpstreamRequest;
use http::header::{ETAG, LOCATION};
use http::{HeaderMap, Response, StatusCode};
use serde::Deserialize;

use super::file_url::{self, COMMIT_HEADER};
use super::git_hash::GitHash;
use super::metadata::{ENTRY_NOT_FOUND_CODE, ERROR_CODE_HEADER, HubFile};
use super::refs::{HubRefs, described_commit};
use super::requests::whole_unconditional_request;
use super::resource::{HubItem, HubResource};
use crate::adapter::Services;
use crate::authorize::{Authorizer, OutageIdentity, Principal, Repository};
use crate::body::{self, ResponseBody};
use crate::client_request::ClientRequest;
use crate::documents;
use crate::endpoint::Endpoint;

/// The start of a masked hash. A *gated* model shows its listing to everybody, but its files only
/// to approved users. For any other client, the hub replaces the files' hashes with asterisks.
const MASKED_HASH: &str = "\"********************************";

/// Records and looks up the facts that concern one request of a client.
#[derive(Clone)]
pub(super) struct HubFacts {
    /// Its `outage_grants` records and looks up facts of all kinds, not only grants.
    authorizer: Arc<Authorizer>,
    pub(super) repository: Repository,
    /// The client's identity, under which its grants are recorded for outages.
    pub(super) identity: OutageIdentity,
    pub(super) resource: HubResource,
    /// The client's request, with which a file can be read a second time.
    request: Arc<UpstreamRequest>,
    /// When the request arrived. Facts get this time, and not the time of the response. If the hub
    /// refuses a later request before it has responded to this request, the refusal then still
    /// counts as the newer fact.
    pub(super) requested_at: WallTime,
}

/// Returns whether a response of the API has masked hashes. It is then not saved, because other
/// clients need the real ones.
pub(super) fn has_masked_hashes(body: &[u8]) -> bool {
    str::from_utf8(body).is_ok_and(|text| text.contains(MASKED_HASH))
}

/// Returns whether a body is a listing of files, and not, for example, a gateway's sign-in page.
pub(super) fn is_listing(body: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct ListedFile {
        path: String,
    }
    let files = serde_json::from_slice::<Vec<ListedFile>>(body);
    files.is_ok_and(|files| files.iter().any(|file| !file.path.is_empty()))
}

impl HubFacts {
    /// Returns `None` unless the request is one of the reads with which a client loads a model.
    pub(super) fn for_request(
        services: &Services,
        hub: &Endpoint,
        client_request: &ClientRequest,
    ) -> Option<Self> {
        if !client_request.is_read() {
            return None;
        }
        let resource = HubResource::parse(hub, client_request.url())?;
        // `resource.query` is `None` if the query has an unknown parameter. Such a query may
        // contain credentials, so it is part of the identity under which the client's grants are
        // recorded.
        let query = client_request
            .url()
            .query()
            .filter(|_| resource.query.is_none());
        Some(Self {
            authorizer: services.authorizer.clone(),
            repository: Repository {
                registry: hub.server.clone(),
                // The prefix keeps the name apart from those of an image registry on the same
                // server.
                name: format!("hub:{}", resource.repository_url_path),
                when_registry_down: client_request.outage_policy,
            },
            identity: Principal::of(&client_request.upstream_request)
                .with_query(query)
                .identity,
            resource,
            request: Arc::new(client_request.upstream_request.clone()),
            requested_at: WallTime::now(),
        })
    }

    /// Returns whether the response to this request may be recorded. `resource.query` is `None` if
    /// the query has an unknown parameter, which may be a credential.
    pub(super) fn may_save(&self) -> bool {
        self.repository.allows_stale() && self.resource.query.is_some()
    }

    /// Records the commit that a response names, and returns it.
    pub(super) fn learn_commit<'a>(&self, headers: &'a HeaderMap) -> Option<&'a str> {
        let commit = headers.get(COMMIT_HEADER)?.to_str().ok()?;
        self.record_commit(&self.resource.revision, commit);
        Some(commit)
    }

    /// Updates the facts from the status and headers of a response, and returns whether the hub has
    /// refused the client access to the repository. `check_was_served` finds out whether the hub
    /// has served the requested item to the client before.
    pub(super) async fn learn_whether_refused(
        &self,
        status: StatusCode,
        headers: &HeaderMap,
        check_was_served: impl Future<Output = bool>,
    ) -> bool {
        let grants = &self.authorizer.outage_grants;
        let commit = self.learn_commit(headers);
        let error_code = headers
            .get(ERROR_CODE_HEADER)
            .and_then(|error_code| error_code.to_str().ok());
        let is_refused = match (status.as_u16(), error_code) {
            (401 | 451, _) | (403, Some(_)) | (404, Some("RepoNotFound")) => true,
            // A third-party copy of the hub may not implement the list of branches and tags. So an
            // error for that list, other than those above, is no refusal unless the list has been
            // saved before. The subject of the list's fact is the same for every revision, so an
            // empty revision is passed.
            _ if self.resource.item == HubItem::Refs
                && self.local_fact(&self.item_subject_at("")).value().is_none() =>
            {
                false
            }
            // A 403 without an error code is matched only here, so that the exception for the list
            // of branches and tags applies to it.
            (403, None) => true,
            (404, Some("RevisionNotFound")) if self.may_save() => {
                grants.withdraw(&self.repository, self.revision_subject());
                false
            }
            // The requested file or directory does not exist. This 404 is saved like any other
            // response, so that it can be repeated in an outage.
            (404, Some(ENTRY_NOT_FOUND_CODE)) => {
                let length = 0;
                let digest = None;
                let grant_class = None;
                let saved = documents::to_saved_response(status, headers, length, digest);
                let revision = commit.unwrap_or(&self.resource.revision);
                self.record_served(revision, saved, grant_class);
                false
            }
            // A hub without `X-Error-Code` sends the same 404 for a hidden repository as for a
            // missing file or branch. So a 404 without that header, like any 410, counts as a
            // refusal only for an item that the hub has served to the client before. A 404 that
            // names a commit is no refusal, because it shows that the client may see the
            // repository.
            (404, None) | (410, _) if commit.is_none() || status == StatusCode::GONE => {
                let was_served = check_was_served.await;
                if was_served && !file_url::is_commit(&self.resource.revision) {
                    grants.withdraw(&self.repository, self.revision_subject());
                }
                was_served
            }
            _ => false,
        };
        if is_refused {
            grants.revoke_grants(&self.repository, self.identity).await;
        }
        is_refused
    }

    /// Records a file that the hub has described to the client. A hub may describe a file to a
    /// client that it would not let download the file. So the client gets a grant for the file only
    /// if the description redirects to the server that stores the file's bytes.
    pub(super) fn record_file(&self, file: &HubFile) {
        // A gateway may respond with its sign-in page, of any content type. Only a hub names a
        // commit, so a response without one is not recorded.
        let Some(commit) = file.headers.get(COMMIT_HEADER) else {
            return;
        };
        let mut saved =
            documents::to_saved_response(StatusCode::OK, &file.headers, file.length, file.digest);
        // `hub::stale` recognises a file's description by its `Location` header, and takes the
        // file's URL from that header.
        saved
            .headers
            .push((LOCATION.to_string(), file.url.path().to_owned()));
        let commit = commit.to_str().ok();
        let grant_class = self.grant_class().filter(|_| file.redirects_to_storage);
        // `is_at_commit` says that the commit is in `file.url`, in place of any branch or tag.
        let revision = match commit {
            Some(commit) if file.is_at_commit => commit,
            _ => &self.resource.revision,
        };
        self.record_served(revision, saved, grant_class);
    }

    /// Copies a file's body into the cache while the body streams to the client. This is for files
    /// that are too short for the swarm (below `SWARM_FILE_BYTES_MIN`).
    pub(super) fn save_file_while_streaming(
        self,
        services: &Services,
        file: &HubFile,
        response: Response<ResponseBody>,
    ) -> Response<ResponseBody> {
        let file = file.clone();
        let upstream = services.upstream.clone();
        let blobs = services.blobs.clone();
        let headers = response.headers().clone();
        documents::copy_while_streaming(services, response, move |body, _| {
            let body = documents::decode(body, &headers).ok();
            let Some(body) = body.filter(|body| body.len() as u64 == file.length) else {
                return;
            };
            self.record_read_grant(&file);
            let hash = GitHash::of(&file);
            let is_as_listed = file.digest == Some(sha256(&body))
                || hash.as_ref().is_some_and(|hash| hash.matches(&body));
            if is_as_listed || body.is_empty() {
                if let Some(task) = self.task_of_small_file(&file).filter(|_| !body.is_empty()) {
                    blobs.store_in_background(task, body);
                }
                return;
            }
            // A mirror has tags of its own, so only a fact can say where the bytes are. A stale
            // response takes its headers from the file's description.
            let saved = documents::store(&blobs, &self.repository, &HeaderMap::new(), body.clone());
            let request = whole_unconditional_request(&self.request, file.url.clone());
            let record = move || self.record_response(self.body_subject(&file), saved);
            match hash {
                Some(hash) => hash.accept_if_repeated(&body, upstream, request, record),
                None => record(),
            }
        })
    }

    /// Returns the task that follows from the hash of a file that is too short for the swarm.
    pub(super) fn task_of_small_file(&self, file: &HubFile) -> Option<TaskId> {
        match file.digest {
            Some(digest) => documents::task(&self.repository, digest, file.length),
            None => self.task_by_git_hash(file),
        }
    }

    /// Returns whether the hub has redirected the request to a repository with another name.
    pub(super) fn is_renamed(&self, file: &HubFile) -> bool {
        file_url::repository(file.url.path()) != self.resource.repository_url_path
    }

    pub(super) fn task_by_git_hash(&self, file: &HubFile) -> Option<TaskId> {
        let HubItem::File(path) = &self.resource.item else {
            return None;
        };
        // An unknown parameter may select other bytes.
        let hash = GitHash::of(file).filter(|_| self.resource.query.is_some())?;
        Some(hash.task(&self.repository, path))
    }

    /// Records which task has the bytes of a file whose SHA-256 is unknown, once the whole file has
    /// streamed to the client.
    pub(super) fn record_task_after_streaming(
        self,
        file: &HubFile,
        task: TaskId,
        response: Response<ResponseBody>,
    ) -> Response<ResponseBody> {
        let file = file.clone();
        let streamed_bytes = AtomicU64::new(0);
        let count_bytes = move |bytes| {
            if streamed_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes == file.length {
                self.record_task(&file, task);
            }
        };
        response.map(|body| body::counted(body, count_bytes))
    }

    /// Records which task has a file's bytes. The fact applies to every commit with the same file.
    pub(super) fn record_task(&self, file: &HubFile, task: TaskId) {
        // Every task's ID has the form of a digest, even if the content's digest is unknown.
        self.record_fact(
            self.body_subject(file),
            FactValue::Blob(*task.digest(), file.length),
        );
    }

    /// Saves the response to a call of the hub's API while it streams to the client. The body goes
    /// into the cache, and the status and headers into a fact.
    pub(super) fn save_api_response_while_streaming(
        self,
        services: &Services,
        response: Response<ResponseBody>,
    ) -> Response<ResponseBody> {
        let repository = self.repository.clone();
        documents::save_while_streaming(services, &repository, response, move |saved| {
            // If the body could not be saved, `Err` has the body's first bytes. Those may still
            // name the commit.
            let (Ok((_, body)) | Err(body)) = saved;
            if let Some(revision) = self.learn_from_api_response(body)
                && let Ok((saved, _)) = saved
                && !has_masked_hashes(body)
            {
                self.record_served(&revision, saved, self.grant_class());
            }
        })
    }

    /// Records the commits that an API response names. Returns the revision under which to save the
    /// response, or `None` if the body is not what a hub would send.
    fn learn_from_api_response(&self, body: &[u8]) -> Option<String> {
        let revision = &self.resource.revision;
        match self.resource.item {
            HubItem::RevisionDescription => {
                described_commit(body).inspect(|commit| self.record_commit(revision, commit))
            }
            HubItem::Refs => {
                for (name, commit) in HubRefs::parse(body)?.names_with_commits() {
                    self.record_commit(&name, &commit);
                }
                Some(revision.clone())
            }
            _ => is_listing(body).then(|| revision.clone()),
        }
    }

    /// Records that `revision` resolves to `commit`, and that the commit exists.
    fn record_commit(&self, revision: &str, commit: &str) {
        if file_url::is_commit(commit) {
            for name in [revision, commit] {
                self.record_fact(
                    Subject::Revision(name.into()),
                    FactValue::Text(commit.into()),
                );
            }
        }
    }

    /// Records the response to this request at a revision, and the client's grant (see
    /// `record_grant`).
    fn record_served(&self, revision: &str, saved: SavedResponse, grant_class: Option<String>) {
        self.record_response(self.item_subject_at(revision), saved);
        self.record_grant(grant_class);
    }

    /// Returns the *grant class*, which is the content to which a successful read of the requested
    /// item proves access: all items, or only that one (see [`HubResource::grant_classes`]).
    fn grant_class(&self) -> Option<String> {
        // The list has each class whose grant would allow this read, the narrowest first.
        self.resource.grant_classes().into_iter().next()
    }

    /// Records the grant of a client that has got bytes of a file, unless the response names no
    /// commit, and so may be a gateway's sign-in page.
    pub(super) fn record_read_grant(&self, file: &HubFile) {
        if file.headers.contains_key(COMMIT_HEADER) {
            self.record_grant(self.grant_class());
        }
    }

    /// Records the client's grant for the repository, and also for `grant_class` if there is one.
    fn record_grant(&self, grant_class: Option<String>) {
        if self.may_save() {
            let grants = &self.authorizer.outage_grants;
            let image_digest = None;
            grants.record_grant(
                &self.repository,
                self.identity,
                grant_class,
                image_digest,
                self.requested_at,
            );
        }
    }

    pub(super) fn record_response(&self, subject: Subject, saved: SavedResponse) {
        self.record_fact(subject, FactValue::Response(saved.into()));
    }

    fn record_fact(&self, subject: Subject, value: FactValue) {
        if self.may_save() {
            let grants = &self.authorizer.outage_grants;
            grants.record(&self.repository, subject, value, self.requested_at);
        }
    }

    /// Returns this node's fact about a subject.
    pub(super) fn local_fact(&self, subject: &Subject) -> Fact {
        self.authorizer
            .outage_grants
            .local_fact(&self.repository, subject)
    }

    /// Asks the other members about a subject, and returns the newest fact.
    pub(super) async fn fetch_from_members(&self, subject: Subject) -> Fact {
        let grants = &self.authorizer.outage_grants;
        grants
            .fetch_fact_from_members(&self.repository, subject)
            .await
    }

    /// Returns a saved API response about a commit. A commit never changes, so the members are
    /// asked only if this node has no such response.
    pub(super) async fn saved_response_about_commit(
        &self,
        subject: Subject,
    ) -> Option<SavedResponse> {
        let mut fact = self.local_fact(&subject);
        if fact.value().is_none() {
            fact = self.fetch_from_members(subject).await;
        }
        let saved = fact
            .response()
            .filter(|saved| saved.status == StatusCode::OK);
        saved.cloned()
    }

    /// Returns the subject of the requested branch, tag or commit.
    pub(super) fn revision_subject(&self) -> Subject {
        Subject::Revision(self.resource.revision.clone())
    }

    /// Returns the subject of the requested item at a revision.
    pub(super) fn item_subject_at(&self, revision: &str) -> Subject {
        let query = self.resource.query.as_deref().unwrap_or_default();
        self.resource.item.subject(query, revision)
    }

    /// Returns the subject of the fact about a file's bytes. That subject has the ETag and no
    /// commit, so all commits with the same file share it.
    pub(super) fn body_subject(&self, file: &HubFile) -> Subject {
        let etag = file.headers.get(ETAG).and_then(|etag| etag.to_str().ok());
        let path = match &self.resource.item {
            HubItem::File(path) => path,
            _ => "",
        };
        Subject::Document(format!("file {} {path}", etag.unwrap_or_default()))
    }
}
