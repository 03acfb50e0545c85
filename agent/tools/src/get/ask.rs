//! The two ways to ask for a file: through the agent, and at its source.

use std::time::Duration;

use darter_common::headers::FILE_MARK;
use darter_common::readable::chain;
use darter_upstream::dial::DialError;
use darter_upstream::{OriginError, Upstream, UpstreamError};
use http::header::{HeaderMap, HeaderValue};
use http::{Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Collected, Empty, Limited};
use hyper::body::Incoming;
use tokio::time::timeout;

use super::options::Options;
use super::output::OutputError;
use crate::client::ask_proxy;

/// How long the agent's answer may take to begin. It asks the source first, which may be far away.
const AGENT_HEAD_MAX: Duration = Duration::from_secs(10);

/// How long it may pause then. An agent goes to the source itself after less than a second without peers.
const AGENT_PAUSE_MAX: Duration = Duration::from_secs(5);

/// How long a source may pause. Nobody else can help then, so this is longer.
const SOURCE_PAUSE_MAX: Duration = Duration::from_secs(30);

/// What an agent says behind a host's name if it does not connect there, though its users may (`proxy::respond`).
const NO_WAY: &[u8] = b" did not answer\n";

/// More than a host's name with these words.
const NO_WAY_BYTES_MAX: usize = 1024;

/// Whom to ask.
#[derive(Clone, Copy)]
pub(super) enum Way<'a> {
    /// The agent at this address.
    Agent(&'a str),
    /// The source itself.
    Source(&'a Upstream),
}

/// Why an answer did not bring the rest of a file. What has come is kept.
#[derive(Debug, thiserror::Error)]
pub(super) enum Trouble {
    /// There is no answer, or it stops or is too slow; the text is a sentence.
    #[error("{0}")]
    Broken(String),
    /// The answer is no file.
    #[error("{who} answered {status}")]
    Status {
        who: String,
        status: StatusCode,
        /// Whether the source has said so, whoever has passed it on.
        by_source: bool,
    },
    /// The file is another one than before.
    #[error("the file has changed at its source")]
    Changed,
    /// The disk's fault, not the network's.
    #[error(transparent)]
    Output(#[from] OutputError),
}

impl Trouble {
    pub(super) fn paused(who: &str, after: Duration) -> Self {
        Self::Broken(format!("{who} sent nothing for {} s", after.as_secs()))
    }
}

impl Way<'_> {
    /// Who is asked, for messages.
    pub(super) fn who(self, url: &Uri) -> String {
        match self {
            Self::Agent(_) => "the agent".to_owned(),
            Self::Source(_) => source(url),
        }
    }

    /// Why an answer is no file.
    pub(super) async fn refusal(self, url: &Uri, answer: Response<Incoming>) -> Trouble {
        let status = answer.status();
        let by_source = matches!(self, Self::Source(_)) || is_passed_on(answer).await;
        Trouble::Status {
            who: if by_source {
                source(url)
            } else {
                self.who(url)
            },
            status,
            by_source,
        }
    }

    /// How long an answer may pause.
    pub(super) fn pause_max(self) -> Duration {
        match self {
            Self::Agent(_) => AGENT_PAUSE_MAX,
            Self::Source(_) => SOURCE_PAUSE_MAX,
        }
    }

    /// Asks for the file.
    pub(super) async fn ask(
        self,
        url: &Uri,
        mut headers: HeaderMap,
        options: &Options,
    ) -> Result<Response<Incoming>, Trouble> {
        let address = match self {
            Self::Agent(address) => address,
            Self::Source(upstream) => {
                let asked = upstream.get(&Method::GET, url, headers).await;
                return Ok(asked
                    .map_err(|error| Trouble::Broken(explain(&error)))?
                    .response);
            }
        };
        headers.extend(mark(options).map(|mark| (FILE_MARK, mark)));
        let mut request = Request::new(Empty::new());
        *request.uri_mut() = url.clone();
        *request.headers_mut() = headers;
        match timeout(AGENT_HEAD_MAX, ask_proxy(address, request)).await {
            Ok(answer) => {
                answer.map_err(|error| Trouble::Broken(format!("there is no agent: {error:#}")))
            }
            Err(_) => Err(Trouble::paused(&self.who(url), AGENT_HEAD_MAX)),
        }
    }
}

fn source(url: &Uri) -> String {
    url.host().unwrap_or("the source").to_owned()
}

/// Whether an agent has passed on what the source refuses with. The source is not asked again then: a wrong password counts each time
/// towards the lock of an account, and a question too many towards a longer ban.
///
/// Other refusals may be the agent's own, or of a source that it alone sees under this name, and asking again does no harm.
async fn is_passed_on(answer: Response<Incoming>) -> bool {
    match answer.status() {
        StatusCode::UNAUTHORIZED | StatusCode::TOO_MANY_REQUESTS => true,
        StatusCode::FORBIDDEN => {
            let said = Limited::new(answer.into_body(), NO_WAY_BYTES_MAX).collect();
            let said = timeout(AGENT_PAUSE_MAX, said)
                .await
                .ok()
                .and_then(Result::ok)
                .map(Collected::to_bytes);
            !said.is_some_and(|said| said.ends_with(NO_WAY))
        }
        _ => false,
    }
}

/// What the agent is told of the file.
fn mark(options: &Options) -> Option<HeaderValue> {
    let mut form = form_urlencoded::Serializer::new(String::new());
    for (name, value) in [
        ("filter", &options.filter),
        ("identifier", &options.identifier),
    ] {
        if !value.is_empty() {
            form.append_pair(name, value);
        }
    }
    if let Some(digest) = &options.digest {
        form.append_pair("digest", &digest.to_string());
    }
    form.finish().try_into().ok()
}

/// Why a source gave no answer, for a person. The agent's own words speak of its configuration.
pub(super) fn explain(error: &OriginError) -> String {
    let OriginError::Unreachable(error) = error else {
        return chain(error);
    };
    match error {
        UpstreamError::Dial(DialError::Untrusted { host, .. }) => {
            format!(
                "{host} shows a certificate of no trusted CA; name the CA's file with --cacerts"
            )
        }
        UpstreamError::Dial(DialError::Plain { host, .. }) => {
            format!("{host} speaks HTTP, not HTTPS: ask for http://")
        }
        UpstreamError::Dial(DialError::Refused { host, reason }) => {
            format!("{host} is {reason}; nothing is fetched from there")
        }
        UpstreamError::Dial(DialError::Proxy {
            host,
            proxy,
            reason,
        }) => {
            format!(
                "no way to {host} through the proxy {proxy}, which the environment names: {}",
                chain(reason)
            )
        }
        error => chain(error),
    }
}
