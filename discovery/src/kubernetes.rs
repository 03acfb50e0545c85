//! Seeds from a Kubernetes API server: the endpoints of a service, or all nodes.
//!
//! `objects` (pure) is the set of seeds, `follow` is the loop of list and watch: it decides what a failure means, and when there is
//! nothing to do. Here is what an object says, how a request looks, and what an answer means. `node` is about the node that the agent
//! runs on, `rollout` about a DaemonSet that has to reach all of them.
//!
//! kube's client is used for the configuration, credentials and TLS. Its own lists and watches read answers of any length
//! into memory, so those are read here.

mod follow;
mod node;
mod objects;
mod read;
mod rollout;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use http_body_util::{BodyExt as _, Limited};
use kube::api::{ListParams, WatchParams};
use kube::client::Body;
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::core::{ObjectList, Request, Status};
use kube::{Client, Config, Resource as _};
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, watch};

use crate::index::SourceId;
use crate::{Update, chain};
use follow::Failure;
pub use node::{untaint, zone};
use read::{Endpoint, EndpointSlice, Node, Object};
pub use rollout::finish;

/// The label by which the slices of a service are found, as the API documents it.
const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// Objects per page of a list. A node with its images, or a slice of a hundred endpoints, has some 20 to 50 KiB.
const PAGE_OBJECTS: u32 = 100;

/// The largest page that is read: three times what a hundred large objects have.
const PAGE_BYTES_MAX: usize = 16 << 20;

/// The largest body of a refusal that is looked at.
const STATUS_BYTES_MAX: usize = 64 << 10;

/// How long connecting may take, within [`follow::ANSWER_MAX`].
const CONNECT_MAX: Duration = Duration::from_secs(5);

/// What is watched, and how the API server is reached.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    /// What is watched.
    pub what: Watched,
    /// The port of nodes, and of endpoints whose slice has no port of that name.
    pub port: u16,
    /// How the server is reached. `None`: as `kubectl` would, or else as a pod does.
    pub kubeconfig: Option<PathBuf>,
}

impl Query {
    /// What is asked for, as the operator has named it.
    pub(crate) fn describe(&self) -> String {
        match &self.what {
            Watched::Service { namespace, service } => {
                let namespace = namespace
                    .as_deref()
                    .map_or(String::new(), |namespace| format!("{namespace}/"));
                format!("the endpoints of the Kubernetes service {namespace}{service}")
            }
            Watched::Nodes => "the nodes of Kubernetes".to_owned(),
        }
    }
}

/// Kinds of objects that have seeds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Watched {
    /// The endpoints of a service, ready or not: an agent that is starting is as good a seed as any.
    Service {
        /// The namespace. `None`: the one that the agent runs in.
        namespace: Option<String>,
        /// The service's name.
        service: String,
    },
    /// The internal addresses of all nodes.
    Nodes,
}

/// The name of the port that gossip has in a service.
pub const PORT_NAME: &str = "gossip";

/// Follows the objects, closely until `joined`. Ends when nobody listens.
pub(crate) async fn run(
    source: SourceId,
    query: Query,
    updates: mpsc::Sender<Update>,
    joined: watch::Receiver<bool>,
) {
    match query.what {
        Watched::Service { .. } => {
            follow::run::<EndpointSlice>(query, source, updates, joined).await
        }
        Watched::Nodes => follow::run::<Node>(query, source, updates, joined).await,
    }
}

/// What an object says. `port` is gossip's, where the object does not name it.
trait Seeds: Object {
    fn seeds(&self, port: u16) -> BTreeSet<SocketAddr>;
}

impl Seeds for EndpointSlice {
    fn seeds(&self, port: u16) -> BTreeSet<SocketAddr> {
        let named = self
            .ports
            .iter()
            .flatten()
            .find(|port| port.name.as_deref() == Some(PORT_NAME));
        let named = named
            .and_then(|named| named.port)
            .and_then(|port| u16::try_from(port).ok());
        let port = named.unwrap_or(port);
        let leaving = |endpoint: &&Endpoint| {
            let conditions = endpoint.conditions.as_ref();
            conditions.is_some_and(|is| is.serving == Some(false) && is.terminating == Some(true))
        };
        let staying = self
            .endpoints
            .iter()
            .flatten()
            .filter(|endpoint| !leaving(endpoint));
        // A slice of type FQDN has names here, which are none of ours.
        let ips = staying
            .flat_map(|endpoint| &endpoint.addresses)
            .filter_map(|text| text.parse::<IpAddr>().ok());
        ips.map(|ip| SocketAddr::new(ip, port)).collect()
    }
}

impl Seeds for Node {
    fn seeds(&self, port: u16) -> BTreeSet<SocketAddr> {
        let addresses = self
            .status
            .iter()
            .flat_map(|status| status.addresses.iter().flatten());
        let ips = addresses
            .filter(|address| address.kind == "InternalIP")
            .filter_map(|address| address.address.parse().ok());
        ips.map(|ip: IpAddr| SocketAddr::new(ip, port)).collect()
    }
}

/// The API server, as far as one kind of objects goes.
struct Server<K> {
    query: Query,
    /// None after a failure, since credentials may have changed.
    client: Option<Client>,
    kind: std::marker::PhantomData<fn() -> K>,
}

impl<K: Seeds> Server<K> {
    fn new(query: Query) -> Self {
        Self {
            query,
            client: None,
            kind: std::marker::PhantomData,
        }
    }

    /// A page of the list of all objects.
    async fn page(&mut self, token: Option<String>) -> Result<ObjectList<K>, Failure> {
        let (client, request, label_selector) = self.request().await?;
        // Without a version, which is the newest state: the answer honours the limit, unlike one from the server's cache.
        let list = ListParams {
            label_selector,
            continue_token: token,
            ..Default::default()
        }
        .limit(PAGE_OBJECTS);
        body(send(&client, request.list(&list)).await?, PAGE_BYTES_MAX).await
    }

    /// Asks for the changes since a version.
    async fn watch(&mut self, version: &str, lives: Duration) -> Result<Body, Failure> {
        let (client, request, label_selector) = self.request().await?;
        let seconds = u32::try_from(lives.as_secs()).unwrap_or(u32::MAX);
        let watch = WatchParams {
            label_selector,
            ..Default::default()
        }
        .timeout(seconds);
        send(&client, request.watch(&watch, version)).await
    }

    /// What both begin with: where the objects are, and the label that they have.
    async fn request(&mut self) -> Result<(Client, Request, Option<String>), Failure> {
        let client = match &self.client {
            Some(client) => client.clone(),
            None => self
                .client
                .insert(connect(self.query.kubeconfig.as_deref()).await?)
                .clone(),
        };
        let (path, label) = match &self.query.what {
            Watched::Service { namespace, service } => {
                let namespace = namespace.as_deref().unwrap_or(client.default_namespace());
                (
                    K::Kind::url_path(&(), Some(namespace)),
                    Some(format!("{SERVICE_LABEL}={service}")),
                )
            }
            Watched::Nodes => (K::Kind::url_path(&(), None), None),
        };
        Ok((client, Request::new(path), label))
    }
}

/// A client, which knows the namespace of its credentials.
async fn connect(kubeconfig: Option<&Path>) -> Result<Client, Failure> {
    let unusable = |error: &dyn std::error::Error| Failure::Configuration(chain(error));
    let mut config = match kubeconfig {
        Some(path) => {
            let read = Kubeconfig::read_from(path).map_err(|error| unusable(&error))?;
            let options = KubeConfigOptions::default();
            Config::from_custom_kubeconfig(read, &options)
                .await
                .map_err(|error| unusable(&error))?
        }
        None => Config::infer().await.map_err(|error| unusable(&error))?,
    };
    config.connect_timeout = Some(CONNECT_MAX);
    // When to try again is decided in one place, and that is not the client.
    config.default_retry = false;
    // The API server is asked directly, whatever proxy the agent has for registries.
    config.proxy_url = None;
    Client::try_from(config).map_err(|error| unusable(&error))
}

/// Sends a request and gives the body of an answer that is what was asked for.
async fn send(
    client: &Client,
    request: Result<http::Request<Vec<u8>>, kube::core::request::Error>,
) -> Result<Body, Failure> {
    let request = request.map_err(|error| Failure::Configuration(chain(&error)))?;
    let sent = client.send(request.map(Body::from)).await;
    let response = sent.map_err(|error| Failure::Unreachable(chain(&error)))?;
    if response.status().is_success() {
        return Ok(response.into_body());
    }
    let code = response.status().as_u16();
    let pause = response.headers().get(http::header::RETRY_AFTER);
    let pause = pause
        .and_then(|value| value.to_str().ok()?.trim().parse().ok())
        .map(Duration::from_secs);
    let body = Limited::new(response.into_body(), STATUS_BYTES_MAX)
        .collect()
        .await;
    let body = body
        .map(http_body_util::Collected::to_bytes)
        .unwrap_or_default();
    // Not all that answer are API servers: the code alone must do where there is no status.
    let status = serde_json::from_slice::<Status>(&body).unwrap_or_default();
    Err(refusal(code, &status, pause))
}

/// Reads what an answer of a bounded length says.
async fn body<T: DeserializeOwned>(body: Body, bytes_max: usize) -> Result<T, Failure> {
    let body = Limited::new(body, bytes_max).collect().await;
    let body = body
        .map_err(|error| Failure::Broken(chain(&*error)))?
        .to_bytes();
    serde_json::from_slice(&body).map_err(|error| Failure::Malformed(error.to_string()))
}

/// What a refusal means. The code of the HTTP answer, or of an event that says that the watch is over.
fn refusal(code: u16, status: &Status, pause: Option<Duration>) -> Failure {
    let message = if status.message.is_empty() {
        status.reason.clone()
    } else {
        status.message.clone()
    };
    match code {
        410 => Failure::Expired,
        _ if matches!(status.reason.as_str(), "Expired" | "Gone") => Failure::Expired,
        401 | 403 => Failure::Forbidden { code, message },
        _ => Failure::Refused {
            code,
            message,
            pause,
        },
    }
}

#[cfg(test)]
mod tests;
