//! Reads a manifest from the registry, or from the swarm.
//!
//! In both cases the agent parses the manifest, because a client that may have a manifest may also
//! have the blobs that it lists. The manifest's media type always comes from the registry's
//! headers, since content proves nothing about its own type.

use std::sync::atomic::Ordering;
use std::time::Duration;

use darter_common::hash::sha256;
use darter_common::image::{MANIFEST_BYTES_MAX, Manifest};
use darter_common::readable::error_chain;
use darter_exchange::pull::{BlobRequest, PullError};
use darter_images::manifest::{Descriptor, ImageManifest, media_type};
use darter_store::verify::BlobHasher;
use darter_swarm::tags::ManifestInfo;
use darter_tracker::Digest;
use darter_upstream::{UpstreamRequest, content_length};
use futures_util::{TryFutureExt as _, TryStreamExt as _};
use http::header::{ACCEPT_ENCODING, ACCEPT_RANGES, CONTENT_ENCODING};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use http_body_util::BodyExt as _;
use tokio::time::{Instant, timeout};

use super::complete;
use super::request::{RegistryRequest, tag_subjects};
use super::tags::TagQuery;
use crate::adapter::Adapter as _;
use crate::authorize::CONTENT_DIGEST_HEADER;
use crate::authorize::headers::{described_manifest, docker_content_digest, known_manifest_type};
use crate::body;
use crate::open::open_ranges;
use crate::outcome::{Failure, Refusal, Reply, ServedFrom};

/// How long [`is_in_cluster`] waits. A member that has the manifest delivers it in milliseconds. If
/// no member has it, and the registry has asked a member to back off, the manifest's home would
/// keep the pull waiting until that backoff ends.
const PEERS_TIMEOUT: Duration = Duration::from_millis(600);

/// A reply to a request for a manifest.
pub(super) struct ServedManifest {
    pub(super) reply: Reply,
    /// The manifest's digest, length and type, whether it was requested by tag or by digest. It is
    /// `None` if the reply is not a manifest that the cluster can record, for example because it is
    /// too long or of an unknown type.
    pub(super) manifest_info: Option<ManifestInfo>,
    /// When the lookup of the manifest's tag began. Concurrent clients share one lookup, so this
    /// may be before this client's request. It is `None` unless the reply comes from such a lookup.
    pub(super) looked_up_at: Option<Instant>,
}

/// Sends the client's request to the registry with `method`, and records what its response says.
/// `query` is the key under which the result is reported to the tag's home, which caches the tag's
/// digest. `query` is `None` if only the registry may answer the request, as for a configured
/// bypass. The manifest is then not cached.
pub(super) async fn from_registry(
    request: &RegistryRequest<'_>,
    method: &Method,
    query: Option<&TagQuery>,
) -> Result<ServedManifest, Failure> {
    let requested_at = Instant::now();
    let upstream_request = request.client_request.upstream_request.clone();
    let may_cache = query.is_some();
    let served = fetch(request, method, upstream_request, may_cache).await?;
    let Some(tag) = request.tag() else {
        return Ok(served);
    };
    let Some(manifest_info) = served.manifest_info else {
        // The tag may now point to something that the cluster cannot record. If the response names
        // another digest than the facts, those facts are out of date. A tag has two facts: one for
        // clients that accept an image index, and one for the others.
        let known_digests = tag_subjects(tag).map(|subject| {
            request
                .local_fact(&subject)
                .manifest()
                .map(|manifest| manifest.digest)
        });
        let is_ok = served.reply.response.status() == StatusCode::OK;
        let response_digest = docker_content_digest(served.reply.response.headers());
        if is_ok && response_digest.is_some_and(|digest| !known_digests.contains(&Some(digest))) {
            request.forget_tag(tag).await;
        }
        return Ok(served);
    };
    let dated_tag = (manifest_info, requested_at);
    request.record_tag_as_fact(dated_tag);
    // The tag's home passes the result on to other members. An `age_max` of zero means that the
    // setting `tag_ttl` is off, so members do not reuse each other's results.
    if let Some(query) = query.filter(|query| !query.age_max.is_zero()) {
        let homes = &*request.state.tags.homes;
        query.report(homes, Some(dated_tag)).await;
    }
    Ok(served)
}

/// Requests a manifest of the client's repository, and records the grants that the response
/// implies. With `may_cache`, the manifest goes into the cache, so that other nodes can serve it.
pub(super) async fn fetch(
    request: &RegistryRequest<'_>,
    method: &Method,
    mut upstream_request: UpstreamRequest,
    may_cache: bool,
) -> Result<ServedManifest, Failure> {
    let client_request = request.client_request;
    let repository = &request.repository;
    let requested_at = Instant::now();
    let wants_cacheable_response = may_cache && client_request.is_whole_and_unconditional();
    // The agent cannot read a compressed manifest, and its compressed length is not the manifest's
    // length.
    if wants_cacheable_response
        && let Some(codings) = upstream_request.headers.get_mut(ACCEPT_ENCODING)
    {
        *codings = HeaderValue::from_static("identity");
    }
    let forwarder = &request.services.forwarder;
    let follows_redirects = wants_cacheable_response;
    let upstream_response = forwarder
        .send_without_body(method, &upstream_request, follows_redirects)
        .await?;
    let quotas = &request.state.quotas;
    quotas.record(repository, method, &upstream_response.response);
    // `bytes` is `None` if the body is streamed to the client instead of being read into memory.
    let (response, bytes) = forwarder
        .buffer_or_stream(upstream_response, MANIFEST_BYTES_MAX)
        .await?;
    let is_ok = response.status() == StatusCode::OK;
    let headers = response.headers().clone();
    let bytes = bytes.filter(|_| is_ok && !headers.contains_key(CONTENT_ENCODING));
    let bytes_and_type = bytes.zip(known_manifest_type(&headers));
    let manifest_info = bytes_and_type
        .as_ref()
        .and_then(|(bytes, _)| identify_manifest(method, &headers, bytes));
    let served = ServedManifest {
        // `NotSwarmContent` means that this reply counts neither as served by the swarm nor as a
        // miss.
        reply: Reply::new(response, ServedFrom::NotSwarmContent),
        manifest_info,
        looked_up_at: None,
    };
    // The registry's own response grants the manifest, and the blobs that it lists.
    let authorizer = &request.services.authorizer;
    let client_upstream_request = &client_request.upstream_request;
    if let Some((bytes, manifest_type)) = bytes_and_type.as_ref().filter(|_| method == Method::GET)
    {
        let manifest = authorizer.record_manifest_blob_grants(
            repository,
            client_upstream_request,
            media_type(*manifest_type),
            bytes,
            requested_at,
        );
        prepare_layers(
            request,
            &manifest,
            manifest_info.map(|manifest_info| manifest_info.digest),
            bytes,
        );
    }
    let Some((manifest_info, (bytes, _))) = manifest_info.zip(bytes_and_type) else {
        return Ok(served);
    };
    // A served manifest shows the outage monitor that this route to the registry works.
    if let Some(route_info) = request.route_info() {
        request.services.monitor.record_served(&route_info);
    }
    if method == Method::HEAD {
        authorizer.record_manifest_head(
            repository,
            client_upstream_request,
            manifest_info,
            &headers,
            requested_at,
        );
        return Ok(served);
    }
    let identity = request.principal().identity;
    request
        .outage_grants()
        .record_children(repository, identity, manifest_info.digest, &bytes);
    authorizer.record_manifest_get(
        repository,
        client_upstream_request,
        manifest_info,
        &headers,
        requested_at,
    );
    if may_cache && let Some(task) = request.task(manifest_info.digest) {
        request
            .services
            .blobs
            .clone()
            .store_in_background(task, bytes);
    }
    Ok(served)
}

/// Returns the digest, length and type of the manifest in a 200 response. For a GET, the body must
/// match the digest in the headers, if they have one.
fn identify_manifest(method: &Method, headers: &HeaderMap, bytes: &[u8]) -> Option<ManifestInfo> {
    let (digest, length) = if method == Method::HEAD {
        (
            docker_content_digest(headers)?,
            content_length(headers).ok()??,
        )
    } else if headers.contains_key(CONTENT_DIGEST_HEADER) {
        let digest = docker_content_digest(headers)?;
        let mut hasher = BlobHasher::new(&digest);
        hasher.update(bytes);
        // The hasher is made for tasks, some of which have no digest to check. Here it compares the
        // body with `digest`.
        if !hasher.matches_or_has_no_digest(&digest) {
            return None;
        }
        (digest, bytes.len() as u64)
    } else {
        (sha256(bytes), bytes.len() as u64)
    };
    describe_if_swarm_can_serve(digest, length, headers).filter(|_| length > 0)
}

/// Tells this node's prefetching that the client has this manifest, and may request its layers
/// next.
///
/// If the manifest's `digest` is known, this also records which image the listed digests belong to.
/// If nodes are configured to keep or unpack that image, this function starts to download the blobs
/// that this node lacks.
fn prepare_layers(
    request: &RegistryRequest<'_>,
    manifest: &ImageManifest,
    digest: Option<Digest>,
    bytes: &[u8],
) {
    let blobs = &request.services.blobs;
    if let Some(digest) = digest {
        complete::spawn_missing_blob_downloads(request, digest, manifest);
    }
    let task_and_length = |layer: Descriptor| Some((request.task(layer.digest)?, layer.size));
    blobs.clone().expect_layers(
        // Prefetching recognises the client's later requests for layers by this value.
        request.prefetch_identity(),
        manifest.layers().filter_map(task_and_length).collect(),
    );
    if let Some(digest) = digest
        && let Ok(manifest) = Manifest::parse(bytes)
    {
        blobs
            .image_names()
            .record_listed_digests(digest, manifest.listed_digests());
    }
}

/// Returns the digest, length and type of the manifest that `headers` describe, if the swarm can
/// serve it: it must be of a known type, and no longer than `MANIFEST_BYTES_MAX`.
pub(super) fn describe_if_swarm_can_serve(
    digest: Digest,
    length: u64,
    headers: &HeaderMap,
) -> Option<ManifestInfo> {
    if length > MANIFEST_BYTES_MAX as u64 {
        return None;
    }
    described_manifest(digest, length, headers)
}

/// Answers a HEAD for a manifest that the client has been granted.
pub(super) fn reply_to_head(manifest_info: ManifestInfo, mut headers: HeaderMap) -> ServedManifest {
    headers.remove(ACCEPT_RANGES);
    if let Ok(digest) = HeaderValue::try_from(manifest_info.digest.to_string()) {
        headers.insert(CONTENT_DIGEST_HEADER, digest);
    }
    ServedManifest {
        reply: Reply::head(headers, manifest_info.length),
        manifest_info: Some(manifest_info),
        looked_up_at: None,
    }
}

/// Returns whether the bytes of a manifest can be read from this node's cache or from peers within
/// `PEERS_TIMEOUT`. The registry is not asked.
pub(super) async fn is_in_cluster(request: &RegistryRequest<'_>, manifest: ManifestInfo) -> bool {
    // In an outage, one request may call this function several times while it looks for a stale
    // response. A negative result is remembered, so that the request does not wait for
    // `PEERS_TIMEOUT` again.
    let is_known_absent = &request.client_request.notes.cluster_lacks_manifest;
    if is_known_absent.load(Ordering::Relaxed) {
        return false;
    }
    let is_found = read_from_cluster(request, manifest).await.is_some();
    is_known_absent.store(!is_found, Ordering::Relaxed);
    is_found
}

/// Returns the bytes of a manifest, if the cluster delivers them within `PEERS_TIMEOUT`.
pub(super) async fn read_from_cluster(
    request: &RegistryRequest<'_>,
    manifest: ManifestInfo,
) -> Option<Vec<u8>> {
    let task = request.task(manifest.digest)?;
    let blobs = request.services.blobs.clone();
    let chunks = blobs.open_from_peers(task, manifest.length);
    let read = chunks.try_flatten_stream().map_ok(Vec::from).try_concat();
    timeout(PEERS_TIMEOUT, read).await.ok()?.ok()
}

/// Reads a manifest from the swarm. The caller must have checked that the client may have it: the
/// registry has granted `upstream_request`, or the facts allow a stale response. Returns `None` if
/// the registry must answer instead.
pub(super) async fn from_swarm(
    request: &RegistryRequest<'_>,
    upstream_request: &UpstreamRequest,
    manifest_info: ManifestInfo,
    headers: HeaderMap,
) -> Result<Option<ServedManifest>, Refusal> {
    let ManifestInfo { digest, length, .. } = manifest_info;
    let services = request.services;
    // If the registry's quota of GETs for manifests is used up and no node has the manifest, the
    // swarm's request to the registry would only get a 429. The agent would then fall back to
    // forwarding the client's request. Forwarding it right away saves one request.
    if request.state.quotas.is_exhausted(&request.repository)
        && !is_in_cluster(request, manifest_info).await
    {
        return Ok(None);
    }
    let memory_reservation = services.forwarder.buffers.reserve(length as usize);
    let Some((task, memory_reservation)) = request.task(digest).zip(memory_reservation) else {
        // Either the memory for responses is used up, or the swarm cannot share this manifest,
        // because it has a SHA-512 digest and comes from an untrusted registry.
        return Ok(None);
    };
    let blob_request = BlobRequest::whole(task, length, upstream_request.clone());
    let read = async { open_ranges(services, blob_request).await?.collect().await };
    let bytes = match read.await {
        Ok(bytes) => bytes.to_bytes(),
        Err(error) if error.downcast_ref() == Some(&PullError::Poisoned) => {
            return Err(Refusal::DigestMismatch(error));
        }
        Err(error) => {
            let error = error_chain(&*error);
            tracing::warn!(%digest, error, "falling back to the registry for a manifest");
            return Ok(None);
        }
    };
    let repository = &request.repository;
    let manifest_type = media_type(manifest_info.media_type);
    let manifest = services.authorizer.record_cached_manifest_blob_grants(
        repository,
        upstream_request,
        digest,
        manifest_type,
        &bytes,
    );
    prepare_layers(request, &manifest, Some(digest), &bytes);
    // The reply to a GET is that to a HEAD, with a body.
    let mut served = reply_to_head(manifest_info, headers);
    if request.client_request.method == Method::GET {
        *served.reply.response.body_mut() = body::full(memory_reservation.attach_to(bytes));
    }
    Ok(Some(served))
}
