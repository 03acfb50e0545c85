//! All of the kubelet's image credential providers, as one source of passwords.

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
    /// Why the configuration is unusable.
    config_problem: Option<String>,
}

/// What a registry's refusal of a provider's password means.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The password may have expired, and the provider has this one now.
    Renewed(HeaderValue),
    /// The password is only seconds old, or the provider returns it again. So the password has not
    /// expired, and the registry has refused the cloud role behind it.
    NotExpired,
    /// The provider fails or returns no password, so nothing is known.
    Unavailable,
}

impl CredentialProviders {
    /// Reads the configuration at `config`, a file or a directory. If that fails, the result has no
    /// providers and a [`Self::problem`]. Blocking.
    #[must_use]
    pub fn load(config: &Path, bin_dir: &Path) -> Self {
        match config::read(config, bin_dir) {
            Ok(plugins) => Self {
                providers: plugins.into_iter().map(Provider::new).collect(),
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

    /// Returns a sensitive Basic `Authorization`, which is cached as the provider says. Returns
    /// `None` if no provider has one, or if the provider fails. A provider may take a minute.
    pub async fn password(&self, repository: &str) -> Option<HeaderValue> {
        self.first_password(repository, None).await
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
        // Each provider then reuses its response briefly, even beyond its cache duration. Otherwise
        // a registry that goes on refusing could make it run for every request.
        for provider in self.matching(repository) {
            provider.note_refusal(repository);
        }
        renewal
    }

    /// Returns why the configuration is unusable or a provider fails, and the remedy. A provider's
    /// next success clears its problem.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let of_provider = || self.providers.iter().find_map(Provider::problem);
        self.config_problem.clone().or_else(of_provider)
    }

    fn matching(&self, repository: &str) -> impl Iterator<Item = &Provider> {
        let providers = self.providers.iter();
        providers.filter(move |provider| provider.matches(repository))
    }

    /// Returns the password that the kubelet would try first. A provider whose cached response has
    /// the password `refused` is run again, unless that response is recent.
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
