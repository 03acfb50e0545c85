//! Hosts that have lately not answered when they were dialled. They are dialled each time all the same, but not waited for as long: what
//! is in the cache is given out once it is known that a registry is down.

use std::num::NonZeroUsize;
use std::sync::Mutex;
use std::time::Duration;

use darter_common::lock::lock;
use darter_swarm::times;
use lru::LruCache;
use tokio::time::Instant;

use super::ATTEMPT_TIMEOUT;

/// How long an address of such a host may take to accept. One lost SYN, which is repeated after 1 s, fits in.
const SHORT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Hosts that are remembered. Of more, the one that was dialled longest ago is waited for as before.
const HOSTS_MAX: NonZeroUsize = NonZeroUsize::new(256).unwrap();

/// Since when which host and port is silent.
#[derive(Debug)]
pub(super) struct Silent(Mutex<LruCache<(String, u16), Instant>>);

impl Silent {
    pub(super) fn new() -> Self {
        Self(Mutex::new(LruCache::new(HOSTS_MAX)))
    }

    /// How long each address of a host may take to accept.
    pub(super) fn patience(&self, host: &str, port: u16) -> Duration {
        let silent = lock(&self.0)
            .get(&(host.to_owned(), port))
            .is_some_and(|at| at.elapsed() < times::MEMORY);
        if silent {
            SHORT_TIMEOUT
        } else {
            ATTEMPT_TIMEOUT
        }
    }

    /// Notes how a dial has ended.
    pub(super) fn note(&self, host: &str, port: u16, silent: bool) {
        let place = (host.to_owned(), port);
        if silent {
            lock(&self.0).put(place, Instant::now());
        } else {
            lock(&self.0).pop(&place);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_host_that_was_silent_is_waited_for_less_until_it_answers_or_a_while_is_over() {
        let silent = Silent::new();
        let patience = || silent.patience("registry.example.org", 443);
        assert_eq!(patience(), ATTEMPT_TIMEOUT);
        silent.note("registry.example.org", 443, true);
        assert_eq!(
            (patience(), silent.patience("registry.example.org", 80)),
            (SHORT_TIMEOUT, ATTEMPT_TIMEOUT)
        );
        silent.note("registry.example.org", 443, false);
        assert_eq!(patience(), ATTEMPT_TIMEOUT);
        silent.note("registry.example.org", 443, true);
        tokio::time::advance(times::MEMORY).await;
        assert_eq!(patience(), ATTEMPT_TIMEOUT);
    }
}
