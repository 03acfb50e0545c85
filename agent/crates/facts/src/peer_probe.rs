//! Asks other members to probe an upstream that is down for this node.
//!
//! A rate limiter that counts by IP address refuses all requests of one node, including its probes.
//! So does a wrong proxy or DNS setting. Only another node can tell these from an outage.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use darter_common::clock::WallTime;
use darter_common::single_flight::SingleFlight;
use darter_exchange::gossip::Member;
use darter_exchange::questions::{Answerers, MemberClient, Question};
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

/// The most members that are asked. One is not enough: that member may be rate-limited too.
const ASKED_MAX: usize = 5;

/// After this time other members are asked, in case these share a fault.
const TERM: Duration = Duration::from_secs(60);

/// How long this node waits for the members' replies, and for its own probe on a member's behalf.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Has a member probe an upstream.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ProbeRequest {
    /// `scheme://host:port` of the server whose configured CA certificates the probe uses. If `url`
    /// is that of a token service, this is the registry that uses the service.
    pub server: String,
    /// A URL to which the upstream responds without credentials.
    pub url: String,
}

impl Question for ProbeRequest {
    const NAME: &str = "probe upstream";
    const TIMEOUT: Duration = TIMEOUT;
    /// Whether the upstream responds, or `None` if the member cannot tell.
    type Answer = Option<bool>;
}

/// Probes an upstream from this node, and returns whether it responds. `None` means that this node
/// cannot tell.
type Probe = dyn Fn(ProbeRequest) -> BoxFuture<'static, Option<bool>> + Send + Sync;

/// Requests probes from other members, and serves their requests.
pub struct PeerProbes {
    members: MemberClient,
    probe: OnceLock<Box<Probe>>,
    probes_for_members: SingleFlight<ProbeRequest, Option<bool>>,
}

impl PeerProbes {
    /// Creates the service, which cannot probe on a member's behalf until
    /// [`Self::set_local_prober`] has been called.
    pub fn new(members: MemberClient) -> Self {
        Self {
            members,
            probe: OnceLock::new(),
            probes_for_members: SingleFlight::new(TIMEOUT),
        }
    }

    /// Sets how this node probes an upstream. Only the first call counts.
    pub fn set_local_prober(
        &self,
        probe: impl Fn(ProbeRequest) -> BoxFuture<'static, Option<bool>> + Send + Sync + 'static,
    ) {
        self.probe.get_or_init(|| Box::new(probe));
    }

    /// Returns whether the upstream responds to any of up to `ASKED_MAX` members. Only the
    /// replies that arrive within `TIMEOUT` count. A stopping agent that has already left its
    /// cluster cannot ask, and returns `true`. The outage then stays unconfirmed, so that
    /// `when_registry_down: allow`, which serves clients without a grant, does not apply.
    pub async fn is_up_for_any_member(&self, request: &ProbeRequest) -> bool {
        let replies: FuturesUnordered<_> = self
            .members_to_ask(request)
            .map(|member| self.members.ask(member, request))
            .collect();
        let is_up = replies.any(|reply| async move { matches!(reply, Ok(Some(true))) });
        is_up.await || self.has_left()
    }

    /// All nodes ask the same members for a while, whose probes then serve them all. Otherwise a
    /// rollout would multiply its requests to an upstream that is already slow.
    fn members_to_ask(&self, request: &ProbeRequest) -> impl Iterator<Item = Member> + use<> {
        let term = WallTime::now().since(WallTime::default()).as_secs() / TERM.as_secs();
        let mut members = self.members.others();
        members.sort_by_cached_key(|member| {
            let key = format!("{} {term} {}", request.server, member.id);
            *blake3::hash(key.as_bytes()).as_bytes()
        });
        members.into_iter().take(ASKED_MAX)
    }

    /// Returns the number of other members.
    #[must_use]
    pub fn peer_count(&self) -> usize {
        self.members.peer_count()
    }

    /// Returns whether this agent is stopping, and can no longer ask any member.
    #[must_use]
    pub fn has_left(&self) -> bool {
        self.members.has_left()
    }

    /// Returns whether there are other members, and the upstream responds to none that is asked. A
    /// member that does not reply counts as one to which the upstream does not respond.
    pub async fn is_down_for_all_asked_members(&self, request: &ProbeRequest) -> bool {
        !self.members.others().is_empty() && !self.is_up_for_any_member(request).await
    }

    /// Has this node probe upstreams for other members.
    pub fn register_answerers(self: &Arc<Self>, answerers: &mut Answerers) {
        answerers.register(self, |probes, _, request: ProbeRequest| async move {
            let probe = probes.probe.get()?(request.clone());
            let shared = probes
                .probes_for_members
                .run_or_join_sharing_result(request, probe);
            timeout(TIMEOUT, shared).await.ok()?
        });
    }
}
