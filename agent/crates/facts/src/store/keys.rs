//! The keys that outlast a rotation of the cluster's secret.
//!
//! Facts identify credentials by a hash under a *credentials key*, which is derived from the
//! secret. That hash cannot be recomputed under a new key without the password. Members therefore
//! remember the credentials keys of former secrets, and pass them on to members that are new or
//! were away. Such a key only serves to look facts up, and authenticates nobody.
//!
//! The file `keys` in the cache directory has the credentials keys, encrypted under each of the
//! configured secrets, so that somebody who has only the directory cannot hash a guessed password
//! and compare it with the facts. The file also has the node's own key, unencrypted, which no other
//! member learns. With that key, the proxy signs URLs and encrypts tokens, which then stay valid on
//! this node after a rotation.
//!
//! During a rotation several secrets are configured. The first of them is the *present* secret. A
//! *former* secret is one that was the present secret earlier.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use aws_lc_rs::aead::{AES_256_GCM, Aad, NONCE_LEN, Nonce, RandomizedNonceKey};
use darter_common::clock::WallTime;
use darter_config::Redacted;
use darter_exchange::gossip::{Member, Roster};
use darter_exchange::questions::MemberClient;
use darter_store::SavedFile;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::fact::{DatedCredentialsKey, credentials_key};
use crate::questions::LearnKeys;
use crate::saved;

const FILE: SavedFile = SavedFile {
    name: "keys",
    version: 1,
};

/// The keys of the present secret and of twelve former ones are kept. The number is limited because
/// during an outage the agent looks a client's credentials up under every key, so each key means
/// more facts to fetch. Beyond the limit the oldest key is forgotten, and the grants that are
/// recorded only under that key can no longer be found.
const CREDENTIALS_KEYS_MAX: usize = 13;

/// The number of a member's *followers*: the members that come after it in the order of IDs. The
/// member sends its followers the credentials keys of former secrets.
const FOLLOWER_COUNT: usize = 4;

/// The delay before unacknowledged keys are sent again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A nonce and a ciphertext.
type SealedKeys = ([u8; NONCE_LEN], Vec<u8>);

#[derive(Serialize, Deserialize)]
struct KeyFile {
    /// The node's own key, which is not encrypted.
    own: [u8; 32],
    /// The whole list of credentials keys, encrypted once under each configured secret.
    credentials_keys: Vec<SealedKeys>,
}

/// This node's own key, and the credentials keys of the secrets that its cluster has used.
pub struct KeysOutlastingRotation {
    own_key: [u8; 32],
    /// The key of the present secret comes first, and then the others, newest first. A key's age
    /// counts from `used_at`, a time at which some member has started with the key's secret.
    credentials_keys: watch::Sender<Vec<DatedCredentialsKey>>,
    secrets: Vec<Redacted<Vec<u8>>>,
    /// `None` keeps the keys in memory only.
    directory: Option<PathBuf>,
}

impl KeysOutlastingRotation {
    /// Returns keys that are never saved: a random own key, and at first no credentials keys.
    pub(super) fn unsaved() -> Self {
        Self {
            own_key: rand::random(),
            credentials_keys: watch::Sender::default(),
            secrets: Vec::new(),
            directory: None,
        }
    }

    /// Reads the file `keys` in `directory`, and writes it back encrypted under `secrets`.
    /// Blocking.
    pub fn open(directory: &Path, secrets: &[Redacted<Vec<u8>>]) -> Self {
        let file: Option<KeyFile> = saved::read(FILE, directory);
        let keys = Self {
            own_key: file.as_ref().map_or_else(rand::random, |file| file.own),
            credentials_keys: watch::Sender::default(),
            secrets: secrets.to_vec(),
            directory: Some(directory.to_owned()),
        };
        let mut sealed_lists = file.iter().flat_map(|file| &file.credentials_keys);
        let stored = sealed_lists
            .find_map(|sealed| secrets.iter().find_map(|secret| unseal(secret, sealed)));
        // Of the configured secrets, only the present one has its key added. Another of them may be
        // the future secret, which the rotation is about to introduce. Keys are passed on to other
        // members, and the future secret's key must not reach a member that has only the present
        // secret.
        let present_key = secrets.first().map(|secret| DatedCredentialsKey {
            key: credentials_key(secret.expose()),
            used_at: WallTime::now(),
        });
        keys.learn(
            present_key
                .into_iter()
                .chain(stored.unwrap_or_default())
                .collect(),
        );
        warn_if_unsaved(FILE.write(directory, &keys.encode()));
        keys
    }

    /// Returns the key that only this node has.
    #[must_use]
    pub fn own_key(&self) -> &[u8; 32] {
        &self.own_key
    }

    /// Returns the keys under which credentials may have been recorded.
    #[must_use]
    pub fn credentials_keys(&self) -> Vec<[u8; 32]> {
        let keys = self.credentials_keys.borrow();
        keys.iter().map(|used| used.key).collect()
    }

    /// Adds the keys that are new to this node, and forgets the oldest beyond
    /// `CREDENTIALS_KEYS_MAX`.
    pub fn learn(&self, keys: Vec<DatedCredentialsKey>) {
        self.credentials_keys.send_if_modified(|known_keys| {
            let before = known_keys.clone();
            // One key more than the maximum is taken, because `Self::open` passes the key of the
            // present secret in addition to a full list of stored keys.
            for mut candidate in keys.into_iter().take(CREDENTIALS_KEYS_MAX + 1) {
                if known_keys.iter().all(|known| known.key != candidate.key) {
                    candidate.used_at = candidate.used_at.min(WallTime::now());
                    known_keys.push(candidate);
                }
            }
            // The key of the present secret sorts first, so it is never forgotten.
            known_keys.sort_by_key(|key| (!self.is_of_present_secret(key), Reverse(key.used_at)));
            known_keys.truncate(CREDENTIALS_KEYS_MAX);
            *known_keys != before
        });
    }

    /// Writes newly learnt keys to the file `keys`, and passes the keys of former secrets on to
    /// this node's followers. Never returns.
    pub async fn save_and_share_former_keys(&self, members: &MemberClient) {
        let mut changes = self.credentials_keys.subscribe();
        loop {
            let mut former = changes.borrow_and_update().clone();
            former.retain(|key| !self.is_of_present_secret(key));
            if former.is_empty() {
                // This cannot fail, because `self` owns the sending end of the channel.
                let _ = changes.changed().await;
                continue;
            }
            if let Some(directory) = &self.directory {
                warn_if_unsaved(saved::write_bytes(FILE, directory, self.encode()).await);
            }
            tokio::select! {
                _ = changes.changed() => {}
                () = inform_followers(members, former) => {}
            }
        }
    }

    fn is_of_present_secret(&self, candidate: &DatedCredentialsKey) -> bool {
        self.secrets
            .first()
            .map(|secret| credentials_key(secret.expose()))
            == Some(candidate.key)
    }

    /// Returns the content of the file.
    fn encode(&self) -> Vec<u8> {
        let keys = self.credentials_keys.borrow();
        let sealed_lists = self.secrets.iter().filter_map(|secret| seal(secret, &keys));
        let file = KeyFile {
            own: self.own_key,
            credentials_keys: sealed_lists.collect(),
        };
        // `Self::open` reads the file as an `Option<KeyFile>`. Encoding plain data into a `Vec`
        // cannot fail.
        postcard::to_vec(&Some(file)).unwrap_or_default()
    }
}

/// Sends `keys` to each follower until it has acknowledged them. Never returns.
async fn inform_followers(members: &MemberClient, keys: Vec<DatedCredentialsKey>) {
    let question = &LearnKeys(keys);
    let mut informed = BTreeSet::new();
    loop {
        let current_followers = members
            .roster()
            .map(|roster| followers(&roster))
            .unwrap_or_default();
        informed.retain(|id| current_followers.iter().any(|member| member.id == *id));
        let mut uninformed = current_followers.clone();
        uninformed.retain(|member| !informed.contains(&member.id));
        let requests = uninformed.into_iter().map(|member| async move {
            members.ask(member, question).await.ok()?;
            Some(member.id)
        });
        informed.extend(join_all(requests).await.into_iter().flatten());
        tokio::select! {
            () = members.wait_until(|roster| followers(roster) != current_followers) => {}
            () = sleep(RETRY_INTERVAL), if informed.len() < current_followers.len() => {}
        }
    }
}

/// Returns the [`FOLLOWER_COUNT`] members after this node in the order of IDs, which wraps around.
fn followers(roster: &Roster) -> Vec<Member> {
    let higher_ids = roster.other_members.range(roster.me.id..);
    let ring = higher_ids.chain(roster.other_members.range(..roster.me.id));
    ring.take(FOLLOWER_COUNT)
        .map(|(_, member)| *member)
        .collect()
}

fn warn_if_unsaved(result: std::io::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(
            %error,
            "cannot update the file `keys` in the cache directory; after the cluster's secret is \
             rotated, clients may lose their access during outages"
        );
    }
}

fn seal(secret: &Redacted<Vec<u8>>, keys: &[DatedCredentialsKey]) -> Option<SealedKeys> {
    let mut buffer = postcard::to_vec(keys).ok()?;
    let nonce = file_key(secret)?.seal_in_place_append_tag(Aad::empty(), &mut buffer);
    Some((*nonce.ok()?.as_ref(), buffer))
}

fn unseal(secret: &Redacted<Vec<u8>>, sealed: &SealedKeys) -> Option<Vec<DatedCredentialsKey>> {
    let (nonce, mut ciphertext) = sealed.clone();
    let nonce = Nonce::assume_unique_for_key(nonce);
    let plaintext = file_key(secret)?.open_in_place(nonce, Aad::empty(), &mut ciphertext);
    postcard::from_bytes(plaintext.ok()?).ok()
}

fn file_key(secret: &Redacted<Vec<u8>>) -> Option<RandomizedNonceKey> {
    let key = blake3::derive_key("darter key file v1", secret.expose());
    RandomizedNonceKey::new(&AES_256_GCM, &key).ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_keys_are_kept_and_only_a_configured_secret_opens_them() {
        let directory = tempfile::tempdir().unwrap();
        // Each byte stands for one secret, and the first is the present secret.
        let open = |secrets: &[u8]| {
            let secrets = Vec::from_iter(secrets.iter().map(|byte| Redacted::new(vec![*byte])));
            KeysOutlastingRotation::open(directory.path(), &secrets)
        };
        let own_key = *open(&[0]).own_key();
        assert_eq!(open(&[0, 1]).credentials_keys(), [credentials_key(&[0])]);
        // Thirteen rotations make fourteen keys, which is one more than `CREDENTIALS_KEYS_MAX`.
        for old in 0..13 {
            open(&[old + 1, old]);
        }
        let newest = Vec::from_iter((1..=13).rev().map(|byte| credentials_key(&[byte])));
        assert_eq!(open(&[13]).credentials_keys(), newest);

        // The file is now encrypted only under secret 13.
        let with_former_secret = open(&[12]);
        assert_eq!(
            with_former_secret.credentials_keys(),
            [credentials_key(&[12])]
        );
        assert_eq!(*with_former_secret.own_key(), own_key);
    }
}
