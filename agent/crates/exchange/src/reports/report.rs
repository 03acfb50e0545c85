//! A member's report of its health and traffic.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::questions::Question;

/// Asks a member for its report.
#[derive(Serialize, Deserialize)]
pub struct GetNodeReport;

impl Question for GetNodeReport {
    const NAME: &str = "node report";
    const TIMEOUT: Duration = Duration::from_millis(1500);
    type Answer = NodeReport;
}

/// A member's health and traffic. The traffic includes that of its node's earlier agents, which
/// have saved their counts in the cache directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The member's `node.name`.
    pub name: String,
    /// The agent's version.
    pub version: String,
    /// The bytes received from peers, except those that this member has downloaded only to serve
    /// other nodes, and not for its own clients.
    #[serde(rename = "from_members")]
    pub bytes_from_peers: u64,
    /// The bytes that this member's pulls have fetched from upstreams.
    #[serde(rename = "from_registries")]
    pub bytes_from_upstreams: u64,
    /// The bytes that bypassed the swarm.
    #[serde(rename = "past_swarm")]
    pub bypassed_bytes: u64,
    /// The bytes received from peers in other zones. `None` stands for a node without a report.
    pub cross_zone_bytes: Option<u64>,
    /// The health checks that fail.
    pub problems: Vec<FailedCheck>,
}

/// A health check that fails.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailedCheck {
    /// The check's name.
    pub name: String,
    /// The cause and the remedy.
    #[serde(rename = "says")]
    pub message: String,
}
