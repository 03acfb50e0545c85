//! The agent's own login at a registry named by `via` (`credentials_file`).
//!
//! The login replaces the client's `Authorization`, but only for reads under the path of `via`.

use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darter_common::host::HostPort;
use darter_common::lock::lock;
use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;
use lru::LruCache;
use serde_json::Value;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use super::pool::Purpose;
use super::target::UpstreamTarget;
use super::{RESPONSE_TIMEOUT, Upstream, UpstreamError, token};

/// Maximum size of a credentials file or a token server's response.
pub const CREDENTIALS_BYTES_MAX: u64 = 1 << 20;

/// The number of repositories with a cached token. The least recently used is evicted and logs in
/// again.
const REPOSITORIES_MAX: NonZeroUsize = NonZeroUsize::new(1024).unwrap();

/// The login for one `via` URL.
pub(super) struct Login {
    via: UpstreamTarget,
    /// The file is read for each login, so a changed password needs no restart.
    file: PathBuf,
    /// The last `Authorization` for each repository.
    accepted: Mutex<LruCache<String, HeaderValue>>,
}

impl Login {
    pub(super) fn new(via: UpstreamTarget, file: PathBuf) -> Self {
        Self {
            via,
            file,
            accepted: Mutex::new(LruCache::new(REPOSITORIES_MAX)),
        }
    }

    /// Returns the request's repository if the login covers it. The API root has an empty name.
    pub(super) fn repository<'a>(&self, target: &'a UpstreamTarget) -> Option<&'a str> {
        if target.origin() != self.via.origin() {
            return None;
        }
        let path = target.uri.path();
        let prefix = format!("{}/", self.via.uri.path().trim_end_matches('/'));
        if path.ends_with("/v2/") && prefix.starts_with(path) {
            return Some("");
        }
        // The registry may resolve dots and escapes to a path outside the prefix.
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-:".contains(&byte);
        let is_plain = |segment: &str| {
            !segment.trim_matches('.').is_empty() && segment.bytes().all(is_allowed)
        };
        let below = path
            .strip_prefix(&prefix)
            .filter(|below| below.split('/').all(is_plain))?;
        let (repository, kind) = below.rsplit_once('/')?.0.rsplit_once('/')?;
        ["manifests", "blobs", "tags", "referrers"]
            .contains(&kind)
            .then_some(repository)
    }
}

impl Upstream {
    /// Sends a request with the login's credentials, logging in again on a challenge.
    pub(super) async fn send_with_login(
        &self,
        (login, repository): (&Login, &str),
        purpose: Purpose,
        target: &UpstreamTarget,
        method: &Method,
        mut headers: HeaderMap,
    ) -> Result<Response<Incoming>, UpstreamError> {
        headers.remove(AUTHORIZATION);
        headers.extend(
            lock(&login.accepted)
                .get(repository)
                .map(|value| (AUTHORIZATION, value.clone())),
        );
        let response = self
            .send_bodiless(purpose, target, method, &headers)
            .await?;
        if response.status() != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }
        let challenge = response
            .headers()
            .get(WWW_AUTHENTICATE)
            .and_then(|value| value.to_str().ok());
        let authorization = self.log_in(login, challenge.unwrap_or_default()).await?;
        headers.insert(AUTHORIZATION, authorization.clone());
        let response = self
            .send_bodiless(purpose, target, method, &headers)
            .await?;
        // Do not pass the challenge on: the client would send its own password to this registry's
        // token server.
        if response.status() == StatusCode::UNAUTHORIZED {
            lock(&login.accepted).pop(repository);
            return Err(failure(
                login,
                "the registry refuses them for this repository",
            ));
        }
        lock(&login.accepted).put(repository.to_owned(), authorization);
        Ok(response)
    }

    /// Returns the `Authorization` that answers a challenge.
    async fn log_in(&self, login: &Login, challenge: &str) -> Result<HeaderValue, UpstreamError> {
        let text = read(&login.file)
            .await
            .map_err(|error| failure(login, error))?;
        let basic =
            basic_credentials(&text, &login.via.uri).map_err(|error| failure(login, error))?;
        let Some(server) = token::server(challenge) else {
            return Ok(basic);
        };
        let server = UpstreamTarget {
            ca: self.egress.private_ca(&login.via.host, login.via.port),
            ..self.target(&server)?
        };
        if login.via.https && !server.https {
            return Err(failure(login, "its token server has no TLS"));
        }
        let headers = HeaderMap::from_iter([(AUTHORIZATION, basic)]);
        let response = self
            .send_bodiless(Purpose::Pass, &server, &Method::GET, &headers)
            .await?;
        let status = response.status();
        if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
            let status = StatusCode::SERVICE_UNAVAILABLE;
            return Err(UpstreamError::Busy {
                host: server.host,
                status,
                retry_after: darter_swarm::times::PAUSE,
            });
        }
        let body = timeout(
            RESPONSE_TIMEOUT,
            Limited::new(response.into_body(), CREDENTIALS_BYTES_MAX as usize).collect(),
        )
        .await;
        let bearer = body
            .ok()
            .and_then(Result::ok)
            .and_then(|body| token::bearer(&body.to_bytes()));
        bearer.ok_or_else(|| {
            failure(
                login,
                format!("its token server answered {status} without a token"),
            )
        })
    }
}

fn failure(login: &Login, reason: impl ToString) -> UpstreamError {
    UpstreamError::Login {
        host: login.via.host.clone(),
        reason: reason.to_string(),
    }
}

async fn read(file: &Path) -> std::io::Result<String> {
    let mut text = String::new();
    tokio::fs::File::open(file)
        .await?
        .take(CREDENTIALS_BYTES_MAX)
        .read_to_string(&mut text)
        .await?;
    Ok(text)
}

/// Returns the `Authorization` for `registry` from a credentials file, which is either one line of
/// `USER:PASSWORD` or Docker's `config.json`.
///
/// # Errors
/// If the text has no matching credentials. The error never quotes the text.
pub fn basic_credentials(text: &str, registry: &Uri) -> Result<HeaderValue, &'static str> {
    let text = text.trim_start_matches('\u{feff}').trim();
    let encoded = if text.starts_with('{') {
        docker_login(text, registry)
            .ok_or("the file has no password for the host of `via` under \"auths\"")?
    } else if text.contains(':') && !text.contains(char::is_control) {
        STANDARD.encode(text)
    } else {
        return Err("the file is neither one line of USER:PASSWORD nor docker's config.json");
    };
    let mut value = HeaderValue::try_from(format!("Basic {encoded}"))
        .map_err(|_| "\"auth\" in the file is not base64")?;
    value.set_sensitive(true);
    Ok(value)
}

fn docker_login(text: &str, registry: &Uri) -> Option<String> {
    let host = |url: &Uri| {
        Some(
            url.authority()?
                .as_str()
                .parse::<HostPort>()
                .ok()?
                .in_image_names(),
        )
    };
    let config: Value = serde_json::from_str(text).ok()?;
    let matches_registry = |key: &str| key.parse().is_ok_and(|key| host(&key) == host(registry));
    let (_, entry) = config["auths"]
        .as_object()?
        .iter()
        .find(|(key, _)| matches_registry(key))?;
    let from_fields = || {
        Some(STANDARD.encode(format!(
            "{}:{}",
            entry["username"].as_str()?,
            entry["password"].as_str()?
        )))
    };
    entry["auth"]
        .as_str()
        .map(str::to_owned)
        .or_else(from_fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_covers_only_reads_under_its_path() {
        let target = |url: &str| UpstreamTarget::new(&url.parse().unwrap(), &[]).unwrap();
        let login = Login::new(target("https://cache.example/v2/hub"), PathBuf::new());
        for (url, repository) in [
            ("https://cache.example/v2/", Some("")),
            (
                "https://cache.example:443/v2/hub/library/a/manifests/1",
                Some("library/a"),
            ),
            ("https://cache.example/v2/hub/a/blobs/sha256:ab", Some("a")),
            ("http://cache.example/v2/hub/a/manifests/1", None),
            ("https://other.example/v2/hub/a/manifests/1", None),
            ("https://cache.example/v2/hubs/a/manifests/1", None),
            ("https://cache.example/v2/hub/../vault/manifests/1", None),
            (
                "https://cache.example/v2/hub/%2e%2e/vault/manifests/1",
                None,
            ),
            ("https://cache.example/v2/hub/token", None),
            ("https://cache.example/v2/_catalog", None),
        ] {
            assert_eq!(login.repository(&target(url)), repository, "{url}");
        }
    }

    #[test]
    fn credentials_are_read_in_both_formats() {
        let read = |text| basic_credentials(text, &"https://cache.example/v2/hub".parse().unwrap());
        for text in [
            "a:b",
            "\u{feff}a:b\r\n",
            r#"{"auths": {"a.example": {"auth": "eDp5"}, "cache.example": {"auth": "YTpi"}}}"#,
            r#"{"auths": {"https://cache.example/v1/": {"username": "a", "password": "b"}}}"#,
        ] {
            assert_eq!(read(text).unwrap(), "Basic YTpi", "{text}");
        }
        for text in [
            "",
            "a",
            "a:b\nc:d",
            "{",
            r#"{"auths": {"cache.example:5000": {"auth": "YTpi"}}}"#,
        ] {
            assert!(read(text).is_err(), "{text}");
        }
    }
}
