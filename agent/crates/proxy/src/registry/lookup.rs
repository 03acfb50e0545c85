//! Finds the manifest for a request while the registry is up. The first of these that has it wins:
//!
//! 1. another node's grant for the same credentials (`manifest_ttl`);
//! 2. for a digest, this node's grant or a check with the registry, and then the swarm;
//! 3. for a tag, the cluster's recent resolution (`tag_ttl`), which continues like a digest;
//! 4. the registry.
//!
//! A client's GET needs a grant from a GET, unless the registry *meters* GETs, which means that it
//! counts them against a quota (see `quota`). Without such a grant, the GET itself goes to the
//! registry, and no check precedes it. The reason is that a registry may allow a HEAD and still
//! refuse the GET, for example of a vulnerable image.

use darter_common::single_flight::JoinOutcome;
use darter_swarm::tags::ResolvedTag;
use darter_tracker::Digest;
use darter_upstream::{UpstreamError, UpstreamRequest};
use http::{HeaderMap, Method, StatusCode};
use tokio::time::Instant;

use super::manifest::{self, ServedManifest};
use super::request::RegistryRequest;
use super::tags::TagQuery;
use crate::authorize::{AccessResult, RepositoryItem};
use crate::forward::adapt_head_failure_to_method;
use crate::outcome::Failure;

/// A manifest, or `None` if the registry must be asked for it.
type Found = Result<Option<ServedManifest>, Failure>;

/// Returns the query to the cluster for a read of a manifest, or `None` if only the registry may
/// answer it. For a request by digest, the digest takes the place of the tag, and the query only
/// names shared grants.
pub(super) fn tag_query(request: &RegistryRequest<'_>) -> Option<TagQuery> {
    let client_request = request.client_request;
    if !request.path.is_manifest()
        || !request.has_no_query()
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

/// Answers a GET or HEAD of a manifest, without a body or a query.
pub(super) async fn serve_manifest(
    request: &RegistryRequest<'_>,
) -> Result<ServedManifest, Failure> {
    let is_metered = || request.state.quotas.is_metered(&request.repository);
    let needs_get = request.client_request.is_get() && !is_metered();
    match find_in_order(request, needs_get).await {
        // The 429 has just revealed that the registry meters GETs. So the lookup is repeated, and a
        // grant from a HEAD now suffices.
        Err(failure) if needs_get && failure.is_rate_limit() && is_metered() => {}
        result => return result,
    }
    let needs_get = false;
    Box::pin(find_in_order(request, needs_get)).await
}

/// Finds the manifest by steps 1 to 4. With `needs_get`, only a grant from a GET counts.
async fn find_in_order(
    request: &RegistryRequest<'_>,
    needs_get: bool,
) -> Result<ServedManifest, Failure> {
    let client_request = request.client_request;
    let authorizer = &request.services.authorizer;
    let repository = &request.repository;
    let client = &client_request.upstream_request;
    let Some(query) = tag_query(request) else {
        return manifest::from_registry(request, &client_request.method, None).await;
    };
    let digest = request.item_by_digest().map(|item| item.digest);
    let granted_at = |digest| {
        if needs_get {
            return Some(
                authorizer
                    .grant_for_get(repository, client, digest)?
                    .requested_at,
            );
        }
        authorizer.manifest_granted_at(repository, client, digest)
    };
    // Whether this node has cached the registry's decision on this client and manifest. If so, it
    // needs no other node's grant.
    let is_decided = match digest.filter(|_| client_request.is_get()) {
        Some(digest) if needs_get => granted_at(digest).is_some(),
        Some(digest) => authorizer.has_cached_grant_or_refusal(repository, client, digest),
        None => false,
    };
    // The host name of an untrusted registry may lead to another server on each node, so its grants
    // are not shared.
    let is_shareable = client_request.is_upstream_trusted
        && client_request.is_whole_and_unconditional()
        && !client_request.needs_revalidation();
    let sharing = request.state.grant_sharing.as_ref();
    let Some(sharing) = sharing.filter(|_| is_shareable && !is_decided) else {
        return find_with_own_grant(request, &query, needs_get).await;
    };
    // `entry` names the shared grant for this lookup and these credentials. Like a blob, it has a
    // home, which stores it.
    let entry = sharing.grant_query(&query, client, needs_get);
    let tags = &request.state.tags;
    let Some((resolved_tag, granted_at)) = tags.query_home(&entry).await else {
        // No member has a grant. This node asks the registry, and reports the result to the entry's
        // home, where the others wait for it.
        let requested_at = Instant::now();
        let result = find_with_own_grant(request, &query, needs_get).await;
        let grant = result.as_ref().ok().and_then(|served| {
            let resolved_tag = served.resolved_tag?;
            let granted_at = granted_at(resolved_tag.digest)?;
            // The tag may come from a lookup that another client has begun earlier. A push of the
            // tag voids only the entries that are older than the push. A push after the start of
            // that lookup must void this grant too, so the grant gets the earliest of these times.
            let looked_up_at = served.looked_up_at.unwrap_or(granted_at);
            Some((resolved_tag, granted_at.min(looked_up_at).min(requested_at)))
        });
        // A grant that is too old to share is reported as a failure, so that the waiting members
        // ask the registry themselves.
        let grant = grant.filter(|(_, at)| at.elapsed() < entry.age_max);
        entry.report(&*tags.homes, grant).await;
        return result;
    };
    // Another member may say what a tag resolves to, but must not replace a requested digest.
    if digest.is_none_or(|digest| digest == resolved_tag.digest) {
        authorizer.record_grant_from_peer(repository, client, resolved_tag, granted_at, needs_get);
        if let Some(served) = serve_resolved(request, resolved_tag, needs_get).await? {
            // The member may have resolved the tag up to `tag_ttl` (`query.age_max`) before its
            // grant, so the tag is recorded with that earlier time.
            let resolved_at = granted_at.checked_sub(query.age_max);
            request.record_tag((resolved_tag, resolved_at.unwrap_or(granted_at)));
            if digest.is_none() {
                request.services.metrics.cached_tag_lookups.inc();
            }
            return Ok(served);
        }
    }
    find_with_own_grant(request, &query, needs_get).await
}

/// Finds the manifest with this node's own authorization, by steps 2 to 4.
async fn find_with_own_grant(
    request: &RegistryRequest<'_>,
    query: &TagQuery,
    needs_get: bool,
) -> Result<ServedManifest, Failure> {
    let client_request = request.client_request;
    let cached = match request.item_by_digest() {
        Some(item) if client_request.is_get() && client_request.is_whole_and_unconditional() => {
            find_by_digest(request, item.digest, needs_get).await?
        }
        // The request is for a tag. Its `age_max` is `tag_ttl`, which is off if it is zero.
        None if !query.age_max.is_zero() && !client_request.needs_revalidation() => {
            find_by_tag(request, query, needs_get).await?
        }
        _ => None,
    };
    match cached {
        Some(served) => Ok(served),
        None => manifest::from_registry(request, &client_request.method, Some(query)).await,
    }
}

/// Authorizes the client for the requested digest, and reads the manifest from the swarm.
async fn find_by_digest(request: &RegistryRequest<'_>, digest: Digest, needs_get: bool) -> Found {
    let upstream_request = &request.client_request.upstream_request;
    let grant = authorize(request, upstream_request, digest, needs_get).await?;
    let Some((length, headers)) = grant else {
        return Ok(None);
    };
    let Some(resolved_tag) = manifest::servable_manifest(digest, length, &headers) else {
        return Ok(None);
    };
    Ok(manifest::from_swarm(request, upstream_request, resolved_tag, headers).await?)
}

/// Resolves a tag at its home, or else at the registry: with the client's GET if that is needed
/// anyway, and otherwise with a HEAD. Concurrent clients share the result regardless of
/// credentials, because it grants no access.
async fn find_by_tag(request: &RegistryRequest<'_>, query: &TagQuery, needs_get: bool) -> Found {
    let tags = &request.state.tags;
    let client_method = &request.client_request.method;
    let method = if needs_get { Method::GET } else { Method::HEAD };
    // With `needs_get`, `fetched` keeps the registry's response for the client that has sent the
    // GET. `Private(None)` means that the tag is not resolved and there is no failure to return.
    // Without `fetched`, the client's request then goes to the registry.
    let mut fetched = None;
    let resolve = async {
        let started_at = Instant::now();
        if let Some(resolved) = tags.query_home(query).await {
            request.services.metrics.cached_tag_lookups.inc();
            return JoinOutcome::Shared(Ok((resolved, started_at)));
        }
        let requested_at = Instant::now();
        let result = manifest::from_registry(request, &method, Some(query)).await;
        let result = result.map(|served| {
            let resolved_tag = served.resolved_tag;
            fetched = needs_get.then_some(served);
            resolved_tag
        });
        let outcome = match result {
            Ok(Some(resolved_tag)) => {
                return JoinOutcome::Shared(Ok(((resolved_tag, requested_at), started_at)));
            }
            // Only a failure to connect is shared. Any other may be due to one client's
            // credentials.
            Err(Failure::NoUsableResponse(error)) if matches!(*error, UpstreamError::Dial(_)) => {
                JoinOutcome::Shared(Err(error))
            }
            Err(failure @ Failure::NoUsableResponse(_)) => JoinOutcome::Private(Some(failure)),
            Err(failure) if needs_get => JoinOutcome::Private(Some(failure)),
            // The body of a 429 tells the user which quota is used up. The response to a HEAD has
            // no body, so the client's own GET is sent.
            Err(failure) if failure.is_rate_limit() && method != client_method => {
                JoinOutcome::Private(None)
            }
            // The failure of the HEAD also answers the client's request. A challenge (401) needs no
            // body, and a failing registry is not asked twice.
            Err(failure) if would_fail_client_too(&failure) => {
                JoinOutcome::Private(Some(adapt_head_failure_to_method(failure, client_method)))
            }
            _ => JoinOutcome::Private(None),
        };
        // This releases the members that wait at the tag's home for this node's result.
        query.report(&*tags.homes, None).await;
        outcome
    };
    let key = (query.tag, query.accept_hash);
    let ((resolved_tag, requested_at), started_at) =
        match tags.in_flight.run_or_join(key, resolve).await {
            JoinOutcome::Shared(resolved) => resolved?,
            JoinOutcome::Private(Some(failure)) => return Err(failure),
            JoinOutcome::Private(None) => return Ok(fetched),
        };
    if fetched.is_none() {
        fetched = serve_resolved(request, resolved_tag, needs_get).await?;
    }
    let Some(mut served) = fetched else {
        return Ok(None);
    };
    request.record_tag((served.resolved_tag.unwrap_or(resolved_tag), requested_at));
    served.looked_up_at = Some(started_at);
    Ok(Some(served))
}

/// Authorizes the client for the manifest that its tag or digest has resolved to, and serves that.
async fn serve_resolved(
    request: &RegistryRequest<'_>,
    ResolvedTag { digest, length, .. }: ResolvedTag,
    needs_get: bool,
) -> Found {
    let Some(upstream_request) = request.request_for(RepositoryItem::manifest(digest)) else {
        return Ok(None);
    };
    let authorize = || authorize(request, &upstream_request, digest, needs_get);
    let mut grant = authorize().await?;
    if grant.is_none() && needs_get && request.tag().is_some() {
        if let Some(found) = get_by_digest(request, &upstream_request, digest).await {
            return found;
        }
        grant = authorize().await?;
    }
    let Some((_, headers)) = grant.filter(|(granted_length, _)| *granted_length == length) else {
        return Ok(None);
    };
    match manifest::servable_manifest(digest, length, &headers) {
        Some(resolved_tag) if request.client_request.is_get() => {
            Ok(manifest::from_swarm(request, &upstream_request, resolved_tag, headers).await?)
        }
        granted => Ok(granted.map(|resolved_tag| manifest::reply_to_head(resolved_tag, headers))),
    }
}

/// Answers the GET of a tag with the registry's response for the digest that the tag has resolved
/// to. Returns `None` if a concurrent GET with the same credentials has got the client its grant.
async fn get_by_digest(
    request: &RegistryRequest<'_>,
    upstream_request: &UpstreamRequest,
    digest: Digest,
) -> Option<Found> {
    let mut fetched = None;
    let fetch = async {
        let may_cache = true;
        match manifest::fetch(request, &Method::GET, upstream_request.clone(), may_cache).await {
            Ok(served) if served.resolved_tag.is_some_and(|got| got.digest == digest) => {
                fetched = Some(served);
                JoinOutcome::Shared(())
            }
            Err(failure) if would_fail_client_too(&failure) => JoinOutcome::Private(Some(failure)),
            _ => JoinOutcome::Private(None),
        }
    };
    let gets = &request.state.manifest_gets;
    match gets
        .run_or_join(upstream_request.url_and_credentials_hash(), fetch)
        .await
    {
        JoinOutcome::Shared(()) => fetched.map(|served| Ok(Some(served))),
        JoinOutcome::Private(Some(failure)) => Some(Err(failure)),
        JoinOutcome::Private(None) => Some(Ok(None)),
    }
}

/// Returns the length and the headers of a manifest that the client may get from the cluster, or
/// `None` if its request must go to the registry.
async fn authorize(
    request: &RegistryRequest<'_>,
    upstream_request: &UpstreamRequest,
    digest: Digest,
    needs_get: bool,
) -> Result<Option<(u64, HeaderMap)>, Failure> {
    let authorizer = &request.services.authorizer;
    let repository = &request.repository;
    let grant = if needs_get {
        let grant = authorizer.grant_for_get(repository, upstream_request, digest);
        grant.map(|grant| (grant.length, grant.headers))
    } else {
        let item = RepositoryItem::manifest(digest);
        match authorizer.check(upstream_request, repository, item).await {
            AccessResult::Granted { length, headers } => Some((length, headers)),
            // The check was a HEAD, whose response has no body. A challenge needs none, so it is
            // passed on to the client.
            AccessResult::Refused(response) if response.status() == StatusCode::UNAUTHORIZED => {
                return Err(Failure::refused_by_upstream(response));
            }
            // If the registry has responded with an error status, the client's own request goes to
            // it, so that the client gets the error's body. Any other failure is returned here.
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
    let would_get_body = grant.is_some() && request.client_request.is_get();
    if would_get_body && authorizer.is_blocked(repository, digest).await {
        return Ok(None);
    }
    Ok(grant)
}

/// Returns whether the client's own request would fail like this one for the same manifest.
fn would_fail_client_too(failure: &Failure) -> bool {
    failure.may_be_outage() || failure.challenge().is_some()
}
