//! All of the kubelet's image credential providers, as one source of passwords. A provider's
//! *response* is the output of one run of its program: passwords, and how long to cache them.

use std::path::Path;

use futures_util::future::join_all;
use http::HeaderValue;
use tracing::warn;

use crate::config;
use crate::keyring::Keyring;
use crate::provider::Provider;

/// The providers in the kubelet's configuration.
///
/// A repository is spelled as in image names, such as `registry.example.org/team/app`.
#[derive(Debug)]
pub struct CredentialProviders {
    providers: Vec<Provider>,
    /// Why the kubelet's configuration is unusable, if it is.
    config_problem: Option<String>,
}

/// The result of asking the providers for a new password, after a registry has refused one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The refused password may have expired. The value is the new password, as an `Authorization`.
    Renewed(HeaderValue),
    /// A provider has issued the refused password within `RECENT_AGE_MAX`, or returns it again. So
    /// the password has not expired, and the registry has refused the cloud role behind it.
    NotExpired,
    /// The provider fails or returns no password, so it is unknown whether the refused one has
    /// expired.
    Unavailable,
}

impl CredentialProviders {
    /// Reads the configuration at `config_path`, a file or a directory. `bin_dir` has the
    /// providers' programs. If the configuration is unusable, the result has no providers and a
    /// [`Self::problem`]. Blocking.
    #[must_use]
    pub fn load(config_path: &Path, bin_dir: &Path) -> Self {
        match config::read(config_path, bin_dir) {
            Ok(provider_configs) => Self {
                providers: provider_configs.into_iter().map(Provider::new).collect(),
                config_problem: None,
            },
            Err(error) => {
                let problem = format!(
                    "the agent has no node identity, because {error}. Set \
                     credential_provider.config (credentialProvider in the chart) to the kubelet's \
                     --image-credential-provider-config, and restart the agent"
                );
                warn!("{problem}");
                Self {
                    providers: Vec::new(),
                    config_problem: Some(problem),
                }
            }
        }
    }

    /// Returns whether the `matchImages` of any provider cover `repository`.
    #[must_use]
    pub fn matches(&self, repository: &str) -> bool {
        self.matching(repository).next().is_some()
    }

    /// Returns whether the `matchImages` of a single provider cover both repositories.
    #[must_use]
    pub fn one_matches_both(&self, one: &str, other: &str) -> bool {
        self.matching(one).any(|provider| provider.matches(other))
    }

    /// Returns the password for `repository`, as a Basic `Authorization` that is marked as
    /// sensitive. It is cached in memory for the duration that the provider has specified. Returns
    /// `None` if all matching providers fail or have no password. A provider may run for up to a
    /// minute.
    pub async fn password(&self, repository: &str) -> Option<HeaderValue> {
        let refused = None;
        self.first_password(repository, refused).await
    }

    /// Finds out whether `refused`, a password that the registry has just refused, may have
    /// expired. If so, returns the password that replaces it.
    pub async fn renew(&self, repository: &str, refused: &HeaderValue) -> Renewal {
        let mut providers = self.matching(repository);
        let renewal = if providers.any(|provider| provider.has_just_issued(refused)) {
            Renewal::NotExpired
        } else {
            match self.first_password(repository, Some(refused)).await {
                Some(password) if password == refused => Renewal::NotExpired,
                Some(password) => Renewal::Renewed(password),
                None => Renewal::Unavailable,
            }
        };
        // A registry that goes on refusing must not make a provider run for every request. So after
        // `note_refusal`, the provider's newest response is reused until its age is
        // `RECENT_AGE_MAX`, even if the provider has specified a shorter cache duration.
        for provider in self.matching(repository) {
            provider.note_refusal(repository);
        }
        renewal
    }

    /// Returns why the configuration is unusable or a provider fails, and the remedy. A provider's
    /// next success clears its problem.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let first_provider_problem = || self.providers.iter().find_map(Provider::problem);
        self.config_problem.clone().or_else(first_provider_problem)
    }

    fn matching(&self, repository: &str) -> impl Iterator<Item = &Provider> {
        let providers = self.providers.iter();
        providers.filter(move |provider| provider.matches(repository))
    }

    /// Returns the password that the kubelet would try first. A provider whose cached response has
    /// the password `refused` is run again, unless that response is younger than `RECENT_AGE_MAX`.
    async fn first_password(
        &self,
        repository: &str,
        refused: Option<&HeaderValue>,
    ) -> Option<HeaderValue> {
        let mut requests = Vec::new();
        for provider in self.matching(repository) {
            requests.push(provider.cached_or_new_response(repository, refused));
        }
        let mut keyring = Keyring::default();
        for response in join_all(requests).await.into_iter().flatten() {
            keyring.extend(&response.keyring);
        }
        keyring.lookup(repository).next().cloned()
    }
}
