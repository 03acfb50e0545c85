//! Asks one member or all of them, and knows who the members are.

use std::marker::PhantomData;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use darter_swarm::rendezvous;
use darter_swarm::wire::AnswerFrame;
use darter_tracker::{Digest, TaskId};
use darter_transport::{Load, NetError, Peer, PeerStream, Transport};
use futures_util::StreamExt as _;
use tokio::sync::watch;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout};

use super::question::Question;
use crate::gossip::{Member, Roster};
use crate::members::ask_concurrently;

/// Why a question has no answer. The member may have acted on it all the same.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AskError {
    /// The member is alive, but does not know the question or is stopping.
    #[error("the member ended the stream without an answer")]
    Declined,
    /// The member is unreachable or too slow, or its answer is malformed.
    #[error(transparent)]
    Failed(#[from] NetError),
}

impl From<Elapsed> for AskError {
    fn from(_: Elapsed) -> Self {
        NetError::Silent.into()
    }
}

/// The client for requests to other members. An agent without the cluster's secret has no other
/// members.
#[derive(Clone)]
pub struct MemberClient {
    transport_and_roster: Option<(Transport, watch::Receiver<Arc<Roster>>)>,
}

impl MemberClient {
    /// Creates a client. `transport_and_roster` is `None` for an agent without a secret.
    pub fn new(transport_and_roster: Option<(Transport, watch::Receiver<Arc<Roster>>)>) -> Self {
        Self {
            transport_and_roster,
        }
    }

    /// Returns whether this node has left its cluster.
    pub fn has_left(&self) -> bool {
        self.transport_and_roster
            .as_ref()
            .is_some_and(|(transport, _)| transport.is_closed())
    }

    /// Returns the current members, or `None` for an agent without a secret.
    pub fn roster(&self) -> Option<Arc<Roster>> {
        self.transport_and_roster
            .as_ref()
            .map(|(_, roster)| roster.borrow().clone())
    }

    /// Returns the number of other members.
    pub fn peer_count(&self) -> usize {
        self.roster().map_or(0, |roster| roster.other_members.len())
    }

    /// Returns the times by which the timeouts for members grow.
    pub fn load(&self) -> Load {
        let transport = self.transport_and_roster.as_ref();
        transport.map_or_else(Load::default, |(transport, _)| transport.load())
    }

    /// Waits for `work` on a member for `idle_wait`, and longer while the cluster is overloaded.
    ///
    /// # Errors
    /// If the time is up.
    pub async fn timeout_under_load<T>(
        &self,
        idle_wait: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, Elapsed> {
        let wait = || idle_wait.saturating_add(self.load().allowance());
        let started_at = Instant::now();
        let mut work = pin!(work);
        loop {
            let result = timeout(wait().saturating_sub(started_at.elapsed()), &mut work).await;
            // The overload often shows only during the wait.
            if result.is_ok() || started_at.elapsed() >= wait() {
                return result;
            }
        }
    }

    /// Returns all members but this node.
    pub fn others(&self) -> Vec<Member> {
        self.roster()
            .map(|roster| roster.other_members.values().copied().collect())
            .unwrap_or_default()
    }

    /// Waits until this node knows at least `count` other members. Returns at once for an agent
    /// without a secret, or if gossip has ended.
    pub async fn wait_for_peer_count(&self, count: usize) {
        if let Some((_, mut roster)) = self.transport_and_roster.clone() {
            // An error means that gossip has ended.
            let _ = roster
                .wait_for(|roster| roster.other_members.len() >= count)
                .await;
        }
    }

    /// Waits until the roster, the list of members, meets a condition. Never returns for an agent
    /// without a secret, or if gossip ends before the condition is met.
    pub async fn wait_until(&self, condition: impl Fn(&Roster) -> bool) {
        if let Some((_, mut roster)) = self.transport_and_roster.clone()
            && roster.wait_for(|roster| condition(roster)).await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }

    /// Returns all members, in the order in which they rank as the home of `name` by rendezvous
    /// hashing. `name` is any text, such as a repository's name. An element that is `None` stands
    /// for this node. The list is empty for an agent without a secret.
    pub fn ranked_as_home_of(&self, name: &str) -> Vec<Option<Member>> {
        let Some(roster) = self.roster() else {
            return Vec::new();
        };
        // Homes are ranked for a task id. Any 32 bytes can serve as one, so they need not come from
        // SHA-256.
        let key = TaskId::blob(Digest::Sha256(blake3::hash(name.as_bytes()).into()));
        let all = roster.other_members.values().chain([&roster.me]);
        let ranked = rendezvous::rank_as_homes(&key, all.map(|member| (member.id, member.role)));
        let other_member = |id| roster.other_members.get(id).copied();
        ranked.iter().map(other_member).collect()
    }

    /// Asks a member.
    ///
    /// # Errors
    /// See [`AskError`].
    pub async fn ask<Q: Question>(
        &self,
        member: Member,
        question: &Q,
    ) -> Result<Q::Answer, AskError> {
        let exchange = async { self.ask_for_series(member, question).await?.first().await };
        timeout(Q::TIMEOUT, exchange).await?
    }

    /// Like [`Self::ask`], for a question that contains the time at which it is sent. `build` is
    /// called once the stream is open.
    ///
    /// # Errors
    /// See [`AskError`].
    pub async fn ask_with<Q: Question>(
        &self,
        member: Member,
        build: impl FnOnce() -> Q,
    ) -> Result<Q::Answer, AskError> {
        let exchange = async {
            let stream = self.open(member, Q::OPEN_TIMEOUT).await?;
            Answers::request(stream, &build()).await?.first().await
        };
        timeout(Q::TIMEOUT, exchange).await?
    }

    /// Asks a member a question that has a series of answers.
    ///
    /// # Errors
    /// If the question cannot be sent.
    pub async fn ask_for_series<Q: Question>(
        &self,
        member: Member,
        question: &Q,
    ) -> Result<Answers<Q>, AskError> {
        let stream = self.open(member, Q::OPEN_TIMEOUT).await?;
        Answers::request(stream, question).await
    }

    /// Asks all other members, a bounded number at a time. Each has the question's whole timeout.
    pub async fn ask_all<Q: Question>(&self, question: &Q) -> Vec<(Member, Option<Q::Answer>)> {
        let ask = |member| async move { (member, self.ask(member, question).await.ok()) };
        ask_concurrently(self.others().into_iter().map(ask))
            .collect()
            .await
    }

    /// Runs `ask` for all other members under one deadline, and returns the results that have
    /// arrived after `wait_max`, or later under load.
    pub async fn query_all<T, F>(&self, wait_max: Duration, ask: impl Fn(Member) -> F) -> Vec<T>
    where
        F: Future<Output = Option<T>>,
    {
        let deadline = self.timeout_under_load(wait_max, std::future::pending::<()>());
        let results = ask_concurrently(self.others().into_iter().map(ask)).take_until(deadline);
        let results: Vec<_> = results.collect().await;
        results.into_iter().flatten().collect()
    }

    async fn open(&self, member: Member, wait_max: Duration) -> Result<PeerStream, AskError> {
        let (transport, _) = self
            .transport_and_roster
            .as_ref()
            .ok_or(NetError::TransportClosed)?;
        let peer = Peer {
            id: member.id,
            addr: member.peer_address,
        };
        Ok(self
            .timeout_under_load(wait_max, transport.open(peer))
            .await??)
    }
}

/// A member's series of answers.
pub struct Answers<Q> {
    stream: PeerStream,
    question: PhantomData<Q>,
}

impl<Q: Question> Answers<Q> {
    async fn request(mut stream: PeerStream, question: &Q) -> Result<Self, AskError> {
        stream.send_last(&question.to_frame()?).await?;
        Ok(Self {
            stream,
            question: PhantomData,
        })
    }

    /// Returns the next answer, or `None` if the series is complete.
    ///
    /// # Errors
    /// If the series breaks off.
    pub async fn next(&mut self) -> Result<Option<Q::Answer>, AskError> {
        loop {
            match timeout(Q::SILENCE_TIMEOUT, self.stream.receive()).await?? {
                Some(AnswerFrame::Working) => {}
                Some(AnswerFrame::Answer(answer)) => return Ok(Some(answer)),
                Some(AnswerFrame::End) => return Ok(None),
                None => return Err(AskError::Declined),
            }
        }
    }

    async fn first(mut self) -> Result<Q::Answer, AskError> {
        self.next().await?.ok_or(AskError::Declined)
    }
}
