//! Hashes credentials into the names under which members store and compare their grants. A
//! *grantee* is such a name. An *identity* is an [`OutageIdentity`]: a client's credentials, apart
//! from any token that it has got for them. A token that the agent cannot trace to credentials is
//! an identity of its own.
//!
//! A password is hashed with Argon2id, salted with its registry's address. That hash and the
//! repository are then hashed under the cluster's secret. Somebody who lacks that secret cannot
//! test guesses of the password against the result. For somebody who has it, each guess costs one
//! Argon2id hash, the *slow hash*.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use argon2::Argon2;
use darter_common::lock::lock;
use darter_common::server::Server;
use darter_common::sizes::Sizes;
use darter_common::table::LruTable;
use darter_config::Redacted;
use darter_facts::FactStore;
use darter_facts::fact::{Grantee, credentials_key};
use darter_upstream::CredentialHash;
use tokio::sync::OwnedMutexGuard;

use super::principal::OutageIdentity;
use super::query::Repository;

/// The passwords whose slow hash is cached. The least recently used is hashed again.
const HASHES_MAX: usize = 4096;

/// An identity's name under one of the cluster's secrets.
#[derive(Clone, Copy, Debug)]
pub(super) struct GranteeName {
    /// Its name for one repository.
    pub(super) in_repository: Grantee,
    /// Its name for the registry as a whole.
    pub(super) at_registry: Grantee,
    /// Whether the secret is retired: it has been removed from this agent's configuration. Grants
    /// are found and revoked under this name, but no new one is stored.
    pub(super) is_secret_retired: bool,
}

impl From<Grantee> for GranteeName {
    fn from(anonymous: Grantee) -> Self {
        Self {
            in_repository: anonymous,
            at_registry: anonymous,
            is_secret_retired: false,
        }
    }
}

/// Work that needs an identity's names in a repository.
type DeferredWork = (Repository, Box<dyn FnOnce(Vec<GranteeName>) + Send>);

/// Computes the names of identities, and caches the slow hashes.
pub(super) struct PasswordHasher {
    /// A key for each of the cluster's secrets.
    keys: Vec<[u8; 32]>,
    /// The store that has the keys of retired secrets.
    facts: Arc<FactStore>,
    /// The memory cost of Argon2id.
    memory_kib: u32,
    hashes: LruTable<(Server, CredentialHash), [u8; 32], HASHES_MAX>,
    /// Held during a slow hash, so that a flood of passwords takes one core and 19 MiB at most.
    hash_permit: Arc<tokio::sync::Mutex<()>>,
    /// Held by deferred work before it waits for `hash_permit`. All such work together thus takes
    /// one place in the queue for `hash_permit`, so a waiting client is never behind more than one
    /// deferred hash.
    background_permit: tokio::sync::Mutex<()>,
    /// The deferred work, by password. It is done as soon as anybody has the hash.
    deferred: Mutex<HashMap<(Server, CredentialHash), Vec<DeferredWork>>>,
}

impl PasswordHasher {
    pub(super) fn new(secrets: &[Redacted<Vec<u8>>], facts: Arc<FactStore>, sizes: &Sizes) -> Self {
        Self {
            keys: secrets
                .iter()
                .map(|secret| credentials_key(secret.expose()))
                .collect(),
            facts,
            memory_kib: sizes.credentials_hash_memory_kib,
            hashes: LruTable::default(),
            hash_permit: Arc::default(),
            background_permit: tokio::sync::Mutex::default(),
            deferred: Mutex::default(),
        }
    }

    /// Returns an identity's names in a repository, one for each secret. Returns `None` if they
    /// need a slow hash that is not cached.
    pub(super) fn names_if_cached(
        &self,
        repository: &Repository,
        identity: OutageIdentity,
    ) -> Option<Vec<GranteeName>> {
        Some(match identity {
            OutageIdentity::NoCredentials => vec![Grantee::NoCredentials.into()],
            OutageIdentity::AnonymousToken => vec![Grantee::AnonymousToken.into()],
            // Nobody can guess a signed token, so it needs no slow hash.
            OutageIdentity::UntracedToken(token, _) => {
                self.keyed_names(Grantee::Token, token.as_bytes(), repository)
            }
            // The node identity must have the same name on all nodes, whose passwords differ. So
            // its name is derived from the registry alone.
            OutageIdentity::Node => {
                let registry = repository.registry.to_string();
                let hash = blake3::derive_key("darter node identity v1", registry.as_bytes());
                self.keyed_names(Grantee::Credentials, &hash, repository)
            }
            // `ShortLivedPassword` is a cloud's temporary token that the client sends as a
            // password.
            OutageIdentity::Credentials(password)
            | OutageIdentity::ShortLivedPassword(password) => {
                let hash = self.hashes.get(&(repository.registry.clone(), password))?;
                self.keyed_names(Grantee::Credentials, &hash, repository)
            }
        })
    }

    /// Returns an identity's names in a repository, and computes the slow hash if necessary. Any
    /// work that was deferred for that hash is done first. There are no names if the hash fails.
    pub(super) async fn compute_grantee_names(
        &self,
        repository: &Repository,
        identity: OutageIdentity,
    ) -> Vec<GranteeName> {
        let known = || self.names_if_cached(repository, identity);
        if let (None, Some(credential)) = (known(), identity.password_hash()) {
            let hash_permit = self.hash_permit.clone().lock_owned().await;
            // Another request may have computed the hash during the wait.
            if known().is_none() {
                self.hash((repository.registry.clone(), credential), hash_permit)
                    .await;
            }
        }
        known().unwrap_or_default()
    }

    /// Calls `then` with an identity's names in a repository, once they are known. The hashes of
    /// waiting clients are computed first.
    pub(super) async fn run_once_names_are_known(
        &self,
        repository: Repository,
        identity: OutageIdentity,
        then: impl FnOnce(Vec<GranteeName>) + Send + 'static,
    ) {
        {
            let mut deferred = lock(&self.deferred);
            let known = self.names_if_cached(&repository, identity);
            let (None, Some(credential)) = (&known, identity.password_hash()) else {
                drop(deferred);
                return then(known.unwrap_or_default());
            };
            let hash_key = (repository.registry.clone(), credential);
            let work = deferred.entry(hash_key).or_default();
            work.push((repository.clone(), Box::new(then)));
        }
        let _permit = self.background_permit.lock().await;
        self.compute_grantee_names(&repository, identity).await;
    }

    /// Computes and caches a slow hash, and does the work that was deferred for it.
    async fn hash(&self, hash_key: (Server, CredentialHash), hash_permit: OwnedMutexGuard<()>) {
        let (registry, credential) = hash_key.clone();
        let salt = blake3::derive_key("darter login salt v1", registry.to_string().as_bytes());
        let memory_kib = self.memory_kib;
        // The computation continues if this call is cancelled, so it owns the permit.
        let hashed = tokio::task::spawn_blocking(move || {
            (slow_hash(credential, &salt, memory_kib), hash_permit)
        })
        .await;
        let mut deferred = lock(&self.deferred);
        let work = deferred.remove(&hash_key).unwrap_or_default();
        if let Ok((Some(hash), _permit)) = hashed {
            for (repository, then) in work {
                then(self.keyed_names(Grantee::Credentials, &hash, &repository));
            }
            self.hashes.insert(hash_key, hash);
        }
    }

    /// Returns the names for `hash` under each current and each retired secret.
    fn keyed_names(
        &self,
        to_grantee: fn([u8; 32]) -> Grantee,
        hash: &[u8; 32],
        repository: &Repository,
    ) -> Vec<GranteeName> {
        let text = [hash, repository.name.as_bytes()].concat();
        let mut retired = self.facts.keys().credentials_keys();
        retired.retain(|key| !self.keys.contains(key));
        let keyed_names = |key| GranteeName {
            in_repository: to_grantee(blake3::keyed_hash(key, &text).into()),
            at_registry: to_grantee(blake3::keyed_hash(key, hash).into()),
            is_secret_retired: retired.contains(key),
        };
        self.keys.iter().chain(&retired).map(keyed_names).collect()
    }
}

/// Returns the Argon2id hash. Stored grants depend on its parameters, so those must not change.
fn slow_hash(credential: CredentialHash, salt: &[u8], memory_kib: u32) -> Option<[u8; 32]> {
    let parameters = argon2::Params::new(memory_kib, 2, 1, None).ok()?;
    let argon2 = Argon2::new(
        argon2::Algorithm::Argon2id,
        argon2::Version::V0x13,
        parameters,
    );
    let mut hash = [0; 32];
    let hashed = argon2.hash_password_into(credential.as_bytes(), salt, &mut hash);
    hashed.ok().map(|()| hash)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_config::WhenRegistryDown;
    use futures_util::future::join_all;

    use super::*;

    /// Stored grants have these names, so they must not change.
    #[tokio::test]
    async fn the_stored_names_of_a_password_and_of_a_token_are_fixed() {
        let secrets = [Redacted::new(b"secret".into())];
        let hasher = PasswordHasher::new(
            &secrets,
            FactStore::without_peers_or_disk().into(),
            &Sizes::DEFAULT,
        );
        let repository = Repository {
            registry: "https://r.example".parse().unwrap(),
            name: "app".into(),
            when_registry_down: WhenRegistryDown::Seen,
        };
        let client = darter_testing::origin("https://r/", &[("authorization", "Basic YTpi")]);
        let hash = client.credential_hash();
        let bytes = |hex| *blake3::Hash::from_hex(hex).unwrap().as_bytes();
        for (identity, expected) in [
            (
                OutageIdentity::Credentials(hash),
                [
                    "8b11aca10d4be90fcf7220df4797dcad115195ee5b02a6dd6c78557e27985e3f",
                    "1d0ae54789154792eafc9dec47972d9b980fed9f959fa8cb0f15ee0905e5d1f8",
                ]
                .map(bytes)
                .map(Grantee::Credentials),
            ),
            (
                OutageIdentity::UntracedToken(hash, 0),
                [
                    "1fce95d13fd11e134ee68512894ee7d34eecf0ad5463a9e6fc62aa919ad5dbd2",
                    "d7422a260020106d18f03c41ec725d84945cd40a9c0b5ef028cdc3fbfc1e6567",
                ]
                .map(bytes)
                .map(Grantee::Token),
            ),
        ] {
            let name = hasher.compute_grantee_names(&repository, identity).await[0];
            assert_eq!([name.in_repository, name.at_registry], expected);
        }
    }

    #[tokio::test]
    async fn a_waiting_client_overtakes_deferred_work_except_its_own() {
        let secrets = [Redacted::new(b"secret".into())];
        let hasher = PasswordHasher::new(
            &secrets,
            FactStore::without_peers_or_disk().into(),
            &Sizes::DEFAULT,
        );
        let repository = Repository {
            registry: "https://r.example".parse().unwrap(),
            name: "app".into(),
            when_registry_down: WhenRegistryDown::Seen,
        };
        let user = |number: u32| {
            let bare = CredentialHash::anonymous();
            OutageIdentity::Credentials(bare.with_query(Some(&number.to_string())))
        };
        let done = Arc::new(Mutex::new(Vec::new()));
        let flood = join_all((0..20).map(|number| {
            let done = done.clone();
            let then = move |_| lock(&done).push(number);
            hasher.run_once_names_are_known(repository.clone(), user(number), then)
        }));
        tokio::select! {
            biased;
            _ = flood => {}
            names = hasher.compute_grantee_names(&repository, user(19)) => assert_eq!(names.len(), 1),
        }
        assert_eq!(*lock(&done), [0, 19]);
    }
}
