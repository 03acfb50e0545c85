//! A request, parsed once: who asks, for what, which server the client has named, and which server
//! is contacted.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use darter_common::cache_control::CacheControl;
use darter_common::headers::FILE_REQUEST_HEADER;
use darter_common::lock::lock;
use darter_common::quirks::{Quirk, Quirks};
use darter_common::registry::{RegistryPath, Resource, is_content_digest};
use darter_common::server::Server;
use darter_common::url::{redact, redact_except_path};
use darter_config::WhenRegistryDown;
use darter_exchange::pull::{ImageNames, ReadIntent};
use darter_metrics::{MissReason, RequestedItem};
use darter_tracker::Digest;
use darter_upstream::{Credentials, UpstreamRequest, UpstreamRequestBody, strip_credentials};
use http::header::{
    IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE, RANGE,
};
use http::request::Parts;
use http::{HeaderMap, HeaderName, Method, Uri};

use crate::endpoint::Endpoint;
use crate::links::LinkMap;
use crate::node_identity::NodeIdentity;
use crate::outcome::Refusal;
use crate::range::{self, RangeRequest, RangeSpec};
use crate::realm::RealmTarget;

/// Headers that make a request conditional. Only the upstream knows all the ETags and dates that
/// they may refer to.
pub(crate) const CONDITIONAL_HEADERS: [HeaderName; 5] = [
    IF_MATCH,
    IF_NONE_MATCH,
    IF_RANGE,
    IF_MODIFIED_SINCE,
    IF_UNMODIFIED_SINCE,
];

/// A client's request, parsed.
#[derive(Clone)]
pub(crate) struct ClientRequest {
    pub(crate) method: Method,
    /// The URL, the headers and the credentials that go to the upstream.
    pub(crate) upstream_request: UpstreamRequest,
    pub(crate) quirks: Quirks,
    pub(crate) cache_control: CacheControl,
    /// The body, if the request has one. The inner value is `None` once the body has been taken.
    pub(crate) body: Option<Arc<Mutex<Option<UpstreamRequestBody>>>>,
    pub(crate) item: Item,
    /// The URL as the client wrote it. `url()` is the one that goes to the upstream.
    pub(crate) requested_url: Uri,
    /// The server that the client has named.
    pub(crate) named_server: Server,
    /// The server that the agent contacts. It differs from `named_server` if a pull-through cache
    /// (`via`) or one of the operator's rules applies.
    pub(crate) contacted_server: Server,
    /// Whether the configuration names the contacted server, for example as a registry, as a host
    /// to intercept, or as the target of a rule. For a request to a registry's API, this field is
    /// true only if the configuration has a registry at that server and path prefix. The agent
    /// then believes the server's claim to have a blob, and gives the server's clients the
    /// cluster's copy of that blob without further proof.
    pub(crate) is_upstream_trusted: bool,
    /// Whether the request's path lies below an endpoint's prefix. Such a request never gets the
    /// node's credentials.
    pub(crate) is_at_endpoint: bool,
    /// The request for the same item at the pull-through cache (`via`) in front of the named
    /// registry. This value only identifies the repository there, and a separate `ClientRequest`
    /// goes to that cache. It is set only for a client that uses the agent as an HTTP proxy.
    pub(crate) pull_through_cache_request: Option<UpstreamRequest>,
    /// Whether this is that separate request, which has none of the client's credentials.
    pub(crate) is_cache_route: bool,
    /// Whether the client has reached the agent over TLS.
    pub(crate) is_over_tls: bool,
    /// On a `ClientRequest` that itself goes to a pull-through cache: whether it is tried only if
    /// the registry is unreachable, instead of before the registry.
    pub(crate) is_last_resort_route: bool,
    /// Whether the client is to get heartbeats, which are interim responses
    /// (`listener::heartbeat`), while it waits for an S3 store's response.
    pub(crate) has_heartbeats: bool,
    /// Whether the client reads in order to fill the cache, and so would rather wait for a slow
    /// disk than have the blob streamed without being stored.
    pub(crate) waits_for_slow_disk: bool,
    /// Whether the agent asks for itself, as for a preheat or `hold`.
    pub(crate) is_agents_own: bool,
    pub(crate) notes: Arc<RequestNotes>,
    /// The reason, if the configuration makes the item bypass the swarm.
    pub(crate) configured_bypass: Option<MissReason>,
    pub(crate) hints: FileHints,
    /// Maps the upstream's URLs to the agent's. `None` if the client uses the upstream's own URLs.
    pub(crate) link_map: Option<LinkMap>,
    /// The value of the setting `when_registry_down` for the upstream.
    pub(crate) outage_policy: WhenRegistryDown,
    /// The scheme and host at which the client can reach the *agent's realm*, if it can. That is
    /// the agent's own token service (the module `realm`), which replaces the registry's.
    pub(crate) realm_origin: Option<String>,
    /// The node identity, if the client is on the node and one of the kubelet's credential
    /// providers matches its repository.
    pub(crate) node_identity: Option<NodeIdentity>,
}

/// What the steps of one request tell each other. An *attempt* is one try at the upstream, of which
/// a request that fails over has several.
#[derive(Default)]
pub(crate) struct RequestNotes {
    /// Whether `when_registry_down` has denied the client a stale response.
    pub(crate) is_stale_denied: AtomicBool,
    /// Whether the client got no stale response because the registry has blocked the image: it
    /// refuses that one manifest to clients that may read the repository.
    pub(crate) is_blocked: AtomicBool,
    /// The explanation of `is_stale_denied` or `is_blocked` for `darter why`, once the request has
    /// failed.
    pub(crate) why_stale_was_denied: OnceLock<&'static str>,
    pub(crate) symptom: Mutex<Symptom>,
    /// Whether a stale response was left to containerd's last resort.
    pub(crate) is_left_to_last_resort: AtomicBool,
    /// Whether the cluster has been asked for the requested manifest, and has not delivered it in
    /// time. The request then does not wait for the manifest again.
    pub(crate) cluster_lacks_manifest: AtomicBool,
    /// The form-encoded body of a client's request for a token. It is saved here so that each
    /// attempt can send it.
    pub(crate) token_form: OnceLock<Bytes>,
    /// The client's `upstream_request` with the node identity's new password, if the registry has
    /// refused the previous password.
    pub(crate) request_with_new_password: OnceLock<UpstreamRequest>,
}

impl RequestNotes {
    /// Tells `darter why` that the request gets no stale response because there is no outage.
    pub(crate) fn record_up_for_members(&self) {
        self.why_stale_was_denied.get_or_init(|| {
            "the source responds to other nodes, so the cluster's last known version may be old. \
             Check this agent's proxy, DNS and firewall"
        });
    }
}

/// The kind of thing that a request is for. Each has an adapter.
#[derive(Clone)]
pub(crate) enum Item {
    /// A path in a registry's API.
    Registry(RegistryPath),
    /// A GET of any other file.
    File,
    /// A path on this model hub.
    Hub(Arc<Endpoint>),
    /// A path on this package index, or a package that it links to. The `RequiredLink` is set only
    /// for a package, and only if the client is not known to be on this machine.
    Index(Arc<Endpoint>, Option<Box<RequiredLink>>),
    /// Any request to an S3 store.
    S3,
    /// A request for a registry's token, at the agent's realm.
    TokenAtAgentRealm(Box<RealmTarget>),
    /// A request for a token at the registry's own realm.
    TokenAtRegistryRealm,
    /// Anything else.
    Other,
}

/// What is needed to check that a package index links to a package's server. A client on another
/// machine may reach that server only if the index links to it.
#[derive(Clone)]
pub(crate) struct RequiredLink {
    /// The package's server, in the form in which the index's links name it.
    pub(crate) server: String,
    /// The request for the index page that should have the link.
    pub(crate) page: UpstreamRequest,
}

/// How the attempts at a request fail.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Symptom {
    #[default]
    Silence,
    /// The server has sent a 5xx, or an expired certificate.
    ServerFault,
    /// Nothing has answered the attempt to connect.
    NoRoute,
    /// Any other failure, which may lie between the agent and the server.
    Other,
}

impl ClientRequest {
    /// Returns whether the client may send its password to a token service without checking that
    /// service's certificate. podman's library does so for a mirror that it takes for insecure.
    pub(crate) fn may_trust_any_realm(&self) -> bool {
        use darter_common::quirks::Quirk::SendsNoCredentialsToMirrors;
        self.link_map.is_some() && self.quirks.has(SendsNoCredentialsToMirrors)
    }

    pub(crate) fn url(&self) -> &Uri {
        &self.upstream_request.url
    }

    pub(crate) fn headers(&self) -> &HeaderMap {
        &self.upstream_request.headers
    }

    /// Returns whether this is a GET or a HEAD without a body.
    pub(crate) fn is_read(&self) -> bool {
        matches!(self.method, Method::GET | Method::HEAD) && self.body.is_none()
    }

    pub(crate) fn is_get(&self) -> bool {
        self.is_read() && self.method == Method::GET
    }

    pub(crate) fn has_any_header(&self, headers: &[HeaderName]) -> bool {
        headers.iter().any(|name| self.headers().contains_key(name))
    }

    /// Returns whether the request has neither a range nor a condition.
    pub(crate) fn is_whole_and_unconditional(&self) -> bool {
        !self.has_any_header(&[RANGE]) && !self.has_any_header(&CONDITIONAL_HEADERS)
    }

    /// Returns whether the client accepts only a response that the upstream has just confirmed. A
    /// client asks for that with `no-cache`, `no-store` or `max-age=0`.
    pub(crate) fn needs_revalidation(&self) -> bool {
        self.cache_control.needs_revalidation
    }

    /// Returns whether a runtime has tried all its other hosts for this registry.
    pub(crate) fn is_last_resort(&self) -> bool {
        self.registry_resource().is_some() && self.cache_control.client_has_no_fallback
    }

    /// Returns whether this request begins a pull, and its client goes on to the registry if it
    /// fails. The registry may work for the client and not for the agent, so a stale response must
    /// wait for the client's last resort. The pull's later requests are by digest, and follow a
    /// response of the registry or that last resort.
    pub(crate) fn asks_again_as_last_resort(&self) -> bool {
        let is_for_manifest = matches!(
            self.registry_resource(),
            Some(Resource::Tag(_) | Resource::ManifestByDigest(_))
        );
        self.quirks.has(Quirk::TriesHostsInOrder)
            && self.uses_agent_as_mirror()
            && self.method == Method::HEAD
            && is_for_manifest
            && !self.is_last_resort()
    }

    /// Returns the properties of the request that affect how the swarm serves it.
    pub(crate) fn read_intent(&self) -> ReadIntent {
        let range = range::parse_range_header(self.headers());
        // Some clients send `no-cache` with every download. Their `no-cache` is ignored unless the
        // request has a range.
        let ignores_no_cache =
            self.quirks.has(Quirk::SendsNoCacheRoutinely) && range == RangeRequest::Whole;
        ReadIntent {
            is_open_ended: matches!(range, RangeRequest::One(RangeSpec::From(_, None))),
            // `From` is any range with a first offset, with or without an end. Only a client that
            // might append it to earlier bytes without verifying the result counts as resuming.
            may_resume: matches!(range, RangeRequest::One(RangeSpec::From(..)))
                && !self.quirks.has(Quirk::NeverMixesFileVersions),
            resumes_with_closed_range: self.quirks.has(Quirk::ResumesWithClosedRange),
            // If this is set, the client gets the upstream's bytes, unless a digest verifies the
            // cluster's copy.
            has_sent_no_cache: self.cache_control.no_cache && !ignores_no_cache,
            waits_for_slow_disk: self.waits_for_slow_disk,
        }
    }

    /// Returns whether the client uses the agent as a mirror of a registry.
    pub(crate) fn uses_agent_as_mirror(&self) -> bool {
        // A `link_map` shows that the client uses the agent's URLs, as a mirror's client does. One
        // other request has a `link_map` too: the one that the agent sends to a pull-through cache
        // for a client that uses the agent as an HTTP proxy. That request loses the client's
        // credentials, which tells the two apart.
        self.registry_resource().is_some()
            && self.link_map.is_some()
            && !self.client_credentials_were_removed()
    }

    /// Returns the part of the registry API that is requested, if this is a request to a registry.
    pub(crate) fn registry_resource(&self) -> Option<&Resource> {
        match &self.item {
            Item::Registry(path) => Some(&path.resource),
            _ => None,
        }
    }

    /// Removes the client's credentials, which are meant for another server.
    pub(crate) fn remove_client_credentials(&mut self) {
        strip_credentials(&mut self.upstream_request.headers);
        self.upstream_request.auth.credentials = Credentials::Withheld;
    }

    /// Returns whether the client's credentials were removed, because they are meant for another
    /// server.
    pub(crate) fn client_credentials_were_removed(&self) -> bool {
        self.is_cache_route || self.upstream_request.auth.credentials == Credentials::Withheld
    }

    /// Takes the body out of the request. Every later call returns an empty one.
    pub(crate) fn take_body(&self) -> UpstreamRequestBody {
        let body = self.body.as_ref().and_then(|body| lock(body).take());
        body.unwrap_or_else(UpstreamRequestBody::empty)
    }

    /// Returns whether a pull-through cache (`via`) is asked in place of the registry. The result
    /// is meaningful only for a request to a registry.
    pub(crate) fn is_at_pull_through_cache(&self) -> bool {
        // A request to a registry loses the client's credentials only on its way to a pull-through
        // cache.
        self.client_credentials_were_removed()
            || self.uses_agent_as_mirror() && self.named_server != self.contacted_server
    }

    /// Returns the repository as the client knows it.
    pub(crate) fn client_repository_name(&self) -> Option<String> {
        let path = RegistryPath::parse(self.requested_url.path())?;
        Some(path.display_repository(&self.named_server.authority()))
    }

    /// Returns the item's human-readable name and the contacted host, for the records of requests
    /// that `darter status` and `darter why` show. The name is empty for a request to the agent's
    /// realm, and for one to a registry that names no blob, manifest or tag.
    pub(crate) fn requested_item(&self, names: &ImageNames) -> RequestedItem {
        let host = self.contacted_server.authority();
        let (name, is_registry_request) = match &self.item {
            Item::Registry(path) => {
                // The client does not know of the pull-through cache, so the name has the registry
                // that the client has named.
                let named_repository = self
                    .client_repository_name()
                    .filter(|_| self.is_at_pull_through_cache());
                let repository = named_repository.unwrap_or_else(|| path.display_repository(&host));
                let name = match &path.resource {
                    Resource::Blob(digest) | Resource::ManifestByDigest(digest) => {
                        names.image_of(digest).unwrap_or(repository)
                    }
                    Resource::Tag(tag) => format!("{repository}:{tag}"),
                    _ => String::new(),
                };
                (name, true)
            }
            // A request to the agent's realm counts as a registry request too.
            Item::TokenAtAgentRealm(_) => (String::new(), true),
            item if matches!(item, Item::S3) || self.hints.object_bytes.is_some() => {
                (redact_except_path(host.clone() + self.url().path()), false)
            }
            _ => (redact(format_args!("{host}{}", self.url().path())), false),
        };
        RequestedItem {
            host,
            name,
            is_registry_request,
            is_unconfigured_host: !self.is_upstream_trusted,
        }
    }
}

/// A request whose server and item are not yet known.
pub(crate) struct RawRequest {
    pub(crate) head: Parts,
    pub(crate) body: Option<UpstreamRequestBody>,
    pub(crate) hints: FileHints,
    pub(crate) quirks: Quirks,
    /// The scheme by which the client has reached the agent, or a gateway in front of it.
    pub(crate) client_scheme: &'static str,
}

impl RawRequest {
    /// Builds a request to `url`. The fields that depend on the settings get defaults, which the
    /// later steps of `RequestIdentifier::identify` replace.
    pub(crate) fn into_client_request(
        self,
        item: Item,
        named_server: Server,
        url: Uri,
        link_map: Option<LinkMap>,
    ) -> Result<ClientRequest, Refusal> {
        Ok(ClientRequest {
            method: self.head.method,
            contacted_server: server_of(&url)?,
            quirks: self.quirks,
            cache_control: CacheControl::from_headers(&self.head.headers),
            upstream_request: UpstreamRequest::new(url, self.head.headers),
            body: self.body.map(|body| Arc::new(Mutex::new(Some(body)))),
            item,
            requested_url: self.head.uri,
            named_server,
            is_upstream_trusted: false,
            pull_through_cache_request: None,
            is_at_endpoint: false,
            is_cache_route: false,
            is_over_tls: self.client_scheme == "https",
            is_last_resort_route: false,
            has_heartbeats: false,
            waits_for_slow_disk: false,
            is_agents_own: false,
            notes: Arc::default(),
            configured_bypass: None,
            hints: self.hints,
            link_map,
            outage_policy: WhenRegistryDown::Deny,
            realm_origin: None,
            node_identity: None,
        })
    }
}

pub(crate) fn server_of(url: &Uri) -> Result<Server, Refusal> {
    Server::from_url(url).map_err(|_| Refusal::Malformed("the URL's host is invalid"))
}

/// The description of a file beyond its URL. `darter get` sends it form-encoded in a header, as the
/// parameters `filter`, `identifier`, `digest` and `object`. The filter may
/// instead come from one of the operator's `rules`, and the digest from a package index's link.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FileHints {
    /// Whether the caller has said that the URL is a file, which the swarm then serves without a
    /// rule. `darter get` and the agent's own downloads do.
    pub(crate) is_named_as_file: bool,
    /// The names of the URL's query parameters that do not identify the file, such as a signature.
    pub(crate) filter: Vec<String>,
    /// Whether `filter` is the one that the operator's rules give the URL, which may be empty.
    /// [`Self::apply_operator_filter`] sets this. If `darter get` has sent a different filter, the
    /// file's task is shared only among clients with the same filter.
    pub(crate) is_operator_filter: bool,
    /// A text that distinguishes files that have the same URL.
    pub(crate) identifier: String,
    /// The expected hash of the content.
    pub(crate) digest: Option<Digest>,
    /// Set if the caller has found the file in a bucket's listing, with this length. Its entity tag
    /// then shows every change, and all who may read it get the same bytes.
    pub(crate) object_bytes: Option<u64>,
}

impl FileHints {
    /// Removes and parses the header of `darter get` ([`FILE_REQUEST_HEADER`]), if present.
    pub(crate) fn take_from_headers(headers: &mut HeaderMap) -> Result<Self, Refusal> {
        let mut hints = Self::default();
        let Some(form) = headers.remove(&FILE_REQUEST_HEADER) else {
            return Ok(hints);
        };
        hints.is_named_as_file = true;
        for (name, value) in form_urlencoded::parse(form.as_bytes()) {
            match &*name {
                "filter" => hints.filter = split_filter(&value),
                "identifier" => hints.identifier = value.into_owned(),
                "object" => hints.object_bytes = value.parse().ok(),
                "digest" => {
                    let digest = value.parse().ok().filter(is_content_digest);
                    hints.digest = Some(digest.ok_or(Refusal::MalformedDigest)?);
                }
                // Ignore fields from newer clients.
                _ => {}
            }
        }
        Ok(hints)
    }

    /// Applies the filter of the matching rule, unless the client has sent `FILE_REQUEST_HEADER`.
    /// If that header has no filter, no filter applies.
    pub(crate) fn apply_operator_filter(&mut self, operator_filter: Option<&str>) {
        let operator_filter = split_filter(operator_filter.unwrap_or_default());
        self.is_operator_filter = !self.is_named_as_file || self.filter == operator_filter;
        if !self.is_named_as_file {
            self.filter = operator_filter;
        }
    }
}

/// Splits a filter into its parameter names, which `&` separates.
pub(crate) fn split_filter(filter: &str) -> Vec<String> {
    filter
        .split('&')
        .filter(|name| !name.is_empty())
        .map(str::to_owned)
        .collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_tracker::TaskId;

    use super::*;

    #[test]
    fn the_header_of_darter_get_is_parsed_and_removed() {
        let hex = "ab".repeat(32);
        let form = format!(
            "filter=Expires%26Signature&identifier=a%26b+%C3%A9&digest=sha256%3A{hex}&unknown=1"
        );
        let mut headers: HeaderMap = [(FILE_REQUEST_HEADER, form.parse().unwrap())]
            .into_iter()
            .collect();
        let hints = FileHints::take_from_headers(&mut headers).unwrap();
        let digest = Some(format!("sha256:{hex}").parse().unwrap());
        let filter = vec!["Expires".to_owned(), "Signature".to_owned()];
        assert_eq!(
            hints,
            FileHints {
                is_named_as_file: true,
                object_bytes: None,
                filter,
                is_operator_filter: false,
                identifier: "a&b é".to_owned(),
                digest
            }
        );
        assert!(
            headers.is_empty()
                && !FileHints::take_from_headers(&mut headers)
                    .unwrap()
                    .is_named_as_file
        );
        // The ID of a file's task has the form of a digest, but is no digest of content.
        let file = TaskId::file([1; 32]).digest().to_string();
        for wrong in ["digest=md5%3Aab", "digest=", &format!("digest={file}")] {
            headers.insert(FILE_REQUEST_HEADER, wrong.parse().unwrap());
            assert!(
                matches!(
                    FileHints::take_from_headers(&mut headers),
                    Err(Refusal::MalformedDigest)
                ),
                "{wrong}"
            );
        }
    }
}
