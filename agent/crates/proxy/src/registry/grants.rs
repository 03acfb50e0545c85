//! With the setting `manifest_ttl`, shares the registry's grant for a manifest among all nodes
//! whose clients send equal credentials. The registry's load then depends on the number of
//! credentials, and not on the number of nodes.
//!
//! A grant is stored like a resolved tag (`tags`): its home lets one member ask the registry, and
//! the others wait for the result. The entry's key is a hash of the credentials under the cluster's
//! secret. A client thus reaches only the entry of the credentials that it has sent.
//!
//! Refusals are not shared, so each refused client gets the registry's own response.

use std::time::Duration;

use darter_config::Redacted;
use darter_upstream::UpstreamRequest;

use super::tags::TagQuery;

/// The settings for shared grants.
#[derive(Clone, Debug)]
pub struct GrantSharing {
    /// The maximum age of another node's grant.
    ttl: Duration,
    /// The key under which credentials are hashed.
    key: Redacted<[u8; 32]>,
}

impl GrantSharing {
    /// Shares grants for `ttl` with the members whose current secret is `secret`. Returns `None` if
    /// `ttl` is zero.
    #[must_use]
    pub fn new(ttl: Duration, secret: &[u8]) -> Option<Self> {
        let key = Redacted::new(blake3::derive_key("darter grant key v1", secret));
        (!ttl.is_zero()).then_some(Self { ttl, key })
    }

    /// Returns the query for the grant that belongs to a client's lookup and credentials. With
    /// `needs_get`, only a grant from a GET counts. Those grants have an entry of their own,
    /// because the grant in the ordinary entry may come from a HEAD, and a registry may allow a
    /// HEAD but refuse the GET.
    pub(super) fn grant_query(
        &self,
        query: &TagQuery,
        client: &UpstreamRequest,
        needs_get: bool,
    ) -> TagQuery {
        let mut credential = *client.credential_hash().as_bytes();
        if needs_get {
            credential = blake3::derive_key("darter grant from a GET v1", &credential);
        }
        // A home keeps one result for each pair of `tag` and `accept_hash`, which is the hash of
        // the `Accept` headers. So here `tag` is an ID for all grants of the tag or digest, and
        // `accept_hash` also includes the credentials.
        TagQuery {
            tag: query.tag.id_for_grants(),
            accept_hash: query.accept_hash.with_credential(
                self.key.expose(),
                &query.tag,
                &credential,
            ),
            age_max: self.ttl,
        }
    }
}
