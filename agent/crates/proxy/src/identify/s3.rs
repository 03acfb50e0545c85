//! Recognises and parses the requests for *stores*, which here are the S3 servers that the
//! configuration lists.

use darter_common::quirks::Quirk;
use darter_common::registry::RegistryPath;
use darter_common::server::Server;
use darter_metrics::MissReason;
use darter_upstream::{VerbatimHeaders, strip_hop_by_hop};
use http::header::HOST;
use http::request::Parts;
use http::{HeaderMap, Uri};

use super::inbound::Inbound;
use super::{INVALID_PATH, RawRequest, RequestIdentifier};
use crate::client_request::{ClientRequest, FileHints, Item};
use crate::links::has_ns_parameter;
use crate::outcome::Refusal;
use crate::realm::REALM_PATH;
use crate::s3::signature;

impl RequestIdentifier {
    /// Returns the S3 store that a request is for, if any. `url` is the absolute URL, if the client
    /// uses the agent as a proxy.
    pub(super) fn s3_store_for(
        &self,
        request: &RawRequest,
        url: Option<&Uri>,
        inbound: &Inbound,
    ) -> Result<Option<Server>, Refusal> {
        // Like the agent's own downloads, `darter get` treats a store's object as a plain
        // file, with a URL and a digest. Clients that do not speak S3 can then share the same file.
        // The exception is `darter get` at the port `endpoints.listen` (`endpoints_only`). That
        // port serves only endpoints and S3, and no plain files.
        let is_plain_file_download = request.hints.is_named_as_file && !inbound.endpoints_only;
        // S3 is open to the same clients as the endpoints.
        if !inbound.may_use_endpoints() || is_plain_file_download {
            return Ok(None);
        }
        let Parts { uri, headers, .. } = &request.head;
        let serves_images = !inbound.endpoints_only;
        let is_signed = signature::is_signed(uri, headers);
        // An object's key may look like the path of an image, such as `/v2/app/manifests/1`. A
        // request for such a path counts as one for S3 only if it has an S3 signature.
        let is_image_request =
            serves_images && !is_signed && RegistryPath::parse(uri.path()).is_some();
        if let Some(url) = url {
            // Clients use `http` URLs, and rely on the agent to add TLS for a listed store. If the
            // operator has listed hosts in `endpoints.s3_hosts`, this refuses a signed `http`
            // request for any other host of AWS, whose signature would travel in the clear.
            let store = self.s3.store_at(url, is_signed)?;
            return Ok(if is_image_request { None } else { store });
        }
        // The request has only a path. The same port may also serve images, other paths of a server
        // that the agent mirrors, the agent's own token service (`REALM_PATH`) and the endpoints.
        // `ns` is the query parameter in which a mirror's client names its registry.
        let is_for_other_service = is_image_request
            || serves_images && (inbound.mirror_port_registry.is_some() || has_ns_parameter(uri))
            || serves_images && uri.path().starts_with("/v2/")
            || uri.path().starts_with(REALM_PATH)
            || self.endpoints.find(uri.path()).is_some();
        // If the setting `registry_mirror.remote` names a server to mirror, an unsigned request is
        // for that server, unless its client is known to speak S3.
        let is_mirrored = serves_images
            && self.mirror.is_server_specified(uri)
            && !is_signed
            && !request.quirks.has(Quirk::SpeaksS3);
        // An S3 signature in `Authorization` always selects the store. A signature in the query
        // does not, because the URLs of a package index or a mirrored server may be presigned too.
        let is_for_store =
            signature::is_signed_in_authorization(headers) || !is_for_other_service && !is_mirrored;
        // `default` is the store for clients that use the agent's own address as their S3 endpoint.
        Ok(self.s3.default.clone().filter(|_| is_for_store))
    }

    /// Parses a request for `store`. Its headers are forwarded verbatim, because the client's
    /// signature covers them.
    pub(super) fn identify_s3(
        &self,
        mut request: RawRequest,
        store: Server,
        url: Option<&Uri>,
        inbound: &Inbound,
    ) -> Result<ClientRequest, Refusal> {
        let Parts { uri, headers, .. } = &mut request.head;
        // The store never sees hop-by-hop headers. They are removed first, so that the agent reads
        // the same signature as the store.
        strip_hop_by_hop(headers);
        match url {
            Some(url) => check_host_header_matches_url(url, headers)?,
            None => {
                // The request is addressed to the agent itself, so a web page may have caused it.
                self.check_not_from_web_page(headers, inbound)?;
                if signature::is_signed(uri, headers) {
                    // The signature covers `Host`, so that header is forwarded. It must name the
                    // agent, because any other name could select another virtual host at the store.
                    self.s3.check_host_header_is_agent(headers)?;
                } else {
                    headers.remove(HOST);
                }
            }
        }
        let path = uri.path_and_query().map_or("/", |target| target.as_str());
        let url = store.url(path).ok_or(INVALID_PATH)?;
        // An operator's rule with `direct` makes the matching URLs bypass the swarm. The rules see
        // the store's URL, as if the client had used the agent as a proxy.
        let is_direct = self.rules.decide_proxied(&url).operator_excludes_swarm;
        // The query filter, identifier and digest that `darter get` may send for a file do not
        // apply to a store's object.
        request.hints = FileHints::default();
        // No URL in the response's headers is rewritten to lead to the agent.
        let link_map = None;
        let mut client_request = request.into_client_request(Item::S3, store, url, link_map)?;
        // All headers but `Range` must reach the store unchanged. If the client has signed `Range`
        // too, the S3 adapter keeps that header unchanged as well when it pulls the range.
        client_request.upstream_request.verbatim = Some(VerbatimHeaders::ExceptRange);
        // The store is in the configuration, or `s3_store_for` would not have returned it.
        client_request.is_upstream_trusted = true;
        client_request.configured_bypass = is_direct.then_some(MissReason::Direct);
        Ok(client_request)
    }
}

/// Checks that `Host` names the same server as the URL. The agent cannot rewrite the header,
/// because the client's signature covers its exact text.
fn check_host_header_matches_url(url: &Uri, headers: &HeaderMap) -> Result<(), Refusal> {
    let is_url_host = |host: &str| {
        let header_origin = format!("{}://{host}", url.scheme_str().unwrap_or_default());
        header_origin.parse::<Server>() == Server::from_url(url)
    };
    let mut hosts = headers.get_all(HOST).iter();
    if hosts.all(|host| host.to_str().is_ok_and(is_url_host)) {
        return Ok(());
    }
    let host = url.host().unwrap_or_default().to_owned();
    Err(Refusal::Misdirected { host })
}
