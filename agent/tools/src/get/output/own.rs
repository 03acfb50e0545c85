//! Files of the caller's own in a folder that others may write to, whatever the system itself forbids there.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

/// A link could lead to any file of the caller's, and a FIFO would block the open for ever.
const FLAGS: OFlags = OFlags::NOFOLLOW
    .union(OFlags::NONBLOCK)
    .union(OFlags::CLOEXEC);

/// What has a name.
#[derive(Debug)]
pub(super) enum There {
    Nothing,
    Own(File),
    /// It is neither to be written nor to be believed.
    Foreign,
}

/// Opens what has a name; `access` says for what.
pub(super) fn look(path: &Path, access: OFlags) -> io::Result<There> {
    let file = match rustix::fs::open(path, access | FLAGS, Mode::empty()) {
        Ok(file) => File::from(file),
        Err(Errno::NOENT) => return Ok(There::Nothing),
        // A link, what others have closed, a folder, a socket.
        Err(Errno::LOOP | Errno::ACCESS | Errno::PERM | Errno::ISDIR | Errno::NXIO) => {
            return Ok(There::Foreign);
        }
        Err(errno) => return Err(errno.into()),
    };
    let there = file.metadata()?;
    // A second name may be that of any file of the caller's.
    let own = there.is_file() && there.nlink() <= 1 && is_us(there.uid(), path);
    Ok(if own {
        There::Own(file)
    } else {
        There::Foreign
    })
}

/// Makes a file, which nothing may stand in the way of.
pub(super) fn make(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | FLAGS;
    Ok(rustix::fs::open(path, flags, Mode::from_raw_mode(0o666))?.into())
}

/// Whether a file system calls the caller by this number. Some network file systems have one owner for all files, or another name for
/// root: what the caller makes there tells.
fn is_us(owner: u32, path: &Path) -> bool {
    let made = || tempfile::tempfile_in(super::folder(path))?.metadata();
    owner == rustix::process::geteuid().as_raw() || made().is_ok_and(|made| made.uid() == owner)
}
