//! Fault injection: nodes die, freeze, restart or are cut off, and gossip reports the changes.

use std::ops::Range;

use rand::RngExt as _;

use super::agenda::{MILLISECOND, Nanos, SECOND};
use super::event::{NodeNumber, SimEvent};
use super::packets::IDLE;
use super::world::SimWorld;

/// The time for gossip to reach all members.
pub(crate) const GOSSIP: Nanos = 500 * MILLISECOND;

/// The same for a member that announces that it joins or leaves.
const ANNOUNCED: Range<Nanos> = 50 * MILLISECOND..GOSSIP;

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

    pub(crate) fn kill(&mut self, node: NodeNumber, known_after: Range<Nanos>) {
        let this = &mut self.nodes[node as usize];
        (this.alive, this.still_since) = (false, Some(self.now));
        if this.has_client && this.done.is_none() && node >= self.scenario.holders {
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
                let noticed = self.rng.random_range(known_after.clone());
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

    pub(crate) fn split(&mut self, first: Option<NodeNumber>) {
        self.split = first.map(|first| (first, self.now));
        let count = self.nodes.len() as NodeNumber;
        for node in 0..count {
            for other in 0..count {
                if self.is_apart(node, other) {
                    self.after(IDLE, SimEvent::Parted(node, other));
                }
            }
        }
    }

    pub(crate) fn is_apart(&self, node: NodeNumber, other: NodeNumber) -> bool {
        self.split
            .is_some_and(|(first, _)| (node < first) != (other < first))
    }

    /// Returns whether `node` gets responses from `other`.
    pub(crate) fn hears(&self, node: NodeNumber, other: NodeNumber) -> bool {
        self.nodes[other as usize].shows_life() && !self.is_apart(node, other)
    }

    /// Takes away a node's client. Call this before the first event.
    pub fn keep_idle(&mut self, node: NodeNumber) {
        self.nodes[node as usize].has_client = false;
        self.left -= 1;
    }

    /// Makes a node a spare, which is no member until [`Self::admit`]. Call this before the first
    /// event.
    pub fn keep_spare(&mut self, spare: NodeNumber) {
        self.keep_idle(spare);
        for node in (0..self.scenario.nodes).filter(|node| *node != spare) {
            self.gone(node, spare);
        }
    }

    /// Lets a spare join. Its client starts once all members know it.
    pub fn admit(&mut self, spare: NodeNumber) {
        for other in (0..self.scenario.nodes).filter(|other| *other != spare) {
            if self.nodes[other as usize].alive {
                let told = self.rng.random_range(ANNOUNCED);
                self.after(told, SimEvent::Come(other, spare));
            } else {
                self.gone(spare, other);
            }
        }
        self.nodes[spare as usize].has_client = true;
        self.left += 1;
        self.after(SECOND, SimEvent::Join(spare));
    }

    pub(crate) fn restart(&mut self, node: NodeNumber, spare: NodeNumber) {
        self.kill(node, ANNOUNCED);
        let layers = 0..self.scenario.layers;
        let held = layers.filter_map(|layer| Some((layer, self.held(node, layer)?.clone())));
        self.nodes[spare as usize].stored = held.collect();
        self.admit(spare);
    }

    /// Handles gossip that another node is up.
    pub(crate) fn come(&mut self, node: NodeNumber, other: NodeNumber) {
        let now = self.instant();
        self.nodes[node as usize].gone.remove(&other);
        self.with(node, |core, view| core.handle_membership_change(view, now));
    }

    /// Handles gossip that another node is down.
    pub(crate) fn gone(&mut self, node: NodeNumber, other: NodeNumber) {
        let name = self.nodes[other as usize].id;
        let now = self.instant();
        self.nodes[node as usize].gone.insert(other);
        self.with(node, |core, view| {
            core.handle_member_down(name, view, now);
            core.handle_membership_change(view, now);
        });
    }
}
