//! Connection slots of a port: admits, queues and evicts clients.
//!
//! This module does no I/O. The port's loop accepts clients, spawns their tasks and reports when
//! they end.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use tokio::task::{AbortHandle, Id};
use tokio::time::Instant;

use super::is_loopback;
use super::pulse::Activity;

/// The connection limits of a port.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// Maximum number of clients served at once. As many again can be queued; further ones wait in
    /// the kernel's backlog.
    pub places: usize,
    /// Maximum number of slots per remote address, so that one host cannot starve the others. As
    /// many again can be queued; further connections are closed at once.
    pub per_address: usize,
    /// Returns since when a client has been idle. Idle clients are evicted when others are waiting.
    pub idle: fn(&Activity) -> Option<Instant>,
    /// How long a client must be idle before it can be evicted.
    pub patience: Duration,
    /// How long a client may stop reading before it is disconnected, even if no others are waiting.
    pub give_up: Duration,
}

/// The slots of a port. `C` is the connection type.
#[derive(Debug)]
pub(crate) struct ConnectionSlots<C> {
    rules: ConnectionLimits,
    taken: HashMap<Id, ConnectionSlot>,
    /// The number of occupied slots per address.
    shares: HashMap<IpAddr, usize>,
    waiting: VecDeque<(SocketAddr, C)>,
    /// Whether an eviction has been logged. Logging each one would flood the log under load.
    told: bool,
}

#[derive(Debug)]
struct ConnectionSlot {
    client: IpAddr,
    pulse: Activity,
    task: AbortHandle,
    /// Whether the task has been aborted.
    goes: bool,
}

impl<C> ConnectionSlots<C> {
    pub(crate) fn new(rules: ConnectionLimits) -> Self {
        Self {
            rules,
            taken: HashMap::new(),
            shares: HashMap::new(),
            waiting: VecDeque::new(),
            told: false,
        }
    }

    /// Returns whether the queue can take another client.
    pub(crate) fn is_open(&self) -> bool {
        self.waiting.len() < self.rules.places
    }

    /// Queues a client, or drops it if its address has too many queued already.
    pub(crate) fn come(&mut self, client: SocketAddr, connection: C) {
        let waiting = self
            .waiting
            .iter()
            .filter(|(other, _)| other.ip() == client.ip())
            .count();
        if waiting < self.rules.per_address || is_loopback(client.ip()) {
            self.waiting.push_back((client, connection));
        } else {
            tracing::debug!(
                %client,
                "dropping a client: too many connections from its address are queued"
            );
        }
    }

    /// Dequeues the oldest client that can have a slot. The caller must then [take](Self::take) the
    /// slot.
    pub(crate) fn next(&mut self) -> Option<(SocketAddr, C)> {
        if self.taken.len() >= self.rules.places || self.waiting.is_empty() {
            return None;
        }
        let next = self
            .waiting
            .iter()
            .position(|(client, _)| self.has_share(client.ip()))?;
        self.waiting.remove(next)
    }

    pub(crate) fn take(&mut self, client: IpAddr, pulse: Activity, task: AbortHandle) {
        *self.shares.entry(client).or_default() += 1;
        self.taken.insert(
            task.id(),
            ConnectionSlot {
                client,
                pulse,
                task,
                goes: false,
            },
        );
    }

    /// Frees the slot of a finished task.
    pub(crate) fn leave(&mut self, task: Id) {
        let Some(place) = self.taken.remove(&task) else {
            return;
        };
        if let Entry::Occupied(mut share) = self.shares.entry(place.client) {
            *share.get_mut() -= 1;
            if *share.get() == 0 {
                share.remove();
            }
        }
    }

    /// Evicts the longest-idle client if another is waiting for its slot. Returns when to call this
    /// again if nothing else happens.
    pub(crate) fn make_room(&mut self, now: Instant) -> Option<Instant> {
        // Evict one client at a time. The loop calls this again once its task has ended.
        if self.waiting.is_empty() || self.taken.values().any(|place| place.goes) {
            return None;
        }
        // A client at its per-address limit gains nothing from another address's slot.
        let any = self
            .waiting
            .iter()
            .any(|(client, _)| self.has_share(client.ip()));
        let places = self
            .taken
            .values()
            .filter(|place| any || !self.has_share(place.client));
        let idle =
            places.filter_map(|place| Some(((self.rules.idle)(&place.pulse)?, place.task.id())));
        let Some((since, task)) = idle.min_by_key(|(since, _)| *since) else {
            // A client that becomes idle later cannot be due before this.
            return Some(now + self.rules.patience);
        };
        if now < since + self.rules.patience {
            return Some(since + self.rules.patience);
        }
        if let Some(place) = self.taken.get_mut(&task) {
            let (client, idle) = (place.client, now - since);
            if !std::mem::replace(&mut self.told, true) {
                tracing::info!(
                    %client,
                    ?idle,
                    "all connection slots are taken: evicting idle clients"
                );
            }
            tracing::debug!(%client, ?idle, "evicting an idle client");
            place.goes = true;
            place.task.abort();
        }
        None
    }

    /// Returns whether an address is below its limit of slots.
    fn has_share(&self, client: IpAddr) -> bool {
        is_loopback(client)
            || self
                .shares
                .get(&client)
                .is_none_or(|share| *share < self.rules.per_address)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::future::pending;

    use tokio::task::JoinSet;
    use tokio::time::{advance, sleep_until};

    use super::*;
    use crate::clients::pulse::WatchedConnection;

    const RULES: ConnectionLimits = ConnectionLimits {
        places: 8,
        per_address: 6,
        idle: Activity::refuses,
        patience: Duration::from_secs(90),
        give_up: Duration::from_secs(1800),
    };

    /// A port with scripted clients.
    struct TestPort {
        places: ConnectionSlots<u32>,
        tasks: JoinSet<()>,
        /// The clients being served, in order of admission.
        served: Vec<(u32, Id, Activity)>,
    }

    impl TestPort {
        fn new(rules: ConnectionLimits) -> Self {
            Self {
                places: ConnectionSlots::new(rules),
                tasks: JoinSet::new(),
                served: Vec::new(),
            }
        }

        /// Connects the numbered clients and admits as many as possible.
        fn come(&mut self, address: &str, clients: std::ops::Range<u32>) {
            for client in clients {
                self.places
                    .come(SocketAddr::new(address.parse().unwrap(), 9), client);
                self.let_in();
            }
        }

        fn let_in(&mut self) {
            while let Some((address, client)) = self.places.next() {
                let pulse = WatchedConnection::new((), RULES.give_up).pulse();
                let task = self.tasks.spawn(pending());
                self.served.push((client, task.id(), pulse.clone()));
                self.places.take(address.ip(), pulse, task);
            }
        }

        /// Waits for an eviction and admits the next client. Returns the evicted one.
        async fn next_goes(&mut self) -> u32 {
            while let Some(later) = self.places.make_room(Instant::now()) {
                sleep_until(later).await;
            }
            let id = self
                .tasks
                .join_next_with_id()
                .await
                .unwrap()
                .unwrap_err()
                .id();
            self.places.leave(id);
            let at = self
                .served
                .iter()
                .position(|(_, served, _)| *served == id)
                .unwrap();
            let gone = self.served.remove(at).0;
            self.let_in();
            gone
        }

        fn served(&self) -> Vec<u32> {
            self.served.iter().map(|(client, ..)| *client).collect()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_has_read_nothing_for_longest_goes_when_others_wait() {
        let mut port = TestPort::new(RULES);
        port.come("127.0.0.1", 0..8);
        let start = Instant::now();
        for at in [5, 2] {
            port.served[at].2.refuse();
            advance(Duration::from_secs(10)).await;
        }
        // No client needs their slots for an hour.
        advance(Duration::from_secs(3600)).await;
        assert_eq!(port.places.make_room(Instant::now()), None);
        port.come("127.0.0.1", 8..10);
        assert_eq!((port.next_goes().await, port.next_goes().await), (5, 2));
        assert_eq!(start.elapsed().as_secs(), 3620, "at once");
        assert_eq!(port.served(), [0, 1, 3, 4, 6, 7, 8, 9]);
        // All other clients are reading, or waiting for data.
        port.come("127.0.0.1", 10..11);
        advance(Duration::from_secs(3600)).await;
        port.served[0].2.refuse();
        assert_eq!(port.next_goes().await, 0);
        assert_eq!(
            start.elapsed().as_secs(),
            3620 + 3600 + 90,
            "after its time"
        );
    }

    // S30
    #[tokio::test(start_paused = true)]
    async fn one_address_keeps_no_other_out() {
        let mut port = TestPort::new(RULES);
        port.come("10.0.0.1", 0..20);
        assert_eq!(
            port.served(),
            [0, 1, 2, 3, 4, 5],
            "six are served, six wait, the others are closed"
        );
        port.come("10.0.0.2", 20..21);
        port.come("::ffff:127.0.0.1", 21..22);
        assert_eq!(port.served()[6..], [20, 21]);
        // A client at its per-address limit does not evict a client of another address.
        port.served[6].2.refuse();
        advance(Duration::from_secs(600)).await;
        port.served[3].2.refuse();
        assert_eq!((port.next_goes().await, port.served()[7]), (3, 6));
        // A client from a new address evicts the longest-idle client of any address.
        port.come("10.0.0.3", 30..31);
        assert_eq!((port.next_goes().await, port.served()[7]), (20, 30));
    }

    #[tokio::test(start_paused = true)]
    async fn without_patience_who_comes_is_served_at_once() {
        let mut port = TestPort::new(ConnectionLimits {
            idle: Activity::silent,
            patience: Duration::ZERO,
            ..RULES
        });
        port.come("127.0.0.1", 0..8);
        advance(Duration::from_secs(1)).await;
        port.served[0].2.takes();
        let start = Instant::now();
        port.come("127.0.0.1", 8..9);
        let gone = port.next_goes().await;
        assert!(gone != 0 && port.served().contains(&8) && start.elapsed().is_zero());
    }
}
