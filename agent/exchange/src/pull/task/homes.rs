//! Chooses a pull's homes, and checks that members with outstanding responses are alive.

use std::time::{Duration, Instant};

use darter_common::metrics::FallbackReason;

use darter_tracker::{Added, ErrorKind, PullPieceResponse, RegistryTag};

use super::{PullEvent, PullLoop};
use crate::pull::account::RegistryReason;

impl PullLoop {
    /// Reports to the core which members with outstanding responses are alive. Any packet counts,
    /// even an acknowledgement.
    pub(super) fn check_liveness(&mut self) {
        let Some(transport) = self.context().transport.clone() else {
            return;
        };
        let packets = &mut self.packets;
        self.pull.handle_pulse(
            |members| packets.since(members, |peer| transport.received(peer)),
            Instant::now(),
        );
    }

    /// Switches the pull to the registry alone while this node is isolated.
    pub(super) fn update_isolation(&mut self) {
        let isolated = self.context().tracker.is_isolated();
        if isolated != self.status.isolated && !self.pull.is_alone() {
            self.status.isolated = isolated;
            if isolated {
                self.context().metrics.fallback(FallbackReason::Isolated);
                self.status.record_reason(RegistryReason::Isolated);
            }
            self.update_homes();
        }
    }

    /// Records whether a member responded, for isolation detection.
    pub(super) fn record_reachability(&self, event: &PullEvent) {
        let tracker = &self.context().tracker;
        match event {
            PullEvent::Unreachable(peer)
            | PullEvent::NoTurn(peer, Some(ErrorKind::Unreachable))
            | PullEvent::PieceFailed(peer, _, Some(ErrorKind::Unreachable)) => {
                tracker.member_failed(*peer)
            }
            PullEvent::Session(_)
            | PullEvent::Connected(_)
            | PullEvent::Turn(..)
            | PullEvent::Piece(..) => tracker.member_answered(),
            _ => {}
        }
    }

    /// Returns the registry that this pull would use now.
    pub(super) fn registry(&self) -> Option<RegistryTag> {
        let origin = self.origins.best()?;
        self.context()
            .upstream
            .origin_of(&origin.url)
            .ok()
            .map(|origin| RegistryTag::of(&origin))
    }

    /// Ignores a pause that applies to a different registry than this pull's.
    pub(super) fn drop_foreign_pause(&mut self, response: &mut PullPieceResponse) {
        if let PullPieceResponse::Wait {
            retry_after,
            paused,
            ..
        } = response
            && let (Some(pause), Some(registry)) = (paused.0, self.registry())
            && pause.registry != registry
        {
            self.origins.has_foreign_pause = true;
            // Retry as soon as possible. The next call names the registry.
            (*paused, *retry_after) = (Added::default(), Duration::ZERO);
        }
    }

    /// Updates the homes after a membership change.
    pub(super) fn update_homes(&mut self) {
        let now = Instant::now();
        if self.status.isolated {
            return self.pull.handle_members(Vec::new(), |_| false, now);
        }
        let tracker = self.context().tracker.clone();
        let homes = tracker.homes(self.handle.blob.task());
        let known = homes.clone();
        self.pull.handle_members(
            homes,
            |home| known.contains(&home) || tracker.peer(home).is_some(),
            now,
        );
    }
}
