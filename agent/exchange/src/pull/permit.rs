//! Download permits for pieces in transit from peers, shared by all pulls. This is [`Intake`]
//! behind a lock, with a notifier for each waiting pull.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use darter_common::lock::lock;
use darter_swarm::intake::Intake;
use tokio::sync::Notify;

/// All download permits of this node.
#[derive(Debug, Default)]
pub(crate) struct DownloadQueue {
    intake: Mutex<Intake<PermitSignal>>,
}

/// Notifies a pull that it may request a piece.
#[derive(Clone, Debug, Default)]
struct PermitSignal(Arc<Notify>);

impl PartialEq for PermitSignal {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

/// One pull's entry in the queue for permits.
#[derive(Debug)]
pub(crate) struct PermitWaiter {
    download_queue: Arc<DownloadQueue>,
    /// The size of the largest piece that the pull may request.
    bytes: u32,
    queued: bool,
    signal: PermitSignal,
}

/// One download permit, released on drop.
#[derive(Debug)]
pub(crate) struct DownloadPermit {
    download_queue: Arc<DownloadQueue>,
    bytes: u32,
}

impl DownloadQueue {
    /// Takes a permit for a piece of at most `bytes`, if one is free.
    pub(crate) fn take(self: &Arc<Self>, bytes: u32) -> Option<DownloadPermit> {
        let taken = self.update(|intake| intake.take(bytes));
        taken.then(|| DownloadPermit {
            download_queue: self.clone(),
            bytes,
        })
    }

    /// Creates a queue entry for a pull whose pieces have at most `bytes`.
    pub(crate) fn waiter(self: &Arc<Self>, bytes: u32) -> PermitWaiter {
        PermitWaiter {
            download_queue: self.clone(),
            bytes,
            queued: false,
            signal: PermitSignal::default(),
        }
    }

    /// Adjusts the number of permits to the response time of peers.
    pub(crate) fn set_response_time(&self, response_time: Duration) {
        self.update(|intake| intake.widen(response_time, Instant::now()));
    }

    /// Returns the download rate from peers in bytes per second, if known.
    pub(crate) fn rate(&self) -> Option<u64> {
        self.update(|intake| intake.rate(Instant::now()))
    }

    /// Runs `f` under the lock, then notifies the pulls for which a permit is free.
    fn update<T>(&self, f: impl FnOnce(&mut Intake<PermitSignal>) -> T) -> T {
        let mut intake = lock(&self.intake);
        let outcome = f(&mut intake);
        while let Some(PermitSignal(signal)) = intake.poll_capacity() {
            signal.notify_one();
        }
        outcome
    }
}

impl PermitWaiter {
    /// Waits until this pull may request a piece. The pull keeps its position if the future is
    /// cancelled.
    pub(crate) async fn ready(&mut self) {
        if !std::mem::replace(&mut self.queued, true) {
            self.download_queue
                .update(|intake| intake.wait(self.signal.clone(), self.bytes));
        }
        self.signal.0.notified().await;
        self.queued = false;
    }

    /// Leaves the queue.
    pub(crate) fn leave(&mut self) {
        if std::mem::take(&mut self.queued)
            && !self
                .download_queue
                .update(|intake| intake.leave(&self.signal))
        {
            // The pull was notified in the meantime.
            self.pass_on();
            self.signal = PermitSignal::default();
        }
    }

    /// Passes an unused notification on to the next pull.
    pub(crate) fn pass_on(&self) {
        self.download_queue.update(Intake::pass_on);
    }
}

impl Drop for PermitWaiter {
    fn drop(&mut self) {
        self.leave();
    }
}

impl DownloadPermit {
    /// Records the arrival of the piece, whose length is `bytes`.
    pub(crate) fn record_arrival(&self, bytes: u32) {
        self.download_queue
            .update(|intake| intake.came(bytes, Instant::now()));
    }
}

impl Drop for DownloadPermit {
    fn drop(&mut self) {
        self.download_queue
            .update(|intake| intake.release(self.bytes));
    }
}

#[cfg(test)]
mod tests {
    use darter_swarm::tuning::Tuning;
    use futures_util::FutureExt as _;

    use super::*;

    /// Polls once for a free permit, like a loop that also has other work.
    fn is_notified(waiter: &mut PermitWaiter) -> bool {
        std::pin::pin!(waiter.ready()).now_or_never().is_some()
    }

    #[test]
    fn waiter_keeps_its_position_and_passes_on_unused_permits() {
        let download_queue = Arc::new(DownloadQueue::default());
        let mut taken: Vec<DownloadPermit> = (0..).map_while(|_| download_queue.take(1)).collect();
        assert_eq!(taken.len(), Tuning::DEFAULT.downloads);
        let [mut first, mut second, mut third] = [0; 3].map(|_| download_queue.waiter(1));
        assert!(
            !is_notified(&mut first)
                && !is_notified(&mut second)
                && !is_notified(&mut first)
                && !is_notified(&mut third)
        );
        taken.pop();
        assert!(!is_notified(&mut second) && is_notified(&mut first));
        first.pass_on();
        // The second pull is notified, but is dropped before it polls.
        drop(second);
        assert!(is_notified(&mut third));
        taken.extend(download_queue.take(1));
        assert!(taken.len() == Tuning::DEFAULT.downloads && !is_notified(&mut first));
        drop(taken);
        assert!(is_notified(&mut first));
    }
}
