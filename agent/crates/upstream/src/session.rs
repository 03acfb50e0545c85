//! A sign-in session: the state of the agent's sign-in at one repository, for one set of
//! credentials.
//!
//! A token stays valid after its password has been revoked. A container runtime uses a token only
//! for the pull that it was fetched for, so a revoked password fails at the next pull. A sign-in
//! session likewise forgets its token between pulls. In this module, *pull* is short for an image
//! pull: a client's series of requests for one image.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::lock::lock;
use tokio::time::Instant;

use crate::auth::Secret;

/// A pull is over once it has had no open request for this long. The proxy caches a grant for the
/// same time (`GRANT_TTL`), so by then it has to ask the registry again anyway.
const PULL_IDLE_MAX: Duration = Duration::from_secs(60);

/// An `Authorization` that a registry has accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AcceptedAuthorization {
    /// The password itself, after a Basic challenge.
    Password(Secret),
    /// A token from the registry's token service.
    Token {
        token: Secret,
        /// When the agent asked for the token. The token shows that the credentials were valid at
        /// that time.
        requested_at: Instant,
    },
}

/// When the last request of a pull ended, or `None` if none has ended yet. The guard of each open
/// request has a clone of this `Arc`, so the reference count shows whether any request is open.
type LastRequestEnd = Arc<Mutex<Option<Instant>>>;

#[derive(Default)]
pub(crate) struct SignInSession {
    pub(crate) accepted: Option<AcceptedAuthorization>,
    last_request_end: LastRequestEnd,
}

/// Marks one request of a pull as open. While a guard exists, the pull counts as running, and its
/// sign-in session does not forget the token.
pub struct KeepTokenGuard(LastRequestEnd);

impl AcceptedAuthorization {
    pub(crate) fn secret(&self) -> &Secret {
        match self {
            Self::Password(secret) | Self::Token { token: secret, .. } => secret,
        }
    }
}

impl SignInSession {
    /// Adds a request to the running pull. If no pull is running, a new pull begins without a
    /// token.
    pub(crate) fn join_image_pull(&mut self, now: Instant) -> KeepTokenGuard {
        let has_open_request = Arc::strong_count(&self.last_request_end) > 1;
        let last_request_end = *lock(&self.last_request_end);
        let has_recent_request = last_request_end.is_some_and(|end| now < end + PULL_IDLE_MAX);
        let has_token = matches!(self.accepted, Some(AcceptedAuthorization::Token { .. }));
        if has_token && !has_open_request && !has_recent_request {
            self.accepted = None;
        }
        KeepTokenGuard(self.last_request_end.clone())
    }
}

impl Drop for KeepTokenGuard {
    fn drop(&mut self) {
        *lock(&self.0) = Some(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_token_is_forgotten_after_its_pull_but_a_password_is_not() {
        let now = Instant::now();
        let secret = Secret::new(HeaderValue::from_static("s"));
        let password = AcceptedAuthorization::Password(secret.clone());
        let token = AcceptedAuthorization::Token {
            token: secret,
            requested_at: now,
        };
        for (accepted, is_request_open, idle, is_remembered) in [
            (&token, false, PULL_IDLE_MAX / 2, true),
            (&token, false, PULL_IDLE_MAX, false),
            (&token, true, PULL_IDLE_MAX, true),
            (&password, false, PULL_IDLE_MAX, true),
        ] {
            let mut session = SignInSession::default();
            // The first request always joins. Unless its guard is kept, that request ends at once.
            let _open_request_guard = is_request_open.then_some(session.join_image_pull(now));
            session.accepted = Some(accepted.clone());
            session.join_image_pull(now + idle);
            assert_eq!(
                session.accepted.is_some(),
                is_remembered,
                "{accepted:?} {idle:?}"
            );
        }
    }
}
