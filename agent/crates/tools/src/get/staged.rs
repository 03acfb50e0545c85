//! A hidden folder in the output folder, in which the files of one version wait until all are there.
//! It stays after a failure, so that the same command resumes.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use tokio::time::sleep;

use super::output::boot_id;

const NAME_PREFIX: &str = ".darter-staged-";

const LOCK_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct StagedFolder {
    output: PathBuf,
    pub(super) path: PathBuf,
    /// The output folder, locked against other invocations.
    _lock: File,
}

impl StagedFolder {
    /// Waits for other downloads into `output`. Then opens the folder of `version`, and deletes those
    /// of other versions.
    pub(super) async fn open(output: &Path, version: &str) -> anyhow::Result<Self> {
        let cannot_write = || format!("cannot write {}", output.display());
        let lock = fs::create_dir_all(output).and_then(|()| File::open(output));
        let lock = lock.with_context(cannot_write)?;
        // Some network file systems cannot lock a folder, which is no reason to fail.
        while matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            sleep(LOCK_INTERVAL).await;
        }
        // The files are not synced, so they count only until the next boot.
        let id = blake3::hash(format!("{version} {}", boot_id()).as_bytes());
        let name = format!("{NAME_PREFIX}{}", &id.to_hex()[..16]);
        let path = output.join(&name);
        let create = || {
            for entry in fs::read_dir(output)? {
                let other = entry?.file_name();
                if other != *name && other.as_encoded_bytes().starts_with(NAME_PREFIX.as_bytes()) {
                    fs::remove_dir_all(output.join(other))?;
                }
            }
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&path)?;
            path.symlink_metadata()
        };
        let metadata = create().with_context(cannot_write)?;
        // In a folder such as /tmp, another user may have put files under that name.
        let is_own = metadata.is_dir() && metadata.uid() == rustix::process::geteuid().as_raw();
        ensure!(is_own, "{} belongs to another user", path.display());
        Ok(Self {
            output: output.to_owned(),
            path,
            _lock: lock,
        })
    }

    /// Moves the files with these relative `paths` to the output folder, and deletes the rest.
    pub(super) fn publish<'a>(
        self,
        paths: impl Iterator<Item = &'a str> + Clone,
    ) -> anyhow::Result<()> {
        let cannot_write = |path: &Path| format!("cannot write {}", path.display());
        // What can fail comes first, so that a failure leaves an earlier version whole.
        for target in paths.clone().map(|path| self.output.join(path)) {
            let created = fs::create_dir_all(target.parent().unwrap_or(&self.output));
            created.with_context(|| cannot_write(&target))?;
            ensure!(!target.is_dir(), "{} is a folder", target.display());
        }
        for path in paths {
            let target = self.output.join(path);
            fs::rename(self.path.join(path), &target).with_context(|| cannot_write(&target))?;
        }
        Ok(self.discard()?)
    }

    pub(super) fn discard(self) -> io::Result<()> {
        fs::remove_dir_all(&self.path)
    }
}
