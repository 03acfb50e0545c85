//! Decides whether a client may read content. Each client is authorized by the upstream, with its
//! own credentials: those of the client that filled the cache prove nothing about the next client.
//!
//! A *grant* is the upstream's confirmation that given credentials may read given content. The
//! submodule `outage` stores it as a fact for use while the upstream is down. It is also cached
//! briefly in `access_cache`, for the further ranges of a blob and for the settings `tag_ttl` and
//! `manifest_ttl`. With those, an image's manifest also authorizes its recipient for the blobs that
//! it lists. Some registries, however, serve manifests to credentials that may not read blobs, so a
//! client with a password must first get one byte of a blob: see the module `blob_grants`.
//!
//! | module | purpose |
//! |---|---|
//! | `principal` | a *principal*: a client, as the credentials of one request identify it |
//! | `query` | the question of an access check (`AccessQuery`), and its result; an *item* is a blob or a manifest |
//! | `check`, `headers` | send the request of a check; build and read the headers that describe the content |
//! | `access_cache` | the cached grants and refusals of registries, which it stores in a `grant_cache` |
//! | `grant_cache` | a generic bounded cache, which the adapter for the hub uses too |
//! | `files`, `destination` | remember earlier requests for files; identify where a file's redirects lead |
//! | `manifests` | records what the registry has said about a manifest, and the grants for its blobs |
//! | `issued` | the tokens that clients have fetched through the agent |
//! | `grantee_names` | hashes credentials into the names under which facts store their grants |

mod access_cache;
mod blob_grants;
mod check;
pub(crate) mod destination;
mod files;
pub(crate) mod grant_cache;
mod grantee_names;
pub(crate) mod headers;
mod issued;
mod manifests;
mod outage;
mod principal;
mod query;
#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_common::lock::lock;
use darter_common::single_flight::{FlightResult, SingleFlight};
use darter_common::sizes::BuiltInLimits;
use darter_config::Redacted;
use darter_facts::FactStore;
use darter_facts::fact::{FactValue, MANIFESTS_ONLY_CLASS, SignInScheme, Subject};
use darter_tracker::Digest;
use darter_upstream::{Credentials, Upstream, UpstreamRequest};
use futures_util::future::join_all;
use http::HeaderMap;
use tokio::time::{Instant, sleep};

use self::access_cache::AccessCache;
pub(crate) use self::access_cache::GRANT_TTL;
use self::blob_grants::BlobGrants;
pub(crate) use self::check::file as check_file;
use self::files::FileChecks;
pub(crate) use self::headers::CONTENT_DIGEST_HEADER;
use self::headers::described_manifest;
pub(crate) use self::issued::IssuedToken;
use self::issued::IssuedTokens;
use self::outage::PulledImage;
pub(crate) use self::outage::{OutageGrants, StaleAccess, StaleTerms};
pub(crate) use self::principal::{IdentityProof, OutageIdentity, Principal};
use self::query::AccessQuery;
pub(crate) use self::query::{AccessResult, Repository, RepositoryItem};
use crate::range::continues_download;

/// How long an access check may take, before the client's own request is forwarded instead. Some
/// pull-through caches, such as Nexus, fetch the whole layer before they answer even a HEAD. The
/// limit applies only if the repository is known to have the content, and the setting
/// `when_registry_down` is `deny`, which forbids stale responses.
const KNOWN_CONTENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Authorizes clients with registries and caches the results briefly. An agent has one instance.
pub(crate) struct Authorizer {
    upstream: Arc<Upstream>,
    cache: Mutex<AccessCache>,
    /// The checks that are waiting for a registry. Identical ones share a request.
    in_flight: SingleFlight<AccessQuery, AccessResult>,
    /// Which clients have proved that they may read a repository's blobs, and not only its
    /// manifests.
    pub(crate) blob_grants: BlobGrants,
    pub(crate) file_checks: FileChecks,
    /// The access checks of `file::access` that are in flight, by the hash of URL and credentials.
    /// Each yields the time at which the upstream sent bytes of the file for those credentials, if
    /// it did.
    pub(crate) file_checks_in_flight: SingleFlight<blake3::Hash, Option<Instant>>,
    pub(crate) issued_tokens: IssuedTokens,
    pub(crate) outage_grants: OutageGrants,
}

impl Authorizer {
    /// Creates an authorizer with an empty cache. `secrets` are the cluster's secrets, which are
    /// the keys for hashing passwords into grantees. `credentials_outage_ttl` is the setting
    /// `login_ttl`, if the operator has set it. It limits how long a grant for a client's
    /// credentials counts in an outage.
    pub(crate) fn new(
        upstream: Arc<Upstream>,
        facts: Arc<FactStore>,
        secrets: &[Redacted<Vec<u8>>],
        credentials_outage_ttl: Option<Duration>,
        built_in_limits: &BuiltInLimits,
    ) -> Self {
        Self {
            upstream,
            cache: Mutex::new(AccessCache::new(built_in_limits)),
            in_flight: SingleFlight::default(),
            blob_grants: BlobGrants::default(),
            file_checks: FileChecks::default(),
            file_checks_in_flight: SingleFlight::default(),
            issued_tokens: IssuedTokens::default(),
            outage_grants: OutageGrants::new(
                facts,
                secrets,
                credentials_outage_ttl,
                built_in_limits,
            ),
        }
    }

    /// Identifies a client by its credentials. A token that was fetched through the agent is traced
    /// to the credentials for which it was issued.
    pub(crate) fn principal(
        &self,
        repository: &Repository,
        request: &UpstreamRequest,
    ) -> Principal {
        let mut principal = self
            .issued_tokens
            .with_identity_behind_token(repository, Principal::of(request));
        if let IdentityProof::Delegated { signed_in_at } = &mut principal.proof {
            let Repository { registry, name, .. } = repository;
            // `name` may end in a suffix such as `?ns=docker.io` (see
            // `UpstreamRequest::repository_name_suffix`). Tokens are cached under the name without
            // that suffix.
            let name = name.split('?').next().unwrap_or_default();
            *signed_in_at = self.upstream.signed_in_at(registry, name, request);
        }
        principal
    }

    /// Checks whether the client of `request` may read the item.
    ///
    /// Grants are cached for a minute and refusals for 5 s. Concurrent identical checks share one
    /// request to the registry. A manifest is checked with a HEAD, so its grant does not show that
    /// the registry would serve it: see [`Self::cached_grant_from_get`].
    pub(crate) async fn check(
        &self,
        request: &UpstreamRequest,
        repository: &Repository,
        item: RepositoryItem,
    ) -> AccessResult {
        let principal = self.principal_with_url_query(request, repository);
        let query = AccessQuery::new(repository, &principal, item);
        let needs_blob_check = !item.is_manifest
            && !self
                .blob_grants
                .manifest_grants_cover_blobs(repository, &principal);
        // A blob's cached grant may stem from a manifest that lists the blob. If the client has yet
        // to prove that it may read blobs (see `blob_grants`), only the blob's length is taken from
        // that grant, and the registry is asked.
        let listed_length = match self.cache().access_result(&query, Instant::now()) {
            Some(AccessResult::Granted { length, .. }) if needs_blob_check => Some(length),
            Some(access_result) => return access_result,
            None => None,
        };
        self.query_registry_once(request, &principal, query, listed_length)
            .await
    }

    /// Like [`Self::check`], but the registry decides anew unless it has just refused the client.
    /// The exception is a further range of a blob that the registry has granted this client within
    /// a minute, because a lazy pull reads thousands of them.
    pub(crate) async fn confirm(
        &self,
        request: &UpstreamRequest,
        repository: &Repository,
        item: RepositoryItem,
    ) -> AccessResult {
        let principal = self.principal_with_url_query(request, repository);
        let query = AccessQuery::new(repository, &principal, item);
        let checked_query = AccessQuery {
            needs_get: true,
            ..query.clone()
        };
        let continues_read =
            |length| !item.is_manifest && continues_download(&request.headers, length);
        let cached = |query| self.cache().access_result(query, Instant::now());
        let listed_length = match (cached(&query), cached(&checked_query)) {
            (Some(refusal @ AccessResult::Refused(_)), _) => return refusal,
            (_, Some(grant @ AccessResult::Granted { length, .. })) if continues_read(length) => {
                return grant;
            }
            (Some(AccessResult::Granted { length, .. }), _) if !item.is_manifest => Some(length),
            _ => None,
        };
        self.query_registry_once(request, &principal, query, listed_length)
            .await
    }

    /// Asks the registry, or joins an identical check that is in flight.
    async fn query_registry_once(
        &self,
        request: &UpstreamRequest,
        principal: &Principal,
        query: AccessQuery,
        listed_length: Option<u64>,
    ) -> AccessResult {
        let check = async {
            let access_result =
                Box::pin(self.query_registry(request, principal, &query, listed_length)).await;
            // A refusal such as a 400 is about this one request, and not about the client's access.
            // It is neither cached nor shared, so the clients that wait send their own requests.
            if access_result.refuses_only_this_request()
                || refuses_anonymous_token(request, &access_result)
            {
                FlightResult::Private(access_result)
            } else {
                FlightResult::Shared(access_result)
            }
        };
        match self.in_flight.run_or_join(query.clone(), check).await {
            FlightResult::Shared(access_result) | FlightResult::Private(access_result) => {
                access_result
            }
        }
    }

    /// Like [`Self::check`], but always asks the registry.
    pub(crate) async fn recheck(
        &self,
        request: &UpstreamRequest,
        repository: &Repository,
        item: RepositoryItem,
    ) -> AccessResult {
        let principal = self.principal_with_url_query(request, repository);
        let query = AccessQuery::new(repository, &principal, item);
        let listed_length = None;
        Box::pin(self.query_registry(request, &principal, &query, listed_length)).await
    }

    /// Asks the registry, and records its response. `listed_length` is the blob's length in a
    /// manifest that the client has been served.
    async fn query_registry(
        &self,
        request: &UpstreamRequest,
        principal: &Principal,
        query: &AccessQuery,
        listed_length: Option<u64>,
    ) -> AccessResult {
        let requested_at = Instant::now();
        let repository = &query.repository;
        let has_timeout =
            !repository.allows_stale() && self.is_known_to_exist(repository, query.item);
        // A blob is checked with a GET of its first byte, because a registry may allow a HEAD to
        // credentials that may only push. A HEAD suffices if the client has just shown that it may
        // read blobs. A manifest gets a HEAD, because Docker Hub counts each GET as a pull.
        let blob_grants = &self.blob_grants;
        let may_read_blobs = blob_grants.has_recent_anonymous_read(repository, query.identity)
            || listed_length.is_some()
                && blob_grants.manifest_grants_cover_blobs(repository, principal);
        let uses_get = !query.item.is_manifest && !may_read_blobs;
        let item = query.item;
        let access_result = tokio::select! {
            biased;
            access_result = check::item(&self.upstream, request, item, uses_get, listed_length) => access_result,
            // The client's own request is forwarded instead, and the registry authorizes that.
            () = sleep(KNOWN_CONTENT_TIMEOUT), if has_timeout => return AccessResult::MustForward,
        };
        // `Delegated` means that the agent signs in for the client. The agent may have got a new
        // token during a manifest's check, so the time of that sign-in is looked up again.
        let principal = match principal.proof {
            IdentityProof::Delegated { .. } if query.item.is_manifest => {
                &self.principal_with_url_query(request, repository)
            }
            _ => principal,
        };
        if let AccessResult::Granted { length, headers } = &access_result {
            if uses_get {
                // The client has proved that it may read blobs. Until now, the manifests that it
                // was served gave it no grant for their images in an outage, and `blob_grants` only
                // remembered them. Those grants are recorded now.
                for (image_digest, served_at) in self.blob_grants.record_read_and_take_deferred(
                    repository,
                    principal,
                    requested_at,
                ) {
                    self.record_served(repository, principal, Some(image_digest), served_at);
                }
            }
            // A length that equals the one in the manifest may have been copied from the manifest
            // by the check, so it is not recorded as confirmed by the registry.
            if listed_length != Some(*length) {
                for confirmed_at in principal.confirmation_times(requested_at) {
                    self.record_item_fact(repository, query.item, *length, headers, confirmed_at);
                }
            }
            let image_digest = query.item.is_manifest.then_some(query.item.digest);
            self.record_served(repository, principal, image_digest, requested_at);
        }
        if !refuses_anonymous_token(request, &access_result) {
            self.cache().insert_response(
                query.clone(),
                access_result.clone(),
                requested_at,
                Instant::now(),
            );
        }
        if !item.is_manifest && access_result.is_grant() {
            let query = AccessQuery {
                needs_get: true,
                ..query.clone()
            };
            let grant = access_result.clone();
            self.cache()
                .insert_response(query, grant, requested_at, Instant::now());
        }
        access_result
    }

    /// Records that the repository has the item that a response describes.
    ///
    /// Callers do so for each of `Principal::confirmation_times`: the time of the request, and for
    /// an anonymous client also the time at which its token was issued. The anonymous grant dates
    /// from the token's issue, and in an outage covers only the content that was known by that
    /// time.
    fn record_item_fact(
        &self,
        repository: &Repository,
        item: RepositoryItem,
        length: u64,
        response_headers: &HeaderMap,
        confirmed_at: Instant,
    ) {
        let digest = item.digest;
        // When a manifest of a known media type is pushed, the registry checks that the repository
        // has the listed blobs. Content of any other type could list any digest, so it is not
        // recorded as a manifest. `described_manifest` returns `None` for such content.
        let value = if !item.is_manifest {
            self.cache()
                .record_confirmed_length(repository, digest, length);
            FactValue::Blob(digest, length)
        } else if let Some(manifest_info) = described_manifest(digest, length, response_headers)
            && !self.is_known_as_blocked(repository, digest)
        {
            FactValue::Manifest(manifest_info)
        } else {
            return;
        };
        self.outage_grants.record(
            repository,
            item.fact_subject(),
            value,
            WallTime::from_instant(confirmed_at),
        );
    }

    /// Records that the registry has served a client's request, and how the client had signed in.
    /// During an outage, the served request counts as the client's grant, and the way of signing in
    /// tells the agent which challenge to send to clients. `image_digest` is the digest of the
    /// served manifest, if the client may get a lasting grant for that image.
    pub(crate) fn record_served(
        &self,
        repository: &Repository,
        principal: &Principal,
        image_digest: Option<Digest>,
        requested_at: Instant,
    ) {
        let needs_blob_check = self.blob_grants.defer_if_blobs_unproved(
            repository,
            principal,
            image_digest,
            requested_at,
        );
        let outage_grants = &self.outage_grants;
        // A token keeps working after its credentials are revoked. So it proves access only as of
        // the time at which it was issued, if that time is known.
        let proved_at = WallTime::from_instant(principal.access_proved_at(requested_at));
        let scheme = principal.scheme();
        // This has an effect only if the client has sent a token that it fetched through the agent.
        self.issued_tokens
            .record_accepted(repository, principal.credential_hash);
        if !repository.allows_stale() {
            return;
        }
        // A token that was not fetched through the agent may keep working for minutes after its
        // credentials are revoked, and the agent would not see the revocation.
        let is_lasting = !matches!(principal.proof, IdentityProof::TokenFetchedElsewhere { .. });
        let image = image_digest.map(|digest| PulledImage { digest, is_lasting });
        // Until the client has proved that it may read blobs (see `blob_grants`), its grant covers
        // only one class of the repository's content: the manifests.
        let grant_restriction = needs_blob_check.then(|| MANIFESTS_ONLY_CLASS.to_owned());
        outage_grants.record_grant(
            repository,
            principal.identity,
            grant_restriction,
            image,
            proved_at,
        );
        if !principal.identity.is_anonymous() && scheme != SignInScheme::NoSignIn {
            outage_grants.record(
                repository,
                Subject::SignIn(scheme),
                FactValue::Yes,
                proved_at,
            );
        }
        // The way of signing in is also recorded for the registry as a whole. In an outage,
        // `Bearer` in that record makes the agent tell clients to fetch their tokens through the
        // agent. Only a token that was fetched in that way shows that agents can reach the token
        // service, so any other token is recorded as `NoSignIn`.
        let scheme = match principal.proof {
            IdentityProof::TokenFetchedElsewhere { .. } => SignInScheme::NoSignIn,
            _ => scheme,
        };
        let server_scope = repository.fact_scope().server_scope();
        outage_grants.facts.record(
            &server_scope,
            Subject::SignIn(scheme),
            FactValue::Yes,
            proved_at,
        );
    }

    /// Revokes these clients' grants on this node, and their access during an outage on all nodes.
    /// An `OutageIdentity` usually stays the same when a client gets a new token, so this covers
    /// the grants of all tokens that the agent has traced to the same credentials.
    pub(crate) async fn revoke(&self, repository: &Repository, identities: &[OutageIdentity]) {
        // The aliases are this repository under each URL scheme and host by which its registry is
        // known.
        let aliases = repository.aliases(&self.upstream);
        let mut revocations = Vec::new();
        for alias in &aliases {
            for &identity in identities {
                self.cache()
                    .revoke_client_grants(alias, identity, Instant::now());
                self.blob_grants.remove(alias, identity);
                revocations.push(self.outage_grants.revoke_grants(alias, identity));
            }
        }
        join_all(revocations).await;
    }

    /// Returns the time of the client's cached grant, even if that grant has expired or the client
    /// has been refused since.
    pub(crate) fn granted_at_even_if_ended(
        &self,
        request: &UpstreamRequest,
        repository: &Repository,
        item: RepositoryItem,
    ) -> Option<Instant> {
        let query = AccessQuery::new(
            repository,
            &self.principal_with_url_query(request, repository),
            item,
        );
        self.cache().granted_at_even_if_ended(&query)
    }

    /// Like [`Self::principal`], but also counts the URL's query string as credentials, because it
    /// may contain some.
    fn principal_with_url_query(
        &self,
        request: &UpstreamRequest,
        repository: &Repository,
    ) -> Principal {
        self.principal(repository, request)
            .with_query(request.url.query())
    }

    fn manifest_query(
        &self,
        repository: &Repository,
        request: &UpstreamRequest,
        digest: Digest,
    ) -> AccessQuery {
        let principal = self.principal(repository, request);
        AccessQuery::new(repository, &principal, RepositoryItem::manifest(digest))
    }

    fn manifest_get_query(
        &self,
        repository: &Repository,
        request: &UpstreamRequest,
        digest: Digest,
    ) -> AccessQuery {
        AccessQuery {
            needs_get: true,
            ..self.manifest_query(repository, request, digest)
        }
    }

    fn cache(&self) -> MutexGuard<'_, AccessCache> {
        lock(&self.cache)
    }
}

/// Returns whether the registry has refused a request for which the agent itself gets an anonymous
/// token (`Credentials::Anonymous`). Such a refusal is neither cached nor shared. Another client
/// without credentials would otherwise get that refusal in place of the challenge with which it
/// signs in.
fn refuses_anonymous_token(request: &UpstreamRequest, access_result: &AccessResult) -> bool {
    request.auth.credentials == Credentials::Anonymous
        && matches!(access_result, AccessResult::Refused(_))
}
