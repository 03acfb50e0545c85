//! One client's progress through one manifest, and the layers whose prefetch is due to start or
//! stop. A *prefetch* is the pull of a layer that the client has not requested yet.
//!
//! A client with `RequestOrder::Manifest` requests layers in the manifest's order, and already has
//! those that it skips. A client with `RequestOrder::Any` requests them in any order, and needs
//! every layer after the lowest one that it requests.

use std::ops::Range;
use std::time::Instant;

use darter_tracker::TaskId;

use super::{
    AHEAD_BYTES_MAX, CONSECUTIVE_LAYERS_MIN, LAYERS_MAX, LOW_WATER_BYTES, LayerRequest, PrefetchId,
    RequestOrder, SKIP_GRACE,
};
use crate::times;

/// Limit on *guesses*: prefetched layers that come before the first layer that the client has
/// requested. The client may already have them. Together they stay within [`AHEAD_BYTES_MAX`].
const GUESSES_MAX: usize = 2;

/// Limit on the layers of a manifest for which one poll checks whether other members pull them.
/// Docker builds no image with more.
const LOOKUPS_MAX: usize = 128;

/// A manifest served to one client.
#[derive(Debug)]
pub(super) struct ListedManifest<C, T> {
    pub(super) id: u64,
    pub(super) client: C,
    pub(super) order: RequestOrder,
    pub(super) layers: Vec<ListedLayer>,
    /// The parameters of the client's latest layer request. Prefetches reuse them.
    pub(super) request_template: Option<T>,
    pub(super) last_used: Instant,
    /// The client's peak number of concurrent requests.
    pub(super) peak_open_requests: usize,
    /// The time since which the client could have sent another request ([`Self::has_free_slot`]).
    pub(super) slot_free_since: Option<Instant>,
}

/// The state of one layer of such a manifest.
#[derive(Debug)]
pub(super) struct ListedLayer {
    pub(super) task: TaskId,
    pub(super) length: u64,
    pub(super) requested: bool,
    /// Requests in progress.
    pub(super) open_requests: usize,
    /// Whether the client has received a piece of the layer.
    pub(super) streaming: bool,
    /// When a client with [`RequestOrder::Manifest`] first requested a later layer.
    pub(super) skipped_at: Option<Instant>,
    /// The layer's prefetch, until the client requests the layer or the prefetch is cancelled.
    pub(super) prefetch: Option<StartedPrefetch>,
    /// Whether `next_to_stop` has returned the prefetch, which has not ended yet.
    pub(super) is_prefetch_stopping: bool,
    /// Whether a prefetch has been started. This prevents a restart until the client requests a new
    /// layer.
    pub(super) has_tried_prefetch: bool,
    /// The bytes that cancelled prefetches of the layer have fetched, and the time of the last
    /// cancellation.
    pub(super) wasted_bytes_and_time: Option<(u64, Instant)>,
}

/// The work in progress for one client's image.
#[derive(Clone, Copy, Debug)]
pub(super) struct PrefetchTotals {
    /// Bytes remaining of the layers being read or prefetched.
    pub(super) remaining_bytes: u64,
    /// Prefetched layers, running or complete, that the client is expected to request.
    pub(super) prefetched_layer_count: usize,
    /// The total size of those layers.
    pub(super) prefetched_layer_bytes: u64,
}

impl PrefetchTotals {
    /// Whether the limits allow another prefetch.
    pub(super) fn within_limits(&self) -> bool {
        self.prefetched_layer_count < LAYERS_MAX && self.prefetched_layer_bytes < AHEAD_BYTES_MAX
    }
}

/// A prefetch that has started.
#[derive(Clone, Copy, Debug)]
pub(super) struct StartedPrefetch {
    pub(super) id: PrefetchId,
    pub(super) running: bool,
    /// The bytes that it has fetched. They are known once it has ended.
    pub(super) bytes: u64,
}

impl<C, T> ListedManifest<C, T> {
    pub(super) fn open_requests(&self) -> usize {
        self.layers.iter().map(|layer| layer.open_requests).sum()
    }

    /// Whether the client could send another request. That unused capacity is a free *slot*. A
    /// client that leaves a slot free has no more layers to request.
    pub(super) fn has_free_slot(&self) -> bool {
        match self.order {
            RequestOrder::Manifest => self.open_requests() < self.peak_open_requests,
            // containerd 2 may read a layer in ranges, whose requests overlap and inflate the peak:
            // <https://github.com/containerd/containerd/blob/024775dab150/core/remotes/docker/fetcher.go>
            RequestOrder::Any => self.open_requests() == 0,
        }
    }

    /// Records a request for the layer `task`. Returns `None` if it does not count as a layer
    /// request.
    pub(super) fn record_request(
        &mut self,
        task: TaskId,
        whole: bool,
        template: T,
        now: Instant,
    ) -> Option<LayerRequest> {
        let at = self.layers.iter().position(|layer| layer.task == task)?;
        // A partial request counts only if it resumes a download. Lazy snapshotters read ranges of
        // layers that they never download whole.
        if !whole && !self.layers[at].requested {
            return None;
        }
        let new = !self.layers[at].requested;
        self.layers[at].requested = true;
        self.layers[at].open_requests += 1;
        self.layers[at].wasted_bytes_and_time = None;
        self.request_template = Some(template);
        self.last_used = now;
        if new {
            let skipped = match self.order {
                RequestOrder::Manifest => at,
                RequestOrder::Any => 0,
            };
            let (skipped, expected) = self.layers.split_at_mut(skipped);
            for layer in skipped {
                layer.skipped_at.get_or_insert(now);
            }
            for layer in expected {
                layer.has_tried_prefetch = false;
            }
        }
        self.peak_open_requests = self.peak_open_requests.max(self.open_requests());
        if !self.has_free_slot() {
            self.slot_free_since = None;
        }
        Some(LayerRequest {
            manifest_id: self.id,
            layer: at,
        })
    }

    /// Returns a prefetch that should end. A running one is returned only once.
    pub(super) fn next_to_stop(&mut self, now: Instant) -> Option<PrefetchId> {
        // A client that leaves a slot free for this long already has the remaining layers.
        let free = self
            .slot_free_since
            .is_some_and(|since| now >= since + times::GONE);
        for layer in self.layers.iter_mut().filter(|layer| layer.is_prefetched()) {
            let skipped = layer
                .skipped_at
                .is_some_and(|since| now >= since + SKIP_GRACE);
            // Once the client has requested the layer, its own request takes over the pull.
            if !(layer.requested || skipped || free) {
                continue;
            }
            let started = layer.prefetch.as_mut()?;
            let id = started.id;
            if started.running {
                layer.is_prefetch_stopping = true;
            } else if layer.requested {
                layer.prefetch = None;
            } else {
                layer.cancel_prefetch(now);
            }
            return Some(id);
        }
        None
    }

    /// Returns the index from which the client is expected to request every layer, or `None` if its
    /// requests allow no prediction yet.
    fn expected_from(&self) -> Option<usize> {
        let requested = |layer: &ListedLayer| layer.requested;
        match self.order {
            RequestOrder::Manifest => {
                let has_consecutive = self
                    .layers
                    .windows(CONSECUTIVE_LAYERS_MIN)
                    .any(|row| row.iter().all(requested));
                if has_consecutive {
                    self.layers.iter().rposition(requested)
                } else {
                    None
                }
            }
            RequestOrder::Any => {
                let count = self.layers.iter().filter(|layer| layer.requested).count();
                let first = self.layers.iter().position(requested);
                if count >= CONSECUTIVE_LAYERS_MIN {
                    first
                } else {
                    None
                }
            }
        }
    }

    /// Returns the index from which layers are expected, if any may start at present.
    fn prefetches_from(&self) -> Option<usize> {
        let awaits_piece = |layer: &ListedLayer| layer.open_requests > 0 && !layer.streaming;
        if self.slot_free_since.is_some() || self.layers.iter().any(awaits_piece) {
            return None;
        }
        self.expected_from()
    }

    /// Returns the indices in `range` of the layers that are neither requested nor started, up to
    /// the first one whose prefetch has failed or been cancelled.
    fn unstarted(&self, range: Range<usize>) -> impl Iterator<Item = usize> {
        // After one layer fails, the next would probably fail too: the registry refuses or the disk
        // is full.
        range
            .filter(|at| !self.layers[*at].requested && self.layers[*at].prefetch.is_none())
            .take_while(|at| !self.layers[*at].has_tried_prefetch)
    }

    /// Whether a layer may become due without an event from the client.
    pub(super) fn may_start_later(&self, totals: PrefetchTotals) -> bool {
        let has_unstarted = |from| self.unstarted(from..self.layers.len()).next().is_some();
        self.prefetches_from().is_some_and(|from| match self.order {
            RequestOrder::Manifest => totals.within_limits() && has_unstarted(from),
            // Other members may begin to pull any layer, including one before `from`.
            RequestOrder::Any => has_unstarted(0) || has_unstarted(from),
        })
    }

    /// Returns the index of a layer that should start now. `is_spreading` returns whether other
    /// members are pulling a layer.
    pub(super) fn next_to_start(
        &self,
        totals: PrefetchTotals,
        is_spreading: impl Fn(&TaskId) -> bool,
    ) -> Option<usize> {
        let from = self.prefetches_from()?;
        // The next layer starts shortly before those in progress end, so that no link idles.
        let is_due = totals.within_limits() && totals.remaining_bytes < LOW_WATER_BYTES;
        let next = self.unstarted(from..self.layers.len()).next();
        self.startable_with_peers(from, totals)
            .take(LOOKUPS_MAX)
            .find(|at| is_spreading(&self.layers[*at].task))
            .or(next.filter(|_| is_due))
    }

    /// Returns the indices of the layers that may start as soon as other members pull them. The
    /// client is expected to request the layers `from` this index on.
    fn startable_with_peers(
        &self,
        from: usize,
        totals: PrefetchTotals,
    ) -> impl Iterator<Item = usize> {
        // `AHEAD_BYTES_MAX` limits the prefetched bytes that the client has not requested. Layers
        // that other members pull may exceed it by the size of the requested layers.
        let requested = total_bytes(self.layers.iter().filter(|layer| layer.requested));
        let room = AHEAD_BYTES_MAX
            .saturating_add(requested)
            .saturating_sub(totals.prefetched_layer_bytes);
        let guesses = || {
            self.layers[..from]
                .iter()
                .filter(|layer| layer.prefetch.is_some())
        };
        let guess_room = AHEAD_BYTES_MAX.saturating_sub(total_bytes(guesses()));
        let fitting = |range, room| {
            self.unstarted(range)
                .filter(move |at| self.layers[*at].length <= room)
        };
        // Only for a client that requests layers in any order does this node follow the pulls of
        // other members.
        let follows_peers = self.order == RequestOrder::Any;
        let may_start_expected = follows_peers && totals.prefetched_layer_count < LAYERS_MAX;
        let may_guess = follows_peers && guesses().count() < GUESSES_MAX;
        let expected = may_start_expected.then(|| fitting(from..self.layers.len(), room));
        let guessed = may_guess.then(|| fitting(0..from, guess_room));
        expected.into_iter().chain(guessed).flatten()
    }

    /// Sums up the requested and prefetched layers. `remaining` returns the missing bytes of a
    /// layer that is being fetched.
    pub(super) fn totals(&self, remaining: impl Fn(&TaskId) -> Option<u64>) -> PrefetchTotals {
        // `remaining` does not know a layer whose prefetch has only just started, so all its bytes
        // remain.
        let starting_bytes = |layer: &ListedLayer| {
            layer
                .prefetch
                .filter(|started| started.running)
                .map_or(0, |_| layer.length)
        };
        let fetched = self
            .layers
            .iter()
            .filter(|layer| layer.open_requests > 0 || layer.is_prefetched());
        let guesses_end = match self.order {
            RequestOrder::Any => self.expected_from(),
            RequestOrder::Manifest => None,
        };
        let prefetched_layers = || {
            self.layers[guesses_end.unwrap_or(0)..]
                .iter()
                .filter(|layer| !layer.requested && layer.prefetch.is_some())
        };
        PrefetchTotals {
            remaining_bytes: fetched
                .map(|layer| remaining(&layer.task).unwrap_or_else(|| starting_bytes(layer)))
                .fold(0, u64::saturating_add),
            prefetched_layer_count: prefetched_layers().count(),
            prefetched_layer_bytes: total_bytes(prefetched_layers()),
        }
    }
}

fn total_bytes<'a>(layers: impl Iterator<Item = &'a ListedLayer>) -> u64 {
    layers.fold(0, |sum, layer| sum.saturating_add(layer.length))
}

impl ListedLayer {
    pub(super) fn new(task: TaskId, length: u64) -> Self {
        Self {
            task,
            length,
            requested: false,
            open_requests: 0,
            streaming: false,
            skipped_at: None,
            prefetch: None,
            is_prefetch_stopping: false,
            has_tried_prefetch: false,
            wasted_bytes_and_time: None,
        }
    }

    /// Whether the layer has a prefetch, running or complete, that is not being stopped.
    pub(super) fn is_prefetched(&self) -> bool {
        self.prefetch.is_some() && !self.is_prefetch_stopping
    }

    /// Ends the layer's prefetch, and counts its bytes as wasted.
    pub(super) fn cancel_prefetch(&mut self, now: Instant) {
        self.is_prefetch_stopping = false;
        if let Some(started) = self.prefetch.take() {
            let before = self.wasted_bytes_and_time.map_or(0, |(bytes, _)| bytes);
            let bytes = before + started.bytes;
            self.wasted_bytes_and_time = (bytes > 0).then_some((bytes, now));
        }
    }
}
