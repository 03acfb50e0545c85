//! Finds the stale response to a request to a model hub: the response that the agent builds from
//! facts and cached content while the hub is down. This module sends nothing to the hub and records
//! nothing.
//!
//! A branch is resolved to its newest known commit, and the response comes from that commit. It is
//! the hub's own saved response if there is one, and is otherwise derived from the commit's
//! listing. A response is *saved* if a fact has its status and headers. A saved body is a blob in
//! the cache (`crate::documents`).
//!
//! A commit's *listing* is the API's recursive list of all its files, in pages. A commit's
//! *description* is the API's summary of the repository at that commit. A file's description is the
//! hub's headers for it, such as its length and its digest. A *revision* is the branch, tag or
//! commit that a request names.

use std::collections::BTreeMap;

use bytes::Bytes;
use darter_common::clock::WallTime;
use darter_config::WhenRegistryDown;
use darter_exchange::pull::BlobRequest;
use darter_facts::access::{Reach, RequiredGrant, may_serve};
use darter_facts::fact::{Fact, FactValue, SavedResponse, Subject};
use darter_hub::revision::FILES_MAX;
use darter_tracker::TaskId;
use futures_util::TryStreamExt as _;
use http::header::LOCATION;
use http::{HeaderMap, HeaderValue, StatusCode};
use serde_json::Value;
use tokio::sync::Semaphore;

use super::description;
use super::file_url::{self, COMMIT_HEADER};
use super::git_hash::GitHash;
use super::metadata::{ENTRY_NOT_FOUND_CODE, ERROR_CODE_HEADER, HubFile};
use super::outage::HubFacts;
use super::refs::HubRefs;
use super::resource::{ALL_FILES_CLASS, DEFAULT_BRANCH, DESCRIPTION_QUERIES, HubItem};
use super::task::task_for_digest;
use super::tree::{FIRST_PAGE_QUERY, ListedFile, NextPage, SearchKind, SearchResult, TreeSearch};
use crate::adapter::Services;
use crate::client_request::ClientRequest;
use crate::documents;
use crate::endpoint::Endpoint;
use crate::open::SWARM_FILE_BYTES_MIN;

/// The most pages of a listing that are searched. A longer listing is not used. A preheat that
/// saves a model's listing stops at the same number (in `fetch::model`).
const PAGES_MAX: usize = 100;

/// A stale response that the client is allowed to have.
pub(crate) struct StaleHubResponse {
    /// When the hub last confirmed the response. For a branch, that is when the hub last resolved
    /// the branch to this commit.
    pub(crate) confirmed_at: WallTime,
    pub(super) content: StaleContent,
}

/// The content of a stale response.
pub(super) enum StaleContent {
    /// A 404 with these headers.
    Absent(HeaderMap),
    /// A file's description, and where its bytes are. The location is `None` if it is unknown, or
    /// if it was not looked up. A saved description needs no lookup for a `HEAD`, nor for a file
    /// that has a digest and at least `SWARM_FILE_BYTES_MIN` bytes, because the digest then names
    /// its task.
    File(Box<HubFile>, Option<FileBodyLocation>),
    /// A saved response of the hub's API.
    Saved(SavedResponse),
    /// A response of the API that the agent has composed.
    ComposedJson(Bytes),
}

/// The place where the cluster has a file's bytes.
pub(super) enum FileBodyLocation {
    /// The file is small, and has been read already.
    Memory(Bytes),
    /// The file's task follows from its hash.
    NamedByHash,
    /// The file is small, and was saved as a response (`crate::documents`).
    Document(SavedResponse),
    /// The file is shared as this task.
    Task(TaskId),
}

/// The search for the stale response to one request.
pub(super) struct StaleSearch<'a> {
    pub(super) services: &'a Services,
    pub(super) hub: &'a Endpoint,
    pub(super) client_request: &'a ClientRequest,
    /// Limits the number of searches that hold a listing in memory.
    pub(super) listing_permits: &'a Semaphore,
    pub(super) hub_facts: &'a HubFacts,
    pub(super) policy: WhenRegistryDown,
}

impl StaleSearch<'_> {
    pub(super) async fn run(&self) -> Option<StaleHubResponse> {
        let hub_facts = self.hub_facts;
        let resource = &hub_facts.resource;
        // If a request's response must not be saved, for example because its query has an unknown
        // parameter, the request gets no stale response either.
        if !hub_facts.may_save() || self.policy == WhenRegistryDown::Deny {
            return None;
        }
        if resource.item == HubItem::Refs {
            return self.refs().await;
        }
        // This fact has the commit that the requested revision last resolved to.
        let revision_fact = hub_facts
            .fetch_from_members(hub_facts.revision_subject())
            .await;
        let commit = match revision_fact.value() {
            Some(FactValue::Text(commit)) => commit,
            // No member has seen this revision resolved or withdrawn. Responses may have been saved
            // under the revision's name, so that name takes the commit's place.
            None if revision_fact.confirmed_or_withdrawn_at() == WallTime::default() => {
                &resource.revision
            }
            // The hub has withdrawn the revision.
            _ => return None,
        };
        let subjects = [
            hub_facts.item_subject_at(commit),
            hub_facts.item_subject_at(&resource.revision),
            HubItem::ROOT_LISTING.subject(FIRST_PAGE_QUERY, commit),
            Subject::Revision(commit.clone()),
        ];
        let allows = self
            .access_check(resource.required_grant(), subjects.to_vec())
            .await;
        // In the order of `subjects`: the response saved under the commit, the one saved under the
        // requested revision's name, the listing's first page, and the fact that the commit exists.
        // A response is saved under the revision's name if the hub has not named its commit.
        let [saved_at_commit, saved_by_name, listing, commit_fact] =
            subjects.map(|subject| hub_facts.local_fact(&subject));
        // A response that was saved under a branch's name counts only if it is newer than the one
        // under the commit, and if the branch has not moved since.
        let branch_moved_at = revision_fact.first_confirmed_at;
        let is_by_name_current = saved_by_name.confirmed_at > saved_at_commit.confirmed_at
            && saved_by_name.confirmed_at >= branch_moved_at;
        // A grant covers only content whose fact existed at the time of the grant. A commit never
        // changes, so each of its files counts as known since the commit became known. Access is
        // therefore judged by the commit's fact, if there is one.
        let commit_fact_or = |fact| match commit_fact.value() {
            Some(_) => &commit_fact,
            None => fact,
        };
        // If the response under the branch's name counts, it is the first choice. For a folder's
        // listing (`Tree`) it is the last choice instead, because the hub does not say from which
        // commit it has made such a listing. That commit may be newer than `commit`.
        let (stale_content, fact_for_access) =
            if is_by_name_current && !matches!(resource.item, HubItem::Tree(_)) {
                (self.saved_response(&saved_by_name).await?, &saved_by_name)
            } else if let Some(stale_content) = self.saved_response(&saved_at_commit).await {
                (stale_content, commit_fact_or(&saved_at_commit))
            } else if file_url::is_commit(commit)
                && commit_fact_or(&listing).value().is_some()
                && self.may_list(commit_fact_or(&listing)).await
                && let Some(stale_content) = self.derived_response(commit).await
            {
                (stale_content, commit_fact_or(&listing))
            } else if is_by_name_current {
                (self.saved_response(&saved_by_name).await?, &saved_by_name)
            } else {
                return None;
            };
        let is_allowed = match stale_content {
            // Whoever may see the listing can also see which files are missing.
            StaleContent::Absent(_) => self.may_list(fact_for_access).await,
            _ => allows(fact_for_access),
        };
        let confirmed_at = match revision_fact.value() {
            Some(_) => revision_fact.confirmed_at,
            None => fact_for_access.confirmed_at,
        };
        is_allowed.then_some(StaleHubResponse {
            confirmed_at,
            content: stale_content,
        })
    }

    /// Returns whether the hub has served the requested item to this client, or may have: the
    /// commit's listing would tell, but no member that has it is running.
    pub(super) async fn may_have_been_served(&self) -> bool {
        if let Some(stale) = self.run().await {
            return !matches!(stale.content, StaleContent::Absent(_));
        }
        let hub_facts = self.hub_facts;
        let revision = hub_facts.local_fact(&hub_facts.revision_subject());
        let Some(FactValue::Text(commit)) = revision.value() else {
            return false;
        };
        let listing =
            hub_facts.local_fact(&HubItem::ROOT_LISTING.subject(FIRST_PAGE_QUERY, commit));
        let Some(saved) = listing.response() else {
            return false;
        };
        let body = documents::open(&self.services.blobs, &hub_facts.repository, saved);
        self.may_list(&listing).await && body.await.is_none()
    }

    /// Fetches the cluster's facts about `subjects` and about the client's grants. Returns a
    /// function that says whether the client may have the content of a fact.
    async fn access_check(
        &self,
        required_grant: RequiredGrant,
        subjects: Vec<Subject>,
    ) -> impl Fn(&Fact) -> bool {
        let grants = &self.services.authorizer.outage_grants;
        let hub_facts = self.hub_facts;
        let request = grants
            .access_request(
                &hub_facts.repository,
                self.policy,
                hub_facts.identity,
                Reach::KnownAtGrant,
                required_grant,
            )
            .await;
        grants.facts.fetch_for_access(&request, subjects).await;
        move |content: &Fact| {
            may_serve(&*grants.facts, &request, Some(content), WallTime::now()).is_ok()
        }
    }

    /// Returns whether the client may see the repository's list of files. `content` is the fact by
    /// which the access is judged.
    async fn may_list(&self, content: &Fact) -> bool {
        let allows = self
            .access_check(RequiredGrant::Repository, Vec::new())
            .await;
        allows(content)
    }

    /// Returns the hub's response that is saved in `fact`.
    async fn saved_response(&self, fact: &Fact) -> Option<StaleContent> {
        let saved = fact.response()?;
        let headers = documents::headers(saved);
        // The only error that is saved is the 404 for a missing file or folder.
        if saved.status != StatusCode::OK {
            return Some(StaleContent::Absent(headers));
        }
        // Only the description of a file is saved with a `Location`, which has the path of the
        // file's URL on the hub.
        let Some((_, path)) = saved
            .headers
            .iter()
            .find(|(name, _)| name == LOCATION.as_str())
        else {
            return self.api_response(saved.clone()).await;
        };
        let url = self.hub.server.url(path);
        // The URL must lie below the hub's base path.
        let url = url.filter(|url| self.hub.relative_path(url).is_some())?;
        let file = HubFile {
            redirects_to_storage: false,
            // `run` checks the client's access before it returns the response.
            is_granted: true,
            is_at_commit: file_url::is_at_commit(&url),
            url,
            length: saved.length,
            digest: saved.digest,
            headers,
        };
        let is_named_by_digest = file.digest.is_some() && file.length >= SWARM_FILE_BYTES_MIN;
        let location = if self.client_request.is_get() && !is_named_by_digest {
            self.file_body_location(&file).await
        } else {
            None
        };
        Some(StaleContent::File(Box::new(file), location))
    }

    /// Returns a response that is derived from the commit's listing or description.
    async fn derived_response(&self, commit: &str) -> Option<StaleContent> {
        let resource = &self.hub_facts.resource;
        // `query` is `None` if the URL has an unknown parameter, and empty if it has no query.
        let parameters = resource.query.as_ref()?.split_terminator('&');
        // `limit` only sets the size of a page, and a derived response is not split into pages.
        let parameters: Vec<_> = parameters
            .filter(|parameter| !parameter.starts_with("limit="))
            .collect();
        // These parameters ask only for fields that `Self::description` can supply.
        let is_supported =
            |parameter: &&str| ["blobs=true", "expand=sha", "expand=siblings"].contains(parameter);
        let (path, search_kind) = match (&resource.item, &parameters[..]) {
            (HubItem::File(path), _) => (path, SearchKind::File),
            (HubItem::Tree(path), [] | ["recursive=0"]) => (path, SearchKind::Children),
            // `FIRST_PAGE_QUERY` is `recursive=true`.
            (HubItem::Tree(path), [FIRST_PAGE_QUERY | "recursive=1"]) => {
                (path, SearchKind::Descendants)
            }
            (HubItem::RevisionDescription, _) if parameters.iter().all(is_supported) => {
                return self.description(commit).await;
            }
            _ => return None,
        };
        let mut headers = HeaderMap::from_iter([(COMMIT_HEADER, commit.try_into().ok()?)]);
        match self
            .search_listing(commit, TreeSearch::new(path, search_kind)?)
            .await?
        {
            SearchResult::Absent => {
                headers.insert(
                    ERROR_CODE_HEADER,
                    HeaderValue::from_static(ENTRY_NOT_FOUND_CODE),
                );
                Some(StaleContent::Absent(headers))
            }
            SearchResult::Folder(entries) => self.composed_json(entries),
            SearchResult::File(listed) => {
                let file = listed.describe(self.client_request.url(), commit)?;
                // The file is described only if the cluster has its bytes. Otherwise a
                // HEAD would succeed and the following GET would fail. A client falls back to its
                // local copy after a failed HEAD, but not after a failed GET.
                let location = self.file_body_location(&file).await?;
                Some(StaleContent::File(Box::new(file), Some(location)))
            }
        }
    }

    /// Returns a saved response of the API. A description or a listing counts only if the cluster
    /// still has its body. If the body is gone, the caller may still derive a response from other
    /// facts.
    async fn api_response(&self, saved: SavedResponse) -> Option<StaleContent> {
        if matches!(
            self.hub_facts.resource.item,
            HubItem::RevisionDescription | HubItem::Tree(_)
        ) {
            let repository = &self.hub_facts.repository;
            drop(documents::open(&self.services.blobs, repository, &saved).await?);
        }
        Some(StaleContent::Saved(saved))
    }

    /// Returns a commit's description. It is one that was saved for another URL query, or else is
    /// composed from the listing.
    async fn description(&self, commit: &str) -> Option<StaleContent> {
        let resource = &self.hub_facts.resource;
        let requested_query = resource.query.as_deref()?;
        // Either may have hashes that a gated model masks for this client.
        let all_files = RequiredGrant::FileClasses(vec![ALL_FILES_CLASS.to_owned()]);
        let allows = self.access_check(all_files, Vec::new()).await;
        if !allows(&self.hub_facts.local_fact(&Subject::Revision(commit.into()))) {
            return None;
        }
        // A description has its files' sizes and hashes only if its query has `blobs`.
        let has_requested_fields =
            |query: &&str| query.contains("blobs") || !requested_query.contains("blobs");
        let other_queries = DESCRIPTION_QUERIES
            .into_iter()
            .filter(|query| *query != requested_query);
        for query in other_queries.filter(has_requested_fields) {
            let subject = HubItem::RevisionDescription.subject(query, commit);
            if let Some(saved) = self.hub_facts.saved_response_about_commit(subject).await
                && let Some(stale_content) = self.api_response(saved).await
            {
                return Some(stale_content);
            }
        }
        let search = TreeSearch::new("", SearchKind::Descendants)?;
        let SearchResult::Folder(listing) = self.search_listing(commit, search).await? else {
            return None;
        };
        let _permit = self.listing_permits.acquire().await.ok()?;
        self.composed_json(description::compose(
            resource.repository_name(self.hub),
            commit,
            &listing,
        )?)
    }

    /// Searches the listing, if the cluster has all its pages.
    async fn search_listing(
        &self,
        commit: &str,
        mut search: TreeSearch<'_>,
    ) -> Option<SearchResult> {
        self.scan_listing(commit, |page| search.scan_page(page))
            .await?;
        search.finish()
    }

    /// Returns the files in the listing by their paths, if the cluster has all its pages.
    pub(super) async fn listed_files(&self, commit: &str) -> Option<BTreeMap<String, ListedFile>> {
        let mut files = BTreeMap::new();
        let add_page = |page: &[u8]| {
            for entry in serde_json::from_slice::<Vec<Value>>(page).ok()? {
                if entry["type"] != "directory" {
                    files.insert(
                        entry["path"].as_str()?.to_owned(),
                        ListedFile::parse(&entry)?,
                    );
                }
            }
            (files.len() <= FILES_MAX).then_some(())
        };
        self.scan_listing(commit, add_page).await?;
        Some(files)
    }

    async fn scan_listing(
        &self,
        commit: &str,
        mut scan_page: impl FnMut(&[u8]) -> Option<()>,
    ) -> Option<()> {
        let mut query = FIRST_PAGE_QUERY.to_owned();
        let mut pages = Vec::new();
        loop {
            let page = self
                .hub_facts
                .saved_response_about_commit(HubItem::ROOT_LISTING.subject(&query, commit));
            let page = page.await?;
            let next = NextPage::from_headers(&documents::headers(&page));
            pages.push(page);
            match next {
                NextPage::End => break,
                NextPage::Query(next) if pages.len() < PAGES_MAX => query = next,
                _ => return None,
            }
        }
        let _permit = self.listing_permits.acquire().await.ok()?;
        for page in pages {
            scan_page(&self.read_body(&page).await?)?;
        }
        Some(())
    }

    async fn file_body_location(&self, file: &HubFile) -> Option<FileBodyLocation> {
        if file.length == 0 {
            return Some(FileBodyLocation::Memory(Bytes::new()));
        }
        let fact = self
            .hub_facts
            .fetch_from_members(self.hub_facts.body_subject(file))
            .await;
        match fact.value() {
            Some(FactValue::Response(saved)) if saved.length == file.length => {
                Some(FileBodyLocation::Document((**saved).clone()))
            }
            Some(FactValue::Blob(digest, length)) if *length == file.length => {
                Some(FileBodyLocation::Task(TaskId::blob(*digest)))
            }
            _ => self.location_by_hash(file).await,
        }
    }

    /// Looks for the task that follows from the file's hash.
    async fn location_by_hash(&self, file: &HubFile) -> Option<FileBodyLocation> {
        let is_small = file.length < SWARM_FILE_BYTES_MIN;
        let task = match file.digest {
            _ if is_small => self.hub_facts.task_of_small_file(file),
            Some(digest) => task_for_digest(self.hub, &file.url, digest),
            None => self.hub_facts.task_by_git_hash(file),
        };
        let upstream_request = self.client_request.upstream_request.clone();
        let request = BlobRequest {
            range: if is_small { 0 } else { file.length - 1 }..file.length,
            is_file: true,
            ..BlobRequest::whole(task?, file.length, upstream_request)
        };
        let bytes = self.services.blobs.clone().read_if_cached(request);
        let bytes = bytes.await.ok()??;
        if !is_small {
            return Some(FileBodyLocation::NamedByHash);
        }
        let is_right = GitHash::of(file).is_none_or(|hash| hash.matches(&bytes));
        is_right.then(|| FileBodyLocation::Memory(bytes.into()))
    }

    /// Returns the hub's last list of branches and tags, updated with the newest known commits.
    /// Without such a list, returns a list that has only `main`.
    async fn refs(&self) -> Option<StaleHubResponse> {
        let hub_facts = self.hub_facts;
        // The first subject is that of the saved list, for which `item_subject_at` ignores its
        // argument. The second is that of the commit of `main`, because a request for the list is
        // parsed with `main` as its revision.
        let subjects = [
            hub_facts.item_subject_at(DEFAULT_BRANCH),
            hub_facts.revision_subject(),
        ];
        let allows = self
            .access_check(hub_facts.resource.required_grant(), subjects.to_vec())
            .await;
        let [list, main] = subjects.map(|subject| hub_facts.local_fact(&subject));
        let _permit = self.listing_permits.acquire().await.ok()?;
        let (mut refs, confirmed_at) = if let Some(saved) =
            list.response().filter(|_| allows(&list))
            && let Some(body) = self.read_body(saved).await
        {
            (HubRefs::parse(&body)?, list.confirmed_at)
        } else if let Some(FactValue::Text(commit)) = main.value().filter(|_| allows(&main)) {
            (HubRefs::with_only_main(commit), main.confirmed_at)
        } else {
            return None;
        };
        let names_with_commits = refs.names_with_commits();
        let revisions = names_with_commits
            .iter()
            .map(|(name, _)| Subject::Revision(name.clone()))
            .collect();
        let facts = &self.services.authorizer.outage_grants.facts;
        let scope = hub_facts.repository.fact_scope();
        facts.fetch(&scope, revisions).await;
        for (name, listed_commit) in names_with_commits {
            let fact = hub_facts.local_fact(&Subject::Revision(name.clone()));
            match fact.value() {
                // The list is at least as new as the fact.
                _ if fact.confirmed_or_withdrawn_at() <= confirmed_at => {}
                Some(FactValue::Text(commit)) if *commit == listed_commit || allows(&fact) => {
                    refs.move_or_remove(&name, Some(commit));
                }
                // A branch or tag that the hub has withdrawn is left out of the list. If that is
                // `main`, there is no stale response, because the client llama.cpp would pick
                // another branch from a list without `main`.
                None if name != DEFAULT_BRANCH => refs.move_or_remove(&name, None),
                // `main` is withdrawn, or the name has moved to a commit that the client may not
                // see.
                _ => return None,
            }
        }
        let HubRefs(json) = refs;
        let stale_content = self.composed_json(json.to_string())?;
        Some(StaleHubResponse {
            confirmed_at,
            content: stale_content,
        })
    }

    async fn read_body(&self, saved: &SavedResponse) -> Option<Vec<u8>> {
        let chunks =
            documents::open(&self.services.blobs, &self.hub_facts.repository, saved).await?;
        Some(chunks.try_collect::<Vec<_>>().await.ok()?.concat())
    }

    /// Wraps JSON that the agent has composed. Returns `None` if the memory for buffered responses
    /// is used up.
    fn composed_json(&self, text: String) -> Option<StaleContent> {
        let reservation = self.services.forwarder.buffers.reserve(text.len())?;
        Some(StaleContent::ComposedJson(
            reservation.attach_to(text.into()),
        ))
    }
}
