//! The state that `darter node configure` ("this command") wants a file of the node to have.

use std::path::{Path, PathBuf};

use darter_tools::atomic_file;

/// The desired state of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DesiredFile {
    pub(super) path: PathBuf,
    pub(super) text: String,
    /// Whether `text` includes what others have written to the existing file. If not, an existing
    /// file that this command did not write is reported as a conflict.
    pub(super) includes_existing_contents: bool,
    /// Whether this is a symlink whose target is `text`.
    pub(super) is_symlink: bool,
    /// The permissions for a new file. They are ignored if the file exists, or if `is_secret` or
    /// `is_symlink` is set.
    pub(super) mode: u32,
    /// Whether only the owner may read the file, even if it exists with wider permissions.
    pub(super) is_secret: bool,
    /// Whether an undo leaves the file, because the runtime needs it until it restarts.
    pub(super) outlasts_undo: bool,
    /// Whether the file needs to be written. It is `false` until
    /// `ChangeRecord::plan_and_record_writes` has compared `text` with the existing file.
    pub(super) needs_writing: bool,
}

impl DesiredFile {
    /// A file whose whole content comes from this command.
    pub(super) fn wholly_owned(path: impl Into<PathBuf>, text: String) -> Self {
        Self {
            path: path.into(),
            text,
            includes_existing_contents: false,
            is_symlink: false,
            mode: atomic_file::PUBLIC_MODE,
            is_secret: false,
            outlasts_undo: false,
            needs_writing: false,
        }
    }

    /// A symlink at `path` to `target`. Both are absolute paths on the node.
    pub(super) fn symlink(path: PathBuf, target: &Path) -> Self {
        // The link is relative, so that it also works where the node's file system is mounted below
        // another directory. Two components of `path` need no `..`: the root, and the link's own
        // name. For example, a link at `/etc/a/link` to `/usr/b` contains `../../usr/b`.
        let up_to_root = path.components().skip(2).map(|_| "../").collect::<String>();
        let target = target.display().to_string();
        let relative_target = format!("{up_to_root}{}", target.trim_start_matches('/'));
        Self {
            is_symlink: true,
            ..Self::wholly_owned(path, relative_target)
        }
    }

    /// A file that others may edit too. `text` must include what they have written.
    pub(super) fn partly_owned(path: impl Into<PathBuf>, text: String, mode: u32) -> Self {
        Self {
            includes_existing_contents: true,
            mode,
            ..Self::wholly_owned(path, text)
        }
    }
}
