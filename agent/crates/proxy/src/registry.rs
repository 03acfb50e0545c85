//! The adapter for registries (the OCI distribution specification).
//!
//! `lookup` finds a manifest while the registry is up. After the registry has refused a request,
//! `withdraw` and `password` revoke the facts that the refusal contradicts. In an outage a client
//! gets the first of these that exists: an image of a `shared` repository, a stale response from
//! `outage`, or a challenge from `sign_in`. `token` is the adapter for the agent's own realm, which
//! is the token service that such challenges name. After a pull, `identity_grants`, `possession`
//! and `background_checks` get the further grants and proofs that a new node would need in an
//! outage.
//!
//! In these modules, a registry's *root* is its path `/v2/`.
//!
//! The other modules:
//!
//! - `request` has a request's context, and the state that all requests share.
//! - `manifest` reads a manifest from the registry or the swarm, and `quota` recognises metered
//!   registries.
//! - `tags` and `grants` share resolved tags and the grants for manifests with the cluster.
//! - `referrers` saves a manifest's list of referrers for an outage.
//! - `challenges` remembers each registry's challenges, so that `sign_in` can replay them.
//! - `token_refresh` lets a download outlast its client's token.
//! - `cluster_job` lets one member do a background job on behalf of all.
//! - `complete` fetches the blobs that the client has skipped, if the image is to be kept or
//!   unpacked.

mod background_checks;
mod challenges;
mod cluster_job;
mod complete;
pub(crate) mod grants;
mod identity_grants;
mod lookup;
mod manifest;
mod outage;
mod password;
mod possession;
mod quota;
mod referrers;
pub(crate) mod request;
pub(crate) mod shared;
mod sign_in;
pub(crate) mod tags;
pub(crate) mod token;
pub(crate) mod token_refresh;
mod withdraw;

use std::sync::atomic::Ordering;

use darter_common::registry::Resource;
use darter_metrics::MissReason;
use darter_tracker::Digest;
use darter_upstream::{Credentials, Owner, UpstreamError, is_redirect};
use futures_util::future::BoxFuture;
use http::{HeaderMap, Method, StatusCode};

use self::request::RegistryRequest;
use self::withdraw::Denial;
use crate::adapter::{Adapter, Content, ContentKind, Description, Grant};
use crate::authorize::headers::{
    API_VERSION_HEADER, CONTENT_DIGEST_HEADER, is_html_or_xml, known_manifest_type,
};
use crate::authorize::{AccessResult, IdentityProof, StaleTerms};
use crate::client_request::{CONDITIONAL_HEADERS, ClientRequest};
use crate::outage::probe::{ProbeRole, ProbeTarget};
use crate::outage::storage::StorageCheck;
use crate::outage::{RouteInfo, SHORT_SILENCE_TIMEOUT, SILENCE_TIMEOUT, StaleResponse};
use crate::outcome::{Failure, Outcome, Refusal, ServedFrom};
use crate::range::{self, RangeRequest};

impl Adapter for RegistryRequest<'_> {
    fn describe<'a>(
        &'a self,
        client_request: &'a ClientRequest,
    ) -> BoxFuture<'a, Result<Description, Failure>> {
        Box::pin(async move {
            if let Some(reply) = shared::serve_recently_found(self).await? {
                return Ok(reply.into());
            }
            let forwarder = &self.services.forwarder;
            let forward = async |miss_reason| forwarder.forward(client_request, miss_reason).await;
            // A request that is forwarded without a `MissReason` does not count as a miss.
            let not_a_miss = None;
            let reply = match (&self.path.resource, &client_request.method) {
                (Resource::MalformedDigest, &Method::GET | &Method::HEAD) => {
                    return Err(Refusal::MalformedDigest.into());
                }
                (Resource::Blob(digest), _)
                    if client_request.is_get() && client_request.configured_bypass.is_none() =>
                {
                    return Ok(authorize_blob(self, *digest).await?.into());
                }
                (Resource::Blob(_), _) if client_request.is_get() => {
                    forward(client_request.configured_bypass).await?
                }
                // A query may contain credentials or change the response, so a request with one is
                // only forwarded.
                _ if self.path.is_manifest()
                    && client_request.is_read()
                    && self.has_no_query_string() =>
                {
                    serve_and_record_manifest(self).await?
                }
                // A stale response has resolved a tag to this digest within the last
                // `SERVED_STALE_TTL`, but at the registry the tag may point to another digest. A
                // client that means to delete the tag's image would then delete a different image.
                (Resource::ManifestByDigest(digest), &Method::DELETE)
                    if self.was_served_for_stale_tag(*digest) =>
                {
                    return Err(Refusal::DeleteAfterStaleTag.into());
                }
                // The cluster forgets a deleted or overwritten item only if the registry accepts
                // the write. Otherwise any client could erase the facts about a repository.
                (_, &Method::DELETE)
                | (Resource::Tag(_) | Resource::ManifestByDigest(_), &Method::PUT) => {
                    let reply = forward(not_a_miss).await?;
                    if reply.response.status().is_success() {
                        withdraw::forget_pushed_or_deleted(self).await;
                    }
                    reply
                }
                (Resource::Referrers(digest), _) => match referrers::fact_subject(self, *digest) {
                    Some(subject) => referrers::fetch(self, *digest, subject).await?,
                    None => forward(not_a_miss).await?,
                },
                (Resource::Other, _) if client_request.is_get() => {
                    forward(Some(MissReason::Unusual)).await?
                }
                _ => forward(not_a_miss).await?,
            };
            // If the request has no `Authorization`, the agent remembers that the registry has
            // served the request without a challenge.
            if reply.response.status().is_success()
                && (self.path.is_blob_or_manifest()
                    || is_api_root(client_request, reply.response.headers()))
            {
                self.state
                    .challenges
                    .record_served_without_challenge(client_request, self.path);
            }
            Ok(reply.into())
        })
    }

    fn learn<'a>(&'a self, failure: &'a mut Failure) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            // The passwords of the node identity are short-lived. The refusal of one that may have
            // expired does not show that the identity has lost its access, so nothing is revoked.
            let status = failure.status();
            let may_have_expired = identity_grants::renew_refused_password(self, status).await;
            if may_have_expired {
                return;
            }
            let challenge = failure
                .challenge()
                .map(|response| response.headers().clone());
            if let Some(challenge) = &challenge {
                let challenges = &self.state.challenges;
                challenges.record_challenges(self.client_request, self.path, challenge);
            }
            if let Some(denial) = Denial::classify(self, failure) {
                // The node identity may have lost its access too, which is checked in the
                // background.
                identity_grants::check_after_refusal(self);
                withdraw::forget_denied_grant_or_item(self, denial).await;
            }
            if let Some(challenge) = &challenge {
                withdraw::revoke_if_password_rejected(self, challenge).await;
                let challenges = &self.state.challenges;
                let root_probe = self.route_info().map(|route_info| route_info.upstream);
                challenges
                    .learn_token_service(
                        &self.services.monitor,
                        root_probe,
                        self.client_request,
                        challenge,
                    )
                    .await;
            }
        })
    }

    fn route_info(&self) -> Option<RouteInfo> {
        let client_request = self.client_request;
        let silence_timeout = match self.path.resource {
            _ if !client_request.is_read() => return None,
            // docker gives up sooner on `/v2/` than on other requests.
            Resource::Root => SHORT_SILENCE_TIMEOUT,
            Resource::Referrers(_) => SILENCE_TIMEOUT,
            _ if self.path.is_blob_or_manifest() => SILENCE_TIMEOUT,
            _ => return None,
        };
        // The prefix is usually empty. It lets a server such as Artifactory host several
        // registries.
        let root = format!("{}/v2/", self.path.prefix);
        let principal = self.principal();
        // If the agent is a mirror and its pull-through cache fails, the client *falls back*: it
        // asks the registry itself. A client that cannot do so has the directive
        // `darter-no-fallback` in its request's `Cache-Control`.
        let client_falls_back = client_request.uses_agent_as_mirror()
            && client_request.is_at_pull_through_cache()
            && !client_request.cache_control.client_has_no_fallback;
        let fallback_probe = |path, role| {
            if !client_falls_back {
                return None;
            }
            ProbeTarget::new(&client_request.named_server, path, role)
        };
        Some(RouteInfo {
            upstream: ProbeTarget::new(
                &client_request.contacted_server,
                &root,
                ProbeRole::ContactedServer,
            )?,
            token_service: self
                .state
                .challenges
                .token_service(&client_request.contacted_server),
            // The request needs the token service if the agent gets a token on the client's behalf.
            needs_token_service: matches!(principal.proof, IdentityProof::Delegated { .. }),
            client_fallback_registry: fallback_probe("/v2/", ProbeRole::ClientFallback),
            // This probes the requested tag at the registry to which the client falls back.
            fallback_tag: self.tag().and_then(|_| {
                fallback_probe(
                    client_request.requested_url.path(),
                    ProbeRole::ClientFallbackTag,
                )
            }),
            is_trusted: client_request.is_upstream_trusted,
            repository: self.repository.clone(),
            identity: principal.identity,
            mutable_ref: self.tag().map(str::to_owned),
            silence_timeout,
        })
    }

    fn stale_response(&self, terms: StaleTerms) -> BoxFuture<'_, Option<StaleResponse<'_>>> {
        Box::pin(async move {
            if let Some(stale) = shared::stale_response(self).await {
                return Some(stale);
            }
            let note = &self.client_request.notes.is_left_to_last_resort;
            note.store(terms.awaits_last_resort, Ordering::Relaxed);
            if terms.awaits_last_resort {
                return None;
            }
            if terms.may_resolve_directly {
                self.client_request.notes.record_up_for_members();
                return None;
            }
            if let Some(stale) = outage::stale_response(self, terms).await {
                return Some(stale);
            }
            if terms.is_public_only {
                return None;
            }
            sign_in::respond_in_outage(self, terms.policy)
                .await
                .map(StaleResponse::ready)
        })
    }

    fn storage_check(&self) -> BoxFuture<'_, Option<StorageCheck>> {
        Box::pin(outage::storage_check(self))
    }

    /// Searches the nodes for an image of a `shared` repository that the registry does not serve.
    fn recover<'a>(&'a self, _: &'a ClientRequest, failure: Failure) -> BoxFuture<'a, Outcome> {
        Box::pin(async move {
            let is_missing = shared::is_missing_at_registry(self, &failure);
            if is_missing && let Some(reply) = shared::search_and_serve(self).await? {
                return Ok(reply);
            }
            if failure.may_be_outage() {
                outage::record_why_stale_was_denied(self);
            }
            Err(failure)
        })
    }

    /// Returns the request with a new password of the node identity, if the old one was refused.
    ///
    /// Otherwise, if the registry has responded with a 403 or 404 to the password from the
    /// runtime's configuration (`Owner::Node`), returns the request without that password. A
    /// request without credentials usually gets a challenge from the registry, and only a challenge
    /// makes the runtime send a pod's own pull secret.
    fn alternative_request(&self, failure: &Failure) -> Option<ClientRequest> {
        if let Some(with_new_password) = self.client_request.notes.request_with_new_password.get() {
            return Some(ClientRequest {
                upstream_request: with_new_password.clone(),
                ..self.client_request.clone()
            });
        }
        if let Some(with_own_token) = token::scopes::with_token_for_project(self, failure) {
            return Some(with_own_token);
        }
        let request = &self.client_request.upstream_request;
        let Failure::ErrorResponse { status, .. } = failure else {
            return None;
        };
        // A registry may respond with these statuses although other credentials can read the
        // repository.
        let may_hide_repository = matches!(*status, StatusCode::FORBIDDEN | StatusCode::NOT_FOUND);
        // A request with a password of the node identity (`Owner::CredentialProvider`) is always
        // the agent's own, and is not repeated without a password. No runtime would answer the
        // challenge, and the operator needs to see the refusal.
        if !may_hide_repository || request.auth.delegation()?.owner != Owner::Node {
            return None;
        }
        Some(ClientRequest {
            upstream_request: request.without_authorization(),
            ..self.client_request.clone()
        })
    }

    fn finish<'a>(
        &'a self,
        client_request: &'a ClientRequest,
        outcome: &'a mut Outcome,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            match outcome {
                Ok(reply) if matches!(reply.served_from, ServedFrom::Swarm(_)) => {
                    // Some clients need a `Location` for each blob
                    // (`Quirk::NeedsLocationForBlobs`).
                    reply.agent_location = self.services.sealed_urls.location(client_request);
                }
                Ok(_) => {}
                Err(failure) => sign_in::point_challenge_at_agent(self, failure).await,
            }
        })
    }
}

/// Returns whether a response for `/v2/` is a registry's. Other servers may have a folder or a
/// package feed at that path too.
fn is_api_root(client_request: &ClientRequest, headers: &HeaderMap) -> bool {
    headers.contains_key(API_VERSION_HEADER)
        || client_request.is_upstream_trusted && !is_html_or_xml(headers)
}

/// Authorizes the client for a blob, and describes that blob. If the description has a `MissReason`
/// in place of a grant, the request will be forwarded to the registry.
async fn authorize_blob(request: &RegistryRequest<'_>, digest: Digest) -> Result<Content, Failure> {
    let client_request = request.client_request;
    let grant = match range::parse_range_header(client_request.headers()) {
        RangeRequest::TooMany => return Err(Refusal::UnservableRanges.into()),
        RangeRequest::Unsupported => Err(MissReason::Unusual),
        _ if client_request.has_any_header(&CONDITIONAL_HEADERS) => Err(MissReason::Unusual),
        _ => match request.authorize_blob(digest).await {
            AccessResult::Granted { length, headers } => {
                request
                    .state
                    .challenges
                    .record_served_without_challenge(client_request, request.path);
                let length = Some(length);
                Ok(Grant { length, headers })
            }
            AccessResult::MustForward | AccessResult::UnknownLength { .. } => {
                Err(MissReason::Unsuited)
            }
            AccessResult::Refused(response) => return Err(Failure::refused_by_upstream(response)),
            AccessResult::Unavailable(error) => return Err(error.into()),
        },
    };
    let mut content = request.describe_blob(digest, grant);
    // The download may outlast the client's token. If the registry has granted the blob, the agent
    // may refresh that token.
    if matches!(
        content.kind,
        ContentKind::Blob {
            is_confirmed: true,
            ..
        }
    ) && let Some(delegation) = token_refresh::delegation_for_refresh(request)
    {
        content.upstream_request.auth.credentials =
            Credentials::ForwardedWithTokenRefresh(delegation);
    }
    Ok(content)
}

/// Finds a manifest, lists it among this node's images, and starts to get the further grants and
/// proofs that an outage would need.
async fn serve_and_record_manifest(request: &RegistryRequest<'_>) -> Outcome {
    let served = lookup::serve_manifest(request).await?;
    // A pull-through cache from which the agent has withheld the client's credentials
    // (`client_credentials_were_removed`) may respond with a sign-in page. The error below makes
    // `fetch::answer` ask the registry in place of that cache.
    let response = &served.reply.response;
    let status = response.status();
    let headers = response.headers();
    let is_manifest =
        headers.contains_key(CONTENT_DIGEST_HEADER) || known_manifest_type(headers).is_some();
    if request.client_request.client_credentials_were_removed()
        && (is_redirect(status) || status.is_success() && !is_manifest)
    {
        return Err(UpstreamError::InvalidResponse("it is no manifest").into());
    }
    // `item_by_digest` is `None` in a request for a tag, which may resolve to any digest.
    let matches_request = |digest| {
        request
            .item_by_digest()
            .is_none_or(|item| item.digest == digest)
    };
    if let Some(manifest_info) = served
        .manifest_info
        .filter(|manifest_info| matches_request(manifest_info.digest))
    {
        request.record_image_name(manifest_info.digest);
        // For a trusted registry, this records the repository's full name as a fact, such as
        // `docker.io/library/alpine`. The list of this node's images needs that fact.
        request.record_repository_name();
        // A password may be able to read a manifest but not its blobs, so a blob is checked too.
        background_checks::check_blob_access(request, manifest_info);
        identity_grants::check_after_pull(request, manifest_info.digest);
        possession::prove_skipped_layers(request, manifest_info);
        // If the manifest is an index, the client needs grants for the manifests that it lists.
        Box::pin(background_checks::check_platform_access(
            request,
            manifest_info,
        ))
        .await;
    }
    Ok(served.reply)
}
