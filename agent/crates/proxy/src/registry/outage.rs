//! Builds stale responses for manifests, blobs and referrers, while their registry is down.
//!
//! The registry's responses are recorded as facts while it works. A node asks the cluster for the
//! newest of these, so it can serve an image even if it has never seen the image or the client.
//!
//! `darter_facts::access` decides which clients are served, and the module `withdraw` records what
//! a registry has deleted or refused.

use std::sync::atomic::Ordering;

use darter_common::clock::WallTime;
use darter_common::hash::sha256;
use darter_common::headers::list_elements;
use darter_common::registry::{RegistryPath, Resource};
use darter_config::WhenRegistryDown;
use darter_facts::fact::{Fact, FactValue, Scope, Subject};
use darter_facts::possession::readable_tasks;
use darter_facts::tag;
use darter_swarm::tags::ManifestInfo;
use darter_tracker::{Digest, TaskId};
use futures_util::future::join_all;
use http::header::ACCEPT;
use http::{HeaderMap, StatusCode};

use super::lookup::tag_query;
use super::request::{RegistryRequest, tag_subjects};
use super::withdraw::with_only_credentials;
use super::{manifest, password, referrers, shared};
use crate::adapter::{Adapter as _, Grant};
use crate::authorize::headers::{
    accepts, accepts_index_for, default_blob_headers, default_manifest_headers,
};
use crate::authorize::{Principal, RepositoryItem, StaleAccess, StaleTerms};
use crate::client_request::CONDITIONAL_HEADERS;
use crate::outage::StaleResponse;
use crate::outage::storage::StorageCheck;
use crate::outcome::{Failure, Reply};
use crate::{documents, open};

/// Returns the stale response to a request, if the cluster has one and `terms` allow it. `terms`
/// say which outage policy applies to this request, and whether the grants of the node identity
/// count for its client.
pub(super) async fn stale_response<'a>(
    request: &'a RegistryRequest<'_>,
    terms: StaleTerms,
) -> Option<StaleResponse<'a>> {
    let client_request = request.client_request;
    match request.path.resource {
        Resource::Blob(digest) => stale_blob(request, terms, digest).await,
        _ if !client_request.is_whole_and_unconditional()
            || client_request.needs_revalidation() =>
        {
            None
        }
        Resource::Referrers(digest) => stale_referrers(request, terms, digest).await,
        _ => {
            let response = stale_manifest(request, terms).await;
            if response.is_none() && request.repository.allows_stale() {
                note_if_blocked(request).await;
            }
            response
        }
    }
}

/// Returns the check of whether the registry has lost the storage of the requested item. Its root
/// (`/v2/`) checks credentials without that storage.
pub(super) async fn storage_check(request: &RegistryRequest<'_>) -> Option<StorageCheck> {
    if !request.has_no_query_string() || request.path.resource == Resource::Root {
        return None;
    }
    let content = with_only_credentials(password::with_only_accepted_password(request).await);
    let sign_in_url = if Principal::of(&content).identity.is_anonymous() {
        None
    } else {
        Some(request.route_info()?.upstream.url)
    };
    Some(StorageCheck {
        content,
        sign_in_url,
    })
}

/// If the cluster knows the content and has withheld it from the client on purpose, records the
/// reason in the log and for `darter why`.
pub(super) fn record_why_stale_was_denied(request: &RegistryRequest<'_>) {
    let Some(detail) = reason_for_withholding(request) else {
        return;
    };
    let services = request.services;
    let requested_item = request
        .client_request
        .requested_item(services.blobs.image_names());
    tracing::info!(
        image = requested_item.name,
        "a client is not served: {detail}"
    );
    let notes = &request.client_request.notes;
    notes.why_stale_was_denied.get_or_init(|| detail);
}

fn reason_for_withholding(request: &RegistryRequest<'_>) -> Option<&'static str> {
    let client_request = request.client_request;
    if client_request.notes.is_blocked.load(Ordering::Relaxed) {
        return Some(
            "the registry has failed, and had blocked this image before. The cluster does not \
             serve it until the registry has served it again",
        );
    }
    let is_left_to_last_resort = &client_request.notes.is_left_to_last_resort;
    if is_left_to_last_resort.load(Ordering::Relaxed) && request.repository.allows_stale() {
        return Some(
            "the registry has failed, so containerd asks it directly. The cluster stands in only \
             at the agent's last entry in hosts.toml, which `darter node configure` writes",
        );
    }
    if !client_request.notes.is_stale_denied.load(Ordering::Relaxed) {
        return None;
    }
    Some(match request.repository.when_registry_down {
        WhenRegistryDown::Deny => "the registry is down, and when_registry_down is deny",
        WhenRegistryDown::Allow => {
            "the registry fails only for this node or client, so `when_registry_down: allow` is \
             treated as `seen`, and the registry has not given the image to these credentials"
        }
        WhenRegistryDown::Seen if client_request.node_identity.is_some() => {
            "the registry has failed. The cluster knows the image, but this login has no access on \
             record. The node identity has none either, or the registry is still up for other \
             nodes. `darter images` says who would get each image"
        }
        WhenRegistryDown::Seen => {
            "the registry has failed. The cluster knows the image, but when_registry_down is seen, \
             and this login has not pulled it, was refused since, or is past login_ttl. If each \
             node gets a password of its own from its cloud, this node needs a \
             credential_provider whose matchImages covers the registry. `darter images` says who \
             would get each image"
        }
    })
}

/// Leaves a note for [`record_why_stale_was_denied`] if the registry has blocked the requested
/// manifest, or the manifest that the requested tag last pointed to. A *block* is the refusal of
/// one manifest to a client that may read its repository.
async fn note_if_blocked(request: &RegistryRequest<'_>) {
    let last_manifest = |subject: &Subject| match request.local_fact(subject).last_value {
        Some(FactValue::Manifest(manifest)) => Some(manifest.digest),
        _ => None,
    };
    let last_tagged = || tag_subjects(request.tag()?).iter().find_map(last_manifest);
    let requested = request.item_by_digest().map(|item| item.digest);
    let Some(digest) = requested.or_else(last_tagged) else {
        return;
    };
    let authorizer = &request.services.authorizer;
    if authorizer.is_blocked(&request.repository, digest).await {
        let notes = &request.client_request.notes;
        notes.is_blocked.store(true, Ordering::Relaxed);
    }
}

/// Returns the fact about `subject`, which says that the repository has the requested content.
/// Returns `None` if the client may not have the content, or if the registry has never confirmed it
/// or has withdrawn it. `digest` names the blob or manifest. For a list of referrers, it names the
/// manifest to which they refer. `subject` is `None` for the blob of zero bytes, which every
/// repository has. The returned fact then has no value.
async fn permitted_fact(
    request: &RegistryRequest<'_>,
    terms: StaleTerms,
    subject: Option<Subject>,
    digest: Digest,
) -> Option<Fact> {
    let client_request = request.client_request;
    let Principal { identity, .. } = match request.path.resource {
        // The query of a blob's URL may contain credentials, so it is part of the client's
        // identity.
        Resource::Blob(_) => request.principal().with_query(client_request.url().query()),
        _ => request.principal(),
    };
    let grants = request.outage_grants();
    let decision = grants.check_stale_access(&request.repository, terms, identity, subject, digest);
    match decision.await {
        StaleAccess::Granted(fact) => Some(fact),
        StaleAccess::Denied if !terms.is_public_only => deny_stale(request),
        StaleAccess::Denied | StaleAccess::UnconfirmedOrWithdrawn => None,
    }
}

/// Leaves a note for [`record_why_stale_was_denied`] that the outage policy has refused the client,
/// and returns `None`.
fn deny_stale<T>(request: &RegistryRequest<'_>) -> Option<T> {
    let notes = &request.client_request.notes;
    notes.is_stale_denied.store(true, Ordering::Relaxed);
    None
}

async fn stale_blob<'a>(
    request: &'a RegistryRequest<'_>,
    terms: StaleTerms,
    digest: Digest,
) -> Option<StaleResponse<'a>> {
    let client_request = request.client_request;
    // `configured_bypass` is set if the configuration keeps the blob out of the swarm.
    if !client_request.is_get()
        || client_request.configured_bypass.is_some()
        || client_request.has_any_header(&CONDITIONAL_HEADERS)
    {
        return None;
    }
    let headers = default_blob_headers(&digest);
    // No fact lists the blob of zero bytes, and no node has to store it.
    if digest == sha256([]) && client_request.is_whole_and_unconditional() {
        let subject = None;
        permitted_fact(request, terms, subject, digest).await?;
        // The body is empty, so the reply to a HEAD also answers this GET.
        return Some(StaleResponse::ready(Ok(Reply::head(headers, 0))));
    }
    recall_parent(request, digest).await;
    let fact = permitted_fact(request, terms, Some(Subject::Blob(digest)), digest).await?;
    let &FactValue::Blob(_digest, length) = fact.value()? else {
        return None;
    };
    let grant = Grant {
        length: Some(length),
        headers,
    };
    let content = request.describe_blob(digest, Ok(grant));
    Some(StaleResponse::new(Some(fact.confirmed_at), async move {
        if let Some(tasks) = tasks_if_possession_proved(request, digest, length).await {
            return serve_from_any_task(request, digest, length, tasks)
                .await
                .transpose();
        }
        match open::open(request.services, &content).await {
            // No node has delivered the blob, so `open` has asked the upstream, which has failed
            // too. There is thus no stale response.
            Err(Failure::ErrorResponse { .. } | Failure::NoUsableResponse(_)) => None,
            outcome => Some(outcome),
        }
    }))
}

/// Looks for a blob in the images that the client has pulled.
async fn recall_parent(request: &RegistryRequest<'_>, blob: Digest) {
    let grants = request.outage_grants();
    let repository = &request.repository;
    let identity = request.principal().identity;
    let recall = async |image: Digest| {
        let described = request.local_fact(&Subject::Manifest(image)).manifest()?;
        let body = manifest::read_from_cluster(request, described).await?;
        grants.record_children(repository, identity, image, &body);
        Some(())
    };
    let images = grants.images_to_recall(repository, identity, blob).await;
    join_all(images.into_iter().map(recall)).await;
}

/// Returns the tasks from which a blob of an untrusted registry may be read, if the blob's
/// repository has proved that it has the bytes (see `darter_facts::possession`). A registry is
/// *untrusted* if the operator has not listed it. At such a registry, each repository has its own
/// task for the same blob.
///
/// Returns `None` for a trusted registry and without a proof. Also returns `None` if this node has
/// every piece of the repository's own task, because no other task is needed then.
async fn tasks_if_possession_proved(
    request: &RegistryRequest<'_>,
    digest: Digest,
    length: u64,
) -> Option<Vec<TaskId>> {
    // A blob's *copies* are the tasks that have its bytes, on this node or on its peers. `images`
    // is the service of the crate `darter_images`, which an agent sets at its start.
    let copies = request.state.images.as_ref()?.blob_copies();
    if request.client_request.is_upstream_trusted
        || copies.is_complete(request.task(digest)?, length)
    {
        return None;
    }
    let scope = request.repository.fact_scope();
    let subject = Subject::possession(digest);
    let [proof] = request.fetch_facts(&scope, [subject]).await;
    proof.value()?;
    Some(readable_tasks(&scope, digest, &proof))
}

/// Serves a blob from one of `tasks`, preferring one that this node has. The tasks are read from
/// the nodes only, never from the upstream. Some of them belong to other repositories, and the
/// requested repository must not supply bytes for another repository's task.
async fn serve_from_any_task(
    request: &RegistryRequest<'_>,
    digest: Digest,
    length: u64,
    tasks: Vec<TaskId>,
) -> Result<Option<Reply>, Failure> {
    let Some(images) = &request.state.images else {
        return Ok(None);
    };
    // The module `shared` serves shared repositories, but the two functions that are used here work
    // for any repository.
    let range = shared::requested_range(request, length)?;
    let range_to_read = range.clone().unwrap_or(0..length);
    let copies = images.blob_copies();
    let opened = copies.open_any(tasks, length, range_to_read).await;
    Ok(opened.map(|(task, bytes)| {
        let headers = default_blob_headers(&digest);
        shared::swarm_reply(request, task, bytes, headers, range, length)
    }))
}

async fn stale_referrers<'a>(
    request: &'a RegistryRequest<'_>,
    terms: StaleTerms,
    digest: Digest,
) -> Option<StaleResponse<'a>> {
    let subject = referrers::fact_subject(request, digest)?;
    let fact = permitted_fact(request, terms, Some(subject), digest).await?;
    Some(StaleResponse::new(Some(fact.confirmed_at), async move {
        // The list is saved as a *document*: the fact has the response's headers, and the body is a
        // blob in the cluster's caches.
        let saved = fact.response()?;
        let body = documents::read(request.services, &request.repository, saved).await?;
        let headers = documents::headers(saved);
        Some(Ok(Reply::in_memory(StatusCode::OK, headers, body)))
    }))
}

async fn stale_manifest<'a>(
    request: &'a RegistryRequest<'_>,
    terms: StaleTerms,
) -> Option<StaleResponse<'a>> {
    // `tag_query` serves only as a check here, also for a request by digest. It returns `None` if
    // only the registry may answer, for example because the URL has a query string.
    tag_query(request)?;
    let (digest, tag_confirmed_at) = match request.item_by_digest() {
        _ if terms.policy == WhenRegistryDown::Deny => return deny_stale(request),
        Some(item) => (item.digest, None),
        None => {
            let (manifest_info, confirmed_at) = resolve_tag(request).await?;
            (manifest_info.digest, Some(confirmed_at))
        }
    };
    let fact = permitted_fact(request, terms, Some(Subject::Manifest(digest)), digest).await?;
    let recorded = fact.manifest()?;
    let upstream_request = request.request_for(RepositoryItem::manifest(digest))?;
    let headers = default_manifest_headers(&digest, recorded.media_type);
    let servable = manifest::describe_if_swarm_can_serve(digest, recorded.length, &headers)?;
    // The fact may come from a HEAD, so under a rate limit it is possible that no node has the
    // manifest's bytes. The client must then get the 429, without waiting for retries.
    if terms.is_public_only && !manifest::is_in_cluster(request, servable).await {
        return None;
    }
    Some(StaleResponse::new(
        tag_confirmed_at.or(Some(fact.confirmed_at)),
        async move {
            let served =
                match manifest::from_swarm(request, &upstream_request, servable, headers).await {
                    Ok(served) => served?,
                    Err(digest_mismatch) => return Some(Err(digest_mismatch.into())),
                };
            // With these names, the manifest is listed among this node's images.
            request.record_image_name(digest);
            request.record_repository_name();
            // If the request names a tag, that tag may point to another manifest by now. So for a
            // minute the agent refuses a DELETE of this digest. A client that means to delete the
            // tag's current image could otherwise delete an older one.
            request.record_served_stale(digest);
            Some(Ok(served.reply))
        },
    ))
}

/// Returns the manifest to which the registry last resolved the requested tag, and when it did.
async fn resolve_tag(request: &RegistryRequest<'_>) -> Option<(ManifestInfo, WallTime)> {
    let tag = request.tag()?;
    // `index_fact` is for clients that accept an image index, and `no_index_fact` for the others.
    // The fact from behind a pull-through cache is also for clients that accept an index, so it can
    // replace only `index_fact`.
    let ([index_fact, no_index_fact], fact_behind_cache) = tokio::join!(
        request.fetch_tag_facts(tag),
        tag_fact_behind_pull_through_cache(request, tag)
    );
    let index_fact = match fact_behind_cache {
        Some(fact) if fact.confirmed_or_withdrawn_at() > index_fact.confirmed_or_withdrawn_at() => {
            fact
        }
        _ => index_fact,
    };
    let client_headers = request.client_request.headers();
    acceptable_manifest(&index_fact, &no_index_fact, client_headers)
}

/// For a request that goes to a pull-through cache, returns the fact about the tag at the registry
/// behind that cache. While the pull-through cache fails, a probe asks that registry for the tag
/// and records this fact. The fact may thus be newer than the pull-through cache's last response
/// for the tag.
async fn tag_fact_behind_pull_through_cache(
    request: &RegistryRequest<'_>,
    tag: &str,
) -> Option<Fact> {
    let client_request = request.client_request;
    if !client_request.is_at_pull_through_cache() {
        return None;
    }
    let scope = Scope {
        server: client_request.named_server.to_string(),
        repository: RegistryPath::parse(client_request.requested_url.path())?
            .repository_with_path_prefix(),
    };
    let [fact] = request
        .fetch_facts(&scope, [Subject::Tag(tag.to_owned())])
        .await;
    fact.value().is_some().then_some(fact)
}

/// Resolves a tag for this client from the tag's two facts. `index_fact` is the registry's response
/// to clients that accept an image index, and `no_index_fact` its response to the others. Returns
/// `None` if the client's `Accept` excludes the media type of the resulting manifest.
fn acceptable_manifest(
    index_fact: &Fact,
    no_index_fact: &Fact,
    client_headers: &HeaderMap,
) -> Option<(ManifestInfo, WallTime)> {
    let accepts_index = |manifest_type| accepts_index_for(client_headers, manifest_type);
    let (manifest_info, confirmed_at) =
        tag::resolve_tag(index_fact, no_index_fact, accepts_index).ok()?;
    let accepts_every_type = !client_headers.contains_key(ACCEPT)
        || list_elements(client_headers, &ACCEPT).any(|media_type| media_type.starts_with("*/*"));
    (accepts_every_type || accepts(client_headers, manifest_info.media_type))
        .then_some((manifest_info, confirmed_at))
}
