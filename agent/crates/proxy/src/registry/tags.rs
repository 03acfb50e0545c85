//! With the setting `tag_ttl` (off by default), the members share the digests to which registries
//! have resolved tags.
//!
//! A tag is resolved to a digest, and the request continues as one for that digest: the client is
//! authorized, then the swarm serves the verified bytes. A tag is resolved by:
//!
//! 1. its home, if the home has a result that is younger than `tag_ttl`;
//! 2. the registry, with the client's headers. The agent sends a GET if the client has sent one and
//!    the registry is not metered (see `quota`). Otherwise it sends a HEAD. The result is reported
//!    to the home.
//!
//! The client's request goes to the registry, as it would without `tag_ttl`, if neither step
//! resolves the tag, if the client is not authorized, or if it sends `Cache-Control: no-cache`. A
//! push or deletion through the proxy invalidates the tag at its home. It does so for each scheme
//! and host under which the registry is known, and for the registry's pull-through cache.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use darter_common::single_flight::SingleFlight;
pub use darter_exchange::gossip::tracker::tags::TagHomes;
use darter_swarm::tags::{AcceptHash, ManifestInfo, TagId, TagUpdate};
use darter_upstream::UpstreamError;
use http::header::ACCEPT;
use tokio::time::Instant;

use crate::authorize::Repository;
use crate::client_request::ClientRequest;
use crate::per_registry::PerRegistry;

/// How long a resolved tag may be reused, by registry.
pub type TagTtls = PerRegistry<Duration>;

/// What a tag resolves to, and the time of the registry request that resolved it.
pub(crate) type DatedTag = (ManifestInfo, Instant);

/// The result of a lookup that several clients wait for, with the time at which the lookup began.
/// The time in its `DatedTag` may be earlier, because the tag's home may have supplied a stored
/// result.
type SharedLookup = Result<(DatedTag, Instant), Arc<UpstreamError>>;

/// Stands in for the tags' homes in an agent without a cluster. It stores nothing.
struct NoTagHomes;

#[async_trait]
impl TagHomes for NoTagHomes {
    async fn ask(&self, _: TagId, _: AcceptHash, _: Duration) -> Option<(ManifestInfo, Duration)> {
        None
    }

    async fn tell(&self, _: TagId, _: TagUpdate) -> bool {
        // No home has received the update.
        false
    }
}

/// Resolves tags through their homes.
pub(crate) struct TagResolver {
    pub(crate) ttls: TagTtls,
    pub(crate) homes: Arc<dyn TagHomes>,
    /// Coalesces identical lookups by this agent's clients.
    pub(crate) in_flight: SingleFlight<(TagId, AcceptHash), SharedLookup>,
}

/// A question to a tag's home. `lookup` also puts a manifest's digest in the tag's place, to share
/// the grants for that manifest between members for the time that the setting `manifest_ttl` gives.
#[derive(Clone, Copy)]
pub(crate) struct TagQuery {
    pub(crate) tag: TagId,
    /// The hash of the client's `Accept` headers. A registry may resolve one tag to different
    /// manifests for different media types.
    pub(crate) accept_hash: AcceptHash,
    /// The maximum age of a result from the tag's home. With zero, a client's lookup skips the
    /// home.
    pub(crate) age_max: Duration,
}

impl TagQuery {
    /// Creates a query whose result does not depend on the client's `Accept` headers. `name` is a
    /// tag, or another text that serves as the key in its place, such as a manifest's digest.
    pub(crate) fn for_any_accept_header(repository: &Repository, name: &str) -> Self {
        let tag = TagId::new(&repository.registry.to_string(), &repository.name, name);
        Self {
            tag,
            accept_hash: AcceptHash::new([]),
            age_max: Duration::ZERO,
        }
    }

    /// Tells the tag's home the result. The home makes other members wait for that result (see
    /// `TagResolver::query_home`), so a failure is reported too, as `None`.
    pub(crate) async fn report(&self, homes: &dyn TagHomes, resolved: Option<DatedTag>) {
        let update = match resolved {
            Some((manifest_info, requested_at)) => TagUpdate::Resolved {
                accepts: self.accept_hash,
                manifest: manifest_info,
                age: requested_at.elapsed(),
            },
            None => TagUpdate::Failed {
                accepts: self.accept_hash,
            },
        };
        homes.tell(self.tag, update).await;
    }
}

impl TagResolver {
    /// Creates a resolver without a cluster.
    pub(crate) fn new() -> Self {
        Self {
            ttls: TagTtls::default(),
            homes: Arc::new(NoTagHomes),
            in_flight: SingleFlight::default(),
        }
    }

    /// Returns the query for a client's request for `tag`, or `None` if only the registry can
    /// answer that request. That is so if the request has a range or a condition, or if an `Accept`
    /// header has quotes or is not ASCII.
    pub(crate) fn query_for(
        &self,
        client_request: &ClientRequest,
        repository: &Repository,
        tag: &str,
    ) -> Option<TagQuery> {
        // `AcceptHash` splits the header at every comma, which is wrong for a comma inside quotes.
        // Real clients send no quotes, so such requests just go to the registry.
        let values = client_request.headers().get_all(ACCEPT).iter();
        let values = values.map(|value| value.to_str().ok().filter(|text| !text.contains('"')));
        let values: Vec<&str> = values.collect::<Option<_>>()?;
        client_request
            .is_whole_and_unconditional()
            .then(|| TagQuery {
                accept_hash: AcceptHash::new(values),
                age_max: self.ttls.for_registry(
                    &client_request.named_server,
                    &client_request.contacted_server,
                ),
                ..TagQuery::for_any_accept_header(repository, tag)
            })
    }

    /// Asks the tag's home for a result that is no older than `query.age_max`. If the home has
    /// none, it makes other members wait until this agent reports a result or a failure.
    pub(crate) async fn query_home(&self, query: &TagQuery) -> Option<DatedTag> {
        // Read the clock first, so that the result's age is never underestimated.
        let asked_at = Instant::now();
        let lookup = self.homes.ask(query.tag, query.accept_hash, query.age_max);
        let (resolved, age) = lookup.await?;
        Some((resolved, asked_at.checked_sub(age)?))
    }
}
