//! Reads the credentials of an entry of `hold`, from its file or from a Kubernetes Secret. `hold`
//! is the configuration's list of images, models and files that nodes must always have.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use darter_common::headers::basic_authorization;
use darter_common::table::LruTable;
use darter_config::hold::{ENTRIES_MAX, HoldSource};
use darter_discovery::kubernetes;
use darter_kubelet::{PullSecretError, pull_secret_passwords};
use darter_proxy::fetch::Credentials;
use darter_sources::bucket::BucketLogin;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue};
use tokio::task::spawn_blocking;

/// The size limit for a file with credentials, which equals the limit that Kubernetes sets for a
/// Secret.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The Helm chart sets an entry's `login_file` to the path ENTRY/SECRET/KEY below this directory.
/// ENTRY is the entry's name, SECRET is the name of a Kubernetes Secret, and KEY is a key in that
/// Secret. If the file is missing, the agent reads the Secret from the API server, so that a new
/// entry needs no new mount, and hence no new pod.
const CHART_CREDENTIALS_DIR: &str = "/etc/darter/logins/";

/// The key under which a pull Secret has its data. It is the chart's default KEY for an entry that
/// names an image.
const PULL_SECRET_KEY: &str = ".dockerconfigjson";

/// The key of a pull Secret of the older type `kubernetes.io/dockercfg`.
const LEGACY_PULL_SECRET_KEY: &str = ".dockercfg";

/// The chart's default KEY for a bucket, whose Secret has a key for each variable.
const ALL_KEYS: &str = "*";

/// The credentials of all entries.
#[derive(Default)]
pub(super) struct EntryCredentials {
    /// The value last read from each Secret, by the entry's `login_file`. It is used while the API
    /// server is unavailable.
    cached_secrets: LruTable<PathBuf, Vec<u8>, ENTRIES_MAX>,
}

impl EntryCredentials {
    /// Returns the credentials to try, in order, for `source`, which is what the entry
    /// holds. `file` is the entry's `login_file`. Only a pull Secret can yield more than one.
    /// No error quotes the credentials.
    pub(super) async fn read(
        &self,
        file: &Path,
        source: &HoldSource,
    ) -> Result<Vec<Credentials>, String> {
        let read_headers = async {
            let bytes = self.read_file_or_secret(file).await?;
            if bytes.len() as u64 > FILE_BYTES_MAX {
                return Err("it is longer than 1 MiB".to_owned());
            }
            let text = str::from_utf8(&bytes).map_err(|_| "it is not text")?;
            if let HoldSource::Bucket(name) = source {
                return Ok(vec![Credentials {
                    bucket: BucketLogin::parse(name.cloud, text)?,
                    ..Credentials::default()
                }]);
            }
            let to_credentials = |value: String| {
                let value = HeaderValue::try_from(value).map_err(|_| "it is not a valid header")?;
                Ok(HeaderMap::from_iter([(AUTHORIZATION, value)]).into())
            };
            let values = parse_credentials(text.trim(), source)?;
            values.into_iter().map(to_credentials).collect()
        };
        read_headers
            .await
            .map_err(|reason| match secret_name_and_key(file) {
                Some((name, _)) => format!("the Secret {name} cannot be used: {reason}"),
                None => format!("the login in {} cannot be used: {reason}", file.display()),
            })
    }

    /// Returns the contents of `file`, or of the Secret that it stands for.
    async fn read_file_or_secret(&self, file: &Path) -> Result<Vec<u8>, String> {
        let path = file.to_owned();
        let contents = spawn_blocking(move || read_limited(&path)).await;
        let contents = contents.unwrap_or_else(|error| Err(error.into()));
        match (contents, secret_name_and_key(file)) {
            (Err(error), Some((name, key))) if error.kind() == io::ErrorKind::NotFound => {
                self.read_secret(file, name, key).await
            }
            (contents, _) => contents.map_err(|error| error.to_string()),
        }
    }

    /// Reads a key of a Secret. The value is cached in memory for the entry whose `login_file` is
    /// `file`. The cached value is dropped if the Secret or its key is gone, or if the agent may
    /// not read the Secret.
    async fn read_secret(&self, file: &Path, name: &str, key: &str) -> Result<Vec<u8>, String> {
        let response = kubernetes::secret_values(name).await;
        let response = response.map(|values| select_value(values, key));
        let mut cached = self.cached_secrets.lock();
        let reason = match response {
            Ok(Some(value)) => {
                cached.put(file.to_owned(), value.clone());
                return Ok(value);
            }
            Ok(None) => format!("it has no key {key}"),
            Err(error) if error.is_not_found() => {
                "it was not found in the agents' namespace".to_owned()
            }
            Err(error) if error.is_forbidden() => error.to_string(),
            Err(error) => return cached.get(file).cloned().ok_or_else(|| error.to_string()),
        };
        cached.pop(file);
        Err(reason)
    }
}

/// Returns the value of `key`. For `ALL_KEYS`, that is a JSON object of all values.
fn select_value(mut values: BTreeMap<String, Vec<u8>>, key: &str) -> Option<Vec<u8>> {
    match key {
        ALL_KEYS => {
            let as_text = |(key, value)| Some((key, String::from_utf8(value).ok()?));
            serde_json::to_vec(&BTreeMap::from_iter(values.into_iter().filter_map(as_text))).ok()
        }
        PULL_SECRET_KEY => values
            .remove(key)
            .or_else(|| values.remove(LEGACY_PULL_SECRET_KEY)),
        _ => values.remove(key),
    }
}

/// Reads a file, up to one byte more than `FILE_BYTES_MAX`, so that the caller can detect a longer
/// file. Blocking.
fn read_limited(file: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut limited = File::open(file)?.take(FILE_BYTES_MAX + 1);
    limited.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Returns the name and the key of the Secret, if `file` has the form that `CHART_CREDENTIALS_DIR`
/// describes.
fn secret_name_and_key(file: &Path) -> Option<(&str, &str)> {
    let (_entry, rest) = file
        .to_str()?
        .strip_prefix(CHART_CREDENTIALS_DIR)?
        .split_once('/')?;
    rest.split_once('/')
}

/// Converts a token, `USER:PASSWORD` or a pull Secret into `Authorization` headers.
fn parse_credentials(text: &str, source: &HoldSource) -> Result<Vec<String>, String> {
    match (text.split_once(':'), source) {
        (_, HoldSource::Image(image) | HoldSource::Artifact(image)) if text.starts_with('{') => {
            let name = image.full_name();
            match pull_secret_passwords(text, name.qualified_repository()) {
                Ok(headers) => {
                    let texts = headers.iter().flat_map(|header| header.to_str());
                    Ok(texts.map(str::to_owned).collect())
                }
                Err(PullSecretError::NoPassword) => Err(format!(
                    "it has no password for {}",
                    name.qualified_repository()
                )),
                Err(error) => Err(error.to_string()),
            }
        }
        _ if text.is_empty() || text.starts_with('{') || text.contains(char::is_control) => {
            Err("it must be one line, with a token or USER:PASSWORD".to_owned())
        }
        (Some((user, password)), _) => Ok(vec![basic_authorization(user, password)]),
        (None, _) => Ok(vec![format!("Bearer {text}")]),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn only_a_path_of_the_chart_names_a_secret() {
        let file = Path::new("/etc/darter/logins/llama/hub/token");
        assert_eq!(secret_name_and_key(file), Some(("hub", "token")));
        assert_eq!(
            secret_name_and_key(Path::new("/etc/darter/llama/hub/token")),
            None
        );
    }

    #[test]
    fn an_upstream_gets_only_its_own_credentials() {
        let image = HoldSource::Image("r.example/app".parse().unwrap());
        let model = HoldSource::Model("hf://org/model".parse().unwrap());
        // `YTpi` is `a:b` in Base64.
        let pull_secret = |host| format!(r#"{{"auths": {{"{host}": {{"auth": "YTpi"}}}}}}"#);
        for (text, source, expected_header) in [
            ("a:b", &image, Some("Basic YTpi")),
            (&pull_secret("r.example"), &image, Some("Basic YTpi")),
            (&pull_secret("other.example"), &image, None),
            (&pull_secret("r.example"), &model, None),
            ("hf_token", &model, Some("Bearer hf_token")),
            ("two\nlines", &model, None),
            ("", &model, None),
        ] {
            let parsed = parse_credentials(text, source)
                .ok()
                .map(|headers| headers.concat());
            assert_eq!(parsed.as_deref(), expected_header, "{text}");
        }
    }
}
