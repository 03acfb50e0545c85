//! Serves manifests from the cluster while their registry is down, rate limiting or overloaded.
//! `when_registry_down` decides which clients are served.
//!
//! This costs the registry no extra requests, because its responses are recorded as they pass. A
//! node asks the cluster for the newest of these facts, so it can serve an image even if it has
//! never seen the image or the client.
//!
//! See `withdraw` for what a registry takes back, and `authorize` for access checks. Blobs become
//! known through their manifest.

use std::sync::atomic::Ordering;

use darter_common::clock::WallTime;
use darter_common::hash::sha256;
use darter_common::metrics::MissReason;
use darter_common::registry::Resource;
use darter_config::WhenRegistryDown;
use darter_images::fact::{Fact, Subject};
use darter_swarm::tags::{ManifestType, TagMeaning};
use http::header::ACCEPT;
use http::{HeaderMap, StatusCode};

use super::lookup::query_of;
use super::read::{RegistryRequest, tag_subjects};
use super::{earlier, manifest, referrers};
use crate::authorize::headers::{accepts, accepts_index_for};
use crate::authorize::headers::{default_blob_headers, default_manifest_headers};
use crate::authorize::{Admission, RepositoryItem};
use crate::documents;
use crate::outcome::{Refusal, Reply};
use crate::wanted::list;

/// The cluster's answer in the place of a registry.
pub(super) enum OutageCopy {
    Served(Box<Reply>),
    /// The policy does not give it to this client.
    Withheld,
    /// The cluster does not have it.
    Missing,
}

impl From<Option<Reply>> for OutageCopy {
    fn from(reply: Option<Reply>) -> Self {
        reply.map_or(Self::Missing, |it| Self::Served(it.into()))
    }
}

/// Returns the cluster's copy of what was requested. For a blob, `authorize` has looked already.
pub(super) async fn copy(request: &RegistryRequest<'_>) -> Result<OutageCopy, Refusal> {
    let (wanted, rights) = (request.wanted, &request.services.authorizer.rights);
    let is_empty = |digest| digest == sha256([]);
    let is_covered = match request.path.resource {
        Resource::Blob(digest) => is_empty(digest) && wanted.is_get() && request.is_exact(),
        Resource::Referrers(digest) => referrers::subject(request, digest).is_some(),
        _ => query_of(request).is_some(),
    };
    if !is_covered || !wanted.is_plain() || wanted.is_no_cache() {
        return Ok(OutageCopy::Missing);
    }
    let identity = request.principal().identity;
    let Some(admission) = rights
        .admission(&request.repository, identity, Vec::new())
        .await
    else {
        return Ok(OutageCopy::Withheld);
    };
    Ok(match request.path.resource {
        Resource::Blob(digest) => {
            admission.recall(&rights.memory, Vec::new()).await;
            let is_allowed = admission.allows(&rights.memory, &Fact::default());
            is_allowed
                .then(|| Reply::head(default_blob_headers(&digest), 0))
                .into()
        }
        Resource::Referrers(digest) => match referrers::subject(request, digest) {
            Some(subject) => document(request, &admission, subject).await,
            None => OutageCopy::Missing,
        },
        _ => manifest_copy(request, &admission).await?,
    })
}

/// Records why a client gets the registry's failure, for `darter why`.
pub(super) fn explain_withheld(request: &RegistryRequest<'_>) {
    let detail = match request.repository.policy {
        WhenRegistryDown::Deny => "the registry is down, and when_registry_down is deny",
        _ => {
            "the registry is down. The cluster knows the image, but when_registry_down is seen, \
             and the registry has not let this login into the repository within login_ttl, or has \
             refused it since. If each node has a login of its own, set allow for that registry"
        }
    };
    let services = request.services;
    let subject = request.wanted.subject(services.blobs.names());
    tracing::info!(image = subject.name, "a client is not served: {detail}");
    services
        .metrics
        .misses
        .note(&subject, MissReason::Denied, detail);
    request.wanted.is_withheld.store(true, Ordering::Relaxed);
}

async fn document(
    request: &RegistryRequest<'_>,
    admission: &Admission,
    subject: Subject,
) -> OutageCopy {
    let memory = &request.services.authorizer.rights.memory;
    admission.recall(memory, vec![subject.clone()]).await;
    let fact = request.fact(&subject);
    match fact.response() {
        Some(saved) if admission.allows(memory, &fact) => {
            let body = documents::read(request.services, &request.repository, saved).await;
            body.map(|it| Reply::small(StatusCode::OK, documents::headers(saved), it))
                .into()
        }
        Some(_) => OutageCopy::Withheld,
        None => OutageCopy::Missing,
    }
}

async fn manifest_copy(
    request: &RegistryRequest<'_>,
    admission: &Admission,
) -> Result<OutageCopy, Refusal> {
    let memory = &request.services.authorizer.rights.memory;
    let digest = match request.item() {
        Some(item) => Some(item.digest),
        None => resolve_tag(request).await.map(|it| it.digest),
    };
    let Some(item) = digest.map(RepositoryItem::manifest) else {
        return Ok(OutageCopy::Missing);
    };
    if !admission.recall(memory, vec![item.subject()]).await {
        earlier::adopt_manifest(request, item.digest).await;
    }
    let fact = request.fact(&item.subject());
    let Some((meaning, origin)) = fact.manifest().zip(request.origin_of(item)) else {
        return Ok(OutageCopy::Missing);
    };
    if !admission.allows(memory, &fact) {
        return Ok(OutageCopy::Withheld);
    }
    let headers = default_manifest_headers(&item.digest, meaning.media_type);
    let served = match manifest::granted(item.digest, meaning.length, &headers) {
        Some(meaning) => manifest::from_swarm(request, &origin, meaning, headers).await?,
        None => None,
    };
    if served.is_some() {
        request.record_name(item.digest);
        request.record_repository();
        request.record_stand_in(item.digest);
    }
    Ok(served.map(|it| it.reply).into())
}

/// Returns the manifest that the registry last gave for the requested tag, unless it has taken that
/// back.
async fn resolve_tag(request: &RegistryRequest<'_>) -> Option<TagMeaning> {
    let memory = &request.services.authorizer.rights.memory;
    let subjects = tag_subjects(request.tag()?);
    let newest = || {
        let [any, narrow] = subjects.each_ref().map(|it| request.fact(it));
        newest_word(&any, &narrow, request.wanted.headers())
    };
    if !memory
        .recall(&request.repository.scope(), subjects.to_vec())
        .await
    {
        earlier::adopt_tag(request, &query_of(request)?, newest()).await;
    }
    newest().map(|(meaning, _)| meaning)
}

/// Returns the newer of a tag's two facts with its time, if it suits the client.
fn newest_word(any: &Fact, narrow: &Fact, client: &HeaderMap) -> Option<(TagMeaning, WallTime)> {
    let is_narrow = narrow.said_at > any.said_at;
    let newest = if is_narrow { narrow } else { any };
    let meaning = newest.manifest()?;
    // Registries turn Docker's lists into one platform's image, which may not be this client's.
    let may_be_one_platform = match any.manifest() {
        Some(earlier) => earlier.media_type.is_index(),
        None => meaning.media_type == ManifestType::DockerImage,
    };
    if is_narrow && may_be_one_platform && accepts_index_for(client, meaning.media_type) {
        return None;
    }
    let takes_any =
        !client.contains_key(ACCEPT) || list(client, &ACCEPT).any(|it| it.starts_with("*/*"));
    (takes_any || accepts(client, meaning.media_type)).then_some((meaning, newest.said_at))
}
