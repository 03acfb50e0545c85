//! Notes which container runtime sends requests for which registry, and answers the test with which
//! `darter node configure` makes a runtime send one.

use darter_common::host::HostPort;
use darter_common::metrics::Metrics;
use darter_common::runtime::{Runtime, is_test_path};
use http::StatusCode;

use crate::client_request::ClientRequest;
use crate::outcome::{Reply, ServedFrom};
use crate::respond::registry_error;

/// Records a runtime's request, if it is for a registry.
pub(crate) fn record(runtime: Runtime, client_request: &ClientRequest, metrics: &Metrics) {
    if client_request.resource().is_some()
        && let Ok(registry) = client_request.named.authority().parse::<HostPort>()
    {
        let registry = registry.image_name_host();
        metrics.runtime_requests.record(runtime, registry);
    }
}

/// Returns the reply to a request for the test image, or `None` for any other request. The test
/// thus reaches no registry through the agent, and is no miss in `darter status`.
pub(crate) fn answer_test(client_request: &ClientRequest, metrics: &Metrics) -> Option<Reply> {
    if !client_request.is_read() || !is_test_path(client_request.requested.path()) {
        return None;
    }
    // CRI-O begins the test with `/v2/`. Without this, the registry's challenge would count as the
    // refusal of a private image.
    let host = client_request.contacted.authority();
    metrics.misses.mirror_challenges.close(&host);
    let message = "this image only tests the connection to darter";
    let response = registry_error(StatusCode::NOT_FOUND, "MANIFEST_UNKNOWN", message);
    Some(Reply::new(response, ServedFrom::Other))
}
