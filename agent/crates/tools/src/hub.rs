//! Decides which model hub a command asks, and whether that hub gets the user's token.
//!
//! As in huggingface_hub, the token belongs to the hub in `HF_ENDPOINT`, or else to the public hub.
//! Without that variable, a command asks its agent's hub. If that is not the public hub, it gets no
//! token.
//!
//! The variables are those of huggingface_hub 0.21:
//! <https://github.com/huggingface/huggingface_hub/blob/v0.21.4/src/huggingface_hub/constants.py>

use std::net::IpAddr;
use std::time::Duration;

use darter_common::headers::HUB_NAME;
use darter_common::http::send;
use darter_common::model;
use darter_common::url::redact;
use http::Request;
use http::header::HOST;
use http_body_util::Empty;
use tokio::net::TcpStream;
use tokio::time::timeout;
use url::Url;

/// The variable that selects a hub.
const ENDPOINT_VARIABLE: &str = "HF_ENDPOINT";

/// The variable with the access token.
pub const TOKEN: &str = "HF_TOKEN";

/// The variable that forbids sending [`TOKEN`].
const DISABLE_TOKEN_VARIABLE: &str = "HF_HUB_DISABLE_IMPLICIT_TOKEN";

/// The path of the hub on an agent.
const AGENT_PATH: &str = "/hf";

/// The timeout for an agent to name its hub. The agent contacts no other host for that.
const HUB_QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// The user's hub and its token.
pub struct UserHub {
    /// The hub in `HF_ENDPOINT`, if that is set.
    pub endpoint: Option<Url>,
    /// The value of `Authorization` for that hub, or else for the public hub, huggingface.co.
    pub authorization: Option<String>,
}

impl UserHub {
    /// Reads the environment.
    ///
    /// # Errors
    /// Fails if `HF_ENDPOINT` is set to anything but a URL. The command does not fall back to
    /// another hub, which the token is not meant for.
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
        let is_forbidden = variable(DISABLE_TOKEN_VARIABLE)
            .is_some_and(|value| ["1", "on", "yes", "true"].contains(&&*value.to_lowercase()));
        let token = variable(TOKEN).filter(|token| !token.trim().is_empty() && !is_forbidden);
        Ok(Self {
            endpoint: endpoint.transpose()?,
            authorization: token.map(|token| format!("Bearer {}", token.trim())),
        })
    }

    /// Returns the URL of the hub that the token belongs to.
    #[must_use]
    pub fn url(&self) -> &str {
        self.endpoint.as_ref().map_or(model::MODEL_HUB, Url::as_str)
    }

    /// Switches to the hub of the agent whose proxy is at `agent`, unless the user named a hub or
    /// the agent has the public one. Returns a warning if that leaves the token unused.
    pub(crate) async fn follow_agent(&mut self, agent: &str) -> Option<String> {
        if self.endpoint.is_some() {
            return None;
        }
        let hub = hub_of_agent(agent).await?;
        if is_same_hub(&hub, model::MODEL_HUB) {
            return None;
        }
        self.endpoint = Some(format!("http://{agent}{AGENT_PATH}").parse().ok()?);
        self.authorization
            .take()
            .map(|_| token_withheld_warning(Some(&hub)))
    }

    /// Prepares for a preheat, in which an agent asks its `hub` on the user's behalf. `hub` is
    /// `None` for an older agent, which does not name it. Drops a token that belongs to another
    /// hub, and then returns a warning.
    ///
    /// # Errors
    /// Fails if the user named another hub.
    pub async fn prepare_for_agent(&mut self, hub: Option<&str>) -> Result<Option<String>, String> {
        let Some(endpoint) = &self.endpoint else {
            let is_public = hub.is_some_and(|hub| is_same_hub(hub, model::MODEL_HUB));
            let unused = self.authorization.take_if(|_| !is_public);
            return Ok(unused.map(|_| token_withheld_warning(hub)));
        };
        let leads_to_hub = match hub {
            Some(hub) if is_same_hub(hub, endpoint.as_str()) => true,
            // The user may have named an agent's `/hf`, with the same hub behind it.
            Some(hub) if has_agent_path(endpoint) => hub_of_agent(&address(endpoint))
                .await
                .is_some_and(|behind| is_same_hub(hub, &behind)),
            Some(_) => false,
            None => is_agent(endpoint, None),
        };
        if leads_to_hub {
            return Ok(None);
        }
        Err(format!(
            "{ENDPOINT_VARIABLE} does not lead to {}, so nothing was sent. An agent preheats \
             only from its endpoints.hf",
            describe(hub)
        ))
    }
}

fn token_withheld_warning(hub: Option<&str>) -> String {
    format!(
        "{TOKEN} is not sent to {}: without {ENDPOINT_VARIABLE}, it is for the public hub. To \
         send it, set {ENDPOINT_VARIABLE} to the agent's {AGENT_PATH}",
        describe(hub)
    )
}

fn describe(hub: Option<&str>) -> String {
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

/// Returns whether `hub` is the `/hf` endpoint of the agent at `agent`, or of an agent on this
/// machine.
pub(crate) fn is_agent(hub: &Url, agent: Option<&str>) -> bool {
    let address = address(hub);
    has_agent_path(hub) && (agent == Some(&address) || is_loopback(&address))
}

fn has_agent_path(hub: &Url) -> bool {
    hub.path().trim_end_matches('/') == AGENT_PATH
}

/// Returns a URL's `HOST:PORT`.
pub(crate) fn address(url: &Url) -> String {
    let port = url.port_or_known_default().unwrap_or_default();
    format!("{}:{port}", url.host_str().unwrap_or_default())
}

/// Returns whether a `HOST:PORT` is on loopback.
pub(crate) fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || ip.is_ok_and(|ip| ip.to_canonical().is_loopback())
}

/// Asks the agent at `address` for its hub. An older agent refuses this request without forwarding
/// it.
async fn hub_of_agent(address: &str) -> Option<String> {
    let asking = async {
        let request = Request::options("*")
            .header(HOST, address)
            .header(HUB_NAME, "?")
            .body(Empty::<bytes::Bytes>::new());
        let stream = TcpStream::connect(address).await.ok()?;
        let response = send(stream, request.ok()?).await.ok()?;
        Some(response.headers().get(HUB_NAME)?.to_str().ok()?.to_owned())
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
        assert_eq!(read(&[]).unwrap().url(), model::MODEL_HUB);
        for named in ["http://127.0.0.1:65001/hf", "http://localhost:8000/"] {
            assert_eq!(read(&[(ENDPOINT_VARIABLE, named)]).unwrap().url(), named);
        }
        for wrong in ["", "hub.example.org", "hub.example.org:8000", "ftp://hub"] {
            assert!(read(&[(ENDPOINT_VARIABLE, wrong)]).is_err(), "{wrong}");
        }
    }

    #[test]
    fn the_token_can_be_forbidden() {
        for (forbidden, sent) in [("0", Some("Bearer t")), ("1", None), ("True", None)] {
            let user = read(&[(TOKEN, "t\n"), (DISABLE_TOKEN_VARIABLE, forbidden)]).unwrap();
            assert_eq!(user.authorization.as_deref(), sent);
        }
    }

    #[tokio::test]
    async fn an_agent_gets_only_the_token_of_its_own_hub() {
        let public = Some("https://huggingface.co/");
        let private = Some("https://hub.test/a");
        for (endpoint, hub, is_sent) in [
            (None, public, Ok(true)),
            (None, private, Ok(false)),
            (None, None, Ok(false)),
            (Some("https://HUB.test:443/a/"), private, Ok(true)),
            (Some("https://hub.test/b"), private, Err(())),
            (private, public, Err(())),
            (public, private, Err(())),
            (private, None, Err(())),
            (Some("http://127.0.0.1:65001/hf"), None, Ok(true)),
        ] {
            let mut user = UserHub {
                endpoint: endpoint.map(|url| url.parse().unwrap()),
                authorization: Some("Bearer t".to_owned()),
            };
            let warning = user.prepare_for_agent(hub).await.map_err(drop);
            let outcome = warning.map(|warning| (user.authorization.is_some(), warning.is_none()));
            assert_eq!(
                outcome,
                is_sent.map(|sent| (sent, sent)),
                "{endpoint:?} {hub:?}"
            );
        }
    }
}
