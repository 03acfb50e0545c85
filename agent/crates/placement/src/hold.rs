//! Makes this node hold the images, models and files that the configuration's section `hold` lists.
//! To *hold* content is to have it on the node at all times, either pinned in the cache or as a
//! *folder* of plain files that pods can mount. Each listed item is an *entry*. An entry *selects*
//! a node if its `nodes` match that node's labels. A *revision* is one version of its content, such
//! as a model's commit.
//!
//! Each selected node gives the reconciler an order of its own, with the entry's credentials. The
//! nodes share their downloads through the swarm, so the upstream sends each blob once.
//!
//! | module | purpose |
//! |---|---|
//! | `entry` | the loop that fetches, checks and refreshes one entry |
//! | `context` | the state that all entries share |
//! | `selection`, `labels` | decide whether an entry selects this node |
//! | `ids` | the hashes that identify an entry |
//! | `credentials` | reads an entry's credentials |
//! | `resume` | requests only the files of a revision that are missing |
//! | `cached` | holds an image, or an entry that wants no folder, by pinning it in the cache |
//! | `folder`, `download`, `staging` | hold an entry as a folder; request one of its files; write it |
//! | `archive` | replaces an artifact's tar archives by their files |
//! | `copy`, `offer` | take a version from the node's old revisions or from a member; offer one |
//! | `pool` | has the nodes of an entry change their version together |
//! | `disk`, `record` | the layout of the folders on disk; what an entry has fetched |
//! | `mounts` | finds the revisions that pods have mounted |
//! | `upkeep` | deletes old revisions (*sweeping*), and checks the files for damage (*scrubbing*) |
//! | `status`, `view` | the state of each entry on this node; on all nodes |
//! | `list` | prepares the disk for a changed list of entries, and removes unlisted ones |

mod archive;
mod cached;
mod context;
mod copy;
mod credentials;
mod disk;
mod download;
mod entry;
mod folder;
mod ids;
mod labels;
mod list;
mod mounts;
mod offer;
mod pool;
pub mod question;
mod record;
mod resume;
mod selection;
mod staging;
mod status;
mod upkeep;
mod view;

use std::path::Path;
use std::sync::Arc;

use darter_config::Config;
use darter_config::hold::HoldEntry;
use futures_util::future::{BoxFuture, join_all};
use tokio_util::task::TaskTracker;

use self::context::HoldContext;
use self::disk::FolderDisk;
use self::entry::HeldEntry;
use self::mounts::MountTableSource;
pub use self::status::{HoldList, HoldStatus};
pub use self::view::{EntryView, collect_entry_views};
use crate::reconciler::Reconciler;

/// Maintains the entries for as long as the returned future is polled, and removes those that are
/// no longer listed. Blocking work on the disk is spawned on `disk_jobs`, so that this agent can
/// wait for that work to end before its successor starts.
///
/// If the list of entries comes from a mounted ConfigMap, unlisted entries are not removed at the
/// start, but only once the agent has read the ConfigMap again. The reason is that this agent may
/// be a retired one that takes over again because its successor has failed. It then starts with its
/// old list, which would make it delete the entries that the successor has fetched for a newer
/// list.
pub fn run(
    config: &Config,
    is_list_from_config_map: bool,
    status: Arc<HoldStatus>,
    reconciler: Arc<Reconciler>,
    disk_jobs: TaskTracker,
) -> impl Future<Output = ()> + Send + use<> {
    let root = config.cache.held_folders_dir.clone();
    let root = root.unwrap_or_else(|| config.cache.dir.join("folders"));
    let store = reconciler.store.clone();
    // Evicts blobs from the cache, to free `bytes` for a folder on the same file system.
    let evict_from_cache =
        move |directory: &Path, bytes| store.evict_for_directory(directory, bytes);
    let mount_table = MountTableSource(config.cache.mount_table.clone());
    let disk = FolderDisk::new(
        root,
        config.cache.min_free,
        Box::new(evict_from_cache),
        mount_table,
    );
    let scrub_interval = config.cache.scrub_interval;
    let context = Arc::new(HoldContext::new(reconciler, status, disk, disk_jobs));
    // `status.wanted` has the newest list, and `status.entries()` returns the list that is
    // currently applied.
    let mut wanted_list = context.status.wanted.subscribe();
    let mut running = start_entries(&context, &context.status.entries());
    async move {
        let follow_list = async {
            if !is_list_from_config_map {
                list::remove_unlisted(&context).await;
            }
            // `HoldStatus` owns the sender, so the receiver never fails.
            while poll_entries_until(&mut running, wanted_list.changed())
                .await
                .is_ok()
            {
                let list = wanted_list.borrow_and_update().clone();
                apply_list(&context, &mut running, list).await;
            }
        };
        tokio::join!(
            follow_list,
            upkeep::keep_sweeping(&context),
            upkeep::keep_scrubbing(&context, scrub_interval)
        );
    }
}

/// An entry, and the future that maintains it. Dropping the future stops the entry.
struct RunningEntry {
    entry: HoldEntry,
    future: BoxFuture<'static, ()>,
}

/// Restores the entries' states from the disk, and creates their futures. This does blocking IO.
fn start_entries(context: &Arc<HoldContext>, entries: &[HoldEntry]) -> Vec<RunningEntry> {
    list::prepare_disk(context, entries);
    let start_entry = |entry: &HoldEntry| RunningEntry {
        entry: entry.clone(),
        future: Box::pin(HeldEntry::restore(context.clone(), entry.clone()).maintain()),
    };
    entries.iter().map(start_entry).collect()
}

/// Applies a new list. It stops the entries that have changed or are gone, and starts the changed
/// and new ones.
async fn apply_list(context: &Arc<HoldContext>, running: &mut Vec<RunningEntry>, list: HoldList) {
    let stopped = running.extract_if(.., |active| !list.entries.contains(&active.entry));
    let stopped_names = Vec::from_iter(stopped.map(|active| active.entry.name));
    let mut starting = list.entries.to_vec();
    starting.retain(|entry| running.iter().all(|active| active.entry != *entry));
    for name in &stopped_names {
        // `None` removes the state of the entry.
        context.status.set_entry_state(name, None);
    }
    context.status.set_applied(list);
    if !stopped_names.is_empty() || !starting.is_empty() {
        tracing::info!("the `hold` list has changed");
    }

    let start_new_and_remove_unlisted = async {
        // If an entry now names other content, `start_entries` hides its old folder from new pods.
        // The stopped entry's work on the disk has to end first, or it could make that folder
        // visible again.
        context.finish_disk_work().await;
        let context_on_disk_thread = context.clone();
        let started = context
            .run_disk_work(move |_| Ok(start_entries(&context_on_disk_thread, &starting)))
            .await;
        list::remove_unlisted(context).await;
        started.unwrap_or_default()
    };
    let started = poll_entries_until(running, start_new_and_remove_unlisted).await;
    running.extend(started);
    // The pins of the entries that are gone are removed only now. If an entry was merely renamed,
    // its blobs are pinned under the new name by now, and so are never open to eviction.
    for name in &stopped_names {
        if running.iter().all(|active| active.entry.name != *name) {
            // Replacing the entry's pins with an empty list removes them.
            cached::replace_pins_and_check_cached(context, name, &[]);
        }
    }
}

/// Polls the `running` entries until `work` is done.
async fn poll_entries_until<T>(running: &mut [RunningEntry], work: impl Future<Output = T>) -> T {
    let poll_entries = async {
        join_all(running.iter_mut().map(|active| &mut active.future)).await;
        // An entry's future never ends, so this is only reached if there are no entries.
        std::future::pending().await
    };
    tokio::select! {
        done = work => done,
        never = poll_entries => never,
    }
}
