//! Which homes a pull asks, and whether those who owe it an answer are alive.

use std::time::{Duration, Instant};

use darter_common::metrics::FallbackReason;

use darter_tracker::{Added, ErrorKind, PullPieceResponse, RegistryTag};

use super::{Driver, Event};
use crate::pull::account::Reason;

impl Driver {
    /// Lets the core know who of those who owe an answer is alive: packets come from them, if only acknowledgements.
    pub(super) fn feel_pulse(&mut self) {
        let Some(transport) = self.context().transport.clone() else {
            return;
        };
        let packets = &mut self.packets;
        self.pull.handle_pulse(
            |debtors| packets.since(debtors, |peer| transport.received(peer)),
            Instant::now(),
        );
    }

    /// Goes on with the registry alone while this node isolates itself.
    pub(super) fn reconsider_isolation(&mut self) {
        let isolated = self.context().tracker.is_isolated();
        if isolated != self.standing.isolated && !self.pull.is_alone() {
            self.standing.isolated = isolated;
            if isolated {
                self.context().metrics.fallback(FallbackReason::Isolated);
                self.standing.because(Reason::Isolated);
            }
            self.reconsider_homes();
        }
    }

    /// Lets the node know whether others answer it.
    pub(super) fn judge(&self, event: &Event) {
        let tracker = &self.context().tracker;
        match event {
            Event::Unreachable(peer)
            | Event::NoTurn(peer, Some(ErrorKind::Unreachable))
            | Event::PieceFailed(peer, _, Some(ErrorKind::Unreachable)) => {
                tracker.member_failed(*peer)
            }
            Event::Session(_) | Event::Connected(_) | Event::Turn(..) | Event::Piece(..) => {
                tracker.member_answered()
            }
            _ => {}
        }
    }

    /// The registry that this pull would ask now.
    pub(super) fn registry(&self) -> Option<RegistryTag> {
        let origin = self.origins.best()?;
        self.context()
            .upstream
            .origin_of(&origin.url)
            .ok()
            .map(|origin| RegistryTag::of(&origin))
    }

    /// Drops a pause that is about another registry than the one this pull uses.
    pub(super) fn drop_foreign_pause(&mut self, response: &mut PullPieceResponse) {
        if let PullPieceResponse::Wait {
            retry_after,
            paused,
            ..
        } = response
            && let (Some(pause), Some(registry)) = (paused.0, self.registry())
            && pause.registry != registry
        {
            self.origins.is_other = true;
            // Asked again as soon as may be, now that the home is told which one is meant.
            (*paused, *retry_after) = (Added::default(), Duration::ZERO);
        }
    }

    /// Members have come or gone.
    pub(super) fn reconsider_homes(&mut self) {
        let now = Instant::now();
        if self.standing.isolated {
            return self.pull.handle_members(Vec::new(), |_| false, now);
        }
        let tracker = self.context().tracker.clone();
        let homes = tracker.homes(self.flight.blob.task());
        let known = homes.clone();
        self.pull.handle_members(
            homes,
            |home| known.contains(&home) || tracker.peer(home).is_some(),
            now,
        );
    }
}
