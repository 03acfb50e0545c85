//! Forgets what a registry has refused, deleted or blocked, so that the agent serves it neither
//! from a cache nor as a stale response.
//!
//! A *denial* is a registry's 401, 403, 404, 410, 412 or 451 in response to a read. Normally a 401
//! or 403 ends the client's grants, and a 404 withdraws a tag or manifest, on all nodes. But some
//! registries also send 404 to hide a repository, and 403 to block a single image. The agent tells
//! these cases apart by requesting, with the client's credentials, a *witness*: a blob that the
//! repository is known to have.
//!
//! The *principal* is the client, as its credentials identify it. Its grants are recorded for
//! outages under an *identity*, which usually stays the same when its token changes. There are two
//! anonymous identities, with and without a token. A refusal of one applies to both. The exception
//! is a Bearer challenge to a request without credentials, because the client may still get an
//! anonymous token that works.
//!
//! A registry's vulnerability scanner may refuse the GET of a manifest, and still allow its HEAD.
//! Such a *block* therefore outlasts any successful HEAD, and only a successful GET ends it.
//!
//! The agent's requests for a witness or a denied item have none of the client's headers except its
//! credentials. If the registry serves the item in response to such a request, the agent does not
//! forget the item, unless its tag has moved. This keeps one client's unusual request from making
//! the cluster forget what other clients need. Under `when_registry_down: deny`, the agent believes
//! a denial without that test.

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use darter_common::image::manifest_accept_header;
use darter_common::registry::Resource;
use darter_config::WhenRegistryDown;
use darter_facts::fact::Fact;
use darter_tracker::Digest;
use darter_upstream::{UpstreamError, UpstreamRequest, retain_only_credentials};
use futures_util::future::join_all;
use http::header::{ACCEPT, USER_AGENT};
use http::response::Parts;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use tokio::time::timeout;

use super::password::{self, PasswordTest, PasswordTestReason};
use super::request::RegistryRequest;
use crate::adapter::Adapter as _;
use crate::authorize::headers::docker_content_digest;
use crate::authorize::{AccessResult, IdentityProof, OutageIdentity, RepositoryItem, check_file};
use crate::outcome::Failure;

/// How long a refused client waits for each of the agent's own requests: the one for a witness, and
/// any that repeats the client's request.
const FOLLOW_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The most tags that are forgotten after one push. Further tags stay cached until they expire.
const PUSHED_TAGS_MAX: usize = 256;

/// What a denial may mean, judging by the response alone.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Denial {
    /// The registry refuses these identities. The list is empty if a 401 says nothing about any
    /// identity, as with an expired token.
    Refused(Vec<OutageIdentity>),
    /// The item is gone, or the repository is hidden from this client.
    Missing,
    /// The item is blocked, or the client is refused.
    BlockedOrRefused,
    /// The item is blocked, as vulnerable images are by Harbor.
    Blocked,
}

/// The result of a *retest*, in which the agent asks again for an item that the registry has
/// denied, with ordinary headers.
#[derive(PartialEq, Eq)]
enum Retest {
    /// The registry has denied the item again, or the denial was not worth testing.
    DenialStands,
    /// The registry has failed or has not responded in time.
    Inconclusive,
    /// The registry serves another manifest than the one that the cluster knows.
    Moved,
    /// The registry serves the item, so the denial was due to the client's unusual request.
    Served,
}

impl Denial {
    /// Classifies the failure of a read. Returns `None` if it says nothing about grants or content.
    pub(super) fn classify(request: &RegistryRequest<'_>, failure: &Failure) -> Option<Self> {
        let client_request = request.client_request;
        if !client_request.is_read()
            || !request.path.is_blob_or_manifest()
            || !request.has_no_query_string()
        {
            return None;
        }
        let principal = request.principal();
        if let Failure::NoUsableResponse(error) = failure
            && matches!(**error, UpstreamError::CredentialsFile { .. })
        {
            // A pull-through cache has rejected the agent's own password, or the agent cannot read
            // that password from `credentials_file`. The agent signs in with that password for
            // anonymous clients too, so their grants end.
            let identities = OutageIdentity::ANONYMOUS
                .into_iter()
                .chain([principal.identity]);
            return Some(Self::Refused(identities.collect()));
        }
        let authorizer = &request.services.authorizer;
        let repository = &request.repository;
        let is_known =
            |digest| authorizer.is_known_to_exist(repository, RepositoryItem::blob(digest));
        let is_unknown_blob = match request.path.resource {
            Resource::Blob(digest) => !is_known(digest),
            _ => false,
        };
        // A push begins with a HEAD of each blob, and a 404 for a new blob is expected. Anonymous
        // clients are assumed not to push.
        let is_before_push =
            is_unknown_blob && !client_request.is_get() && !principal.identity.is_anonymous();
        match failure.upstream_refusal_status()?.as_u16() {
            404 | 410 if !is_before_push => Some(Self::Missing),
            403 | 451 => Some(Self::BlockedOrRefused),
            // A 412 is a normal response to a conditional request, so it counts only for one
            // without conditions or a range.
            412 if client_request.is_whole_and_unconditional() => Some(Self::Blocked),
            401 => Some(Self::Refused(match failure.challenge() {
                Some(challenge) => principal.identities_refused_by(challenge.headers()),
                None => principal.identity.identities_refused_together(),
            })),
            _ => None,
        }
    }
}

/// Finds out whether a denial is about the client or the item, and forgets the grant or the item.
pub(super) async fn forget_denied_grant_or_item(request: &RegistryRequest<'_>, denial: Denial) {
    let principal = request.principal();
    if let Denial::Refused(identities) = &denial {
        return revoke(request, identities).await;
    }
    // This is `None` while it is unknown whether the client may read the repository.
    let mut has_access = may_read_witness(request).await;
    let mut refused_digest = None;
    // After a refused GET, a HEAD of the same URL may succeed. It is sent for two purposes: to
    // learn the digest behind a tag, and to learn whether the client has access if the request for
    // the witness has not shown that.
    let needs_head = has_access.is_none_or(|has_access| has_access && request.tag().is_some());
    if is_refused_manifest_get(request, &denial)
        && needs_head
        && let Some(response_head) = repeat_with_only_credentials(request, &Method::HEAD).await
        && response_head.status.is_success()
    {
        has_access = Some(true);
        refused_digest =
            docker_content_digest(&response_head.headers).filter(|_| request.tag().is_some());
    }
    let grants = request.outage_grants();
    let had_access =
        || grants.had_own_or_public_access(&request.repository, request.principal().identity);
    let is_about_item = match (&denial, has_access) {
        (_, Some(true)) | (Denial::Blocked, None) => true,
        // The registry may have blocked the witness along with the image, so the refusal of the
        // witness does not show that the client has lost its access.
        (Denial::Blocked, Some(false)) => had_access().await,
        // A client that never had access may get a 404 for anything, which says nothing about the
        // item. Under `when_registry_down: deny`, earlier access is not known, so any 404 counts.
        (Denial::Missing, None) => !request.repository.allows_stale() || had_access().await,
        // The repository is hidden from this client, or was deleted. Either way, ending the
        // client's grants is enough, except under `when_registry_down: allow`, which serves clients
        // without a grant.
        (Denial::Missing, Some(false)) => {
            request.repository.when_registry_down == WhenRegistryDown::Allow && had_access().await
        }
        _ => false,
    };
    // If the client's access is unknown, only a 403 or 451 counts as a refusal of the client.
    let is_client_refused = match has_access {
        Some(has_access) => !has_access && denial != Denial::Blocked,
        None => denial == Denial::BlockedOrRefused,
    };
    // The refusal of an expired token, or of one for another repository, ends no grant.
    if is_client_refused && principal.refusal_applies_to_identity() {
        revoke(request, &principal.identity.identities_refused_together()).await;
    }
    if !is_about_item {
        return;
    }
    // A registry may be known under several schemes and hosts. `aliases` has this request once for
    // each of those names.
    let aliases = request.at_each_registry_alias();
    match (retest(request, refused_digest).await, request.tag()) {
        (result @ (Retest::DenialStands | Retest::Inconclusive), _) => {
            // A block is recorded only if the denial stands. Forgetting needs less
            // evidence, because any client's HEAD restores what was forgotten.
            let is_blocked =
                result == Retest::DenialStands && is_refused_manifest_get(request, &denial);
            let forget_at = |alias| forget_item_or_tag(alias, &denial, refused_digest, is_blocked);
            join_all(aliases.iter().map(forget_at)).await;
        }
        (Retest::Moved, Some(tag)) => {
            join_all(aliases.iter().map(|alias| alias.forget_tag(tag))).await;
        }
        _ => {}
    }
}

/// Returns whether the denial is of a GET of a manifest, and does not say that the manifest is
/// missing.
fn is_refused_manifest_get(request: &RegistryRequest<'_>, denial: &Denial) -> bool {
    request.path.is_manifest() && request.client_request.is_get() && *denial != Denial::Missing
}

/// Forgets the requested item or tag, under one of the registry's names. `refused_digest` is the
/// manifest that the tag points to, if the registry has named it. With `is_blocked`, a block is
/// recorded for each forgotten manifest.
async fn forget_item_or_tag(
    request: &RegistryRequest<'_>,
    denial: &Denial,
    refused_digest: Option<Digest>,
    is_blocked: bool,
) {
    // A block applies to the image, so the image must not be served by its digest either.
    let items = match (request.tag(), refused_digest) {
        (None, _) => Vec::from_iter(request.item_by_digest()),
        (Some(_), _) if *denial == Denial::Missing => Vec::new(),
        (Some(_), Some(digest)) => vec![RepositoryItem::manifest(digest)],
        (Some(tag), None) => {
            let facts = request.fetch_tag_facts(tag).await;
            let manifests = facts.iter().filter_map(Fact::manifest);
            Vec::from_iter(manifests.map(|manifest| RepositoryItem::manifest(manifest.digest)))
        }
    };
    for item in items {
        if is_blocked {
            let authorizer = &request.services.authorizer;
            authorizer.record_block(&request.repository, item.digest);
        }
        forget_item(request, item).await;
    }
    if let Some(tag) = request.tag() {
        request.forget_tag(tag).await;
    }
}

/// Forgets the tags and items that a push or a deletion has changed, under all names of the
/// registry and at its pull-through cache.
pub(super) async fn forget_pushed_or_deleted(request: &RegistryRequest<'_>) {
    let client_request = request.client_request;
    // A push by digest names its tags in the query.
    let query = form_urlencoded::parse(client_request.url().query().unwrap_or_default().as_bytes());
    let tags_in_query = query.filter_map(|(name, tag)| (name == "tag").then_some(tag));
    let tags = request
        .tag()
        .map(Cow::from)
        .into_iter()
        .chain(tags_in_query);
    let tags: Vec<_> = tags.take(PUSHED_TAGS_MAX).collect();
    let deleted = request
        .item_by_digest()
        .filter(|_| client_request.method == Method::DELETE);
    for alias in request
        .at_each_registry_alias()
        .iter()
        .chain(&request.at_pull_through_cache())
    {
        join_all(tags.iter().map(|tag| alias.forget_tag(tag))).await;
        if let Some(item) = deleted {
            forget_item(alias, item).await;
        }
    }
}

async fn forget_item(request: &RegistryRequest<'_>, item: RepositoryItem) {
    request
        .services
        .authorizer
        .forget_item_and_grants(&request.repository, item);
    if item.is_manifest {
        let name = item.digest.to_string();
        // A manifest's digest is looked up like a tag. This drops the cached result of that lookup,
        // and the grants for the manifest that nodes share with each other.
        request
            .state
            .invalidate_lookup_and_grants(&request.repository, &name)
            .await;
    }
}

/// Ends the grants of these identities in the request's repository.
async fn revoke(request: &RegistryRequest<'_>, identities: &[OutageIdentity]) {
    let authorizer = &request.services.authorizer;
    authorizer.revoke(&request.repository, identities).await;
}

/// Ends the client's grants in all repositories of the registry, if a 401 with the headers
/// `challenge` turns out to be a rejection of its password.
pub(super) async fn revoke_if_password_rejected(
    request: &RegistryRequest<'_>,
    challenge: &HeaderMap,
) {
    let services = request.services;
    let principal = request.principal();
    // A 401 that refuses no identity only asks for a token, or for a new one.
    if principal.identities_refused_by(challenge).is_empty() {
        return;
    }
    // Harbor's token service responds to a wrong password with an anonymous token, which the
    // registry then refuses. But the token for a right password may lack access too. So the agent
    // tests the password at the token service. The grants stay if that test has no result.
    if matches!(
        principal.proof,
        IdentityProof::TokenFetchedThroughAgent { .. }
    ) {
        let test = password::delegation_behind_token(request)
            .and_then(|(url, credentials)| PasswordTest::at_realm(url, &credentials));
        let repository = &request.repository;
        let identity = principal.identity;
        password::revoke_if_wrong(
            services,
            repository,
            identity,
            PasswordTestReason::MayLackPermission,
            test,
        )
        .await;
    } else if matches!(
        principal.proof,
        IdentityProof::Password | IdentityProof::Delegated { .. }
    ) && let Some(route_info) = request.route_info()
    {
        password::test_after_challenge(
            services,
            &route_info,
            &request.client_request.upstream_request,
            challenge,
        )
        .await;
    }
}

/// Asks the registry whether the client may read the repository's witness. Returns `None` under
/// `when_registry_down: deny`, if there is no witness, or if the response does not tell.
async fn may_read_witness(request: &RegistryRequest<'_>) -> Option<bool> {
    let authorizer = &request.services.authorizer;
    let repository = &request.repository;
    if !repository.allows_stale() {
        return None;
    }
    let witness = authorizer.outage_grants.witness(repository).await?;
    let upstream_request =
        with_only_credentials(request.request_for(RepositoryItem::blob(witness))?);
    // The response to a HEAD would lack the error's body, which is read below.
    let uses_get = true;
    // The check of access to a file works for a blob's URL too.
    let access_check = check_file(&request.services.upstream, &upstream_request, uses_get);
    match timeout(FOLLOW_UP_TIMEOUT, access_check).await.ok()? {
        AccessResult::Granted { .. } | AccessResult::UnknownLength { .. } => Some(true),
        // The registry has deleted the witness. Its error names the blob as missing, and not the
        // repository, which shows that the client may see the repository.
        AccessResult::Refused(response) if is_blob_unknown(&response) => Some(true),
        AccessResult::Refused(response) => {
            let refused = request
                .principal()
                .identities_refused_by(response.headers());
            let has_token_expired =
                response.status() == StatusCode::UNAUTHORIZED && refused.is_empty();
            if has_token_expired { None } else { Some(false) }
        }
        _ => None,
    }
}

/// Finds out whether the denial is due to something unusual in the client's request, by sending an
/// ordinary one with the same credentials. `refused_digest` is as for [`forget_item_or_tag`].
///
/// CNCF Distribution, for example, sends 404 if `Accept` lacks the type of an OCI manifest:
/// <https://github.com/distribution/distribution/blob/00f0ef83/registry/handlers/manifests.go>
async fn retest(request: &RegistryRequest<'_>, refused_digest: Option<Digest>) -> Retest {
    let known_facts = match (request.tag(), request.item_by_digest()) {
        // Under `when_registry_down: deny`, no outage needs the facts, so the denial is not tested.
        _ if !request.repository.allows_stale() => return Retest::DenialStands,
        (Some(tag), _) => request.fetch_tag_facts(tag).await.into(),
        (_, Some(item)) => {
            let grants = request.outage_grants();
            vec![
                grants
                    .fetch_fact_from_members(&request.repository, item.fact_subject())
                    .await,
            ]
        }
        _ => Vec::new(),
    };
    // The cluster knows nothing about the item, so believing a misleading denial would remove no
    // fact. A retest is then not worth a request.
    if refused_digest.is_none() && known_facts.iter().all(|fact| fact.value().is_none()) {
        return Retest::DenialStands;
    }
    let Some(response_head) =
        repeat_with_only_credentials(request, &request.client_request.method).await
    else {
        return Retest::Inconclusive;
    };
    if matches!(response_head.status.as_u16(), 403 | 404 | 410 | 412 | 451) {
        return Retest::DenialStands;
    }
    if !response_head.status.is_success() {
        return Retest::Inconclusive;
    }
    let mut manifests = known_facts.iter().filter_map(Fact::manifest);
    match docker_content_digest(&response_head.headers) {
        Some(digest) if manifests.all(|manifest| manifest.digest != digest) => Retest::Moved,
        _ => Retest::Served,
    }
}

/// Requests the client's URL again, with none of its headers except its credentials. Returns the
/// response's status and headers.
async fn repeat_with_only_credentials(
    request: &RegistryRequest<'_>,
    method: &Method,
) -> Option<Parts> {
    let upstream_request = with_only_credentials(request.client_request.upstream_request.clone());
    let forwarder = &request.services.forwarder;
    let follows_redirects = true;
    let pending = forwarder.send_without_body(method, &upstream_request, follows_redirects);
    let upstream_response = timeout(FOLLOW_UP_TIMEOUT, pending).await.ok()?.ok()?;
    let (response_head, _) = upstream_response.response.into_parts();
    Some(response_head)
}

/// Keeps only the client's credentials among the request's headers, and adds the agent's own
/// `User-Agent` and `Accept`.
pub(super) fn with_only_credentials(mut upstream_request: UpstreamRequest) -> UpstreamRequest {
    let headers = &mut upstream_request.headers;
    retain_only_credentials(headers);
    headers.insert(USER_AGENT, HeaderValue::from_static("darter"));
    headers.extend(
        HeaderValue::try_from(manifest_accept_header() + ", */*").map(|types| (ACCEPT, types)),
    );
    upstream_request
}

/// Returns whether a response has the distribution specification's error for a missing blob. The
/// error for a missing repository is `NAME_UNKNOWN`.
pub(super) fn is_blob_unknown(response: &Response<Bytes>) -> bool {
    let error = serde_json::from_slice::<serde_json::Value>(response.body());
    error.is_ok_and(|error| error["errors"][0]["code"] == "BLOB_UNKNOWN")
}
