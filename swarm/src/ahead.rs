//! Prefetching: decides which layers start before the client requests them, and when to cancel
//! them.
//!
//! The next layer should be under way before the current ones finish, so that no link idles in
//! between. Starting it any earlier takes bandwidth from the layers being read.
//!
//! A client requests a few layers at a time, and skips those it already has. Docker requests
//! everything from the first missing layer onwards, since a layer is only valid on top of those
//! below it. containerd needs the same layers, but version 2 requests them in any order. CRI-O and
//! skopeo request only the missing layers. `docs/design/layers-ahead.md` lists the sources. The
//! rules follow from this:
//!
//! - A client that has requested [`CONSECUTIVE_MIN`] layers in a row lacks a stretch of the image.
//!   The layers after its last request start one by one, each when less than [`LOW_WATER_BYTES`]
//!   remain of the layers in progress. A single missing layer triggers no prefetch.
//! - With [`RequestOrder::Any`], that applies to the layers after the lowest requested one. A layer
//!   that other members are pulling starts at once, so that all nodes take the same pieces while
//!   the source sends them.
//! - Prefetching waits until every layer being read has its first piece. It must not compete for
//!   the registry's link with data that a client is waiting for.
//! - A prefetch is cancelled when the client skips the layer, or leaves a request slot unused for
//!   [`times::GONE`].
//!
//! HEAD requests, manifests, configs and partial reads (from lazy snapshotters) do not count as
//! layer requests.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

use darter_tracker::TaskId;

use crate::times;

/// The next layer starts when fewer bytes than this remain of the layers in progress. A 1 Gb/s link
/// carries this much while a new layer ramps up to keep all links busy. With 16 nodes and 8 layers
/// at 100 Mb/s, values from 4 to 32 MiB perform the same.
pub const LOW_WATER_BYTES: u64 = 16 * 1024 * 1024;

/// No layer starts once the unrequested layers total this many bytes, unless the client needs it
/// and other members are pulling it. At most this much, plus the last layer, can be wasted.
pub const AHEAD_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// Limit on prefetched layers, both per client and in total. With a limit of three, an image of 40
/// layers of 1 MiB takes a quarter longer.
pub const LAYERS_MAX: usize = 10;

/// Consecutive layers that a client must request before prefetching starts. docker and containerd
/// request this many at once. A client that lacks only one or two layers wastes nothing.
pub const CONSECUTIVE_MIN: usize = 3;

/// Manifests tracked across all clients. At the limit, the least recently used one is evicted. A
/// manifest of a hundred layers takes about 10 KiB.
const IMAGES_MAX: usize = 256;

/// How long an unused manifest is tracked. This matches how long it authorizes its blobs.
const IMAGE_IDLE: Duration = Duration::from_secs(60);

/// The order in which a client requests layers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestOrder {
    /// The order of the manifest. The client already has the layers that it leaves out.
    Manifest,
    /// Any order. The client needs every layer after the lowest one that it requests.
    Any,
}

/// Identifies a prefetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AheadId(u64);

/// Identifies a client's request for a layer until it is [done](AheadPlanner::done).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LayerRequest {
    image: u64,
    layer: usize,
}

/// An action for the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AheadAction<T> {
    /// Start prefetching a layer. Call [`AheadPlanner::ended`] if it ends on its own, or
    /// [`AheadPlanner::stopped`] after a `Stop`.
    Start {
        /// Identifies the prefetch.
        id: AheadId,
        /// The layer's blob.
        task: TaskId,
        /// The blob's length in bytes.
        length: u64,
        /// The parameters of the client's latest layer request.
        template: T,
    },
    /// Stop prefetching a layer, because the client has requested it or it was cancelled.
    Stop {
        /// Identifies the prefetch.
        id: AheadId,
    },
}

/// The manifests served to clients, and their prefetches. `C` identifies a client, and `T` holds
/// the parameters of its layer requests.
#[derive(Debug)]
pub struct AheadPlanner<C, T> {
    /// Least recently used first.
    images: VecDeque<ListedManifest<C, T>>,
    /// Prefetches of evicted images.
    orphans: Vec<AheadId>,
    unread_bytes: u64,
    next_id: u64,
    /// When to check the remaining bytes again.
    recheck_at: Option<Instant>,
}

/// A manifest served to one client.
#[derive(Debug)]
struct ListedManifest<C, T> {
    id: u64,
    client: C,
    order: RequestOrder,
    layers: Vec<ListedLayer>,
    template: Option<T>,
    last_used: Instant,
    /// The client's peak number of concurrent requests. `free_since` is when it dropped below that.
    peak: usize,
    free_since: Option<Instant>,
}

#[derive(Debug)]
struct ListedLayer {
    task: TaskId,
    length: u64,
    requested: bool,
    /// Requests in progress.
    open_requests: usize,
    /// Whether the client has received a piece of the layer.
    streaming: bool,
    /// When a later layer was first requested.
    skipped_at: Option<Instant>,
    started: Option<StartedLayer>,
    /// Whether a `Stop` was issued and the prefetch has not ended yet.
    stopping: bool,
    /// Prevents a restart until the client requests a new layer.
    tried: bool,
    /// Wasted prefetched bytes, and the time of the cancellation.
    wasted: Option<(u64, Instant)>,
}

/// The work in progress for one client's image.
#[derive(Clone, Copy, Debug)]
struct AheadTotals {
    /// Bytes remaining of the layers being read or prefetched.
    remaining_bytes: u64,
    /// Prefetched layers, running or complete, that the client has not requested yet.
    layers: usize,
    /// The total size of those layers.
    bytes: u64,
}

impl AheadTotals {
    /// Whether the limits allow another prefetch.
    fn within_limits(&self) -> bool {
        self.layers < LAYERS_MAX && self.bytes < AHEAD_BYTES_MAX
    }
}

#[derive(Clone, Copy, Debug)]
struct StartedLayer {
    id: AheadId,
    running: bool,
    bytes: u64,
}

impl<C, T> Default for AheadPlanner<C, T> {
    fn default() -> Self {
        Self {
            images: VecDeque::new(),
            orphans: Vec::new(),
            unread_bytes: 0,
            next_id: 0,
            recheck_at: None,
        }
    }
}

impl<C: PartialEq, T: Clone> AheadPlanner<C, T> {
    /// Records that a manifest with these layers was served to `client`.
    pub fn listed(
        &mut self,
        client: C,
        order: RequestOrder,
        layers: &[(TaskId, u64)],
        now: Instant,
    ) {
        let same = |image: &ListedManifest<C, T>| {
            image.client == client
                && image
                    .layers
                    .iter()
                    .map(|layer| (layer.task, layer.length))
                    .eq(layers.iter().copied())
        };
        let image = match self
            .images
            .iter()
            .position(same)
            .and_then(|at| self.images.remove(at))
        {
            Some(image) => ListedManifest {
                order,
                last_used: now,
                ..image
            },
            // Too few layers to prefetch any.
            None if layers.len() <= CONSECUTIVE_MIN => return,
            None => {
                self.next_id += 1;
                let layers = layers
                    .iter()
                    .map(|(task, length)| ListedLayer::new(*task, *length))
                    .collect();
                ListedManifest {
                    id: self.next_id,
                    client,
                    order,
                    layers,
                    template: None,
                    last_used: now,
                    peak: 0,
                    free_since: None,
                }
            }
        };
        self.images.push_back(image);
        if self.images.len() > IMAGES_MAX
            && let Some(evicted) = self.images.pop_front()
        {
            self.evict(evicted);
        }
    }

    /// Records a request for a `whole` blob or a part of it. If several manifests list the blob,
    /// the latest one applies.
    pub fn asked(
        &mut self,
        client: &C,
        task: TaskId,
        whole: bool,
        template: T,
        now: Instant,
    ) -> Option<LayerRequest> {
        let lists = |image: &ListedManifest<C, T>| {
            image.client == *client && image.layers.iter().any(|layer| layer.task == task)
        };
        let at = self.images.iter().rposition(lists)?;
        let mut image = self.images.remove(at)?;
        let request = image.record_request(task, whole, template, now);
        self.images.push_back(image);
        request
    }

    /// Records that the client has received a whole piece of the requested layer.
    pub fn given(&mut self, request: LayerRequest) {
        if let Some(layer) = self
            .image(request.image)
            .and_then(|image| image.layers.get_mut(request.layer))
        {
            layer.streaming = true;
        }
    }

    /// Records that a request has finished or its client has disconnected.
    pub fn done(&mut self, request: LayerRequest, now: Instant) {
        let Some(image) = self.image(request.image) else {
            return;
        };
        if let Some(layer) = image.layers.get_mut(request.layer) {
            layer.open_requests = layer.open_requests.saturating_sub(1);
        }
        image.last_used = now;
        if image.open_requests() < image.peak {
            image.free_since.get_or_insert(now);
        }
    }

    /// Records that a prefetch ended on its own after `bytes`. They are kept if the layer is
    /// `whole`.
    pub fn ended(&mut self, id: AheadId, whole: bool, bytes: u64, now: Instant) {
        if let Some(layer) = self.layer(id)
            && let Some(started) = &mut layer.started
        {
            (started.running, started.bytes) = (false, bytes);
            // A `Stop` may have raced with the end. It is then issued again to release the layer.
            layer.stopping = false;
            if !whole {
                layer.cancel(now);
            }
        }
    }

    /// Records that a running prefetch ended after a `Stop`, with `bytes` fetched but unread.
    pub fn stopped(&mut self, id: AheadId, bytes: u64, now: Instant) {
        match self.layer(id) {
            Some(layer) if !layer.requested => {
                if let Some(started) = &mut layer.started {
                    started.bytes = bytes;
                }
                layer.cancel(now);
            }
            Some(layer) => (layer.started, layer.stopping) = (None, false),
            None => self.unread_bytes += bytes,
        }
    }

    /// Returns the next action, if any. `remaining` returns the missing bytes of a layer that is
    /// being fetched, and `None` for other layers. `is_spreading` returns whether other members are
    /// pulling a layer.
    pub fn poll(
        &mut self,
        remaining: impl Fn(&TaskId) -> Option<u64>,
        is_spreading: impl Fn(&TaskId) -> bool,
        now: Instant,
    ) -> Option<AheadAction<T>> {
        self.recheck_at = None;
        self.evict_idle(now);
        if let Some(id) = self.orphans.pop() {
            return Some(AheadAction::Stop { id });
        }
        if let Some(id) = self
            .images
            .iter_mut()
            .find_map(|image| image.next_to_stop(now))
        {
            return Some(AheadAction::Stop { id });
        }
        if self.running() >= LAYERS_MAX {
            return None;
        }
        // The most recent client is the most likely to still be there.
        for image in self.images.iter_mut().rev() {
            let Some(template) = image.template.clone() else {
                continue;
            };
            let totals = image.totals(&remaining);
            if image.may_start_later(totals) {
                self.recheck_at = Some(now + times::PULSE);
            }
            if let Some(at) = image.next_to_start(totals, &is_spreading) {
                let layer = &mut image.layers[at];
                self.next_id += 1;
                let id = AheadId(self.next_id);
                layer.tried = true;
                layer.started = Some(StartedLayer {
                    id,
                    running: true,
                    bytes: 0,
                });
                return Some(AheadAction::Start {
                    id,
                    task: layer.task,
                    length: layer.length,
                    template,
                });
            }
        }
        None
    }

    /// Returns the bytes wasted since the last call.
    pub fn take_unread(&mut self, now: Instant) -> u64 {
        let layers = self.images.iter_mut().flat_map(|image| &mut image.layers);
        let due = layers.filter_map(|layer| {
            layer
                .wasted
                .take_if(|(_, since)| now >= *since + times::STALE)
        });
        self.unread_bytes += due.map(|(bytes, _)| bytes).sum::<u64>();
        std::mem::take(&mut self.unread_bytes)
    }

    /// The time of the next poll if no event occurs earlier.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let image_deadline = |image: &ListedManifest<C, T>| {
            let ahead = image.layers.iter().any(ListedLayer::is_ahead);
            let free = image
                .free_since
                .filter(|_| ahead)
                .map(|since| since + times::GONE);
            let skipped = image
                .layers
                .iter()
                .filter(|layer| layer.is_ahead())
                .filter_map(|layer| layer.skipped_at);
            let counted = image
                .layers
                .iter()
                .filter_map(|layer| layer.wasted)
                .map(|(_, since)| since + times::STALE);
            let idle = Some(image.last_used + IMAGE_IDLE).filter(|_| image.open_requests() == 0);
            skipped
                .map(|since| since + times::SILENCE)
                .chain(counted)
                .chain(free)
                .chain(idle)
                .min()
        };
        self.images
            .iter()
            .filter_map(image_deadline)
            .chain(self.recheck_at)
            .min()
    }

    fn running(&self) -> usize {
        let layers = self.images.iter().flat_map(|image| &image.layers);
        layers
            .filter(|layer| layer.started.is_some_and(|started| started.running))
            .count()
    }

    fn image(&mut self, id: u64) -> Option<&mut ListedManifest<C, T>> {
        self.images.iter_mut().find(|image| image.id == id)
    }

    fn layer(&mut self, id: AheadId) -> Option<&mut ListedLayer> {
        let layers = self.images.iter_mut().flat_map(|image| &mut image.layers);
        layers
            .into_iter()
            .find(|layer| layer.started.is_some_and(|started| started.id == id))
    }

    fn evict_idle(&mut self, now: Instant) {
        while let Some(at) = self
            .images
            .iter()
            .position(|image| image.open_requests() == 0 && now >= image.last_used + IMAGE_IDLE)
            && let Some(image) = self.images.remove(at)
        {
            self.evict(image);
        }
    }

    fn evict(&mut self, image: ListedManifest<C, T>) {
        for layer in image.layers {
            self.unread_bytes += layer.wasted.map_or(0, |(bytes, _)| bytes);
            // A running prefetch reports its bytes once it has stopped.
            if let Some(started) = layer.started {
                self.orphans.push(started.id);
                self.unread_bytes += if started.running || layer.requested {
                    0
                } else {
                    started.bytes
                };
            }
        }
    }
}

impl<C, T> ListedManifest<C, T> {
    fn open_requests(&self) -> usize {
        self.layers.iter().map(|layer| layer.open_requests).sum()
    }

    fn record_request(
        &mut self,
        task: TaskId,
        whole: bool,
        template: T,
        now: Instant,
    ) -> Option<LayerRequest> {
        let at = self.layers.iter().position(|layer| layer.task == task)?;
        // A client resumes an interrupted download with a partial request.
        if !whole && !self.layers[at].requested {
            return None;
        }
        let new = !std::mem::replace(&mut self.layers[at].requested, true);
        self.layers[at].open_requests += 1;
        self.layers[at].wasted = None;
        (self.template, self.last_used) = (Some(template), now);
        if new {
            let skipped = match self.order {
                RequestOrder::Manifest => at,
                RequestOrder::Any => 0,
            };
            let (skipped, expected) = self.layers.split_at_mut(skipped);
            for layer in skipped {
                layer.skipped_at.get_or_insert(now);
            }
            expected.iter_mut().for_each(|layer| layer.tried = false);
        }
        let open_requests = self.open_requests();
        self.peak = self.peak.max(open_requests);
        // containerd may read a layer in chunks. Its requests then overlap, and inflate the peak.
        if open_requests >= self.peak || self.order == RequestOrder::Any {
            self.free_since = None;
        }
        Some(LayerRequest {
            image: self.id,
            layer: at,
        })
    }

    /// Returns a prefetch that should end. A running one is returned only once.
    fn next_to_stop(&mut self, now: Instant) -> Option<AheadId> {
        let free = self
            .free_since
            .is_some_and(|since| now >= since + times::GONE);
        for layer in self.layers.iter_mut().filter(|layer| layer.is_ahead()) {
            let skipped = layer
                .skipped_at
                .is_some_and(|since| now >= since + times::SILENCE);
            if !(layer.requested || skipped || free) {
                continue;
            }
            let started = layer.started.as_mut()?;
            let id = started.id;
            if started.running {
                layer.stopping = true;
            } else if layer.requested {
                layer.started = None;
            } else {
                layer.cancel(now);
            }
            return Some(id);
        }
        None
    }

    /// Returns the index from which the client is expected to request every layer.
    fn expected_from(&self) -> Option<usize> {
        let requested = |layer: &ListedLayer| layer.requested;
        match self.order {
            RequestOrder::Manifest => {
                let mut rows = self.layers.windows(CONSECUTIVE_MIN);
                let last = self.layers.iter().rposition(requested);
                last.filter(|_| rows.any(|row| row.iter().all(requested)))
            }
            RequestOrder::Any => {
                let count = self.layers.iter().filter(|layer| layer.requested).count();
                let first = self.layers.iter().position(requested);
                first.filter(|_| count >= CONSECUTIVE_MIN)
            }
        }
    }

    /// Returns the index from which layers are expected, if any may start at present.
    fn prefetches_from(&self) -> Option<usize> {
        let awaits_piece = |layer: &ListedLayer| layer.open_requests > 0 && !layer.streaming;
        self.expected_from()
            .filter(|_| self.free_since.is_none() && !self.layers.iter().any(awaits_piece))
    }

    /// Returns the indices in `range` of the layers that are neither requested nor started.
    fn unstarted(&self, range: Range<usize>) -> impl Iterator<Item = usize> {
        // After one layer fails, the next would probably fail too: the registry refuses or the disk
        // is full.
        range
            .filter(|at| !self.layers[*at].requested && self.layers[*at].started.is_none())
            .take_while(|at| !self.layers[*at].tried)
    }

    /// Whether a layer may become due without an event from the client.
    fn may_start_later(&self, totals: AheadTotals) -> bool {
        let has_unstarted = |from| self.unstarted(from..self.layers.len()).next().is_some();
        self.prefetches_from().is_some_and(|from| match self.order {
            RequestOrder::Manifest => totals.within_limits() && has_unstarted(from),
            RequestOrder::Any => has_unstarted(0),
        })
    }

    /// Returns the index of a layer that should start now.
    fn next_to_start(
        &self,
        totals: AheadTotals,
        is_spreading: impl Fn(&TaskId) -> bool,
    ) -> Option<usize> {
        let from = self.prefetches_from()?;
        let expected = || self.unstarted(from..self.layers.len());
        if self.order == RequestOrder::Any && totals.layers < LAYERS_MAX {
            // The client may already have the layers below its lowest request.
            let guessed = self.layers[..from].iter().filter(|it| it.started.is_some());
            let room = AHEAD_BYTES_MAX.saturating_sub(guessed.map(|it| it.length).sum());
            let fitting = self
                .unstarted(0..from)
                .filter(|at| self.layers[*at].length <= room);
            let mut candidates = fitting.chain(expected());
            if let Some(at) = candidates.find(|at| is_spreading(&self.layers[*at].task)) {
                return Some(at);
            }
        }
        let is_due = totals.within_limits() && totals.remaining_bytes < LOW_WATER_BYTES;
        expected().next().filter(|_| is_due)
    }

    /// Sums up the requested and prefetched layers.
    fn totals(&self, remaining: impl Fn(&TaskId) -> Option<u64>) -> AheadTotals {
        // A layer that has only just started is not being fetched yet.
        let starting_bytes = |layer: &ListedLayer| {
            layer
                .started
                .filter(|started| started.running)
                .map_or(0, |_| layer.length)
        };
        let fetched = self
            .layers
            .iter()
            .filter(|layer| layer.open_requests > 0 || layer.is_ahead());
        let ahead = || {
            self.layers
                .iter()
                .filter(|layer| !layer.requested && layer.started.is_some())
        };
        AheadTotals {
            remaining_bytes: fetched
                .map(|layer| remaining(&layer.task).unwrap_or_else(|| starting_bytes(layer)))
                .fold(0, u64::saturating_add),
            layers: ahead().count(),
            bytes: ahead()
                .map(|layer| layer.length)
                .fold(0, u64::saturating_add),
        }
    }
}

impl ListedLayer {
    fn new(task: TaskId, length: u64) -> Self {
        Self {
            task,
            length,
            requested: false,
            open_requests: 0,
            streaming: false,
            skipped_at: None,
            started: None,
            stopping: false,
            tried: false,
            wasted: None,
        }
    }

    /// Whether the layer was started and no `Stop` was issued.
    fn is_ahead(&self) -> bool {
        self.started.is_some() && !self.stopping
    }

    fn cancel(&mut self, now: Instant) {
        self.stopping = false;
        if let Some(started) = self.started.take() {
            let before = self.wasted.map_or(0, |(bytes, _)| bytes);
            self.wasted = Some((before + started.bytes, now)).filter(|(bytes, _)| *bytes > 0);
        }
    }
}

#[cfg(test)]
mod tests;
