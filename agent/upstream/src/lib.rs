//! Registries: passing a client's request on, and getting pieces of a blob on the client's behalf.
//!
//! The agent has no credentials of its own, unless the operator gives it a `login`. It asks the URL that its client asked, with the headers that the client
//! sent; what answers that with a redirect is followed (for blobs only), without the credentials as soon as it leads to
//! another origin. Nothing here looks into a blob: whether the bytes are right is found out in the store.
//!
//! Reading order: `target` (where a request goes), `headers` (what goes there), `pool` (over which connection),
//! `redirect` and `led` (where the bytes are), `fetch` (pieces), `limit` (how much at a time).

pub mod dial;
pub mod token;

mod body;
mod fetch;
mod headers;
mod led;
mod limit;
mod login;
mod pool;
mod redirect;
mod target;
mod version;

pub use body::{BodyError, ProxyBody};
pub use fetch::{BlobOrigin, FilePart, OriginError, RangeBody};
pub use fetch::{content_length, content_range, is_encoded};
pub use headers::{Credential, Redacted, strip_hop_by_hop};
pub use limit::FETCHES_MAX;
pub use login::{CREDENTIALS_BYTES_MAX, basic_credentials};
pub use redirect::Asked;
pub use target::{TargetError, resolve};
pub use version::FileVersion;

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use darter_common::host::HostPattern;
use darter_common::metrics::Metrics;
use darter_swarm::times;
use http::header::{HOST, PROXY_AUTHORIZATION};
use http::{HeaderMap, Method, Request, Response, StatusCode, Uri};
use hyper::body::{Body as _, Incoming};
use rustls_pki_types::CertificateDer;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep_until, timeout};

use crate::dial::egress::Egress;
use crate::dial::link::Link;
use crate::dial::proxies::Proxies;
use crate::dial::tls::{RegistryTls, SetupError};
use crate::dial::{DialError, Dialer};
use led::Led;
use limit::{Limits, Pause};
use login::Login;
use pool::{Key, Pool, Purpose};
use target::Target;

/// How long a registry may take to answer a HEAD, or a GET of anything but a blob: almost 30 s to connect ([`crate::dial`]), and the
/// 30 s that containerd waits for an answer.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a registry may take to answer any other request after its body last moved. Committing a large upload to an object
/// store takes minutes.
const UPLOAD_RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);

/// How one registry is talked to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegistryPolicy {
    /// Over plain HTTP, even where a URL says https.
    pub insecure_http: bool,
    /// Certificates that are trusted for this registry, beside the host's own roots.
    pub authorities: Vec<CertificateDer<'static>>,
}

/// What the registry side is built from.
#[derive(Clone, Debug, Default)]
pub struct Settings {
    /// Policies by the registries that they are for.
    pub policies: BTreeMap<HostPattern, RegistryPolicy>,
    /// Where this agent listens, which it never connects to.
    pub listeners: Vec<SocketAddr>,
    /// Hosts that may be on loopback or link-local addresses because somebody configured them by name; the hosts of
    /// `policies` are such hosts too.
    pub local_hosts: BTreeSet<HostPattern>,
}

/// Why there is no answer from upstream.
#[derive(Debug, thiserror::Error)]
pub enum UpstreamError {
    /// There can be no TLS. See [`SetupError`]; nothing started.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// The URL is not one to ask. The asker's mistake; never retried; nothing was sent.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// There is no connection. See [`DialError`]; nothing was sent.
    #[error(transparent)]
    Dial(#[from] DialError),
    /// The connection broke, or what came is not HTTP. May be retried; the request may have had its effect.
    #[error("the exchange with {host} failed")]
    Exchange {
        /// With whom.
        host: String,
        /// What the HTTP client says.
        #[source]
        source: hyper_util::client::legacy::Error,
    },
    /// It has asked to be left alone, and was. May be retried after that time; nothing was sent.
    #[error("{host} wants to be left alone for {retry_after:?}")]
    Busy {
        /// Who.
        host: String,
        /// How it said so: 429 or 503.
        status: StatusCode,
        /// For how long.
        retry_after: Duration,
    },
    /// The agent's own credentials are of no use. The operator's mistake; the registry gave nothing.
    #[error("the agent cannot log in at {host} with the credentials in credentials_file: {reason}")]
    Login {
        /// Where.
        host: String,
        /// Why not.
        reason: String,
    },
    /// No answer came in time. May be retried; the request may have had its effect.
    #[error("{host} did not answer in time")]
    TimedOut {
        /// Who.
        host: String,
    },
}

impl UpstreamError {
    /// Whether the registry is down or out of reach, as opposed to a request that this agent would not make.
    pub fn is_down(&self) -> bool {
        match self {
            Self::Setup(_) | Self::Target(_) | Self::Login { .. } => false,
            Self::Dial(error) => error.is_down(),
            Self::Exchange { .. } | Self::Busy { .. } | Self::TimedOut { .. } => true,
        }
    }

    /// Whether the dial filter or the URL rules declined: the asker's fault.
    pub fn is_refused(&self) -> bool {
        match self {
            Self::Target(_) => true,
            Self::Dial(error) => error.is_refused(),
            Self::Setup(_)
            | Self::Login { .. }
            | Self::Exchange { .. }
            | Self::Busy { .. }
            | Self::TimedOut { .. } => false,
        }
    }
}

/// The agent's side towards registries. One per agent; shared.
pub struct Upstream {
    egress: Arc<Egress>,
    insecure: Vec<HostPattern>,
    pool: Pool,
    limits: Limits,
    led: Led,
    logins: Vec<Login>,
    metrics: Arc<Metrics>,
}

impl Upstream {
    /// Builds it. Reads the host's own roots, so it blocks for a moment; and the environment, for a proxy.
    pub fn new(settings: Settings, metrics: Arc<Metrics>) -> Result<Self, UpstreamError> {
        let proxies = Proxies::from_environment(&settings.listeners);
        Self::through(proxies, settings, metrics)
    }

    /// The same with proxies from elsewhere.
    pub fn through(
        proxies: Proxies,
        settings: Settings,
        metrics: Arc<Metrics>,
    ) -> Result<Self, UpstreamError> {
        let private = settings
            .policies
            .iter()
            .filter(|(_, policy)| !policy.authorities.is_empty());
        let tls = RegistryTls::new(
            private.map(|(host, policy)| (host.clone(), &policy.authorities[..])),
        )?;
        Ok(Self::with_tls(proxies, settings, tls, metrics))
    }

    /// One that trusts whom `tls` trusts, whatever the settings say of CAs.
    pub fn with_tls(
        proxies: Proxies,
        settings: Settings,
        tls: RegistryTls,
        metrics: Arc<Metrics>,
    ) -> Self {
        let Settings {
            policies,
            listeners,
            mut local_hosts,
        } = settings;
        let mut insecure = Vec::new();
        for (host, _) in policies.iter().filter(|(_, policy)| policy.insecure_http) {
            tracing::warn!(registry = %host, "this registry is talked to without TLS, as configured");
            insecure.push(host.clone());
        }
        insecure.sort_by_key(|pattern| pattern.host.port.is_none());
        local_hosts.extend(policies.into_keys());
        let egress = Arc::new(Egress::new(
            Dialer::new(&listeners, local_hosts),
            proxies,
            tls,
        ));
        let pool = Pool::new(egress.clone());
        Self {
            egress,
            insecure,
            pool,
            limits: Limits::new(),
            led: Led::new(),
            logins: Vec::new(),
            metrics,
        }
    }

    /// Reads everything below `via` with the credentials in `file`, whoever the client is.
    pub fn add_login(&mut self, via: &Uri, file: PathBuf) -> Result<(), UpstreamError> {
        self.logins.push(Login::new(self.target(via)?, file));
        Ok(())
    }

    /// Passes one request on to where its absolute URI says, streaming both bodies. Headers that belong to one
    /// connection are taken out on both ways, the host is the URI's, all else stays as it is. Redirects are answers.
    pub async fn send(
        &self,
        request: Request<ProxyBody>,
    ) -> Result<Response<Incoming>, UpstreamError> {
        let (mut head, body) = request.into_parts();
        let target = self.target(&head.uri)?;
        headers::strip_hop_by_hop(&mut head.headers);
        let mut response =
            if body.is_end_stream() && matches!(head.method, Method::GET | Method::HEAD) {
                self.ask(Purpose::Pass, &target, &head.method, &head.headers)
                    .await?
            } else {
                self.exchange(Purpose::Upload, &target, &head.method, head.headers, body)
                    .await?
            };
        headers::strip_hop_by_hop(response.headers_mut());
        Ok(response)
    }

    /// Opens a connection for a tunnel, through the same filter as everything else.
    pub async fn dial(&self, host: &str, port: u16) -> Result<Link, UpstreamError> {
        Ok(self.egress.open(host, port, None).await?)
    }

    /// `scheme://host:port` that `url` is really asked at, one spelling per registry.
    pub fn origin_of(&self, url: &Uri) -> Result<String, UpstreamError> {
        Ok(self.target(url)?.origin())
    }

    /// Waits for a turn to ask a registry something small. The turn ends when what is returned is dropped; none only if
    /// the agent is ending.
    pub async fn question(&self, registry: &str) -> Option<OwnedSemaphorePermit> {
        self.limits.question(registry).await
    }

    fn target(&self, url: &Uri) -> Result<Target, TargetError> {
        Target::new(url, &self.insecure)
    }

    /// A request without a body, with the agent's own credentials where it has some. The login with the longest path counts.
    async fn ask(
        &self,
        purpose: Purpose,
        target: &Target,
        method: &Method,
        headers: &HeaderMap,
    ) -> Result<Response<Incoming>, UpstreamError> {
        let covering = self
            .logins
            .iter()
            .filter_map(|login| Some((login, login.repository(target)?)));
        match covering.min_by_key(|(_, repository)| repository.len()) {
            Some(login) => {
                Box::pin(self.ask_logged_in(login, purpose, target, method, headers.clone())).await
            }
            None => self.ask_as_given(purpose, target, method, headers).await,
        }
    }

    /// A request without a body. None is made to who wants to be left alone. It is made once more if the connection was closed before
    /// an answer began, or led nowhere any more: a registry may close an idle connection at the very moment that it is used again, and a
    /// firewall may forget it.
    async fn ask_as_given(
        &self,
        purpose: Purpose,
        target: &Target,
        method: &Method,
        headers: &HeaderMap,
    ) -> Result<Response<Incoming>, UpstreamError> {
        let (origin, credential) = (target.origin(), Credential::named(headers));
        if let Some(Pause { status, until }) = self.limits.paused(&origin, credential) {
            let retry_after = until.saturating_duration_since(Instant::now());
            return Err(UpstreamError::Busy {
                host: target.host.clone(),
                status,
                retry_after,
            });
        }
        if purpose == Purpose::Blob && *method == Method::GET {
            self.metrics.registry_requests.inc();
        }
        let answer = match self
            .exchange(purpose, target, method, headers.clone(), ProxyBody::empty())
            .await
        {
            Err(UpstreamError::Exchange { source, .. }) if was_closed(&source) => {
                self.exchange(purpose, target, method, headers.clone(), ProxyBody::empty())
                    .await
            }
            answer => answer,
        }?;
        self.limits.heed(&origin, credential, &answer);
        Ok(answer)
    }

    async fn exchange(
        &self,
        purpose: Purpose,
        target: &Target,
        method: &Method,
        headers: HeaderMap,
        body: ProxyBody,
    ) -> Result<Response<Incoming>, UpstreamError> {
        let credential = Credential::named(&headers);
        let moved = body.moved();
        let patience = patience(purpose, method, target);
        let mut request = Request::new(body);
        *request.method_mut() = method.clone();
        *request.uri_mut() = target.uri.clone();
        *request.version_mut() = http::Version::HTTP_11;
        *request.headers_mut() = headers;
        // The client library writes the URI's host; a header that named another would reach another virtual host than
        // the one that was judged and that an authorization was noted for.
        request.headers_mut().remove(HOST);
        if !target.https
            && let Some(credentials) = self.egress.credentials(&target.host, target.port)
        {
            request
                .headers_mut()
                .insert(PROXY_AUTHORIZATION, credentials);
        }
        let answer = self
            .pool
            .client(Key {
                credential,
                purpose,
                ca: target.ca,
            })
            .request(request);
        let answered = match patience {
            Some(patience) => timeout(patience, answer).await.ok(),
            None => tokio::select! {
                answer = answer => Some(answer),
                () = quiet(moved) => None,
            },
        };
        match answered {
            Some(Ok(response)) => Ok(response),
            Some(Err(error)) => Err(failed(&target.host, error)),
            None => Err(UpstreamError::TimedOut {
                host: target.host.clone(),
            }),
        }
    }
}

/// How long the answer to a question may take. None for what changes something at the registry, which may take its time even
/// without a body: the end of an upload does.
fn patience(purpose: Purpose, method: &Method, target: &Target) -> Option<Duration> {
    match *method {
        // One that stands for another, Nexus for example, says nothing before it has the whole layer.
        Method::GET if purpose == Purpose::Blob || target.uri.path().contains("/blobs/") => {
            Some(times::WORK_MAX)
        }
        Method::GET | Method::HEAD => Some(QUESTION_TIMEOUT),
        _ => None,
    }
}

/// Ends when a body has not moved for [`UPLOAD_RESPONSE_TIMEOUT`].
async fn quiet(moved: tokio::sync::watch::Receiver<Instant>) {
    loop {
        let deadline = *moved.borrow() + UPLOAD_RESPONSE_TIMEOUT;
        if deadline <= Instant::now() {
            return;
        }
        sleep_until(deadline).await;
    }
}

/// What the HTTP client's error means: mostly the dialer's own.
fn failed(host: &str, error: hyper_util::client::legacy::Error) -> UpstreamError {
    match cause::<DialError>(&error) {
        Some(dial) => UpstreamError::Dial(dial.clone()),
        None => UpstreamError::Exchange {
            host: host.to_owned(),
            source: error,
        },
    }
}

/// Whether the connection ended, or was found to lead nowhere, before any of the answer came.
fn was_closed(error: &hyper_util::client::legacy::Error) -> bool {
    cause::<hyper::Error>(error)
        .is_some_and(|http| http.is_incomplete_message() || http.is_canceled())
        || cause::<std::io::Error>(error)
            .is_some_and(|error| error.kind() == std::io::ErrorKind::TimedOut)
}

/// The first error of this type behind another one.
fn cause<'a, T: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a T> {
    std::iter::successors(error.source(), |&error| error.source())
        .find_map(|error| error.downcast_ref())
}
