//! The responses of the admin port's `/preheats`, which the agent writes and `darter preheat`
//! reads.

use serde::{Deserialize, Serialize};

use crate::progress::NodeUnpack;

/// The response to a request that starts a preheat, and to any request for `/preheats` that fails.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PreheatReply {
    /// The preheat's ID. It is absent after an error.
    #[serde(rename = "ID", skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The HTTP status of a response that has a `message`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub code: Option<u16>,
    /// The reason that the request has failed, or a note that the same preheat has succeeded within
    /// `preheat::SUCCESS_TTL` and is not repeated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// Whether a preheat has ended, and how.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum PreheatPhase {
    /// It has not ended.
    Running,
    /// Everything is cached.
    Success,
    /// It has failed or been cancelled. Downloaded data stays in the cache.
    Failed,
}

/// A preheat's status in the format of Dragonfly v1, another peer-to-peer distributor. The fields
/// from `bytes` on are darter's additions.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PreheatStatus {
    /// The preheat's ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// The start, in RFC 3339 format.
    pub start_time: String,
    /// The end, in the same format.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub finish_time: Option<String>,
    /// Whether the preheat has ended, and how.
    pub status: PreheatPhase,
    /// The reason of a failure, or empty.
    pub error_msg: String,
    /// The size of the content in bytes, as far as it is known yet.
    #[serde(default)]
    pub bytes: u64,
    /// The bytes of the content that this node has so far, including those that were already in its
    /// cache.
    #[serde(default)]
    pub done: u64,
    /// The number of target nodes, including this one.
    #[serde(default)]
    pub nodes: u64,
    /// The number of target nodes that have all of the content.
    #[serde(default)]
    pub nodes_done: u64,
    /// The nodes that were asked to unpack the image into containerd's snapshots.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unpack: Vec<NodeUnpack>,
    /// The latest message that is no error, such as advice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notice: Option<String>,
}
