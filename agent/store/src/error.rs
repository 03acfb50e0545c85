//! What can go wrong with the cache, told so that the caller knows whether to ask another peer, fetch again, or go on
//! without the disk.

use std::io;
use std::path::{Path, PathBuf};

use darter_tracker::{Geometry, PieceIndex};

/// Why the store did not do what it was asked.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// The cache directory, or one below it, is not safe to use, or another process uses it. The operator's to mend; nothing was
    /// touched.
    #[error("the cache directory {path:?} {reason}")]
    Refused {
        /// Which directory.
        path: PathBuf,
        /// What is wrong with it, as the end of a sentence, and how to mend it.
        reason: String,
    },
    /// The blob cannot fit within the limits, or the disk is full. Nobody's fault; what is held stays held. Stream
    /// without the cache; later may work.
    #[error("no room in the cache for {bytes} bytes: {reason}")]
    Full {
        /// How many bytes were to be written.
        bytes: u64,
        /// What is full, and what helps.
        reason: String,
    },
    /// The disk did not take a write, a file or a rename. Its fault; the piece or blob in question is not held, all else
    /// stays. Stream without the cache; repeating may work.
    #[error(
        "the cache {path:?} cannot be written: {doing}: {error}{}",
        advice(error)
    )]
    Unwritable {
        /// The directory or file.
        path: PathBuf,
        /// What was being done.
        doing: &'static str,
        /// What the system said.
        error: io::Error,
    },
    /// The disk did not give back what it holds. Its fault; nothing changed. Repeating may work.
    #[error("the cache {path:?} cannot be read: {error}{}", advice(error))]
    Unreadable {
        /// The directory or file.
        path: PathBuf,
        /// What the system said.
        error: io::Error,
    },
    /// The blob has no such piece. The caller's or the peer's mistake; nothing changed, repeating cannot help.
    #[error("there is no piece {}", piece.0)]
    NoSuchPiece {
        /// Which piece.
        piece: PieceIndex,
    },
    /// The bytes are not those that the proof names, in number or in digest. Whoever sent them is to blame; nothing was
    /// stored. Fetch the piece elsewhere.
    #[error("piece {} does not match its proof", piece.0)]
    Mismatch {
        /// Which piece.
        piece: PieceIndex,
    },
    /// The piece is not there, or was there, rotted on the disk, and has just been dropped. Fetch it.
    #[error("piece {} is not held", piece.0)]
    NotHeld {
        /// Which piece.
        piece: PieceIndex,
    },
    /// A piece that was held when the reader was made has rotted on the disk and was dropped. The disk's fault. Everything
    /// given out so far is right: look at [`Blob::held`](super::Blob::held) again, fetch what is missing, and read on
    /// from [`Reader::offset`](super::Reader::offset) with a new reader.
    #[error("a piece was lost on the disk")]
    Lost,
    /// What a reader was given of a piece as it came is not what was stored of it. The registry's fault, or that of whoever sent
    /// the piece in the end; nothing changed. The reader's bytes are of no use; begin again from the start.
    #[error("a piece is not what has come of it before")]
    Differs,
    /// The whole does not match its digest although every piece matched its proof: whoever signed is to blame. Nothing is
    /// served from it; discard it, fetch it again.
    #[error("the blob does not match its digest")]
    Poisoned,
    /// The blob was discarded, or its files were removed from outside. Create it again.
    #[error("the blob is gone from the cache")]
    Gone,
    /// The blob is in use with another length or piece size. The caller's or a peer's mistake; nothing changed.
    #[error("the blob is held as {held:?}")]
    Geometry {
        /// How it is cut here.
        held: Geometry,
    },
    /// The agent is shutting down; nothing can be said about the state.
    #[error("the store is stopping")]
    Stopped,
}

impl StoreError {
    /// Whether the disk is to blame: the caller then goes on without the cache instead of blaming a peer.
    #[must_use]
    pub fn is_disk(&self) -> bool {
        matches!(
            self,
            Self::Full { .. } | Self::Unwritable { .. } | Self::Unreadable { .. } | Self::Lost
        )
    }

    /// A failed write: a full disk or quota is [`Self::Full`], anything else is [`Self::Unwritable`].
    pub(super) fn writing(path: &Path, doing: &'static str, bytes: u64, error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                let reason = format!(
                    "{}: {error}; free some space there, or give cache.dir another disk",
                    path.display()
                );
                Self::Full { bytes, reason }
            }
            _ => Self::Unwritable {
                path: path.into(),
                doing,
                error,
            },
        }
    }

    /// A failed read; a file that somebody removed is [`Self::Gone`].
    pub(super) fn reading(path: &Path, error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::NotFound => Self::Gone,
            _ => Self::unreadable(path, error),
        }
    }

    pub(super) fn unreadable(path: &Path, error: io::Error) -> Self {
        Self::Unreadable {
            path: path.into(),
            error,
        }
    }
}

/// What an operator can do about an error of the disk, as the end of a sentence.
fn advice(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::ReadOnlyFilesystem => {
            "; the kernel's log says why the disk is read-only, and under systemd ReadWritePaths= has to name it"
        }
        io::ErrorKind::PermissionDenied => {
            "; the directory has to be the agent's own, with mode 0700"
        }
        io::ErrorKind::NotFound => {
            "; make the directory again, or restart the agent where it may not do so itself"
        }
        _ => "",
    }
}
