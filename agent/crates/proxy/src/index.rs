//! The adapter for a Python package index (PEP 503 and 691). With
//! `PIP_INDEX_URL=http://AGENT/pypi/simple`, the cluster downloads each package once.
//!
//! Pages come from the index, with their links rewritten to the agent (`page`). A package is a file
//! with a digest (`paths`).

mod html;
mod page;
pub(crate) mod paths;

use std::sync::Arc;

use darter_common::cache_control::CacheControl;
use darter_common::headers::list_elements;
use darter_common::metrics::MissReason;
use darter_upstream::{UpstreamRequest, retain_headers};
use futures_util::future::BoxFuture;
use http::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_TYPE, VARY};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use http_body_util::{BodyExt as _, Limited};

use self::page::IndexPage;
pub(crate) use self::page::LinkedHosts;
use crate::adapter::{Adapter, Description, Services};
use crate::client_request::{CONDITIONAL_HEADERS, ClientRequest, RequiredLink};
use crate::endpoint::Endpoint;
use crate::file::FileAdapter;
use crate::outcome::{Failure, Outcome, Refusal, Reply, ServedFrom};
use crate::rewrite::{self, EntryScanner};

/// The media types of a page.
const PAGE_TYPES: &str = "application/vnd.pypi.simple.v1+json, text/html;q=0.1";

/// The number of bytes of a page that are searched for a link. The longest public pages have tens
/// of megabytes.
const SEARCHED_BYTES_MAX: usize = 256 << 20;

/// A request to an index, or for one of its packages.
pub(crate) struct IndexRequest<'a> {
    pub(crate) services: &'a Services,
    /// The servers to which the index is known to link.
    pub(crate) hosts: &'a Arc<LinkedHosts>,
    pub(crate) index: &'a Arc<Endpoint>,
    /// The page that must link to the package's server. It is `None` for a client that is known to
    /// be on this machine, which may reach any host, and for a request that is not for a package.
    pub(crate) required_link: Option<&'a RequiredLink>,
}

impl Adapter for IndexRequest<'_> {
    fn describe<'a>(
        &'a self,
        client_request: &'a ClientRequest,
    ) -> BoxFuture<'a, Result<Description, Failure>> {
        Box::pin(async move {
            if let Some(required_link) = self.link_to_check() {
                self.check_link(required_link).await?;
            }
            if !client_request.is_get() {
                let reply = self
                    .services
                    .forwarder
                    .forward(client_request, None)
                    .await?;
                return Ok(reply.into());
            }
            // A request is for a page if its URL ends in a slash, or if it accepts a page's media
            // types.
            let is_page_type =
                |kind: String| kind.starts_with("text/html") || kind.contains("vnd.pypi.simple");
            let is_page = client_request.url().path().ends_with('/')
                || list_elements(client_request.headers(), &ACCEPT).any(is_page_type);
            // A URL with a digest is a package's, and one outside the index's base path is not one
            // of its pages. Both are served as files. So is a page for a client that uses the
            // index's own URLs. Its `link_map` is `None`, because no link has to be rewritten.
            if let Some(links) = &client_request.link_map
                && is_page
                && client_request.hints.digest.is_none()
                && self.index.relative_path(client_request.url()).is_some()
            {
                let reply = self
                    .fetch_and_rewrite_page(
                        client_request.upstream_request.clone(),
                        &links.agent_origin,
                    )
                    .await?;
                return Ok(reply.into());
            }
            let files = FileAdapter {
                services: self.services,
            };
            files.describe(client_request).await
        })
    }

    /// Redirects the client to a package's own server if that has refused the agent. The client may
    /// have credentials for that server, but it sends them only there. Those that it has sent to
    /// the agent are for the index, and were removed (`is_anonymized`).
    fn recover<'a>(
        &'a self,
        client_request: &'a ClientRequest,
        failure: Failure,
    ) -> BoxFuture<'a, Outcome> {
        Box::pin(async move {
            let may_need_credentials = failure
                .upstream_refusal_status()
                .is_some_and(|status| matches!(status.as_u16(), 401 | 403 | 404));
            if may_need_credentials
                && client_request.is_anonymized()
                && self.link_to_check().is_none()
            {
                return Ok(Reply {
                    served_from: redirect_bypass(),
                    ..Reply::redirect(client_request.url().to_string())
                });
            }
            Err(failure)
        })
    }
}

impl<'a> IndexRequest<'a> {
    /// Returns the package's server and the page that must link to it, unless the index is already
    /// known to link to the package's server.
    fn link_to_check(&self) -> Option<&'a RequiredLink> {
        self.required_link
            .filter(|required_link| !self.hosts.contains(&required_link.server))
    }

    /// Checks that the index links to the package's server, by reading the page with the client's
    /// credentials. Without this check, a pod could reach any host through the agent.
    async fn check_link(&self, required_link: &RequiredLink) -> Result<(), Failure> {
        let mut request = required_link.page.clone();
        let headers = &mut request.headers;
        retain_headers(headers, |name| !CONDITIONAL_HEADERS.contains(name));
        headers.insert(ACCEPT, HeaderValue::from_static(PAGE_TYPES));
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
        // No client gets this page, so its links need no origin of the agent. Only a page that is
        // being rewritten has `ServedFrom::NotSwarmContent`.
        match self.fetch_and_rewrite_page(request, "").await {
            Ok(reply) if reply.served_from == ServedFrom::NotSwarmContent => {
                let mut page = Limited::new(reply.response, SEARCHED_BYTES_MAX);
                // Rewriting the page records the servers that it links to. Its bytes are discarded.
                while self.link_to_check().is_some() && matches!(page.frame().await, Some(Ok(_))) {}
            }
            // The client can retry after an outage or a challenge, so these must not look like a
            // final refusal.
            Err(failure) if failure.may_be_outage() || failure.challenge().is_some() => {
                return Err(failure);
            }
            _ => {}
        }
        match self.link_to_check() {
            Some(required_link) => Err(Refusal::Forbidden {
                host: required_link.server.clone(),
            }
            .into()),
            None => Ok(()),
        }
    }

    /// Fetches a page, and points its links at the agent. The agent follows redirects itself,
    /// because a client that followed them would get the links unchanged.
    async fn fetch_and_rewrite_page(
        &self,
        mut request: UpstreamRequest,
        agent_origin: &str,
    ) -> Outcome {
        rewrite::ask_for_rewritable_response(&mut request.headers);
        let forwarder = &self.services.forwarder;
        let upstream = &self.services.upstream;
        // The last argument of `send_without_body` says whether it follows redirects.
        let upstream_response = forwarder
            .send_without_body(&Method::GET, &request, true)
            .await?;
        // The agent lacks any credentials that the client has for another server, and that server
        // may list other packages for those credentials. So the client gets the redirect after all.
        let is_other_server = !upstream.is_same_server(&upstream_response.url, &request.url);
        if is_other_server && depends_on_credentials(upstream_response.response.headers()) {
            let redirect = forwarder
                .send_without_body(&Method::GET, &request, false)
                .await?;
            return Ok(Reply::new(
                forwarder.require_success(redirect)?,
                redirect_bypass(),
            ));
        }
        // This is `None` for a URL outside the index's base path.
        let page = IndexPage::new(
            self.index,
            self.hosts,
            [&request.url, &upstream_response.url],
            agent_origin,
        );
        let response = forwarder.require_success(upstream_response)?;
        let kind: String = list_elements(response.headers(), &CONTENT_TYPE).collect();
        let response = match page {
            Some(mut page)
                if kind.contains("json") || response.status() == StatusCode::NOT_MODIFIED =>
            {
                // JSON of another media type is no list of files (PEP 691), and may have a
                // project's description. An uploader has written that, so the servers that such a
                // page links to are not added to `hosts`, apart from the index's own.
                page.has_user_text = !kind.contains("vnd.pypi.simple");
                // In `{"files": [{...}]}`, each file lies inside one object and one array.
                rewrite::entries(response, EntryScanner::json(2), move |file| {
                    page.rewrite_json_file_entry(file)
                })
            }
            Some(mut page) if kind.contains("html") => {
                rewrite::entries(response, EntryScanner::Html, move |tag| {
                    page.rewrite_html_tag(tag)
                })
            }
            _ => return Ok(Reply::bypassed(response, MissReason::Unusual)),
        };
        Ok(Reply::new(response, ServedFrom::NotSwarmContent))
    }
}

/// Returns whether a response may differ for a client with credentials.
fn depends_on_credentials(headers: &HeaderMap) -> bool {
    CacheControl::from_headers(headers).is_private
        || list_elements(headers, &VARY).any(|name| name == "authorization")
}

/// Returns the bypass that is recorded when the client is redirected to another server. `Unsuited`
/// is the reason for any response that cannot be shared.
fn redirect_bypass() -> ServedFrom {
    ServedFrom::Missed(
        MissReason::Unsuited,
        "its server may want a login".to_owned(),
    )
}
