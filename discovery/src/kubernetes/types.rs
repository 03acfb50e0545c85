//! Minimal types for the objects of the Kubernetes API. Deserializing the complete types of
//! `k8s_openapi` would take a third of this crate's compile time.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1;
use k8s_openapi::api::discovery::v1 as discovery;
use kube::Resource;
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// An object whose changes this crate follows with the API's list and watch requests.
pub(super) trait ApiObject: DeserializeOwned + Clone + Send + Sync + 'static {
    /// The complete type from `k8s_openapi`, which provides the URL path of these objects.
    type Kind: Resource<DynamicType = ()>;

    fn metadata(&self) -> &Metadata;
}

/// The metadata common to all objects.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    pub(super) name: String,
    pub(super) resource_version: Option<String>,
    pub(super) generation: Option<i64>,
    pub(super) labels: Option<BTreeMap<String, String>>,
}

/// Some or all of the addresses behind a Kubernetes Service.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct EndpointSlice {
    metadata: Metadata,
    pub(super) ports: Option<Vec<EndpointPort>>,
    pub(super) endpoints: Option<Vec<SliceEndpoint>>,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct EndpointPort {
    pub(super) name: Option<String>,
    pub(super) port: Option<i32>,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct SliceEndpoint {
    #[serde(default)]
    pub(super) addresses: Vec<String>,
    pub(super) conditions: Option<Conditions>,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct Conditions {
    pub(super) serving: Option<bool>,
    pub(super) terminating: Option<bool>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct KubernetesNode {
    pub(super) metadata: Metadata,
    pub(super) spec: Option<NodeSpec>,
    pub(super) status: Option<NodeStatus>,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct NodeSpec {
    /// Kept as raw JSON, since the removal of one taint writes all the others back unchanged.
    pub(super) taints: Option<Vec<serde_json::Value>>,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct NodeStatus {
    pub(super) addresses: Option<Vec<NodeAddress>>,
}

#[derive(Clone, Debug, Deserialize)]
pub(super) struct NodeAddress {
    #[serde(rename = "type")]
    pub(super) kind: String,
    pub(super) address: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct DaemonSet {
    pub(super) metadata: Metadata,
    pub(super) status: Option<DaemonSetStatus>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct DaemonSetStatus {
    pub(super) observed_generation: Option<i64>,
    pub(super) desired_number_scheduled: i32,
    pub(super) number_ready: i32,
}

impl ApiObject for EndpointSlice {
    type Kind = discovery::EndpointSlice;

    fn metadata(&self) -> &Metadata {
        &self.metadata
    }
}

impl ApiObject for KubernetesNode {
    type Kind = v1::Node;

    fn metadata(&self) -> &Metadata {
        &self.metadata
    }
}
