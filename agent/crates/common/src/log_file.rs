//! A log file that rotates to bound its disk usage.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// The size at which the log is rotated, as in Dragonfly v1, another peer-to-peer image
/// distributor. One old file is kept, as `NAME.1`.
const BYTES_MAX: u64 = 40 << 20;

/// An append-only log. Several processes may share one, because single writes are not interleaved.
#[derive(Debug)]
pub struct LogFile {
    path: PathBuf,
    file: File,
    /// The file's length when it was opened, plus what this process has written since. A failed
    /// rotation resets it to zero.
    estimated_length: u64,
}

impl LogFile {
    /// Opens the log at `path` for appending, creating it and its parent directories if needed.
    pub fn open(path: &Path) -> io::Result<Self> {
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)?;
        }
        let file = File::options().create(true).append(true).open(path)?;
        let estimated_length = file.metadata()?.len();
        let mut log = Self {
            path: path.to_path_buf(),
            file,
            estimated_length,
        };
        log.rotate_if_full();
        Ok(log)
    }

    fn rotate_if_full(&mut self) {
        if self.estimated_length > BYTES_MAX && self.rotate().is_err() {
            // An oversized log is better than none. The next attempt to rotate follows after
            // `BYTES_MAX` more bytes.
            self.estimated_length = 0;
        }
    }

    fn rotate(&mut self) -> io::Result<()> {
        // If the open file was moved away, another process may have begun a new log at the path.
        // That log must not be renamed.
        if self.is_still_at_path() {
            let mut rotated_path = OsString::from(&self.path);
            rotated_path.push(".1");
            fs::rename(&self.path, rotated_path)?;
        }
        self.reopen()
    }

    /// Returns whether the path still refers to the open file. Another process, such as logrotate,
    /// may have moved it.
    fn is_still_at_path(&self) -> bool {
        let inode = |file: io::Result<fs::Metadata>| file.map(|file| file.ino()).ok();
        inode(fs::metadata(&self.path)) == inode(self.file.metadata())
    }

    fn reopen(&mut self) -> io::Result<()> {
        // A new file gets the previous one's mode. The log names the pulled URLs, so an operator
        // may have made it private.
        let mode = self.file.metadata()?.mode() & 0o777;
        self.file = File::options()
            .create(true)
            .append(true)
            .mode(mode)
            .open(&self.path)?;
        self.estimated_length = self.file.metadata()?.len();
        Ok(())
    }
}

impl Write for LogFile {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if !self.is_still_at_path() {
            // If no new file can be created, keep writing to the moved one.
            let _ = self.reopen();
        }
        self.rotate_if_full();
        let written = self.file.write(line)?;
        self.estimated_length += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_full_log_that_cannot_be_rotated_still_opens() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.log");
        File::create(&path).unwrap().set_len(BYTES_MAX + 1).unwrap();
        // A file cannot be renamed over a directory.
        fs::create_dir(dir.path().join("a.log.1")).unwrap();
        LogFile::open(&path).unwrap().write_all(b"x").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().len(), BYTES_MAX + 2);
    }

    #[test]
    fn a_private_log_stays_private_after_a_rotation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.log");
        let private = File::options()
            .create_new(true)
            .write(true)
            .mode(0o600)
            .open(&path);
        private.unwrap().set_len(BYTES_MAX + 1).unwrap();
        LogFile::open(&path).unwrap();
        let new = fs::metadata(&path).unwrap();
        assert_eq!((new.len(), new.mode() & 0o777), (0, 0o600));
    }

    #[test]
    fn a_moved_log_is_reopened() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.log");
        let moved = dir.path().join("a.log-20261223");
        let mut log = LogFile::open(&path).unwrap();
        log.write_all(b"first\n").unwrap();
        fs::rename(&path, &moved).unwrap();
        log.write_all(b"second\n").unwrap();
        log.write_all(b"third\n").unwrap();
        assert_eq!(
            (fs::read(&moved).unwrap(), fs::read(&path).unwrap()),
            (b"first\n".into(), b"second\nthird\n".into())
        );
    }

    #[test]
    fn rotation_keeps_one_old_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("logs/a.log");
        let old = dir.path().join("logs/a.log.1");
        let mut log = LogFile::open(&path).unwrap();
        log.write_all(b"first\n").unwrap();
        drop(log);
        let mut log = LogFile::open(&path).unwrap();
        log.write_all(b"second\n").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"first\nsecond\n");
        for fill in *b"ab" {
            log.write_all(&vec![fill; BYTES_MAX as usize]).unwrap();
            log.write_all(b"next\n").unwrap();
            assert_eq!(fs::read(&path).unwrap(), b"next\n");
            assert_eq!(fs::read(&old).unwrap().last(), Some(&fill));
        }
        assert_eq!(dir.path().join("logs").read_dir().unwrap().count(), 2);
        // A directory at the old file's path makes rotation fail. The log then continues in the
        // same file.
        fs::remove_file(&old).unwrap();
        fs::create_dir(&old).unwrap();
        log.write_all(&vec![b'c'; BYTES_MAX as usize]).unwrap();
        log.write_all(b"on\n").unwrap();
        assert!(fs::read(&path).unwrap().ends_with(b"cccon\n"));
    }
}
