//! Finds the manifest for a request while the registry is up. These steps are tried in order:
//!
//! 1. With the setting `manifest_ttl`, another node's grant for the same credentials lets the swarm
//!    serve the manifest.
//! 2. For a digest, this node's own grant lets the swarm serve the manifest. A *check*, which is a
//!    HEAD at the registry, can get that grant. A cached one counts only with `manifest_ttl` or
//!    `tag_ttl`.
//! 3. With the setting `tag_ttl`, a tag is resolved to the digest that a member has received from
//!    the registry within that time. The lookup then continues as for a digest.
//! 4. The client's request goes to the registry.
//!
//! A client's GET needs a grant that comes from the registry's response to a GET, unless the
//! registry is metered (see `quota`). Without such a grant, the GET itself goes to the registry,
//! and no check precedes it. The reason for this rule is that a registry may allow a HEAD and still
//! refuse the GET, for example of a vulnerable image. At a metered registry, a grant from a HEAD
//! suffices, because each GET would use up quota.

use darter_common::single_flight::FlightResult;
use darter_swarm::tags::ManifestInfo;
use darter_tracker::Digest;
use darter_upstream::{UpstreamError, UpstreamRequest};
use http::{HeaderMap, Method, StatusCode};
use tokio::time::Instant;

use super::manifest::{self, ServedManifest};
use super::request::RegistryRequest;
use super::tags::TagQuery;
use crate::authorize::{AccessResult, RepositoryItem};
use crate::forward::fix_head_failure_content_length;
use crate::outcome::Failure;

/// A manifest, or `None` if the registry must be asked for it.
type LookupResult = Result<Option<ServedManifest>, Failure>;

/// Returns the query that asks a tag's home about the requested manifest, or `None` if only the
/// registry may answer the request. A tag has a home as a blob does, and that home caches the tag's
/// digest. The query is also the basis of the key under which members share their grants for the
/// manifest. A request by digest needs it only for that purpose, and has the digest in place of the
/// tag.
pub(super) fn tag_query(request: &RegistryRequest<'_>) -> Option<TagQuery> {
    let client_request = request.client_request;
    if !request.path.is_manifest()
        || !request.has_no_query_string()
        || !client_request.is_read()
        || client_request.configured_bypass.is_some()
    {
        return None;
    }
    match request.tag() {
        Some(tag) => request
            .state
            .tags
            .query_for(client_request, &request.repository, tag),
        None => {
            let name = request.item_by_digest()?.digest.to_string();
            Some(TagQuery::for_any_accept_header(&request.repository, &name))
        }
    }
}

/// Answers a GET or HEAD of a manifest. The request has no body and no query string.
pub(super) async fn serve_manifest(
    request: &RegistryRequest<'_>,
) -> Result<ServedManifest, Failure> {
    let is_metered = || request.state.quotas.is_metered(&request.repository);
    let needs_get_grant = request.client_request.is_get() && !is_metered();
    match find_in_order(request, needs_get_grant).await {
        // The 429 has just revealed that the registry meters GETs. So the lookup is repeated, and a
        // grant from a HEAD now suffices.
        Err(failure) if needs_get_grant && failure.is_rate_limit() && is_metered() => {}
        result => return result,
    }
    let needs_get_grant = false;
    Box::pin(find_in_order(request, needs_get_grant)).await
}

/// Finds the manifest by steps 1 to 4 of this module's list. With `needs_get_grant`, only a grant
/// from a GET counts.
async fn find_in_order(
    request: &RegistryRequest<'_>,
    needs_get_grant: bool,
) -> Result<ServedManifest, Failure> {
    let client_request = request.client_request;
    let authorizer = &request.services.authorizer;
    let repository = &request.repository;
    let upstream_request = &client_request.upstream_request;
    let Some(query) = tag_query(request) else {
        let no_tag_query = None;
        return manifest::from_registry(request, &client_request.method, no_tag_query).await;
    };
    let requested_digest = request.item_by_digest().map(|item| item.digest);
    let own_grant_time = |digest| {
        if needs_get_grant {
            return Some(
                authorizer
                    .cached_grant_from_get(repository, upstream_request, digest)?
                    .requested_at,
            );
        }
        authorizer.manifest_granted_at(repository, upstream_request, digest)
    };
    // The GET of a digest needs no other node's grant if this node has cached a sufficient grant
    // for this client. Without `needs_get_grant`, a cached refusal decides the request too.
    let has_own_decision = match requested_digest.filter(|_| client_request.is_get()) {
        Some(digest) if needs_get_grant => own_grant_time(digest).is_some(),
        Some(digest) => {
            authorizer.has_cached_grant_or_refusal(repository, upstream_request, digest)
        }
        None => false,
    };
    // The host name of an untrusted registry may resolve to a different server on each node, so its
    // grants are not shared.
    let is_shareable = client_request.is_upstream_trusted
        && client_request.is_whole_and_unconditional()
        && !client_request.needs_revalidation();
    let sharing = request.state.grant_sharing.as_ref();
    let Some(sharing) = sharing.filter(|_| is_shareable && !has_own_decision) else {
        return find_with_own_grant(request, &query, needs_get_grant).await;
    };
    // The shared grant for this tag or digest and these credentials has a home, which stores the
    // grant with the manifest's digest, length and type.
    let grant_query = sharing.grant_query(&query, upstream_request, needs_get_grant);
    let tags = &request.state.tags;
    let Some((manifest_info, granted_at)) = tags.query_home(&grant_query).await else {
        // The home has no grant. It now makes other members wait for this node's result, so this
        // node asks the registry, and must report the result to the home.
        let own_attempt_started_at = Instant::now();
        let result = find_with_own_grant(request, &query, needs_get_grant).await;
        let grant = result.as_ref().ok().and_then(|served| {
            let manifest_info = served.manifest_info?;
            let grant_requested_at = own_grant_time(manifest_info.digest)?;
            // The tag's digest may come from a lookup that another client has begun earlier. When a
            // client pushes the tag through an agent, that voids only the shared grants that are
            // older than the push. A push after the start of that lookup must void this grant too.
            // So the grant is dated with the earliest start of anything that it rests on: the
            // request that has got the grant, the tag's lookup, and this client's own attempt.
            let lookup_started_at = served.looked_up_at.unwrap_or(grant_requested_at);
            let earliest_start = grant_requested_at
                .min(lookup_started_at)
                .min(own_attempt_started_at);
            Some((manifest_info, earliest_start))
        });
        // A grant that is too old to share is reported as a failure, so that the waiting members
        // ask the registry themselves.
        let grant = grant.filter(|(_, at)| at.elapsed() < grant_query.age_max);
        grant_query.report(&*tags.homes, grant).await;
        return result;
    };
    // Another member may say what a tag resolves to, but must not replace a requested digest.
    if requested_digest.is_none_or(|digest| digest == manifest_info.digest) {
        authorizer.record_grant_from_peer(
            repository,
            upstream_request,
            manifest_info,
            granted_at,
            needs_get_grant,
        );
        if let Some(served) = serve_resolved(request, manifest_info, needs_get_grant).await? {
            // The member that got the grant may have resolved the tag up to `tag_ttl`
            // (`query.age_max`) before its grant, so the tag is recorded with that earlier time.
            let resolved_at = granted_at.checked_sub(query.age_max);
            request.record_tag_as_fact((manifest_info, resolved_at.unwrap_or(granted_at)));
            if requested_digest.is_none() {
                request.services.metrics.cached_tag_lookups.inc();
            }
            return Ok(served);
        }
    }
    find_with_own_grant(request, &query, needs_get_grant).await
}

/// Finds the manifest without another node's grant, by steps 2 to 4 of this module's list.
async fn find_with_own_grant(
    request: &RegistryRequest<'_>,
    query: &TagQuery,
    needs_get_grant: bool,
) -> Result<ServedManifest, Failure> {
    let client_request = request.client_request;
    let found = match request.item_by_digest() {
        Some(item) if client_request.is_get() && client_request.is_whole_and_unconditional() => {
            find_by_digest(request, item.digest, needs_get_grant).await?
        }
        // The request is for a tag. `query.age_max` is the setting `tag_ttl`, which zero turns off.
        None if !query.age_max.is_zero() && !client_request.needs_revalidation() => {
            find_by_tag(request, query, needs_get_grant).await?
        }
        _ => None,
    };
    match found {
        Some(served) => Ok(served),
        None => manifest::from_registry(request, &client_request.method, Some(query)).await,
    }
}

/// Authorizes the client for the requested digest, and reads the manifest from the swarm.
async fn find_by_digest(
    request: &RegistryRequest<'_>,
    digest: Digest,
    needs_get_grant: bool,
) -> LookupResult {
    let upstream_request = &request.client_request.upstream_request;
    let grant = authorize(request, upstream_request, digest, needs_get_grant).await?;
    let Some((length, headers)) = grant else {
        return Ok(None);
    };
    let Some(manifest_info) = manifest::describe_if_swarm_can_serve(digest, length, &headers)
    else {
        return Ok(None);
    };
    Ok(manifest::from_swarm(request, upstream_request, manifest_info, headers).await?)
}

/// Resolves a tag, and serves its manifest. The tag's home is asked first, and then the registry.
/// With `needs_get_grant`, the registry gets the client's GET, which also yields the grant.
/// Otherwise it gets a HEAD. Concurrent clients share the resolved digest regardless of
/// credentials, because knowing a digest gives no access.
async fn find_by_tag(
    request: &RegistryRequest<'_>,
    query: &TagQuery,
    needs_get_grant: bool,
) -> LookupResult {
    let tags = &request.state.tags;
    let client_method = &request.client_request.method;
    let method = if needs_get_grant {
        Method::GET
    } else {
        Method::HEAD
    };
    // With `needs_get_grant`, `fetched` gets the registry's response to this client's GET. A
    // `Shared` outcome goes to all concurrent clients, and a `Private` one only to this client.
    // `Private(None)` means that the tag is not resolved and there is no failure to return. The
    // client then gets `fetched`. If `fetched` is `None`, the client's request goes to the
    // registry.
    let mut fetched = None;
    let resolve = async {
        let lookup_started_at = Instant::now();
        if let Some(resolved) = tags.query_home(query).await {
            request.services.metrics.cached_tag_lookups.inc();
            return FlightResult::Shared(Ok((resolved, lookup_started_at)));
        }
        let requested_at = Instant::now();
        let result = manifest::from_registry(request, &method, Some(query)).await;
        let result = result.map(|served| {
            let manifest_info = served.manifest_info;
            fetched = needs_get_grant.then_some(served);
            manifest_info
        });
        let outcome = match result {
            Ok(Some(manifest_info)) => {
                return FlightResult::Shared(Ok((
                    (manifest_info, requested_at),
                    lookup_started_at,
                )));
            }
            // Only a failure to connect is shared. Any other failure may be due to one client's
            // credentials.
            Err(Failure::NoUsableResponse(error)) if matches!(*error, UpstreamError::Dial(_)) => {
                FlightResult::Shared(Err(error))
            }
            Err(failure @ Failure::NoUsableResponse(_)) => FlightResult::Private(Some(failure)),
            Err(failure) if needs_get_grant => FlightResult::Private(Some(failure)),
            // The body of a 429 tells the user which quota is used up. The response to a HEAD has
            // no body, so the client's own GET is sent.
            Err(failure) if failure.is_rate_limit() && method != client_method => {
                FlightResult::Private(None)
            }
            // The failure of the HEAD also answers the client's request. A challenge (401) needs no
            // body, and a failing registry should not be asked again.
            Err(failure) if would_fail_client_too(&failure) => FlightResult::Private(Some(
                fix_head_failure_content_length(failure, client_method),
            )),
            _ => FlightResult::Private(None),
        };
        // Reporting `None`, a failure, releases the members that wait at the tag's home for this
        // node's result.
        query.report(&*tags.homes, None).await;
        outcome
    };
    let key = (query.tag, query.accept_hash);
    let ((manifest_info, requested_at), lookup_started_at) =
        match tags.in_flight.run_or_join(key, resolve).await {
            FlightResult::Shared(resolved) => resolved?,
            FlightResult::Private(Some(failure)) => return Err(failure),
            FlightResult::Private(None) => return Ok(fetched),
        };
    if fetched.is_none() {
        fetched = serve_resolved(request, manifest_info, needs_get_grant).await?;
    }
    let Some(mut served) = fetched else {
        return Ok(None);
    };
    request.record_tag_as_fact((served.manifest_info.unwrap_or(manifest_info), requested_at));
    served.looked_up_at = Some(lookup_started_at);
    Ok(Some(served))
}

/// Authorizes the client for the manifest that its tag or digest has resolved to, and serves that
/// manifest.
async fn serve_resolved(
    request: &RegistryRequest<'_>,
    ManifestInfo { digest, length, .. }: ManifestInfo,
    needs_get_grant: bool,
) -> LookupResult {
    let Some(upstream_request) = request.request_for(RepositoryItem::manifest(digest)) else {
        return Ok(None);
    };
    let authorize = || authorize(request, &upstream_request, digest, needs_get_grant);
    let mut grant = authorize().await?;
    if grant.is_none() && needs_get_grant && request.tag().is_some() {
        if let Some(found) = get_by_digest(request, &upstream_request, digest).await {
            return found;
        }
        grant = authorize().await?;
    }
    let Some((_, headers)) = grant.filter(|(granted_length, _)| *granted_length == length) else {
        return Ok(None);
    };
    match manifest::describe_if_swarm_can_serve(digest, length, &headers) {
        Some(manifest_info) if request.client_request.is_get() => {
            Ok(manifest::from_swarm(request, &upstream_request, manifest_info, headers).await?)
        }
        servable => {
            Ok(servable.map(|manifest_info| manifest::reply_to_head(manifest_info, headers)))
        }
    }
}

/// Answers the GET of a tag with the registry's response for the digest that the tag has resolved
/// to. Returns `None` if this call has instead waited for a concurrent GET with the same
/// credentials. That GET has then recorded a grant that covers this client too.
async fn get_by_digest(
    request: &RegistryRequest<'_>,
    upstream_request: &UpstreamRequest,
    digest: Digest,
) -> Option<LookupResult> {
    let mut fetched = None;
    let fetch = async {
        let may_cache_manifest = true;
        match manifest::fetch(
            request,
            &Method::GET,
            upstream_request.clone(),
            may_cache_manifest,
        )
        .await
        {
            Ok(served)
                if served
                    .manifest_info
                    .is_some_and(|received| received.digest == digest) =>
            {
                fetched = Some(served);
                FlightResult::Shared(())
            }
            Err(failure) if would_fail_client_too(&failure) => FlightResult::Private(Some(failure)),
            _ => FlightResult::Private(None),
        }
    };
    let in_flight = &request.state.manifest_gets;
    match in_flight
        .run_or_join(upstream_request.url_and_credentials_hash(), fetch)
        .await
    {
        FlightResult::Shared(()) => fetched.map(|served| Ok(Some(served))),
        FlightResult::Private(Some(failure)) => Some(Err(failure)),
        FlightResult::Private(None) => Some(Ok(None)),
    }
}

/// Returns the length and the headers of a manifest that the client may get from the cluster, or
/// `None` if its request must go to the registry.
async fn authorize(
    request: &RegistryRequest<'_>,
    upstream_request: &UpstreamRequest,
    digest: Digest,
    needs_get_grant: bool,
) -> Result<Option<(u64, HeaderMap)>, Failure> {
    let authorizer = &request.services.authorizer;
    let repository = &request.repository;
    let grant = if needs_get_grant {
        let grant = authorizer.cached_grant_from_get(repository, upstream_request, digest);
        let grant = grant.filter(|_| request.reuses_grants());
        grant.map(|grant| (grant.length, grant.headers))
    } else {
        let item = RepositoryItem::manifest(digest);
        let access_result = if request.reuses_grants() {
            authorizer.check(upstream_request, repository, item).await
        } else {
            authorizer.confirm(upstream_request, repository, item).await
        };
        match access_result {
            AccessResult::Granted { length, headers } => Some((length, headers)),
            // The check was a HEAD, whose response has no body. A challenge needs none, so it is
            // passed on to the client.
            AccessResult::Refused(response) if response.status() == StatusCode::UNAUTHORIZED => {
                return Err(Failure::refused_by_upstream(response));
            }
            // If the registry has responded with a server error or a rate limit (`Busy`), the
            // client's own request goes to it, so that the client gets the error's body. Any other
            // failure is returned here.
            AccessResult::Unavailable(error)
                if !matches!(
                    *error,
                    UpstreamError::ServerErrorStatus(_) | UpstreamError::Busy { .. }
                ) =>
            {
                return Err(error.into());
            }
            _ => None,
        }
    };
    // Only the response to a GET shows that the registry blocks a manifest. If the cluster's last
    // GET of this manifest was blocked, the registry must answer this client itself.
    let would_get_body = grant.is_some() && request.client_request.is_get();
    if would_get_body && authorizer.is_blocked(repository, digest).await {
        return Ok(None);
    }
    Ok(grant)
}

/// Returns whether the client's own request would fail in the same way as the agent's request for
/// the same manifest has.
fn would_fail_client_too(failure: &Failure) -> bool {
    failure.may_be_outage() || failure.challenge().is_some()
}
