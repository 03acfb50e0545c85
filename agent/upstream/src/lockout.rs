//! Keeps the agent from locking an account with a login that the operator has stored. A password
//! that the registry refuses rests for a while, and a new one is tried by one request at a time.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use darter_common::expiring::Expiring;
use darter_common::server::Server;
use darter_common::table::Table;
use darter_swarm::times;
use http::HeaderValue;
use tokio::sync::MutexGuard;
use tokio::time::timeout;

/// The passwords that are remembered. Any other is tried again.
const PASSWORDS_MAX: usize = 256;

/// The same for the repositories of each.
const REPOSITORIES_MAX: NonZeroUsize = NonZeroUsize::new(256).unwrap();

/// The name of the API root among the repositories. A password that it refuses is wrong for all.
pub(super) const ROOT: &str = "";

/// The stored passwords that have been tried, by registry.
#[derive(Default)]
pub(super) struct Lockouts(Table<(Server, HeaderValue), Arc<Attempts>, PASSWORDS_MAX>);

/// A registry's answers to one password.
pub(super) struct Attempts {
    is_proven: AtomicBool,
    refused: Expiring<String>,
    trial: tokio::sync::Mutex<()>,
}

impl Lockouts {
    /// Returns the record of a password, which rests for `rest` after a refusal.
    pub(super) fn of(
        &self,
        server: &Server,
        password: &HeaderValue,
        rest: Duration,
    ) -> Arc<Attempts> {
        let new = || {
            Arc::new(Attempts {
                is_proven: AtomicBool::new(false),
                refused: Expiring::new(REPOSITORIES_MAX, rest),
                trial: tokio::sync::Mutex::default(),
            })
        };
        let key = (server.clone(), password.clone());
        self.0.get_or_insert(key, new)
    }

    /// Returns whether an `Authorization` is a password that must not be sent now.
    pub(super) fn rests(&self, server: &Server, authorization: &HeaderValue) -> bool {
        let key = (server.clone(), authorization.clone());
        self.0.get(&key).is_some_and(|it| it.is_refused(ROOT))
    }
}

impl Attempts {
    /// Waits for the trial of a password that has not been accepted yet. Registries delay a refusal
    /// by a second or two, and a repository that hangs must not hold up the others for long.
    pub(super) async fn turn(&self) -> Option<MutexGuard<'_, ()>> {
        if self.is_proven() {
            return None;
        }
        let turn = timeout(times::TIMEOUT, self.trial.lock()).await.ok();
        turn.filter(|_| !self.is_proven())
    }

    pub(super) fn is_proven(&self) -> bool {
        self.is_proven.load(Ordering::Relaxed)
    }

    pub(super) fn is_refused(&self, repository: &str) -> bool {
        [ROOT, repository]
            .iter()
            .any(|it| self.refused.get(*it).is_some())
    }

    pub(super) fn record_success(&self) {
        self.is_proven.store(true, Ordering::Relaxed);
    }

    pub(super) fn record_refusal(&self, repository: &str) {
        self.refused.insert(repository.to_owned(), ());
        self.is_proven
            .fetch_and(repository != ROOT, Ordering::Relaxed);
    }
}
