//! Records requests that the swarm did not serve, for `darter status` and `darter why`.
//!
//! A handler that leaves a request to its source marks the response with the reason. The miss is
//! recorded once, when the response is known.

use std::sync::Arc;

use darter_common::image::Manifest;
use darter_common::metrics::{MissReason, RequestedItem};
use darter_common::readable::chain;
use darter_common::url::shown;
use darter_tracker::Digest;
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::uri::Scheme;
use http::{Method, Request, Response, StatusCode};
use http_body_util::BodyExt as _;

use super::Proxy;
use super::address::Endpoint;
use super::authorize::DIGEST;
use super::body::{self, AnswerBody};
use super::respond::Refusal;
use super::route::{self, Route};

/// The placeholder for a request that names no registry.
const UNNAMED: &str = "a registry without a name";

/// Marks a response that bypassed the swarm.
#[derive(Clone)]
struct MissMarker(MissReason, Arc<str>);

/// The description of a request in a miss record.
pub(super) struct MissSubject {
    item: RequestedItem,
    /// Whether an error from the source may explain a failed pull. A HEAD of a blob before its push
    /// does not.
    is_pull: bool,
    /// Whether the client sent credentials. Without them, a 401 is only a challenge.
    has_credentials: bool,
}

impl MissSubject {
    /// Describes a request before its upstream host is resolved.
    pub(super) fn of<B>(request: &Request<B>) -> Self {
        let host = request
            .uri()
            .authority()
            .and_then(|authority| authority.as_str().rsplit('@').next())
            .unwrap_or(UNNAMED)
            .to_owned();
        let path = request.uri().path();
        let blob = matches!(route::route(path), Route::Blob { .. });
        let (is_get, is_head) = (
            request.method() == Method::GET,
            request.method() == Method::HEAD,
        );
        Self {
            item: RequestedItem {
                host,
                name: String::new(),
                is_image: route::is_api(path),
            },
            is_pull: is_get || is_head && !blob,
            has_credentials: request.headers().contains_key(AUTHORIZATION),
        }
    }
}

/// Marks a response with the reason for the miss.
pub(super) fn mark_miss(
    mut response: Response<AnswerBody>,
    miss: MissReason,
    detail: &str,
) -> Response<AnswerBody> {
    response
        .extensions_mut()
        .insert(MissMarker(miss, detail.into()));
    response
}

impl Proxy {
    /// Forwards a bodiless GET to its source and marks it as a miss.
    pub(super) async fn pass_as_miss(
        &self,
        head: Parts,
        miss: MissReason,
    ) -> Result<Response<AnswerBody>, Refusal> {
        Ok(mark_miss(self.pass_bodiless(head).await?, miss, ""))
    }

    /// Fills in the request's host and name. `registry` is `scheme://host:port`.
    pub(super) fn describe_subject(&self, subject: &mut MissSubject, registry: &str, path: &str) {
        let Some((scheme, address)) = registry.split_once("://") else {
            return;
        };
        let scheme = if scheme == "https" {
            Scheme::HTTPS
        } else {
            Scheme::HTTP
        };
        let host = Endpoint::parse(address, None)
            .map_or_else(|_| address.to_owned(), |it| it.authority(&scheme));
        let known_name = |digest| self.blobs.names()?.of(&digest);
        let (name, is_image) = match route::route(path) {
            Route::Blob { name, digest }
            | Route::Manifest {
                name,
                digest: Some(digest),
            } => (
                known_name(digest).unwrap_or_else(|| format!("{host}/{name}")),
                true,
            ),
            Route::Manifest { name, digest: None } => (
                format!("{host}/{name}:{}", route::tag(path).unwrap_or_default()),
                true,
            ),
            Route::MalformedDigest => (String::new(), true),
            Route::Other if route::is_api(path) => (String::new(), true),
            Route::Other => (shown(format_args!("{host}{path}")), false),
        };
        subject.item = RequestedItem {
            host,
            name,
            is_image,
        };
    }

    /// Records the client's name for a served manifest: its tag, or its digest if no other name is
    /// known.
    pub(super) fn record_manifest_name(
        &self,
        subject: &MissSubject,
        path: &str,
        response: &Response<AnswerBody>,
    ) {
        let Route::Manifest {
            digest: requested, ..
        } = route::route(path)
        else {
            return;
        };
        let Some(names) = self
            .blobs
            .names()
            .filter(|_| response.status().is_success())
        else {
            return;
        };
        let reported = || response.headers().get(DIGEST)?.to_str().ok()?.parse().ok();
        match requested {
            Some(digest) if names.of(&digest).is_none() => {
                names.name(digest, &format!("{}@{digest}", subject.item.name))
            }
            Some(_) => {}
            None => reported()
                .into_iter()
                .for_each(|digest| names.name(digest, &subject.item.name)),
        }
    }

    /// Records the blobs of a manifest, or the manifests of an index.
    pub(super) fn record_manifest_parts(&self, digest: Digest, manifest: &[u8]) {
        let Some(names) = self.blobs.names() else {
            return;
        };
        let Ok(manifest) = serde_json::from_slice::<Manifest>(manifest) else {
            return;
        };
        let parts = manifest
            .manifests
            .into_iter()
            .chain(manifest.config)
            .chain(manifest.layers);
        names.list(digest, parts.filter_map(|part| part.digest.parse().ok()));
    }

    /// Records a response that bypassed the swarm, or a refusal from the source.
    pub(super) fn record_response(
        &self,
        subject: &MissSubject,
        mut response: Response<AnswerBody>,
    ) -> Response<AnswerBody> {
        let status = response.status();
        let mark = response.extensions_mut().remove::<MissMarker>();
        if status.is_client_error() || status.is_server_error() {
            let is_challenge = status == StatusCode::UNAUTHORIZED && !subject.has_credentials;
            if subject.is_pull
                && !is_challenge
                && subject.item.is_image
                && !subject.item.name.is_empty()
            {
                self.metrics.misses.note(
                    &subject.item,
                    MissReason::Denied,
                    &format!("the registry answered {status}"),
                );
            }
            return response;
        }
        let Some(MissMarker(miss, detail)) = mark else {
            return response;
        };
        let bytes = self.metrics.misses.note(&subject.item, miss, &detail);
        response.map(|response| {
            body::streamed(response.map_frame(move |frame| {
                bytes.add(frame.data_ref().map_or(0, |data| data.len() as u64));
                frame
            }))
        })
    }

    /// Records a request that failed here, unless only the client can fix it.
    pub(super) fn record_failure(&self, subject: &MissSubject, refusal: &Refusal) {
        let (miss, detail) = match refusal {
            Refusal::Unnamed | Refusal::Renamed => (MissReason::Refused, refusal.to_string()),
            Refusal::Forbidden { .. } => (
                MissReason::Refused,
                format!(
                    "{refusal} for clients of other hosts, unless `registries` or `hijack.hosts` \
                     names it"
                ),
            ),
            Refusal::Upstream { .. }
            | Refusal::Unavailable(_)
            | Refusal::Wrong(_)
            | Refusal::Resumed => (MissReason::Failed, chain(refusal)),
            _ => return,
        };
        self.metrics.misses.note(&subject.item, miss, &detail);
    }
}
