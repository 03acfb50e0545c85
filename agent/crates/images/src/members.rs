//! The requests about images that members send each other, each on a stream of its own
//! (`docs/dev/wire.md`).
//!
//! A member whose release lacks these requests closes the stream, which counts as no response.
//!
//! An *order* asks a member to keep an image. It comes from an operator's command, or from a
//! *rule*, which is the `keep` setting of a repository.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use darter_common::metrics::DownUpstream;
use darter_exchange::gossip::Member;
use darter_exchange::members;
use darter_facts::fact::{FactRequest, UsedCredentialsKey};
use darter_facts::filter::FactFilter;
use darter_facts::members::{MemberClient, ProbeRequest};
use darter_swarm::times;
use darter_tracker::{NodeId, TaskId};
use darter_transport::{NetError, PeerStream};
use futures_util::FutureExt as _;
use futures_util::future::FusedFuture as _;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::image::{Image, ImageContent, ImageCopy, ImageName, IsKeptByPlatform, KeepOrder};
use crate::plan::{UnpackPlan, UnpackState};

/// Maximum number of items, such as images, that are read from one member's list. The rest of its
/// list is ignored.
const LISTED_MAX: usize = 16384;

/// How long a member may be silent while it works on a request.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a member has to name the upstreams that are down. `darter status --cluster` waits no
/// longer for a member's report either.
const UPSTREAMS_DOWN_TIMEOUT: Duration = Duration::from_millis(1500);

/// The longest time between two reports of an unpack's state. They serve as a keepalive.
const PROGRESS_INTERVAL: Duration = times::BACKOFF;

/// The request that follows `OpeningFrame::Images`, the first frame of a stream about images.
/// Variants are only ever added at the end. The crate `darter_facts` sends four of them with an
/// enum of its own, whose variants must have the same positions.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ImageRequest {
    /// Requests the receiver's own image that has this tag, or a manifest or blob with this digest.
    /// The reply is an `Option<Image>`.
    FindLocally(ImageName),
    /// Asks the receiver, as the home of the image's name, to search the whole cluster. The reply
    /// is an `Option<Image>`.
    FindInCluster(ImageName),
    /// Requests the receiver's images. The reply is a `Some(ImageSummary)` for each, then `None`.
    List,
    /// Orders the receiver to keep an image. The reply is `None` once a second as a keepalive, then
    /// `Some(KeepReply)`.
    Keep(KeepOrder),
    /// Like `List`, but each item is a `Some((ImageSummary, Platforms))`.
    ListPlatforms,
    /// Exchanges facts. The reply is a `FactReply`.
    Facts(FactRequest),
    /// Orders the receiver to unpack an image. The reply is an `UnpackState` at once and at least
    /// once a second, until one is final.
    Unpack(UnpackPlan),
    /// Asks the repository's home to send `RolloutBegun` to all members, unless it has just done
    /// so. The reply is `false` if the home's configuration does not set `unpack` for the
    /// repository.
    BroadcastRollout(UnpackPlan),
    /// Tells the receiver that a rolling update of pods to this image has begun, so that it can
    /// unpack the image ahead of its own pull. The reply is whether the receiver's configuration
    /// sets `unpack` for the repository, and the update is news to it.
    RolloutBegun(UnpackPlan),
    /// Requests the upstreams that are down for the receiver. The reply is a `Vec<DownUpstream>`.
    ListUpstreamsDown,
    /// Like `List`, but each item is a `Some(ImageCopy)`.
    ListCopies,
    /// Requests the receiver's facts about many images. The reply is a `Some((Scope, SentFacts))`
    /// for each group of them, then `None`.
    SelectFacts(FactFilter),
    /// Has the receiver probe an upstream. The reply is whether the upstream has responded, and
    /// `false` if the receiver cannot tell.
    Probe(ProbeRequest),
    /// Gives the receiver the keys with which credentials were hashed under the cluster's former
    /// secrets (see `darter_facts::store::keys`). The reply is `true`.
    LoginKeys(Vec<UsedCredentialsKey>),
    /// Requests the receiver's complete tasks. The reply is a `Some(Vec<Fingerprint>)` for each
    /// group of them, then `None`. A fingerprint is a short hash of a task's ID.
    ListTasks,
    /// Has the receiver read the manifests in these tasks. The reply is a
    /// `Some((TaskId, ManifestEntries))` for each that it has, then `None`.
    ReadManifests(Vec<(TaskId, ImageContent)>),
}

/// A member's reply to a [`KeepOrder`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum KeepReply {
    /// The member has carried it out.
    Done,
    /// This order is void. The member has a later order for the name, or a command that outranks
    /// this rule's order, or as many later images as the rule keeps.
    Superseded,
    /// The member has no space, has reached a limit of its list of orders, could not fetch the
    /// blobs, or has another `keep` setting than the rule that the order comes from.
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

/// Returns a member's images. Earlier releases know only the older requests, whose replies lack the
/// `details` of an [`ImageCopy`], or its `platforms` too.
pub(crate) async fn request_image_list(
    client: &MemberClient,
    member: Member,
) -> Option<Vec<ImageCopy>> {
    if let Some(copies) = request_items(client, member, ImageRequest::ListCopies).await {
        return Some(copies);
    }
    let copy = |(summary, platforms)| ImageCopy {
        summary,
        platforms,
        details: None,
    };
    if let Some(images) = request_items(client, member, ImageRequest::ListPlatforms).await {
        return Some(images.into_iter().map(copy).collect());
    }
    let images = request_items(client, member, ImageRequest::List)
        .await?
        .into_iter();
    Some(
        images
            .map(|image| copy((image, IsKeptByPlatform::new())))
            .collect(),
    )
}

/// Sends a request whose reply is a list. Returns `None` if the member does not know the request,
/// or if the stream fails.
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

/// Returns the upstreams that are down for each other member.
pub(crate) async fn request_upstreams_down(
    client: &MemberClient,
) -> BTreeMap<NodeId, Vec<DownUpstream>> {
    let ask = |member: Member| async move {
        let mut stream = client.send(member, ImageRequest::ListUpstreamsDown).await?;
        Some((member.id, stream.receive().await.ok()??))
    };
    BTreeMap::from_iter(client.query_all(UPSTREAMS_DOWN_TIMEOUT, ask).await)
}

/// Has a member unpack an image. Returns the final state, and calls `report` with each state before
/// it.
pub(crate) async fn request_unpack(
    client: &MemberClient,
    member: Member,
    plan: &UnpackPlan,
    report: impl Fn(UnpackState),
) -> UnpackState {
    let silent = || UnpackState::Failed("the agent did not answer".to_owned());
    let Some(mut stream) = client
        .send(member, ImageRequest::Unpack(plan.clone()))
        .await
    else {
        return silent();
    };
    let mut has_answered = false;
    loop {
        match timeout(REPLY_TIMEOUT, stream.receive::<UnpackState>()).await {
            Ok(Ok(Some(state))) if state.has_ended() => return state.with_sanitized_reason(),
            Ok(Ok(Some(state))) => report(state),
            Ok(Ok(None)) if !has_answered => {
                return UnpackState::Skipped("an earlier release runs there".to_owned());
            }
            _ => return silent(),
        }
        has_answered = true;
    }
}

/// Answers a request whose reply is a list, such as [`ImageRequest::List`].
pub(crate) async fn send_list<T: Serialize + Sync>(
    mut stream: PeerStream,
    items: Vec<T>,
) -> Result<(), NetError> {
    for item in items {
        stream.send(&Some(item)).await?;
    }
    stream.send_last(&None::<T>).await
}

/// Answers [`ImageRequest::Keep`]. The work continues if the sender dies, because this node may
/// have to keep the image in the sender's place.
pub(crate) async fn send_when_done(
    mut stream: PeerStream,
    work: impl Future<Output = KeepReply>,
) -> Result<(), NetError> {
    let mut work = pin!(work.map(Some).fuse());
    let sent = members::respond_with_keepalive(&mut stream, None, &mut work).await;
    if !work.is_terminated() {
        work.await;
    }
    sent
}

/// Answers [`ImageRequest::Unpack`]. The work ends if the sender stops listening.
pub(crate) async fn send_progress(
    mut stream: PeerStream,
    mut states: watch::Receiver<UnpackState>,
    work: impl Future<Output = UnpackState>,
) -> Result<(), NetError> {
    let ended = watch::Sender::new(None);
    let mut end = ended.subscribe();
    let work = async {
        ended.send_replace(Some(work.await));
        Ok(())
    };
    // Reporting is a future of its own, so that the work goes on during a send, and its end does
    // not cancel a half-sent frame.
    let report = async {
        loop {
            let last = end.borrow_and_update().clone();
            if let Some(last) = last {
                return stream.send_last(&last).await;
            }
            let state = states.borrow_and_update().clone();
            stream.send(&state).await?;
            tokio::select! {
                _ = states.changed() => {}
                _ = end.changed() => {}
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
        // Every field of a request about no facts is encoded as one zero.
        let no_facts = postcard::from_bytes(&[0; 6]).unwrap();
        for sent in [
            MemberRequest::Facts(no_facts),
            MemberRequest::SelectFacts(FactFilter::new(&["a".to_owned()])),
            MemberRequest::Probe(probe),
            MemberRequest::LoginKeys(Vec::new()),
        ] {
            let frame = postcard::to_stdvec(&sent).unwrap();
            let received: ImageRequest = postcard::from_bytes(&frame).unwrap();
            assert_eq!(format!("{received:?}"), format!("{sent:?}"));
        }
    }
}
