//! The human-readable names of members. Gossip has no space for names, so they are requested from
//! each member on demand.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use darter_common::lock::lock;
use darter_swarm::wire::{MemberName, OpeningFrame};
use darter_tracker::NodeId;
use darter_transport::Transport;
use futures_util::StreamExt as _;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::gossip::{Member, Roster};
use crate::members;

/// How long a caller waits for names.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The retry delay for a member that sent no name. It was busy, or its release does not support
/// names.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// No valid configuration has a longer name or zone. A response with a longer one is ignored.
const NAME_BYTES_MAX: usize = 253;

/// The most addresses whose names are remembered. Beyond this, an arbitrary one is forgotten.
const ADDRESSES_MAX: usize = 8192;

/// A cache of the members' names.
pub struct MemberNames {
    name: String,
    zone: Arc<OnceLock<String>>,
    transport: Transport,
    roster: watch::Receiver<Arc<Roster>>,
    /// For each member, when it was last asked and its response, or `None` if it has sent no valid
    /// one.
    responses: Mutex<BTreeMap<NodeId, (Instant, Option<MemberName>)>>,
    /// The last name at each gossip address. It stays after the member has left.
    by_address: Mutex<BTreeMap<SocketAddr, String>>,
    /// Held while requests are in progress, so that a concurrent caller waits for their responses.
    request_lock: tokio::sync::Mutex<()>,
}

impl MemberNames {
    /// Creates a cache for the members in `roster`. `name` and `zone` describe this node; the zone
    /// may be set later.
    #[must_use]
    pub fn new(
        transport: Transport,
        roster: watch::Receiver<Arc<Roster>>,
        name: String,
        zone: Arc<OnceLock<String>>,
    ) -> Self {
        Self {
            name,
            zone,
            transport,
            roster,
            responses: Mutex::default(),
            by_address: Mutex::default(),
            request_lock: tokio::sync::Mutex::default(),
        }
    }

    /// Returns this node's name and zone. The zone is empty if none is set.
    #[must_use]
    pub fn own(&self) -> MemberName {
        MemberName {
            name: self.name.clone(),
            zone: self.zone.get().cloned().unwrap_or_default(),
        }
    }

    /// Returns the cached name and zone of a member, or this node's own.
    #[must_use]
    pub fn get(&self, node: &NodeId) -> Option<MemberName> {
        if *node == self.roster.borrow().me.id {
            return Some(self.own());
        }
        let responses = lock(&self.responses);
        let (_, member_name) = responses.get(node)?;
        member_name.clone()
    }

    /// Returns the name of the last member that had this gossip address.
    #[must_use]
    pub fn last_name_at(&self, gossip: SocketAddr) -> Option<String> {
        lock(&self.by_address).get(&gossip).cloned()
    }

    /// Requests the missing names. Members that take longer than a second are skipped.
    pub async fn fetch_missing(&self) {
        let _ = timeout(LOOKUP_TIMEOUT, self.request_all()).await;
    }

    async fn request_all(&self) {
        let _guard = self.request_lock.lock().await;
        let requests = self
            .members_to_ask()
            .into_iter()
            .map(|member| self.request_one(member));
        members::ask_many(requests).collect::<()>().await;
    }

    /// Drops the entries of departed members and of failed requests that are older than
    /// [`RETRY_DELAY`]. Returns the members that then have no entry.
    fn members_to_ask(&self) -> Vec<Member> {
        let roster = self.roster.borrow().clone();
        let mut responses = lock(&self.responses);
        responses.retain(|node, (asked_at, response)| {
            roster.other_members.contains_key(node)
                && (response.is_some() || asked_at.elapsed() < RETRY_DELAY)
        });
        roster
            .other_members
            .values()
            .filter(|member| !responses.contains_key(&member.id))
            .copied()
            .collect()
    }

    async fn request_one(&self, member: Member) {
        // The failure is recorded first, so that it also counts if the request is cancelled.
        lock(&self.responses).insert(member.id, (Instant::now(), None));
        let request = members::ask(
            &self.transport,
            member,
            OpeningFrame::RequestMemberName,
            LOOKUP_TIMEOUT,
        );
        let fits =
            |response: &MemberName| response.name.len().max(response.zone.len()) <= NAME_BYTES_MAX;
        if let Some(response) = request.await.into_reply().filter(fits) {
            let mut by_address = lock(&self.by_address);
            if by_address.len() >= ADDRESSES_MAX {
                by_address.pop_first();
            }
            by_address.insert(member.gossip_address, response.name.clone());
            lock(&self.responses).insert(member.id, (Instant::now(), Some(response)));
        }
    }
}
