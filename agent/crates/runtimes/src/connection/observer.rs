//! Reports which of a runtime's requests have arrived at the agent's ports. The module `connection`
//! needs that for its *test*, in which the runtime is told to pull an image that cannot exist.
//!
//! A running agent records those requests, and this module asks it for them. When the first agent
//! pod on a node starts, no agent runs yet. So this process, `darter pod containerd` in the pod's
//! init container, listens on those of the agent's ports that are free, for the duration of the
//! test. This process closes each connection without a response, and the runtime then turns to the
//! registry as it does while the agent is down.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use darter_common::lock::lock;
use darter_common::runtime::{CONNECTION_TEST_DIGEST, CONNECTION_TEST_REPOSITORY, Runtime};
use darter_config::HostPort;
use darter_metrics::RuntimeRequest;
use darter_proxy::NodeCertificate;
use darter_tools::admin_client::AdminArgs;
use darter_tools::client::RegistryClient;
use http::{HeaderMap, Method};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::timeout;
use url::form_urlencoded;

use crate::setup::RuntimeSetup;
use crate::{crio, probe};

/// The time allowed for a response of the agent, and for the first line of a request.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Limit on the bytes that are read of a request's first line.
const LINE_BYTES_MAX: u64 = 4096;

type SharedRegistrySet = Arc<Mutex<BTreeSet<String>>>;

/// Watches the agent's ports for the runtime's requests, from `start` on.
pub(super) struct Observer {
    runtime: Runtime,
    started_at: SystemTime,
    /// The client for the agent's admin port. `AdminArgs` has that port's address, and sends
    /// requests to it. `None` if this process listens on all of the watched ports itself.
    admin_client: Option<AdminArgs>,
    /// The registries whose requests have arrived at this process's own listeners.
    heard_registries: SharedRegistrySet,
    /// The tokio tasks of those listeners. Dropping the set closes their ports.
    _listeners: JoinSet<()>,
    /// A client for each port on which the agent is a mirror for CRI-O or podman. `finish` requests
    /// the test image with them. The list is empty if `admin_client` is `None`.
    mirror_clients: Vec<RegistryClient>,
}

impl Observer {
    /// Begins to watch. Fails unless every port that the runtime may use is watched, either by this
    /// process or by the agent.
    pub(super) async fn start(setup: &RuntimeSetup<'_>) -> anyhow::Result<Self> {
        let runtime = setup.runtime();
        let mirrors = match runtime {
            Runtime::Crio | Runtime::Podman => crio::mirrors(&setup.config),
            Runtime::Containerd | Runtime::Docker => Vec::new(),
        };
        // CRI-O's requests name no registry, but the agent has a port for each registry. So each
        // entry of `ports` has an address, and the registry that it stands for, if any.
        let mut ports: Vec<(SocketAddr, _)> = mirrors
            .iter()
            .map(|mirror| (mirror.address, Some(mirror.registry.clone())))
            .collect();
        // Without such mirrors, the runtime uses the agent's main port, which is for any registry.
        // That port serves both as a mirror and as an HTTP proxy.
        if ports.is_empty() {
            ports.push((setup.proxy_address(), None));
        }
        let heard_registries = SharedRegistrySet::default();
        let mut listeners = JoinSet::new();
        // With `proxy.tls`, the ports are left to the agent.
        if let Some(node) = setup.certificate.as_ref().filter(|_| setup.is_in_pod) {
            for (address, registry) in &ports {
                if let Ok(listener) = TcpListener::bind(address).await {
                    let certificate = node.certificate.clone();
                    let heard = heard_registries.clone();
                    listeners.spawn(listen(listener, certificate, registry.clone(), heard));
                }
            }
            // The agent of the previous pod may be unable to receive the runtime's requests.
            if listeners.is_empty() {
                probe::check_certificate(setup).await?;
            }
        }
        let admin_client = (listeners.len() < ports.len()).then(|| probe::admin_port_client(setup));
        let mirror_clients = mirrors
            .iter()
            .filter(|_| admin_client.is_some())
            .filter_map(|mirror| probe::mirror_client(setup, mirror.address).ok());
        let observer = Self {
            runtime,
            started_at: SystemTime::now(),
            mirror_clients: mirror_clients.collect(),
            admin_client,
            heard_registries,
            _listeners: listeners,
        };
        // This fails if a port is left to the agent to watch, but the agent cannot report requests.
        observer.requested_registries().await?;
        Ok(observer)
    }

    /// Returns the registries for which the runtime has sent a request. Each is spelled as in an
    /// image's name, such as `docker.io`.
    pub(super) async fn requested_registries(&self) -> anyhow::Result<BTreeSet<String>> {
        let mut registries = lock(&self.heard_registries).clone();
        if let Some(admin_client) = &self.admin_client {
            let response = timeout(TIMEOUT, admin_client.get("/api/v1/runtimes")).await;
            let response = response.context("the agent does not respond")??;
            // The agent reports each runtime's latest request for each registry.
            let mut requests: Vec<RuntimeRequest> = serde_json::from_value(response)?;
            requests.retain(|request| {
                request.runtime == self.runtime && request.has_arrived_since(self.started_at)
            });
            registries.extend(requests.into_iter().map(|request| request.registry));
        }
        Ok(registries)
    }

    /// Ends the test. docker and CRI-O begin a pull with `/v2/`, and the agent records the
    /// registry's challenge. A request for the test image tells the agent that the challenge
    /// belonged to the test, and the agent then forgets it. But if the token service refuses the
    /// runtime, the runtime never sends that request, and `darter why` would take the challenge for
    /// the refusal of a private image. So this function requests the test image too, in case the
    /// runtime has not.
    pub(super) async fn finish(
        self,
        setup: &RuntimeSetup<'_>,
        requested_registries: &BTreeSet<String>,
    ) {
        let path = format!("/v2/{CONNECTION_TEST_REPOSITORY}/manifests/{CONNECTION_TEST_DIGEST}");
        let mut clients = self.mirror_clients;
        for host in &setup.registries {
            if setup.uses_agent_as_proxy() && requested_registries.contains(&host.image_name_host())
            {
                clients.extend(probe::client_connecting_like_runtime(setup, host));
            }
        }
        for client in &clients {
            let _ = timeout(
                TIMEOUT,
                client.request(Method::HEAD, &path, HeaderMap::new()),
            )
            .await;
        }
    }
}

/// Accepts connections, and adds the registry that each is meant for to `heard_registries`. That is
/// `port_registry` if the port mirrors a single registry, and otherwise the registry that the
/// request names.
async fn listen(
    listener: TcpListener,
    certificate: NodeCertificate,
    port_registry: Option<HostPort>,
    heard_registries: SharedRegistrySet,
) {
    while let Ok((stream, _)) = listener.accept().await {
        let registry = match &port_registry {
            Some(registry) => Some(registry.clone()),
            None => timeout(TIMEOUT, read_ns_parameter(&certificate, stream))
                .await
                .ok()
                .flatten(),
        };
        lock(&heard_registries).extend(registry.as_ref().map(HostPort::image_name_host));
    }
}

/// Returns the registry that the `ns` parameter in the first line of a request names.
async fn read_ns_parameter(certificate: &NodeCertificate, stream: TcpStream) -> Option<HostPort> {
    let stream = certificate.accept(stream).await?;
    let mut line = String::new();
    let mut reader = BufReader::new(stream.take(LINE_BYTES_MAX));
    reader.read_line(&mut line).await.ok()?;
    let (_, query) = line.split(' ').nth(1)?.split_once('?')?;
    let (_, value) = form_urlencoded::parse(query.as_bytes()).find(|(name, _)| name == "ns")?;
    value.parse().ok()
}
