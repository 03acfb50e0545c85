//! Reads the kubelet's `CredentialProviderConfig` from a file or a directory of files.
//!
//! Unknown fields are ignored, because the kubelet may be newer than the agent.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde_json::Value;

use crate::pattern::ImagePattern;
use crate::plugin::{Plugin, parse_duration};

/// The size limit for one file. A larger file is an error.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The limit on the number of providers, and also on the number of configuration files in a
/// directory. Exceeding either limit is an error.
const PROVIDERS_MAX: usize = 64;

/// The versions that are accepted after the slash of an `apiVersion`. The file has an `apiVersion`
/// for its own format, and each provider has one for the requests that the provider gets. All
/// versions have the same fields, except for `tokenAttributes`.
const API_VERSIONS: [&str; 3] = ["v1", "v1beta1", "v1alpha1"];

/// Why the configuration is unusable. The operator must fix it. No message quotes a provider's
/// argument or environment variable, which may be secret.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error("{} cannot be read: {error}", path.display())]
    Unreadable { path: PathBuf, error: io::Error },
    #[error("{} is invalid: {reason}", path.display())]
    Invalid { path: PathBuf, reason: String },
    #[error("{} has no provider that works without a pod's service account", .0.display())]
    NoProvider(PathBuf),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ConfigFile {
    api_version: String,
    kind: String,
    providers: Option<Vec<ProviderEntry>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ProviderEntry {
    name: String,
    api_version: String,
    match_images: Vec<String>,
    default_cache_duration: String,
    args: Option<Vec<String>>,
    env: Option<Vec<Variable>>,
    token_attributes: Option<TokenAttributes>,
}

#[derive(Deserialize)]
struct Variable {
    name: String,
    value: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TokenAttributes {
    require_service_account: bool,
}

/// Returns the configured providers, except those that require the service account token of the pod
/// whose image is pulled. `bin_dir` has the providers' programs, the *plugins*. This function
/// blocks on file IO.
pub(crate) fn read(config_path: &Path, bin_dir: &Path) -> Result<Vec<Plugin>, ConfigError> {
    let mut names = BTreeSet::new();
    let mut plugins = Vec::new();
    for path in config_files(config_path).map_err(|error| unreadable(config_path, error))? {
        let invalid = |reason| ConfigError::Invalid {
            path: path.clone(),
            reason,
        };
        let text = read_limited(&path).map_err(|error| unreadable(&path, error))?;
        for entry in parse(&text).map_err(invalid)? {
            let name = entry.name.clone();
            let invalid_provider = |reason| invalid(format!("provider {name:?} {reason}"));
            if !names.insert(name.clone()) {
                return Err(invalid_provider("appears twice"));
            }
            if names.len() > PROVIDERS_MAX {
                return Err(invalid(format!("over {PROVIDERS_MAX} providers")));
            }
            let attributes = entry.token_attributes.as_ref();
            if attributes.is_none_or(|attributes| !attributes.require_service_account) {
                plugins.push(to_plugin(entry, bin_dir).map_err(invalid_provider)?);
            }
        }
    }
    if plugins.is_empty() {
        return Err(ConfigError::NoProvider(config_path.to_owned()));
    }
    Ok(plugins)
}

fn unreadable(path: &Path, error: io::Error) -> ConfigError {
    let path = path.to_owned();
    ConfigError::Unreadable { path, error }
}

/// Returns `config_path` itself or, if that is a directory, its JSON and YAML files, sorted by
/// name.
fn config_files(config_path: &Path) -> io::Result<BTreeSet<PathBuf>> {
    if !fs::metadata(config_path)?.is_dir() {
        return Ok([config_path.to_owned()].into());
    }
    let mut files = BTreeSet::new();
    for entry in fs::read_dir(config_path)? {
        let path = entry?.path();
        let extension = path.extension().and_then(|extension| extension.to_str());
        if matches!(extension, Some("json" | "yaml" | "yml")) && !path.is_dir() {
            files.insert(path);
        }
        if files.len() > PROVIDERS_MAX {
            let reason = format!("it has over {PROVIDERS_MAX} files");
            return Err(io::Error::other(reason));
        }
    }
    if files.is_empty() {
        return Err(io::Error::other("it has no .json, .yaml or .yml file"));
    }
    Ok(files)
}

fn read_limited(path: &Path) -> io::Result<String> {
    // Opening a pipe would block the agent's start.
    if !fs::metadata(path)?.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    let mut text = String::new();
    let mut limited = File::open(path)?.take(FILE_BYTES_MAX + 1);
    if limited.read_to_string(&mut text)? as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other("it is longer than 1 MiB"));
    }
    Ok(text)
}

fn parse(text: &str) -> Result<Vec<ProviderEntry>, String> {
    let document = serde_json::from_str(text).or_else(|_| first_yaml_document(text))?;
    let file = ConfigFile::deserialize(document).map_err(|error| {
        let message = error.to_string();
        // In a message about a wrong type, the text before "expected" quotes the value, which may
        // be secret.
        match message.rsplit_once(", expected ") {
            Some((_, expected)) => format!("a value has the wrong type, expected {expected}"),
            None => message,
        }
    })?;
    if file.kind != "CredentialProviderConfig"
        || !is_accepted_version_of("kubelet.config.k8s.io", &file.api_version)
    {
        return Err("it is not a CredentialProviderConfig of kubelet.config.k8s.io/v1".to_owned());
    }
    Ok(file.providers.unwrap_or_default())
}

fn first_yaml_document(text: &str) -> Result<Value, String> {
    let documents: Vec<Value> = serde_saphyr::from_multiple(text).map_err(|error| {
        let line = error.location().map_or(1, |location| location.line());
        format!("it is neither JSON nor YAML, at line {line}")
    })?;
    let first = documents.into_iter().next();
    first.ok_or_else(|| "it is empty".to_owned())
}

fn is_accepted_version_of(group: &str, api_version: &str) -> bool {
    let parts = api_version.split_once('/');
    parts.is_some_and(|(named_group, version)| {
        named_group == group && API_VERSIONS.contains(&version)
    })
}

/// Checks an entry and converts it. The error's text is written to follow "provider NAME".
fn to_plugin(entry: ProviderEntry, bin_dir: &Path) -> Result<Plugin, &'static str> {
    if ["", ".", ".."].contains(&entry.name.as_str()) || entry.name.contains(['/', ' ']) {
        return Err("has a name that is not a plain file name");
    }
    if !is_accepted_version_of("credentialprovider.kubelet.k8s.io", &entry.api_version) {
        return Err("has an unknown apiVersion");
    }
    let patterns = entry.match_images.iter();
    let match_images = patterns
        .map(|pattern| ImagePattern::parse(pattern))
        .collect::<Option<Vec<_>>>()
        .filter(|patterns| !patterns.is_empty())
        .ok_or("has empty or malformed matchImages")?;
    let default_cache_duration = parse_duration(&entry.default_cache_duration)
        .ok_or("has a defaultCacheDuration that is negative or malformed")?;
    let variables = entry.env.into_iter().flatten();
    let env = variables.map(|variable| (variable.name, variable.value.unwrap_or_default()));
    Ok(Plugin {
        program: bin_dir.join(entry.name),
        api_version: entry.api_version,
        match_images,
        default_cache_duration,
        args: entry.args.unwrap_or_default(),
        env: env.collect(),
    })
}
