//! The numbers of the policy that decide most. An agent uses [`Tuning::DEFAULT`]; the simulator varies them.
//!
//! Not here: bounds on memory and what other members rely on. Those are constants beside the code that they bound.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::times;

/// Pieces, or answers, after which a rate or a time is judged.
pub(crate) const SAMPLES: usize = 16;

/// Pieces that a sender may give to others before a reader's: on slow links that takes longer than [`Tuning::withheld`].
pub(crate) const PIECES_BEFORE: u32 = 8;

/// The numbers that experiments vary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tuning {
    // === the home: who fetches from the registry ===
    /// Fetchers at a time. More would cut the blob into runs too short for their requests; fewer do not fill links of 10 Gb/s.
    pub fetchers: usize,
    /// Until a member holds something of a task one member fetches, at most this long. The first piece, for which every client waits,
    /// does not share the registry's link with runs that nobody waits for.
    pub first_alone: Duration,
    /// A piece that somebody holds and has not given to a waiting reader for this long is withheld, if pieces take less than an eighth of
    /// it. Whoever withholds it is blamed.
    pub withheld: Duration,

    // === the home: who knows whom ===
    /// Homes next in rank that an active home tells of itself. A member that lacks every second member knows one of twelve in
    /// 4095 of 4096 cases.
    pub homes_told: usize,
    /// The holder of a piece that came from the registry less than this ago is named only to members whose reader waits for it.
    /// Others get the piece through neighbours.
    pub spreading: Duration,

    // === the downloader and its home ===
    /// After the home has named peers for an urgent piece, it is not asked for that piece again for this long.
    pub named_pause: Duration,

    // === the downloader and the registry ===
    /// While a fetched piece waits longer than this for a neighbour to take it, no new lease is asked for: the uplink is slow, or the
    /// neighbours are busy. The run that is being read goes on: to halt it costs time on fast links.
    pub taken_within: Duration,
    /// Registry runs of all tasks of a node at a time, unless a reader waits. Otherwise one slow node may fetch all layers of an
    /// image.
    pub runs_per_node: usize,

    // === the downloader and its neighbours ===
    /// After this wait the piece that a reader needs comes before all others. At once, all nodes would take the same piece from its
    /// fetcher.
    pub reader_patience: Duration,
    /// New pieces are told to neighbours together after this. Late news costs time: 10 ms 2 %, 30 ms 13 % with 100 nodes.
    pub news_batch: Duration,

    // === pieces in flight, over all tasks ===
    /// Uploads at a time. With fewer the link is idle when a receiver is slow. With more each piece arrives later.
    pub uploads: usize,
    /// The same at least, where the uplink is slower than the downlink.
    pub uploads_min: usize,
    /// Pieces in flight to this node: one more than a sender gives, so that the link is full though some come slowly. A turn that comes
    /// when there are so many is left to others: kept until there is a place it would be a sender's idle slot.
    pub downloads: usize,
    /// Pieces in flight beyond that, at most, where answers take long beside pieces: what 10 Gb/s carry in 2.5 ms.
    pub more_in_flight: usize,
}

impl Tuning {
    /// What agents use.
    pub const DEFAULT: Self = Self {
        fetchers: 5,
        first_alone: times::PAUSE,
        withheld: times::TIMEOUT,
        homes_told: 12,
        spreading: times::PAUSE,
        named_pause: times::PAUSE,
        taken_within: times::PULSE,
        runs_per_node: 2,
        reader_patience: times::PULSE,
        news_batch: Duration::from_millis(5),
        uploads: 4,
        uploads_min: 1,
        downloads: 5,
        more_in_flight: 12,
    };

    /// Switches a rule of [`RULES`] off.
    ///
    /// # Errors
    /// If there is no such rule; names those that there are.
    pub fn without(&mut self, rule: &str) -> Result<(), String> {
        let Some((_, off)) = RULES.iter().find(|(name, _)| *name == rule) else {
            let names: Vec<&str> = RULES.iter().map(|(name, _)| *name).collect();
            return Err(format!(
                "there is no rule {rule}, only {}",
                names.join(", ")
            ));
        };
        off(self);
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

/// A rule's name, and what switches it off.
type Rule = (&'static str, fn(&mut Tuning));

/// The rules that can be switched off, to see what each is worth.
pub const RULES: &[Rule] = &[
    ("first-alone", |it| it.first_alone = Duration::ZERO),
    ("homes-told", |it| it.homes_told = 0),
    ("more-in-flight", |it| it.more_in_flight = 0),
    ("named-pause", |it| it.named_pause = Duration::ZERO),
    ("reader-first", |it| it.reader_patience = NEVER),
    ("runs-per-node", |it| it.runs_per_node = usize::MAX),
    ("slow-uplink", |it| it.uploads_min = it.uploads),
    ("spreading", |it| it.spreading = Duration::ZERO),
    ("taken-within", |it| it.taken_within = NEVER),
    ("withheld", |it| it.withheld = NEVER),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_rule_can_be_switched_off_and_no_other() {
        for (rule, _) in RULES {
            let mut tuning = Tuning::DEFAULT;
            tuning.without(rule).unwrap();
            assert_ne!(tuning, Tuning::DEFAULT, "{rule}");
        }
        let mut tuning = Tuning::DEFAULT;
        let error = tuning.without("gravity").unwrap_err();
        assert!(
            error.contains("gravity") && error.contains("first-alone"),
            "{error}"
        );
        assert_eq!(tuning, Tuning::DEFAULT);
    }
}
