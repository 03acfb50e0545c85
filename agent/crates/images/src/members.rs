//! The requests about images that members send each other, each on a stream of its own
//! (`docs/dev/wire.md`).
//!
//! An *order* asks a member to keep an image. It comes from an operator's command, or from a
//! *rule*, which is the `keep` setting of a repository. The *sender* is the member that makes a
//! request, and the *receiver* the one that replies.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use darter_exchange::gossip::Member;
use darter_exchange::members;
use darter_facts::fact::{DatedCredentialsKey, FactRequest};
use darter_facts::filter::FactFilter;
use darter_facts::members::{MemberClient, ProbeRequest};
use darter_metrics::DownUpstream;
use darter_swarm::times;
use darter_tracker::{NodeId, TaskId};
use darter_transport::{NetError, PeerStream};
use futures_util::FutureExt as _;
use futures_util::future::FusedFuture as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::image::{ContentDescriptor, Image, ImageName, KeepOrder};
use crate::plan::{UnpackPlan, UnpackState};

/// Maximum number of items, such as images, that are read from one member's list. The rest of its
/// list is ignored.
const LISTED_MAX: usize = 16384;

/// How long a member may be silent while it works on `Keep` or `Unpack`.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for a member's reply to `ListUpstreamsDown`. `darter status --cluster` waits equally
/// long for each member's status.
const UPSTREAMS_DOWN_TIMEOUT: Duration = Duration::from_millis(1500);

/// The longest time between two reports of an unpack's state. The reports also serve as a
/// keepalive.
const PROGRESS_INTERVAL: Duration = times::BACKOFF;

/// The request that follows `OpeningFrame::Images`, the first frame of a stream about images.
///
/// A variant is encoded by its position, so new ones are only ever added at the end. The crate
/// `darter_facts` sends `Facts`, `SelectFacts`, `Probe` and `CredentialsKeys` with an enum of its
/// own, in which these variants must have the same positions.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ImageRequest {
    /// Asks the receiver to look for an image on its own node. A name with a tag finds the image of
    /// that tag. A name with a digest finds the image that contains this manifest or blob. The
    /// reply is an `Option<Image>`.
    FindLocally(ImageName),
    /// Asks the receiver, as the home of the image's name, to search the whole cluster. The reply
    /// is an `Option<Image>`.
    FindInCluster(ImageName),
    /// Requests the receiver's images. The reply is a `Some(ImageCopy)` for each, then `None`.
    ListCopies,
    /// Orders the receiver to keep an image. While it works, it sends `None` once a second as a
    /// keepalive. The reply is a `Some(KeepReply)`.
    Keep(KeepOrder),
    /// Requests the receiver's complete tasks. The reply is a `Some(Vec<TaskFingerprint>)` for each
    /// group of them, then `None`. A fingerprint is a short hash of a task's ID.
    ListTasks,
    /// Exchanges facts. The reply is a `FactReply`.
    Facts(FactRequest),
    /// Orders the receiver to unpack an image. It sends an `UnpackState` at once, and then at least
    /// once a second, until the unpack has ended.
    Unpack(UnpackPlan),
    /// Asks the receiver, as the home of the image's repository, to send `RolloutBegun` to all
    /// members, unless it has already learnt of this image's rolling update within the last minute.
    /// The reply is `false` if the home's configuration does not set `unpack` for the repository.
    BroadcastRollout(UnpackPlan),
    /// Tells the receiver that a rolling update of pods to this image has begun, so that it can
    /// unpack the image ahead of its own pull. The reply is `true` if the update is new to the
    /// receiver, and its configuration sets `unpack` for the repository.
    RolloutBegun(UnpackPlan),
    /// Requests the upstreams that are down for the receiver. The reply is a `Vec<DownUpstream>`.
    ListUpstreamsDown,
    /// Has the receiver read these manifests, each given by its task and its descriptor. The reply
    /// is a `Some((TaskId, ManifestEntries))` for each that it has, then `None`. The entries are an
    /// image's blobs, or an index's manifests.
    ReadManifests(Vec<(TaskId, ContentDescriptor)>),
    /// Requests the receiver's facts about many images. The reply is a `Some((Scope, SentFacts))`
    /// for each group of facts, then `None`. The `Scope` names the group's repository or server.
    SelectFacts(FactFilter),
    /// Has the receiver probe an upstream. The reply is whether the upstream has responded, and
    /// `false` if the receiver cannot tell.
    Probe(ProbeRequest),
    /// Gives the receiver the keys with which credentials were hashed under the cluster's former
    /// secrets (see `darter_facts::store::keys`). The reply is `true`.
    CredentialsKeys(Vec<DatedCredentialsKey>),
}

/// A member's reply to a [`KeepOrder`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum KeepReply {
    /// The member has carried out the order.
    Done,
    /// The order is void, because the member has a newer order for the image's name. A rule's order
    /// is also void if the member has an operator's order for the same image. And a rule keeps only
    /// a repository's newest `IMAGES_PER_RULE_MAX` images, so its order for an older image is void
    /// too.
    Superseded,
    /// The member has no space, can store no further orders, or could not fetch the blobs. A rule's
    /// order also fails if the member's own `keep` setting differs from that rule.
    Failed,
}

/// Sends `FindLocally` or `FindInCluster`. `Some(None)` means that there is no such image, and
/// `None` that the member has not replied.
pub(crate) async fn request_image(
    client: &MemberClient,
    member: Member,
    request: ImageRequest,
) -> Option<Option<Image>> {
    client.send(member, request).await?.receive().await.ok()?
}

/// Sends a request whose reply is a list. Returns `None` if the stream fails.
pub(crate) async fn request_items<T: DeserializeOwned>(
    client: &MemberClient,
    member: Member,
    request: ImageRequest,
) -> Option<Vec<T>> {
    let mut stream = client.send(member, request).await?;
    let mut items = Vec::new();
    while items.len() < LISTED_MAX
        && let Some(item) = stream.receive().await.ok()??
    {
        items.push(item);
    }
    Some(items)
}

/// Sends an order, and waits for the result for as long as the member reports that it is working.
pub(crate) async fn request_keep(
    client: &MemberClient,
    member: Member,
    order: &KeepOrder,
) -> Option<KeepReply> {
    let mut stream = client
        .send(member, ImageRequest::Keep(order.clone()))
        .await?;
    loop {
        if let Some(reply) = timeout(REPLY_TIMEOUT, stream.receive())
            .await
            .ok()?
            .ok()??
        {
            return Some(reply);
        }
    }
}

/// Asks all peers which upstreams are down for them. Peers that do not reply within
/// `UPSTREAMS_DOWN_TIMEOUT` are left out.
pub(crate) async fn request_upstreams_down(
    client: &MemberClient,
) -> BTreeMap<NodeId, Vec<DownUpstream>> {
    let ask = |member: Member| async move {
        let mut stream = client.send(member, ImageRequest::ListUpstreamsDown).await?;
        Some((member.id, stream.receive().await.ok()??))
    };
    BTreeMap::from_iter(client.query_all(UPSTREAMS_DOWN_TIMEOUT, ask).await)
}

/// Has a member unpack an image. Returns the final state, and calls `report` with each earlier one.
pub(crate) async fn request_unpack(
    client: &MemberClient,
    member: Member,
    plan: &UnpackPlan,
    report: impl Fn(UnpackState),
) -> UnpackState {
    let no_reply_state = || UnpackState::Failed("the agent did not answer".to_owned());
    let Some(mut stream) = client
        .send(member, ImageRequest::Unpack(plan.clone()))
        .await
    else {
        return no_reply_state();
    };
    loop {
        match timeout(REPLY_TIMEOUT, stream.receive::<UnpackState>()).await {
            Ok(Ok(Some(state))) if state.has_ended() => return state.with_sanitized_reason(),
            Ok(Ok(Some(state))) => report(state),
            _ => return no_reply_state(),
        }
    }
}

/// Answers a request whose reply is a list, such as [`ImageRequest::ListCopies`].
pub(crate) async fn send_list<T: Serialize + Sync>(
    mut stream: PeerStream,
    items: Vec<T>,
) -> Result<(), NetError> {
    for item in items {
        stream.send(&Some(item)).await?;
    }
    stream.send_last(&None::<T>).await
}

/// Answers [`ImageRequest::Keep`]. `work` carries out the order. The work continues if the sender
/// dies, because the sender may have been keeping the image, and this node's copy then replaces the
/// sender's.
pub(crate) async fn send_when_done(
    mut stream: PeerStream,
    work: impl Future<Output = KeepReply>,
) -> Result<(), NetError> {
    let mut work = pin!(work.map(Some).fuse());
    let keepalive = None;
    let sent = members::respond_with_keepalive(&mut stream, keepalive, &mut work).await;
    if !work.is_terminated() {
        work.await;
    }
    sent
}

/// Answers [`ImageRequest::Unpack`]. `work` does the unpack, and `states` has its progress. `work`
/// is cancelled if the member that has sent the request stops listening.
pub(crate) async fn send_progress(
    mut stream: PeerStream,
    mut states: watch::Receiver<UnpackState>,
    work: impl Future<Output = UnpackState>,
) -> Result<(), NetError> {
    let final_state_sender = watch::Sender::new(None);
    let mut final_state_receiver = final_state_sender.subscribe();
    let work = async {
        final_state_sender.send_replace(Some(work.await));
        Ok(())
    };
    // Reporting is a future of its own, so that the work goes on during a send, and the end of the
    // work does not cancel a half-sent frame.
    let report = async {
        loop {
            let final_state = final_state_receiver.borrow_and_update().clone();
            if let Some(final_state) = final_state {
                return stream.send_last(&final_state).await;
            }
            let state = states.borrow_and_update().clone();
            stream.send(&state).await?;
            tokio::select! {
                _ = states.changed() => {}
                _ = final_state_receiver.changed() => {}
                () = sleep(PROGRESS_INTERVAL) => {}
            }
        }
    };
    tokio::try_join!(work, report).map(drop)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use darter_facts::members::MemberRequest;

    use super::*;

    #[test]
    fn a_request_of_the_facts_crate_is_decoded_as_the_variant_of_the_same_name() {
        let probe = ProbeRequest {
            server: "https://r.example:443".to_owned(),
            url: "https://r.example/v2/".to_owned(),
        };
        // In an empty `FactRequest`, every field is encoded as one zero byte.
        let empty_fact_request = postcard::from_bytes(&[0; 6]).unwrap();
        for sent in [
            MemberRequest::Facts(empty_fact_request),
            MemberRequest::SelectFacts(FactFilter::new(&["a".to_owned()])),
            MemberRequest::Probe(probe),
            MemberRequest::CredentialsKeys(Vec::new()),
        ] {
            let frame = postcard::to_vec(&sent).unwrap();
            let received: ImageRequest = postcard::from_bytes(&frame).unwrap();
            assert_eq!(format!("{received:?}"), format!("{sent:?}"));
        }
    }
}
