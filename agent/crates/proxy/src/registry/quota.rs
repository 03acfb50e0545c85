//! Recognises Docker Hub, which *meters* the GETs of manifests: it counts each against a quota.
//! Only there does the agent replace a client's GET of a manifest with a HEAD that checks the
//! client's access, and then serve the manifest from the cache or the peers. Any other registry
//! gets the GET, even if it reports a quota: its vulnerability scanner may refuse a GET but allow a
//! HEAD, and it may record only a GET as a pull.
//!
//! Docker Hub counts no HEAD, and reports its quota in the responses to both methods:
//! <https://docs.docker.com/docker-hub/usage/pulls/>
//!
//! Metering is a property of the server that the agent contacts, and not of the registry in the
//! image's name. A pull-through cache in front of Docker Hub therefore counts as metered only in
//! the repositories for which it passes Docker Hub's own header on.

use std::num::NonZeroUsize;
use std::time::Duration;

use darter_common::expiring::Expiring;
use darter_common::host::DOCKER_HUB_HOSTS;
use http::{HeaderName, Method, Response, StatusCode};

use crate::authorize::Repository;

/// How many metered repositories are remembered, and for how long. A forgotten repository is
/// recognised again by its next response. `REPOSITORIES_MAX` also limits the entries of
/// `Quotas::exhausted`.
const REPOSITORIES_MAX: NonZeroUsize = NonZeroUsize::new(4096).unwrap();
const REPOSITORY_TTL: Duration = Duration::from_secs(3600);

/// How long after a 429 the next GET of a manifest is expected to get a 429 too. This covers a
/// runtime's retries of one pull.
const EXHAUSTED_TTL: Duration = Duration::from_secs(10);

/// The header that names the account or address whose quota Docker Hub has charged.
const QUOTA_OWNER_HEADER: HeaderName = HeaderName::from_static("docker-ratelimit-source");

/// What repositories have reported about their quotas.
pub(crate) struct Quotas {
    metered: Expiring<Repository>,
    /// The repositories that have responded with a 429 to this agent's last GET of a manifest, for
    /// whichever client. An entry never makes the agent refuse a client. If no node has the
    /// manifest, the agent just forwards the client's GET at once. It starts no pull first, because
    /// the pull's own GET would get a 429.
    exhausted: Expiring<Repository>,
}

impl Quotas {
    pub(super) fn new() -> Self {
        Self {
            metered: Expiring::new(REPOSITORIES_MAX, REPOSITORY_TTL),
            exhausted: Expiring::new(REPOSITORIES_MAX, EXHAUSTED_TTL),
        }
    }

    /// Returns whether the GET of a manifest in this repository counts against a quota.
    pub(super) fn is_metered(&self, repository: &Repository) -> bool {
        DOCKER_HUB_HOSTS.contains(&repository.registry.host()) || self.metered.contains(repository)
    }

    /// Returns whether the next GET of a manifest in this repository will probably get a 429.
    pub(super) fn is_exhausted(&self, repository: &Repository) -> bool {
        self.exhausted.contains(repository)
    }

    /// Records the response to a request for a manifest. Its headers may report a quota whatever
    /// its status, even with a 429.
    pub(super) fn record<B>(
        &self,
        repository: &Repository,
        method: &Method,
        response: &Response<B>,
    ) {
        if method == Method::GET && response.status() == StatusCode::TOO_MANY_REQUESTS {
            self.exhausted.insert(repository.clone(), ());
        } else if method == Method::GET {
            self.exhausted.remove(repository);
        }
        if response.headers().contains_key(QUOTA_OWNER_HEADER) {
            self.metered.insert(repository.clone(), ());
        } else if method == Method::GET && response.status().is_success() {
            self.metered.remove(repository);
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_config::WhenRegistryDown;

    use super::*;

    fn repository(host: &str, name: &str) -> Repository {
        Repository {
            registry: format!("https://{host}").parse().unwrap(),
            name: name.to_owned(),
            when_registry_down: WhenRegistryDown::Seen,
        }
    }

    #[test]
    fn only_docker_hub_s_header_makes_a_repository_metered() {
        for (status, name, value, expected) in [
            (200, "docker-ratelimit-source", "192.0.2.1", true),
            (429, "docker-ratelimit-source", "192.0.2.1", true),
            (200, "ratelimit-limit", "100;w=21600", false),
            (429, "retry-after", "3600", false),
        ] {
            let quotas = Quotas::new();
            let [requested, other] =
                ["hub/app", "app"].map(|name| repository("cache.example", name));
            let response = Response::builder().status(status).header(name, value);
            quotas.record(&requested, &Method::GET, &response.body(()).unwrap());
            // A HEAD without quota headers changes nothing. Only a successful GET ends the
            // metering.
            quotas.record(&requested, &Method::HEAD, &Response::new(()));
            assert_eq!(quotas.is_metered(&requested), expected, "{name}: {value}");
            assert!(!quotas.is_metered(&other));
            quotas.record(&requested, &Method::GET, &Response::new(()));
            assert!(
                !quotas.is_metered(&requested),
                "the last GET reported no quota"
            );
        }
    }

    #[test]
    fn docker_hub_is_metered_before_it_has_responded() {
        for host in DOCKER_HUB_HOSTS {
            assert!(Quotas::new().is_metered(&repository(host, "library/alpine")));
        }
    }
}
