//! Serves the two paths by which a request shows its place in containerd's order of hosts.
//!
//! containerd tries the agent, then the registry, and then the agent again as its last resort. The
//! place is in the URL, because a file can list each URL only once, and because k3s and Talos
//! accept nothing but URLs.

use darter_common::cache_control::NO_FALLBACK_DIRECTIVE;
use darter_common::runtime::{LAST_RESORT_PREFIX, TO_REGISTRY_PREFIX};
use darter_common::server::Server;
use darter_upstream::Upstream;
use http::header::{CACHE_CONTROL, LOCATION};
use http::request::Parts;
use http::{HeaderValue, Response, StatusCode, Uri};

use crate::body::{self, ResponseBody};
use crate::endpoint::unescape;
use crate::identify::mirror::api_server;
use crate::links::NS_PARAMETER_PREFIX;

/// Turns a request below [`LAST_RESORT_PREFIX`] into an ordinary one that accepts a stale response.
pub(crate) fn mark_last_resort(head: &mut Parts) {
    if let Some(uri) = without_prefix(&head.uri, LAST_RESORT_PREFIX) {
        head.uri = uri;
        let directive = HeaderValue::from_static(NO_FALLBACK_DIRECTIVE);
        head.headers.append(CACHE_CONTROL, directive);
    }
}

/// Redirects a request below [`TO_REGISTRY_PREFIX`] to the registry in its parameter `ns`.
pub(crate) fn redirect_to_registry(
    uri: &Uri,
    upstream: &Upstream,
) -> Option<Response<ResponseBody>> {
    let uri = without_prefix(uri, TO_REGISTRY_PREFIX)?;
    let mut parameters = uri.query()?.split('&');
    let name = parameters.find_map(|parameter| parameter.strip_prefix(NS_PARAMETER_PREFIX))?;
    let named = api_server(Server::https(&unescape(name)?).ok()?).ok()?;
    // The setting `insecure_http` may change the scheme.
    let registry = upstream.server_of(&named.url("/")?).ok()?;
    Response::builder()
        .status(StatusCode::TEMPORARY_REDIRECT)
        .header(LOCATION, registry.url(uri.path())?.to_string().into_bytes())
        .body(body::full(""))
        .ok()
}

/// Returns the path and query that follow `prefix`, if they belong to the registry API.
fn without_prefix(uri: &Uri, prefix: &str) -> Option<Uri> {
    let rest = uri.path_and_query()?.as_str().strip_prefix(prefix)?;
    rest.starts_with("/v2/").then(|| rest.parse().ok())?
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_common::cache_control::CacheControl;

    use super::*;

    #[test]
    fn only_a_request_of_the_last_entry_has_no_fallback() {
        let plain = "/v2/app/manifests/1?ns=r.example";
        for (target, expected, is_last) in [
            (format!("/last-resort{plain}"), plain, true),
            (plain.to_owned(), plain, false),
            ("/last-resort/file".to_owned(), "/last-resort/file", false),
        ] {
            let request = http::Request::head(&target).body(()).unwrap();
            let (mut head, ()) = request.into_parts();
            mark_last_resort(&mut head);
            let control = CacheControl::from_headers(&head.headers);
            assert_eq!(head.uri, expected);
            assert_eq!(control.client_has_no_fallback, is_last, "{target}");
        }
    }
}
