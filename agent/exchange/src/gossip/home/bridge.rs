//! Exchanges task state between this node's home and other homes.

use std::sync::Arc;
use std::time::Instant;

use darter_swarm::home::Home;
use darter_swarm::rendezvous;
use darter_swarm::times;
use darter_swarm::tuning::Tuning;
use darter_swarm::wire::{Call, HomeNews, Open, Reply};
use darter_tracker::{NodeId, TaskId};
use darter_transport::{Peer, Transport};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::gossip::Roster;

/// Messages in flight at a time. This covers all messages of several tasks to a few unresponsive
/// homes. The rest is sent in the next round.
const IN_FLIGHT_MAX: usize = 64;

/// The calls to other homes.
pub(super) struct HomeBridge {
    transport: Transport,
    roster: watch::Receiver<Arc<Roster>>,
    in_flight: JoinSet<Option<(NodeId, HomeNews)>>,
}

impl HomeBridge {
    pub(super) fn new(transport: Transport, roster: watch::Receiver<Arc<Roster>>) -> Self {
        Self {
            transport,
            roster,
            in_flight: JoinSet::new(),
        }
    }

    /// Sends the pending news of `home` to other homes.
    pub(super) fn send_news(&mut self, home: &mut Home) {
        let roster = self.roster.borrow().clone();
        for (to, news) in home.poll_news(Instant::now(), |task| next_in_rank(&roster, task)) {
            let Some(member) = roster
                .members
                .get(&to)
                .filter(|_| self.in_flight.len() < IN_FLIGHT_MAX)
            else {
                continue;
            };
            let (transport, peer) = (
                self.transport.clone(),
                Peer {
                    id: to,
                    addr: member.peer,
                },
            );
            self.in_flight.spawn(async move {
                let reply =
                    tokio::time::timeout(times::GONE, exchange_news(&transport, peer, news))
                        .await
                        .ok()??;
                Some((to, reply))
            });
        }
    }

    /// Waits for the next non-empty reply.
    pub(super) async fn next_reply(bridge: Option<&mut Self>) -> (NodeId, HomeNews) {
        let Some(bridge) = bridge else {
            return std::future::pending().await;
        };
        while let Some(reply) = bridge.in_flight.join_next().await {
            if let Ok(Some(reply)) = reply {
                return reply;
            }
        }
        std::future::pending().await
    }
}

/// Returns the other members that may become home of a task if those ranked above them are missing.
fn next_in_rank(roster: &Roster, task: &TaskId) -> Vec<NodeId> {
    let mut order = rendezvous::order(
        task,
        roster
            .members
            .values()
            .map(|member| (member.id, member.role)),
    );
    order.truncate(Tuning::DEFAULT.homes_told);
    order
}

async fn exchange_news(transport: &Transport, peer: Peer, news: HomeNews) -> Option<HomeNews> {
    let mut stream = transport.open(peer).await.ok()?;
    stream
        .send_last(&Open::Call(Call::Compare(news)))
        .await
        .ok()?;
    match stream.receive::<Reply>().await.ok()?? {
        Reply::Compared(reply) => reply,
        _ => None,
    }
}
