//! A relay's copies of the *catalogues* of its group: the tasks that each member may have.
//!
//! A member sends its catalogue once, and then each new task, but no removal. A catalogue can
//! therefore only rule a member out. The member itself says what it has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use darter_common::lock::lock;
use darter_store::Store;
use darter_swarm::wire::{CatalogueFrame, OpeningFrame};
use darter_tracker::{NodeId, TaskId};
use darter_transport::{FrameSender, NetError, PeerStream};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::gossip::view::AgentView;

/// A copy is dropped after this time, with the tasks that its member no longer has. The next search
/// gets a new one.
const LIFETIME: Duration = Duration::from_secs(3600);

/// Limit on the tasks of a catalogue, four times what a cache holds. A member with more is asked in
/// each search.
const KEYS_MAX: usize = 1 << 19;

/// Each catalogue keeps a connection open, so a relay follows no more than two groups.
const SUBSCRIPTIONS_MAX: usize = 128;

const KEYS_PER_FRAME: usize = 1024;

/// How often a member looks for new blobs of its container runtime.
const RUNTIME_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Two tasks with the same key only cost a needless question.
type Key = [u8; 4];

fn key(task: &TaskId) -> Key {
    // The IDs of files and parts begin with a fixed text.
    let hash = blake3::hash(task.digest().as_bytes());
    std::array::from_fn(|index| hash.as_bytes()[index])
}

#[derive(Default)]
pub(super) struct Catalogues(Mutex<BTreeMap<NodeId, Subscription>>);

struct Subscription {
    catalogue: Arc<Mutex<Catalogue>>,
    follower: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct Catalogue {
    keys: BTreeSet<Key>,
    is_complete: bool,
}

impl Catalogues {
    /// Returns the `members` that their catalogues do not rule out, and subscribes to the missing
    /// catalogues.
    pub(super) fn possible_holders(
        &self,
        task: &TaskId,
        members: &[NodeId],
        node_view: &Arc<AgentView>,
    ) -> Vec<NodeId> {
        let mut subscriptions = lock(&self.0);
        subscriptions.retain(|member, subscription| {
            !subscription.follower.is_finished() && node_view.transport_to(*member).is_some()
        });
        let may_hold = |member: &NodeId| {
            if subscriptions.len() >= SUBSCRIPTIONS_MAX && !subscriptions.contains_key(member) {
                return true;
            }
            let subscription = subscriptions
                .entry(*member)
                .or_insert_with(|| Subscription::new(*member, node_view.clone()));
            let catalogue = lock(&subscription.catalogue);
            !catalogue.is_complete || catalogue.keys.contains(&key(task))
        };
        members.iter().copied().filter(may_hold).collect()
    }
}

impl Subscription {
    fn new(member: NodeId, node_view: Arc<AgentView>) -> Self {
        let catalogue = Arc::<Mutex<Catalogue>>::default();
        let shared = catalogue.clone();
        let follower = tokio::spawn(async move {
            if let Ok(Err(error)) = timeout(LIFETIME, follow(member, &node_view, &shared)).await {
                tracing::debug!(%member, %error, "a member's catalogue has ended");
            }
        });
        Self {
            catalogue,
            follower: AbortOnDropHandle::new(follower),
        }
    }
}

async fn follow(
    member: NodeId,
    node_view: &AgentView,
    catalogue: &Mutex<Catalogue>,
) -> Result<(), NetError> {
    let (transport, peer) = node_view
        .transport_to(member)
        .ok_or(NetError::Unreachable)?;
    let mut stream = transport.open(peer).await?;
    stream.send(&OpeningFrame::Catalogue).await?;
    while let Some(frame) = stream.receive::<CatalogueFrame>().await? {
        let mut catalogue = lock(catalogue);
        let has_room = catalogue.keys.len() + frame.keys.len() <= KEYS_MAX;
        catalogue.is_complete = frame.is_complete && has_room;
        if !has_room {
            break;
        }
        catalogue.keys.extend(frame.keys);
    }
    Ok(())
}

/// Answers [`OpeningFrame::Catalogue`] until the relay ends the stream.
pub(crate) async fn serve(store: &Arc<Store>, stream: PeerStream) -> Result<(), NetError> {
    let (mut sender, mut receiver) = stream.split();
    let send_tasks = async {
        let (mut tasks, mut additions) = store.task_ids_and_additions();
        let mut runtime_listed_at = SystemTime::UNIX_EPOCH;
        tasks.extend(list_runtime_blobs(store, &mut runtime_listed_at).await);
        let mut sent = BTreeSet::new();
        loop {
            let keys = Vec::from_iter(tasks.iter().map(key).filter(|key| sent.insert(*key)));
            send_keys(&mut sender, &keys).await?;
            tasks = loop {
                let mut tasks = tokio::select! {
                    added = additions.recv() => match added {
                        Ok(task) => vec![task],
                        // The relay must not trust a catalogue with gaps.
                        Err(_) => return Ok(()),
                    },
                    () = sleep(RUNTIME_POLL_INTERVAL), if store.may_serve_runtime_blobs() => {
                        list_runtime_blobs(store, &mut runtime_listed_at).await
                    }
                };
                tasks.retain(|task| !sent.contains(&key(task)));
                if !tasks.is_empty() {
                    break tasks;
                }
            };
        }
    };
    tokio::select! {
        sent = send_tasks => sent,
        _ = receiver.receive::<()>() => Ok(()),
    }
}

/// Lists the runtime's blobs if they have changed since `listed_at`, and advances that time.
async fn list_runtime_blobs(store: &Arc<Store>, listed_at: &mut SystemTime) -> Vec<TaskId> {
    // A file system's clock is coarse, and so lags.
    let since = std::mem::replace(listed_at, SystemTime::now() - RUNTIME_POLL_INTERVAL);
    let store = store.clone();
    let listing = tokio::task::spawn_blocking(move || store.runtime_blobs_if_changed_since(since));
    listing.await.unwrap_or_default()
}

async fn send_keys(sender: &mut FrameSender, mut keys: &[Key]) -> Result<(), NetError> {
    loop {
        let (now, later) = keys.split_at(keys.len().min(KEYS_PER_FRAME));
        let frame = CatalogueFrame {
            keys: now.to_vec(),
            is_complete: later.is_empty(),
        };
        sender.send(&frame).await?;
        if later.is_empty() {
            return Ok(());
        }
        keys = later;
    }
}
