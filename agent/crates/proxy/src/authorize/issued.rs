//! The tokens that clients have fetched through the agent, and the identity behind each. This
//! module keeps only the hashes of tokens, and never a token itself.
//!
//! An *identity* is what a client's grants are recorded under for outages. For such a token, it
//! stands for the credentials with which the client has fetched the token. A `Principal` is a
//! client: the hash of the credentials that it has sent, its identity, and how it proves that
//! identity.

use std::time::Duration;

use darter_common::server::Server;
use darter_common::table::LruTable;
use darter_upstream::CredentialHash;
use tokio::time::Instant;

use super::principal::{IdentityProof, OutageIdentity, Principal};
use super::query::Repository;

/// The number of entries. A token usually has two: one for its repository, and one for all others.
/// The least recently used entry is evicted, and its token then counts as one that was not fetched
/// through the agent.
const TOKENS_MAX: usize = 16384;

/// How long a token identifies its client after it has expired. Clients refresh a token only when
/// they are challenged, and a registry that is down sends no challenge.
const EXPIRED_TOKEN_TTL: Duration = Duration::from_secs(3600);

/// What is known about one token.
#[derive(Clone, Copy)]
pub(crate) struct IssuedToken {
    pub(crate) identity: OutageIdentity,
    pub(crate) requested_at: Instant,
    pub(crate) expires: Instant,
}

/// A registry, the hash of the token and the client's other credentials, and a repository for which
/// the token was requested. `None` stands for any other repository. The key has the repository
/// because some services issue the same token for all repositories.
type TokenKey = (Server, CredentialHash, Option<String>);

/// The tokens, and whether the registry has accepted each.
#[derive(Default)]
pub(crate) struct IssuedTokens(LruTable<TokenKey, (IssuedToken, bool), TOKENS_MAX>);

impl IssuedTokens {
    /// Records a token that was requested for `repositories`.
    pub(crate) fn insert(
        &self,
        registry: &Server,
        repositories: &[String],
        credential: CredentialHash,
        token: IssuedToken,
    ) {
        let mut tokens = self.0.lock();
        for name in repositories.iter().cloned().map(Some).chain([None]) {
            tokens.put((registry.clone(), credential, name), (token, false));
        }
    }

    /// Records that the repository has served a request with this token.
    pub(super) fn record_accepted(&self, repository: &Repository, credential: CredentialHash) {
        let Repository { registry, name, .. } = repository.clone();
        if let Some((_, was_accepted)) = self.0.lock().get_mut(&(registry, credential, Some(name)))
        {
            *was_accepted = true;
        }
    }

    /// Gives a client the identity behind its token, if that is known.
    pub(super) fn with_identity_behind_token(
        &self,
        repository: &Repository,
        principal: Principal,
    ) -> Principal {
        let mut tokens = self.0.lock();
        let now = Instant::now();
        let mut find = |name| {
            let key = (repository.registry.clone(), principal.credential, name);
            let found = tokens.get(&key).copied();
            found.filter(|(token, _)| now < token.expires + EXPIRED_TOKEN_TTL)
        };
        let for_other_repository = find(None);
        let for_this_repository = find(Some(repository.name.clone()));
        let Some((token, was_accepted)) = for_this_repository.or(for_other_repository) else {
            return principal;
        };
        Principal {
            // In a repository for which the token was not requested, the token is an identity of
            // its own, even if it claims to be anonymous. The expiry of 0 gives its grants the
            // shortest lifetime (see `OutageGrants::record_grant`).
            identity: match for_this_repository {
                Some(_) => token.identity,
                None => OutageIdentity::UntracedToken(principal.credential, 0),
            },
            proof: IdentityProof::TokenFetchedThroughAgent {
                is_valid_for_repository: for_this_repository.is_some()
                    && now < token.expires
                    // This is false if the token's own `exp` claim has passed.
                    && principal.refusal_applies_to_identity(),
                was_accepted,
                requested_at: token.requested_at,
            },
            ..principal
        }
    }
}
