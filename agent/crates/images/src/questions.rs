//! The questions about images that members ask each other.

use std::time::Duration;

use darter_exchange::gossip::Member;
use darter_exchange::questions::{IfAbandoned, MemberClient, Question};
use darter_metrics::DownUpstream;
use darter_tracker::TaskId;
use serde::{Deserialize, Serialize};

use crate::image::{
    ContentDescriptor, Image, ImageCopy, ImageName, ManifestEntries, TaskFingerprint,
};
use crate::plan::{UnpackPlan, UnpackState};

/// The most answers that are read from one member's list. The rest is ignored.
const LISTED_MAX: usize = 16384;

/// How long a member may be silent while it unpacks an image.
const WORK_SILENCE_MAX: Duration = Duration::from_secs(10);

/// Has a member look on its own node for the image of a tag, or the image that contains a digest.
#[derive(Serialize, Deserialize)]
pub(crate) struct FindLocally(pub(crate) ImageName);

impl Question for FindLocally {
    const NAME: &str = "find image locally";
    type Answer = Option<Image>;
}

/// Has the home of an image's name search the whole cluster.
#[derive(Serialize, Deserialize)]
pub(crate) struct FindInCluster(pub(crate) ImageName);

impl Question for FindInCluster {
    const NAME: &str = "find image in cluster";
    type Answer = Option<Image>;
}

/// Asks for the series of a member's images.
#[derive(Serialize, Deserialize)]
pub(crate) struct ListCopies;

impl Question for ListCopies {
    const NAME: &str = "list images";
    const IF_ABANDONED: IfAbandoned = IfAbandoned::Cancel;
    type Answer = ImageCopy;
}

/// Asks for a member's complete tasks, as a series of groups.
#[derive(Serialize, Deserialize)]
pub(crate) struct ListTasks;

impl Question for ListTasks {
    const NAME: &str = "list tasks";
    const IF_ABANDONED: IfAbandoned = IfAbandoned::Cancel;
    type Answer = Vec<TaskFingerprint>;
}

/// Asks for a series with the entries of each of these manifests that a member has.
#[derive(Serialize, Deserialize)]
pub(crate) struct ReadManifests(pub(crate) Vec<(TaskId, ContentDescriptor)>);

impl Question for ReadManifests {
    const NAME: &str = "read manifests";
    const IF_ABANDONED: IfAbandoned = IfAbandoned::Cancel;
    type Answer = (TaskId, ManifestEntries);
}

/// Asks which upstreams are down for a member.
#[derive(Serialize, Deserialize)]
pub(crate) struct ListUpstreamsDown;

impl Question for ListUpstreamsDown {
    const NAME: &str = "list upstreams down";
    type Answer = Vec<DownUpstream>;
}

/// Has a member unpack an image. The answers are the series of its states.
#[derive(Serialize, Deserialize)]
pub(crate) struct Unpack(pub(crate) UnpackPlan);

impl Question for Unpack {
    const NAME: &str = "unpack image";
    const SILENCE_TIMEOUT: Duration = WORK_SILENCE_MAX;
    const IF_ABANDONED: IfAbandoned = IfAbandoned::Cancel;
    type Answer = UnpackState;
}

/// Has the home of an image's repository send [`RolloutBegun`] to all members, unless it has learnt
/// of this rolling update within the last minute. The home answers first, with `false` if its
/// configuration does not set `unpack` for the repository.
#[derive(Serialize, Deserialize)]
pub(crate) struct BroadcastRollout(pub(crate) UnpackPlan);

impl Question for BroadcastRollout {
    const NAME: &str = "broadcast rollout";
    type Answer = bool;
}

/// Tells a member that a rolling update to this image has begun, so that it can unpack the image
/// ahead of its own pull.
#[derive(Serialize, Deserialize)]
pub(crate) struct RolloutBegun(pub(crate) UnpackPlan);

impl Question for RolloutBegun {
    const NAME: &str = "rollout begun";
    type Answer = ();
}

/// Collects a series of answers. Returns `None` if it breaks off.
pub(crate) async fn ask_for_list<Q: Question>(
    client: &MemberClient,
    member: Member,
    question: &Q,
) -> Option<Vec<Q::Answer>> {
    let mut answers = client.ask_for_series(member, question).await.ok()?;
    let mut items = Vec::new();
    while items.len() < LISTED_MAX
        && let Some(item) = answers.next().await.ok()?
    {
        items.push(item);
    }
    Some(items)
}

/// Has a member unpack an image. Returns the final state, and calls `report` with each earlier one.
pub(crate) async fn ask_to_unpack(
    client: &MemberClient,
    member: Member,
    plan: &UnpackPlan,
    report: impl Fn(UnpackState),
) -> UnpackState {
    if let Ok(mut states) = client.ask_for_series(member, &Unpack(plan.clone())).await {
        while let Ok(Some(state)) = states.next().await {
            if state.has_ended() {
                return state.with_sanitized_reason();
            }
            report(state);
        }
    }
    UnpackState::Failed("the agent did not answer".to_owned())
}
