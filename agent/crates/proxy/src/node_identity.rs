//! The *node identity*: the cloud role behind the passwords that the kubelet's image credential
//! providers issue.
//!
//! The agent signs in with it only for its own requests. A client on the node gets the identity's
//! grants only while the registry is down (see `registry::identity_grants`).

use std::sync::Arc;
use std::time::Duration;

use darter_kubelet::{CredentialProviders, Renewal};
use darter_upstream::{Delegation, Owner, UpstreamRequest, retain_only_credentials};
use http::header::AUTHORIZATION;
use tokio::time::timeout;

/// How long a request waits for a password. The provider keeps running afterwards, and a later
/// request gets its result. The wait is limited because the provider may hang in the same outage as
/// the registry, and a response from the cluster's facts needs no password.
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a request waits for a password if the providers' configuration is unusable, or if at
/// least one provider failed the last time that it ran. That provider need not match the request's
/// repository.
const FAILING_PROVIDER_TIMEOUT: Duration = Duration::from_secs(2);

/// The node identity for one repository that a provider matches.
#[derive(Clone)]
pub(crate) struct NodeIdentity {
    providers: Arc<CredentialProviders>,
    /// The registry and the repository, such as `docker.io/library/alpine`.
    repository: String,
}

/// Why a registry has refused a request that signed in with the node identity.
pub(crate) enum RefusalCause {
    /// The identity's password may have expired. The value is a copy of the refused request with a
    /// new password, for a retry.
    OldPassword(Box<UpstreamRequest>),
    /// The registry has refused the identity itself.
    IdentityRefused,
    /// The provider has failed, so the agent cannot tell.
    Unknown,
}

impl NodeIdentity {
    /// Returns the identity, if a provider matches the repository.
    pub(crate) fn for_repository(
        providers: &Arc<CredentialProviders>,
        repository: &str,
    ) -> Option<Self> {
        providers.matches(repository).then(|| Self {
            providers: providers.clone(),
            repository: repository.to_owned(),
        })
    }

    /// Returns whether one of this identity's providers also matches another repository.
    pub(crate) fn shares_provider_with(&self, repository: &str) -> bool {
        self.providers
            .one_matches_both(&self.repository, repository)
    }

    /// Gives `request` the identity's password, with which the agent then signs in. Returns
    /// `false`, and leaves the request as it is, if the request has credentials of its own or the
    /// provider yields no password in time.
    pub(crate) async fn try_attach_to(&self, request: &mut UpstreamRequest) -> bool {
        let mut credential_headers = request.headers.clone();
        retain_only_credentials(&mut credential_headers);
        let delegation = request.auth.delegation();
        let has_password = delegation.is_some_and(|delegation| delegation.password.is_some());
        if has_password || !credential_headers.is_empty() {
            return false;
        }
        let wait_max = match self.providers.problem() {
            Some(_) => FAILING_PROVIDER_TIMEOUT,
            None => PROVIDER_TIMEOUT,
        };
        let password = timeout(wait_max, self.providers.password(&self.repository));
        let Ok(Some(password)) = password.await else {
            return false;
        };
        request.delegate(Delegation::new(Owner::CredentialProvider, Some(password)));
        true
    }

    /// Finds out why the registry has refused a request that [`Self::try_attach_to`] has prepared.
    /// A registry's refusal looks the same for an expired password as for a role without
    /// permission.
    pub(crate) async fn renew_or_explain_refusal(&self, refused: &UpstreamRequest) -> RefusalCause {
        // The refused password is in the request's delegation, and not among its headers. This call
        // returns a copy of the request that has the password in `Authorization`.
        let with_password_header = refused.as_sent_by_delegation_owner();
        let Some(refused_password) =
            with_password_header.and_then(|mut request| request.headers.remove(AUTHORIZATION))
        else {
            return RefusalCause::Unknown;
        };
        match self
            .providers
            .renew(&self.repository, &refused_password)
            .await
        {
            Renewal::Renewed(password) => {
                let mut request = refused.clone();
                request.delegate(Delegation::new(Owner::CredentialProvider, Some(password)));
                RefusalCause::OldPassword(Box::new(request))
            }
            // The refused password is at most five seconds old, or the provider has returned it
            // again.
            Renewal::NotExpired => RefusalCause::IdentityRefused,
            Renewal::Unavailable => RefusalCause::Unknown,
        }
    }
}

/// Returns whether a request signs in with the node identity.
pub(crate) fn is_used_by(request: &UpstreamRequest) -> bool {
    let delegation = request.auth.delegation();
    delegation.is_some_and(|delegation| delegation.owner == Owner::CredentialProvider)
}
