//! Tracks the piece that each client waits for, and how much of the blob it wants.
//!
//! A runtime that unpacks a layer wants all of it. Lazy snapshotters (stargz, SOCI, nydus) mount a
//! layer before it is downloaded and read a few bytes at a time. They do not want to wait for the
//! whole layer, so only the pieces that they read are fetched.

use std::time::Instant;

use darter_common::clock;
use darter_common::lock::lock;
use darter_swarm::node::Node;
use darter_swarm::task::Downloader;
use darter_swarm::times;

use super::PullIo;
use crate::pull::piece_ranges::wanted_by_any_reader;

impl PullIo {
    /// Tells the readers which of their pieces neither the upstream nor a peer is likely to
    /// deliver, and whether they only wait for the upstream's rate limit to end.
    pub(super) fn publish_unavailable_pieces(&self, node: &Node) {
        if let Some(pull) = node.pull_of(&self.id().task) {
            let awaited = Vec::from_iter(self.readers.positions.values().copied());
            *lock(&self.pull_handle().unavailable_pieces) = awaited
                .iter()
                .copied()
                .filter(|piece| pull.downloader.is_unobtainable(*piece))
                .collect();
            // *Alone* means that no peer is likely to deliver, and that this node has no other
            // request at the upstream. The client would then meet the limit without the agent too.
            if pull
                .downloader
                .is_rate_limited_without_agent_too(&awaited, clock::now())
            {
                self.pull_handle().rate_limited.notify_waiters();
            }
        }
    }

    /// Passes the current readers and their positions to the downloader.
    pub(super) fn sync_readers(&mut self, downloader: &mut Downloader, now: Instant) {
        let current = self.pull_handle().read_positions();
        for id in self.readers.positions.keys() {
            if !current.contains_key(id) {
                downloader.handle_reader_gone(*id, now);
            }
        }
        let prefetching = self.pull_handle().has_background_fetch();
        let piece_count = downloader.geometry().pieces();
        let wanted =
            wanted_by_any_reader(piece_count, current.values().map(|reader| &reader.wanted));
        // Here and below, `None` stands for the whole blob.
        if wanted.is_none() {
            // The blob stays wanted for a while after its reader has left, because the client may
            // return for the rest, perhaps in several ranges.
            self.readers.whole_blob_wanted_until = Some(now + times::TIMEOUT);
        }
        let had_readers = !self.readers.positions.is_empty();
        if prefetching
            || self
                .readers
                .whole_blob_wanted_until
                .is_some_and(|until| now < until)
        {
            // `mark_wanted` tells the store which pieces will need space.
            self.pull_handle().blob.mark_wanted(None);
            downloader.set_wanted_pieces(None, now);
        } else if !current.is_empty() || (had_readers && downloader.is_partial_read()) {
            // When the last reader of a range leaves, `wanted` is empty, so the pull fetches
            // nothing more. That reader's client will request a different range next.
            self.pull_handle().blob.mark_wanted(wanted.as_ref());
            downloader.set_wanted_pieces(wanted, now);
        }
        let positions = current
            .into_iter()
            .map(|(id, reader)| (id, reader.piece))
            .collect();
        let before = self.readers.replace_all(positions, prefetching, now);
        for (id, piece) in &self.readers.positions {
            if before.get(id) != Some(piece) {
                downloader.handle_reader_waiting(*id, *piece, now);
            }
        }
        // A pull in the *background* requests little from peers, which leaves the links to the
        // blobs that clients are reading.
        downloader.set_is_prefetch(prefetching && self.readers.positions.is_empty(), now);
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_tracker::PieceSize;

    use super::*;
    use crate::pull::piece_ranges::pieces_of;
    use darter_tracker::Geometry;
    use darter_tracker::PieceIndex;
    use darter_tracker::PieceRange;
    use std::sync::Arc;

    const MIB: u64 = 1 << 20;

    #[test]
    fn ranges_want_only_their_pieces() {
        let geometry = Geometry::new(100 * MIB + 5, PieceSize::new(1 << 20).unwrap()).unwrap();
        let run = |first, count| PieceRange {
            first: PieceIndex(first),
            count,
        };
        for (bytes, wanted) in [
            (0..2, run(0, 1)),
            (3 * MIB..4 * MIB, run(3, 1)),
            (3 * MIB..4 * MIB + 1, run(3, 2)),
            (100 * MIB - 46..100 * MIB + 5, run(99, 2)),
            (50 * MIB..100 * MIB + 5, run(50, 51)),
        ] {
            assert_eq!(pieces_of(&geometry, &bytes), wanted, "{bytes:?}");
        }
        let [one, other] = [run(1, 2), run(2, 2)].map(|it| Some(Arc::from([it])));
        let wanted = wanted_by_any_reader(8, [&one, &other]).unwrap();
        assert_eq!(
            wanted.iter().map(|piece| piece.0).collect::<Vec<_>>(),
            [1, 2, 3]
        );
        assert_eq!(wanted_by_any_reader(8, [&one, &None]), None);
    }
}
