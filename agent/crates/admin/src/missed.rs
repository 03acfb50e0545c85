//! `/api/v1/missed`: requests that failed or bypassed the swarm, by host and reason.

use std::collections::VecDeque;

use darter_metrics::MissRecord;
use serde::{Deserialize, Serialize};

/// The requests to one host that failed or bypassed the swarm for the same reason.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MissView {
    pub host: String,
    /// Whether the requests were for images, as opposed to files.
    #[serde(rename = "image")]
    pub is_for_images: bool,
    /// The name of the `MissReason` variant, such as `Failed`.
    pub reason: String,
    /// The reason as a sentence, with details of the latest request.
    #[serde(rename = "says")]
    pub message: String,
    /// Whether the clients were still served, directly from the upstream.
    #[serde(rename = "passed")]
    pub is_bypass: bool,
    pub requests: u64,
    /// The bytes that clients got without the swarm.
    pub bytes: u64,
    /// The time of the latest request (RFC 3339).
    #[serde(rename = "last")]
    pub last_request_at: String,
    /// The names of up to 16 images or files that were requested most recently, oldest first.
    pub names: VecDeque<String>,
}

/// Converts the records of misses into the objects of the JSON response.
pub(super) fn views(missed: Vec<MissRecord>) -> Vec<MissView> {
    let view = |record: MissRecord| MissView {
        bytes: record.bypassed_bytes(),
        host: record.item.host,
        is_for_images: record.item.is_registry_request,
        reason: format!("{:?}", record.reason),
        message: record.message,
        is_bypass: record.reason.is_bypass(),
        requests: record.requests,
        last_request_at: humantime::format_rfc3339_seconds(record.last_at).to_string(),
        names: record.names,
    };
    missed.into_iter().map(view).collect()
}
