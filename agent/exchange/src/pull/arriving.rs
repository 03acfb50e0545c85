//! Streams incomplete pieces from the registry to waiting clients. A client receives the bytes as
//! they arrive, however large the piece or slow the link.
//!
//! These bytes cannot be verified until the whole blob is present, even if their piece is complete.
//! They are therefore forwarded as received. [`darter_store::BlobReader`] later compares them with the
//! stored piece, which may have come from another source. Pieces from peers are never forwarded
//! before they match their digest.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use darter_common::lock::lock;
use darter_tracker::PieceIndex;
use tokio::sync::watch;
use tokio::time::Instant;

/// Readers are woken after this many new bytes, or for fewer bytes after `TOLD_AGAIN`.
const TOLD_BYTES: usize = 256 * 1024;
const TOLD_AGAIN: Duration = Duration::from_millis(2);

/// The bytes received so far for the incomplete pieces of one pull.
#[derive(Debug, Default)]
pub(super) struct ArrivingPieces {
    /// At most one piece per open run.
    pieces: Mutex<BTreeMap<PieceIndex, PartialPiece>>,
    /// Counts chunks and arrivals, to wake waiting readers.
    come: watch::Sender<u64>,
}

#[derive(Debug)]
struct PartialPiece {
    /// Two runs may fetch the same piece because a home can be late. Readers follow the arrival
    /// that started last.
    arrival: u64,
    parts: Vec<Bytes>,
    /// Bytes received since readers were last woken, and the time of that wake-up.
    untold: usize,
    told: Option<Instant>,
}

/// One piece of one run, until it is stored or its response breaks off.
pub(super) struct PieceArrival<'a> {
    all: &'a ArrivingPieces,
    piece: PieceIndex,
    /// Distinguishes this arrival from all others.
    number: u64,
}

impl ArrivingPieces {
    /// Registers a piece that starts to arrive.
    pub(super) fn begin(&self, piece: PieceIndex) -> PieceArrival<'_> {
        let mut number = 0;
        self.come.send_modify(|count| {
            *count += 1;
            number = *count;
        });
        lock(&self.pieces).insert(
            piece,
            PartialPiece {
                arrival: number,
                parts: Vec::new(),
                untold: 0,
                told: None,
            },
        );
        PieceArrival {
            all: self,
            piece,
            number,
        }
    }

    /// Waits, without a timeout, for bytes of `piece` from offset `at`.
    pub(super) async fn after(&self, piece: PieceIndex, at: u64) -> Bytes {
        let mut come = self.come.subscribe();
        loop {
            if let Some(bytes) = lock(&self.pieces)
                .get(&piece)
                .and_then(|it| following(&it.parts, at))
            {
                return bytes;
            }
            if come.changed().await.is_err() {
                // Unreachable, because `self` owns the sender.
                std::future::pending::<()>().await;
            }
        }
    }
}

impl PieceArrival<'_> {
    /// Adds a chunk to the piece. Wake-ups of readers are batched when chunks arrive quickly.
    pub(super) fn part(&self, bytes: &Bytes) {
        let mut pieces = lock(&self.all.pieces);
        let Some(coming) = pieces
            .get_mut(&self.piece)
            .filter(|it| it.arrival == self.number)
        else {
            return;
        };
        coming.parts.push(bytes.clone());
        coming.untold += bytes.len();
        let now = Instant::now();
        if coming.untold >= TOLD_BYTES
            || coming
                .told
                .is_none_or(|told| now.saturating_duration_since(told) >= TOLD_AGAIN)
        {
            (coming.untold, coming.told) = (0, Some(now));
            drop(pieces);
            self.all.come.send_modify(|count| *count += 1);
        }
    }
}

impl Drop for PieceArrival<'_> {
    fn drop(&mut self) {
        let mut pieces = lock(&self.all.pieces);
        if pieces
            .get(&self.piece)
            .is_some_and(|it| it.arrival == self.number)
        {
            pieces.remove(&self.piece);
        }
    }
}

/// Returns the rest of the chunk that contains offset `at`.
fn following(parts: &[Bytes], at: u64) -> Option<Bytes> {
    let mut at = at as usize;
    for part in parts {
        if at < part.len() {
            return Some(part.slice(at..));
        }
        at -= part.len();
    }
    None
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn what_comes_is_seen_until_the_piece_is_over() {
        let arriving = ArrivingPieces::default();
        let piece = PieceIndex(3);
        let arrival = arriving.begin(piece);
        assert_eq!(arriving.after(piece, 0).now_or_never(), None);
        let waits = arriving.after(piece, 2);
        let comes = async {
            tokio::task::yield_now().await;
            arrival.part(&Bytes::from("ab"));
            arrival.part(&Bytes::from("cde"));
        };
        assert_eq!(tokio::join!(waits, comes).0, Bytes::from("cde"));
        assert_eq!(
            arriving.after(piece, 1).now_or_never(),
            Some(Bytes::from("b"))
        );
        assert_eq!(
            arriving.after(piece, 4).now_or_never(),
            Some(Bytes::from("e"))
        );
        assert_eq!(arriving.after(piece, 5).now_or_never(), None);
        assert_eq!(arriving.after(PieceIndex(4), 0).now_or_never(), None);
        drop(arrival);
        assert_eq!(arriving.after(piece, 0).now_or_never(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn who_waits_is_not_told_of_each_few_bytes() {
        let (arriving, part) = (
            ArrivingPieces::default(),
            Bytes::from(vec![7; TOLD_BYTES / 4]),
        );
        let arrival = arriving.begin(PieceIndex(0));
        let mut come = arriving.come.subscribe();
        let mut told = |times| {
            (0..times).for_each(|_| arrival.part(&part));
            let told = come.has_changed().unwrap();
            come.mark_unchanged();
            told
        };
        assert!(told(1), "of the first at once");
        assert!(!told(3));
        assert!(told(1));
        assert!(!told(1));
        tokio::time::advance(TOLD_AGAIN).await;
        assert!(told(1), "of fewer after a while");
    }

    /// The runs may interleave and end in any order. Readers always see the bytes of one response.
    #[test]
    fn two_runs_that_bring_the_same_piece_are_not_mixed() {
        let (arriving, piece) = (ArrivingPieces::default(), PieceIndex(3));
        let first = arriving.begin(piece);
        first.part(&Bytes::from("ab"));
        let second = arriving.begin(piece);
        first.part(&Bytes::from("cd"));
        second.part(&Bytes::from("abc"));
        first.part(&Bytes::from("ef"));
        drop(first);
        assert_eq!(
            arriving.after(piece, 2).now_or_never(),
            Some(Bytes::from("c"))
        );
        assert_eq!(arriving.after(piece, 3).now_or_never(), None);
        second.part(&Bytes::from("d"));
        assert_eq!(
            arriving.after(piece, 3).now_or_never(),
            Some(Bytes::from("d"))
        );
        drop(second);
        assert_eq!(arriving.after(piece, 0).now_or_never(), None);
    }
}
