//! Has the nodes of an order unpack its image into containerd's snapshots, once it is in their
//! caches.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use darter_common::image::Manifest;
use darter_common::lock::lock;
use darter_common::registry::{Resource, sibling_url};
use darter_exchange::gossip::Member;
use darter_exchange::member_names::MemberNames;
use darter_exchange::members::ask_concurrently;
use darter_exchange::reports::MemberQueries;
use darter_images::{Images, PlanError, UnpackPlan, UnpackState};
use darter_proxy::fetch::{Fetch, FetchError, Source};
use darter_tracker::{NodeId, TaskId};
use futures_util::StreamExt as _;
use tokio::time::{Instant, timeout_at};

use crate::error::OrderError;
use crate::members;
use crate::progress::{NodeUnpack, Progress};

/// For each platform of an image, the plan that lists the layers to unpack. The error says why the
/// image has no such plan.
pub(crate) type ImagePlans = Result<Vec<UnpackPlan>, PlanError>;

/// A lock for each node, which an order holds until that node has unpacked its image or the
/// order's deadline has passed. Orders therefore send a node their images one after another,
/// and a slow node holds up no other node. `None` stands for this node.
pub(crate) type LocksByNode = Mutex<BTreeMap<Option<NodeId>, Arc<tokio::sync::Mutex<()>>>>;

/// Makes a plan for each of an image's `manifests` that can be unpacked. `fetched_tasks` are the
/// tasks that the order has fetched with its own credentials, each with its length in bytes. A
/// manifest with a layer that is not among these tasks gets no plan. A `FetchError` means that an
/// image's config blob could not be fetched.
pub(crate) async fn plan(
    fetch: &Fetch,
    manifests: &[Manifest],
    fetched_tasks: &[(TaskId, u64)],
) -> Result<ImagePlans, FetchError> {
    let source = fetch.source();
    let (Source::Image(manifest_url, _), Some(name)) = (source, source.image_name()) else {
        return Ok(Err(PlanError::NotAnImage));
    };
    let task_for_digest = |digest| {
        let mut tasks = fetched_tasks.iter().map(|(task, _length)| *task);
        tasks.find(|task| {
            let content_digest = task.content();
            content_digest == Some(digest)
        })
    };
    let mut plans = Vec::new();
    let mut first_error = None;
    for manifest in manifests {
        // An image index, or a manifest that does not describe a container image, has nothing to
        // unpack.
        let config = UnpackPlan::config_digest_and_length(manifest).ok();
        let Some(config_url) =
            config.and_then(|(digest, _)| sibling_url(manifest_url, Resource::Blob(digest)))
        else {
            continue;
        };
        let config_bytes = fetch.read_config(&config_url);
        match UnpackPlan::new(
            name.clone(),
            manifest,
            &config_bytes.await?,
            task_for_digest,
        ) {
            Ok(plan) => plans.push(plan),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    Ok(if plans.is_empty() {
        Err(first_error.unwrap_or(PlanError::NotAnImage))
    } else {
        Ok(plans)
    })
}

/// Returns this node, as `None`, followed by `members`. Also lists all these nodes in `progress` as
/// waiting.
pub(crate) async fn list_nodes_as_waiting(
    names: Option<&MemberNames>,
    own_name: &str,
    members: Vec<Member>,
    progress: &Progress,
) -> Vec<Option<Member>> {
    if let Some(names) = names
        && !members.is_empty()
    {
        names.fetch_missing().await;
    }
    let nodes = Vec::from_iter([None].into_iter().chain(members.into_iter().map(Some)));
    let waiting = |node: &Option<Member>| NodeUnpack {
        node: node.map_or(own_name.to_owned(), |member| {
            let member_name = names.and_then(|names| names.get(&member.id));
            member_name.map_or(member.peer_address.to_string(), |member_name| {
                member_name.name
            })
        }),
        state: UnpackState::Waiting,
    };
    let waiting = nodes.iter().map(waiting).collect();
    progress.update(|report| report.unpack = waiting);
    nodes
}

/// Tells each node from [`list_nodes_as_waiting`] to carry out the plan for its platform, and waits
/// for the nodes until `deadline`. If a member stops responding, `member_queries` is used to find
/// the agent that has replaced it, which is then told in its place.
///
/// # Errors
/// Fails if a node has tried to unpack the image and failed. A node that cannot unpack at all, or
/// has not finished by `deadline`, is only marked as skipped in `progress`.
pub(crate) async fn run(
    images: &Images,
    member_queries: Option<&MemberQueries>,
    nodes: Vec<Option<Member>>,
    plans: &ImagePlans,
    locks_by_node: &LocksByNode,
    deadline: Instant,
    progress: &Progress,
) -> Result<(), OrderError> {
    let unpack = |(index, node): (usize, Option<Member>)| async move {
        let set_state = |state| progress.update(|report| report.unpack[index].state = state);
        let plans = match plans {
            Ok(plans) => plans,
            Err(error) => return set_state(UnpackState::Skipped(error.to_string())),
        };
        let id = node.map(|member| member.id);
        let node_lock = lock(locks_by_node).entry(id).or_default().clone();
        let _guard = node_lock.lock().await;
        // The node refuses the plans for other platforms, so the first plan that it accepts is the
        // one for its platform.
        for plan in plans {
            match members::unpack(images, member_queries, node, plan, set_state).await {
                UnpackState::OtherPlatform => {}
                final_state => return set_state(final_state),
            }
        }
        set_state(UnpackState::OtherPlatform);
    };
    let unpacks = ask_concurrently(nodes.into_iter().enumerate().map(unpack));
    let _ = timeout_at(deadline, unpacks.collect::<()>()).await;
    let failed = progress.update(|report| {
        for late in report
            .unpack
            .iter_mut()
            .filter(|node| !node.state.has_ended())
        {
            late.state = UnpackState::Skipped("not finished in time".to_owned());
        }
        NodeUnpack::summary(report.unpack.iter().filter(|node| node.has_failed()))
    });
    if failed.is_empty() {
        Ok(())
    } else {
        Err(OrderError::Unpack(failed.join("; ")))
    }
}
