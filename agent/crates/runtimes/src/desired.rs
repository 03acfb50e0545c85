//! The state that `darter node configure` ("this command") wants a file of the node to have.

use std::path::{Path, PathBuf};

use darter_tools::atomic_file;

/// The desired state of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DesiredFile {
    pub(super) path: PathBuf,
    pub(super) text: String,
    /// Whether `text` preserves the existing content. If not, an existing file that this command
    /// did not write is a conflict.
    pub(super) preserves_existing: bool,
    /// Whether this is a symlink whose target is `text`.
    pub(super) is_symlink: bool,
    /// The permissions for a new file.
    pub(super) mode: u32,
    /// Whether only the owner may read the file, even if it exists with wider permissions.
    pub(super) is_secret: bool,
    /// Whether the file needs to be written. It is `false` until
    /// `ChangeRecord::mark_and_record_changes` has compared `text` with the existing file.
    pub(super) needs_writing: bool,
}

impl DesiredFile {
    /// A file whose whole content comes from this command.
    pub(super) fn wholly_owned(path: impl Into<PathBuf>, text: String) -> Self {
        Self {
            path: path.into(),
            text,
            preserves_existing: false,
            is_symlink: false,
            mode: atomic_file::PUBLIC_MODE,
            is_secret: false,
            needs_writing: false,
        }
    }

    /// A symlink to another path on the host.
    pub(super) fn link(path: PathBuf, to: &Path) -> Self {
        // The link is relative so that it also works below another root.
        // The root and the link's own name need no `..`.
        let up = path.components().skip(2).map(|_| "../").collect::<String>();
        let to = format!("{up}{}", to.display().to_string().trim_start_matches('/'));
        Self {
            is_symlink: true,
            ..Self::wholly_owned(path, to)
        }
    }

    /// A file that others may edit too. `text` must preserve its existing content.
    pub(super) fn merged(path: impl Into<PathBuf>, text: String, mode: u32) -> Self {
        Self {
            preserves_existing: true,
            mode,
            ..Self::wholly_owned(path, text)
        }
    }
}
