//! Tells the agent's files in the cache directory from those of other programs, so that nothing
//! changes the owner or the mode of a directory that the operator has named by mistake.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::{fs, io};

/// The names that darter writes into the top directory, without their extensions.
const OWN_NAMES: [&str; 21] = [
    "blobs",
    "borrowed",
    "damaged",
    "epoch",
    "facts",
    "folders",
    "handover",
    "history",
    "journal",
    "kept",
    "keys",
    "listener",
    "members",
    "named",
    "node-cas",
    "node-problems",
    "partial",
    "probe",
    "runtime-images",
    "split",
    "unseen",
];

/// The extensions of [`OWN_NAMES`].
const OWN_EXTENSIONS: [&str; 5] = ["", "json", "new", "pem", "unreadable"];

/// A directory that each release creates when it opens a cache.
const CACHE_MARK: &str = "partial/sha512";

/// What a new file system has in its top directory.
const LOST_AND_FOUND: &str = "lost+found";

/// Whose files a directory has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DirectoryContents {
    /// Only darter's, or none.
    Own,
    /// A cache, and other files beside it. The cache is usable, but the directory's owner and mode
    /// must stay.
    Mixed,
    /// No cache, and other programs' files, among them one with this name.
    Foreign(OsString),
}

impl DirectoryContents {
    /// Lists the top of `directory`.
    ///
    /// # Errors
    /// Fails if the directory cannot be read.
    pub fn of(directory: &Path) -> io::Result<Self> {
        for entry in fs::read_dir(directory)? {
            let name = entry?.file_name();
            if Self::is_own_name(&name) || name == LOST_AND_FOUND {
                continue;
            }
            return Ok(if directory.join(CACHE_MARK).is_dir() {
                Self::Mixed
            } else {
                Self::Foreign(name)
            });
        }
        Ok(Self::Own)
    }

    /// Returns whether an entry of the top directory is darter's.
    #[must_use]
    pub fn is_own_name(name: &OsStr) -> bool {
        let Some(name) = name.to_str() else {
            return false;
        };
        let (stem, extension) = name.split_once('.').unwrap_or((name, ""));
        OWN_NAMES.contains(&stem) && OWN_EXTENSIONS.contains(&extension)
    }

    /// Returns why the directory cannot become a cache, and the remedy. The text continues a
    /// sentence that begins with the directory's path.
    #[must_use]
    pub fn problem(&self) -> Option<String> {
        let Self::Foreign(name) = self else {
            return None;
        };
        Some(format!(
            "has files of other programs, such as {name:?}: set cache.dir to a new directory \
             below it"
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};

    use super::*;
    use crate::directory::{CacheDirectory, directory_problem};

    #[test]
    fn the_agent_takes_over_no_directory_with_other_files() -> io::Result<()> {
        for (entries, is_opened, mode) in [
            (&["lost+found", "node-cas.json"][..], true, 0o700),
            (&["lost+found", "postgres"], false, 0o755),
            (&["keys.txt"], false, 0o755),
            (&[CACHE_MARK, "postgres"], true, 0o755),
        ] {
            let disk = tempfile::tempdir()?;
            fs::set_permissions(&disk, fs::Permissions::from_mode(0o755))?;
            for entry in entries {
                fs::create_dir_all(disk.path().join(entry))?;
            }
            assert_eq!(directory_problem(disk.path()).is_none(), is_opened);
            let opened = CacheDirectory::new(disk.path(), None).open();
            assert_eq!(opened.is_ok(), is_opened, "{entries:?}");
            assert_eq!(disk.path().join("blobs").exists(), is_opened);
            assert_eq!(disk.path().metadata()?.mode() & 0o777, mode, "{entries:?}");
        }
        Ok(())
    }
}
