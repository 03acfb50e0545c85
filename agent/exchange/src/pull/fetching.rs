//! Counts the open registry runs across all pulls of this node.

use tokio::sync::watch;

/// The total number of open runs.
#[derive(Clone, Debug, Default)]
pub(super) struct RunCounter(watch::Sender<usize>);

/// One pull's share of the total. Dropping it removes the share.
#[derive(Debug)]
pub(super) struct RunShare {
    total: RunCounter,
    own: usize,
    changes: watch::Receiver<usize>,
}

impl RunCounter {
    /// Returns a share with no runs.
    pub(super) fn share(&self) -> RunShare {
        RunShare {
            total: self.clone(),
            own: 0,
            changes: self.0.subscribe(),
        }
    }
}

impl RunShare {
    /// Returns the number of runs of the other pulls.
    pub(super) fn other_runs(&self) -> usize {
        self.total.0.borrow().saturating_sub(self.own)
    }

    /// Sets the number of runs of this pull.
    pub(super) fn set(&mut self, own: usize) {
        let before = std::mem::replace(&mut self.own, own);
        if before != own {
            self.total
                .0
                .send_modify(|total| *total = (*total + own).saturating_sub(before));
        }
    }

    /// Waits until the total changes.
    pub(super) async fn changed(&mut self) {
        // This share owns a sender, so the channel stays open.
        let _ = self.changes.changed().await;
    }
}

impl Drop for RunShare {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn shares_count_the_runs_of_other_pulls() {
        let total = RunCounter::default();
        let (mut one, mut other) = (total.share(), total.share());
        one.set(2);
        other.changed().await;
        assert_eq!((one.other_runs(), other.other_runs()), (0, 2));
        other.set(1);
        assert_eq!(one.other_runs(), 1);
        drop(one);
        assert_eq!((other.other_runs(), total.share().other_runs()), (0, 1));
    }
}
