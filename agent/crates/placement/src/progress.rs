//! How far one attempt at an order has got. Preheats, `darter hold` and the metrics all report it.

use std::collections::BTreeMap;
use std::sync::Mutex;

use darter_common::lock::lock;
use darter_common::readable::{abbreviated_list, sanitized};
use darter_images::UnpackState;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

#[derive(Debug, Default)]
pub(crate) struct Progress(Mutex<ProgressReport>);

#[derive(Clone, Debug, Default)]
pub(crate) struct ProgressReport {
    /// The size of the content, as far as it is known.
    pub(crate) total_bytes: u64,
    /// The bytes that this node has, including those that it had before.
    pub(crate) received_bytes: u64,
    pub(crate) received_at: Option<Instant>,
    /// Whether the order waits for an earlier one.
    pub(crate) is_queued: bool,
    /// The nodes that are to get the content, including this one.
    pub(crate) node_count: u64,
    pub(crate) done_node_count: u64,
    /// Empty until the nodes are told to unpack.
    pub(crate) unpack: Vec<NodeUnpack>,
    /// The latest message that is no error, such as advice.
    pub(crate) notice: Option<String>,
}

impl Progress {
    pub(crate) fn report(&self) -> ProgressReport {
        lock(&self.0).clone()
    }

    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut ProgressReport) -> T) -> T {
        change(&mut lock(&self.0))
    }

    /// Returns the new total.
    pub(crate) fn add_total(&self, bytes: u64) -> u64 {
        self.update(|report| {
            report.total_bytes = report.total_bytes.saturating_add(bytes);
            report.total_bytes
        })
    }

    pub(crate) fn add_received(&self, bytes: u64) {
        self.update(|report| {
            report.received_bytes = report.received_bytes.saturating_add(bytes);
            report.received_at = Some(Instant::now());
        });
    }
}

/// One node's progress in unpacking.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeUnpack {
    /// The node's name, or else its address.
    pub node: String,
    /// Its progress.
    pub state: UnpackState,
}

impl NodeUnpack {
    /// Returns whether the node has tried and failed.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        matches!(self.state, UnpackState::Failed(_))
    }

    pub(crate) fn describe(state: &UnpackState) -> String {
        match state {
            UnpackState::Waiting => "waiting for a pull to finish, or for another image to be \
                    unpacked"
                .to_owned(),
            UnpackState::Working { done, layers } => {
                format!("{done} of {layers} layers unpacked")
            }
            UnpackState::Done => "unpacked".to_owned(),
            UnpackState::OtherPlatform => {
                "only cached: the image is for another platform; see --platform".to_owned()
            }
            UnpackState::Skipped(reason) => format!("only cached: {reason}"),
            UnpackState::Failed(reason) => reason.clone(),
        }
    }

    /// Returns a line for each state, with the nodes that are in it.
    pub fn summary<'a>(nodes: impl IntoIterator<Item = &'a Self>) -> Vec<String> {
        let mut nodes_by_state = BTreeMap::<String, Vec<&str>>::new();
        for Self { node, state } in nodes {
            let state = Self::describe(state);
            nodes_by_state.entry(state).or_default().push(node);
        }
        nodes_by_state
            .values_mut()
            .for_each(|nodes| nodes.sort_unstable());
        let line = |(state, nodes)| {
            sanitized(&format!("{}: {state}", abbreviated_list(nodes))).into_owned()
        };
        nodes_by_state.into_iter().map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_in_one_state_share_a_line() {
        let reason_with_control_character = "off\x1b";
        let skipped = UnpackState::Skipped(reason_with_control_character.to_owned());
        let nodes = [
            ("a", skipped.clone()),
            ("b", UnpackState::Done),
            ("c", skipped),
        ];
        let nodes = nodes.map(|(node, state)| NodeUnpack {
            node: node.to_owned(),
            state,
        });
        assert_eq!(
            NodeUnpack::summary(&nodes),
            ["a, c: only cached: off\u{fffd}", "b: unpacked"]
        );
    }
}
