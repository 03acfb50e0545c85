//! Checks that the agent works, by sending requests as the runtime will.
//!
//! A runtime that points at a broken agent cannot pull anything, not even the agent's own image
//! (issue 739 of Spegel, another peer-to-peer mirror, is an example).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use darter_common::image::manifest_accept_header;
use darter_common::readable::sanitized;
use darter_common::terminal::print_to_stderr;
use darter_config::host::local_address;
use darter_config::{Config, HostPort, NODE_CERTIFICATE_FILE, TlsIdentity};
use darter_tools::admin_client::AdminArgs;
use darter_tools::client::RegistryClient;
use http::header::ACCEPT;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;

use super::args::{RegistryChoice, RuntimeKind};
use super::crio;
use super::names::{api_host, registry_name, same_registry};
use super::proxy::is_intercepted;
use super::setup::RuntimeSetup;

/// The time allowed for a new agent to become ready. Before it is ready, the agent looks for
/// members for up to three seconds.
const READY_TIMEOUT: Duration = Duration::from_secs(10);
const READY_POLL_INTERVAL: Duration = Duration::from_millis(200);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The time allowed for an agent to notice the CAs that `darter node configure` has imported from
/// the runtime (module `tls`), and to load them with a hot restart.
const CA_IMPORT_TIMEOUT: Duration = Duration::from_secs(15);
const CA_IMPORT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Checks that the agent is ready, that each registry for which the runtime is being configured
/// responds through the agent, and that the manifest of the image in `--probe` is available.
/// Returns the hosts that turn out not to be registries, each with an explanation. `has_new_cas`
/// says that `darter node configure` has just changed the CAs that the agent imports from the
/// runtime.
pub(super) async fn run(
    setup: &RuntimeSetup<'_>,
    has_new_cas: bool,
) -> anyhow::Result<Vec<(HostPort, String)>> {
    let runtime = setup.args.runtime;
    let registries = &setup.registries;
    let address = local_address(setup.config.admin.listen);
    let tls = None;
    let admin = RegistryClient::direct(address, tls);
    let started = Instant::now();
    loop {
        match get_status(&admin, "/readyz", &format!("the agent at {address}")).await? {
            StatusCode::OK => break,
            // The agent has just started.
            StatusCode::SERVICE_UNAVAILABLE if started.elapsed() < READY_TIMEOUT => {
                sleep(READY_POLL_INTERVAL).await
            }
            status => bail!("the agent is not ready: /readyz returned {status}"),
        }
    }
    let mut non_registries = Vec::new();
    for host in registries {
        let name = registry_name(host);
        let client = client_connecting_like_runtime(setup, host)?;
        // The agent cannot reach a registry with a new CA until its hot restart has loaded that CA,
        // so a failure is retried until `CA_IMPORT_TIMEOUT` has passed since `started`.
        let status = loop {
            let status = get_status(&client, &request_path(runtime, &name, "/v2/"), &name).await;
            let has_registry_responded = status
                .as_ref()
                .is_ok_and(|status| !status.is_server_error());
            if has_registry_responded || !has_new_cas || started.elapsed() > CA_IMPORT_TIMEOUT {
                break status?;
            }
            sleep(CA_IMPORT_POLL_INTERVAL).await;
        };
        let is_named_on_command_line = setup
            .args
            .registries
            .contains(&RegistryChoice::One(host.clone()));
        match status {
            // A 401 shows that the registry is reachable.
            StatusCode::OK | StatusCode::UNAUTHORIZED => {}
            // The agent's configuration may also name plain web servers. Such a host is an error
            // only if `--registry` names it.
            StatusCode::NOT_FOUND | StatusCode::FORBIDDEN | StatusCode::METHOD_NOT_ALLOWED
                if !is_named_on_command_line =>
            {
                let explanation = format!(
                    "left out: {name} answers /v2/ with {status}, so it is treated as a file \
                     server and not configured as a registry"
                );
                non_registries.push((host.clone(), explanation));
            }
            _ if is_unreachable_insecure_registry(setup, host).await => print_to_stderr(&format!(
                "{name} is in docker's insecure-registries, but is down, so it was not probed"
            )),
            _ => {
                let cause = latest_failure_suffix(setup, status)
                    .await
                    .unwrap_or_default();
                bail!("{name}: /v2/ returned {status} through the agent{cause}")
            }
        }
    }
    if !setup.includes_unnamed_registries && non_registries.len() == registries.len() {
        let explanations: Vec<_> = non_registries.into_iter().map(|(_, text)| text).collect();
        bail!(
            "the agent's configuration names no registry\n{}",
            explanations.join("\n")
        );
    }
    let Some(image) = &setup.args.probe else {
        return Ok(non_registries);
    };
    // If the agent also serves unnamed registries, the image's registry need not be in
    // `registries`.
    let image_registry = if setup.includes_unnamed_registries {
        image.split('/').next()
    } else {
        None
    };
    let image_registry: Option<HostPort> = image_registry.and_then(|host| host.parse().ok());
    let host_and_path = registries.iter().chain(&image_registry).find_map(|host| {
        manifest_path(image.strip_prefix(&registry_name(host))?).map(|path| (host, path))
    });
    let Some((host, path)) = host_and_path else {
        bail!("{image} is not an image of a configured registry");
    };
    let client = client_connecting_like_runtime(setup, host)?;
    match get_status(
        &client,
        &request_path(runtime, &registry_name(host), &path),
        image,
    )
    .await?
    {
        StatusCode::OK => Ok(non_registries),
        StatusCode::UNAUTHORIZED => {
            bail!("{image} requires credentials; --probe needs a public image")
        }
        status => bail!("{image}: the manifest request returned {status} through the agent"),
    }
}

/// Checks that the running agent presents the node's certificate, if the runtime is to expect it.
pub(super) async fn check_certificate(setup: &RuntimeSetup<'_>) -> anyhow::Result<()> {
    let Some(node) = &setup.certificate else {
        return Ok(());
    };
    let mut roots = rustls::RootCertStore::empty();
    roots.add(node.certificate.der().clone())?;
    let connector = TlsConnector::from(client_config(roots)?);
    let address = setup.proxy_address();
    let handshake = async {
        let stream = TcpStream::connect(address).await?;
        connector.connect(address.ip().into(), stream).await
    };
    match timeout(CONNECT_TIMEOUT, handshake).await {
        Ok(Ok(_)) => Ok(()),
        _ => bail!(
            "the agent at {address} does not present this node's certificate. It must be of this \
             release, and able to read {NODE_CERTIFICATE_FILE} in its cache directory"
        ),
    }
}

/// Returns the cause of the agent's latest failed request, as a suffix for an error message. The
/// agent does not tell clients the cause, so it is fetched from the admin port. Returns `None`
/// unless `status`, the response to the probe, is a server error.
async fn latest_failure_suffix(setup: &RuntimeSetup<'_>, status: StatusCode) -> Option<String> {
    if !status.is_server_error() {
        return None;
    }
    let misses = admin_port_client(setup).get("/api/v1/missed").await.ok()?;
    let latest = misses
        .as_array()?
        .iter()
        .find(|miss| miss["reason"] == "Failed")?;
    // The field `says` describes the failure in a sentence.
    let cause = latest["says"].as_str()?;
    Some(format!(": {}", sanitized(cause)))
}

/// Returns whether a host is probed only because docker lists it as an insecure registry, and is
/// unreachable even without the agent.
async fn is_unreachable_insecure_registry(setup: &RuntimeSetup<'_>, host: &HostPort) -> bool {
    let args = setup.args;
    // Without `--registry`, the hosts that are probed for docker are those whose TLS the agent
    // intercepts, and those in docker's `insecure-registries`.
    let is_only_listed_as_insecure = args.runtime == RuntimeKind::Docker
        && args.registries.is_empty()
        && !is_intercepted(&setup.config, host);
    let is_reachable = async |default_port: u16| {
        let connect = TcpStream::connect((host.host.as_str(), host.port.unwrap_or(default_port)));
        matches!(timeout(CONNECT_TIMEOUT, connect).await, Ok(Ok(_)))
    };
    is_only_listed_as_insecure && !is_reachable(80).await && !is_reachable(443).await
}

/// Converts `/REPOSITORY:TAG` or `/REPOSITORY@DIGEST` to a manifest path.
fn manifest_path(image: &str) -> Option<String> {
    let image = image.strip_prefix('/')?;
    let (repository, tag_or_digest) = image
        .split_once('@')
        .or_else(|| image.rsplit_once(':'))
        .unwrap_or((image, "latest"));
    // In `REPOSITORY:TAG@DIGEST`, runtimes ignore the tag.
    let repository = repository.split(':').next()?;
    let is_valid = |text: &str| {
        !text.is_empty()
            && text
                .bytes()
                .all(|b| b.is_ascii_alphanumeric() || b"/._-:".contains(&b))
    };
    (is_valid(repository) && is_valid(tag_or_digest))
        .then(|| format!("/v2/{repository}/manifests/{tag_or_digest}"))
}

/// Returns the path that a runtime requests from the agent.
fn request_path(runtime: RuntimeKind, registry: &str, path: &str) -> String {
    match runtime {
        RuntimeKind::Containerd => format!("{path}?ns={registry}"),
        RuntimeKind::Docker | RuntimeKind::Crio => path.to_owned(),
    }
}

/// Returns a client that connects as the runtime will, with the same trusted CAs.
pub(super) fn client_connecting_like_runtime(
    setup: &RuntimeSetup<'_>,
    host: &HostPort,
) -> anyhow::Result<RegistryClient> {
    let config = &setup.config;
    let agent_address = setup.proxy_address();
    let is_proxied = setup.uses_agent_as_proxy() && is_intercepted(config, host);
    match setup.args.runtime {
        RuntimeKind::Containerd => return mirror_client(setup, agent_address),
        RuntimeKind::Crio if !is_proxied => {
            let mut mirrors = crio::mirrors(config).into_iter();
            let mirror = mirrors.find(|mirror| same_registry(&mirror.registry, host));
            return mirror_client(setup, mirror.map_or(agent_address, |mirror| mirror.address));
        }
        RuntimeKind::Crio | RuntimeKind::Docker => {}
    }
    if config.proxy.tls.is_some() {
        bail!("the probe does not support a proxy over TLS (proxy.tls)");
    }
    // A host that is not intercepted is one of docker's insecure registries, and is probed over
    // plain HTTP.
    let identity = config
        .hijack
        .identity
        .as_deref()
        .filter(|_| is_intercepted(config, host));
    let tls = identity
        .map(|identity| tls_config(identity, config))
        .transpose()?;
    let port = host.port.unwrap_or(if tls.is_some() { 443 } else { 80 });
    Ok(RegistryClient {
        // For Docker Hub, the host to contact differs from the registry's name.
        host: api_host(host).to_owned(),
        port,
        tls,
        proxy: Some(agent_address),
        credentials: None,
    })
}

/// Returns a client for a port on which the agent is a mirror.
pub(super) fn mirror_client(
    setup: &RuntimeSetup<'_>,
    address: SocketAddr,
) -> anyhow::Result<RegistryClient> {
    let identity = setup.config.proxy.tls.as_deref();
    let tls = identity.map(|identity| tls_config(identity, &setup.config));
    Ok(RegistryClient::direct(address, tls.transpose()?))
}

/// Returns a client for the agent's admin port. `AdminArgs` has the methods that send requests.
pub(super) fn admin_port_client(setup: &RuntimeSetup<'_>) -> AdminArgs {
    AdminArgs {
        admin: local_address(setup.config.admin.listen),
        token_file: setup.config.admin.token_file.clone(),
    }
}

/// Returns a TLS configuration that trusts the system's roots, the CAs of the registries, and
/// `identity`. `identity` is the agent's CA for TLS interception, or the agent's own server
/// certificate (`proxy.tls`).
fn tls_config(
    identity: &TlsIdentity,
    config: &Config,
) -> anyhow::Result<Arc<rustls::ClientConfig>> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots.add_parsable_certificates(identity.chain.iter().cloned());
    // The agent intercepts the TLS of a newly configured registry only after it has reloaded its
    // configuration. Until then the probe sees the registry's own certificate, so it must trust the
    // registry's CA too.
    let registries = config.registries.values();
    roots.add_parsable_certificates(
        registries.flat_map(|registry| registry.ca_certificates.clone()),
    );
    let imported = config.imported_cas.by_server().into_iter();
    roots.add_parsable_certificates(imported.flat_map(|(_, cas)| cas));
    client_config(roots)
}

fn client_config(roots: rustls::RootCertStore) -> anyhow::Result<Arc<rustls::ClientConfig>> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let builder =
        rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
    let mut tls = builder
        .context("cannot set up TLS")?
        .with_root_certificates(roots)
        .with_no_client_auth();
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(tls))
}

/// Sends a GET and returns its status. `target` names the request in an error.
async fn get_status(
    client: &RegistryClient,
    path: &str,
    target: &str,
) -> anyhow::Result<StatusCode> {
    let headers =
        HeaderMap::from_iter([(ACCEPT, HeaderValue::try_from(manifest_accept_header())?)]);
    let response = client.request(Method::GET, path, headers).await;
    Ok(response.with_context(|| target.to_owned())?.status())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_overrides_a_tag() {
        let path = manifest_path("/team/app:1@sha256:ab");
        assert_eq!(path.as_deref(), Some("/v2/team/app/manifests/sha256:ab"));
    }
}
