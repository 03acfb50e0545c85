//! The HTTP client for upstreams (`Upstream`): its settings, and the sending of one request with
//! its timeout and its single retry. An `Auth` says whose credentials a request uses. This is the
//! one place where the agent adds its password or token to the request, as a header.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use darter_common::headers::detach_from_read_buffer;
use darter_common::host::{HostPattern, HostPort};
use darter_common::server::Server;
use darter_common::table::LruTable;
use darter_metrics::Metrics;
use futures_util::future::BoxFuture;
use http::header::{AUTHORIZATION, HOST, PROXY_AUTHORIZATION};
use http::{HeaderMap, Method, Request, Response, Uri};
use http_body_util::Full;
use hyper::body::{Body as _, Incoming};
use rustls_pki_types::CertificateDer;
use tokio::time::{Instant, sleep_until, timeout};

use crate::accounts::Accounts;
use crate::auth::{Auth, Secret};
use crate::body::{UpstreamRequestBody, delay_body_until_continue};
use crate::certificate::{CertificateId, ClientCertificate, ClientCertificates};
use crate::credential_hash::CredentialHash;
use crate::credentials_file::CredentialsFile;
use crate::dial::egress::Egress;
use crate::dial::link::UpstreamStream;
use crate::dial::proxies::Proxies;
use crate::dial::tls::{PrivateCa, RegistryTls, TlsSetupError, client_certificate_error};
use crate::dial::{DialError, Dialer};
use crate::error::UpstreamError;
use crate::headers;
use crate::limit::UpstreamLimits;
use crate::pool::{ConnectionPools, PoolKey, Purpose};
use crate::redirect_cache::RedirectCache;
use crate::request::{UpstreamRequest, VerbatimHeaders};
use crate::target::{TargetError, UpstreamTarget};

/// How long the response to a GET or HEAD may take to begin. A request without a response normally
/// ends earlier, when its client times out. The limit is so long because a pull-through cache such
/// as Nexus sends nothing until it has the whole content.
const READ_RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);

/// How long the response to any other request may take to begin, counted from the last activity of
/// the request's body. Committing a large upload to an object store takes minutes.
const UPLOAD_RESPONSE_TIMEOUT: Duration = Duration::from_secs(600);

/// The most entries in [`Upstream::last_granted_at`]. Beyond it, the least recently used entry is
/// evicted, and the crate `proxy` has to ask the upstream for that grant again.
const GRANT_TIMES_MAX: usize = 4096;

/// The function that is called when a registry refuses a request even after a token refresh (see
/// [`Upstream::set_refusal_after_refresh_listener`]).
type RefusalListener =
    dyn Fn(UpstreamRequest, Response<Bytes>) -> BoxFuture<'static, ()> + Send + Sync;

/// The connection settings for one registry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConnectionPolicy {
    /// Use plain HTTP, even for https URLs.
    pub insecure_http: bool,
    /// Certificates trusted for this registry in addition to the system roots.
    pub ca_certificates: Vec<CertificateDer<'static>>,
    /// The client certificate, for the requests whose [`Auth`] allows it.
    pub client_certificate: Option<ClientCertificate>,
}

/// The settings of an `Upstream`.
#[derive(Clone, Debug, Default)]
pub struct UpstreamSettings {
    /// How to connect to each registry.
    pub policies: BTreeMap<HostPattern, ConnectionPolicy>,
    /// Further CAs for single servers. Unlike an entry in `policies`, an entry here does not allow
    /// the agent to connect to the host at a loopback or link-local address.
    pub extra_ca_certificates: Vec<(HostPort, Vec<CertificateDer<'static>>)>,
    /// The addresses on which this agent listens. It never connects to them.
    pub own_listen_addresses: Vec<SocketAddr>,
    /// The hosts to which the agent may connect even at a loopback or link-local address. The hosts
    /// in `policies` are included automatically.
    pub hosts_allowed_local_addresses: BTreeSet<HostPattern>,
    /// The resolv.conf that names the Kubernetes cluster's DNS, which resolves the host names of
    /// Kubernetes Services.
    pub cluster_resolv_conf: Option<PathBuf>,
}

impl UpstreamSettings {
    /// Returns the private CAs of each host that has any.
    fn private_cas(&self) -> BTreeMap<HostPattern, Vec<CertificateDer<'static>>> {
        let policies = self.policies.iter();
        let mut cas_by_host: BTreeMap<_, _> = policies
            .filter(|(_, policy)| !policy.ca_certificates.is_empty())
            .map(|(host, policy)| (host.clone(), policy.ca_certificates.clone()))
            .collect();
        for (host, extra) in &self.extra_ca_certificates {
            // `RegistryTls` uses only one entry for a server, and prefers `host:port` to `host`. A
            // new entry for `host:port` hides the one for `host`, and so must include its CAs.
            let any_port = HostPort {
                port: None,
                ..host.clone()
            };
            let inherited = cas_by_host
                .get(&any_port.into())
                .cloned()
                .unwrap_or_default();
            cas_by_host
                .entry(host.clone().into())
                .or_insert(inherited)
                .extend_from_slice(extra);
        }
        cas_by_host
    }
}

/// The HTTP client for all upstreams. An agent has one shared instance.
pub struct Upstream {
    /// Opens the connections: it has the dialer, the outbound proxies and the TLS configuration.
    pub(crate) egress: Arc<Egress>,
    pub(crate) plain_http_hosts: Vec<HostPattern>,
    pub(crate) pool: ConnectionPools,
    pub(crate) limits: UpstreamLimits,
    pub(crate) redirects: RedirectCache,
    pub(crate) credentials_files: Vec<CredentialsFile>,
    pub(crate) accounts: Accounts,
    pub(crate) refusal_after_refresh_listener: OnceLock<Box<RefusalListener>>,
    /// When an upstream last granted a request, by sending the content or a redirect to it. The key
    /// is [`UpstreamRequest::url_and_credentials_hash`]. The crate `proxy` adds the times that
    /// other members have reported.
    pub last_granted_at: LruTable<blake3::Hash, Instant, GRANT_TIMES_MAX>,
    pub(crate) metrics: Arc<Metrics>,
}

/// One HTTP request, as it is about to be sent.
#[derive(Clone, Copy)]
pub(crate) struct Outgoing<'a> {
    /// Requests with different purposes use different connections.
    pub(crate) purpose: Purpose,
    pub(crate) target: &'a UpstreamTarget,
    pub(crate) method: &'a Method,
    pub(crate) headers: &'a HeaderMap,
    /// The password or token that the agent adds.
    pub(crate) authorization: Option<&'a Secret>,
    /// Set if the connection may present a client certificate.
    pub(crate) client_certificate: Option<CertificateId>,
}

impl Upstream {
    /// Creates a client with the outbound HTTP proxies that the environment names. Blocks briefly
    /// to load the system's root certificates.
    pub fn new(settings: UpstreamSettings, metrics: Arc<Metrics>) -> Result<Self, TlsSetupError> {
        let proxies = Proxies::from_environment(&settings.own_listen_addresses);
        Self::with_proxies(proxies, settings, metrics)
    }

    /// Creates a client with the given outbound HTTP proxies.
    pub fn with_proxies(
        proxies: Proxies,
        settings: UpstreamSettings,
        metrics: Arc<Metrics>,
    ) -> Result<Self, TlsSetupError> {
        let private_cas = settings.private_cas();
        let cas_by_host = private_cas
            .iter()
            .map(|(host, cas)| (host.clone(), cas.as_slice()));
        let tls = RegistryTls::new(cas_by_host)?;
        Ok(Self::with_tls(proxies, settings, tls, metrics))
    }

    /// Creates a client with the given TLS configuration, ignoring the CAs in `settings`.
    pub fn with_tls(
        proxies: Proxies,
        settings: UpstreamSettings,
        tls: RegistryTls,
        metrics: Arc<Metrics>,
    ) -> Self {
        let mut local_hosts = settings.hosts_allowed_local_addresses;
        let mut plain_http_hosts = Vec::new();
        let mut certificates = Vec::new();
        for (host, policy) in settings.policies {
            if policy.insecure_http {
                tracing::warn!(
                    registry = %host,
                    "using plain HTTP for this registry, as configured"
                );
                plain_http_hosts.push(host.clone());
            }
            if let Some(certificate) = policy.client_certificate {
                certificates.push((host.clone(), certificate));
            }
            local_hosts.insert(host);
        }
        // A pattern with a port is more specific, so it comes first.
        plain_http_hosts.sort_by_key(|pattern| pattern.host.port.is_none());
        let egress = Arc::new(Egress {
            dialer: Dialer::new(&settings.own_listen_addresses, local_hosts)
                .with_cluster_dns(settings.cluster_resolv_conf.as_deref()),
            proxies,
            tls,
            certificates: ClientCertificates::new(certificates),
        });
        Self {
            egress,
            plain_http_hosts,
            pool: ConnectionPools::default(),
            limits: UpstreamLimits::default(),
            redirects: RedirectCache::new(),
            credentials_files: Vec::new(),
            accounts: Accounts::new(),
            refusal_after_refresh_listener: OnceLock::new(),
            last_granted_at: LruTable::default(),
            metrics,
        }
    }

    /// Registers `file` as the credentials for the pull-through cache at `via`. They are used for a
    /// GET or HEAD of a URL below `via`, if the request's [`Auth`] allows it.
    pub fn add_credentials_file(&mut self, via: &Uri, file: PathBuf) -> Result<(), UpstreamError> {
        let file = CredentialsFile::new(self.target(via)?, file);
        self.credentials_files.push(file);
        Ok(())
    }

    /// Returns whether `url` is at a pull-through cache that has a credentials file.
    #[must_use]
    pub fn has_credentials_file_for(&self, url: &Uri) -> bool {
        let mut files = self.credentials_files.iter();
        self.target(url)
            .is_ok_and(|target| files.any(|file| file.covers(&target)))
    }

    /// Returns whether the agent has a login at an outbound proxy.
    #[must_use]
    pub fn has_proxy_login(&self) -> bool {
        self.egress.proxies.has_login
    }

    /// Returns whether a request for `url` would use that login.
    #[must_use]
    pub fn needs_proxy_login(&self, url: &Uri) -> bool {
        self.server_of(url)
            .is_ok_and(|server| self.egress.proxy_authorization(&server).is_some())
    }

    /// Returns whether a tunnel to `server`, which has the scheme `https`, would use that login.
    #[must_use]
    pub fn tunnel_needs_proxy_login(&self, server: &Server) -> bool {
        self.egress.proxy_authorization(server).is_some()
    }

    /// Returns the node's client certificate for the server of `url`, if it has one.
    #[must_use]
    pub fn client_certificate_for(&self, url: &Uri) -> Option<CertificateId> {
        let certificates = &self.egress.certificates;
        if certificates.is_empty() {
            return None;
        }
        let server = self.server_of(url).ok()?;
        Some(certificates.for_server(&server)?.id)
    }

    /// Forwards a request to its absolute URI, streaming both bodies. Hop-by-hop headers are
    /// removed in both directions. `Host` comes from the URI, unless the extension
    /// [`VerbatimHeaders`] says that the client has signed the headers, as S3 clients do. Nothing
    /// else changes unless the agent signs in, and redirects are not followed.
    ///
    /// The request may have an [`Auth`] as an extension. The agent signs in only for a GET or HEAD
    /// without a body.
    pub async fn send(
        &self,
        request: Request<UpstreamRequestBody>,
    ) -> Result<Response<Incoming>, UpstreamError> {
        let (mut head, body) = request.into_parts();
        let mut target = self.target(&head.uri)?;
        target.is_verbatim = head.extensions.get::<VerbatimHeaders>().is_some();
        headers::strip_hop_by_hop(&mut head.headers);
        let auth = head.extensions.remove::<Auth>().unwrap_or_default();
        let is_read = body.is_end_stream() && matches!(head.method, Method::GET | Method::HEAD);
        let mut response = if is_read {
            let purpose = Purpose::of_forwarded_read(&head.uri);
            self.send_read(purpose, &target, &head.method, &head.headers, &auth)
                .await?
        } else {
            let request = Outgoing {
                purpose: Purpose::Upload,
                target: &target,
                method: &head.method,
                headers: &head.headers,
                authorization: None,
                client_certificate: auth.certificate,
            };
            self.exchange(request, body).await?
        };
        headers::strip_hop_by_hop(response.headers_mut());
        Ok(response)
    }

    /// Opens a connection for a client's `CONNECT` tunnel. As for every request,
    /// [`crate::dial::filter`] decides which addresses are allowed.
    pub async fn dial_for_tunnel(
        &self,
        host: &str,
        port: u16,
    ) -> Result<UpstreamStream, UpstreamError> {
        Ok(self.egress.connect_tunnel(host, port).await?)
    }

    /// Returns whether requests for two URLs go to the same server.
    pub fn is_same_server(&self, one: &Uri, other: &Uri) -> bool {
        let server = self.server_of(one).ok();
        server.is_some() && server == self.server_of(other).ok()
    }

    /// Returns the server that a request for `url` actually goes to.
    pub fn server_of(&self, url: &Uri) -> Result<Server, UpstreamError> {
        Ok(self.target(url)?.server)
    }

    pub(crate) fn target(&self, url: &Uri) -> Result<UpstreamTarget, TargetError> {
        UpstreamTarget::new(url, &self.plain_http_hosts)
    }

    /// Returns the private CA of the registry whose redirect or challenge has named `target`, or
    /// else the CA that is configured for `target` itself. A registry's CA usually also signs the
    /// certificates of its token service, and of the storage server to which it redirects
    /// downloads. If a CA is configured for `target` itself, `RegistryTls::start_tls` trusts that
    /// CA in place of the registry's.
    pub(crate) fn private_ca(&self, target: &UpstreamTarget) -> Option<PrivateCa> {
        let server = &target.server;
        let configured_ca = || self.egress.tls.private_ca(server.host(), server.port());
        target.inherited_ca.or_else(configured_ca)
    }

    /// Sends a request that changes nothing at its upstream.
    ///
    /// The request is retried once if the connection is closed or reset, or times out, before the
    /// response begins. A registry may close an idle connection just as it is reused, and a
    /// firewall may have forgotten the connection.
    pub(crate) async fn send_retrying_once(
        &self,
        request: Outgoing<'_>,
        body: Bytes,
    ) -> Result<Response<Incoming>, UpstreamError> {
        if request.purpose == Purpose::DownloadOrAccessCheck && *request.method == Method::GET {
            self.metrics.registry_requests.inc();
        }
        let send = || self.exchange(request, UpstreamRequestBody::new(Full::new(body.clone())));
        match send().await {
            Err(UpstreamError::HttpTransport { source, .. })
                if was_closed_or_timed_out(&source) =>
            {
                send().await
            }
            response => response,
        }
    }

    /// Sends a request once, on a connection for its credentials, and awaits the response's head.
    async fn exchange(
        &self,
        request: Outgoing<'_>,
        body: UpstreamRequestBody,
    ) -> Result<Response<Incoming>, UpstreamError> {
        let Outgoing {
            purpose,
            target,
            method,
            client_certificate: certificate,
            ..
        } = request;
        let mut headers = request.headers.clone();
        if let Some(authorization) = request.authorization {
            headers.insert(AUTHORIZATION, authorization.expose().clone());
        }
        // A server may authenticate a whole connection by the credentials of one request. So
        // requests share a connection only if they have the same hash of all credentials that a
        // server could use in that way.
        let credentials_hash = if target.is_verbatim {
            CredentialHash::of_verbatim_headers(&headers)
        } else {
            purpose.connection_credentials_hash(&target.uri, headers.clone())
        };
        // hyper sets `Host` from the URI. Another value would reach a different virtual host from
        // the one that was checked and authorized.
        if !target.is_verbatim {
            headers.remove(HOST);
        }
        // An outbound proxy reads a plain HTTP request itself, so the request carries the
        // credentials for that proxy. For HTTPS, they are in the `CONNECT` request instead.
        if !target.server.is_https()
            && let Some(for_proxy) = self.egress.proxy_authorization(&target.server)
        {
            headers.insert(PROXY_AUTHORIZATION, for_proxy);
        }
        let last_activity = body.last_activity();
        let mut request = Request::new(body);
        *request.method_mut() = method.clone();
        *request.uri_mut() = target.uri.clone();
        *request.headers_mut() = headers;
        delay_body_until_continue(&mut request);
        let key = PoolKey {
            credentials: credentials_hash,
            purpose,
            ca: self.private_ca(target),
            certificate,
            is_verbatim: target.is_verbatim,
        };
        let response = self.pool.client(&self.egress, key).request(request);
        let result = match *method {
            Method::GET | Method::HEAD => timeout(READ_RESPONSE_TIMEOUT, response).await.ok(),
            // Any other request can be slow even without a body, as when an upload is committed.
            _ => tokio::select! {
                response = response => Some(response),
                () = wait_until_transfer_is_idle(|| *last_activity.borrow(), UPLOAD_RESPONSE_TIMEOUT) => None,
            },
        };
        match result {
            Some(Ok(mut response)) => {
                // The values are copied, so that a cached header does not keep the connection's
                // read buffer alive.
                detach_from_read_buffer(response.headers_mut());
                Ok(response)
            }
            Some(Err(error)) => Err(to_upstream_error(&target.server, error)),
            None => Err(UpstreamError::TimedOut {
                host: target.server.host().to_owned(),
            }),
        }
    }
}

/// Completes once an upload or a tunnel has been idle for `idle_timeout`. `active_at` returns the
/// time of its last activity.
pub async fn wait_until_transfer_is_idle(active_at: impl Fn() -> Instant, idle_timeout: Duration) {
    loop {
        let deadline = active_at() + idle_timeout;
        if deadline <= Instant::now() {
            return;
        }
        sleep_until(deadline).await;
    }
}

/// Converts hyper's error, which usually wraps a dial error.
fn to_upstream_error(server: &Server, error: hyper_util::client::legacy::Error) -> UpstreamError {
    let host = server.host();
    // With TLS 1.3, a server's refusal of the client certificate arrives in place of the response.
    let refusal =
        cause(&error).and_then(|cause| client_certificate_error(host, server.port(), cause));
    match cause::<DialError>(&error).cloned().or(refusal) {
        Some(dial) => UpstreamError::Dial(dial),
        None => UpstreamError::HttpTransport {
            host: host.to_owned(),
            source: error,
        },
    }
}

/// Returns whether the connection was closed or reset, or has timed out, before the response began.
fn was_closed_or_timed_out(error: &hyper_util::client::legacy::Error) -> bool {
    use std::io::ErrorKind::{BrokenPipe, ConnectionReset, TimedOut};

    cause::<hyper::Error>(error)
        .is_some_and(|http| http.is_incomplete_message() || http.is_canceled())
        || cause::<std::io::Error>(error)
            .is_some_and(|error| matches!(error.kind(), ConnectionReset | BrokenPipe | TimedOut))
}

/// Returns the first cause of `error` that has this type.
pub(crate) fn cause<'a, T: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a T> {
    std::iter::successors(error.source(), |&error| error.source())
        .find_map(|error| error.downcast_ref())
}
