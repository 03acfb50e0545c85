//! One cached blob, whole or in part.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use darter_common::lock::lock;
use darter_common::metrics::PieceOrigin;
use darter_tracker::{Bitmap, Geometry, PieceIndex, PieceProof, TaskId};
use tokio::sync::{oneshot, watch};

use super::directory::Place;
use super::error::StoreError;
use super::memory::BlobId;
use super::partial::{Files, Left};
use super::state::{Outcome, Progress, State};
use super::verify::{self, Hashed, VerifiedPiece};
use super::{Context, publish};

/// One blob of the cache.
///
/// An `Arc<Blob>` is a hold: as long as anybody but the store has one (a pull, an upload, a [`Reader`](super::Reader)),
/// the blob is not evicted.
pub struct Blob {
    pub(super) id: BlobId,
    task: TaskId,
    geometry: Geometry,
    state: Mutex<State>,
    progress: watch::Sender<Progress>,
    /// The open files, while somebody uses them. Held locked while they are opened or moved.
    pub(super) files: Mutex<Weak<Files>>,
    /// Held while a piece is written: the kernel lets one write to a file at a time, and has the others spin. Also while one is
    /// dropped, so that nobody writes it before its record is gone.
    pub(super) writing: Mutex<()>,
    /// What is known of the files since they were open last.
    left: Arc<Left>,
    pub(super) context: Arc<Context>,
}

impl Blob {
    /// A blob whose files are at `place` and hold the pieces `held`, last used `idle` ago.
    pub(super) fn new(
        context: &Arc<Context>,
        task: TaskId,
        geometry: Geometry,
        held: Bitmap,
        place: Place,
        idle: Duration,
    ) -> Self {
        let state = State::new(*task.digest(), geometry, held, place, idle);
        Self {
            id: context.memory.name(),
            task,
            geometry,
            progress: watch::Sender::new(state.progress()),
            state: Mutex::new(state),
            files: Mutex::new(Weak::new()),
            writing: Mutex::default(),
            left: Arc::default(),
            context: Arc::clone(context),
        }
    }

    /// What the blob is the bytes of.
    #[must_use]
    pub fn task(&self) -> &TaskId {
        &self.task
    }

    /// How it is cut.
    #[must_use]
    pub fn geometry(&self) -> &Geometry {
        &self.geometry
    }

    /// The pieces that are there. Empty for a poisoned blob and for one that is gone: nothing of it may be given out.
    #[must_use]
    pub fn held(&self) -> Bitmap {
        self.look(|state| match state.usable() {
            Ok(()) => state.held().clone(),
            Err(_) => Bitmap::new(self.geometry.pieces()),
        })
    }

    /// How far the blob is. The receiver sees the present value at once and every later one at least in its last form.
    pub fn state(&self) -> watch::Receiver<Progress> {
        self.progress.subscribe()
    }

    /// Who vouches for what: for the pieces that are held, or, after [`Outcome::Poisoned`], for those that were; the
    /// latter are given once. Empty if the journal cannot be read.
    ///
    /// Reads the journal, some 170 bytes a piece, while nothing else happens on the thread; it is for the rare occasion
    /// that somebody is to be blamed.
    #[must_use]
    pub fn proofs(&self) -> Vec<(PieceIndex, PieceProof)> {
        if self.look(|state| state.outcome()) == Outcome::Poisoned {
            return self.look(|state| std::mem::take(&mut state.blame));
        }
        let held = self.held();
        let read = self.files().and_then(|files| {
            files
                .proofs()
                .map_err(|source| StoreError::reading(self.context.directory.path(), source))
        });
        match read {
            Ok(proofs) => proofs
                .into_iter()
                .filter(|(piece, _)| held.contains(*piece))
                .collect(),
            Err(error) => {
                tracing::debug!(task = %self.task, %error, "who vouches for a blob cannot be read");
                Vec::new()
            }
        }
    }

    /// Stores a piece and makes it readable; `false` if it was there. May be called for any pieces at the same time.
    ///
    /// The signature of `proof` must have been checked. If the future is dropped, the piece is stored all the same.
    ///
    /// # Errors
    /// [`StoreError::Mismatch`] or [`StoreError::NoSuchPiece`] if the sender is to blame, [`StoreError::Full`] or
    /// [`StoreError::Unwritable`] if the disk is, [`StoreError::Poisoned`] or [`StoreError::Gone`] if the blob takes no
    /// pieces any more. The piece is then not held.
    pub async fn write(
        self: &Arc<Self>,
        piece: PieceIndex,
        proof: &PieceProof,
        bytes: Hashed,
        source: PieceOrigin,
    ) -> Result<bool, StoreError> {
        if !self.geometry.contains(piece) {
            return Err(StoreError::NoSuchPiece { piece });
        }
        let (proof, blob) = (*proof, Arc::clone(self));
        let (done, written) = oneshot::channel();
        drop(self.context.jobs.spawn_blocking(move || {
            let (files, result) = match blob.keep(piece, &proof, bytes, source) {
                Ok(files) => (files.clone(), Ok(files.is_some())),
                Err(error) => (None, Err(error)),
            };
            // Nobody waits for the whole to be hashed on; that nobody waits at all any more makes no difference.
            let _ = done.send(result);
            if let Some(files) = files {
                verify::run_along(&blob, &files);
            }
        }));
        written.await.map_err(|_| StoreError::Stopped)?
    }

    /// Writes a piece, unless it is there, and counts it: the last one ends the pull, and with it whoever waits for it.
    fn keep(
        &self,
        piece: PieceIndex,
        proof: &PieceProof,
        bytes: Hashed,
        source: PieceOrigin,
    ) -> Result<Option<Arc<Files>>, StoreError> {
        let _writing = lock(&self.writing);
        if self.look(|state| state.usable().map(|()| state.held().contains(piece)))? {
            return Ok(None);
        }
        let length = bytes.length();
        let verified = verify::received(&self.geometry, piece, proof, bytes)?;
        let files = self.files()?;
        let directory = self.context.directory.path();
        files
            .write(&verified)
            .map_err(|error| StoreError::writing(directory, "writing a piece", length, error))?;
        // Whoever sees that it has come finds it there.
        self.context.memory.keep(self.id, verified);
        self.change(|state| state.arrived(piece))
            .inspect_err(|_| self.context.memory.forget(self.id, piece))?;
        self.context.metrics.piece(source);
        Ok(Some(files))
    }

    /// A piece and its proof, for an upload. The bytes are compared with the proof once more, unless that was done of late or they
    /// are in memory since.
    ///
    /// # Errors
    /// [`StoreError::NotHeld`] if the piece is not there, rotted, or was removed from outside, [`StoreError::Poisoned`]
    /// if nothing may be given out.
    pub async fn piece(
        self: &Arc<Self>,
        piece: PieceIndex,
    ) -> Result<(PieceProof, Bytes), StoreError> {
        self.look(|state| state.give(piece))?;
        let at_hand = || {
            self.open_files()
                .and_then(|files| verify::stored_at_hand(&files, &self.context.buffers, piece))
        };
        let stored = match self.remembered(piece).or_else(at_hand) {
            Some(stored) => stored,
            None => self.stored(piece).await?,
        };
        // It may have been found to be poisoned while it was read.
        self.look(|state| state.give(piece))?;
        Ok(stored.into_parts())
    }

    /// A piece from the disk, on a thread that may block.
    async fn stored(self: &Arc<Self>, piece: PieceIndex) -> Result<VerifiedPiece, StoreError> {
        let blob = Arc::clone(self);
        let stored = self.context.blocking(move || {
            let files = blob.files().map_err(|error| match error {
                StoreError::Gone => StoreError::NotHeld { piece },
                other => other,
            })?;
            verify::stored(&files, piece).map_err(|_| {
                publish::lose(&blob, &files, piece);
                StoreError::NotHeld { piece }
            })
        });
        stored.await?
    }

    /// A piece that came a moment ago, from memory. Whether it may be given is for the asker to know.
    pub(super) fn remembered(&self, piece: PieceIndex) -> Option<VerifiedPiece> {
        self.context.memory.get(self.id, piece)
    }

    /// The blob's files, if somebody has them open.
    fn open_files(&self) -> Option<Arc<Files>> {
        self.files.try_lock().ok()?.upgrade()
    }

    /// Looks at the state, or changes what nobody waits for.
    pub(super) fn look<T>(&self, look: impl FnOnce(&mut State) -> T) -> T {
        look(&mut lock(&self.state))
    }

    /// Changes the state and wakes whoever waits.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = lock(&self.state);
        let outcome = change(&mut state);
        self.progress.send_replace(state.progress());
        outcome
    }

    /// The blob's files, opened if nobody has them open. Blocking.
    pub(super) fn files(&self) -> Result<Arc<Files>, StoreError> {
        let opened = {
            let mut files = lock(&self.files);
            if let Some(files) = files.upgrade() {
                return Ok(files);
            }
            let (place, suspect) =
                self.look(|state| state.usable().map(|()| (state.place, state.suspect)))?;
            match self.context.directory.open_pair(place, self.task.digest()) {
                Ok(pair) => {
                    let opened = Arc::new(Files::new(self.task, self.geometry, pair, &self.left));
                    if suspect {
                        opened.distrust();
                    }
                    *files = Arc::downgrade(&opened);
                    return Ok(opened);
                }
                Err(source) => StoreError::reading(self.context.directory.path(), source),
            }
        };
        if matches!(opened, StoreError::Gone) {
            tracing::warn!(task = %self.task, "the files of a blob were removed");
            self.vanish();
        }
        Err(opened)
    }

    /// Whether the blob can be read: its files are open, or are still where they were put.
    pub(super) fn is_there(&self) -> bool {
        let files = lock(&self.files);
        let (outcome, place) = self.look(|state| (state.outcome(), state.place));
        // Of a poisoned blob there are no files.
        outcome == Outcome::Poisoned
            || files.strong_count() > 0
            || self.context.directory.has(place, self.task.digest())
    }

    /// Whether this is the blob that the store knows under its name.
    pub(super) fn is_current(&self) -> bool {
        self.context
            .store
            .upgrade()
            .is_some_and(|store| store.knows(self))
    }

    /// Takes the blob out of the store because its files are not what they should be.
    pub(super) fn vanish(&self) {
        match self.context.store.upgrade() {
            Some(store) => store.forget(self),
            None => self.change(State::leave),
        }
    }

    /// What the blob takes from the cache's room.
    pub(super) fn allocated_bytes(&self) -> u64 {
        // The files of a poisoned blob are removed at once.
        let has_files = self.look(|state| state.usable()).is_ok();
        if has_files && !self.is_borrowed() {
            self.geometry.length()
        } else {
            0
        }
    }

    /// Whether its bytes are a container runtime's, which decides how long they are there.
    pub(super) fn is_borrowed(&self) -> bool {
        self.look(|state| state.place) == Place::Borrowed
    }
}

impl std::fmt::Debug for Blob {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Blob({}, {:?})", self.task, *self.progress.borrow())
    }
}
