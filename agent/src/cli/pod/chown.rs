//! `darter pod chown`: makes the agent's user the owner of the cache.
//!
//! This command runs as root while the previous pod's agent may still write to the cache. Files can
//! therefore vanish at any time, and a directory could be replaced by a symbolic link that leads
//! out of the cache. So each file is addressed by its name in an open directory, and never by a
//! path.

use std::ffi::{CStr, OsStr};
use std::fs::{File, Permissions};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use darter_store::DirectoryContents;
use rustix::fs::{AtFlags, Dir, Gid, Mode, OFlags, Uid, chownat, openat, statat};
use rustix::io::Errno;

/// The mode that the agent requires for its cache directory.
const CACHE_MODE: u32 = 0o700;

/// Parses `UID:GID`.
pub(super) fn parse_owner(text: &str) -> Result<(u32, u32), String> {
    let numbers = text
        .split_once(':')
        .and_then(|(uid, gid)| Some((uid.parse().ok()?, gid.parse().ok()?)));
    numbers.ok_or_else(|| "expected two numbers, as in 65532:65532".to_owned())
}

/// Changes the owner of darter's files in `directory`, and follows no symbolic link among them. If
/// `directory` has no other files, it gets that owner too, and `CACHE_MODE`.
pub(super) fn set_cache_owner_and_mode(owner: (u32, u32), directory: &Path) -> io::Result<()> {
    let contents = DirectoryContents::of(directory)?;
    if let Some(problem) = contents.problem() {
        return Err(io::Error::other(format!("it {problem}")));
    }
    let cache = File::open(directory)?;
    let mut unfinished = vec![Dir::read_from(&cache)?];
    if contents == DirectoryContents::Own {
        set_owner(owner, unfinished[0].fd()?, c".")?;
        cache.set_permissions(Permissions::from_mode(CACHE_MODE))?;
    }
    while let [ancestors @ .., parent] = unfinished.as_mut_slice() {
        // A directory that has been removed has no further entries.
        let Some(entry) = parent.next().transpose()? else {
            unfinished.pop();
            continue;
        };
        let name = entry.file_name();
        let is_foreign = ancestors.is_empty()
            && !DirectoryContents::is_own_name(OsStr::from_bytes(name.to_bytes()));
        if name == c"." || name == c".." || is_foreign {
            continue;
        }
        let parent = parent.fd()?;
        set_owner(owner, parent, name)?;
        let subdirectory = open_if_directory(parent, name)?;
        unfinished.extend(subdirectory);
    }
    Ok(())
}

/// Changes the owner of the entry `name` of `parent`, unless the entry has that owner already or
/// has vanished.
fn set_owner((uid, gid): (u32, u32), parent: BorrowedFd<'_>, name: &CStr) -> io::Result<()> {
    let result = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).and_then(|status| {
        if (status.st_uid, status.st_gid) == (uid, gid) {
            return Ok(());
        }
        let uid = Some(Uid::from_raw_unchecked(uid));
        let gid = Some(Gid::from_raw_unchecked(gid));
        chownat(parent, name, uid, gid, AtFlags::SYMLINK_NOFOLLOW)
    });
    match result {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Opens the entry `name` of `parent`. Returns `None` if it has vanished, or is anything but a
/// directory. A symbolic link to a directory gives `None` too.
fn open_if_directory(parent: BorrowedFd<'_>, name: &CStr) -> io::Result<Option<Dir>> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match openat(parent, name, flags, Mode::empty()) {
        Ok(directory) => Ok(Some(Dir::new(directory)?)),
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::fd::AsFd as _;
    use std::os::unix::fs::{MetadataExt as _, symlink};

    use super::*;

    #[test]
    fn files_may_vanish_while_the_owner_changes() -> io::Result<()> {
        let cache = tempfile::tempdir()?;
        let meta = cache.path().metadata()?;
        let folder = cache.path().join("blobs");
        let previous_agent = std::thread::spawn(move || {
            (0..200).try_for_each(|_| {
                fs::create_dir(&folder)?;
                fs::write(folder.join("b"), "")?;
                fs::remove_dir_all(&folder)
            })
        });
        while !previous_agent.is_finished() {
            set_cache_owner_and_mode((meta.uid(), meta.gid()), cache.path())?;
        }
        assert!(matches!(previous_agent.join(), Ok(Ok(()))));
        Ok(())
    }

    #[test]
    fn the_files_of_other_programs_keep_their_owner() -> io::Result<()> {
        let disk = tempfile::tempdir()?;
        let owner_of = |name: &str| disk.path().join(name).metadata().map(|meta| meta.uid());
        let mode = || disk.path().metadata().map(|meta| meta.mode() & 0o777);
        let meta = disk.path().metadata()?;
        // Only root can give a file away.
        let agent = if meta.uid() == 0 { 65532 } else { meta.uid() };
        let chown = || set_cache_owner_and_mode((agent, meta.gid()), disk.path());
        fs::set_permissions(&disk, Permissions::from_mode(0o755))?;
        fs::create_dir(disk.path().join("lost+found"))?;
        fs::create_dir(disk.path().join("postgres"))?;
        assert!(chown().is_err());

        fs::create_dir_all(disk.path().join("partial/sha512"))?;
        chown()?;
        assert_eq!(owner_of("partial/sha512")?, agent);
        assert_eq!([owner_of(".")?, owner_of("postgres")?], [meta.uid(); 2]);
        assert_eq!(mode()?, 0o755);

        fs::remove_dir(disk.path().join("postgres"))?;
        chown()?;
        assert_eq!((owner_of(".")?, mode()?), (agent, CACHE_MODE));
        assert_eq!(owner_of("lost+found")?, meta.uid());
        Ok(())
    }

    #[test]
    fn only_real_directories_are_entered() -> io::Result<()> {
        let cache = tempfile::tempdir()?;
        fs::create_dir(cache.path().join("directory"))?;
        fs::write(cache.path().join("file"), "")?;
        symlink("directory", cache.path().join("link"))?;
        let parent = File::open(cache.path())?;
        for name in [c"directory", c"file", c"link", c"missing"] {
            let is_entered = open_if_directory(parent.as_fd(), name)?.is_some();
            assert_eq!(is_entered, name == c"directory", "{name:?}");
        }
        Ok(())
    }
}
