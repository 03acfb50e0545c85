//! The agent's own request to a source. It has nothing of any client, so no client can make it fail.
//!
//! A gateway without a back end answers too, with a 404, a 403 or a page. So do some working sources.
//! The two differ in what the probe got while the source was serving, which is stored as a fact.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use darter_common::clock::WallTime;
use darter_common::expiring::Expiring;
use darter_common::readable::chain;
use darter_common::server::Server;
use darter_images::SourceMemory;
use darter_images::fact::{Answer, Scope, Subject};
use darter_swarm::source::Trouble;
use darter_upstream::{SourceError, Upstream, trouble_of};
use http::header::USER_AGENT;
use http::{HeaderValue, Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use serde_json::Value;
use tokio::time::timeout;

use crate::authorize::headers::is_page;

/// The longest body that is read. A registry's error has under 1 KiB.
const BODY_BYTES_MAX: usize = 16 * 1024;

/// How long a probe waits. That is longer than a dial takes to fail.
const TIMEOUT: Duration = Duration::from_secs(35);

/// How long a refused client waits for the probe that could show a gateway.
const GATEWAY_TIMEOUT: Duration = Duration::from_secs(5);

/// A foreign answer replaces the usual one once so many probes in a row have got it, each right after
/// the source has served a client. A source that keeps crashing serves one now and then.
const CHANGES_MIN: u8 = 5;

/// A registry, a token service or a hub.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Source {
    /// The server whose CA and facts count. For a token service, that is its registry.
    pub(crate) server: Server,
    /// A URL that it answers for anybody, at no cost in quota.
    pub(crate) url: Uri,
    pub(crate) role: SourceRole,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum SourceRole {
    Content,
    Tokens,
    /// Only clients go there.
    Fallback,
}

impl Source {
    pub(crate) fn new(server: &Server, path: &str, role: SourceRole) -> Option<Self> {
        Some(Self {
            server: server.clone(),
            url: server.url(path)?,
            role,
        })
    }

    /// Returns its name for people.
    pub(crate) fn name(&self) -> String {
        match (self.role, Server::of(&self.url)) {
            (SourceRole::Tokens, Ok(own)) => format!("{}{}", own.authority(), self.url.path()),
            _ => self.server.authority(),
        }
    }

    fn usual_answer(&self) -> (Scope, Subject) {
        let scope = Scope {
            server: self.server.to_string(),
            repository: String::new(),
        };
        (scope, Subject::Realm(self.url.path().to_owned()))
    }
}

/// The reason that a probe has not reached its source.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum ProbeError {
    #[error("a gateway answers {0} in its place")]
    Gateway(StatusCode),
    #[error("it answers {0}")]
    Status(StatusCode),
    #[error("{}", chain(&**.0))]
    Failed(Arc<SourceError>),
    #[error("it does not answer")]
    Silent,
}

pub(super) struct Prober {
    upstream: Arc<Upstream>,
    memory: Arc<SourceMemory>,
    /// See [`CHANGES_MIN`].
    changes: Expiring<Source, u8>,
}

impl Prober {
    pub(super) fn new(
        upstream: Arc<Upstream>,
        memory: Arc<SourceMemory>,
        sources_max: NonZeroUsize,
    ) -> Self {
        Self {
            upstream,
            memory,
            changes: Expiring::new(sources_max, Duration::MAX),
        }
    }

    /// Finds out whether the source is there.
    pub(super) async fn probe(&self, source: &Source) -> Result<(), ProbeError> {
        let Some(status) = self.send(source).await? else {
            return Ok(());
        };
        let is_unusual = |usual: Answer| usual != answer_of(Some(status));
        let is_gateway =
            source.role == SourceRole::Fallback || self.usual(source).await.is_some_and(is_unusual);
        match is_gateway {
            true => Err(ProbeError::Gateway(status)),
            false => Ok(()),
        }
    }

    /// Returns the status with which a gateway answers in the source's place, if one does.
    pub(super) async fn gateway(&self, source: &Source) -> Option<StatusCode> {
        self.usual(source).await?;
        match timeout(GATEWAY_TIMEOUT, self.probe(source)).await {
            Ok(Err(ProbeError::Gateway(status))) => Some(status),
            _ => None,
        }
    }

    /// Records what a probe gets from a source that has just served a client.
    pub(super) async fn record_usual(&self, source: &Source) -> Result<(), ProbeError> {
        let foreign = self.send(source).await?;
        let answer = answer_of(foreign);
        if let Some(status) = foreign
            && self.usual(source).await.is_some_and(|it| it != answer)
            && let changes @ ..CHANGES_MIN = self.changes.get(source).unwrap_or(0) + 1
        {
            self.changes.insert(source.clone(), changes);
            return Err(ProbeError::Gateway(status));
        }
        self.changes.remove(source);
        let (scope, subject) = source.usual_answer();
        self.memory.record(&scope, subject, answer, WallTime::now());
        Ok(())
    }

    async fn usual(&self, source: &Source) -> Option<Answer> {
        let (scope, subject) = source.usual_answer();
        if self.memory.get(&scope, &subject).answer().is_none() {
            self.memory.recall(&scope, vec![subject.clone()]).await;
        }
        self.memory.get(&scope, &subject).answer().cloned()
    }

    /// Returns the status of an answer that is not in the source's protocol.
    async fn send(&self, source: &Source) -> Result<Option<StatusCode>, ProbeError> {
        let mut request = Request::new(Bytes::new());
        *request.uri_mut() = source.url.clone();
        let program = HeaderValue::from_static("darter-probe");
        request.headers_mut().insert(USER_AGENT, program);
        let server = source.server.url("/").unwrap_or_default();
        let exchange = async {
            let response = match self.upstream.send_to_realm(&server, request).await {
                Ok(response) => response,
                Err(error) if error.status() == StatusCode::TOO_MANY_REQUESTS => return Ok(None),
                Err(error) => return Err(ProbeError::Failed(error.into())),
            };
            let status = response.status();
            let is_own = matches!(status.as_u16(), 401 | 429)
                || status.is_success() && !is_page(response.headers());
            if !is_own && trouble_of(&response).is_some_and(Trouble::is_outage) {
                return Err(ProbeError::Status(status));
            }
            let body = Limited::new(response, BODY_BYTES_MAX).collect().await;
            let is_own = is_own || body.is_ok_and(|it| is_registry_error(&it.to_bytes()));
            Ok((!is_own).then_some(status))
        };
        let result = timeout(TIMEOUT, exchange).await;
        result.unwrap_or(Err(ProbeError::Silent))
    }
}

fn answer_of(foreign: Option<StatusCode>) -> Answer {
    foreign.map_or(Answer::Yes, |it| Answer::Text(it.as_str().to_owned()))
}

/// Returns whether a body has the distribution specification's form of an error.
fn is_registry_error(body: &[u8]) -> bool {
    serde_json::from_slice::<Value>(body).is_ok_and(|it| it["errors"][0]["code"].is_string())
}
