//! Decides which model hub a command asks, and whether that hub gets the user's token.
//!
//! As in huggingface_hub, the token belongs to the hub in `HF_ENDPOINT`, or else to the public hub.
//! Without that variable, a command asks the hub that its agent is configured to use
//! (`endpoints.hf`). That hub then gets the token only if it is the public one, huggingface.co.
//!
//! The variables and the file with the token are those of huggingface_hub 2.9.0:
//! <https://github.com/huggingface/huggingface_hub/blob/v2.9.0/src/huggingface_hub/constants.py>

use std::fs::File;
use std::io::Read as _;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use darter_common::headers::HUB_URL_HEADER;
use darter_common::http::send;
use darter_common::model;
use darter_common::readable::sanitized;
use darter_common::url::{redact, redact_urls_in};
use http::header::HOST;
use http::{HeaderMap, Request};
use http_body_util::Empty;
use tokio::net::TcpStream;
use tokio::time::timeout;
use url::Url;

/// The variable that selects a hub.
const ENDPOINT_VARIABLE: &str = "HF_ENDPOINT";

/// The variable with the access token.
pub const TOKEN_VARIABLE: &str = "HF_TOKEN";

/// The earlier name of [`TOKEN_VARIABLE`].
const LEGACY_TOKEN_VARIABLE: &str = "HUGGING_FACE_HUB_TOKEN";

/// The most bytes that are read of the file with the token.
const TOKEN_BYTES_MAX: u64 = 16 << 10;

/// The header in which a hub explains an error.
const ERROR_MESSAGE_HEADER: &str = "x-error-message";

/// The most characters that are shown of a hub's explanation of an error.
const EXPLANATION_CHARS_MAX: usize = 300;

/// The variable that forbids sending any token.
const DISABLE_TOKEN_VARIABLE: &str = "HF_HUB_DISABLE_IMPLICIT_TOKEN";

/// The path under which an agent mirrors its hub.
const AGENT_PATH: &str = "/hf";

/// The timeout for an agent to name its hub. It is short, because the agent responds without
/// contacting another host.
const HUB_QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The user's hub and its token.
pub struct UserHub {
    /// The hub in `HF_ENDPOINT`, if that is set. Otherwise `switch_to_agent_hub` may put the URL of
    /// an agent's `/hf` endpoint here. `None` means the public hub.
    pub endpoint: Option<Url>,
    /// The value of the `Authorization` header for the hub at [`Self::url`].
    pub authorization: Option<String>,
    /// Whether the token, if there is one, comes from the file that `hf auth login` has saved, and
    /// not from a variable. Unlike a variable, that file does not show that the user wants this
    /// command to send the token.
    pub is_saved_token: bool,
}

impl UserHub {
    /// Reads the environment.
    ///
    /// # Errors Fails if `HF_ENDPOINT` is set to anything but an HTTP or HTTPS URL. The command
    /// does not fall back to another hub, because the token is not meant for any other.
    pub fn from_environment() -> Result<Self, String> {
        Self::read(|name| Some(std::env::var_os(name)?.to_string_lossy().into_owned()))
    }

    fn read(variable: impl Fn(&str) -> Option<String>) -> Result<Self, String> {
        let endpoint = variable(ENDPOINT_VARIABLE).map(|text| {
            Url::parse(&text)
                .ok()
                .filter(|url| matches!(url.scheme(), "http" | "https"))
                .ok_or_else(|| {
                    format!("{ENDPOINT_VARIABLE} is set, but not to an http or https URL")
                })
        });
        let is_token_disabled = variable(DISABLE_TOKEN_VARIABLE)
            .is_some_and(|value| ["1", "on", "yes", "true"].contains(&&*value.to_lowercase()));
        let trimmed =
            |token: String| Some(token.trim().to_owned()).filter(|token| !token.is_empty());
        let variable_token = [TOKEN_VARIABLE, LEGACY_TOKEN_VARIABLE]
            .into_iter()
            .find_map(|name| trimmed(variable(name)?));
        let is_saved_token = variable_token.is_none();
        let token = variable_token.or_else(|| trimmed(saved_token(&variable)?));
        Ok(Self {
            endpoint: endpoint.transpose()?,
            authorization: token
                .filter(|_| !is_token_disabled)
                .map(|token| format!("Bearer {token}")),
            is_saved_token,
        })
    }

    /// Returns the URL of the hub that the command asks.
    #[must_use]
    pub fn url(&self) -> &str {
        self.endpoint
            .as_ref()
            .map_or(model::PUBLIC_HUB_URL, Url::as_str)
    }

    /// Switches to the `/hf` endpoint of the agent whose proxy listens on `agent`, a `HOST:PORT`.
    /// Nothing changes if the user has named a hub, if the agent uses the public hub, or if the
    /// agent does not name its hub. A switch drops the token, and returns a warning if there was a
    /// token.
    pub async fn switch_to_agent_hub(&mut self, agent: &str) -> Option<String> {
        if self.endpoint.is_some() {
            return None;
        }
        let hub = hub_of_agent(agent).await?;
        if is_same_hub(&hub, model::PUBLIC_HUB_URL) {
            return None;
        }
        self.endpoint = Some(format!("http://{agent}{AGENT_PATH}").parse().ok()?);
        self.authorization
            .take()
            .map(|_| token_withheld_warning(Some(&hub)))
    }

    /// Prepares for a preheat, in which an agent asks its own hub, `agent_hub`, on the user's
    /// behalf. `agent_hub` is `None` if the agent has no hub.
    /// If the token is not known to belong to `agent_hub`, drops it and returns a warning.
    ///
    /// # Errors
    /// Fails if `HF_ENDPOINT` is set, and is not known to lead to the agent's hub.
    pub async fn prepare_for_preheat(
        &mut self,
        agent_hub: Option<&str>,
    ) -> Result<Option<String>, String> {
        let Some(endpoint) = &self.endpoint else {
            let is_public = agent_hub.is_some_and(|hub| is_same_hub(hub, model::PUBLIC_HUB_URL));
            let withheld = self.authorization.take_if(|_| !is_public);
            return Ok(withheld.map(|_| token_withheld_warning(agent_hub)));
        };
        let leads_to_hub = match agent_hub {
            Some(hub) if is_same_hub(hub, endpoint.as_str()) => true,
            // The user may have named the `/hf` endpoint of an agent that uses the same hub.
            Some(hub) if has_agent_path(endpoint) => hub_of_agent(&host_and_port(endpoint))
                .await
                .is_some_and(|hub_behind_endpoint| is_same_hub(hub, &hub_behind_endpoint)),
            _ => false,
        };
        if leads_to_hub {
            return Ok(None);
        }
        Err(format!(
            "{ENDPOINT_VARIABLE} does not lead to {}, so nothing was sent. An agent preheats only \
             from the hub that endpoints.hf names in its configuration",
            describe_agent_hub(agent_hub)
        ))
    }
}

/// Reads the token that `hf auth login` has saved.
fn saved_token(variable: impl Fn(&str) -> Option<String>) -> Option<String> {
    let path = |name: &str| {
        let value = variable(name)?;
        Some(match value.strip_prefix("~/") {
            Some(rest) => PathBuf::from(variable("HOME")?).join(rest),
            None => PathBuf::from(value),
        })
    };
    let cache = || path("XDG_CACHE_HOME").or_else(|| Some(path("HOME")?.join(".cache")));
    let hf_home = || path("HF_HOME").or_else(|| Some(cache()?.join("huggingface")));
    let file = path("HF_TOKEN_PATH").or_else(|| Some(hf_home()?.join("token")))?;
    let mut token = String::new();
    let mut file = File::open(file).ok()?.take(TOKEN_BYTES_MAX);
    file.read_to_string(&mut token).ok()?;
    Some(token)
}

/// Returns the hub's own explanation of an error, in a form that is safe to print.
#[must_use]
pub fn error_explanation(headers: &HeaderMap) -> Option<String> {
    let message = String::from_utf8_lossy(headers.get(ERROR_MESSAGE_HEADER)?.as_bytes());
    // A URL that has been cut short may no longer show where its password is, so this comes first.
    let redacted = redact_urls_in(&message);
    let start: String = redacted.chars().take(EXPLANATION_CHARS_MAX).collect();
    Some(sanitized(&start).into_owned())
}

fn token_withheld_warning(hub: Option<&str>) -> String {
    format!(
        "{TOKEN_VARIABLE} is not sent to {}, and nor is the token of `hf auth login`. Without \
         {ENDPOINT_VARIABLE}, a token is for the public hub. To send it, set {ENDPOINT_VARIABLE} to the agent's {AGENT_PATH}",
        describe_agent_hub(hub)
    )
}

fn describe_agent_hub(hub: Option<&str>) -> String {
    let name = hub.map(|hub| format!(" ({hub})"));
    format!("the agent's hub{}", name.unwrap_or_default())
}

/// Compares two URLs of hubs, without their secrets and trailing slashes.
fn is_same_hub(one: &str, other: &str) -> bool {
    let canonical = |text| {
        Some(redact(
            Url::parse(text).ok()?.as_str().trim_end_matches('/'),
        ))
    };
    canonical(one).is_some_and(|one| Some(one) == canonical(other))
}

/// Returns whether `hub` is the `/hf` endpoint of the agent whose `HOST:PORT` is `agent`, or of an
/// agent on this machine.
pub fn is_agent_endpoint(hub: &Url, agent: Option<&str>) -> bool {
    let address = host_and_port(hub);
    has_agent_path(hub) && (agent == Some(&address) || is_loopback(&address))
}

fn has_agent_path(hub: &Url) -> bool {
    hub.path().trim_end_matches('/') == AGENT_PATH
}

/// Returns a URL's `HOST:PORT`.
pub fn host_and_port(url: &Url) -> String {
    let port = url.port_or_known_default().unwrap_or_default();
    format!("{}:{port}", url.host_str().unwrap_or_default())
}

/// Returns whether a `HOST:PORT` is on loopback.
pub fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || ip.is_ok_and(|ip| ip.to_canonical().is_loopback())
}

/// Asks the agent at `address` for its hub. An agent names its hub in the header [`HUB_URL_HEADER`]
/// if the request has that header, with any value.
async fn hub_of_agent(address: &str) -> Option<String> {
    let asking = async {
        let request = Request::options("*")
            .header(HOST, address)
            .header(HUB_URL_HEADER, "?")
            .body(Empty::<bytes::Bytes>::new());
        let stream = TcpStream::connect(address).await.ok()?;
        let response = send(stream, request.ok()?).await.ok()?;
        Some(
            response
                .headers()
                .get(HUB_URL_HEADER)?
                .to_str()
                .ok()?
                .to_owned(),
        )
    };
    timeout(HUB_QUERY_TIMEOUT, asking).await.ok()?
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> Result<UserHub, String> {
        UserHub::read(|name| {
            let found = variables.iter().find(|(key, _)| *key == name);
            found.map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn the_public_hub_never_replaces_one_that_was_named() {
        assert_eq!(read(&[]).unwrap().url(), model::PUBLIC_HUB_URL);
        for named in ["http://127.0.0.1:65001/hf", "http://localhost:8000/"] {
            assert_eq!(read(&[(ENDPOINT_VARIABLE, named)]).unwrap().url(), named);
        }
        for wrong in ["", "hub.example.org", "hub.example.org:8000", "ftp://hub"] {
            assert!(read(&[(ENDPOINT_VARIABLE, wrong)]).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_token_is_found_where_huggingface_hub_finds_it() {
        let home = tempfile::tempdir().unwrap();
        for (file, token) in [
            (".cache/huggingface/token", "default\n"),
            ("xdg/huggingface/token", "xdg"),
            ("hf/token", "home"),
            ("path", "path"),
        ] {
            let file = home.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, token).unwrap();
        }
        // Each variable overrules those before it.
        let mut variables = Vec::new();
        for (name, value, token) in [
            ("HOME", home.path().to_str().unwrap(), Some("default")),
            ("XDG_CACHE_HOME", "~/xdg", Some("xdg")),
            ("HF_HOME", "~/hf", Some("home")),
            ("HF_TOKEN_PATH", "~/path", Some("path")),
            (LEGACY_TOKEN_VARIABLE, "legacy", Some("legacy")),
            (TOKEN_VARIABLE, "given", Some("given")),
            (DISABLE_TOKEN_VARIABLE, "1", None),
        ] {
            variables.push((name, value));
            let expected = token.map(|token| format!("Bearer {token}"));
            assert_eq!(read(&variables).unwrap().authorization, expected, "{name}");
        }
    }

    #[test]
    fn the_token_can_be_forbidden() {
        for (disable_value, expected) in [("0", Some("Bearer t")), ("1", None), ("True", None)] {
            let user = read(&[
                (TOKEN_VARIABLE, "t\n"),
                (DISABLE_TOKEN_VARIABLE, disable_value),
            ])
            .unwrap();
            assert_eq!(user.authorization.as_deref(), expected);
        }
    }

    #[tokio::test]
    async fn an_agent_gets_only_the_token_of_its_own_hub() {
        let public = Some("https://huggingface.co/");
        let private = Some("https://hub.test/a");
        // In the last column, `Err` means that the preheat is refused.
        for (endpoint, agent_hub, is_token_sent) in [
            (None, public, Ok(true)),
            (None, private, Ok(false)),
            (None, None, Ok(false)),
            (Some("https://HUB.test:443/a/"), private, Ok(true)),
            (Some("https://hub.test/b"), private, Err(())),
            (private, public, Err(())),
            (public, private, Err(())),
            (private, None, Err(())),
            (Some("http://127.0.0.1:65001/hf"), None, Err(())),
        ] {
            let mut user = UserHub {
                endpoint: endpoint.map(|url| url.parse().unwrap()),
                authorization: Some("Bearer t".to_owned()),
                is_saved_token: false,
            };
            let result = user.prepare_for_preheat(agent_hub).await.map_err(drop);
            let keeps_token = result.map(|warning| {
                // There is a warning exactly if the token has been dropped.
                assert_eq!(warning.is_some(), user.authorization.is_none());
                user.authorization.is_some()
            });
            assert_eq!(keeps_token, is_token_sent, "{endpoint:?} {agent_hub:?}");
        }
    }
}
