//! The cores that all nodes share, if the scenario has `--cores`.
//!
//! A node is one thread. It handles its events in order, timers included, and only while it has a
//! core. Only packets cost CPU time.

use super::agenda::{MILLISECOND, Nanos};
use super::event::{NodeNumber, SimEvent};
use super::world::SimWorld;

/// How long a node keeps a core while others wait. It is about the time slice of Linux.
const SLICE: Nanos = 3 * MILLISECOND;

impl SimWorld {
    /// Queues an event until its node has a core.
    pub(crate) fn enqueue(&mut self, node: NodeNumber, event: SimEvent, cores: u32) {
        let thread = &mut self.nodes[node as usize].thread;
        thread.inbox.push_back((self.now, event));
        if !std::mem::replace(&mut thread.is_runnable, true) {
            self.scheduler.waiting.push_back(node);
            if self.scheduler.busy_cores < cores {
                self.scheduler.busy_cores += 1;
                self.switch_thread();
            }
        }
    }

    /// Charges a node for sending or receiving a packet.
    pub(crate) fn charge_packet(&mut self, node: NodeNumber) {
        self.nodes[node as usize].thread.used += self.scenario.packet_cpu.as_nanos() as Nanos / 2;
    }

    /// Lets a node that has a core handle its next event, or gives up the core.
    pub(crate) fn run_thread(&mut self, node: NodeNumber) {
        let thread = &mut self.nodes[node as usize].thread;
        if self.now < thread.slice_end
            && let Some((queued_at, event)) = thread.inbox.pop_front()
        {
            thread.lag = thread.lag.max(self.now - queued_at);
            let before = thread.used;
            self.deliver(node, event);
            let cost = self.nodes[node as usize].thread.used - before;
            return self.after(cost, SimEvent::Ran(node));
        }
        thread.is_runnable = !thread.inbox.is_empty();
        if thread.is_runnable {
            self.scheduler.waiting.push_back(node);
        }
        self.switch_thread();
    }

    /// Gives a core to the node that has waited longest.
    fn switch_thread(&mut self) {
        let Some(node) = self.scheduler.waiting.pop_front() else {
            self.scheduler.busy_cores -= 1;
            return;
        };
        self.nodes[node as usize].thread.slice_end = self.now + SLICE;
        self.run_thread(node);
    }
}
