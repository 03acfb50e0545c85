//! The human-readable names of members. Gossip has no space for names, so they are requested from
//! each member on demand.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use darter_common::lock::lock;
use darter_tracker::NodeId;
use darter_transport::Transport;
use futures_util::StreamExt as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use crate::gossip::{Member, Roster};
use crate::members;
use crate::questions::{MemberClient, Question};

/// How long `fetch_missing` waits for names. It is also the timeout of each request.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The retry delay for a member that sent no name.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// No valid configuration has a longer name or zone. A response with a longer one is ignored.
const NAME_BYTES_MAX: usize = 253;

/// The most addresses whose names are remembered. Beyond this, an arbitrary one is forgotten.
const ADDRESSES_MAX: usize = 8192;

/// A member's human-readable name and zone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberName {
    /// The member's `node.name`.
    pub name: String,
    /// Its zone, or empty if it has none.
    pub zone: String,
}

/// Asks a member for its name and zone.
#[derive(Serialize, Deserialize)]
pub struct GetMemberName;

impl Question for GetMemberName {
    const NAME: &str = "member name";
    const TIMEOUT: Duration = LOOKUP_TIMEOUT;
    type Answer = MemberName;
}

/// A cache of the members' names.
pub struct MemberNames {
    own_name: String,
    own_zone: Arc<OnceLock<String>>,
    members: MemberClient,
    roster: watch::Receiver<Arc<Roster>>,
    /// For each member that has been asked, its response and when that arrived. Without a valid
    /// response, the entry has the time of the request and `None`.
    responses: Mutex<BTreeMap<NodeId, (Instant, Option<MemberName>)>>,
    /// The last name at each gossip address. It stays after the member has left.
    name_by_address: Mutex<BTreeMap<SocketAddr, String>>,
    /// Held while requests are in progress, so that a concurrent caller waits for their responses.
    request_lock: tokio::sync::Mutex<()>,
}

impl MemberNames {
    /// Creates a cache for the members in `roster`. `own_zone` may still be unset, because the
    /// lookup of this node's zone can outlast the agent's start.
    #[must_use]
    pub fn new(
        transport: Transport,
        roster: watch::Receiver<Arc<Roster>>,
        own_name: String,
        own_zone: Arc<OnceLock<String>>,
    ) -> Self {
        Self {
            own_name,
            own_zone,
            members: MemberClient::new(Some((transport, roster.clone()))),
            roster,
            responses: Mutex::default(),
            name_by_address: Mutex::default(),
            request_lock: tokio::sync::Mutex::default(),
        }
    }

    /// Returns this node's name and zone. The zone is empty if none is set.
    #[must_use]
    pub fn own_name_and_zone(&self) -> MemberName {
        MemberName {
            name: self.own_name.clone(),
            zone: self.own_zone.get().cloned().unwrap_or_default(),
        }
    }

    /// Returns the name and zone of a member, which may be this node. Returns `None` for a peer
    /// whose name is not cached.
    #[must_use]
    pub fn get(&self, node: &NodeId) -> Option<MemberName> {
        if *node == self.roster.borrow().me.id {
            return Some(self.own_name_and_zone());
        }
        let responses = lock(&self.responses);
        let (_, member_name) = responses.get(node)?;
        member_name.clone()
    }

    /// Returns the name of the last member that had this gossip address.
    #[must_use]
    pub fn last_name_at(&self, gossip_address: SocketAddr) -> Option<String> {
        lock(&self.name_by_address).get(&gossip_address).cloned()
    }

    /// Requests the missing names. Returns after `LOOKUP_TIMEOUT` at the latest, even if some are
    /// still missing.
    pub async fn fetch_missing(&self) {
        let _ = timeout(LOOKUP_TIMEOUT, self.ask_members_without_entry()).await;
    }

    async fn ask_members_without_entry(&self) {
        let _guard = self.request_lock.lock().await;
        let requests = self
            .members_to_ask()
            .into_iter()
            .map(|member| self.request_one(member));
        members::ask_concurrently(requests).collect::<()>().await;
    }

    /// Drops the entries of departed members from `responses`, and those of requests that failed
    /// more than [`RETRY_DELAY`] ago. Returns the members that then have no entry.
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
        // The request is recorded as failed in advance, so that a cancelled request counts as
        // failed too.
        lock(&self.responses).insert(member.id, (Instant::now(), None));
        let request = self.members.ask(member, &GetMemberName);
        let is_short_enough =
            |response: &MemberName| response.name.len().max(response.zone.len()) <= NAME_BYTES_MAX;
        if let Some(response) = request.await.ok().filter(is_short_enough) {
            let mut name_by_address = lock(&self.name_by_address);
            if name_by_address.len() >= ADDRESSES_MAX {
                name_by_address.pop_first();
            }
            name_by_address.insert(member.gossip_address, response.name.clone());
            lock(&self.responses).insert(member.id, (Instant::now(), Some(response)));
        }
    }
}
