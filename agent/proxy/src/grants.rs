//! With `manifest_ttl`, shares the registry's grant for a manifest among all nodes whose clients
//! send equal credentials. The registry's load then depends on the number of credentials, and not
//! on the number of nodes.
//!
//! A grant is stored like a resolved tag (`tags`): its home lets one member ask the registry, and
//! the others wait for the result. The entry's key is a hash of the credentials under the cluster's
//! secret. A client thus reaches only the entry of the credentials that it has sent.
//!
//! Refusals are not shared, so each refused client gets the registry's own response.

use std::time::Duration;

use darter_config::Redacted;
use darter_swarm::tags::{AcceptHash, TagId, TagMeaning, TagNews};
use darter_tracker::Digest;
use darter_upstream::Credential;
use http::request::Parts;
use http::{Method, Response, StatusCode};
use tokio::time::Instant;

use super::Proxy;
use super::authorize::{DIGEST, Repository};
use super::body::AnswerBody;
use super::pass::{is_plain_request, known_manifest_type};
use super::respond::Refusal;
use super::tags::{TagQuery, is_no_cache};

/// The settings for shared grants.
#[derive(Clone, Debug)]
pub struct GrantSharing {
    /// The maximum age of another node's grant.
    ttl: Duration,
    /// The key under which credentials are hashed.
    key: Redacted<[u8; 32]>,
}

impl GrantSharing {
    /// Shares grants for `ttl` with the members that send with `secret`. Returns `None` if `ttl` is
    /// zero.
    #[must_use]
    pub fn new(ttl: Duration, secret: &[u8]) -> Option<Self> {
        let key = Redacted::new(blake3::derive_key("darter grant key v1", secret));
        (!ttl.is_zero()).then_some(Self { ttl, key })
    }
}

/// The home's entry for one name, `Accept` header and set of credentials.
struct GrantEntry {
    id: TagId,
    variant: AcceptHash,
    ttl: Duration,
}

impl Proxy {
    /// Answers a GET or HEAD of a manifest under another node's grant. Without one, it runs `fetch`
    /// and shares the resulting grant. `digest` is `None` for a request by tag.
    pub(super) async fn with_shared_grant(
        &self,
        head: &Parts,
        repository: &Repository,
        (query, digest): (&TagQuery, Option<Digest>),
        fetch: impl Future<Output = Result<Response<AnswerBody>, Refusal>>,
    ) -> Result<Response<AnswerBody>, Refusal> {
        let Some(entry) = self.grant_entry(head, repository, query, digest) else {
            return fetch.await;
        };
        // Read the clock first, so that a grant's age is never underestimated.
        let asked_at = Instant::now();
        let homes = self.tags.homes();
        let Some((meaning, age)) = homes.ask(entry.id, entry.variant, entry.ttl).await else {
            let requested_at = Instant::now();
            let result = fetch.await;
            let grant = result
                .as_ref()
                .ok()
                .and_then(|response| self.grant_behind(head, repository, response));
            homes.tell(entry.id, entry.news(grant, requested_at)).await;
            return result;
        };
        // A member never decides what a digest means.
        if digest.is_none_or(|digest| digest == meaning.digest)
            && let Some(granted_at) = asked_at.checked_sub(age)
        {
            self.authorizer
                .record_shared_grant(repository, &head.headers, meaning, granted_at);
            if let Some(response) = self.serve_resolved(head, repository, meaning).await? {
                self.tags.remember(query, meaning, age, asked_at.into_std());
                self.metrics.tags_known.inc_by(u64::from(digest.is_none()));
                return Ok(response);
            }
        }
        fetch.await
    }

    /// Voids the shared grants for a tag or digest, for all credentials.
    pub(super) async fn forget_grants(&self, repository: &Repository, name: &str) {
        if self.grants.is_some() {
            let id = TagQuery::plain(repository, name).tag.grants();
            self.tags.homes().tell(id, TagNews::Forget).await;
        }
    }

    /// Returns the entry for a request, or `None` if the request does not use shared grants.
    fn grant_entry(
        &self,
        head: &Parts,
        repository: &Repository,
        query: &TagQuery,
        digest: Option<Digest>,
    ) -> Option<GrantEntry> {
        let sharing = self.grants.as_ref()?;
        // A name that the operator has not configured may be another server on each node.
        let is_shareable = self.is_trusted_registry(&repository.registry)
            && is_plain_request(&head.headers)
            && !is_no_cache(&head.headers);
        let is_decided = head.method == Method::GET
            && digest.is_some_and(|digest| {
                self.authorizer
                    .has_manifest_verdict(repository, &head.headers, digest)
            });
        (is_shareable && !is_decided).then(|| GrantEntry {
            id: query.tag.grants(),
            variant: query.accepts.with_credential(
                sharing.key.expose(),
                &query.tag,
                Credential::of(&head.headers).as_bytes(),
            ),
            ttl: sharing.ttl,
        })
    }

    /// Returns the manifest in `response` and the time of its grant, if the registry gave one. A
    /// manifest that the outage policy allowed has none.
    fn grant_behind(
        &self,
        head: &Parts,
        repository: &Repository,
        response: &Response<AnswerBody>,
    ) -> Option<(TagMeaning, Instant)> {
        let headers = (response.status() == StatusCode::OK).then(|| response.headers())?;
        let digest = headers.get(DIGEST)?.to_str().ok()?.parse().ok()?;
        let media_type = known_manifest_type(headers)?;
        let (length, granted_at) =
            self.authorizer
                .manifest_grant(repository, &head.headers, digest)?;
        let meaning = TagMeaning {
            digest,
            media_type,
            length,
        };
        Some((meaning, granted_at))
    }
}

impl GrantEntry {
    /// Returns the report on a request that began at `requested_at`. A grant that is too old to
    /// share counts as a failure, which releases the waiting members.
    fn news(&self, grant: Option<(TagMeaning, Instant)>, requested_at: Instant) -> TagNews {
        let accepts = self.variant;
        grant
            .map(|(meaning, granted_at)| (meaning, granted_at.min(requested_at).elapsed()))
            .filter(|(_, age)| *age < self.ttl)
            .map_or(TagNews::Failed { accepts }, |(meaning, age)| {
                TagNews::Means {
                    accepts,
                    meaning,
                    age,
                }
            })
    }
}
