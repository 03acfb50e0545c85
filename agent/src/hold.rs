//! Makes this node hold the images, models and files that the configuration's section `hold` lists.
//! To *hold* content is to have it on the node at all times, either pinned in the cache or as a
//! *folder* of plain files that pods can mount. Each listed item is an *entry*. An entry *selects*
//! a node if its `nodes` match that node's labels. A *revision* is one version of its content, such
//! as a model's commit.
//!
//! Each agent acts alone, as a client of its own proxy with the entry's credentials. The nodes
//! share their downloads through the swarm, so the upstream sends each blob once.
//!
//! | module | purpose |
//! |---|---|
//! | `entry` | the loop that fetches, checks and refreshes one entry |
//! | `context` | the state that all entries share, and their errors |
//! | `labels` | decides whether an entry selects this node |
//! | `credentials` | reads an entry's credentials |
//! | `model`, `resume` | fetch a model's revision; request only the files that are missing |
//! | `cached` | holds an image, or an entry without `folder`, by pinning it in the cache |
//! | `folder`, `download` | hold an entry as a directory of plain files; write one such file |
//! | `disk`, `record` | the layout of the folders on disk; what an entry has fetched |
//! | `mounts`, `upkeep` | the revisions that pods use; delete the other old ones, and scrub |
//! | `status`, `view` | the state of each entry on this node; on all nodes |
//! | `list` | applies a change of the list itself |

mod cached;
mod context;
mod credentials;
mod disk;
mod download;
mod entry;
mod folder;
mod labels;
mod list;
mod model;
mod mounts;
mod record;
mod resume;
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
use self::mounts::MountTable;
pub use self::status::{HoldList, HoldStatus};
pub(crate) use self::view::{EntryView, views};
use crate::preheat::PreheatContext;

/// Maintains the entries for as long as the future is polled, and removes those that are no longer
/// listed. Blocking work on the disk is spawned on `jobs`, so that the agent can wait for it before
/// the agent that replaces it starts. Entries are downloaded through `preheats`, as a preheat is.
///
/// `follows_file` is set if the list comes from a mounted ConfigMap. The agent then deletes no
/// entry's files before it has read the ConfigMap again. The reason is that this agent may be
/// taking over again from a failed successor. It then starts with an old list, although the
/// successor may already have fetched the entries of a newer one.
pub fn run(
    config: &Config,
    follows_file: bool,
    status: Arc<HoldStatus>,
    preheats: PreheatContext,
    jobs: TaskTracker,
) -> impl Future<Output = ()> + Send + use<> {
    let root = config.cache.held_folders_dir.clone();
    let root = root.unwrap_or_else(|| config.cache.dir.join("folders"));
    let store = preheats.store.clone();
    let evict_for = move |directory: &Path, bytes| store.evict_for_directory(directory, bytes);
    let mount_table = MountTable(config.cache.mount_table.clone());
    let disk = FolderDisk::new(
        root,
        config.cache.min_free,
        Box::new(evict_for),
        mount_table,
    );
    let scrub_interval = config.cache.scrub_interval;
    let context = Arc::new(HoldContext::new(preheats, status, disk, jobs));
    // `wanted` has the newest list, and `entries` returns the entries of the applied one.
    let mut wanted = context.status.wanted.subscribe();
    let mut running = start(&context, &context.status.entries());
    async move {
        let follow_list = async {
            if !follows_file {
                list::remove_unlisted(&context).await;
            }
            // `HoldStatus` owns the sender, so the receiver never fails.
            while drive_until(&mut running, wanted.changed()).await.is_ok() {
                let list = wanted.borrow_and_update().clone();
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

/// Restores the entries' states from the disk, and creates their futures. Blocking.
fn start(context: &Arc<HoldContext>, entries: &[HoldEntry]) -> Vec<RunningEntry> {
    list::prepare_disk(context, entries);
    let start = |entry: &HoldEntry| RunningEntry {
        entry: entry.clone(),
        future: Box::pin(HeldEntry::restore(context.clone(), entry.clone()).maintain()),
    };
    entries.iter().map(start).collect()
}

/// Applies a new list. It stops the entries that have changed or are gone, and starts the changed
/// and new ones.
async fn apply_list(context: &Arc<HoldContext>, running: &mut Vec<RunningEntry>, list: HoldList) {
    let stopped = running.extract_if(.., |current| !list.entries.contains(&current.entry));
    let stopped = Vec::from_iter(stopped.map(|current| current.entry.name));
    let mut starting = list.entries.to_vec();
    starting.retain(|entry| running.iter().all(|current| current.entry != *entry));
    for name in &stopped {
        // `None` removes the state of the entry.
        context.status.set_entry_state(name, None);
    }
    context.status.set_applied(list);
    if !stopped.is_empty() || !starting.is_empty() {
        tracing::info!("the entries of hold have changed");
    }

    let restart = async {
        // A stopped entry's work on the disk may still be running. That work must not make the
        // entry's folder visible to pods after the new list has hidden the folder.
        context.finish_disk_work().await;
        let shared = context.clone();
        let started = context
            .run_disk_work(move |_| Ok(start(&shared, &starting)))
            .await;
        list::remove_unlisted(context).await;
        started.unwrap_or_default()
    };
    let started = drive_until(running, restart).await;
    running.extend(started);
    // The pins of the entries that are gone are removed only now. If an entry was merely renamed,
    // its blobs are pinned under the new name by now, and so are never open to eviction.
    for name in &stopped {
        if running.iter().all(|current| current.entry.name != *name) {
            // The empty list replaces the entry's pins.
            cached::replace_pins(context, name, &[]);
        }
    }
}

/// Polls the `running` entries until `work` is done.
async fn drive_until<T>(running: &mut [RunningEntry], work: impl Future<Output = T>) -> T {
    let follow = async {
        join_all(running.iter_mut().map(|current| &mut current.future)).await;
        // An entry's future never ends, so this is only reached if there are no entries.
        std::future::pending().await
    };
    tokio::select! {
        done = work => done,
        never = follow => never,
    }
}
