//! Finds this node's zone, from the configuration or else from its Kubernetes node.
//!
//! A *zone* is a group of members, such as a cloud's availability zone. Pieces are exchanged within
//! a zone where possible.
//!
//! The zone from Kubernetes may arrive late, because the agent starts serving even if the API
//! server is not reachable yet.

use std::future::Future;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use darter_discovery::kubernetes;

use darter_config::Config;
use darter_exchange::gossip::zone_number;

/// How long startup waits for the zone. The API server is normally faster. A node that learns its
/// zone later has to join the gossip again with that zone.
pub(super) const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the number that stands for this node's zone in gossip, or 0 for no zone. Stores the
/// zone's name in `known`.
pub(super) fn look_up_number(
    config: &Config,
    known: Arc<OnceLock<String>>,
) -> impl Future<Output = u16> + Send + 'static + use<> {
    let given = config.node.zone.clone();
    let node = config.node.kubernetes_node.clone();
    let kubeconfig = config.kubeconfig();
    async move {
        let label = match (given, node) {
            (None, Some(node)) => kubernetes::zone(&node, kubeconfig.as_deref()).await,
            (given, _) => given,
        };
        let Some(label) = label else {
            return 0;
        };
        let zone = zone_number(&label);
        tracing::info!(label, zone, "the zone of this node");
        known.get_or_init(|| label);
        zone
    }
}
