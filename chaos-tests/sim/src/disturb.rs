//! Fault injection: nodes die or freeze, and gossip reports the deaths.

use rand::RngExt as _;

use super::agenda::{MILLISECOND, Nanos, SECOND};
use super::event::{NodeNumber, SimEvent};
use super::packets::IDLE;
use super::world::SimWorld;

/// The time for gossip to reach all members.
pub(crate) const GOSSIP: Nanos = 500 * MILLISECOND;

/// The range of times that gossip takes to detect a death.
const DETECTED: std::ops::Range<Nanos> = 6 * SECOND..8 * SECOND;

/// The duration of a freeze.
const FROZEN_FOR: Nanos = 20 * SECOND;

impl SimWorld {
    /// Injects the planned faults once the first node has half of the image.
    pub(crate) fn middle(&mut self, node: NodeNumber) {
        if self.disturbed || self.plan.killed.is_empty() && self.plan.frozen.is_empty() {
            return;
        }
        let held: u64 = (0..self.scenario.layers)
            .filter_map(|layer| self.held(node, layer))
            .map(|have| u64::from(have.count()))
            .sum();
        let all: u64 = self
            .layers
            .iter()
            .map(|layer| u64::from(layer.geometry.pieces()))
            .sum();
        if held * 2 < all {
            return;
        }
        self.disturbed = true;
        for node in self.plan.killed.clone() {
            self.after(0, SimEvent::Kill(node));
        }
        for node in self.plan.frozen.clone() {
            self.after(0, SimEvent::Freeze(node, true));
            self.after(FROZEN_FOR, SimEvent::Freeze(node, false));
        }
    }

    pub(crate) fn kill(&mut self, node: NodeNumber) {
        let this = &mut self.nodes[node as usize];
        (this.alive, this.still_since) = (false, Some(self.now));
        if this.done.is_none() && node >= self.scenario.holders {
            self.left -= 1;
        }
        for run in self.links.of(node) {
            let Some(flow) = self.links.close(run) else {
                continue;
            };
            if flow.from == self.registry {
                self.registry_open -= 1;
            }
        }
        for other in 0..self.nodes.len() as NodeNumber {
            if self.nodes[other as usize].alive {
                let noticed = self.rng.random_range(DETECTED);
                self.after(noticed, SimEvent::Gone(other, node));
                self.after(IDLE, SimEvent::Parted(other, node));
            }
        }
    }

    pub(crate) fn freeze(&mut self, node: NodeNumber, frozen: bool) {
        self.links.stop(node, frozen);
        let this = &mut self.nodes[node as usize];
        this.still_since = frozen.then_some(self.now);
        if frozen {
            this.frozen = Some(Vec::new());
            for other in 0..self.nodes.len() as NodeNumber {
                self.after(IDLE, SimEvent::Parted(other, node));
            }
        } else {
            for event in this.frozen.take().into_iter().flatten() {
                self.after(0, event);
            }
            self.begin(node);
        }
    }

    /// Handles gossip that another node is down.
    pub(crate) fn gone(&mut self, node: NodeNumber, other: NodeNumber) {
        let name = self.nodes[other as usize].id;
        let now = self.instant();
        self.nodes[node as usize].gone.insert(other);
        self.with(node, |core, view| {
            core.handle_member_down(name);
            core.handle_membership_change(view, now);
        });
    }
}
