//! The adapter for a Python package index (PEP 503 and 691). With
//! `PIP_INDEX_URL=http://AGENT/pypi/simple`, the cluster downloads each package once.
//!
//! A *page* of the index lists a project's packages, as HTML or JSON. The agent fetches it from the
//! index, and `page` rewrites its links so that they lead to the agent. `html` finds the link in an
//! HTML tag. A package is served as a file, and `paths` parses its path, which may include its
//! digest.

mod html;
mod page;
pub(crate) mod paths;

use std::sync::Arc;

use darter_common::cache_control::CacheControl;
use darter_common::headers::list_elements;
use darter_metrics::MissReason;
use darter_upstream::{UpstreamError, UpstreamRequest, retain_headers};
use futures_util::future::BoxFuture;
use http::header::{ACCEPT, ACCEPT_ENCODING, CONTENT_TYPE, VARY};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};

use self::page::IndexPage;
pub(crate) use self::page::LinkedHosts;
use crate::adapter::{Adapter, Description, Services};
use crate::body::ResponseBody;
use crate::client_request::{CONDITIONAL_HEADERS, ClientRequest, RequiredLink};
use crate::endpoint::Endpoint;
use crate::file::FileAdapter;
use crate::outcome::{Failure, Outcome, Refusal, Reply, ServedFrom};
use crate::rewrite::{self, EntryScanner};

/// The `Accept` header with which the agent itself asks for a page.
const PAGE_MEDIA_TYPES: &str = "application/vnd.pypi.simple.v1+json, text/html;q=0.1";

/// The most bytes of a page that `check_link` searches for a link. The longest public pages have
/// tens of megabytes.
const SEARCHED_BYTES_MAX: usize = 256 << 20;

/// A request to an index, or for one of its packages.
pub(crate) struct IndexRequest<'a> {
    pub(crate) services: &'a Services,
    /// The servers to which the index is known to link.
    pub(crate) hosts: &'a Arc<LinkedHosts>,
    pub(crate) index: &'a Arc<Endpoint>,
    /// The page that must link to the package's server. It is `None` for a client that is known to
    /// be on this machine, because such a client may reach any host. It is also `None` for a
    /// request that is not for a package.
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
                // The swarm serves only GETs, so this request does not count as a miss.
                let miss_reason = None;
                let reply = self
                    .services
                    .forwarder
                    .forward(client_request, miss_reason)
                    .await?;
                return Ok(reply.into());
            }
            // A request is for a page if its URL ends in a slash, or if it accepts a page's media
            // types.
            let is_page_type = |media_type: String| {
                media_type.starts_with("text/html") || media_type.contains("vnd.pypi.simple")
            };
            let is_page = client_request.url().path().ends_with('/')
                || list_elements(client_request.headers(), &ACCEPT).any(is_page_type);
            // Three kinds of request are served as files even if they look like one for a page. A
            // URL with a digest belongs to a package. A URL outside the index's base path is not a
            // page of this index. A client without a `link_map`, which maps the index's URLs to the
            // agent's, uses the agent as its proxy, so no link has to be rewritten for it.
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

    /// Redirects the client to a package's own server if that server has refused the agent. The
    /// client may have credentials for that server, but it sends them only there. The credentials
    /// that it has sent to the agent are for the index, and were removed
    /// (`client_credentials_were_removed`).
    fn recover<'a>(
        &'a self,
        client_request: &'a ClientRequest,
        failure: Failure,
    ) -> BoxFuture<'a, Outcome> {
        Box::pin(async move {
            let may_need_credentials = failure
                .upstream_refusal_status()
                .is_some_and(|status| matches!(status.as_u16(), 401 | 403 | 404));
            let is_server_allowed = self.link_to_check().is_none();
            if may_need_credentials
                && client_request.client_credentials_were_removed()
                && is_server_allowed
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
    /// credentials. Without this check, a client that is not known to be on this machine, such as a
    /// pod, could reach any host through the agent.
    async fn check_link(&self, required_link: &RequiredLink) -> Result<(), Failure> {
        let mut request = required_link.page.clone();
        let headers = &mut request.headers;
        retain_headers(headers, |name| !CONDITIONAL_HEADERS.contains(name));
        headers.insert(ACCEPT, HeaderValue::from_static(PAGE_MEDIA_TYPES));
        headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("gzip"));
        // No client gets this page, so its links get an empty string as the agent's origin. The
        // reply has `ServedFrom::NotSwarmContent` if it is a page whose links are being rewritten.
        // Any other reply, such as a redirect, is a bypass and has no links to record.
        match self.fetch_and_rewrite_page(request, "").await {
            Ok(reply) if reply.served_from == ServedFrom::NotSwarmContent => {
                self.read_until_link(reply.response.into_body()).await?;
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

    /// Reads a page that is being rewritten, which records the servers that it links to. This stops
    /// at the required link, at the end of the page, or after `SEARCHED_BYTES_MAX`.
    async fn read_until_link(&self, page: ResponseBody) -> Result<(), UpstreamError> {
        let mut page = Limited::new(page, SEARCHED_BYTES_MAX);
        while self.link_to_check().is_some() {
            match page.frame().await {
                Some(Ok(_discarded)) => {}
                None => break,
                Some(Err(error)) if error.is::<LengthLimitError>() => break,
                // The link may be in the missing rest, so the client must not get a final refusal.
                Some(Err(_)) => return Err(UpstreamError::InvalidResponse("its page broke off")),
            }
        }
        Ok(())
    }

    /// Fetches a page, and points its links at the agent. The agent follows redirects itself,
    /// because a client that followed them would get the page from another server, with its links
    /// unchanged.
    async fn fetch_and_rewrite_page(
        &self,
        mut request: UpstreamRequest,
        agent_origin: &str,
    ) -> Outcome {
        rewrite::ask_for_rewritable_response(&mut request.headers);
        let forwarder = &self.services.forwarder;
        let upstream = &self.services.upstream;
        let follows_redirects = true;
        let upstream_response = forwarder
            .send_without_body(&Method::GET, &request, follows_redirects)
            .await?;
        // A redirect may lead to another server whose page depends on credentials. The agent lacks
        // the client's credentials for that server, so the client then gets the redirect instead of
        // the page.
        let is_other_server = !upstream.is_same_server(&upstream_response.url, &request.url);
        if is_other_server && depends_on_credentials(upstream_response.response.headers()) {
            let follows_redirects = false;
            let redirect = forwarder
                .send_without_body(&Method::GET, &request, follows_redirects)
                .await?;
            return Ok(Reply::new(
                forwarder.fail_on_error_status(redirect)?,
                redirect_bypass(),
            ));
        }
        // `page` is `None` if the requested URL is outside the index's base path. The URL after
        // redirects may be anywhere.
        let page = IndexPage::new(
            self.index,
            self.hosts,
            [&request.url, &upstream_response.url],
            agent_origin,
        );
        let response = forwarder.fail_on_error_status(upstream_response)?;
        let media_type: String = list_elements(response.headers(), &CONTENT_TYPE).collect();
        // A 304 has no body, but `edit_entries` must still adjust its headers to the rewritten page
        // that the client has cached.
        let response = match page {
            Some(mut page)
                if media_type.contains("json") || response.status() == StatusCode::NOT_MODIFIED =>
            {
                // Only JSON with the media type of PEP 691 is a plain list of files. Other JSON may
                // include a project's description, which the project's uploader has written. So the
                // servers that such a page links to are not added to `hosts`, apart from the
                // index's own server.
                page.has_user_text = !media_type.contains("vnd.pypi.simple");
                // In `{"files": [{...}]}`, each file lies inside one object and one array.
                let file_depth = 2;
                rewrite::edit_entries(response, EntryScanner::json(file_depth), move |file| {
                    page.rewrite_json_file_entry(file)
                })
            }
            Some(mut page) if media_type.contains("html") => {
                rewrite::edit_entries(response, EntryScanner::Html, move |tag| {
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

/// Returns the bypass that is recorded when the client is redirected to another server.
fn redirect_bypass() -> ServedFrom {
    ServedFrom::Missed(
        MissReason::Unsuited,
        "the client was redirected to another server, which may need its credentials".to_owned(),
    )
}
