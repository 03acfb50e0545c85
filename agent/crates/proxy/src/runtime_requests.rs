//! Records which container runtime sends requests for which registry. Also answers the requests for
//! the *test image*, which `darter node configure` makes a runtime pull to see whether the
//! runtime's pulls go through the agent.

use darter_common::host::HostPort;
use darter_common::quirks;
use darter_common::runtime::{Runtime, is_connection_test_path};
use darter_metrics::Metrics;
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::{Method, StatusCode};

use crate::client_request::ClientRequest;
use crate::identify::inbound::Inbound;
use crate::outcome::{Reply, ServedFrom};
use crate::realm::REALM_PATH;
use crate::respond::registry_error;

/// An empty user and password, with which CRI-O answers a Basic challenge if it has no credentials.
/// See `setupRequestAuth` in
/// <https://github.com/containers/image/blob/v5.34.0/docker/docker_client.go>
const EMPTY_CREDENTIALS: &[u8] = b"Basic Og==";

/// Returns the runtime that has sent a request, if it may be this host's own runtime. Runtimes in
/// pods and on other hosts send the same `User-Agent`, but their requests say nothing about this
/// node's pulls. The host's runtime connects from this host to the *runtime address*, which is
/// loopback, or the agent's listen address if that is one specific IP address. `darter node
/// configure` writes the runtime address into the runtime's configuration.
pub(crate) fn sender_if_host_runtime(head: &Parts, inbound: &Inbound) -> Option<Runtime> {
    let runtime = quirks::runtime(&head.headers)?;
    // Each port of `registry_mirror.listeners` mirrors a single registry, which
    // `inbound.mirror_port_registry` names. `darter node configure` points only CRI-O and podman at
    // such ports. It points no runtime at the port `endpoints.listen`, where
    // `inbound.endpoints_only` is set.
    let is_configured_port = match runtime {
        Runtime::Containerd | Runtime::Docker => inbound.mirror_port_registry.is_none(),
        Runtime::Crio | Runtime::Podman => true,
    };
    (inbound.is_at_runtime_address && is_configured_port && !inbound.endpoints_only)
        .then_some(runtime)
}

/// Records whether CRI-O signs in with credentials at a port on which the agent is its mirror.
/// `head` must be a request of CRI-O. CRI-O does not send a pod's pull secret to a mirror, so any
/// credentials here are the node's. They let every pod pull private images, and a health check
/// warns of that.
pub(crate) fn record_crio_mirror_sign_in(head: &Parts, inbound: &Inbound, metrics: &Metrics) {
    let Some(mirror_address) = inbound
        .agent_address
        .filter(|_| inbound.is_addressed_to_agent(head))
    else {
        return;
    };
    let authorization = head.headers.get(AUTHORIZATION);
    let basic_authorization = authorization.filter(|value| value.as_bytes().starts_with(b"Basic "));
    let has_credentials = match basic_authorization {
        Some(basic_authorization) => basic_authorization.as_bytes() != EMPTY_CREDENTIALS,
        // `REALM_PATH` is where clients ask the agent for tokens. A POST there carries a refresh
        // token, and a GET without Basic credentials is anonymous.
        None if head.uri.path().starts_with(REALM_PATH) => head.method == Method::POST,
        None => return,
    };
    metrics
        .runtime_requests
        .record_sign_in(mirror_address, has_credentials);
}

/// Records a runtime's request, if it is for a registry.
pub(crate) fn record(runtime: Runtime, client_request: &ClientRequest, metrics: &Metrics) {
    if client_request.registry_resource().is_some()
        && let Ok(registry) = client_request.named_server.authority().parse::<HostPort>()
    {
        let registry = registry.image_name_host();
        metrics.runtime_requests.record(runtime, registry);
    }
}

/// Returns the reply to a request for the test image, or `None` for any other request. Because the
/// agent replies itself, it asks no registry for that image, and `darter status` counts no failed
/// request.
pub(crate) fn reply_for_test_image(
    client_request: &ClientRequest,
    metrics: &Metrics,
) -> Option<Reply> {
    if !client_request.is_read() || !is_connection_test_path(client_request.requested_url.path()) {
        return None;
    }
    // docker and CRI-O begin the test with `/v2/`. That request names no image, so it has gone to
    // the registry, which has responded with a challenge. The agent has recorded the challenge in
    // two places, and must remove it from both. A health check would report the entry in
    // `mirror_challenges` as a failed sign-in. `darter why` would take the entry in `challenges`
    // for the refusal of a private image.
    let host = client_request.contacted_server.authority();
    metrics.misses.mirror_challenges.forget_challenge(&host);
    metrics
        .misses
        .challenges
        .forget_challenge_without_image(&host);
    let message = "this image only tests the connection to darter";
    let response = registry_error(StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN", message);
    Some(Reply::new(response, ServedFrom::NotSwarmContent))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_common::server::Server;

    use super::*;

    fn request(method: Method, uri: &str, headers: &[(&str, &str)]) -> Parts {
        let mut request = http::Request::builder().method(method).uri(uri);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).unwrap().into_parts().0
    }

    #[test]
    fn only_a_client_at_its_runtimes_address_is_the_hosts_runtime() {
        for (client, is_at_runtime_address, is_mirror_port, expected) in [
            ("docker/28", true, false, Some(Runtime::Docker)),
            ("docker/28", false, false, None),
            ("docker/28", true, true, None),
            ("containerd/2", true, true, None),
            ("cri-o/1.34", true, true, Some(Runtime::Crio)),
            ("cri-o/1.34", false, true, None),
        ] {
            let inbound = Inbound {
                is_at_runtime_address,
                mirror_port_registry: is_mirror_port.then(|| Server::https("r.example").unwrap()),
                ..Inbound::default()
            };
            let head = request(Method::GET, "/v2/", &[("user-agent", client)]);
            assert_eq!(
                sender_if_host_runtime(&head, &inbound),
                expected,
                "{client}"
            );
        }
    }

    #[test]
    fn a_sign_in_with_credentials_stays_recorded_until_crio_signs_in_without_any() {
        let metrics = Metrics::default();
        let inbound = Inbound {
            agent_address: "127.0.0.1:65002".parse().ok(),
            ..Inbound::default()
        };
        let realm_path = format!("{REALM_PATH}a/b");
        let credentials = [("authorization", "Basic Y2k6cHc=")];
        // The rows share `metrics`, so a request that is no sign-in keeps the result of the row
        // before. The first row is no sign-in at a mirror, because its absolute URL makes it a
        // request to an HTTP proxy.
        for (method, uri, headers, has_credentials) in [
            (Method::GET, "http://r.example/v2/", &credentials[..], false),
            (Method::GET, &realm_path, &credentials, true),
            (Method::GET, "/v2/", &[], true),
            (Method::GET, "/v2/", &[("authorization", "Bearer a")], true),
            (Method::GET, &realm_path, &[], false),
            (Method::POST, &realm_path, &[], true),
            (
                Method::GET,
                "/v2/",
                &[("authorization", "Basic Og==")],
                false,
            ),
        ] {
            record_crio_mirror_sign_in(&request(method, uri, headers), &inbound, &metrics);
            let mirrors = metrics.runtime_requests.mirrors_with_credentials();
            assert_eq!(!mirrors.is_empty(), has_credentials, "{uri} {headers:?}");
        }
    }
}
