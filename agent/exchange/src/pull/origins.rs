//! The URLs and headers that a pull fetches with. They come from its clients.

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use darter_upstream::{BlobOrigin, Credential};
use http::header::ACCEPT;

use super::admitted::{self, AdmittedClients};
use super::{BlobRequest, ClientIdentity};

/// Clients whose URL and headers are kept. The latest are the most likely to be valid.
const ORIGINS_MAX: usize = 8;

/// Rejected credentials to remember. Beyond this, one may be tried again.
const REFUSED_MAX: usize = 64;

/// If credentials expire within this time, the next request may be the last and should fetch as
/// much as possible. A typical run takes less.
const EXPIRY_MARGIN: Duration = Duration::from_secs(20);

/// A client of a pull.
#[derive(Clone, Debug)]
pub(crate) struct PullClient {
    /// The client's URL and headers.
    pub(super) origin: BlobOrigin,
    client: Option<ClientIdentity>,
}

impl PullClient {
    pub(super) fn from_request(request: &BlobRequest) -> Self {
        Self {
            origin: request.origin.clone(),
            client: request.client.clone(),
        }
    }

    /// Returns the readable name of the requested repository or file.
    pub(super) fn repository(&self) -> String {
        let path = self.origin.url.path();
        if self.origin.version.is_some() || !path.contains("/v2/") {
            return file(&self.origin);
        }
        let by_path = || {
            path.strip_prefix("/v2/")
                .unwrap_or(path)
                .rsplitn(3, '/')
                .last()
                .unwrap_or_default()
                .to_owned()
        };
        self.client
            .as_ref()
            .map_or_else(by_path, |client| client.repository.clone())
    }

    /// Returns the repository name without and with its registry.
    pub(super) fn names(&self) -> [String; 2] {
        let repository = self.repository();
        let qualified = match self.origin.url.authority() {
            Some(registry) if self.origin.version.is_none() => format!("{registry}/{repository}"),
            _ => repository.clone(),
        };
        [repository, qualified]
    }
}

/// Returns the readable name of a file. The query is omitted because it may contain a secret.
pub(super) fn file(origin: &BlobOrigin) -> String {
    format!(
        "{}{}",
        origin.url.host().unwrap_or_default(),
        origin.url.path()
    )
}

/// The clients of a pull, ordered by usefulness, best last.
#[derive(Default)]
pub(super) struct PullClients {
    valid: Vec<PullClient>,
    /// Clients that the registry now rejects. Their credentials may be renewed.
    stale: Vec<PullClient>,
    refused: BTreeSet<Credential>,
    /// Whether the home has reported a pause for a different registry.
    pub(super) has_foreign_pause: bool,
}

impl PullClients {
    /// Adds a client.
    pub(super) fn offer(&mut self, pull_client: PullClient) {
        self.valid
            .retain(|known| !same_request(&known.origin, &pull_client.origin));
        self.valid.push(pull_client);
        if self.valid.len() > ORIGINS_MAX {
            self.valid.remove(0);
        }
    }

    /// Returns whether the pull has had no client.
    pub(super) fn is_empty(&self) -> bool {
        self.valid.is_empty() && self.stale.is_empty()
    }

    /// Returns the origin for the next request.
    pub(super) fn best(&self) -> Option<&BlobOrigin> {
        self.valid.last().map(|pull_client| &pull_client.origin)
    }

    /// Records that the registry rejected this client. Returns whether another client's credentials
    /// are left to try.
    pub(super) fn refused(&mut self, origin: &BlobOrigin) -> bool {
        if self.refused.len() >= REFUSED_MAX {
            self.refused.clear();
        }
        self.refused.insert(Credential::of(&origin.headers));
        let stale = self
            .valid
            .extract_if(.., |known| same_request(&known.origin, origin));
        self.stale.extend(stale);
        if self.stale.len() > ORIGINS_MAX {
            self.stale.remove(0);
        }
        !self.valid.is_empty()
    }

    /// Renews rejected clients with headers that the registry has since accepted for the same
    /// repository. Returns whether there were any.
    pub(super) fn renew(&mut self, admitted: &AdmittedClients, now: Instant) -> bool {
        let fresh = |pull_client: &PullClient| {
            let latest = admitted.latest(pull_client.client.as_ref()?, now)?;
            let mut headers = latest.headers.clone();
            // The newer `Accept` header may have been meant for a manifest.
            headers.remove(ACCEPT);
            headers.extend(
                pull_client
                    .origin
                    .headers
                    .get(ACCEPT)
                    .map(|accept| (ACCEPT, accept.clone())),
            );
            let origin = BlobOrigin {
                headers,
                ..pull_client.origin.clone()
            };
            (!self.refused.contains(&latest.credential)).then_some(PullClient {
                origin,
                client: Some(latest),
            })
        };
        let renewed: Vec<PullClient> = self.stale.iter().filter_map(fresh).collect();
        let any = !renewed.is_empty();
        if any {
            self.stale.clear();
        }
        renewed
            .into_iter()
            .for_each(|pull_client| self.offer(pull_client));
        any
    }

    /// Returns whether the next request may be the last, because credentials have expired before or
    /// will expire soon.
    pub(super) fn credentials_expire_soon(&self, now: SystemTime) -> bool {
        let remaining = self
            .best()
            .and_then(|origin| admitted::expires_in(&origin.headers, now));
        !self.refused.is_empty() || remaining.is_some_and(|remaining| remaining < EXPIRY_MARGIN)
    }
}

/// Returns whether two clients used the same URL and headers.
fn same_request(one: &BlobOrigin, other: &BlobOrigin) -> bool {
    one.url == other.url && one.headers == other.headers
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use http::header::AUTHORIZATION;
    use http::{HeaderMap, HeaderValue};

    use super::*;
    use darter_upstream::FileVersion;

    fn origin(host: &str) -> BlobOrigin {
        let url = format!("https://{host}/v2/a/blobs/b").parse().unwrap();
        BlobOrigin {
            url,
            headers: HeaderMap::new(),
            version: None,
            part: None,
        }
    }

    fn pull_client(host: &str) -> PullClient {
        PullClient {
            origin: origin(host),
            client: None,
        }
    }

    #[test]
    fn prefers_latest_client_and_skips_refused_ones() {
        let mut origins = PullClients::default();
        let best = |origins: &PullClients| {
            origins
                .best()
                .map(|origin| origin.url.host().unwrap().to_owned())
        };
        for n in 0..2 * ORIGINS_MAX {
            origins.offer(pull_client(&format!("r{n}")));
            assert_eq!(best(&origins), Some(format!("r{n}")));
        }
        assert_eq!(origins.valid.len(), ORIGINS_MAX);
        assert!(origins.refused(&origin(&best(&origins).unwrap())));
        assert_eq!(best(&origins), Some(format!("r{}", 2 * ORIGINS_MAX - 2)));
        assert!(!PullClients::default().refused(&origin("x")));
    }

    #[test]
    fn refused_client_is_renewed_with_newer_headers() {
        let (admitted, now) = (AdmittedClients::default(), Instant::now());
        let headers = |token: &str, accept: &str| -> HeaderMap {
            [
                (AUTHORIZATION, token.parse().unwrap()),
                (ACCEPT, accept.parse().unwrap()),
            ]
            .into_iter()
            .collect()
        };
        let client = |token: &str, accept: &str| {
            ClientIdentity::new("https://r", "a", &headers(token, accept))
        };
        let old = BlobOrigin {
            headers: headers("Bearer old", "*/*"),
            ..origin("r")
        };
        let mut origins = PullClients::default();
        origins.offer(PullClient {
            origin: old.clone(),
            client: Some(client("Bearer old", "*/*")),
        });
        admitted.record(&client("Bearer old", "*/*"), now);
        assert!(!origins.refused(&old));
        assert!(
            !origins.renew(&admitted, now),
            "what was refused is not tried again"
        );
        admitted.record(&client("Bearer new", "application/json"), now);
        assert!(origins.renew(&admitted, now));
        let best = origins.best().unwrap();
        assert_eq!(
            (&best.url, &best.headers),
            (&old.url, &headers("Bearer new", "*/*"))
        );
        assert!(
            origins.credentials_expire_soon(SystemTime::now()),
            "the next ones will end as well"
        );
    }

    #[test]
    fn repository_name_falls_back_to_the_path() {
        let mut pull_client = pull_client("r");
        for path in [
            "/v2/library/app/manifests/sha256:1",
            "/v2/library/app/blobs/sha256:1",
        ] {
            pull_client.origin.url = format!("https://r{path}").parse().unwrap();
            assert_eq!(pull_client.repository(), "library/app");
        }
        pull_client.origin.url = "https://models.example/v2/a%20b/weights?signature=s3cret"
            .parse()
            .unwrap();
        pull_client.origin.version = Some(FileVersion::Tag(HeaderValue::from_static("\"1\"")));
        assert_eq!(pull_client.repository(), "models.example/v2/a%20b/weights");
    }
}
