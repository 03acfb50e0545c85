//! Detects clients that cannot sign in to a registry while they use the agent as its mirror.
//!
//! A runtime can use the agent as the mirror of a registry, but some runtimes send a registry's
//! credentials to none of its mirrors. When the agent relays the registry's challenge (a 401 with
//! `WWW-Authenticate`), such a client gives up on the agent and pulls from the registry itself.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use darter_common::lock::lock;

/// The most registries to record. Further ones are ignored.
const HOSTS_MAX: usize = 128;

/// The time in which a client is expected to answer a challenge. If the challenge is still open
/// after this time, the sign-in counts as failed. The agent cannot wait to see a refusal, because
/// the client may have given up, or may have sent its token request directly to the registry.
const SIGN_IN_TIMEOUT: Duration = Duration::from_secs(10);

/// The *open* challenges, by the host of their registry. A challenge opens when the agent, as a
/// mirror, relays it. It stays open until it is forgotten, for example because a later request to
/// the mirror of that registry was not refused. Clients are not told apart, so each registry has at
/// most one open challenge.
#[derive(Debug, Default)]
pub struct MirrorChallenges(Mutex<BTreeMap<String, OpenChallenge>>);

#[derive(Debug)]
struct OpenChallenge {
    /// The time from which the sign-in counts as failed.
    counts_as_failed_at: Instant,
    /// The time of the latest challenge.
    challenged_at: Instant,
}

impl MirrorChallenges {
    /// Records that the agent, as the mirror of the registry `host`, has relayed a challenge to a
    /// client.
    pub fn record_challenge(&self, host: &str) {
        let mut hosts = lock(&self.0);
        if hosts.len() < HOSTS_MAX || hosts.contains_key(host) {
            let challenged_at = Instant::now();
            // A repeated challenge does not postpone `counts_as_failed_at`.
            let counts_as_failed_at = match hosts.get(host) {
                Some(open) => open.counts_as_failed_at,
                None => challenged_at + SIGN_IN_TIMEOUT,
            };
            hosts.insert(
                host.to_owned(),
                OpenChallenge {
                    counts_as_failed_at,
                    challenged_at,
                },
            );
        }
    }

    /// Records that `host` has refused a client's request for a token or a manifest. If `host` has
    /// an open challenge, the sign-in counts as failed at once.
    pub fn record_refusal(&self, host: &str) {
        if let Some(challenge) = lock(&self.0).get_mut(host) {
            challenge.counts_as_failed_at = Instant::now();
        }
    }

    /// Forgets the open challenge of `host`, so that it does not count as a failed sign-in.
    pub fn forget_challenge(&self, host: &str) {
        lock(&self.0).remove(host);
    }

    /// Returns the registries at which a sign-in counts as failed, and whose latest challenge is
    /// younger than `window`. Older challenges are forgotten.
    #[must_use]
    pub fn hosts_with_failed_sign_in(&self, window: Duration) -> Vec<String> {
        let mut hosts = lock(&self.0);
        hosts.retain(|_, challenge| challenge.challenged_at.elapsed() < window);
        let failed = hosts
            .iter()
            .filter(|(_, challenge)| challenge.counts_as_failed_at <= Instant::now());
        failed.map(|(host, _)| host.clone()).collect()
    }
}
