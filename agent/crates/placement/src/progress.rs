//! How far one attempt at an order has got. Preheats, `darter hold` and the metrics all report it.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use darter_common::lock::lock;
use darter_common::readable::{abbreviated_list, sanitized};
use darter_images::UnpackState;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// The rate is that of the last one to two such windows.
const RATE_WINDOW: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(crate) struct Progress(Mutex<ProgressReport>);

#[derive(Clone, Debug, Default)]
pub(crate) struct ProgressReport {
    /// The size of the content, as far as it is known.
    pub(crate) total_bytes: u64,
    /// The bytes that this node has, including those that it had before.
    pub(crate) received_bytes: u64,
    pub(crate) received_at: Option<Instant>,
    /// The bytes that have been downloaded, and that count at the start of the last two windows.
    downloaded_bytes: u64,
    windows: Option<[(Instant, u64); 2]>,
    /// Whether all files are on the node, and the order waits for other nodes to have theirs.
    pub(crate) is_staged: bool,
    /// The version that is being fetched, if a member that has found another may supersede it.
    pub(crate) supersedable_version: Option<String>,
    pub(crate) is_superseded: bool,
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

    /// Forgets a download that was given up for another of the same version.
    pub(crate) fn restart_download(&self) {
        self.update(|report| {
            *report = ProgressReport {
                supersedable_version: report.supersedable_version.take(),
                is_superseded: report.is_superseded,
                ..ProgressReport::default()
            };
        });
    }

    /// Returns the new total.
    pub(crate) fn add_total(&self, bytes: u64) -> u64 {
        self.update(|report| {
            report.total_bytes = report.total_bytes.saturating_add(bytes);
            report.total_bytes
        })
    }

    /// Counts bytes that have just been downloaded.
    pub(crate) fn add_received(&self, bytes: u64) {
        self.add_present(bytes);
        self.update(|report| {
            let mark = (Instant::now(), report.downloaded_bytes);
            let [earlier, latest] = report.windows.get_or_insert([mark; 2]);
            if latest.0.elapsed() >= RATE_WINDOW {
                *earlier = std::mem::replace(latest, mark);
            }
            report.downloaded_bytes += bytes;
        });
    }

    /// Counts bytes that the node had already.
    pub(crate) fn add_present(&self, bytes: u64) {
        self.update(|report| {
            report.received_bytes = report.received_bytes.saturating_add(bytes);
            report.received_at = Some(Instant::now());
        });
    }
}

impl ProgressReport {
    /// Returns 0 until the download has run for a moment.
    pub(crate) fn bytes_per_second(&self) -> u64 {
        let Some([(since, earlier_bytes), _]) = self.windows else {
            return 0;
        };
        let millis = since.elapsed().as_millis() as u64;
        ((self.downloaded_bytes - earlier_bytes) * 1000)
            .checked_div(millis)
            .unwrap_or(0)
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

    #[tokio::test(start_paused = true)]
    async fn the_rate_is_that_of_recent_downloads() {
        let progress = Progress::default();
        progress.add_present(1 << 40);
        for bytes_per_second in [1000, 10] {
            for _ in 0..20 {
                progress.add_received(bytes_per_second);
                tokio::time::advance(Duration::from_secs(1)).await;
            }
            assert_eq!(progress.report().bytes_per_second(), bytes_per_second);
        }
    }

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
