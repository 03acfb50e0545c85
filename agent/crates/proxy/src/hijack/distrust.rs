//! Warns about clients that do not trust the certificate with which the agent intercepts their TLS.
//! This is the most common mistake in setting interception up, and operators look for it in the
//! agent's log.

use std::num::NonZeroUsize;
use std::time::Duration;

use darter_common::expiring::Expiring;
use darter_common::server::Server;

/// Minimum interval between warnings for one intercepted host, because docker retries repeatedly.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The number of hosts whose last warning is remembered. Beyond it, the host whose certificate was
/// least recently rejected is forgotten, and may then get another warning early.
const HOSTS_MAX: NonZeroUsize = NonZeroUsize::new(100).unwrap();

/// The hosts that have had a warning within the last `LOG_INTERVAL`.
pub(super) struct DistrustWarnings {
    hosts: Expiring<Server>,
}

impl DistrustWarnings {
    pub(super) fn new() -> Self {
        Self {
            hosts: Expiring::new(HOSTS_MAX, LOG_INTERVAL),
        }
    }

    /// Logs a warning with the remedy, unless this host has had one within the last `LOG_INTERVAL`.
    /// Returns whether it logged.
    pub(super) fn warn_unless_recent(&self, host: &Server) -> bool {
        if !self.hosts.insert_if_absent(host.clone()) {
            return false;
        }
        let registry = host.authority();
        tracing::warn!(
            %registry,
            "a client does not trust this agent's certificate: for docker or CRI-O, run `darter \
             node configure`. Give any other client the CA of hijack.cert, beside those that it has"
        );
        true
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn warns_once_a_minute_per_host() {
        let warnings = DistrustWarnings::new();
        let [first, second] =
            ["a.example:443", "b.example:5000"].map(|host| Server::https(host).unwrap());
        assert!(warnings.warn_unless_recent(&first));
        tokio::time::advance(LOG_INTERVAL / 2).await;
        assert!(!warnings.warn_unless_recent(&first));
        assert!(warnings.warn_unless_recent(&second));
        tokio::time::advance(LOG_INTERVAL / 2).await;
        assert!(warnings.warn_unless_recent(&first));
    }
}
