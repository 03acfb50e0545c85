//! Removes the headers that a service mesh adds to a request.
//!
//! These headers describe the pod, or its hop to the agent. An upstream must not learn them. They
//! would also prevent sharing: the agent treats any header that it does not know as a credential,
//! so each pod would seem to have its own credentials, and get its own task for the same file.
//!
//! Trace IDs identify nobody, so they are forwarded, and `darter_upstream` does not count them as
//! credentials.

use darter_upstream::retain_headers;
use http::HeaderName;
use http::request::Parts;

use super::inbound::{GATEWAY_HEADERS, Inbound, X_FORWARDED_PROTO};
use crate::s3::signature::signed_headers;

/// The prefixes of the headers that only a mesh's proxy adds: those of Linkerd, Envoy, Istio and
/// Kuma. Cilium, Consul and App Mesh run Envoy, and have no prefix of their own. Envoy 1.26 lists
/// its headers here:
/// <https://envoyproxy.io/docs/envoy/v1.26.4/configuration/http/http_conn_man/headers>
const MESH_PREFIXES: [&str; 5] = [
    "l5d-",
    "x-envoy-",
    "x-forwarded-client-cert",
    "x-istio-",
    "x-kuma-",
];

/// Tracing headers that identify the workload: W3C's `baggage`, which Istio's ambient mode fills
/// in, and SkyWalking's `sw8`.
const WORKLOAD_HEADERS: [&str; 2] = ["baggage", "sw8"];

/// The prefixes of further tracing headers that identify the workload: those of OpenTracing,
/// SkyWalking and Jaeger.
const WORKLOAD_PREFIXES: [&str; 3] = ["ot-baggage-", "sw8-", "uberctx-"];

/// The headers that describe the hop to the agent, besides [`GATEWAY_HEADERS`] (such as `via` and
/// `x-forwarded-for`) and `x-forwarded-proto`. They are listed one by one, because the prefix
/// `x-forwarded-` would also match the credentials that some gateways pass on.
const OTHER_HOP_HEADERS: [&str; 3] = [
    "x-forwarded-port",
    "x-forwarded-scheme",
    "x-forwarded-server",
];

/// Removes a mesh's headers, except those that the client has signed.
///
/// The headers of a gateway (a reverse proxy in front of the agent) are removed too if the request
/// has a mesh's header. On the port for pods (`endpoints.listen`, `Inbound::endpoints_only`) they
/// are always removed, because a mesh might have added them without any header of its own.
/// Otherwise they come from the operator's gateway and not from a mesh. They then stay, because an
/// upstream may rely on them, as when a registry builds its realm's URL from them.
pub(super) fn strip(request: &mut Parts, inbound: &Inbound) {
    let may_have_passed_mesh = inbound.endpoints_only || request.headers.keys().any(is_mesh_header);
    let is_added_by_mesh = |name: &HeaderName| {
        is_mesh_header(name)
            || identifies_workload(name)
            || may_have_passed_mesh && describes_hop(name)
    };
    if !request.headers.keys().any(is_added_by_mesh) {
        return;
    }
    let signed = signed_headers(&request.uri, &request.headers);
    retain_headers(&mut request.headers, |name| {
        !is_added_by_mesh(name) || signed.contains(name)
    });
}

fn is_mesh_header(name: &HeaderName) -> bool {
    MESH_PREFIXES
        .iter()
        .any(|prefix| name.as_str().starts_with(prefix))
}

fn identifies_workload(name: &HeaderName) -> bool {
    let name = name.as_str();
    WORKLOAD_HEADERS.contains(&name)
        || WORKLOAD_PREFIXES
            .iter()
            .any(|prefix| name.starts_with(prefix))
}

fn describes_hop(name: &HeaderName) -> bool {
    let text = name.as_str();
    name == X_FORWARDED_PROTO
        || GATEWAY_HEADERS.contains(&text)
        || OTHER_HOP_HEADERS.contains(&text)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const NO_AUTHORIZATION: Option<&str> = None;
    /// The two values of `is_pods_port`.
    const ON_PODS_PORT: bool = true;
    const ON_OTHER_PORT: bool = false;

    /// Strips a request with the headers in `names`, which are separated by spaces. Returns the
    /// names that remain, in alphabetical order.
    fn remaining(url: &str, names: &str, auth: Option<&str>, is_pods_port: bool) -> String {
        let mut request = http::Request::get(url);
        for name in names.split(' ') {
            request = request.header(name, "1");
        }
        if let Some(auth) = auth {
            request = request.header("authorization", auth);
        }
        let (mut head, ()) = request.body(()).unwrap().into_parts();
        let inbound = Inbound {
            endpoints_only: is_pods_port,
            ..Inbound::default()
        };
        strip(&mut head, &inbound);
        let mut names: Vec<_> = head.headers.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        names.join(" ")
    }

    #[test]
    fn a_meshs_headers_go_and_possible_credentials_stay() {
        // These are a trace ID and headers that may be credentials.
        let others = "traceparent x-consul-token x-forwarded-access-token x-forwarded-user";
        for added in [
            "x-envoy-peer-metadata x-envoy-attempt-count x-forwarded-proto",
            "x-istio-attributes",
            "x-forwarded-client-cert x-forwarded-for x-forwarded-port",
            "l5d-dst-canonical l5d-client-id forwarded via",
            "x-kuma-tags",
            "baggage sw8 sw8-correlation uberctx-pod",
        ] {
            assert_eq!(
                remaining(
                    "/",
                    &format!("{added} {others}"),
                    NO_AUTHORIZATION,
                    ON_OTHER_PORT
                ),
                others
            );
        }
    }

    #[test]
    fn a_gateways_headers_stay_except_on_the_pods_port() {
        let gateway = "x-forwarded-for x-forwarded-host x-forwarded-proto x-real-ip";
        assert_eq!(
            remaining("/", gateway, NO_AUTHORIZATION, ON_OTHER_PORT),
            gateway
        );
        assert_eq!(remaining("/", gateway, NO_AUTHORIZATION, ON_PODS_PORT), "");
    }

    #[test]
    fn signed_headers_stay() {
        let names = "baggage l5d-dst-canonical x-envoy-own";
        for url in [
            "/a?X-Amz-SignedHeaders=baggage%3Bhost%3Bx-envoy-own",
            "/a?x-goog-signedheaders=baggage;host;x-envoy-own",
        ] {
            assert_eq!(
                remaining(url, names, NO_AUTHORIZATION, ON_PODS_PORT),
                "baggage x-envoy-own"
            );
        }
        let auth = "AWS4-HMAC-SHA256 Credential=k/s,SignedHeaders=host;baggage, Signature=ab";
        assert_eq!(
            remaining("/a", names, Some(auth), ON_PODS_PORT),
            "authorization baggage"
        );
    }
}
