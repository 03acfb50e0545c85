//! The network model. Every node has an uplink and a downlink with their own rates, and the
//! registry has an uplink.
//!
//! A flow is split into chunks. An uplink sends one chunk per flow in rotation, and a downlink
//! receives chunks in order of arrival. A flow has only a few chunks in transit, so a busy receiver
//! leaves the sender's capacity to other flows.

use std::collections::VecDeque;

use darter_swarm::task::RunId;
use darter_swarm::upload::TurnTicket;
use darter_tracker::PieceRange;

use super::agenda::{Nanos, SECOND};

/// A flow's chunks in transit, on top of what the wire holds: one leaving, one arriving and one
/// more.
const WINDOW: u64 = 3;

/// A chunk is an eighth of a piece, within these bounds. Larger chunks would delay pieces behind
/// each other, and smaller ones would slow a run of ten thousand nodes.
const CHUNKS_PER_PIECE: u64 = 8;
const CHUNK_MIN: u64 = 16 * 1024;
const CHUNK_MAX: u64 = 256 * 1024;

/// A flow ID that is never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FlowId {
    slot: u32,
    generation: u32,
}

/// The payload of a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlowPayload {
    /// A batch from a peer.
    Piece {
        /// The layer's index.
        layer: u16,
        /// The pieces.
        pieces: PieceRange,
        /// The sender's ticket for the upload.
        ticket: TurnTicket,
    },
    /// A response from the registry.
    Run {
        /// The layer's index.
        layer: u16,
        /// The receiver's ID for the run.
        run: RunId,
    },
}

/// A transfer between two endpoints.
#[derive(Clone, Copy, Debug)]
pub struct Flow {
    /// The sender.
    pub from: u32,
    /// The receiver.
    pub to: u32,
    /// The payload.
    pub cargo: FlowPayload,
    /// Bytes that may be sent so far.
    pub allowed: u64,
    /// Bytes sent.
    pub sent: u64,
    /// Bytes received.
    pub received: u64,
    /// The time at which its latest chunk arrives.
    arrives: Nanos,
    /// Its own limit in bits per second.
    rate: Option<u64>,
    /// The offset at which it halts, and for how long.
    halt: Option<(u64, Nanos)>,
    waiting: bool,
}

#[derive(Default)]
struct Uplink {
    bits_per_second: u64,
    turns: VecDeque<FlowId>,
    sending: Option<(FlowId, u64)>,
    stopped: bool,
}

struct Downlink {
    bits_per_second: u64,
    free_at: Nanos,
}

/// All links and flows.
pub struct Links {
    outs: Vec<Uplink>,
    ins: Vec<Downlink>,
    flows: Vec<(u32, Option<Flow>)>,
    free: Vec<u32>,
    pub(crate) chunk: u64,
    /// Limit on a flow's bytes in transit.
    window: u64,
}

/// A chunk that an uplink is sending.
pub struct Sending {
    /// The time at which the chunk has left.
    pub until: Nanos,
}

/// A chunk that has left its sender.
pub struct SentChunk {
    /// The chunk's flow.
    pub flow: FlowId,
    /// The chunk's size.
    pub bytes: u64,
    /// The time of arrival.
    pub arrives: Nanos,
}

impl Links {
    /// Creates an empty network for this piece size. The wire holds `wire_bytes` in each direction.
    #[must_use]
    pub fn new(piece_bytes: u64, wire_bytes: u64) -> Self {
        let chunk = (piece_bytes / CHUNKS_PER_PIECE).clamp(CHUNK_MIN, CHUNK_MAX);
        let window = WINDOW * chunk + wire_bytes;
        Self {
            outs: Vec::new(),
            ins: Vec::new(),
            flows: Vec::new(),
            free: Vec::new(),
            chunk,
            window,
        }
    }

    /// Adds an endpoint and returns its index.
    pub fn add(&mut self, out_bits_per_second: u64, in_bits_per_second: u64) -> u32 {
        self.outs.push(Uplink {
            bits_per_second: out_bits_per_second,
            ..Uplink::default()
        });
        self.ins.push(Downlink {
            bits_per_second: in_bits_per_second,
            free_at: 0,
        });
        (self.outs.len() - 1) as u32
    }

    /// Opens a flow that may send `allowed` bytes.
    pub fn open(&mut self, from: u32, to: u32, allowed: u64, cargo: FlowPayload) -> FlowId {
        let flow = Flow {
            from,
            to,
            cargo,
            allowed: 0,
            sent: 0,
            received: 0,
            arrives: 0,
            rate: None,
            halt: None,
            waiting: false,
        };
        let slot = self.free.pop().unwrap_or_else(|| {
            self.flows.push((0, None));
            (self.flows.len() - 1) as u32
        });
        let entry = &mut self.flows[slot as usize];
        entry.1 = Some(flow);
        let id = FlowId {
            slot,
            generation: entry.0,
        };
        self.allow(id, allowed);
        id
    }

    /// Lets a flow send up to `allowed` bytes.
    pub fn allow(&mut self, id: FlowId, allowed: u64) {
        if let Some(flow) = self.flow_mut(id) {
            flow.allowed = flow.allowed.max(allowed);
        }
        self.line_up(id);
    }

    /// Gives a flow a rate of its own, and an offset at which it halts for some time.
    pub fn hinder(&mut self, id: FlowId, rate: Option<u64>, halt: Option<(u64, Nanos)>) {
        if let Some(flow) = self.flow_mut(id) {
            (flow.rate, flow.halt) = (rate, halt);
        }
    }

    /// Returns a flow unless it is closed.
    #[must_use]
    pub fn flow(&self, id: FlowId) -> Option<&Flow> {
        self.flows
            .get(id.slot as usize)
            .filter(|(generation, _)| *generation == id.generation)?
            .1
            .as_ref()
    }

    fn flow_mut(&mut self, id: FlowId) -> Option<&mut Flow> {
        self.flows
            .get_mut(id.slot as usize)
            .filter(|(generation, _)| *generation == id.generation)?
            .1
            .as_mut()
    }

    /// Closes a flow. Its chunks in transit are lost.
    pub fn close(&mut self, id: FlowId) -> Option<Flow> {
        let entry = self
            .flows
            .get_mut(id.slot as usize)
            .filter(|(generation, _)| *generation == id.generation)?;
        let flow = entry.1.take()?;
        entry.0 = entry.0.wrapping_add(1);
        self.free.push(id.slot);
        Some(flow)
    }

    /// Returns the flows from or to an endpoint.
    pub fn of(&self, place: u32) -> Vec<FlowId> {
        let all = self.flows.iter().zip(0u32..);
        let live = all.filter_map(|((generation, flow), slot)| {
            Some((
                FlowId {
                    slot,
                    generation: *generation,
                },
                flow.as_ref()?,
            ))
        });
        live.filter(|(_, flow)| flow.from == place || flow.to == place)
            .map(|(id, _)| id)
            .collect()
    }

    /// Pauses or resumes an endpoint's uplink.
    pub fn stop(&mut self, place: u32, stopped: bool) {
        self.outs[place as usize].stopped = stopped;
    }

    /// Starts the next chunk on the uplink of `place`, if it is idle and has one.
    pub fn begin(&mut self, place: u32, now: Nanos) -> Option<Sending> {
        if self.outs[place as usize].sending.is_some() || self.outs[place as usize].stopped {
            return None;
        }
        loop {
            let id = self.outs[place as usize].turns.pop_front()?;
            let chunk = self.chunk;
            let window = self.window;
            let Some(flow) = self.flow_mut(id) else {
                continue;
            };
            flow.waiting = false;
            if !can_send(flow, window) {
                continue;
            }
            let bytes = chunk.min(flow.allowed - flow.sent);
            let out = &mut self.outs[place as usize];
            out.sending = Some((id, bytes));
            return Some(Sending {
                until: now + takes(bytes, out.bits_per_second),
            });
        }
    }

    /// Completes the chunk that `place` was sending. Returns `None` if its flow is closed.
    pub fn left(&mut self, place: u32, latency: Nanos, now: Nanos) -> Option<SentChunk> {
        let (id, bytes) = self.outs[place as usize].sending.take()?;
        let flow = self.flow_mut(id)?;
        flow.sent += bytes;
        let to = flow.to as usize;
        self.line_up(id);
        let way = &mut self.ins[to];
        way.free_at = way.free_at.max(now + latency) + takes(bytes, way.bits_per_second);
        let unlimited = way.free_at;
        let flow = self.flow_mut(id)?;
        let halt = flow.halt.take_if(|(offset, _)| flow.sent > *offset);
        let own_time = flow.rate.map_or(0, |rate| takes(bytes, rate));
        flow.arrives =
            unlimited.max(flow.arrives.max(now) + own_time) + halt.map_or(0, |(_, time)| time);
        Some(SentChunk {
            flow: id,
            bytes,
            arrives: flow.arrives,
        })
    }

    /// Records a chunk's arrival and returns the updated flow, unless it is closed.
    pub fn arrived(&mut self, id: FlowId, bytes: u64) -> Option<Flow> {
        let flow = self.flow_mut(id)?;
        flow.received += bytes;
        let flow = *flow;
        self.line_up(id);
        Some(flow)
    }

    fn line_up(&mut self, id: FlowId) {
        let window = self.window;
        let Some(flow) = self.flow_mut(id) else {
            return;
        };
        if can_send(flow, window) && !std::mem::replace(&mut flow.waiting, true) {
            let from = flow.from as usize;
            self.outs[from].turns.push_back(id);
        }
    }
}

fn can_send(flow: &Flow, window: u64) -> bool {
    flow.sent < flow.allowed && flow.sent - flow.received < window
}

/// Returns the time to send `bytes` at this rate.
#[must_use]
pub fn takes(bytes: u64, bits_per_second: u64) -> Nanos {
    (u128::from(bytes) * 8 * u128::from(SECOND) / u128::from(bits_per_second.max(1))) as Nanos
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs all flows to completion and returns their finishing times.
    fn carry(links: &mut Links, places: u32, flows: &[(FlowId, u64)]) -> Vec<Nanos> {
        let mut events = std::collections::BTreeMap::new();
        let mut done = vec![0; flows.len()];
        let mut now = 0;
        let mut number = 0;
        loop {
            for place in 0..places {
                if let Some(sending) = links.begin(place, now) {
                    number += 1;
                    events.insert((sending.until, number), (place, None));
                }
            }
            let Some(((at, _), (place, chunk))) = events.pop_first() else {
                return done;
            };
            now = at;
            match chunk {
                None => {
                    let left = links.left(place, 0, now).expect("no flow is closed");
                    number += 1;
                    events.insert(
                        (left.arrives, number),
                        (place, Some((left.flow, left.bytes))),
                    );
                }
                Some((id, bytes)) => {
                    let flow = links.arrived(id, bytes).expect("no flow is closed");
                    let at = flows
                        .iter()
                        .position(|(other, _)| *other == id)
                        .expect("it is known");
                    if flow.received == flows[at].1 {
                        done[at] = now;
                    }
                }
            }
        }
    }

    #[test]
    fn a_full_receiver_leaves_the_senders_time_to_others() {
        const MIB: u64 = 1 << 20;
        let mut links = Links::new(MIB, 0);
        // 8 Mb/s is one byte per microsecond.
        let fast = links.add(8_000_000, 8_000_000);
        let slow = links.add(8_000_000, 800_000);
        let other = links.add(8_000_000, 8_000_000);
        let cargo = FlowPayload::Run {
            layer: 0,
            run: RunId(1),
        };
        let flows = [
            (links.open(fast, slow, MIB, cargo), MIB),
            (links.open(fast, other, 8 * MIB, cargo), 8 * MIB),
        ];
        let done = carry(&mut links, 3, &flows);
        // The slow flow takes a tenth of the sender's rate, and the other nearly all the rest.
        let alone = takes(MIB, 800_000);
        let both = takes(8 * MIB, 8_000_000) * 10 / 9;
        assert!(done[0] >= alone && done[0] < alone * 11 / 10, "{done:?}");
        assert!(done[1] < both * 11 / 10, "{done:?} {both}");
    }

    #[test]
    fn flows_of_one_sender_take_turns() {
        const MIB: u64 = 1 << 20;
        let mut links = Links::new(MIB, 0);
        let from = links.add(8_000_000, 8_000_000);
        let cargo = FlowPayload::Run {
            layer: 0,
            run: RunId(1),
        };
        let flows: Vec<_> = (0..4)
            .map(|_| {
                let to = links.add(8_000_000, 8_000_000);
                (links.open(from, to, MIB, cargo), MIB)
            })
            .collect();
        let done = carry(&mut links, 5, &flows);
        let all = takes(4 * MIB, 8_000_000);
        assert!(
            done.iter().all(|at| *at > all * 9 / 10),
            "nobody is done long before the others: {done:?}"
        );
    }
}
