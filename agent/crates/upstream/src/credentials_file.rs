//! The operator's `credentials_file`: the agent's own password at a pull-through cache. A
//! *pull-through cache* is a registry that the agent asks in place of the one that the client has
//! named. The setting `via` has the pull-through cache's URL.
//!
//! The password replaces the client's `Authorization` only in GETs and HEADs of the registry API.
//! The request's path must be the API root (`/v2/`), or name a manifest, a blob, the tags or the
//! referrers of a repository below the path of `via`. For example, with
//! `https://cache.example/v2/hub`, the password goes with `/v2/hub/app/manifests/1`.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darter_common::host::HostPort;
use darter_kubelet::{PullSecretError, pull_secret_passwords};
use http::{HeaderName, HeaderValue, Uri};
use tokio::io::AsyncReadExt as _;

use super::auth::Secret;
use super::credential_hash::CredentialHash;
use super::error::UpstreamError;
use super::lockout::API_ROOT_REPOSITORY;
use super::target::UpstreamTarget;

/// Maximum size of a credentials file. A sign-in reads no more of the file than this.
pub const CREDENTIALS_BYTES_MAX: u64 = 1 << 20;

/// The response headers that reach the client if the agent has signed in with the operator's or the
/// node's credentials. Each entry is a header's name or the start of one. Any other header, such as
/// `Set-Cookie`, could let the client act as the agent's account.
const SAFE_HEADER_PREFIXES: [&str; 17] = [
    "accept-ranges",
    "age",
    "cache-control",
    "content-",
    "date",
    "docker-",
    "etag",
    "expires",
    "last-modified",
    "link",
    "location",
    "oci-",
    "ratelimit",
    "retry-after",
    "transfer-encoding",
    "vary",
    "warning",
];

/// The credentials file for one `via` URL.
pub(crate) struct CredentialsFile {
    via: UpstreamTarget,
    /// The file is read for each sign-in, so a changed password needs no restart.
    path: PathBuf,
}

impl CredentialsFile {
    pub(crate) fn new(via: UpstreamTarget, path: PathBuf) -> Self {
        Self { via, path }
    }

    /// Reads the password as a Basic `Authorization`.
    pub(crate) async fn read_password(&self) -> Result<Secret, UpstreamError> {
        let text = read_limited(&self.path)
            .await
            .map_err(|error| self.error(error))?;
        let password =
            basic_credentials(&text, &self.via.uri).map_err(|error| self.error(error))?;
        Ok(Secret::new(password))
    }

    /// Returns the hash under which the tokens for this password are cached. It differs from the
    /// hash of any client's credentials. Computing it does not read the file.
    pub(crate) fn credential_hash(&self) -> CredentialHash {
        // The URL's path tells this `via` from others on the same server.
        CredentialHash::anonymous().mixed_with(Some(self.via.uri.path()))
    }

    /// Returns the error that tells the operator why the credentials are unusable.
    pub(crate) fn error(&self, reason: impl ToString) -> UpstreamError {
        UpstreamError::CredentialsFile {
            host: self.via.server.host().to_owned(),
            reason: reason.to_string(),
        }
    }

    /// Returns whether `target` is the cache's API root, or lies below the path of `via`.
    pub(crate) fn covers(&self, target: &UpstreamTarget) -> bool {
        let prefix = format!("{}/", self.via.uri.path().trim_end_matches('/'));
        let is_below_via =
            target.server == self.via.server && target.uri.path().starts_with(&prefix);
        is_below_via || self.repository_if_password_applies(target).is_some()
    }

    /// Returns the name of the target's repository below `via`, if the password may be sent there.
    /// The API root belongs to no repository, and gets the placeholder [`API_ROOT_REPOSITORY`].
    pub(crate) fn repository_if_password_applies<'a>(
        &self,
        target: &'a UpstreamTarget,
    ) -> Option<&'a str> {
        if target.server != self.via.server {
            return None;
        }
        let path = target.uri.path();
        let prefix = format!("{}/", self.via.uri.path().trim_end_matches('/'));
        if path.ends_with("/v2/") && prefix.starts_with(path) {
            return Some(API_ROOT_REPOSITORY);
        }
        // The registry may resolve `..` and percent-encoding to a path outside the prefix.
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-:".contains(&byte);
        let is_plain = |segment: &str| {
            !segment.trim_matches('.').is_empty() && segment.bytes().all(is_allowed)
        };
        let path_below_via = path
            .strip_prefix(&prefix)
            .filter(|path_below_via| path_below_via.split('/').all(is_plain))?;
        let (repository_and_kind, _reference) = path_below_via.rsplit_once('/')?;
        let (repository, kind) = repository_and_kind.rsplit_once('/')?;
        ["manifests", "blobs", "tags", "referrers"]
            .contains(&kind)
            .then_some(repository)
    }
}

/// Returns whether a client gets this response header if the agent has sent the request with the
/// operator's or the node's credentials.
pub(crate) fn is_header_safe_for_client(name: &HeaderName) -> bool {
    SAFE_HEADER_PREFIXES
        .iter()
        .any(|prefix| name.as_str().starts_with(prefix))
}

async fn read_limited(file: &Path) -> std::io::Result<String> {
    let mut text = String::new();
    tokio::fs::File::open(file)
        .await?
        .take(CREDENTIALS_BYTES_MAX)
        .read_to_string(&mut text)
        .await?;
    Ok(text)
}

/// Returns the `Authorization` for the pull-through cache at `via` from a credentials file, which
/// is either one line of `USER:PASSWORD` or Docker's `config.json`.
///
/// # Errors
/// If the text has no matching credentials. The error never quotes the text.
pub fn basic_credentials(text: &str, via: &Uri) -> Result<HeaderValue, &'static str> {
    let text = text.trim_start_matches('\u{feff}').trim();
    if text.starts_with('{') {
        return docker_config_password(text, via).map_err(|error| match error {
            PullSecretError::MalformedAuth => "\"auth\" in the file is not USER:PASSWORD in base64",
            _ => "the file has no password for the host of `via` under \"auths\"",
        });
    }
    let unknown_format_error =
        "the file is neither one line of USER:PASSWORD nor docker's config.json";
    if !text.contains(':') || text.contains(char::is_control) {
        return Err(unknown_format_error);
    }
    let basic = format!("Basic {}", STANDARD.encode(text));
    let mut value = HeaderValue::try_from(basic).map_err(|_| unknown_format_error)?;
    value.set_sensitive(true);
    Ok(value)
}

/// Returns the most specific password in Docker's `config.json` that covers every repository below
/// `via`.
fn docker_config_password(text: &str, via: &Uri) -> Result<HeaderValue, PullSecretError> {
    let authority = via.authority().map_or("", |authority| authority.as_str());
    let host: HostPort = authority.parse().map_err(|_| PullSecretError::NoPassword)?;
    let namespace = via.path().strip_prefix("/v2/").unwrap_or_default();
    let image_name_prefix = format!("{}/{namespace}/", host.image_name_host());
    // A Kubernetes pull Secret has the same format as `config.json`.
    let mut passwords = pull_secret_passwords(text, &image_name_prefix)?.into_iter();
    passwords.next().ok_or(PullSecretError::NoPassword)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_password_applies_only_to_the_api_root_and_to_repositories_below_via() {
        let insecure_hosts = &[];
        let target =
            |url: &str| UpstreamTarget::new(&url.parse().unwrap(), insecure_hosts).unwrap();
        let file = CredentialsFile::new(target("https://cache.example/v2/hub"), PathBuf::new());
        for (url, expected_repository) in [
            ("https://cache.example/v2/", Some(API_ROOT_REPOSITORY)),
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
            assert_eq!(
                file.repository_if_password_applies(&target(url)),
                expected_repository,
                "{url}"
            );
        }
    }

    #[test]
    fn credentials_are_read_in_both_formats() {
        let read = |text| basic_credentials(text, &"https://cache.example/v2/hub".parse().unwrap());
        // `YTpi` is `a:b` in base64, and `eDp5` is `x:y`.
        for text in [
            "a:b",
            "\u{feff}a:b\r\n",
            r#"{"auths": {"a.example": {"auth": "eDp5"}, "cache.example": {"auth": "YTpi"}}}"#,
            r#"{"auths": {"https://cache.example/v1/": {"username": "a", "password": "b"}}}"#,
            r#"{"auths": {"*.example": {"auth": "eDp5"}, "cache.example/hub": {"auth": "YTpi"}}}"#,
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
