//! The most influential policy parameters. Agents use [`Tuning::DEFAULT`], and the simulator varies
//! them.
//!
//! Memory limits, and most values that other members rely on, are constants next to the code that
//! uses them.
//!
//! Several defaults are delays from the module `times`, which are chosen for their length and not
//! for their name.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::times;

/// The number of pieces or responses needed to estimate a rate or a latency.
pub(crate) const SAMPLES_PER_ESTIMATE: usize = 16;

/// The number of pieces that an honest sender is assumed to serve to other peers, at most, before
/// the piece that a reader waits for. On slow links, serving those pieces takes longer than
/// [`Tuning::withhold_timeout_min`]. So the timeouts that catch a sender which withholds a piece
/// grow with this number and with the time that one piece takes.
pub(crate) const PIECES_SERVED_AHEAD_MAX: u32 = 8;

/// How many times as fast an alternative must be to be worth using. A run may get a hedge if an
/// earlier run was this much faster. The upstream wins an upstream trial if it is this much faster
/// than the peers.
pub(crate) const FAR_FASTER_FACTOR: u32 = 3;

/// The parameters that experiments vary. The simulator's `--set` option uses the serialised names
/// of the fields. Those are only short labels, and each field's comment has the meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tuning {
    // === the home: leases ===
    /// The usual limit on the concurrent runs of a task, over all members. More runs would share a
    /// slow link so thinly that each piece arrives late. The limit applies unless the upstream is
    /// known to limit the rate of each connection.
    pub fetchers: usize,
    /// The higher limit that replaces `fetchers` for a task whose upstream limits the rate of each
    /// connection. At the 85 MB/s of a connection to S3, this many fill 10 Gb/s.
    pub fetchers_max: usize,
    /// The longest time that a single member fetches alone while no member has a piece of the task.
    /// Every client waits for the first piece, so its run should not share the upstream's link with
    /// other runs.
    #[serde(rename = "first_alone")]
    pub lone_fetcher_period: Duration,
    /// A piece counts as withheld if a reader has waited this long for it, and its fetcher is still
    /// its only holder. The home then records a complaint about the fetcher. For a downloader, a
    /// piece also counts as withheld if a peer that offers it leaves a request for a turn
    /// unanswered for this long. On slow links the home allows more time
    /// (`PIECES_SERVED_AHEAD_MAX`).
    #[serde(rename = "withheld")]
    pub withhold_timeout_min: Duration,

    // === the home: introductions ===
    /// All members rank the possible homes of a task in the same order, and each uses the first
    /// that it knows. So members with different views of the cluster may use different homes. A
    /// home that coordinates a task announces itself to this many of the best-ranked other members,
    /// so that two such homes find each other, and do not both lease the same pieces. For example,
    /// take a member that knows only half the cluster, and not this home. With twelve notified
    /// members, the chance that it knows none of them, and so uses a home that was not notified, is
    /// 1 in 4096.
    #[serde(rename = "homes_told")]
    pub notified_home_candidates: usize,
    /// For this long after a piece is fetched, the home names its holder only to members with a
    /// reader waiting for it. Other members get the piece through their neighbours. This applies
    /// only while the task has a leased run, and only in a swarm of more than `DEGREE_MAX` members,
    /// where not all members can be neighbours.
    #[serde(rename = "spreading")]
    pub spreading_period: Duration,

    // === the home: zones ===
    /// The number of members of a zone that import pieces from other zones at the same time. With
    /// fewer, one slow importer delays a larger share of the blob.
    pub importers: usize,

    // === the downloader and its home ===
    /// The node asks its home for a lease on a piece for which a reader has waited at least
    /// `times::SILENCE`. If the home names holders of the piece instead, the node waits this long
    /// before it asks again.
    #[serde(rename = "named_pause")]
    pub urgent_retry_delay: Duration,

    // === the downloader and the upstream ===
    /// A fetched piece is *unshared* until a neighbour has it. No new lease is requested while a
    /// piece has been unshared for longer than this, which shows that the uplink is slow or the
    /// neighbours are busy. The current run continues, because pausing it costs time on fast links.
    #[serde(rename = "taken_within")]
    pub unshared_piece_wait_max: Duration,
    /// Concurrent runs of a node at one upstream, unless a reader is waiting or more runs raise the
    /// throughput. Without this limit, one slow node might fetch all layers of an image.
    pub runs_per_node: usize,
    /// A run stores and announces as many pieces at once as it delivers in this time. Storing and
    /// announcing wakes several threads and neighbours, so it pays to do that less often. The
    /// batching delays a piece only at its fetcher, and not at every hop between peers.
    pub run_batch_time: Duration,

    // === the downloader and its neighbours ===
    /// Once a reader has waited this long, the node requests the reader's piece before the rarest
    /// pieces. In a rollout, the readers of all nodes wait for the same piece. Without the delay,
    /// all nodes would therefore request that piece from its fetcher.
    #[serde(rename = "reader_patience")]
    pub reader_priority_delay: Duration,
    /// New pieces are collected for this long, and then announced to the neighbours together. With
    /// 100 simulated nodes, a delay of 10 ms makes a rollout 2 % longer, and one of 30 ms makes it
    /// 13 % longer.
    #[serde(rename = "news_batch")]
    pub announce_delay: Duration,

    // === pieces in flight, over all tasks ===
    /// Concurrent uploads. Fewer leave the link idle when a receiver is slow. With more, every
    /// piece takes longer.
    pub uploads: usize,
    /// The lowest number to which a node reduces its concurrent uploads when its uplink is slower
    /// than its downlink.
    pub uploads_min: usize,
    /// Concurrent uploads of a blob's first piece. Every client waits for it, and its first
    /// receivers can pass it on sooner if they share the sender's uplink with fewer others.
    #[serde(rename = "first_uploads")]
    pub first_piece_uploads: usize,
    /// Concurrent downloads. This is one more than `uploads`, so the link stays full even if some
    /// senders are slow. At the limit, this node declines a further turn, because saving that turn
    /// for later would leave one of the sender's concurrent uploads unused.
    pub downloads: usize,
    /// When latency is high relative to transfer time, a node exceeds `uploads` and `downloads` by
    /// up to this many pieces in flight. A 10 Gb/s link carries this many pieces of 256 KiB in
    /// 2.5 ms.
    #[serde(rename = "more_in_flight")]
    pub extra_in_flight_max: usize,
    /// A batch has as many pieces as its sender delivers in this time. The receiver passes them on
    /// only when all have arrived, so until then other peers must still get them from the sender. A
    /// longer time therefore raises the number of pieces that the sender uploads more than once,
    /// but it saves CPU time.
    pub batch_time: Duration,
}

impl Tuning {
    /// The values that agents use.
    pub const DEFAULT: Self = Self {
        fetchers: 5,
        fetchers_max: 16,
        lone_fetcher_period: times::BACKOFF,
        withhold_timeout_min: times::TIMEOUT,
        notified_home_candidates: 12,
        spreading_period: times::BACKOFF,
        importers: 8,
        urgent_retry_delay: times::BACKOFF,
        unshared_piece_wait_max: times::PULSE,
        runs_per_node: 2,
        run_batch_time: Duration::from_millis(25),
        reader_priority_delay: times::PULSE,
        announce_delay: Duration::from_millis(5),
        uploads: 4,
        uploads_min: 1,
        first_piece_uploads: 2,
        downloads: 5,
        extra_in_flight_max: 12,
        batch_time: Duration::from_millis(30),
    };

    /// Disables one of the [`RULES`].
    ///
    /// # Errors
    /// Returns a message that lists the valid rules if `rule` is unknown.
    pub fn disable_rule(&mut self, rule: &str) -> Result<(), String> {
        let Some((_, disable)) = RULES.iter().find(|(name, _)| *name == rule) else {
            let names: Vec<&str> = RULES.iter().map(|(name, _)| *name).collect();
            return Err(format!(
                "unknown rule {rule}, expected one of {}",
                names.join(", ")
            ));
        };
        disable(self);
        Ok(())
    }
}

impl Default for Tuning {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// Longer than any pull.
const NEVER: Duration = Duration::from_secs(1 << 20);

/// A rule's name and the function that disables it.
type RuleSwitch = (&'static str, fn(&mut Tuning));

/// The rules of the swarm's policy that the simulator can disable to measure their effect. Each
/// rule is explained at the field that its function sets.
pub const RULES: &[RuleSwitch] = &[
    ("batches", |tuning| tuning.batch_time = Duration::ZERO),
    ("first-alone", |tuning| {
        tuning.lone_fetcher_period = Duration::ZERO
    }),
    ("first-uploads", |tuning| {
        tuning.first_piece_uploads = usize::MAX
    }),
    ("homes-told", |tuning| tuning.notified_home_candidates = 0),
    ("more-in-flight", |tuning| tuning.extra_in_flight_max = 0),
    ("named-pause", |tuning| {
        tuning.urgent_retry_delay = Duration::ZERO
    }),
    ("reader-first", |tuning| {
        tuning.reader_priority_delay = NEVER
    }),
    ("run-batches", |tuning| {
        tuning.run_batch_time = Duration::ZERO
    }),
    ("runs-per-node", |tuning| tuning.runs_per_node = usize::MAX),
    ("slow-uplink", |tuning| tuning.uploads_min = tuning.uploads),
    ("spreading", |tuning| {
        tuning.spreading_period = Duration::ZERO
    }),
    ("taken-within", |tuning| {
        tuning.unshared_piece_wait_max = NEVER
    }),
    ("withheld", |tuning| tuning.withhold_timeout_min = NEVER),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_known_rules_can_be_disabled() {
        for (rule, _) in RULES {
            let mut tuning = Tuning::DEFAULT;
            tuning.disable_rule(rule).unwrap();
            assert_ne!(tuning, Tuning::DEFAULT, "{rule}");
        }
        let mut tuning = Tuning::DEFAULT;
        let error = tuning.disable_rule("gravity").unwrap_err();
        assert!(
            error.contains("gravity") && error.contains("first-alone"),
            "{error}"
        );
        assert_eq!(tuning, Tuning::DEFAULT);
    }
}
