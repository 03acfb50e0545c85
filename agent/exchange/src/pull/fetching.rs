//! Counts the open registry runs across all pulls of this node.

use tokio::sync::watch;

/// The total number of open runs.
#[derive(Clone, Debug, Default)]
pub(super) struct RunCounter(watch::Sender<usize>);

/// One pull's share of the total. Dropping it removes the share.
#[derive(Debug)]
pub(super) struct RunShare {
    all: RunCounter,
    own: usize,
    changes: watch::Receiver<usize>,
}

impl RunCounter {
    /// Returns a share with no runs.
    pub(super) fn share(&self) -> RunShare {
        RunShare {
            all: self.clone(),
            own: 0,
            changes: self.0.subscribe(),
        }
    }
}

impl RunShare {
    /// Returns the number of runs of the other pulls.
    pub(super) fn elsewhere(&self) -> usize {
        self.all.0.borrow().saturating_sub(self.own)
    }

    /// Sets the number of runs of this pull.
    pub(super) fn set(&mut self, own: usize) {
        let before = std::mem::replace(&mut self.own, own);
        if before != own {
            self.all
                .0
                .send_modify(|all| *all = (*all + own).saturating_sub(before));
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
    async fn pulls_know_what_the_others_fetch_until_those_end() {
        let all = RunCounter::default();
        let (mut one, mut other) = (all.share(), all.share());
        one.set(2);
        other.changed().await;
        assert_eq!((one.elsewhere(), other.elsewhere()), (0, 2));
        other.set(1);
        assert_eq!(one.elsewhere(), 1);
        drop(one);
        assert_eq!((other.elsewhere(), all.share().elsewhere()), (0, 1));
    }
}
