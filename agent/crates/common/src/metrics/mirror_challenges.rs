//! Detects clients that cannot sign in to a registry while they use the agent as its mirror.
//!
//! A runtime can use the agent as the mirror of a registry, but some runtimes send a registry's
//! credentials to none of its mirrors. When the agent relays the registry's challenge (a 401 with
//! `WWW-Authenticate`), such a client gives up on the agent and pulls from the registry itself.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;

use crate::lock::lock;

/// The most registries to record. Further ones are ignored.
const HOSTS_MAX: usize = 128;

/// The time in which a client is expected to answer a challenge. After it, the client counts as
/// rejected, because the agent may never see the refusal of its token request.
const SIGN_IN_TIMEOUT: Duration = Duration::from_secs(10);

/// The registries whose challenge no client of their mirror has answered successfully.
#[derive(Debug, Default)]
pub struct MirrorChallenges(Mutex<BTreeMap<String, OpenChallenge>>);

#[derive(Debug)]
struct OpenChallenge {
    /// The time from which the client counts as rejected.
    rejected_from: Instant,
    /// The time of the latest challenge.
    challenged_at: Instant,
}

impl MirrorChallenges {
    /// Records that `host` has asked a client of its mirror to sign in.
    pub fn record_challenge(&self, host: &str) {
        let mut hosts = lock(&self.0);
        if hosts.len() < HOSTS_MAX || hosts.contains_key(host) {
            let challenged_at = Instant::now();
            // A repeated challenge does not postpone the deadline.
            let rejected_from = match hosts.get(host) {
                Some(open) => open.rejected_from,
                None => challenged_at + SIGN_IN_TIMEOUT,
            };
            hosts.insert(
                host.to_owned(),
                OpenChallenge {
                    rejected_from,
                    challenged_at,
                },
            );
        }
    }

    /// Records that `host` has refused a client's answer to its open challenge.
    pub fn record_refusal(&self, host: &str) {
        if let Some(challenge) = lock(&self.0).get_mut(host) {
            challenge.rejected_from = Instant::now();
        }
    }

    /// Forgets the open challenge of `host`, so that its client does not count as rejected.
    pub fn forget_challenge(&self, host: &str) {
        lock(&self.0).remove(host);
    }

    /// Returns the registries that have rejected a client, and whose latest challenge is within
    /// `window`. Older challenges are forgotten.
    #[must_use]
    pub fn rejecting_hosts(&self, window: Duration) -> Vec<String> {
        let mut hosts = lock(&self.0);
        hosts.retain(|_, challenge| challenge.challenged_at.elapsed() < window);
        let overdue = hosts
            .iter()
            .filter(|(_, challenge)| challenge.rejected_from <= Instant::now());
        overdue.map(|(host, _)| host.clone()).collect()
    }
}
