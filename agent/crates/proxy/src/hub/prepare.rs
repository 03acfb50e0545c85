//! Prepares for an outage of a model hub. Once a client downloads a file of some commit, the agent
//! gets the listing of that commit's files, and the hub's JSON description of the model at that
//! commit. Many clients request neither, but stale responses are derived from both.
//!
//! The listing and the description come from the cluster, or else from the hub with the client's
//! credentials. Each page of the listing, and the description, is a *document*: a response whose
//! body is stored in the cache. Unlike a client's own requests, the requests of this module record
//! no grant, no refusal and no new commit of a branch.

use std::sync::Arc;
use std::time::Duration;

use darter_facts::fact::SavedResponse;
use darter_upstream::UpstreamRequest;
use futures_util::{TryStreamExt as _, future};
use http::{HeaderMap, Method, StatusCode};
use http_body_util::{BodyExt as _, Limited};
use tokio::time::timeout;

use super::outage::{HubFacts, has_masked_hashes, is_listing};
use super::refs::described_commit;
use super::resource::{DESCRIPTION_QUERIES, HubItem, HubResource};
use super::tree::{FIRST_PAGE_QUERY, NextPage};
use super::{listing, paths, redirect};
use crate::adapter::Services;
use crate::documents::{self, DOCUMENT_BYTES_MAX};
use crate::endpoint::Endpoint;
use crate::rewrite::{self, EntryScanner};

/// The limit on the pages of a listing that are fetched, because each counts against the client's
/// rate limit. Only a preheat saves all pages of a longer listing.
const PAGES_MAX: usize = 10;

/// The timeout for preparing one commit. The documents that are saved by then stay, and the
/// commit's next preparation fetches the rest.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The background work that prepares one commit.
pub(super) struct OutagePreparation {
    pub(super) hub: Arc<Endpoint>,
    pub(super) services: Arc<Services>,
    pub(super) hub_facts: HubFacts,
    pub(super) commit: String,
    /// The headers of the requests to the hub, with the client's credentials.
    pub(super) headers: HeaderMap,
}

impl OutagePreparation {
    pub(super) async fn run(self) {
        let _ = timeout(TIMEOUT, self.get_all()).await;
    }

    /// Gets the pages of the listing (`HubItem::ROOT_LISTING`), and then the description
    /// (`HubItem::RevisionDescription`). Stops at the first failure.
    async fn get_all(&self) -> Option<()> {
        let mut query = FIRST_PAGE_QUERY.to_owned();
        for _ in 0..PAGES_MAX {
            let page = self.get(HubItem::ROOT_LISTING, &[&query]).await?;
            match NextPage::from_headers(&documents::headers(&page)) {
                NextPage::Query(next) => query = next,
                // A page is saved under its query. With `UnsafeToSave`, the next page cannot be
                // saved, because its query is missing or may contain a credential.
                NextPage::End | NextPage::UnsafeToSave => break,
            }
        }
        self.get(HubItem::RevisionDescription, &DESCRIPTION_QUERIES)
            .await
            .map(drop)
    }

    /// Gets the document for `item`. `queries` are alternative URL queries for it. The cluster may
    /// have saved the document under any of them. If it has not, or if the saved body cannot be
    /// read, the hub is asked with the last query.
    async fn get(&self, item: HubItem, queries: &[&str]) -> Option<SavedResponse> {
        let hub_facts = &self.hub_facts;
        for query in queries {
            // The document's bytes are read and discarded, because that leaves a copy in this
            // node's cache, beside the model's files.
            if let Some(saved) = hub_facts
                .saved_response_about_commit(item.subject(query, &self.commit))
                .await
                && let Some(chunks) =
                    documents::open(&self.services.blobs, &hub_facts.repository, &saved).await
                && chunks.try_for_each(|_| future::ok(())).await.is_ok()
            {
                return Some(saved);
            }
        }
        self.fetch(item, queries.last()?).await
    }

    /// Fetches a document from the hub. If it is valid and complete, its body is stored in the
    /// cache, and the response is recorded as a fact.
    async fn fetch(&self, item: HubItem, query: &str) -> Option<SavedResponse> {
        let hub = &self.hub;
        let hub_facts = &self.hub_facts;
        let commit = &self.commit;
        let forwarder = &self.services.forwarder;
        let wants_listing = item == HubItem::ROOT_LISTING;
        let api_call = format!(
            "{}/{commit}",
            if wants_listing { "tree" } else { "revision" }
        );
        let url = paths::api_url(
            hub,
            &hub_facts.resource.repository_url_path,
            &api_call,
            &format!("?{query}"),
        )?;
        let resource = HubResource::parse(hub, &url)?;
        let mut upstream_request = UpstreamRequest::new(url, self.headers.clone());
        let follows_redirects = false;
        let first_response = forwarder
            .send_without_body(&Method::GET, &upstream_request, follows_redirects)
            .await
            .ok()?;
        let followed = redirect::follow(
            hub,
            &self.services,
            &resource,
            &mut upstream_request,
            first_response,
        );
        let mut response = forwarder.fail_on_error_status(followed.await.ok()?).ok()?;
        if wants_listing {
            // The link to the next page must not lead a client's token to another server.
            listing::keep_pagination_on_server(hub, &upstream_request.url, response.headers_mut());
            // Each file's entry is an object in the listing's JSON array. Its field `xetHash`, the
            // *hint*, would lead clients to Xet, the hub's chunk-based protocol, which bypasses the
            // agent.
            let entry_depth = 1;
            let scanner = EntryScanner::json(entry_depth);
            response = rewrite::edit_entries(response, scanner, listing::without_xet_hint);
        }
        let (head, body) = response.into_parts();
        let body = Limited::new(body, DOCUMENT_BYTES_MAX).boxed_unsync();
        let body = body.collect().await.ok()?.to_bytes();
        let is_valid = if wants_listing {
            is_listing(&body)
        } else {
            described_commit(&body).as_ref() == Some(commit)
        };
        // The hub masks the files' hashes for a client that may not read the files. Other clients
        // need the real hashes, so such a body is not saved.
        if head.status != StatusCode::OK || !is_valid || has_masked_hashes(&body) {
            return None;
        }
        if documents::has_private_link(&head.headers) {
            return None;
        }
        let saved = documents::store(
            &self.services.blobs,
            &hub_facts.repository,
            &head.headers,
            body,
        );
        hub_facts.record_response(item.subject(query, commit), saved.clone());
        Some(saved)
    }
}
