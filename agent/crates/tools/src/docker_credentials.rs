//! Finds the credentials that `docker login` or `podman login` has stored for an image's registry.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{env, fs, iter};

use darter_common::headers::basic_authorization;
use darter_common::host::DOCKER_HUB_HOSTS;
use darter_common::image::ImageReference;
use darter_common::readable::sanitized;
use darter_common::terminal::print_to_stderr;
use docker_credential::{CredentialRetrievalError, DockerCredential};
use serde_json::{Value, json};
use tokio::sync::oneshot;

/// Docker Hub's key in docker's credentials file.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";

/// The timeout for docker's credential helpers. A helper whose keyring is locked may never answer.
const HELPER_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the stored credentials for an image, as an `Authorization` header.
pub async fn authorization_for(image: &ImageReference) -> Option<String> {
    let keys = lookup_keys(image);
    let files =
        credential_files(|name| Some(env::var_os(name).filter(|value| !value.is_empty())?.into()));
    let look_up = move || files.iter().find_map(|file| read_stored(file, &keys));
    run_with_timeout(HELPER_TIMEOUT, look_up).await
}

/// Returns docker's credentials file and podman's (see containers-auth.json(5)), in the order in
/// which they are searched. `path_in_env` reads an environment variable. If `DOCKER_CONFIG` is set,
/// only the file in that directory is searched.
fn credential_files(path_in_env: impl Fn(&str) -> Option<PathBuf>) -> Vec<PathBuf> {
    let path_below_env = |name, path| Some(path_in_env(name)?.join(path));
    if let Some(file) = path_below_env("DOCKER_CONFIG", "config.json") {
        return vec![file];
    }
    let user = rustix::process::getuid().as_raw();
    let podman_runtime_file = path_below_env("XDG_RUNTIME_DIR", "containers/auth.json")
        .unwrap_or_else(|| format!("/run/containers/{user}/auth.json").into());
    let podman_config_file = path_below_env("XDG_CONFIG_HOME", "containers/auth.json")
        .or(path_below_env("HOME", ".config/containers/auth.json"));
    let docker_file = path_below_env("HOME", ".docker/config.json");
    let files = match path_in_env("REGISTRY_AUTH_FILE") {
        Some(podman_file) => [Some(podman_file), docker_file, None],
        None => [docker_file, Some(podman_runtime_file), podman_config_file],
    };
    files.into_iter().flatten().collect()
}

/// Returns the keys under which an image's credentials may be stored. podman's keys may include a
/// *namespace*, which is a prefix of the repository's path, as in `r.example/team`. The keys with a
/// namespace come first, from the longest to the shortest.
fn lookup_keys(image: &ImageReference) -> Vec<String> {
    let name = image.full_name();
    let host_as_written = image.registry.iter().map(ToString::to_string);
    let hosts = host_as_written.chain([name.registry().to_owned()]);
    let host_keys = hosts.flat_map(|host| [host.clone(), format!("https://{host}")]);
    let [docker_io, ..] = DOCKER_HUB_HOSTS;
    let docker_hub_key = (name.registry() == docker_io).then(|| DOCKER_HUB_KEY.to_owned());
    // `qualified_repository()` includes the registry, as in `docker.io/library/alpine`.
    let paths = iter::successors(Some(name.qualified_repository()), |path| {
        let (parent, _) = path.rsplit_once('/')?;
        Some(parent)
    });
    let namespaces = paths.filter(|path| is_namespace(path)).map(str::to_owned);
    namespaces.chain(docker_hub_key).chain(host_keys).collect()
}

/// Returns whether a key has a path after its host, and is not a URL.
fn is_namespace(key: &str) -> bool {
    key.contains('/') && !key.contains("://")
}

/// Runs `look_up` on a thread of its own, with a timeout. If it ran as a blocking task of tokio, a
/// hung credential helper would keep the program from exiting.
async fn run_with_timeout(
    limit: Duration,
    look_up: impl FnOnce() -> Option<String> + Send + 'static,
) -> Option<String> {
    let (sender, credentials) = oneshot::channel();
    std::thread::spawn(move || sender.send(look_up()));
    let Ok(credentials) = tokio::time::timeout(limit, credentials).await else {
        print_to_stderr("the stored login is not used: its credential helper does not answer");
        return None;
    };
    credentials.ok()?
}

/// Returns the credentials that docker would use with the credentials file at `path`: those of the
/// credential helper that the file names, or those in the file itself if there is no helper or the
/// helper fails. Unusable credentials only cause a warning, because the image may be public.
fn read_stored(path: &Path, keys: &[String]) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    if text.trim().is_empty() {
        return None;
    }
    let Ok(mut config) = serde_json::from_str::<Value>(&text) else {
        print_to_stderr(&format!(
            "a login is not used: {} is not valid JSON",
            path.display()
        ));
        return None;
    };
    let mut auths = json!({"auths": config.get_mut("auths").map(Value::take)});
    remove_ignored_fields(&mut auths);
    let registry_helper = keys
        .iter()
        .find_map(|key| config["credHelpers"][key].as_str());
    let found = match registry_helper.or(config["credsStore"].as_str()) {
        None | Some("") => first_credentials(&auths, keys),
        Some(helper) => match first_credentials(&json!({"credsStore": helper}), keys) {
            Ok(found) => Ok(found),
            Err(helper_problem) => match first_credentials(&auths, keys) {
                Ok(None) => Err(helper_problem),
                from_file => from_file,
            },
        },
    };
    // A problem may quote a helper's output, so `sanitized` replaces its control characters.
    found
        .inspect_err(|problem| print_to_stderr(&sanitized(problem)))
        .ok()?
}

/// Removes the fields that docker ignores: empty strings, and `username` and `password` in an entry
/// that also has the field `auth`.
fn remove_ignored_fields(config: &mut Value) {
    if let Value::Object(fields) = config {
        fields.retain(|_, value| value != "");
        if fields.contains_key("auth") {
            fields.retain(|name, _| !["username", "password"].contains(&name.as_str()));
        }
        fields.values_mut().for_each(remove_ignored_fields);
    }
}

/// Returns the credentials under the first key that has any, as an `Authorization` header. `config`
/// has the format of docker's credentials file. The error is a warning for the user.
fn first_credentials(config: &Value, keys: &[String]) -> Result<Option<String>, String> {
    use CredentialRetrievalError as Error;
    // A credential helper knows only hosts, so a key with a namespace is tried only if `config`
    // lists it under `auths`.
    let may_exist = |key: &&String| !is_namespace(key) || config["auths"].get(key).is_some();
    let config = config.to_string();
    for key in keys.iter().filter(may_exist) {
        let problem = match docker_credential::get_credential_from_reader(config.as_bytes(), key) {
            Ok(DockerCredential::UsernamePassword(user, _)) if user.is_empty() => continue,
            Ok(DockerCredential::UsernamePassword(user, password)) => {
                return Ok(Some(basic_authorization(&user, &password)));
            }
            Ok(DockerCredential::IdentityToken(_)) => "it is an identity token, and darter can \
                only use a user name and password"
                .to_owned(),
            Err(Error::NoCredentialConfigured) => continue,
            // Helpers report errors on standard output, and all of them use these words for a
            // missing entry.
            Err(Error::HelperFailure { stdout, .. })
                if stdout.contains("credentials not found") =>
            {
                continue;
            }
            Err(Error::HelperFailure {
                helper,
                stdout,
                stderr,
            }) => {
                // A helper may fail after it has printed the credentials, which must not appear in
                // the message. It prints them as JSON, with the password in the field `Secret`.
                let output = stdout + "\n" + &stderr;
                if output.to_ascii_lowercase().contains("\"secret") {
                    format!("{helper} failed after it printed a login")
                } else {
                    format!("{helper} failed: {:.200}", output.trim())
                }
            }
            Err(Error::HelperCommunicationError) => {
                "its credential helper cannot be run".to_owned()
            }
            Err(error) => error.to_string(),
        };
        return Err(format!("the stored login for {key} is not used: {problem}"));
    }
    Ok(None)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_looked_up_under_the_names_of_their_registry() {
        for (image, key, is_used) in [
            ("alpine", DOCKER_HUB_KEY, true),
            ("index.docker.io/alpine", DOCKER_HUB_KEY, true),
            ("team/app", "docker.io", true),
            ("r.example:443/a", "r.example:443", true),
            ("r.example/a", "https://r.example", true),
            ("r.example/a", DOCKER_HUB_KEY, false),
            ("r.example:5000/a", "r.example", false),
        ] {
            let keys = lookup_keys(&image.parse().unwrap());
            assert_eq!(keys.contains(&key.to_owned()), is_used, "{image} {key}");
        }
    }

    #[test]
    fn the_credentials_of_the_longest_namespace_are_used() {
        let keys = ["r.example", "r.example/a", "r.example/a/b", "docker.io/a"];
        let auths = keys.map(|key| (key, json!({"username": key, "password": "p"})));
        let config = json!({"auths": Value::from_iter(auths)});
        for (image, key) in [
            ("r.example/ab/c", keys[0]),
            ("r.example/a/c", keys[1]),
            ("r.example/a/b:1", keys[2]),
            ("a/b", keys[3]),
        ] {
            let credentials = first_credentials(&config, &lookup_keys(&image.parse().unwrap()));
            assert_eq!(
                credentials,
                Ok(Some(basic_authorization(key, "p"))),
                "{image}"
            );
        }
    }

    #[test]
    fn podmans_credentials_come_after_dockers_unless_the_environment_names_a_file() {
        // Each variable that is set has its own name as its value.
        let files = |set_variables: &[&str]| {
            credential_files(|name| set_variables.contains(&name).then(|| name.into()))
        };
        let usual = [
            "HOME/.docker/config.json",
            "XDG_RUNTIME_DIR/containers/auth.json",
            "HOME/.config/containers/auth.json",
        ];
        assert_eq!(
            files(&["HOME", "XDG_RUNTIME_DIR"]),
            usual.map(PathBuf::from)
        );
        let with_auth_file = ["REGISTRY_AUTH_FILE", usual[0]];
        assert_eq!(
            files(&["HOME", with_auth_file[0]]),
            with_auth_file.map(PathBuf::from)
        );
        let with_docker_config = ["DOCKER_CONFIG/config.json"];
        assert_eq!(
            files(&["HOME", "DOCKER_CONFIG"]),
            with_docker_config.map(PathBuf::from)
        );
    }

    #[tokio::test]
    async fn a_helper_that_never_answers_gives_no_credentials() {
        let (_unused_sender, answer) = oneshot::channel();
        let credentials =
            run_with_timeout(Duration::from_millis(10), || answer.blocking_recv().ok());
        assert_eq!(credentials.await, None);
    }
}
