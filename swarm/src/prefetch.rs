//! Prefetching: decides which layers start before the client requests them, and when to cancel
//! them.
//!
//! The next layer should be under way before the current ones finish, so that no link idles in
//! between. Starting it any earlier takes bandwidth from the layers being read.
//!
//! A client requests a few layers at a time, and skips those it already has. Docker requests
//! everything from the first missing layer onwards, since a layer is only valid on top of those
//! below it. containerd needs the same layers, but version 2 requests them in any order. CRI-O and
//! skopeo request only the missing layers. `docs/dev/swarm.md` names the source files of these
//! clients. The rules follow from this:
//!
//! - A client that has requested [`CONSECUTIVE_LAYERS_MIN`] layers in a row probably lacks the
//!   following ones too. The layers after its last request start one by one, each when less than
//!   [`LOW_WATER_BYTES`] remain of the layers in progress. A single missing layer triggers no
//!   prefetch.
//! - With [`RequestOrder::Any`], that applies to the layers after the lowest requested one. A layer
//!   that other members are pulling starts at once, so that all nodes download the same layer while
//!   the upstream sends it.
//! - Prefetching waits until every layer being read has its first piece. It must not compete for
//!   the registry's link with data that a client is waiting for.
//! - A prefetch is cancelled when the client skips the layer, or leaves a *request slot* unused for
//!   [`times::GONE`]. A slot is unused while the client has fewer requests open than at its peak.
//!   A skip and an unused slot both show that the client already has the layer. A client with
//!   [`RequestOrder::Any`] skips nothing, and counts as having one slot.
//!
//! HEAD requests, manifests, configs and partial reads (from lazy snapshotters) do not count as
//! layer requests.

mod listed;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use darter_tracker::TaskId;

use self::listed::{ListedLayer, ListedManifest, StartedPrefetch};
use crate::times;

/// The next layer starts when fewer bytes than this remain of the layers in progress. A 1 Gb/s link
/// carries this much while a new layer ramps up to keep all links busy. With 16 nodes and 8 layers
/// at 100 Mb/s, values from 4 to 32 MiB perform the same.
pub const LOW_WATER_BYTES: u64 = 16 * 1024 * 1024;

/// No layer starts once the prefetched layers that the client has not requested total this many
/// bytes. Layers that other members are pulling may exceed it by the size of the requested layers.
pub const AHEAD_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// Limit on the prefetched layers that one client is expected to request from one manifest, and on
/// the running prefetches of all clients. With a limit of three, an image of 40 layers of 1 MiB
/// takes a quarter longer.
pub const LAYERS_MAX: usize = 10;

/// Consecutive layers that a client must request before prefetching starts. docker and containerd
/// request this many at once. A client that lacks only one or two layers wastes nothing.
pub const CONSECUTIVE_LAYERS_MIN: usize = 3;

/// Manifests tracked across all clients. At the limit, the least recently used one is evicted. A
/// manifest of a hundred layers takes about 10 KiB.
const IMAGES_MAX: usize = 256;

/// How long an unused manifest is tracked. This matches the time for which a client that was served
/// a manifest may read the blobs that it lists.
const IMAGE_IDLE: Duration = Duration::from_secs(60);

/// How long a prefetch continues after the client has requested a later layer. Concurrent requests
/// may arrive out of order, so the request for the skipped layer may still come.
const SKIP_GRACE: Duration = times::SILENCE;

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
pub struct PrefetchId(u64);

/// Identifies a client's request for a layer until [`PrefetchPlanner::record_request_end`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LayerRequest {
    /// The id of the [`ListedManifest`].
    manifest_id: u64,
    /// The layer's index in that manifest.
    layer: usize,
}

/// An action for the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PrefetchAction<T> {
    /// Start prefetching a layer. Call [`PrefetchPlanner::record_prefetch_end`] if it ends on its
    /// own, or [`PrefetchPlanner::record_prefetch_stopped`] after a `Stop`.
    Start {
        /// Identifies the prefetch.
        id: PrefetchId,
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
        id: PrefetchId,
    },
}

/// The manifests served to clients, and their prefetches. `C` identifies a client, and `T` holds
/// the parameters of its layer requests.
#[derive(Debug)]
pub struct PrefetchPlanner<C, T> {
    /// One *image* for each client and each manifest that it was served, least recently used first.
    images: VecDeque<ListedManifest<C, T>>,
    /// The prefetches of evicted images, which must still be stopped.
    orphans: Vec<PrefetchId>,
    /// Prefetched bytes that no client has read, since the caller last took the count.
    unread_bytes: u64,
    next_id: u64,
    /// When to check the remaining bytes again.
    recheck_at: Option<Instant>,
}

impl<C, T> Default for PrefetchPlanner<C, T> {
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

impl<C: PartialEq, T: Clone> PrefetchPlanner<C, T> {
    /// Records that a manifest with these layers was served to `client`.
    pub fn record_manifest(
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
            None if layers.len() <= CONSECUTIVE_LAYERS_MIN => return,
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
                    request_template: None,
                    last_used: now,
                    peak_open_requests: 0,
                    slot_free_since: None,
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

    /// Records a request for a `whole` blob or a range of it. If several of the client's manifests
    /// list the blob, the most recently used one applies. Prefetches reuse `template`, the
    /// request's parameters. Returns `None` if this does not count as a layer request.
    pub fn record_request(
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
    pub fn record_first_piece(&mut self, request: LayerRequest) {
        if let Some(layer) = self
            .image(request.manifest_id)
            .and_then(|image| image.layers.get_mut(request.layer))
        {
            layer.streaming = true;
        }
    }

    /// Records that a request has finished or its client has disconnected.
    pub fn record_request_end(&mut self, request: LayerRequest, now: Instant) {
        let Some(image) = self.image(request.manifest_id) else {
            return;
        };
        if let Some(layer) = image.layers.get_mut(request.layer) {
            layer.open_requests = layer.open_requests.saturating_sub(1);
        }
        image.last_used = now;
        if image.has_free_slot() {
            image.slot_free_since.get_or_insert(now);
        }
    }

    /// Records that a prefetch ended on its own after `bytes`. If the layer is `whole`, the caller
    /// keeps it for the client. Otherwise the prefetch counts as cancelled.
    pub fn record_prefetch_end(&mut self, id: PrefetchId, whole: bool, bytes: u64, now: Instant) {
        if let Some(layer) = self.layer(id)
            && let Some(started) = &mut layer.prefetch
        {
            started.running = false;
            started.bytes = bytes;
            // A `Stop` may have raced with the end. The caller keeps a finished layer in use until
            // it gets a `Stop`, so the `Stop` is then issued again.
            layer.is_prefetch_stopping = false;
            if !whole {
                layer.cancel_prefetch(now);
            }
        }
    }

    /// Records that a running prefetch ended after a `Stop`, with `bytes` fetched but unread.
    pub fn record_prefetch_stopped(&mut self, id: PrefetchId, bytes: u64, now: Instant) {
        match self.layer(id) {
            Some(layer) if !layer.requested => {
                if let Some(started) = &mut layer.prefetch {
                    started.bytes = bytes;
                }
                layer.cancel_prefetch(now);
            }
            Some(layer) => (layer.prefetch, layer.is_prefetch_stopping) = (None, false),
            // The layer's image has been evicted.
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
    ) -> Option<PrefetchAction<T>> {
        self.recheck_at = None;
        self.evict_idle(now);
        if let Some(id) = self.orphans.pop() {
            return Some(PrefetchAction::Stop { id });
        }
        if let Some(id) = self
            .images
            .iter_mut()
            .find_map(|image| image.next_to_stop(now))
        {
            return Some(PrefetchAction::Stop { id });
        }
        if self.running_prefetch_count() >= LAYERS_MAX {
            return None;
        }
        // The most recent client is the most likely to still be there.
        for image in self.images.iter_mut().rev() {
            let Some(template) = image.request_template.clone() else {
                continue;
            };
            let totals = image.totals(&remaining);
            // No event reports that `remaining` or `is_spreading` has changed, so they are polled
            // at intervals of `times::PULSE`.
            if image.may_start_later(totals) {
                self.recheck_at = Some(now + times::PULSE);
            }
            if let Some(at) = image.next_to_start(totals, &is_spreading) {
                let layer = &mut image.layers[at];
                self.next_id += 1;
                let id = PrefetchId(self.next_id);
                layer.has_tried_prefetch = true;
                layer.prefetch = Some(StartedPrefetch {
                    id,
                    running: true,
                    bytes: 0,
                });
                return Some(PrefetchAction::Start {
                    id,
                    task: layer.task,
                    length: layer.length,
                    template,
                });
            }
        }
        None
    }

    /// Returns the prefetched bytes that have turned out to be wasted since the last call. A
    /// cancelled layer counts only after [`times::STALE`], because its client may still request it.
    pub fn take_wasted_bytes(&mut self, now: Instant) -> u64 {
        let layers = self.images.iter_mut().flat_map(|image| &mut image.layers);
        let due = layers.filter_map(|layer| {
            layer
                .wasted_bytes_and_time
                .take_if(|(_, since)| now >= *since + times::STALE)
        });
        self.unread_bytes += due.map(|(bytes, _)| bytes).sum::<u64>();
        std::mem::take(&mut self.unread_bytes)
    }

    /// The time of the next poll if no event occurs earlier.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        let image_deadline = |image: &ListedManifest<C, T>| {
            let has_prefetched = image.layers.iter().any(ListedLayer::is_prefetched);
            let free = image
                .slot_free_since
                .filter(|_| has_prefetched)
                .map(|since| since + times::GONE);
            let skipped = image
                .layers
                .iter()
                .filter(|layer| layer.is_prefetched())
                .filter_map(|layer| layer.skipped_at);
            let waste_due = image
                .layers
                .iter()
                .filter_map(|layer| layer.wasted_bytes_and_time)
                .map(|(_, since)| since + times::STALE);
            let idle = (image.open_requests() == 0).then_some(image.last_used + IMAGE_IDLE);
            skipped
                .map(|since| since + SKIP_GRACE)
                .chain(waste_due)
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

    fn running_prefetch_count(&self) -> usize {
        let layers = self.images.iter().flat_map(|image| &image.layers);
        layers
            .filter(|layer| layer.prefetch.is_some_and(|started| started.running))
            .count()
    }

    fn image(&mut self, id: u64) -> Option<&mut ListedManifest<C, T>> {
        self.images.iter_mut().find(|image| image.id == id)
    }

    fn layer(&mut self, id: PrefetchId) -> Option<&mut ListedLayer> {
        let layers = self.images.iter_mut().flat_map(|image| &mut image.layers);
        layers
            .into_iter()
            .find(|layer| layer.prefetch.is_some_and(|started| started.id == id))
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
            self.unread_bytes += layer.wasted_bytes_and_time.map_or(0, |(bytes, _)| bytes);
            // The bytes of a running prefetch are counted later, in `record_prefetch_stopped`.
            if let Some(started) = layer.prefetch {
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

#[cfg(test)]
mod tests;
