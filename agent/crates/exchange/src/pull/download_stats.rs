//! Counts the bytes that a pull receives from peers and from the upstream, and the time that the
//! pull waits. The counts are in a `Download`, which all pulls of one file share. When the download
//! ends, they become its one record (`DownloadSummary`) and its final log line.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use darter_common::clock::WallTime;
use darter_common::lock::lock;
use darter_common::rate::{BandwidthLimits, DownloadBandwidthLimit};
use darter_common::readable::ByteSize;
use darter_swarm::node::WAITING_PULSE;
use darter_tracker::{NodeId, TaskId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::error::PullError;
use super::waits::{Wait, Waits};
use crate::traces::{FinishedSpan, SpanKind};

/// The state of one download. A large file is pulled in parts, and a file of unknown length in
/// segments. Each of those slices has a pull of its own, and all pulls of one file share this
/// state.
#[derive(Debug)]
pub(crate) struct Download {
    pub(super) stats: DownloadStats,
    pub(super) bandwidth_limit: DownloadBandwidthLimit,
    /// The number of runs (range requests) that this node may have open at the upstream for parts
    /// that the client has not reached yet.
    pub(super) runs_ahead_max: AtomicUsize,
    /// Whether the pulls of a file's parts hash each piece from a peer with SHA-256 as it arrives.
    /// The check of the whole file's digest (see `file_digest`) then need not hash that piece
    /// again. It is `false` if there is no such check. It is also `false` if the client has sent
    /// `Cache-Control: no-cache`, because the check then hashes all bytes itself.
    pub(super) hashes_pieces_on_arrival: AtomicBool,
    /// Whether the client has got bytes of any part from a supplier other than this agent's cache:
    /// from the successor, or straight from the upstream.
    pub(super) has_used_other_supplier: AtomicBool,
}

impl Download {
    pub(super) fn new(limits: &Arc<BandwidthLimits>) -> Arc<Self> {
        Arc::new(Self {
            stats: DownloadStats::default(),
            bandwidth_limit: limits.new_download_limit(),
            runs_ahead_max: AtomicUsize::new(1),
            hashes_pieces_on_arrival: AtomicBool::new(false),
            has_used_other_supplier: AtomicBool::new(false),
        })
    }
}

/// The counts of a download's received bytes and waiting times. Bytes are counted before they are
/// stored, because storing the last piece ends the pull.
#[derive(Debug, Default)]
pub(super) struct DownloadStats {
    counts: Mutex<DownloadCounts>,
}

#[derive(Clone, Debug, Default)]
struct DownloadCounts {
    received: ReceivedBytes,
    /// The members that have sent pieces.
    peers: BTreeSet<NodeId>,
    upstream_reason: Option<UpstreamReason>,
    waits: Waits,
    /// The time of the latest call of `record_wait`, up to which `waits` is complete.
    sampled_at: Option<std::time::Instant>,
}

/// The reason that the upstream was used although other members may have the blob. If several
/// apply, the one that comes last in this enum is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum UpstreamReason {
    /// The cache has stopped storing a blob that peers were sending, and the rest of the blob is
    /// pulled in parts. Parts are tasks of their own, which those peers may not have.
    DiskSlow,
    /// Peers did not deliver a piece within the time that a client's response may wait for it, or
    /// the home has leased a piece to this node that a neighbour offers. For a file in segments,
    /// the home did not let this node read the upstream within `claim_timeout` (see `segments`).
    PeersSlow,
    /// No home of the task responded.
    HomeSilent,
    /// This node cannot reach any member, and uses only the upstream until its isolation ends (see
    /// `darter_swarm::isolation`).
    Isolated,
    /// Other members use a different piece size for the blob.
    OtherPieceSize,
    /// The bytes from peers in an earlier pull did not match the blob's digest.
    PeerBytesMismatched,
}

impl fmt::Display for UpstreamReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::DiskSlow => "the cache's disk was slow",
            Self::PeersSlow => "peers were slow",
            Self::HomeSilent => "the node that coordinates the download did not answer",
            Self::Isolated => "no member answers this node",
            Self::OtherPieceSize => "other members use a different piece_size",
            Self::PeerBytesMismatched => "earlier data from peers did not match its digest",
        })
    }
}

/// The bytes that a pull has received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReceivedBytes {
    /// From other members.
    pub from_peers: u64,
    /// From the upstream.
    pub from_upstream: u64,
    /// When the last of them arrived.
    pub last_at: Option<Instant>,
}

impl DownloadStats {
    pub(super) fn received(&self) -> ReceivedBytes {
        lock(&self.counts).received
    }

    pub(super) fn add_bytes_from_peer(&self, peer: NodeId, bytes: u64) {
        let mut counts = lock(&self.counts);
        counts.peers.insert(peer);
        counts.received.from_peers += bytes;
        counts.received.last_at = Some(Instant::now());
    }

    pub(super) fn add_bytes_from_upstream(&self, bytes: u64) {
        let mut counts = lock(&self.counts);
        counts.received.from_upstream += bytes;
        counts.received.last_at = Some(Instant::now());
    }

    pub(super) fn record_upstream_reason(&self, reason: UpstreamReason) {
        let mut counts = lock(&self.counts);
        counts.upstream_reason = counts.upstream_reason.max(Some(reason));
    }

    /// Takes a *sample* of what a pull is waiting for. A running pull calls this regularly, and
    /// `wait` says why its next piece is missing. The time since the previous sample is added to
    /// the total for `wait`. That sample may be from the pull of another part of the same file, so
    /// no time counts twice.
    pub(super) fn record_wait(
        &self,
        wait: Wait,
        pull_started_at: std::time::Instant,
        now: std::time::Instant,
    ) {
        let mut counts = lock(&self.counts);
        let since = counts.sampled_at.replace(now).unwrap_or(pull_started_at);
        // Samples come at each pulse, but only while the pull needs a piece. A longer gap was not
        // all spent waiting.
        let elapsed = now.saturating_duration_since(since).min(WAITING_PULSE);
        counts.waits.add(wait, elapsed.as_millis() as u64);
    }

    pub(super) fn waits(&self) -> Waits {
        lock(&self.counts).waits.clone()
    }

    /// Copies the counts of the pull of a `truncated` blob: one that the cache has stopped storing
    /// because the disk is slow. `self` belongs to the download that reads the rest of that
    /// blob in parts (see `pull::task::slow_disk`).
    pub(super) fn copy_from_truncated(&self, truncated: &Self) {
        *lock(&self.counts) = lock(&truncated.counts).clone();
        if self.received().from_peers > 0 {
            self.record_upstream_reason(UpstreamReason::DiskSlow);
        }
    }

    /// Returns the record of a pull that has just ended. `names` are
    /// [`DownloadSummary::short_name`] and [`DownloadSummary::name`].
    pub(super) fn summarize(
        &self,
        names: [String; 2],
        length: u64,
        duration: Duration,
    ) -> DownloadSummary {
        let [short_name, name] = names;
        let counts = lock(&self.counts);
        DownloadSummary {
            name,
            short_name,
            waited_ms: counts.waits.clone(),
            bytes: length,
            duration_ms: duration.as_micros().div_ceil(1000) as u64,
            from_peers: counts.received.from_peers,
            from_upstream: counts.received.from_upstream,
            peer_count: counts.peers.len(),
            upstream_reason: counts
                .upstream_reason
                .filter(|_| counts.received.from_upstream > 0)
                .map(|reason| reason.to_string()),
            ..DownloadSummary::ending_now()
        }
    }
}

/// The record of a finished pull, or the record that a running pull would have if it ended now. The
/// pulls of a file's parts or segments have one record together.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DownloadSummary {
    /// The task's ID, as text.
    pub task: String,
    /// The repository without its registry, or the file's host and path.
    #[serde(rename = "what")]
    pub short_name: String,
    /// The repository with its registry, and with the tag if known. For a file, it is the file's
    /// host and path.
    pub name: String,
    /// The end time (RFC 3339).
    pub ended: String,
    /// The end time in milliseconds since 1970.
    pub ended_unix_ms: u64,
    /// The length of the blob or file. For a file in parts, it is the length of the requested
    /// range. It is 0 for a pull that is still running, and for a file of unknown length that has
    /// failed.
    pub bytes: u64,
    /// How long the pull took.
    #[serde(rename = "ms")]
    pub duration_ms: u64,
    /// The bytes from other members.
    pub from_peers: u64,
    /// The bytes from the upstream.
    #[serde(rename = "from_source")]
    pub from_upstream: u64,
    /// The number of members that sent pieces.
    #[serde(rename = "peers")]
    pub peer_count: usize,
    /// The reason the upstream was used although peers may have had the blob.
    #[serde(rename = "reason")]
    pub upstream_reason: Option<String>,
    /// The error with which the pull ended, if any.
    pub error: Option<String>,
    /// What the pull has waited for, and for how many milliseconds.
    pub waited_ms: Waits,
}

impl DownloadSummary {
    /// Returns a record that has only its end time.
    pub(super) fn ending_now() -> Self {
        let now = SystemTime::from(WallTime::now());
        let since_1970 = now
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        Self {
            ended: humantime::format_rfc3339_seconds(now).to_string(),
            ended_unix_ms: since_1970.as_millis() as u64,
            ..Self::default()
        }
    }

    /// Converts the record to a trace span.
    pub(super) fn to_span(&self) -> FinishedSpan {
        let mut attributes = vec![
            ("darter.repository", self.short_name.clone().into()),
            ("darter.bytes", self.bytes.into()),
            ("darter.bytes_from_peers", self.from_peers.into()),
            ("darter.bytes_from_registry", self.from_upstream.into()),
        ];
        if let Some(reason) = &self.upstream_reason {
            attributes.push(("darter.reason", reason.clone().into()));
        }
        FinishedSpan {
            name: "pull",
            kind: SpanKind::Internal,
            duration: Duration::from_millis(self.duration_ms),
            attributes,
            error: self.error.clone(),
        }
    }

    /// Logs the record, as a readable message and as structured fields.
    pub(super) fn log(&self, task: &TaskId, outcome: &Result<(), PullError>) {
        macro_rules! log_at {
            ($level:ident, $($text:tt)+) => {
                tracing::$level!(
                    %task,
                    bytes = self.bytes,
                    ms = self.duration_ms,
                    from_peers = self.from_peers,
                    from_registry = self.from_upstream,
                    peers = self.peer_count,
                    reason = self.upstream_reason.as_ref().map(tracing::field::display),
                    $($text)+
                )
            };
        }
        match outcome {
            Ok(()) => log_at!(info, "{self}"),
            Err(PullError::Abandoned) => {
                log_at!(info, "unfinished, since no client is left: {self}")
            }
            Err(PullError::Stopping) => log_at!(info, "left to the next agent: {self}"),
            Err(error) => log_at!(warn, "unfinished, since {error}: {self}"),
        }
    }
}

impl fmt::Display for DownloadSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} {} in {:.1} s: ",
            self.short_name,
            ByteSize(self.bytes),
            self.duration_ms as f64 / 1000.0
        )?;
        let peers = match self.peer_count {
            1 => "1 peer".to_owned(),
            count => format!("{count} peers"),
        };
        let total = self.from_peers + self.from_upstream;
        match (self.from_peers, self.from_upstream) {
            (0, 0) => f.write_str("this pull fetched nothing")?,
            (_, 0) => write!(f, "100 % from {peers}")?,
            (0, _) => f.write_str("100 % from the registry")?,
            (from_peers, _) => {
                // Never round a share to 0 % or 100 %.
                let share = (from_peers * 100 / total).clamp(1, 99);
                write!(
                    f,
                    "{share} % from {peers}, {} % from the registry",
                    100 - share
                )?;
            }
        }
        if let Some(reason) = &self.upstream_reason {
            write!(f, " ({reason})")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn summary_line(
        bytes_per_peer: &[u64],
        upstream_bytes: u64,
        reason: Option<UpstreamReason>,
    ) -> String {
        let stats = DownloadStats::default();
        for (peer, bytes) in (1..).zip(bytes_per_peer) {
            stats.add_bytes_from_peer(NodeId::from_bytes([peer; 16]), *bytes);
        }
        stats.add_bytes_from_upstream(upstream_bytes);
        if let Some(reason) = reason {
            stats.record_upstream_reason(reason);
            // A reason that is declared earlier must not replace the recorded one.
            stats.record_upstream_reason(UpstreamReason::PeersSlow);
        }
        let names = ["app/b", "r/app/b"].map(str::to_owned);
        stats
            .summarize(names, 40 * MIB, Duration::from_millis(940))
            .to_string()
    }

    #[test]
    fn summary_shows_shares_and_reason() {
        let slow = Some(UpstreamReason::PeersSlow);
        // `rest` is the expected line after its colon.
        for (bytes_per_peer, upstream_bytes, reason, rest) in [
            (&[20 * MIB, 20 * MIB][..], 0, None, "100 % from 2 peers"),
            (&[40 * MIB], 0, slow, "100 % from 1 peer"),
            (
                &[30 * MIB],
                10 * MIB,
                slow,
                "75 % from 1 peer, 25 % from the registry (peers were slow)",
            ),
            (
                &[40 * MIB],
                1,
                None,
                "99 % from 1 peer, 1 % from the registry",
            ),
            (
                &[1],
                40 * MIB,
                None,
                "1 % from 1 peer, 99 % from the registry",
            ),
            (
                &[],
                40 * MIB,
                Some(UpstreamReason::HomeSilent),
                "100 % from the registry (the node that coordinates the download did not answer)",
            ),
            (&[], 0, None, "this pull fetched nothing"),
        ] {
            assert_eq!(
                summary_line(bytes_per_peer, upstream_bytes, reason),
                format!("app/b 40.0 MiB in 0.9 s: {rest}")
            );
        }
    }

    #[test]
    fn counts_survive_a_truncation_and_the_disk_is_the_reason_only_if_peers_sent_bytes() {
        // Returns the bytes from peers, the bytes from the upstream, and the reason.
        let summary = |truncated: &DownloadStats| {
            let in_parts = DownloadStats::default();
            in_parts.copy_from_truncated(truncated);
            in_parts.add_bytes_from_upstream(4);
            let names = Default::default();
            let length = 7;
            let ended = in_parts.summarize(names, length, Duration::ZERO);
            (ended.from_peers, ended.from_upstream, ended.upstream_reason)
        };
        let truncated = DownloadStats::default();
        truncated.add_bytes_from_upstream(1);
        assert_eq!(summary(&truncated), (0, 5, None));
        truncated.add_bytes_from_peer(NodeId::from_bytes([1; 16]), 2);
        assert_eq!(
            summary(&truncated),
            (2, 5, Some("the cache's disk was slow".to_owned()))
        );
    }

    #[test]
    fn sizes_use_a_suitable_unit() {
        for (bytes, text) in [(512, "0.5 KiB"), (MIB, "1.0 MiB"), (1500 * MIB, "1.5 GiB")] {
            assert_eq!(ByteSize(bytes).to_string(), text);
        }
    }
}
