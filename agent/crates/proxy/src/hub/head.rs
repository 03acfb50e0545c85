//! Asks a model hub to describe a file with a HEAD. The client's request is forwarded if the hub
//! does not describe the file, or does not let the client read it.

use std::ops::ControlFlow;

use bytes::Bytes;
use darter_metrics::MissReason;
use darter_tracker::Digest;
use darter_upstream::{UpstreamError, UpstreamRequest, UpstreamRequestBody, follow_chain};
use http::header::{CONTENT_TYPE, ETAG, IF_RANGE, LOCATION, RANGE};
use http::{HeaderValue, Method, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use serde_json::Value;
use tokio::time::timeout;

use super::metadata::{HubFile, parse_file};
use crate::authorize::{AccessResult, check_file};
use crate::endpoint::unescape;
use crate::forward::{UpstreamResponse, fix_head_failure_content_length};
use crate::open::SWARM_FILE_BYTES_MIN;
use crate::outcome::{Failure, Outcome, Reply, ServedFrom};

use super::{
    API_TIMEOUT, HubRefusal, HubRequest, file_url, paths, uncompressed_file_request,
    whole_unconditional_request,
};

/// Maximum size of the response of the hub's `paths-info` API for one file.
const PATHS_INFO_BYTES_MAX: usize = 64 * 1024;

impl HubRequest<'_> {
    /// Requests the metadata of a file with a HEAD, and follows redirects within the hub. If the
    /// hub's response describes no file, that response is the inner error.
    pub(super) async fn head_file(&self) -> Result<Result<HubFile, UpstreamResponse>, Failure> {
        let upstream_request = &self.client_request.upstream_request;
        let mut head_request =
            uncompressed_file_request(upstream_request, upstream_request.url.clone());
        head_request.headers.remove(RANGE);
        head_request.headers.remove(IF_RANGE);
        let send = |(mut head_request, commit): (UpstreamRequest, Option<HeaderValue>)| async move {
            let forwarder = &self.services.forwarder;
            let follows_redirects = false;
            let mut upstream_response = forwarder
                .send_without_body(&Method::HEAD, &head_request, follows_redirects)
                .await?;
            let response = &mut upstream_response.response;
            // In a chain of redirects, the first response may be the only one that names the
            // commit. So the commit is copied into the later responses, unless a redirect has led
            // to another repository. A URL without `/resolve/` names no repository, and counts as
            // being in the requested one.
            let requested_repository = file_url::repository(upstream_request.url.path());
            let is_same_repository = file_url::split_repository(head_request.url.path())
                .is_none_or(|(repository, _)| repository == requested_repository);
            let earlier_commit = if is_same_repository { commit } else { None };
            let commit = response
                .headers()
                .get(file_url::COMMIT_HEADER)
                .cloned()
                .or(earlier_commit);
            if let Some(commit) = &commit {
                response
                    .headers_mut()
                    .insert(file_url::COMMIT_HEADER, commit.clone());
            }
            self.record_commit(&upstream_response);
            let status = upstream_response.response.status();
            let headers = upstream_response.response.headers();
            let location = upstream_response.location();
            let is_on_hub = |url: &Uri| {
                self.services
                    .upstream
                    .is_same_server(url, &head_request.url)
            };
            if (status == StatusCode::OK
                || status.is_redirection() && headers.contains_key(LOCATION))
                && let Some(mut file) = parse_file(&head_request.url, headers)
            {
                file.redirects_to_storage = location.is_some_and(|url| !is_on_hub(&url));
                // A redirect to the server that stores the file would give the client the bytes, so
                // it counts as a grant. A small file needs no further check either: the agent gets
                // its bytes from the hub with the client's credentials, and not from the swarm.
                file.is_granted = file.redirects_to_storage || file.length < SWARM_FILE_BYTES_MIN;
                if file.digest.is_none() && file.etag_as_digest().is_some() {
                    file.digest = self.digest_from_api(upstream_request, &file).await;
                }
                // `grants` caches the file's whole description, even if `is_granted` is false.
                self.grants.insert(upstream_request, &file);
                if file.redirects_to_storage {
                    self.grant_commit(&file);
                }
                if let Some(hub_facts) = &self.hub_facts {
                    hub_facts.record_file(&file);
                }
                return Ok(ControlFlow::Break(Ok(file)));
            }
            let Some(next) = location.filter(is_on_hub) else {
                return Ok(ControlFlow::Break(Err(upstream_response)));
            };
            head_request.url = next;
            Ok(ControlFlow::Continue((head_request, commit)))
        };
        let too_many = UpstreamError::InvalidResponse("it redirected too often");
        follow_chain((head_request, None), send, too_many.into()).await
    }

    /// Returns whether the hub gives the client the first byte of `file`, as opposed to a refusal
    /// or a sign-in page. A response counts only if it states the file's length, or states no
    /// length and has the file's entity tag.
    pub(super) async fn can_read_first_byte(&self, file: &HubFile) -> Result<bool, Failure> {
        let upstream_request =
            whole_unconditional_request(&self.client_request.upstream_request, file.url.clone());
        let uses_get_instead_of_head = true;
        let access_result = check_file(
            &self.services.upstream,
            &upstream_request,
            uses_get_instead_of_head,
        )
        .await;
        Ok(match access_result {
            AccessResult::Granted { length, .. } => length == file.length,
            AccessResult::UnknownLength { headers } => headers.get(ETAG) == file.headers.get(ETAG),
            AccessResult::Unavailable(error) => return Err(error.into()),
            AccessResult::Refused(_) | AccessResult::MustForward => false,
        })
    }

    /// Forwards a GET after [`Self::can_read_first_byte`] has returned `false`, so that the client
    /// sees the hub's own response.
    pub(super) async fn forward_refused(&self) -> Outcome {
        let forwarder = &self.services.forwarder;
        let upstream_request = &self.client_request.upstream_request;
        let follows_redirects = false;
        let upstream_response = forwarder
            .send_without_body(&Method::GET, upstream_request, follows_redirects)
            .await?;
        // Unlike the forwarder's `fail_on_error_status`, the one of `HubRequest` attaches any
        // refusal to the `Failure`.
        Ok(Reply::bypassed(
            self.fail_on_error_status(upstream_response)?,
            MissReason::Unsuited,
        ))
    }

    /// Asks the hub's API for a file's SHA-256, unless the cached result of an earlier HEAD has the
    /// same entity tag and a digest. An entity tag that looks like a SHA-256 need not be the
    /// file's, because a third-party mirror of the hub may serve the file itself, with an entity
    /// tag of its own.
    async fn digest_from_api(
        &self,
        upstream_request: &UpstreamRequest,
        file: &HubFile,
    ) -> Option<Digest> {
        let cached_file = self.grants.get_even_if_expired(&file.url, upstream_request);
        let etag = file.headers.get(ETAG);
        let cached_file = cached_file.filter(|cached| cached.headers.get(ETAG) == etag);
        if let Some(digest) = cached_file.and_then(|cached| cached.digest) {
            return Some(digest);
        }
        // Unless the URL names a commit, its branch could move between the HEAD and the request to
        // the API.
        if !file.is_at_commit {
            return None;
        }
        let (repository, revision, path) = file_url::split_file_path(file.url.path())?;
        let query = "";
        let url = paths::api_url(
            self.hub,
            repository,
            &format!("paths-info/{revision}"),
            query,
        )?;
        let mut api_request = whole_unconditional_request(upstream_request, url);
        api_request.headers.insert(
            CONTENT_TYPE,
            HeaderValue::from_static("application/x-www-form-urlencoded"),
        );
        let path = unescape(path)?;
        let encoded_form = form_urlencoded::Serializer::new(String::new())
            .append_pair("paths", &path)
            .finish();
        let fetch_body = async {
            let request_body = UpstreamRequestBody::new(Full::new(Bytes::from(encoded_form)));
            let forwarder = &self.services.forwarder;
            let sent = forwarder.send(&Method::POST, &api_request, request_body);
            let body = Limited::new(sent.await.ok()?.response, PATHS_INFO_BYTES_MAX);
            body.collect().await.ok()
        };
        let json = timeout(API_TIMEOUT, fetch_body).await.ok()??.to_bytes();
        let entries: Vec<Value> = serde_json::from_slice(&json).ok()?;
        let entry = entries.iter().find(|entry| entry["path"] == *path)?;
        if entry["size"] != file.length {
            return None;
        }
        // The object ID of a file in Git LFS is its SHA-256.
        let oid = entry["lfs"]["oid"].as_str()?;
        format!("sha256:{oid}").parse().ok()
    }

    /// Returns the hub's own response to the client's request. `head_response` is the hub's
    /// response to the agent's HEAD, which has described no file.
    pub(super) async fn forward_undescribed(&self, head_response: UpstreamResponse) -> Outcome {
        let client_request = self.client_request;
        let forwarder = &self.services.forwarder;
        // If the hub has refused the HEAD, that refusal is attached to the returned `Failure`, so
        // that `Adapter::learn` can record it for outages.
        let refusal = self.refusal(&head_response);
        // A HEAD that has got a 401 or a 429 is not repeated as a GET, because the hub counts the
        // attempts with a bad token, and each request counts against its rate limit.
        if client_request.is_get() && !matches!(head_response.response.status().as_u16(), 401 | 429)
        {
            // There is no refusal to record, so the GET is forwarded like any other request.
            if refusal.is_none() {
                return forwarder
                    .forward(client_request, Some(MissReason::Unsuited))
                    .await;
            }
            // The GET is sent to get the refusal's body. If it succeeds or is redirected instead,
            // the client gets that response. After any other failure, such as an outage, the client
            // gets the refusal of the HEAD.
            let mut upstream_request = client_request.upstream_request.clone();
            upstream_request.url = head_response.url.clone();
            let follows_redirects = false;
            let upstream_response = forwarder
                .send_without_body(&Method::GET, &upstream_request, follows_redirects)
                .await;
            match upstream_response
                .map(|upstream_response| forwarder.fail_on_error_status(upstream_response))
            {
                Ok(Ok(response)) => return Ok(Reply::bypassed(response, MissReason::Unsuited)),
                Ok(Err(failure)) if failure.upstream_refusal_status().is_some() => {
                    return Err(HubRefusal::attach(refusal, failure));
                }
                _ => {}
            }
        }
        let adapt_to_method =
            |failure| fix_head_failure_content_length(failure, &client_request.method);
        let response = self
            .fail_on_error_status(head_response)
            .map_err(adapt_to_method)?;
        Ok(Reply::new(response, ServedFrom::NotSwarmContent))
    }
}
