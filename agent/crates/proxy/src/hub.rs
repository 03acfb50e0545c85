//! The adapter for a model hub. With `HF_ENDPOINT=http://AGENT/hf`, the cluster downloads each file
//! from the hub once.
//!
//! The agent asks the hub whether the client may read a file, using the client's token. The hub
//! reports the SHA-256 and length, and the swarm serves the bytes. The hub
//! redirects the downloads of large files to another server, its *storage*. The agent removes those
//! redirects from its responses, and also the hints that point to Xet (the hub's chunk-based
//! protocol). Otherwise clients would follow the redirects and the hints, and bypass the swarm. The
//! hints stay only for a file above 50 GB, which huggingface_hub downloads only with Xet. Some
//! clients resume a download at the target of the hub's redirect, and rely on that URL to name one
//! version of the file. The agent redirects such a client to a URL on the agent that names the
//! file's commit (`file_url`).
//!
//! - `paths` and `resource` parse URLs.
//! - `head` asks the hub to describe a file, `metadata` has the result, and `grants` caches it.
//! - `by_listing` lets that one answer cover the commit's other files, by a grant in `commit_grants`.
//! - `requests` derives the agent's requests from the client's.
//! - `git_hash` verifies a file that has no SHA-256.
//! - `redirect` follows redirects within the hub, and `listing` rewrites the API's responses.
//! - `outage` records the hub's responses as facts, and `refs` reads the commits that they name.
//! - `prepare` saves a commit's list of files and its description before an outage. A commit's
//!   *description* is the hub's response to `/api/KIND/NAME/revision/COMMIT`.
//! - `stale` finds stale responses. For that, `tree` searches a saved list of files, and
//!   `description` composes a commit's description from it.
//! - `saved` lets a preheat or the setting `hold` use the responses that were saved for an outage.

mod by_listing;
mod commit_grants;
mod description;
mod file_url;
mod git_hash;
mod grants;
mod head;
mod listing;
mod metadata;
mod outage;
pub(crate) mod paths;
mod prepare;
mod redirect;
mod refs;
mod requests;
mod resource;
pub(crate) mod saved;
mod stale;
mod task;
mod tree;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darter_common::clock::WallTime;
use darter_common::headers::list_elements;
use darter_config::WhenRegistryDown;
use darter_exchange::pull::PullError;
use darter_metrics::MissReason;
use darter_tracker::Digest;
use darter_upstream::{UpstreamRequest, UpstreamRequestBody, content_range};
use futures_util::TryStreamExt as _;
use futures_util::future::BoxFuture;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use tokio::time::timeout;

use self::git_hash::GitHash;
pub(crate) use self::grants::HubGrants;
use self::metadata::{ERROR_CODE_HEADER, HubFile};
use self::outage::HubFacts;
use self::prepare::OutagePreparation;
use self::requests::{uncompressed_file_request, whole_unconditional_request};
pub(crate) use self::resource::HubResource;
use self::stale::{FileBodyLocation, StaleContent, StaleHubResponse, StaleSearch};
use self::task::task_for_digest;
use crate::adapter::{Adapter, Content, ContentKind, Description, Grant, Services, VersionGuard};
use crate::authorize::StaleTerms;
use crate::client_request::{ClientRequest, FileHints};
use crate::endpoint::Endpoint;
use crate::file::name;
use crate::forward::UpstreamResponse;
use crate::open::{self, SWARM_FILE_BYTES_MIN};
use crate::outage::probe::{ProbeRole, ProbeTarget};
use crate::outage::storage::StorageCheck;
use crate::outage::{RouteInfo, StaleResponse};
use crate::outcome::{Failure, Outcome, Reply, ServedFrom};
use crate::respond::HUB_ERROR_MESSAGE_HEADER;
use crate::rewrite::{self, EntryScanner};
use crate::{body, documents};

/// The timeout for an additional request of the agent's own, made while a client waits.
const API_TIMEOUT: Duration = Duration::from_secs(2);

/// The hub's `X-Error-Message` for a token that it does not know. It is in lower case, because
/// `list_elements` returns a header's values that way.
const UNKNOWN_TOKEN_MESSAGE: &str = "invalid credentials in authorization header";

/// A request to a hub.
pub(crate) struct HubRequest<'a> {
    services: &'a Arc<Services>,
    /// The cache of the hub's descriptions of files, per client. Each description says whether the
    /// client's access has been checked. `HubGrants` also limits how many lists of files are saved
    /// or read at once. It has no grants for outages, which are stored as facts.
    grants: &'a HubGrants,
    hub: &'a Arc<Endpoint>,
    client_request: &'a ClientRequest,
    /// Records the hub's responses as facts for an outage. It is `None` unless the request is one
    /// of the reads with which a client loads a model. Even for such a read, `HubFacts::may_save`
    /// is false if `when_registry_down` is `deny`, or if the query has an unknown parameter, which
    /// may be a credential. `HubFacts::identity` is the name under which the client's grants for
    /// outages are recorded.
    hub_facts: Option<HubFacts>,
}

/// The status and headers of a refusal by the hub itself. It is attached to a [`Failure`], because
/// a `Failure` does not say whether the hub or its storage has refused.
#[derive(Clone)]
struct HubRefusal {
    status: StatusCode,
    headers: HeaderMap,
    /// When the agent began to handle the client's request. The facts that follow from the refusal
    /// get this timestamp.
    requested_at: WallTime,
}

impl HubRefusal {
    /// Stores `refusal`, if any, in the extensions of the failure's response.
    fn attach(refusal: Option<Self>, mut failure: Failure) -> Failure {
        if let (Some(refusal), Failure::ErrorResponse { response, .. }) = (refusal, &mut failure) {
            response.extensions_mut().insert(refusal);
        }
        failure
    }
}

impl Adapter for HubRequest<'_> {
    fn describe<'a>(
        &'a self,
        client_request: &'a ClientRequest,
    ) -> BoxFuture<'a, Result<Description, Failure>> {
        Box::pin(async move {
            if !client_request.is_read() || !paths::is_file_url(self.hub, client_request.url()) {
                return Ok(self.forward_non_file_request(client_request).await?.into());
            }
            let cached = self
                .grants
                .get_for_download(&client_request.upstream_request);
            let known = match cached {
                _ if client_request.needs_revalidation() => None,
                Some(file) if client_request.is_get() => Some(file),
                _ => Box::pin(self.describe_by_listing()).await,
            };
            // The inner `Err` of `head_file` is a response of the hub that describes no file.
            let mut file = match known {
                Some(file) => file,
                None => match self.head_file().await? {
                    Ok(file) => file,
                    Err(upstream_response) => {
                        return Ok(self.forward_undescribed(upstream_response).await?.into());
                    }
                },
            };
            // A hub may describe a file to a client that may not read it, so a HEAD is no grant.
            if client_request.is_get() && !file.is_granted {
                if !self.can_read_first_byte(&file).await? {
                    return Ok(self.forward_refused().await?.into());
                }
                file.is_granted = true;
                self.grant_commit(&file);
                if let Some(hub_facts) = &self.hub_facts {
                    hub_facts.record_read_grant(&file);
                }
                self.grants.insert(&client_request.upstream_request, &file);
            }
            if client_request.is_get() {
                self.prepare_for_outage(&file);
            }
            if let Some(location) =
                file_url::redirect_to_commit_if_needed(client_request, &file.headers)
            {
                return Ok(Reply::redirect(location).into());
            }
            if !client_request.is_get() {
                return Ok(Reply::head(file.headers, file.length).into());
            }
            self.grants.use_up(&client_request.upstream_request, &file);
            self.use_up_in_commit(&file);
            if file.length < SWARM_FILE_BYTES_MIN || file.digest.is_none() {
                return Ok(self.serve_and_save_file(client_request, file).await?.into());
            }
            let content = self.content(client_request, file.clone());
            // The task of a renamed repository's file does not follow from the requested name.
            if let Some((hub_facts, task)) = self.hub_facts.as_ref().zip(content.task)
                && hub_facts.is_renamed(&file)
            {
                hub_facts.record_task(&file, task);
            }
            Ok(content.into())
        })
    }

    fn route_info(&self) -> Option<RouteInfo> {
        let hub_facts = self.hub_facts.as_ref()?;
        let revision = &hub_facts.resource.revision;
        let whoami = format!("{}/api/whoami-v2", self.hub.base_path());
        let probe_target = ProbeTarget::new(&self.hub.server, &whoami, ProbeRole::ContactedServer)?;
        Some(RouteInfo {
            mutable_ref: (!file_url::is_commit(revision)).then(|| revision.clone()),
            silence_timeout: hub_facts.resource.silence_timeout(),
            ..RouteInfo::new(
                probe_target,
                hub_facts.repository.clone(),
                hub_facts.identity,
            )
        })
    }

    fn storage_check(&self) -> BoxFuture<'_, Option<StorageCheck>> {
        // The check is anonymous, and a query may have credentials.
        let url = self.hub.server.url(self.client_request.url().path());
        let check = url.map(|url| StorageCheck {
            content: UpstreamRequest::new(url, HeaderMap::new()),
            sign_in_url: None,
        });
        Box::pin(async move { check })
    }

    fn stale_response(&self, terms: StaleTerms) -> BoxFuture<'_, Option<StaleResponse<'_>>> {
        Box::pin(async move {
            let client_request = self.client_request;
            // A client that may resume a download from a branch could append the bytes of an older
            // commit to those that it already has, so it gets no stale response.
            if client_request.needs_revalidation()
                || paths::is_file_url(self.hub, client_request.url())
                    && file_url::may_mix_commits(client_request)
            {
                return None;
            }
            if terms.may_resolve_directly {
                client_request.notes.record_up_for_members();
                return None;
            }
            let stale = self.find_stale(terms.policy).await?;
            // The swarm does not serve a short file, so a GET needs the file's saved body.
            if let StaleContent::File(file, body_location) = &stale.content
                && body_location.is_none()
                && client_request.is_get()
                && file.length < SWARM_FILE_BYTES_MIN
            {
                return None;
            }
            Some(StaleResponse::new(
                Some(stale.confirmed_at),
                self.serve_stale(stale),
            ))
        })
    }

    fn learn<'a>(&'a self, failure: &'a mut Failure) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let Some(hub_facts) = &self.hub_facts else {
                return;
            };
            if failure.upstream_refusal_status().is_none() {
                return;
            }
            let Failure::ErrorResponse { response, .. } = failure else {
                return;
            };
            let client_request = self.client_request;
            let mut refusal = response.extensions().get::<HubRefusal>().cloned();
            // Without an attached refusal, the hub's storage may have refused. If `grants` has a
            // description of this URL for the client, even an expired one, the agent asks the hub
            // whether it refuses too. The inner `Err` is a response of the hub that describes no
            // file.
            if refusal.is_none()
                && self
                    .grants
                    .get_even_if_expired(client_request.url(), &client_request.upstream_request)
                    .is_some()
                && let Ok(Ok(Err(upstream_response))) = timeout(API_TIMEOUT, self.head_file()).await
            {
                refusal = self.refusal(&upstream_response);
            }
            let Some(refusal) = refusal else { return };
            let status = refusal.status;
            let headers = refusal.headers;
            // All anonymous clients share one grant for outages. A 403 without the hub's error code
            // may come from a firewall that rejects this one client's headers, and must not revoke
            // the grant for all.
            let may_be_firewall =
                status == StatusCode::FORBIDDEN && !headers.contains_key(ERROR_CODE_HEADER);
            if may_be_firewall
                && hub_facts.identity.is_anonymous()
                && self.is_served_to_anyone().await
            {
                return;
            }
            // A token that the hub does not know loses its grants for outages in all of the hub's
            // repositories.
            if list_elements(&headers, &HUB_ERROR_MESSAGE_HEADER)
                .any(|message| message == UNKNOWN_TOKEN_MESSAGE)
            {
                let outage_grants = &self.services.authorizer.outage_grants;
                let whole_hub = hub_facts.repository.registry_root();
                outage_grants
                    .revoke_grants(&whole_hub, hub_facts.identity)
                    .await;
            }
            let mut hub_facts = hub_facts.clone();
            hub_facts.requested_at = refusal.requested_at;
            // A 404 without the hub's error code counts as a refusal only if the hub has served the
            // same thing to this client before, which `was_served` finds out. It searches with the
            // policy `seen`, which needs a grant for this client or for anonymous clients. The
            // policy `allow` would also find what only other clients were served.
            let was_served = async {
                let search = self.stale_search(&hub_facts, WhenRegistryDown::Seen);
                Box::pin(search.may_have_been_served()).await
            };
            let is_client_refused = hub_facts
                .learn_whether_refused(status, &headers, was_served)
                .await;
            if is_client_refused {
                self.grants.revoke(
                    &hub_facts.resource.repository_url_path,
                    &client_request.upstream_request,
                );
            }
        })
    }

    fn recover<'a>(
        &'a self,
        client_request: &'a ClientRequest,
        mut failure: Failure,
    ) -> BoxFuture<'a, Outcome> {
        Box::pin(async move {
            // huggingface_hub 2.8.0 reports a 401 as a missing repository if the URL matches a
            // pattern for the hub's API, or else if the header `X-Error-Code` says so. The pattern
            // requires `https`, so it misses an agent without TLS, and the agent adds the header.
            // <https://github.com/huggingface/huggingface_hub/blob/v2.8.0/src/huggingface_hub/utils/_http.py>
            let url = client_request.url();
            if let Failure::ErrorResponse {
                status: StatusCode::UNAUTHORIZED,
                response,
                ..
            } = &mut failure
                && (paths::is_file_url(self.hub, url)
                    || paths::is_repository_api_url(self.hub, url))
                && !list_elements(response.headers(), &HUB_ERROR_MESSAGE_HEADER)
                    .any(|message| message == UNKNOWN_TOKEN_MESSAGE)
            {
                let code = HeaderValue::from_static("RepoNotFound");
                response
                    .headers_mut()
                    .entry(ERROR_CODE_HEADER)
                    .or_insert(code);
            }
            Err(failure)
        })
    }
}

impl<'a> HubRequest<'a> {
    pub(crate) fn new(
        services: &'a Arc<Services>,
        grants: &'a HubGrants,
        hub: &'a Arc<Endpoint>,
        client_request: &'a ClientRequest,
    ) -> Self {
        Self {
            services,
            grants,
            hub,
            client_request,
            hub_facts: HubFacts::for_request(services, hub, client_request),
        }
    }

    /// Serves a stale response. Returns `None` if no node has its bytes.
    async fn serve_stale(&self, stale: StaleHubResponse) -> Option<Outcome> {
        let repository = &self.hub_facts.as_ref()?.repository;
        Some(match stale.content {
            StaleContent::File(file, body_location) => {
                self.serve_stale_file(*file, body_location).await?
            }
            StaleContent::Absent(headers) => {
                let mut response = Response::new(Bytes::new());
                *response.status_mut() = StatusCode::NOT_FOUND;
                *response.headers_mut() = headers;
                Err(Failure::refused_by_upstream(response))
            }
            StaleContent::ComposedJson(text) => Ok(Reply::json(StatusCode::OK, text)),
            // `documents` stores the bodies of the responses that were saved for an outage.
            StaleContent::Saved(saved) => {
                let chunks = documents::open(&self.services.blobs, repository, &saved).await?;
                let mut reply = Reply::head(documents::headers(&saved), saved.length);
                *reply.response.body_mut() = body::streamed(chunks.err_into(), Some(saved.length));
                Ok(reply)
            }
        })
    }

    /// Searches the cluster's facts for a stale response that `policy` allows this client.
    async fn find_stale(&self, policy: WhenRegistryDown) -> Option<StaleHubResponse> {
        let search = self.stale_search(self.hub_facts.as_ref()?, policy);
        Box::pin(search.run()).await
    }

    fn stale_search<'b>(
        &'b self,
        hub_facts: &'b HubFacts,
        policy: WhenRegistryDown,
    ) -> StaleSearch<'b> {
        StaleSearch {
            services: self.services,
            hub: self.hub,
            client_request: self.client_request,
            listing_permits: &self.grants.listing_permits,
            hub_facts,
            policy,
        }
    }

    /// Serves a file while the hub is down. Returns `None` if no node has its bytes.
    async fn serve_stale_file(
        &self,
        file: HubFile,
        body_location: Option<FileBodyLocation>,
    ) -> Option<Outcome> {
        let client_request = self.client_request;
        if let Some(location) =
            file_url::redirect_to_commit_if_needed(client_request, &file.headers)
        {
            return Some(Ok(Reply::redirect(location)));
        }
        if !client_request.is_get() {
            return Some(Ok(Reply::head(file.headers, file.length)));
        }
        let bytes = match body_location {
            Some(FileBodyLocation::Memory(bytes)) => bytes,
            Some(FileBodyLocation::Document(saved)) => {
                documents::read(self.services, &self.hub_facts.as_ref()?.repository, &saved).await?
            }
            Some(FileBodyLocation::Task(_) | FileBodyLocation::NamedByHash) | None => {
                let mut content = self.content(client_request, file.clone());
                // A task is recorded only after its bytes have been verified.
                let outcome = if let Some(FileBodyLocation::Task(task)) = body_location {
                    content.task = Some(task);
                    open::open(self.services, &content).await
                } else {
                    self.open_verified(content, &file).await
                };
                // The swarm asks the hub only for bytes that no node has. So if the failure is the
                // hub's, the cluster lacks the file.
                if outcome.as_ref().is_err_and(Failure::stems_from_upstream) {
                    return None;
                }
                return Some(outcome);
            }
        };
        Some(open::from_memory(
            bytes,
            file.headers,
            client_request.headers(),
        ))
    }

    /// Records the commit that a successful response names. Only the hub itself names a commit, and
    /// a gateway in front of it does not. So such a response also ends any outage. The commit that
    /// an error response names is recorded by `HubFacts::learn_whether_refused`.
    fn record_commit(&self, upstream_response: &UpstreamResponse) {
        let Some(hub_facts) = &self.hub_facts else {
            return;
        };
        if upstream_response.error.is_none()
            && hub_facts
                .learn_commit(upstream_response.response.headers())
                .is_some()
            && let Some(route_info) = self.route_info()
        {
            self.services.monitor.record_served(&route_info);
        }
    }

    /// Returns the status and headers of a response that refuses the client. Returns `None` for any
    /// other response, and for any request without `hub_facts`.
    fn refusal(&self, upstream_response: &UpstreamResponse) -> Option<HubRefusal> {
        let requested_at = self.hub_facts.as_ref()?.requested_at;
        let status = upstream_response.response.status();
        matches!(status.as_u16(), 401 | 403 | 404 | 410 | 451).then(|| HubRefusal {
            status,
            headers: upstream_response.response.headers().clone(),
            requested_at,
        })
    }

    /// Returns a response with an error status as a failure, with a `HubRefusal` attached if the
    /// hub has refused. Any other response is returned as it is.
    fn fail_on_error_status(
        &self,
        upstream_response: UpstreamResponse,
    ) -> Result<Response<body::ResponseBody>, Failure> {
        let refusal = self.refusal(&upstream_response);
        let response = self
            .services
            .forwarder
            .fail_on_error_status(upstream_response);
        response.map_err(|failure| HubRefusal::attach(refusal, failure))
    }

    /// Returns whether the hub serves the client's URL to a request without any of the client's
    /// headers. A sign-in page does not count.
    async fn is_served_to_anyone(&self) -> bool {
        let url = self.client_request.url().clone();
        let bare_request = UpstreamRequest::new(url, HeaderMap::new());
        let forwarder = &self.services.forwarder;
        let sent = forwarder.send(&Method::HEAD, &bare_request, UpstreamRequestBody::empty());
        let response = match timeout(API_TIMEOUT, sent).await {
            Ok(Ok(upstream_response)) if upstream_response.error.is_none() => {
                upstream_response.response
            }
            _ => return false,
        };
        if paths::is_file_url(self.hub, &bare_request.url) {
            response.headers().contains_key(file_url::COMMIT_HEADER)
        } else {
            response.status() == StatusCode::OK && is_json(response.headers())
        }
    }

    /// Saves two responses for an outage, in the background: the list of files of `file`'s commit,
    /// and the hub's description of that commit.
    fn prepare_for_outage(&self, file: &HubFile) {
        if let Some(hub_facts) = self
            .hub_facts
            .as_ref()
            .filter(|hub_facts| hub_facts.may_save())
            && let Some(commit) = file_url::named_commit(&file.headers)
        {
            self.grants.spawn_outage_preparation(OutagePreparation {
                hub: self.hub.clone(),
                services: self.services.clone(),
                hub_facts: hub_facts.clone(),
                commit: commit.to_owned(),
                headers: whole_unconditional_request(
                    &self.client_request.upstream_request,
                    file.url.clone(),
                )
                .headers,
            });
        }
    }

    /// Serves a file below `SWARM_FILE_BYTES_MIN`, or one without a SHA-256. For an outage, it
    /// saves the body of such a short file in the cache. The task of a longer one is recorded as a
    /// fact, because a mirror's entity tag need not be git's hash.
    async fn serve_and_save_file(&self, client_request: &ClientRequest, file: HubFile) -> Outcome {
        let content = self.content(client_request, file.clone());
        let mut reply = self.open_verified(content, &file).await?;
        let is_whole = is_whole(&reply);
        if let Some(hub_facts) = self
            .hub_facts
            .clone()
            .filter(|hub_facts| hub_facts.may_save() && is_whole)
        {
            if file.length < SWARM_FILE_BYTES_MIN {
                reply.response =
                    hub_facts.save_file_while_streaming(self.services, &file, reply.response);
            } else if let ServedFrom::Swarm(Some(task)) = reply.served_from {
                reply.response = hub_facts.record_task_after_streaming(&file, task, reply.response);
            }
        }
        Ok(reply)
    }

    /// Opens a file. If git's hash identifies it, the swarm serves only a copy that matches.
    async fn open_verified(&self, mut content: Content, file: &HubFile) -> Outcome {
        if file.length >= SWARM_FILE_BYTES_MIN
            && let Some(hash) = GitHash::of(file)
            && !Box::pin(hash.verify(self.services, &content, file.length)).await
        {
            content.task = None;
        }
        open::open(self.services, &content).await
    }

    /// Forwards any request other than a GET or HEAD of a file, and rewrites the response where it
    /// would lead the client away from the agent.
    async fn forward_non_file_request(&self, client_request: &ClientRequest) -> Outcome {
        let hub = self.hub;
        let url = client_request.url();
        let mut upstream_request = client_request.upstream_request.clone();
        let is_listing =
            paths::is_file_listing_url(hub, url) && client_request.method != Method::HEAD;
        let is_api = hub
            .relative_path(url)
            .is_some_and(|path| path.starts_with("/api/"));
        // The response to a write contains a URL that points to the write's result on the hub. If
        // the hub is the public one, clients themselves replace its address with their
        // `HF_ENDPOINT`. For any other hub, the agent has to rewrite the URL.
        let must_rewrite_result_url =
            is_api && !client_request.is_read() && !paths::is_public_hub(hub);
        let hub_facts = self.hub_facts.clone().filter(|hub_facts| {
            hub_facts.may_save()
                && client_request.is_get()
                && client_request.is_whole_and_unconditional()
        });
        if is_listing || must_rewrite_result_url || hub_facts.is_some() {
            rewrite::ask_for_rewritable_response(&mut upstream_request.headers);
        }
        let forwarder = &self.services.forwarder;
        let mut upstream_response = forwarder
            .send(
                &client_request.method,
                &upstream_request,
                client_request.take_body(),
            )
            .await?;
        // The agent follows a renamed repository's redirect itself. The response and the client's
        // grant are then saved under the name that the client uses.
        if let Some(HubFacts { resource, .. }) = &hub_facts {
            upstream_response = redirect::follow(
                hub,
                self.services,
                resource,
                &mut upstream_request,
                upstream_response,
            )
            .await?;
        }
        self.record_commit(&upstream_response);
        let mut response = self.fail_on_error_status(upstream_response)?;
        listing::keep_pagination_on_server(hub, &upstream_request.url, response.headers_mut());
        let is_json = is_json(response.headers());
        if is_listing {
            let objects_in_array = EntryScanner::json(1);
            response = rewrite::edit_entries(response, objects_in_array, listing::without_xet_hint);
        } else if must_rewrite_result_url
            && is_json
            && let Some(hub_to_agent_urls) = client_request.link_map.clone()
        {
            let hub = hub.clone();
            let edit =
                move |object: &[u8]| listing::with_agent_urls(&hub, &hub_to_agent_urls, object);
            let top_level_object = EntryScanner::json(0);
            response = rewrite::edit_entries(response, top_level_object, edit);
        }
        if let Some(hub_facts) = hub_facts
            && is_json
            && response.status() == StatusCode::OK
        {
            response = hub_facts.save_api_response_while_streaming(self.services, response);
        }
        // A GET outside the API may be a download, so it counts as a bypass. The other requests
        // have no content that the swarm could serve.
        let served_from = if client_request.is_get() && !is_api {
            let details = String::new();
            ServedFrom::Missed(MissReason::Unusual, details)
        } else if url.path().contains("/xet-read-token/") {
            let details = "the client reads from Xet's storage, as it must for a file above 50 GB";
            ServedFrom::Missed(MissReason::Unsuited, details.to_owned())
        } else {
            ServedFrom::NotSwarmContent
        };
        Ok(Reply::new(response, served_from))
    }

    /// Describes a file for `open`, which reads it from the swarm.
    fn content(&self, client_request: &ClientRequest, mut file: HubFile) -> Content {
        // An entity tag that looks like a SHA-256 is trusted as one if a member already has or
        // pulls the file under that digest. `choose_task_id` is used here only to find that out: it
        // returns its second argument only if a member is known to have or pull that task. Its
        // first argument is a placeholder: `all_versions_key` identifies a file regardless of its
        // version, and no pull has that ID.
        let is_known_in_cluster = |digest: &Digest| {
            let blobs = &self.services.blobs;
            let placeholder = name::all_versions_key(&client_request.upstream_request);
            let task = task_for_digest(self.hub, &file.url, *digest);
            task.is_some_and(|task| blobs.choose_task_id(placeholder, task) == task)
        };
        file.digest = file
            .digest
            .or_else(|| file.etag_as_digest().filter(is_known_in_cluster));
        let mut upstream_request =
            uncompressed_file_request(&client_request.upstream_request, file.url.clone());
        upstream_request.redirects_to_storage = file.redirects_to_storage;
        // With a digest, the bytes are verified against it, so the requests need no validator such
        // as an `ETag`.
        upstream_request.version = match file.digest {
            Some(_) => None,
            None => file.version(),
        };
        if !file.is_at_commit {
            // The URL of a branch may lead to another version than it did for the last client, so a
            // cached redirect to the storage must not be reused.
            self.services.upstream.forget_redirect(&upstream_request);
        }
        let length = Some(file.length);
        // If the bytes turn out wrong, the agent aborts the download. A client that then resumes at
        // a branch's URL could get the rest from the branch's next commit, so `version_guard`
        // refuses that request. The guard applies if the client's URL names a branch or tag, and
        // `file.url` names the commit to which the hub has resolved it.
        let is_branch_resolved_to_commit =
            file.is_at_commit && !file_url::is_at_commit(client_request.url());
        Content {
            kind: ContentKind::HubFile,
            intent: client_request.read_intent(),
            task: match file.digest {
                Some(digest) => task_for_digest(self.hub, &file.url, digest),
                None => {
                    let hints = FileHints::default();
                    let by_version =
                        name::for_version(&upstream_request, &hints, &file.headers, length);
                    let hub_facts = self.hub_facts.as_ref();
                    let by_hash = hub_facts.and_then(|facts| facts.task_by_git_hash(&file));
                    // Without `by_version`, the hub forbids sharing.
                    by_version.map(|task| by_hash.unwrap_or(task))
                }
            },
            upstream_request,
            digest: file.digest,
            grant: Ok(Grant {
                length,
                headers: file.headers,
            }),
            version_guard: is_branch_resolved_to_commit.then(|| VersionGuard {
                all_versions_key: name::all_versions_key(&client_request.upstream_request),
                // These are the errors for wrong bytes.
                risks_version_change: |error| {
                    matches!(error, PullError::Poisoned | PullError::UnsafeResume)
                },
            }),
        }
    }
}

/// Returns whether a response has a JSON body.
fn is_json(headers: &HeaderMap) -> bool {
    list_elements(headers, &CONTENT_TYPE).any(|kind| kind.starts_with("application/json"))
}

/// Returns whether a reply has all bytes of its file, as a 200 or as a range that covers the file.
fn is_whole(reply: &Reply) -> bool {
    let range = content_range(reply.response.headers());
    reply.response.status() == StatusCode::OK
        || range.is_some_and(|(range, length)| range == (0..length))
}
