//! The places that pieces from peers need while they are in flight, shared by all pulls: [`Intake`] behind a lock, and a bell for each
//! pull that waits.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use darter_common::lock::lock;
use darter_swarm::intake::Intake;
use tokio::sync::Notify;

/// All places of this node.
#[derive(Debug, Default)]
pub(crate) struct Places {
    intake: Mutex<Intake<Bell>>,
}

/// Rings when its pull may ask for a piece.
#[derive(Clone, Debug, Default)]
struct Bell(Arc<Notify>);

impl PartialEq for Bell {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// Where one pull waits for room.
#[derive(Debug)]
pub(crate) struct Seat {
    places: Arc<Places>,
    /// The largest piece that it may ask for.
    bytes: u32,
    waits: bool,
    bell: Bell,
}

/// One place, given back when dropped.
#[derive(Debug)]
pub(crate) struct Place {
    places: Arc<Places>,
    bytes: u32,
}

impl Places {
    /// A place for a piece of at most so many bytes, if there is one now.
    pub(crate) fn take(self: &Arc<Self>, bytes: u32) -> Option<Place> {
        let taken = self.change(|intake| intake.take(bytes));
        taken.then(|| Place {
            places: self.clone(),
            bytes,
        })
    }

    /// Where a pull may wait whose pieces have at most so many bytes.
    pub(crate) fn seat(self: &Arc<Self>, bytes: u32) -> Seat {
        Seat {
            places: self.clone(),
            bytes,
            waits: false,
            bell: Bell::default(),
        }
    }

    /// Gives room for more pieces than usual, or takes it away, as peers take so long to answer.
    pub(crate) fn widen(&self, answer: Duration) {
        self.change(|intake| intake.widen(answer, Instant::now()));
    }

    /// What comes from peers, in bytes per second, as far as that is known.
    pub(crate) fn rate(&self) -> Option<u64> {
        self.change(|intake| intake.rate(Instant::now()))
    }

    /// Looks at the places or changes them, and tells the pulls for which there is room then.
    fn change<T>(&self, act: impl FnOnce(&mut Intake<Bell>) -> T) -> T {
        let mut intake = lock(&self.intake);
        let outcome = act(&mut intake);
        while let Some(Bell(bell)) = intake.poll_room() {
            bell.notify_one();
        }
        outcome
    }
}

impl Seat {
    /// Waits until this pull may ask for a piece. Cancelled, it keeps its position.
    pub(crate) async fn room(&mut self) {
        if !std::mem::replace(&mut self.waits, true) {
            self.places
                .change(|intake| intake.wait(self.bell.clone(), self.bytes));
        }
        self.bell.0.notified().await;
        self.waits = false;
    }

    /// Does not wait any more.
    pub(crate) fn leave(&mut self) {
        if std::mem::take(&mut self.waits) && !self.places.change(|intake| intake.leave(&self.bell))
        {
            // Its bell has rung meanwhile.
            self.pass_on();
            self.bell = Bell::default();
        }
    }

    /// Leaves the room of which it was told to the next pull.
    pub(crate) fn pass_on(&self) {
        self.places.change(Intake::pass_on);
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.leave();
    }
}

impl Place {
    /// The piece has come; `bytes` is its length.
    pub(crate) fn came(&self, bytes: u32) {
        self.places
            .change(|intake| intake.came(bytes, Instant::now()));
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.places.change(|intake| intake.release(self.bytes));
    }
}

#[cfg(test)]
mod tests {
    use darter_swarm::tuning::Tuning;
    use futures_util::FutureExt as _;

    use super::*;

    /// Whether it is told of a place, looked at as a loop does that has other things to do as well.
    fn told(seat: &mut Seat) -> bool {
        std::pin::pin!(seat.room()).now_or_never().is_some()
    }

    #[test]
    fn a_pull_keeps_its_position_however_often_it_looks_and_leaves_what_it_does_not_use() {
        let places = Arc::new(Places::default());
        let mut taken: Vec<Place> = (0..).map_while(|_| places.take(1)).collect();
        assert_eq!(taken.len(), Tuning::DEFAULT.downloads);
        let [mut first, mut second, mut third] = [0; 3].map(|_| places.seat(1));
        assert!(!told(&mut first) && !told(&mut second) && !told(&mut first) && !told(&mut third));
        taken.pop();
        assert!(!told(&mut second) && told(&mut first));
        first.pass_on();
        // Told, it goes away before it looks.
        drop(second);
        assert!(told(&mut third));
        taken.extend(places.take(1));
        assert!(taken.len() == Tuning::DEFAULT.downloads && !told(&mut first));
        drop(taken);
        assert!(told(&mut first));
    }
}
