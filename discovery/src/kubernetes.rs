//! Bootstrap addresses from a Kubernetes API server: the endpoints of a service, or all nodes. This
//! module builds the requests and extracts the addresses from the objects.
//!
//! A *bootstrap address*, or *seed* in this crate, is one that an agent contacts to join the
//! cluster.
//!
//! - `api` sends requests and classifies their failures, and `types` describes the responses.
//! - `follow` runs the list-and-watch loop, and `objects` holds the addresses that the loop has
//!   found.
//! - `node` reads the labels of the agent's own node, such as the one with the key `ZONE`, and
//!   removes the node's startup taint.
//! - `rollout` has `finish_and_count`, which waits for a DaemonSet whose pods do a job once on each
//!   node, and then deletes the DaemonSet.
//! - `namespace` reads objects in the namespace of the agent's own pod, and creates warning events
//!   there. `pod` interprets a pod's status.
//!
//! The client of the `kube` crate provides configuration, credentials and TLS. This module reads
//! the responses itself, because `kube` 5.0 buffers the responses to lists and watches without a
//! size limit:
//! <https://github.com/kube-rs/kube/blob/54a3128acbd5/kube-client/src/client/mod.rs>

mod api;
mod follow;
mod namespace;
mod node;
mod objects;
mod pod;
mod rollout;
mod types;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use kube::api::{ListParams, WatchParams};
use kube::client::Body;
use kube::core::{ObjectList, Request};
use kube::{Client, Resource as _};
use tokio::sync::{mpsc, watch};

use self::api::{RequestError, connect, read_json_body, send};
use crate::index::SourceId;
use crate::update::SourceUpdate;
pub use namespace::{ApiError, config_map_value, create_warning_event, pods, secret_values};
pub use node::{ZONE, labels, untaint, zone};
pub use pod::{Crash, Pod, PodState};
pub use rollout::finish_and_count;
use types::{ApiObject, EndpointSlice, KubernetesNode, SliceEndpoint};

/// The documented label that links endpoint slices to their service.
const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// Objects per list page. A Node object with its list of images, or an EndpointSlice with a hundred
/// endpoints, takes about 20 to 50 KiB.
const PAGE_OBJECTS: u32 = 100;

/// The size limit of a list page. It is about three times the size of a page of 50 KiB objects.
const PAGE_BYTES_MAX: usize = 16 << 20;

/// The objects to watch and the way to reach the API server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubernetesQuery {
    /// The objects to watch.
    pub what: WatchedKind,
    /// The gossip port to use for nodes, and for endpoints whose slice has no port named
    /// `PORT_NAME`.
    pub port: u16,
    /// The kubeconfig file. `None` uses the defaults of `kubectl`, or else the in-cluster
    /// configuration.
    pub kubeconfig: Option<PathBuf>,
}

impl KubernetesQuery {
    /// Describes the query in the operator's terms.
    pub(crate) fn describe(&self) -> String {
        match &self.what {
            WatchedKind::Service { namespace, service } => {
                let namespace = namespace
                    .as_deref()
                    .map_or(String::new(), |namespace| format!("{namespace}/"));
                format!("the endpoints of the Kubernetes service {namespace}{service}")
            }
            WatchedKind::Nodes => "the Kubernetes nodes".to_owned(),
        }
    }
}

/// The kinds of objects that provide bootstrap addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchedKind {
    /// The endpoints of a service, ready or not. An agent that is still starting can already be
    /// contacted.
    Service {
        /// The namespace. `None` means the agent's own.
        namespace: Option<String>,
        /// The service's name.
        service: String,
    },
    /// The internal addresses of all nodes.
    Nodes,
}

/// The name of the gossip port in a service.
pub const PORT_NAME: &str = "gossip";

/// Sends the addresses of the objects that `query` selects to `updates`, until that channel is
/// closed. `source` tells the receiver from which of its sources of addresses they come.
///
/// `joined` says whether the agent has joined a cluster. The objects are watched only while it has
/// not. In either case, they are listed again about every 30 minutes.
pub(crate) async fn run(
    source: SourceId,
    query: KubernetesQuery,
    updates: mpsc::Sender<SourceUpdate>,
    joined: watch::Receiver<bool>,
) {
    match query.what {
        WatchedKind::Service { .. } => {
            follow::run::<EndpointSlice>(query, source, updates, joined).await
        }
        WatchedKind::Nodes => follow::run::<KubernetesNode>(query, source, updates, joined).await,
    }
}

/// An object that provides bootstrap addresses.
trait SeedObject: ApiObject {
    /// Returns the object's addresses. `default_port` is used if the object names no gossip port.
    fn seeds(&self, default_port: u16) -> BTreeSet<SocketAddr>;
}

impl SeedObject for EndpointSlice {
    fn seeds(&self, default_port: u16) -> BTreeSet<SocketAddr> {
        let gossip_entry = self
            .ports
            .iter()
            .flatten()
            .find(|port| port.name.as_deref() == Some(PORT_NAME));
        let gossip_port = gossip_entry
            .and_then(|entry| entry.port)
            .and_then(|port| u16::try_from(port).ok());
        let port = gossip_port.unwrap_or(default_port);
        // An endpoint is skipped only if its pod is terminating and has stopped serving.
        let is_leaving = |endpoint: &&SliceEndpoint| {
            let conditions = endpoint.conditions.as_ref();
            conditions.is_some_and(|state| {
                state.serving == Some(false) && state.terminating == Some(true)
            })
        };
        let staying = self
            .endpoints
            .iter()
            .flatten()
            .filter(|endpoint| !is_leaving(endpoint));
        // Skip the host names in slices of type FQDN.
        let ips = staying
            .flat_map(|endpoint| &endpoint.addresses)
            .filter_map(|text| text.parse::<IpAddr>().ok());
        ips.map(|ip| SocketAddr::new(ip, port)).collect()
    }
}

impl SeedObject for KubernetesNode {
    fn seeds(&self, default_port: u16) -> BTreeSet<SocketAddr> {
        let addresses = self
            .status
            .iter()
            .flat_map(|status| status.addresses.iter().flatten());
        let ips = addresses
            .filter(|address| address.kind == "InternalIP")
            .filter_map(|address| address.address.parse().ok());
        ips.map(|ip: IpAddr| SocketAddr::new(ip, default_port))
            .collect()
    }
}

/// An API client for one kind of object.
struct ApiServer<K> {
    query: KubernetesQuery,
    /// Created for the first request. It is dropped after a failure that the connection or the
    /// credentials may have caused, so that the next request reads the credentials again.
    client: Option<Client>,
    kind: std::marker::PhantomData<fn() -> K>,
}

impl<K: SeedObject> ApiServer<K> {
    fn new(query: KubernetesQuery) -> Self {
        Self {
            query,
            client: None,
            kind: std::marker::PhantomData,
        }
    }

    /// Fetches one page of the list. `token` is the previous page's `continue` token, or `None` for
    /// the first page.
    async fn fetch_page(&mut self, token: Option<String>) -> Result<ObjectList<K>, RequestError> {
        let (client, request, label_selector) = self.prepare_request().await?;
        // The request names no resource version, so that it gets the latest state. A response from
        // the API server's cache would not honour the page limit.
        let params = ListParams {
            label_selector,
            continue_token: token,
            ..Default::default()
        }
        .limit(PAGE_OBJECTS);
        read_json_body(send(&client, request.list(&params)).await?, PAGE_BYTES_MAX).await
    }

    /// Starts a watch from the resource version `version`. The server ends it after `duration`.
    async fn watch(&mut self, version: &str, duration: Duration) -> Result<Body, RequestError> {
        let (client, request, label_selector) = self.prepare_request().await?;
        let seconds = u32::try_from(duration.as_secs()).unwrap_or(u32::MAX);
        let params = WatchParams {
            label_selector,
            ..Default::default()
        }
        .timeout(seconds);
        send(&client, request.watch(&params, version)).await
    }

    /// Returns what a list or watch needs: the client, a request builder for the resource path, and
    /// the label selector.
    async fn prepare_request(&mut self) -> Result<(Client, Request, Option<String>), RequestError> {
        let client = match &self.client {
            Some(client) => client.clone(),
            None => self
                .client
                .insert(connect(self.query.kubeconfig.as_deref()).await?)
                .clone(),
        };
        // `K` has only the fields that this crate reads. `K::Kind` is the complete type from
        // `k8s_openapi`, which knows the path.
        let (path, label_selector) = match &self.query.what {
            WatchedKind::Service { namespace, service } => {
                let namespace = namespace.as_deref().unwrap_or(client.default_namespace());
                (
                    K::Kind::url_path(&(), Some(namespace)),
                    Some(format!("{SERVICE_LABEL}={service}")),
                )
            }
            WatchedKind::Nodes => (K::Kind::url_path(&(), None), None),
        };
        Ok((client, Request::new(path), label_selector))
    }
}

#[cfg(test)]
mod tests;
