//! Probes: the agent's own requests that show whether an upstream is up. A probe carries no headers
//! or credentials of a client, so clients cannot make it fail. A client influences only the probe
//! of a tag (`ProbeRole::ClientFallbackTag`), by choosing its path.
//!
//! A gateway, such as a load balancer, responds even if its back end is gone: with a 404, a 403 or
//! an HTML page. Some working upstreams give a probe such responses too. To tell a gateway from the
//! upstream, the agent records a *baseline*: what a probe gets while the upstream is serving
//! clients. The baseline is a fact, so a new node can get it from other members.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darter_common::clock::WallTime;
use darter_common::expiring::Expiring;
use darter_common::image::manifest_accept_header;
use darter_common::readable::error_chain;
use darter_common::registry::{RegistryPath, Resource};
use darter_common::server::Server;
use darter_facts::FactStore;
use darter_facts::check::Check;
use darter_facts::fact::{FactValue, Scope, Subject};
use darter_facts::peer_probe::ProbeRequest;
use darter_swarm::retry::ErrorClass;
use darter_upstream::{
    Auth, Credentials, Delegation, Upstream, UpstreamError, UpstreamRequestBody, content_length,
    error_class_of,
};
use http::header::{ACCEPT, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use serde_json::Value;
use tokio::time::timeout;

use crate::authorize::headers::{described_manifest, docker_content_digest, is_html_or_xml};

/// The limit on the upstreams for which probe results are remembered. Beyond it, the least recently
/// used upstream is forgotten.
pub(super) const UPSTREAMS_MAX: NonZeroUsize = NonZeroUsize::new(256).unwrap();

/// The limit on the body of a probe's response. A registry's error body is shorter than 1 KiB.
const BODY_BYTES_MAX: usize = 16 * 1024;

/// How long a probe waits for its response. The timeout for connecting is shorter, so a connection
/// attempt that hangs is reported as a failed dial and not as silence.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(35);

/// How long a client's request waits for a probe, such as the one that shows whether the request
/// was refused by a gateway.
pub(super) const PROBE_WAIT_MAX: Duration = Duration::from_secs(5);

/// A status that may be a gateway's replaces the baseline only after this many probes in a row have
/// differed from the baseline. Each of them is sent right after the upstream has served a client.
/// One probe is not enough, because an upstream that keeps crashing serves a client now and then.
const BASELINE_MISMATCHES_MIN: u8 = 5;

/// When another member asks this node to probe an upstream, this many probes must all fail before
/// the reply says that the upstream is down.
const PROBES_PER_MEMBER_REQUEST: u8 = 3;

/// The delay between those probes.
const MEMBER_PROBE_DELAY: Duration = Duration::from_secs(1);

/// How long the body of a response is awaited only so that its connection can be reused.
const UNUSED_BODY_TIMEOUT: Duration = Duration::from_millis(100);

/// Something that can be probed: a registry, a token service or a model hub.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ProbeTarget {
    /// The server whose configured CA verifies the connection, and among whose facts the baseline
    /// is stored. For a token service, this is the registry that uses the service.
    pub(crate) server: Server,
    /// A URL to which the upstream responds without credentials, if only with a refusal, and
    /// without charging a pull quota.
    pub(crate) url: Uri,
    pub(crate) role: ProbeRole,
}

/// The role that a probed upstream has in a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ProbeRole {
    /// The registry or hub to which the agent sends the request.
    ContactedServer,
    /// That registry's token service.
    TokenService,
    /// The registry behind a pull-through cache, to which a client turns by itself after an error.
    ClientFallback,
    /// A tag at that registry. Only an outage counts as a failure. A refusal or a 429 does not,
    /// because the probe is anonymous and the client may have credentials.
    ClientFallbackTag,
}

impl ProbeTarget {
    pub(crate) fn new(server: &Server, path: &str, role: ProbeRole) -> Option<Self> {
        Some(Self {
            server: server.clone(),
            url: server.url(path)?,
            role,
        })
    }

    /// Returns the target for a registry's token service at `url`.
    pub(crate) fn token_service(registry: &Server, url: Uri) -> Self {
        Self {
            server: registry.clone(),
            url,
            role: ProbeRole::TokenService,
        }
    }

    /// Returns the name under which logs and `darter status` show the upstream.
    pub(crate) fn name(&self) -> String {
        match (self.role, Server::from_url(&self.url)) {
            (ProbeRole::TokenService, Ok(host)) => {
                format!("{}{}", host.authority(), self.url.path())
            }
            _ => self.server.authority(),
        }
    }

    /// Returns the message that asks another member to probe this target.
    pub(super) fn to_member_request(&self) -> ProbeRequest {
        ProbeRequest {
            server: self.server.to_string(),
            url: self.url.to_string(),
        }
    }

    /// Returns where the baseline is stored among the facts.
    fn baseline_key(&self) -> (Scope, Subject) {
        let scope = Scope::for_server(&self.server);
        (
            scope,
            Subject::Check(Check::Baseline(self.url.path().to_owned())),
        )
    }
}

/// The reason that a probe has failed. The operator sees its text as the cause of an outage.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum ProbeError {
    #[error("a gateway answers {0} in its place")]
    Gateway(StatusCode),
    #[error("it answers {0}")]
    Status(StatusCode),
    #[error("{}", error_chain(&**.0))]
    Failed(Arc<UpstreamError>),
    #[error("it does not answer")]
    Silent,
}

impl ProbeError {
    /// Returns whether the network path or a proxy on it is broken. A rate limiter does not cause
    /// such a failure.
    pub(super) fn is_network_failure(&self) -> bool {
        match self {
            Self::Status(status) => matches!(status.as_u16(), 502 | 504),
            Self::Failed(error) => matches!(**error, UpstreamError::Dial(_)),
            Self::Gateway(_) | Self::Silent => false,
        }
    }
}

/// Sends probes, and records the baselines.
pub(crate) struct Prober {
    /// The HTTP client for all upstreams.
    upstream: Arc<Upstream>,
    facts: Arc<FactStore>,
    /// The number of probes in a row that have differed from each baseline. See
    /// [`BASELINE_MISMATCHES_MIN`].
    baseline_mismatches: Expiring<ProbeTarget, u8>,
}

impl Prober {
    pub(super) fn new(upstream: Arc<Upstream>, facts: Arc<FactStore>) -> Self {
        Self {
            upstream,
            facts,
            baseline_mismatches: Expiring::new(UPSTREAMS_MAX, Duration::MAX),
        }
    }

    /// Sends one probe. A status that may be a gateway's is compared with the baseline.
    pub(super) async fn probe(&self, target: &ProbeTarget) -> Result<(), ProbeError> {
        let Some(status) = self.send(target).await? else {
            return Ok(());
        };
        let is_gateway = if target.role == ProbeRole::ClientFallback {
            // The registry behind a pull-through cache counts as up only if its response is clearly
            // its own, so no baseline is consulted.
            true
        } else if self.rejects_probe_itself(target, status) {
            false
        } else {
            let baseline = self.baseline(target).await;
            baseline.is_some_and(|baseline| baseline != baseline_value(Some(status)))
        };
        if is_gateway {
            Err(ProbeError::Gateway(status))
        } else {
            Ok(())
        }
    }

    /// Returns whether a status means that the server rejects the probe's request or its client
    /// certificate. Such a status is no sign that the back end is gone. Gateways refuse a client
    /// certificate with 400, 403, or nginx's 495 and 496.
    fn rejects_probe_itself(&self, target: &ProbeTarget, status: StatusCode) -> bool {
        let (server_url, _) = self.build_request(target);
        let has_certificate = self.upstream.client_certificate_for(&server_url).is_some();
        matches!(status.as_u16(), 400 | 495 | 496)
            || (status == StatusCode::FORBIDDEN && has_certificate)
    }

    /// Sends one probe, and returns the head of the response without judging it.
    pub(crate) async fn probe_without_judging(
        &self,
        target: &ProbeTarget,
    ) -> Result<Response<()>, UpstreamError> {
        let (server_url, request) = self.build_request(target);
        let mut response = self
            .upstream
            .send_without_signing_in(&server_url, request)
            .await?;
        let body = Limited::new(&mut response, BODY_BYTES_MAX).collect();
        let _ = timeout(UNUSED_BODY_TIMEOUT, body).await;
        Ok(response.map(drop))
    }

    /// Probes an upstream on behalf of another member, and returns whether any of the probes has
    /// succeeded. Returns `None` if the request is malformed.
    pub(super) async fn probe_for_member(&self, request: ProbeRequest) -> Option<bool> {
        let target = ProbeTarget {
            server: Server::from_url(&request.server.parse().ok()?).ok()?,
            url: request.url.parse().ok()?,
            role: ProbeRole::ContactedServer,
        };
        // The last probe comes after the loop, because no delay follows it.
        for _ in 1..PROBES_PER_MEMBER_REQUEST {
            if self.probe(&target).await.is_ok() {
                return Some(true);
            }
            tokio::time::sleep(MEMBER_PROBE_DELAY).await;
        }
        Some(self.probe(&target).await.is_ok())
    }

    /// Probes an upstream. Returns the status with which a gateway responds in its place, if one
    /// does.
    pub(crate) async fn probe_for_gateway_status(
        &self,
        target: &ProbeTarget,
    ) -> Option<StatusCode> {
        // Without a baseline, no probe could tell a gateway from the upstream.
        self.baseline(target).await?;
        match timeout(PROBE_WAIT_MAX, self.probe(target)).await {
            Ok(Err(ProbeError::Gateway(status))) => Some(status),
            _ => None,
        }
    }

    /// Probes an upstream that has just served a client, and records the result as its baseline. If
    /// the status may be a gateway's and differs from the existing baseline, the result is
    /// `ProbeError::Gateway`, until enough probes in a row have differed (see
    /// [`BASELINE_MISMATCHES_MIN`]).
    pub(super) async fn record_baseline(&self, target: &ProbeTarget) -> Result<(), ProbeError> {
        let ambiguous_status = self.send(target).await?;
        let value = baseline_value(ambiguous_status);
        if let Some(status) = ambiguous_status
            && self
                .baseline(target)
                .await
                .is_some_and(|baseline| baseline != value)
        {
            let mismatches = self.baseline_mismatches.get(target).unwrap_or(0) + 1;
            if mismatches < BASELINE_MISMATCHES_MIN {
                self.baseline_mismatches.insert(target.clone(), mismatches);
                return Err(ProbeError::Gateway(status));
            }
        }
        self.set_baseline(target, value);
        Ok(())
    }

    /// Records a baseline whose `value` is encoded as by [`baseline_value`].
    pub(super) fn set_baseline(&self, target: &ProbeTarget, value: FactValue) {
        self.baseline_mismatches.remove(target);
        let (scope, subject) = target.baseline_key();
        self.facts.record(&scope, subject, value, WallTime::now());
    }

    /// Returns the baseline, and asks the other members if this node has none.
    async fn baseline(&self, target: &ProbeTarget) -> Option<FactValue> {
        let (scope, subject) = target.baseline_key();
        if self.facts.get(&scope, &subject).value().is_none() {
            self.facts.fetch(&scope, vec![subject.clone()]).await;
        }
        self.facts.get(&scope, &subject).value().cloned()
    }

    /// Records the manifest to which a probe has resolved a tag at the registry behind a
    /// pull-through cache. A client whose request fails at the pull-through cache pulls that image
    /// from the registry by itself. The fact keeps a later outage from giving the client an older
    /// image, which the pull-through cache has served for this tag before.
    fn record_tag(&self, target: &ProbeTarget, headers: &HeaderMap, sent_at: WallTime) {
        if let Some(path) = RegistryPath::parse(target.url.path())
            && let Resource::Tag(tag) = &path.resource
            && let Some(digest) = docker_content_digest(headers)
            && let Ok(Some(length)) = content_length(headers)
            && let Some(manifest_info) = described_manifest(digest, length, headers)
        {
            let scope = Scope {
                server: target.server.to_string(),
                // The prefix is the part of the path before `/v2/`, which is usually empty.
                repository: path.repository_with_path_prefix(),
            };
            let value = FactValue::Manifest(manifest_info);
            self.facts
                .record(&scope, Subject::Tag(tag.clone()), value, sent_at);
        }
    }

    /// Returns the root URL of `target.server`, which selects the CA and the client certificate,
    /// and the probe's request.
    fn build_request(&self, target: &ProbeTarget) -> (Uri, Request<Bytes>) {
        let mut request = Request::new(Bytes::new());
        *request.uri_mut() = target.url.clone();
        let user_agent = HeaderValue::from_static("darter-probe");
        request.headers_mut().insert(USER_AGENT, user_agent);
        let server_url = target.server.url("/").unwrap_or_default();
        request.extensions_mut().insert(Auth {
            certificate: self.upstream.client_certificate_for(&server_url),
            ..Auth::default()
        });
        (server_url, request)
    }

    /// Sends one probe. Returns `None` if the probe has succeeded whatever the baseline, usually
    /// because the response is clearly the upstream's own. Fails if there is no response, or if the
    /// status indicates an outage. Any other response may be a gateway's, and its status is
    /// returned.
    async fn send(&self, target: &ProbeTarget) -> Result<Option<StatusCode>, ProbeError> {
        let (server_url, mut request) = self.build_request(target);
        let sent_at = WallTime::now();
        let send_and_judge = async {
            let is_tag = target.role == ProbeRole::ClientFallbackTag;
            let is_fallback = is_tag || target.role == ProbeRole::ClientFallback;
            let response = if is_tag {
                *request.method_mut() = Method::HEAD;
                // The agent answers the registry's challenge, but without a password.
                let auth = request.extensions_mut().get_or_insert_default::<Auth>();
                auth.credentials = Credentials::Delegated(Delegation::ANONYMOUS);
                request.headers_mut().extend(
                    HeaderValue::try_from(manifest_accept_header()).map(|types| (ACCEPT, types)),
                );
                self.upstream
                    .send(request.map(|_| UpstreamRequestBody::empty()))
                    .await
            } else {
                // Unlike `Upstream::send`, `send_without_signing_in` answers no challenge, and
                // follows redirects only on the same server.
                self.upstream
                    .send_without_signing_in(&server_url, request)
                    .await
            };
            let response = match response {
                // The client contacts the registry behind a pull-through cache by itself, and may
                // trust a CA that the agent lacks. So an error that does not indicate an outage
                // counts as a successful probe.
                Err(error) if is_fallback && !error.error_class().is_outage_or_rate_limit() => {
                    return Ok(None);
                }
                response => response.map_err(|error| ProbeError::Failed(error.into()))?,
            };
            let status = response.status();
            if is_tag && status == StatusCode::OK {
                self.record_tag(target, response.headers(), sent_at);
            }
            // A 429 shows that the upstream is up.
            let is_from_upstream =
                is_clearly_from_upstream(&response) || status == StatusCode::TOO_MANY_REQUESTS;
            if !is_from_upstream
                && error_class_of(&response).is_some_and(ErrorClass::is_outage_or_rate_limit)
            {
                return Err(ProbeError::Status(status));
            }
            let body = Limited::new(response, BODY_BYTES_MAX).collect().await;
            let is_from_upstream = is_from_upstream
                || is_tag
                || body.is_ok_and(|body| is_registry_error(&body.to_bytes()));
            Ok(if is_from_upstream { None } else { Some(status) })
        };
        let result = timeout(RESPONSE_TIMEOUT, send_and_judge).await;
        result.unwrap_or(Err(ProbeError::Silent))
    }
}

/// Returns whether the head of a response shows that the upstream itself has sent it.
pub(super) fn is_clearly_from_upstream<B>(response: &Response<B>) -> bool {
    let status = response.status();
    status == StatusCode::UNAUTHORIZED
        || (status.is_success() && !is_html_or_xml(response.headers()))
}

/// Encodes a result of [`Prober::send`] as the value of a fact. `FactValue::Yes` stands for `None`:
/// the probe has succeeded whatever the baseline.
fn baseline_value(ambiguous_status: Option<StatusCode>) -> FactValue {
    match ambiguous_status {
        Some(status) => FactValue::Text(status.as_str().to_owned()),
        None => FactValue::Yes,
    }
}

/// Returns whether a body is an error in the format of the OCI distribution specification.
fn is_registry_error(body: &[u8]) -> bool {
    serde_json::from_slice::<Value>(body).is_ok_and(|error| error["errors"][0]["code"].is_string())
}
