//! The routes of the admin port. Those that change something are in `preheats`, but for the removal of a task; those of the web
//! page are in `page`. Anything that is not named in one of the three is 404. `access` decides about each request before that.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use darter_common::metrics::Metrics;
use darter_exchange::command::Commander;
use darter_exchange::gossip::Gossip;
use darter_exchange::gossip::tracker::GossipTracker;
use darter_exchange::introductions::Introductions;
use darter_exchange::pull::Flights;
use darter_exchange::tally::Tally;
use darter_images::{ImageName, Images};
use darter_proxy::clients::places::Rules;
use darter_proxy::clients::pulse::{Pulse, Watched};
use darter_proxy::{Proxy, clients};
use darter_store::Store;
use darter_tracker::{Digest, NodeId, TaskId};
use http::header::{ALLOW, CONTENT_TYPE, WWW_AUTHENTICATE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use serde::Serialize;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::access::{Client, Refusal};
use super::health::Health;
use super::{Access, Seats, members, missed, page, preheats, process, tasks};
use crate::preheat::Preheats;

/// Who has a place: a few scrapers and a person. Whoever comes is served at once, a kubelet's probe above all: if all places are
/// taken, the client goes that has been silent for longest.
const PLACES: Rules = Rules {
    places: 64,
    per_address: 48,
    idle: Pulse::silent,
    patience: Duration::ZERO,
    // No answer is longer than some megabytes.
    give_up: Duration::from_secs(30),
};

/// A client that has not sent its request by then is dropped.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// The path below which tags are forgotten, by the names of their images.
const TAGS: &str = "/api/v1/tags/";

/// The images of the cluster.
const IMAGES: &str = "/api/v1/images";

/// The path below which kept images are released, by their names.
const KEPT: &str = "/api/v1/kept/";

/// Who is in the cluster.
const MEMBERS: &str = "/api/v1/members";

pub(super) const TEXT: &str = "text/plain; charset=utf-8";

/// What a client gets.
pub(super) type Answer = Response<UnsyncBoxBody<Bytes, Infallible>>;

/// Whether the agent can do its work: the proxy listens, and discovery has had its first round or three seconds.
#[derive(Clone, Debug, Default)]
pub struct Readiness(Arc<AtomicBool>);

impl Readiness {
    /// Says that the agent can do its work.
    pub fn set(&self) {
        self.0.store(true, Ordering::Release);
    }

    /// Whether it can.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// What the admin port shows.
pub struct Admin {
    /// Counters, for sources.
    pub metrics: Arc<Metrics>,
    /// What came from whom.
    pub tally: Arc<Tally>,
    /// Who the others are and what they are known to have; `None` without peers.
    pub gossip: Option<Arc<Gossip>>,
    /// The addresses that discovery names; `None` without peers.
    pub seeds: Option<watch::Receiver<BTreeSet<SocketAddr>>>,
    /// Whether others answer.
    pub tracker: Arc<GossipTracker>,
    /// The cache.
    pub store: Arc<Store>,
    /// The pulls.
    pub flights: Arc<Flights>,
    /// The images of the cluster.
    pub images: Arc<Images>,
    /// What is fetched before anybody asks.
    pub preheats: Arc<Preheats>,
    /// Reaches other members; `None` without peers.
    pub commander: Option<Commander>,
    /// What the members are called; `None` without peers.
    pub introductions: Option<Arc<Introductions>>,
    /// Who may ask for all this.
    pub access: Access,
    /// For those who see it.
    pub seats: Seats,
    /// Cancelled when the agent begins to stop.
    pub leaving: CancellationToken,
    /// The name of the cluster.
    pub cluster: String,
    /// Where the proxy listens.
    pub proxy: SocketAddr,
    /// What knows of tags.
    pub front: Arc<Proxy>,
    /// Whether the agent is ready.
    pub readiness: Readiness,
}

impl Admin {
    /// Serves on `listener` until `stopping`.
    pub async fn run(self, listener: TcpListener, stopping: CancellationToken) {
        let admin = Arc::new(self);
        let begin = |stream, address| admin.clone().connection(stream, address);
        clients::serve(&listener, PLACES, &stopping, begin)
            .await
            .shutdown()
            .await;
    }

    async fn connection(self: Arc<Self>, stream: Watched<TcpStream>, address: SocketAddr) {
        let Ok(own) = stream.get_ref().local_addr() else {
            return;
        };
        let client = Client {
            address,
            came_to: own.ip(),
        };
        let service = service_fn(|request| async {
            Ok::<_, Infallible>(self.respond(request, client).await)
        });
        let served = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEADER_TIMEOUT)
            .serve_connection(TokioIo::new(stream), service)
            .await;
        if let Err(error) = served {
            tracing::debug!(%error, "an admin connection broke off");
        }
    }

    async fn respond(self: &Arc<Self>, request: Request<Incoming>, client: Client) -> Answer {
        let path = request.uri().path();
        if let Err(refusal) = self.access.check(path, request.headers(), client) {
            return refuse(path, refusal);
        }
        // A client may send a thousand requests at once. A probe waits for one answer to each client, not for all of them.
        tokio::task::yield_now().await;
        if page::is_for(path) {
            page::answer(&request, self)
        } else if preheats::is_for(path) {
            preheats::answer(request, &self.preheats).await
        } else if let (&Method::DELETE, Some(task)) = (request.method(), tasks::named(path)) {
            match self.commander.as_ref().filter(|_| is_of_cluster(&request)) {
                Some(commander) => tasks::remove_everywhere(task, &self.store, commander).await,
                None => tasks::remove(task, &self.store).await,
            }
        } else if let (&Method::DELETE, Some(image)) = (request.method(), path.strip_prefix(TAGS)) {
            match self.front.forget_tag(image).await {
                true => json(&serde_json::json!({"forgotten": image})),
                false => preheats::failed(
                    StatusCode::BAD_REQUEST,
                    "name a tag: registry.example.org/team/app:1.2",
                ),
            }
        } else if let (&Method::DELETE, Some(image)) = (request.method(), path.strip_prefix(KEPT)) {
            self.release(image).await
        } else if request.method() == Method::GET && path == IMAGES {
            json(&self.images.list().await)
        } else {
            if path == MEMBERS {
                self.ask_names().await;
            }
            self.answer(&request, client)
        }
    }

    async fn release(&self, image: &str) -> Answer {
        match image.parse::<ImageName>() {
            Ok(name) => {
                self.images.release(&name).await;
                json(&serde_json::json!({"released": name}))
            }
            Err(error) => preheats::failed(StatusCode::BAD_REQUEST, &error.to_string()),
        }
    }

    /// Quarters held, per task and peer: 0 is a start, 4 is all of it.
    fn holdings(&self) -> BTreeMap<String, BTreeMap<SocketAddr, u8>> {
        let known = self
            .gossip
            .as_ref()
            .map(|gossip| gossip.known())
            .unwrap_or_default();
        known
            .into_iter()
            .map(|(task, holders)| (task.to_string(), holders))
            .collect()
    }

    /// What is a state rather than an event is measured when somebody asks.
    fn measure(&self) {
        let gauge = |count: u64| i64::try_from(count).unwrap_or(i64::MAX);
        let known = self
            .gossip
            .as_ref()
            .map(|gossip| gossip.known())
            .unwrap_or_default();
        self.metrics.known_tasks.set(gauge(known.len() as u64));
        self.metrics.holders.set(gauge(
            known.values().map(|holders| holders.len() as u64).sum(),
        ));
        let alone = self.gossip.as_ref().and_then(|gossip| gossip.alone());
        self.metrics
            .alone
            .set(i64::from(alone.is_some_and(|alone| alone.is_amiss())));
        self.metrics
            .isolated
            .set(i64::from(self.tracker.is_isolated()));
        let cache = self.store.health();
        self.metrics
            .runtime_blobs
            .set(gauge(self.store.borrowed() as u64));
        self.metrics
            .cache_usable
            .set(i64::from(cache.fault.is_none()));
        self.metrics.cache_bytes.set(gauge(cache.held_bytes));
        self.metrics.cache_limit_bytes.set(gauge(cache.max_bytes));
        self.metrics
            .cache_free_bytes
            .set(gauge(cache.free_bytes.unwrap_or(0)));
    }

    pub(super) fn members(&self) -> Vec<members::Shown> {
        let roster = self
            .gossip
            .as_ref()
            .map(|gossip| gossip.roster().borrow().clone());
        let name = |node: &NodeId| self.introductions.as_ref()?.of(node);
        roster
            .map(|roster| members::shown(&roster, &self.seeds(), name))
            .unwrap_or_default()
    }

    /// Has the members say what they are called, within a second.
    pub(super) async fn ask_names(&self) {
        if let Some(introductions) = &self.introductions {
            introductions.ask().await;
        }
    }

    pub(super) fn seeds(&self) -> BTreeSet<SocketAddr> {
        self.seeds
            .as_ref()
            .map(|seeds| seeds.borrow().clone())
            .unwrap_or_default()
    }

    /// Where the home of the blob `digest=sha256:...` and its stand-bys answer, in their order; `None` if the query is
    /// none. Nobody is home where there are no peers.
    fn homes(&self, query: Option<&str>) -> Option<Vec<SocketAddr>> {
        let digest: Digest = query?.strip_prefix("digest=")?.parse().ok()?;
        Some(
            self.gossip
                .as_ref()
                .map(|gossip| gossip.homes(&TaskId::blob(digest)))
                .unwrap_or_default(),
        )
    }

    /// Whether the agent is ready, and to whom more may be told also what its node is like.
    fn ready(&self, request: &Request<Incoming>, client: Client) -> Answer {
        let (status, word) = match self.readiness.is_set() {
            true => (StatusCode::OK, "ok"),
            false => (StatusCode::SERVICE_UNAVAILABLE, "starting"),
        };
        if !request.uri().query().is_some_and(asks_for_all) {
            return reply(status, TEXT, format!("{word}\n"));
        }
        // Members, and the hosts that this node's users talk to.
        match self
            .access
            .check_closed(request.uri().path(), request.headers(), client)
        {
            Ok(()) => reply(status, TEXT, Health::of(self).to_string()),
            Err(refusal) => challenged(
                reply(status, TEXT, format!("{word}\nfor more: {refusal}\n")),
                refusal,
            ),
        }
    }

    /// What is asked for is looked up before the method is, so that the paths stand in one table.
    fn answer(&self, request: &Request<Incoming>, client: Client) -> Answer {
        let Some(answer) = self.read(request, client) else {
            return reply(StatusCode::NOT_FOUND, TEXT, "not found\n");
        };
        if matches!(*request.method(), Method::GET | Method::HEAD) {
            return answer;
        }
        let mut refusal = reply(
            StatusCode::METHOD_NOT_ALLOWED,
            TEXT,
            "not a method of this path\n",
        );
        let methods = if tasks::named(request.uri().path()).is_some() {
            "GET, HEAD, DELETE"
        } else {
            "GET, HEAD"
        };
        refusal
            .headers_mut()
            .insert(ALLOW, HeaderValue::from_static(methods));
        refusal
    }

    /// What is to be read at the path of a request; `None` if that is no path.
    fn read(&self, request: &Request<Incoming>, client: Client) -> Option<Answer> {
        let path = request.uri().path();
        Some(match path {
            "/livez" => reply(StatusCode::OK, TEXT, "ok\n"),
            "/readyz" => self.ready(request, client),
            "/metrics" => {
                self.measure();
                let mut text = String::new();
                if prometheus_client::encoding::text::encode(&mut text, self.metrics.exposition())
                    .is_err()
                {
                    return Some(reply(
                        StatusCode::INTERNAL_SERVER_ERROR,
                        TEXT,
                        "the metrics cannot be written\n",
                    ));
                }
                reply(
                    StatusCode::OK,
                    "application/openmetrics-text; version=1.0.0; charset=utf-8",
                    text,
                )
            }
            "/args" => reply(StatusCode::OK, TEXT, process::args()),
            "/env" => reply(StatusCode::OK, TEXT, process::env()),
            "/debug/version" => json(&process::VERSION),
            "/api/v1/sources" => json(&self.tally.read(
                self.metrics.registry_bytes.get(),
                self.metrics.past_swarm_bytes(),
            )),
            MEMBERS => json(&self.members()),
            tasks::PATH => json(
                &match self.gossip.as_ref().filter(|_| is_of_cluster(request)) {
                    Some(gossip) => tasks::everywhere(&self.store, &self.flights, gossip),
                    None => tasks::all(&self.store, &self.flights),
                },
            ),
            "/api/v1/pulls" => json(&self.flights.ended()),
            "/api/v1/missed" => json(&missed::shown(self.metrics.misses.all())),
            "/api/v1/tunnels" => json(&self.metrics.tunnels.hosts()),
            "/api/v1/holdings" => json(&self.holdings()),
            "/api/v1/homes" => match self.homes(request.uri().query()) {
                Some(homes) => json(&homes),
                None => reply(
                    StatusCode::BAD_REQUEST,
                    TEXT,
                    "ask for ?digest=sha256:...\n",
                ),
            },
            _ => match tasks::one(tasks::named(path)?, &self.store, &self.flights) {
                Some(task) => json(&task),
                None => reply(
                    StatusCode::NOT_FOUND,
                    TEXT,
                    "nothing of such a task is here\n",
                ),
            },
        })
    }
}

/// Whether a request is about all members and not this one alone.
fn is_of_cluster(request: &Request<Incoming>) -> bool {
    request
        .uri()
        .query()
        .is_some_and(|query| query.split('&').any(|part| part == "cluster=true"))
}

/// Whether a query is `verbose`, with or without a value, as Kubernetes' own servers take it.
fn asks_for_all(query: &str) -> bool {
    query
        .split('&')
        .any(|part| part.split('=').next() == Some("verbose"))
}

fn json(value: &impl Serialize) -> Answer {
    match serde_json::to_string(value) {
        Ok(json) => reply(StatusCode::OK, "application/json", json),
        Err(_) => reply(
            StatusCode::INTERNAL_SERVER_ERROR,
            TEXT,
            "it cannot be written\n",
        ),
    }
}

fn refuse(path: &str, refusal: Refusal) -> Answer {
    let answer = if preheats::is_for(path) {
        preheats::failed(refusal.status(), &refusal.to_string())
    } else {
        reply(refusal.status(), TEXT, format!("{refusal}\n"))
    };
    challenged(answer, refusal)
}

/// Has an answer say that the token would help, which it may do whatever its status (RFC 9110, section 11.6.1).
fn challenged(mut answer: Answer, refusal: Refusal) -> Answer {
    if refusal == Refusal::Token {
        answer.headers_mut().insert(
            WWW_AUTHENTICATE,
            HeaderValue::from_static("Basic realm=\"darter\""),
        );
    }
    answer
}

pub(super) fn reply(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Bytes>,
) -> Answer {
    let mut response = Response::new(Full::new(body.into()).boxed_unsync());
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}
