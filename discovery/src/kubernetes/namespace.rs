//! One-off requests, as opposed to watches, for objects in the namespace of this process's own pod.
//!
//! The client is configured as `kubectl` is, so a kubeconfig file in one of the usual places takes
//! precedence over the pod's service account and namespace.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Resource;
use kube::api::{GetParams, ListParams, PostParams};
use kube::core::Request;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::time::timeout;

use super::api::{OBJECT_BYTES_MAX, RESPONSE_TIMEOUT, RequestError, connect, read_json_body, send};
use super::pod::{Pod, PodObject};

/// Maximum size of a list of pods. That allows about 20 KiB for one pod on each of the 5,000 nodes
/// that Kubernetes supports.
const LIST_BYTES_MAX: usize = 100 << 20;

/// A failed request to the Kubernetes API server.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct ApiError(RequestError);

impl ApiError {
    /// Returns whether the API server has said that the object does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        matches!(self.0, RequestError::OtherErrorStatus { code: 404, .. })
    }

    /// Returns whether the API server has denied access, with 401 or 403.
    #[must_use]
    pub fn is_forbidden(&self) -> bool {
        matches!(self.0, RequestError::Forbidden { .. })
    }
}

#[derive(Deserialize)]
struct PodList {
    /// The pods as the API server sends them. A [`Pod`] is this crate's summary of one.
    items: Vec<PodObject>,
}

/// A Secret or a ConfigMap.
#[derive(Deserialize)]
struct DataObject<T> {
    data: Option<BTreeMap<String, T>>,
}

/// Lists the pods that match a label selector and a field selector. An empty selector matches all.
///
/// # Errors
/// Fails if the request does. It is not retried.
pub async fn pods(label_selector: &str, field_selector: &str) -> Result<Vec<Pod>, ApiError> {
    // `match_any` lets the API server answer from its cache, without reading etcd.
    let params = ListParams::default()
        .labels(label_selector)
        .fields(field_selector);
    let params = params.match_any();
    let list: PodList = request::<v1::Pod, _>(LIST_BYTES_MAX, |pods| pods.list(&params)).await?;
    Ok(list.items.into_iter().map(Pod::from).collect())
}

/// Returns the values of a Secret, by their keys.
///
/// # Errors
/// Fails if the request does. It is not retried.
pub async fn secret_values(name: &str) -> Result<BTreeMap<String, Vec<u8>>, ApiError> {
    let values = data::<v1::Secret, ByteString>(name).await?.into_iter();
    Ok(values
        .map(|(key, ByteString(bytes))| (key, bytes))
        .collect())
}

/// Returns one value of a ConfigMap, or `None` if it has no such key.
///
/// # Errors
/// Fails if the request does. It is not retried.
pub async fn config_map_value(name: &str, key: &str) -> Result<Option<String>, ApiError> {
    Ok(data::<v1::ConfigMap, String>(name).await?.remove(key))
}

/// Creates an event of the type Warning about a DaemonSet.
///
/// # Errors
/// Fails if the request does. It is not retried.
pub async fn create_warning_event(
    daemon_set: &str,
    reason: &str,
    message: &str,
) -> Result<(), ApiError> {
    let explicit_kubeconfig = None;
    let client = connect(explicit_kubeconfig).await.map_err(ApiError)?;
    let event = json!({
        "metadata": {"generateName": format!("{daemon_set}.")},
        "involvedObject": {
            "apiVersion": "apps/v1",
            "kind": "DaemonSet",
            "namespace": client.default_namespace(),
            "name": daemon_set,
        },
        "lastTimestamp": Time(Timestamp::now()),
        "type": "Warning",
        "reason": reason,
        "message": message,
    });
    let create = |events: Request| events.create(&PostParams::default(), event.to_string().into());
    let _: serde::de::IgnoredAny = request::<v1::Event, _>(OBJECT_BYTES_MAX, create).await?;
    Ok(())
}

/// Returns the `data` field of a Secret or a ConfigMap.
async fn data<Kind, T>(name: &str) -> Result<BTreeMap<String, T>, ApiError>
where
    Kind: Resource<DynamicType = ()>,
    T: DeserializeOwned,
{
    let get = |objects: Request| objects.get(name, &GetParams::default());
    let object: DataObject<T> = request::<Kind, _>(OBJECT_BYTES_MAX, get).await?;
    Ok(object.data.unwrap_or_default())
}

/// Sends one request about objects of one `Kind`, and parses the response. `build` creates the HTTP
/// request from its argument, which is `kube`'s request builder for that kind in this pod's
/// namespace.
async fn request<Kind, T>(
    response_bytes_max: usize,
    build: impl FnOnce(Request) -> Result<http::Request<Vec<u8>>, kube::core::request::Error>,
) -> Result<T, ApiError>
where
    Kind: Resource<DynamicType = ()>,
    T: DeserializeOwned,
{
    let send_and_parse = async {
        let explicit_kubeconfig = None;
        let client = connect(explicit_kubeconfig).await?;
        let objects = Request::new(Kind::url_path(&(), Some(client.default_namespace())));
        let response = send(&client, build(objects)).await?;
        read_json_body(response, response_bytes_max).await
    };
    let outcome = timeout(RESPONSE_TIMEOUT, send_and_parse).await;
    outcome
        .unwrap_or(Err(RequestError::Timeout))
        .map_err(ApiError)
}
