//! The simulator: thousands of nodes on one thread, in virtual time.
//!
//! The unmodified `swarm` crate makes all decisions. Nodes are [`darter_swarm::node::Node`], with
//! no simulation switch and no separate piece picker. This module models their environment: links,
//! a registry, clients that read in order, failure detection and faults.
//!
//! - [`scenario`] has the parameters, and [`plan`] the random choices from the seed.
//! - [`agenda`] is the clock, [`links`] the network and [`event`] the event types.
//! - [`world`] holds the state. [`node`] handles messages, [`client`] reads, [`transfer`] moves
//!   pieces, and [`disturb`] and [`registry`] inject faults. `view` is what a node can look up.
//! - With `--cores`, [`packets`] carries the signs of life, and `cpu` makes nodes wait for a core.
//! - [`report`] is the result, [`trace`] records every event, and [`sweep`] tabulates and plots
//!   many runs.
//!
//! The same scenario gives the same result byte for byte. Nothing depends on the machine's clock,
//! on addresses or on the order of a hash map.
//!
//! Congestion control, handshakes and disks are not simulated. Neither is foca: members share one
//! view and learn of a death after a gossip delay. Links are shared chunk by chunk, so a flow that
//! is limited at one end leaves capacity at the other end to other flows, as with TCP and QUIC.
//! Messages take the latency and do not queue behind data.

pub mod agenda;
pub mod client;
pub mod connection;
mod cpu;
mod cpu_state;
pub mod disturb;
pub mod event;
pub mod faults;
pub mod links;
pub mod node;
pub mod packets;
pub mod plan;
pub mod registry;
pub mod report;
pub mod scenario;
pub mod sweep;
pub mod trace;
pub mod transfer;
mod view;
pub mod world;

pub use report::SimReport;
pub use scenario::Scenario;

use world::SimWorld;

/// Runs a scenario to completion. `observe` sees every event before it is handled.
#[must_use]
pub fn play(
    scenario: &Scenario,
    observe: &mut dyn FnMut(agenda::Nanos, &event::SimEvent),
) -> SimReport {
    let mut world = SimWorld::new(scenario);
    while let Some((at, event)) = world.advance() {
        observe(at, &event);
        world.happen(event);
    }
    SimReport::of(&world)
}

#[cfg(test)]
mod tests;
