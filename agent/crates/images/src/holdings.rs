//! Finds out which nodes have which tasks, and reads the entries of the manifests among those
//! tasks. A manifest's *entries* are an image's blobs, or the manifests of an image index.
//!
//! Each node's own list of images (`inventory`) has only images that are complete on that node and
//! come from a trusted registry. `darter images` needs this module for the other images, such as
//! those whose blobs are spread over several nodes.
//!
//! Reading a manifest through the swarm would copy it to this node. So a member that already has
//! the manifest reads it, and replies with its entries.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Mutex;
use std::time::Duration;

use darter_common::lock::lock;
use darter_exchange::gossip::Member;
use darter_exchange::questions::MemberClient;
use darter_tracker::{NodeId, TaskId};

use crate::content::NodeBlobs;
use crate::image::{ContentDescriptor, ManifestEntries, TaskFingerprint};
use crate::questions::{ListTasks, ReadManifests, ask_for_list};

/// How long members may take to reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The most fingerprints in one frame. A *fingerprint* is a short hash of a task ID. Members send a
/// long reply as several *frames*, each of a limited size.
const FINGERPRINTS_PER_FRAME_MAX: usize = 8192;

/// The most frames of fingerprints that a node sends. They cover a quarter of a million tasks, and
/// any further tasks of that node count as absent.
const FRAMES_MAX: usize = 32;

/// A request with this many manifests still fits into a frame.
const MANIFESTS_PER_REQUEST_MAX: usize = 512;

/// The most entries of a manifest that fit into a frame. A manifest with more entries is treated as
/// if the node did not have it.
const ENTRIES_PER_MANIFEST_MAX: usize = 512;

/// A set of nodes. `None` is this node.
pub(crate) type NodeOrSelfSet = BTreeSet<Option<NodeId>>;

/// Which nodes have which complete tasks in their caches. Files without a digest are left out.
#[derive(Default)]
pub(crate) struct Holdings {
    /// The nodes that have replied. `None` is this node.
    nodes: Vec<Option<NodeId>>,
    /// The positions in `nodes` of each task's holders.
    holders: HashMap<TaskFingerprint, Vec<u32>>,
    /// Whether any member has failed to reply within `REPLY_TIMEOUT`.
    pub(crate) lacks_replies: bool,
}

impl Holdings {
    /// Asks all members for their tasks.
    pub(crate) async fn collect(content: &NodeBlobs, members: &MemberClient) -> Self {
        let holdings = Mutex::new(Self::default());
        lock(&holdings).add(None, own_fingerprints(content));
        let holdings_ref = &holdings;
        let ask = |member: Member| async move {
            let frames = ask_for_list(members, member, &ListTasks).await?;
            lock(holdings_ref).add(Some(member.id), frames);
            Some(())
        };
        let asked_count = members.others().len();
        let replied_count = members.query_all(REPLY_TIMEOUT, ask).await.len();
        Self {
            lacks_replies: replied_count < asked_count,
            ..std::mem::take(&mut lock(&holdings))
        }
    }

    fn add(&mut self, node: Option<NodeId>, frames: Vec<Vec<TaskFingerprint>>) {
        let position = self.nodes.len() as u32;
        self.nodes.push(node);
        for fingerprint in frames.into_iter().take(FRAMES_MAX).flatten() {
            self.holders.entry(fingerprint).or_default().push(position);
        }
    }

    /// Returns the nodes that have any of these tasks.
    pub(crate) fn holders_of_any(&self, tasks: &[TaskId]) -> NodeOrSelfSet {
        let positions = tasks.iter().flat_map(|task| self.holder_positions(task));
        let node = |position: &u32| self.nodes[*position as usize];
        positions.map(node).collect()
    }

    fn holder_positions(&self, task: &TaskId) -> &[u32] {
        let positions = self.holders.get(&TaskFingerprint::of(task));
        positions.map_or(&[], Vec::as_slice)
    }

    /// Returns the entries of each of `manifests` that at least one node has. Only one holder is
    /// asked for each manifest. If that holder does not reply, the manifest is left out, and
    /// `lacks_replies` is set.
    pub(crate) async fn read_manifests(
        &mut self,
        content: &NodeBlobs,
        members: &MemberClient,
        manifests: BTreeMap<TaskId, ContentDescriptor>,
    ) -> BTreeMap<TaskId, ManifestEntries> {
        let mut by_holder: BTreeMap<Option<NodeId>, Vec<(TaskId, ContentDescriptor)>> =
            BTreeMap::new();
        for (rotation, (task, manifest)) in manifests.into_iter().enumerate() {
            if let Some(holder) = self.choose_holder(&task, rotation) {
                by_holder.entry(holder).or_default().push((task, manifest));
            }
        }
        let own_manifests = by_holder.remove(&None).unwrap_or_default();
        let found = Mutex::new(BTreeMap::new());
        let found_ref = &found;
        let by_holder_ref = &by_holder;
        let ask = |member: Member| async move {
            for group in by_holder_ref
                .get(&Some(member.id))?
                .chunks(MANIFESTS_PER_REQUEST_MAX)
            {
                let question = ReadManifests(group.to_vec());
                let entries = ask_for_list(members, member, &question).await?;
                lock(found_ref).extend(entries);
            }
            Some(())
        };
        let (own_entries, replies) = tokio::join!(
            read_own_manifests(content, own_manifests),
            members.query_all(REPLY_TIMEOUT, ask)
        );
        self.lacks_replies |= replies.len() < by_holder.len();
        let mut found = std::mem::take(&mut *lock(&found));
        found.extend(own_entries);
        found
    }

    /// Returns the node that reads a manifest. That is this node, as `Some(None)`, if it has the
    /// manifest. Otherwise `rotation` selects one of the holders, which spreads the reads over
    /// them. Returns `None` if no node has the manifest.
    fn choose_holder(&self, task: &TaskId, rotation: usize) -> Option<Option<NodeId>> {
        let positions = self.holder_positions(task);
        let node = |position: u32| self.nodes[position as usize];
        // This node was added first, so it is the first holder if it is one at all.
        match node(*positions.first()?) {
            None => Some(None),
            Some(_) => Some(node(positions[rotation % positions.len()])),
        }
    }
}

/// Returns the fingerprints of this node's complete tasks, in groups that fit into a frame.
pub(crate) fn own_fingerprints(content: &NodeBlobs) -> Vec<Vec<TaskFingerprint>> {
    let tasks = content.complete_tasks();
    let frame = |tasks: &[TaskId]| tasks.iter().map(TaskFingerprint::of).collect();
    let frames = tasks.chunks(FINGERPRINTS_PER_FRAME_MAX).take(FRAMES_MAX);
    frames.map(frame).collect()
}

/// Returns the entries of each of `manifests` that is complete on this node.
pub(crate) async fn read_own_manifests(
    content: &NodeBlobs,
    manifests: Vec<(TaskId, ContentDescriptor)>,
) -> Vec<(TaskId, ManifestEntries)> {
    let mut found = Vec::new();
    for (task, manifest) in manifests {
        if let Some(entries) = content.manifest_entries(task, manifest).await
            && entries.len() <= ENTRIES_PER_MANIFEST_MAX
        {
            found.push((task, entries));
        }
    }
    found
}
