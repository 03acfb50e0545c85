//! The cache: blobs by digest, whole or in part, on disk.
//!
//! In the order of a piece's way: `partial` (files, written in place) under names that `directory` computes, after `verify` has
//! compared the bytes; `journal` remembers them; `memory` keeps for some seconds what most ask for again, while the blob is not
//! whole; `read` streams them out in order, through `buffers`; `publish` moves a blob whose whole digest matched, or throws it
//! out; `recover` finds all of it again, from the files that `listing` names; `evict` makes room; `upkeep` has an eye on the
//! disk. `scrub` compares what lies there. `borrowed` gives others what a container runtime keeps. `blob` is what the rest of the
//! agent holds of one blob, `state` what is known of it in memory.
//!
//! Invariants:
//!
//! - bytes leave through a [`Reader`] or [`Blob::piece`] only after `verify` compared them, and no byte of a blob that is
//!   known to be poisoned does;
//! - a record is in the journal only after its piece was handed to the kernel, and a piece is readable only after that;
//! - a blob is under `blobs/` only if its whole digest matched;
//! - a blob that anybody holds an `Arc` of is not evicted.
//!
//! Not here: signatures (checked before a piece comes here), the network, and whether a client may have the blob.

mod blob;
mod borrowed;
mod buffers;
mod directory;
mod error;
mod evict;
mod journal;
mod listing;
mod memory;
mod partial;
mod publish;
mod read;
mod recover;
mod scrub;
mod state;
#[cfg(test)]
mod tests;
mod upkeep;
pub mod verify;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::{Duration, Instant, SystemTime};

use darter_tracker::{Bitmap, Geometry, TaskId};
use tokio::sync::broadcast;
use tokio_util::task::TaskTracker;

pub use self::blob::Blob;
pub use self::borrowed::Lent;
pub use self::error::StoreError;
pub use self::evict::{RELAY_BYTES, Space};
pub use self::read::Reader;
pub use self::state::{Outcome, Progress};
pub use self::upkeep::Health;
pub use self::verify::Hashed;

use self::buffers::Buffers;
pub use self::directory::objection;
use self::directory::{Directory, Place};
use self::evict::{Candidate, Limits};
use self::memory::Memory;
use self::partial::Files;
use self::state::State;
use darter_common::lock::lock;
use darter_common::metrics::Metrics;
use darter_common::readable::Size;

/// Removed tasks that a slow listener may lag behind: more than a sweep takes out of an ordinary cache. Whoever lags
/// further is told so, and announces anew what [`Store::tasks`] says.
const REMOVED_BACKLOG: usize = 1024;

/// What an agent keeps in memory of what has just come: a quarter of what it may take in all. Two layers of 16 MiB, so that one which
/// clients still read is not read from its file again because the next has begun.
pub const MEMORY_BYTES: u64 = 32 * 1024 * 1024;

/// How long the syncing of whole blobs may be put off while others are being fetched: as long as the kernel lets written bytes
/// wait before it writes them to the disk by itself. Then they are synced whoever is waiting for the disk. A power cut before
/// that costs the pieces that were not on the disk yet.
pub const PUT_OFF: Duration = Duration::from_secs(30);

/// Files of a blob that was used so short a time ago are taken for being there.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

/// How the cache is to be kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The directory; made if it is missing, refused if it is not ours alone.
    pub dir: PathBuf,
    /// Where a container runtime keeps blobs, which are given to others from there.
    pub runtime_blobs: Option<PathBuf>,
    /// What all blobs together may take, partial ones counted whole. 0 means that nothing is cached.
    pub max_size: Space,
    /// What stays free on the file system.
    pub min_free: Space,
    /// Bytes that may be here for others although both are reached, for as long as the nodes of a rollout ask for them. Nothing if
    /// `max_size` is.
    pub relay_bytes: u64,
    /// How long a blob is kept that nobody uses.
    pub idle: Duration,
    /// Give nothing to readers before the whole blob has matched its digest.
    pub verify_before_stream: bool,
    /// Bytes of pieces that are kept in memory after they came.
    pub memory_bytes: u64,
    /// How long the syncing of whole blobs may be put off while others are being fetched.
    pub put_off: Duration,
}

impl Settings {
    fn limits(&self, total_bytes: u64) -> Limits {
        let [max_bytes, min_free_bytes] =
            [self.max_size, self.min_free].map(|space| space.bytes(total_bytes));
        let relay_bytes = if max_bytes == 0 { 0 } else { self.relay_bytes };
        Limits {
            relay_bytes,
            max_bytes,
            min_free_bytes,
            idle: self.idle,
        }
    }
}

/// What has become of a blob that was to be removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Removal {
    /// It is gone, and [`Store::removed`] tells of it.
    Done,
    /// A pull, an upload or a client uses it. Nothing was changed.
    InUse,
    /// The cache does not have it. A container runtime may.
    NotHeld,
}

/// The cache of one agent.
pub struct Store {
    context: Arc<Context>,
    index: Mutex<BTreeMap<TaskId, Arc<Blob>>>,
    removed: broadcast::Sender<TaskId>,
    /// Why nothing can be written.
    fault: Mutex<Option<String>>,
    /// Whether it was said that others have filled the disk.
    is_crowded: AtomicBool,
    /// The blobs of kept images.
    pinned: Mutex<BTreeSet<TaskId>>,
}

/// What the store shares with its blobs.
struct Context {
    store: Weak<Store>,
    settings: Settings,
    directory: Directory,
    metrics: Arc<Metrics>,
    /// What has just come.
    memory: Memory,
    /// For what clients read.
    buffers: Arc<Buffers>,
    /// Whose turn it is to be synced.
    publishing: tokio::sync::Mutex<()>,
    /// Everything that runs on blocking threads, or waits to.
    jobs: TaskTracker,
    /// Long jobs end after the piece that they are at.
    stopping: AtomicBool,
    /// Since when the store is being closed.
    closing: OnceLock<Instant>,
    /// Taken by whoever makes, moves or removes files, and before the index where both are needed.
    disk: Mutex<()>,
}

impl Context {
    /// Runs `work` on a blocking thread, for whose end a closing store waits.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        self.jobs
            .spawn_blocking(work)
            .await
            .map_err(|_| StoreError::Stopped)
    }
}

impl Store {
    /// Opens the cache and finds what is in it. Blocking: it reads what partial blobs there are, for 2 s at most, and
    /// the names of all others.
    ///
    /// A disk that cannot be read or written is no error: nothing is cached until it can be.
    ///
    /// # Errors
    /// If the directory is used by another process, or is open to other users.
    pub fn open(settings: Settings, metrics: Arc<Metrics>) -> Result<Arc<Self>, StoreError> {
        let store = Arc::new_cyclic(|store| {
            let context = Context {
                store: store.clone(),
                directory: Directory::new(&settings.dir, settings.runtime_blobs.as_deref()),
                metrics,
                memory: Memory::new(settings.memory_bytes),
                buffers: Arc::default(),
                publishing: tokio::sync::Mutex::default(),
                jobs: TaskTracker::new(),
                stopping: AtomicBool::new(false),
                closing: OnceLock::new(),
                disk: Mutex::new(()),
                settings,
            };
            Self {
                context: Arc::new(context),
                index: Mutex::default(),
                removed: broadcast::Sender::new(REMOVED_BACKLOG),
                fault: Mutex::default(),
                is_crowded: AtomicBool::new(false),
                pinned: Mutex::default(),
            }
        });
        let opened = {
            let _disk = lock(&store.context.disk);
            store.try_disk()
        };
        match opened {
            Err(error) if error.is_disk() => store.note(Some(&error)),
            opened => opened?,
        }
        Ok(store)
    }

    /// The blob of a task, whole or in part, which counts as a use of it. One whose files somebody removed is not found.
    #[must_use]
    pub fn find(&self, task: &TaskId) -> Option<Arc<Blob>> {
        let blob = lock(&self.index).get(task).map(Arc::clone)?;
        if blob.look(|state| state.idle(Instant::now())) > LOOK_AGAIN && !blob.is_there() {
            return None;
        }
        self.used(&blob);
        Some(blob)
    }

    /// The blob of a task, to be written: what is held of it already, or an empty partial that has taken its room on the
    /// disk, for which others may have been evicted. A complete blob of that length is given back however it is cut.
    ///
    /// Some system calls, which block for as long as unlinking and allocating take.
    ///
    /// # Errors
    /// [`StoreError::Full`] if there is no room, and then nothing was evicted; [`StoreError::Unwritable`] if the disk
    /// fails; [`StoreError::Geometry`] if it is held with another cut and in use; [`StoreError::Poisoned`] if it has to
    /// be discarded first.
    pub fn create(&self, task: &TaskId, geometry: Geometry) -> Result<Arc<Blob>, StoreError> {
        let _disk = lock(&self.context.disk);
        match self.look_after() {
            // What is evicted makes room.
            Ok(()) | Err(StoreError::Full { .. }) => {}
            Err(error) => return Err(error),
        }
        if let Some(blob) = self.resume(task, geometry)? {
            self.used(&blob);
            return Ok(blob);
        }
        self.make_room(geometry.length())?;
        drop(Files::create(&self.context.directory, *task, geometry)?);
        let held = Bitmap::new(geometry.pieces());
        let blob = Arc::new(Blob::new(
            &self.context,
            *task,
            geometry,
            held,
            Place::Partial,
            Duration::ZERO,
        ));
        lock(&self.index).insert(*task, Arc::clone(&blob));
        Ok(blob)
    }

    /// Forgets a blob and removes its files, whoever uses it: readers get [`StoreError::Gone`], or
    /// [`StoreError::Poisoned`] if that is what it was. [`Self::removed`] does not tell of it, since the caller knows.
    pub fn discard(&self, task: &TaskId) {
        let _disk = lock(&self.context.disk);
        let blob = lock(&self.index).remove(task);
        if let Some(blob) = blob {
            self.erase(&blob);
        }
    }

    /// Evicts one blob because somebody wants it gone, unless it is being used.
    pub fn remove(&self, task: &TaskId) -> Removal {
        let _disk = lock(&self.context.disk);
        let mut removal = Removal::NotHeld;
        let choose = |candidates: Vec<Candidate>| {
            match candidates.iter().find(|candidate| candidate.task == *task) {
                Some(candidate) if candidate.in_use => removal = Removal::InUse,
                Some(_) => removal = Removal::Done,
                None => {}
            }
            if removal == Removal::Done {
                vec![*task]
            } else {
                Vec::new()
            }
        };
        self.evict(choose, Instant::now());
        removal
    }

    /// Pins these blobs in the place of those that were pinned. A pinned blob goes only when others have filled the disk.
    pub fn pin(&self, tasks: BTreeSet<TaskId>) {
        *lock(&self.pinned) = tasks;
    }

    /// Whether pinned blobs may take so many bytes in all: half of the cache, and nothing of what has to stay free.
    #[must_use]
    pub fn may_pin(&self, bytes: u64) -> bool {
        let (limits, free_bytes) = self.limits();
        let held: u64 = lock(&self.index)
            .values()
            .map(|blob| blob.allocated_bytes())
            .sum();
        bytes <= limits.max_bytes / 2
            && bytes.saturating_add(limits.min_free_bytes) <= free_bytes.saturating_add(held)
    }

    /// Whether readers get nothing of a blob before all of it has matched its digest.
    #[must_use]
    pub fn verifies_before_stream(&self) -> bool {
        self.context.settings.verify_before_stream
    }

    /// What may be given to others: every blob with its cut and the pieces that are there.
    #[must_use]
    pub fn tasks(&self) -> Vec<(TaskId, Geometry, Bitmap)> {
        let index = lock(&self.index);
        let tasks = index
            .values()
            .map(|blob| (*blob.task(), *blob.geometry(), blob.held()));
        tasks.filter(|(_, _, held)| !held.is_empty()).collect()
    }

    /// The cut of one of them and its pieces, which is no use of it.
    #[must_use]
    pub fn look(&self, task: &TaskId) -> Option<(Geometry, Bitmap)> {
        lock(&self.index)
            .get(task)
            .map(|blob| (*blob.geometry(), blob.held()))
    }

    /// The tasks that are evicted, or whose files were removed from outside, from now on.
    #[must_use]
    pub fn removed(&self) -> broadcast::Receiver<TaskId> {
        self.removed.subscribe()
    }

    /// Evicts what nobody has used for too long and what is over the limits. To be called every few seconds.
    pub async fn sweep(self: &Arc<Self>) {
        let store = Arc::clone(self);
        // It fails only when the runtime is shutting down.
        drop(
            self.context
                .jobs
                .spawn_blocking(move || store.sweep_at(Instant::now()))
                .await,
        );
    }

    /// [`Self::sweep`] as if it were `now`. Blocking.
    pub fn sweep_at(&self, now: Instant) {
        self.context.memory.sweep(now);
        let _disk = lock(&self.context.disk);
        let usable = self.look_after();
        self.forget_missing();
        if matches!(usable, Err(StoreError::Unwritable { .. })) {
            // What would be evicted could not be removed.
            return;
        }
        self.note_room();
        self.note_uses();
        let (limits, free_bytes) = self.limits();
        self.evict(
            |candidates| evict::overdue(candidates, &limits, free_bytes),
            now,
        );
    }

    /// Ends what runs in the background and waits for it; of whole blobs whose syncing was put off, no more are begun with after some
    /// seconds. Blobs that are still used can be used on, but their whole digest does not get any further.
    pub async fn close(&self) {
        self.context.closing.get_or_init(Instant::now);
        self.context.stopping.store(true, Ordering::Relaxed);
        self.context.jobs.close();
        self.context.jobs.wait().await;
    }

    /// The blob that is there already, if it can be gone on with; one that cannot and that nobody uses is removed.
    fn resume(&self, task: &TaskId, geometry: Geometry) -> Result<Option<Arc<Blob>>, StoreError> {
        let mut index = lock(&self.index);
        let Some(blob) = index.get(task) else {
            return Ok(None);
        };
        let held = *blob.geometry();
        let outcome = blob.look(|state| state.outcome());
        if outcome == Outcome::Poisoned {
            return Err(StoreError::Poisoned);
        }
        if !blob.is_there() {
            drop(index);
            self.take_out(task);
            return Ok(None);
        }
        if held == geometry || (outcome == Outcome::Complete && held.length() == geometry.length())
        {
            return Ok(Some(Arc::clone(blob)));
        }
        if outcome == Outcome::Complete || in_use(blob) {
            return Err(StoreError::Geometry { held });
        }
        if let Some(blob) = index.remove(task) {
            drop(index);
            self.erase(&blob);
        }
        Ok(None)
    }

    /// The limits, and the bytes that are free, on the disk as it is now: it may have been mounted, or have grown, since the
    /// start. One that does not say how large it is counts as endless and empty.
    fn limits(&self) -> (Limits, u64) {
        let (total_bytes, free_bytes) = self
            .context
            .directory
            .size()
            .unwrap_or((u64::MAX, u64::MAX));
        (self.context.settings.limits(total_bytes), free_bytes)
    }

    /// Evicts until a blob of `wanted` bytes fits. The disk is locked.
    fn make_room(&self, wanted: u64) -> Result<(), StoreError> {
        let (limits, free_bytes) = self.limits();
        let mut fits = true;
        self.evict(
            |candidates| {
                let gone = evict::room_for(wanted, candidates, &limits, free_bytes);
                fits = gone.is_some();
                gone.unwrap_or_default()
            },
            Instant::now(),
        );
        if fits {
            return Ok(());
        }
        let Limits {
            max_bytes,
            min_free_bytes,
            ..
        } = limits;
        let reason = format!(
            "cache.max_size is {}; {} are free on the disk of {}, of which cache.min_free leaves {} to others",
            Size(max_bytes),
            Size(free_bytes),
            self.context.directory.path().display(),
            Size(min_free_bytes)
        );
        Err(StoreError::Full {
            bytes: wanted,
            reason,
        })
    }

    /// Evicts those that `choose` names. The disk is locked.
    fn evict(&self, choose: impl FnOnce(Vec<Candidate>) -> Vec<TaskId>, now: Instant) {
        let gone: Vec<Arc<Blob>> = {
            // Under this lock nobody can get hold of a blob that nobody holds.
            let mut index = lock(&self.index);
            let pinned = lock(&self.pinned);
            let own = index.values().filter(|blob| !blob.is_borrowed());
            let candidates = own.map(|blob| Candidate {
                task: *blob.task(),
                bytes: blob.allocated_bytes(),
                idle: blob.look(|state| state.idle(now)),
                in_use: in_use(blob),
                pinned: pinned.contains(blob.task()),
                void: blob.look(|state| state.outcome()) == Outcome::Poisoned,
            });
            let chosen = choose(candidates.collect());
            chosen
                .iter()
                .filter_map(|task| index.remove(task))
                .collect()
        };
        for blob in gone {
            self.erase(&blob);
            self.context.metrics.evictions.inc();
            // Without a listener there is nobody to tell.
            let _ = self.removed.send(*blob.task());
            tracing::debug!(task = %blob.task(), "evicted");
        }
    }

    /// Removes the files of a blob that is out of the index. The disk is locked.
    fn erase(&self, blob: &Blob) {
        let place = blob.look(|state| state.place);
        blob.change(State::leave);
        blob.context.memory.forget_all(blob.id);
        if let Err(error) = self.context.directory.remove(place, blob.task().digest()) {
            tracing::warn!(task = %blob.task(), %error, "a file of the cache could not be removed");
        }
    }

    /// Tells the disk which blobs were used, so that a restart knows their order roughly. The disk is locked.
    fn note_uses(&self) {
        let used: Vec<_> = {
            let index = lock(&self.index);
            let used = index.values().filter(|blob| blob.look(State::take_used));
            used.map(|blob| (*blob.task(), blob.look(|state| state.place)))
                .collect()
        };
        for (task, place) in used {
            let noted = self
                .context
                .directory
                .open_pair(place, task.digest())
                .and_then(|(_, journal)| journal.set_modified(SystemTime::now()));
            if let Err(error) = noted {
                tracing::debug!(%task, %error, "the use of a blob could not be noted");
            }
        }
    }

    fn used(&self, blob: &Arc<Blob>) {
        blob.look(State::touch);
        // A partial that was found after a restart may be whole, or have a prefix that is not hashed yet.
        verify::kick(blob);
    }

    /// Whether blobs are being written.
    pub fn is_fetching(&self) -> bool {
        let index = lock(&self.index);
        index
            .values()
            .any(|blob| in_use(blob) && blob.look(|state| state.outcome()) == Outcome::Incomplete)
    }

    /// Whether `blob` is the one that is known under its name.
    fn knows(&self, blob: &Blob) -> bool {
        lock(&self.index)
            .get(blob.task())
            .is_some_and(|known| std::ptr::eq(Arc::as_ptr(known), blob))
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.context.stopping.store(true, Ordering::Relaxed);
    }
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Store")
            .field("settings", &self.context.settings)
            .finish_non_exhaustive()
    }
}

/// Whether anybody but the index holds the blob. The index must be locked.
fn in_use(blob: &Arc<Blob>) -> bool {
    Arc::strong_count(blob) > 1
}
