//! The boot epoch: a number that is higher at each start of this node, whatever the clock does, so that the cluster
//! believes the restarted node and not its former self.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

/// The file beside the cache that remembers the last one.
pub(super) const FILE: &str = "epoch";

/// How far the clock may be behind the last start before that is worth a line: no two starts are closer.
const BEHIND: u64 = 1000;

/// The epoch for this start: the wall clock in milliseconds, or one more than the last where the clock went back.
///
/// A disk that does not give or take it is told and no reason not to start: where the clock is behind as well, members that know
/// this node under a higher epoch tell it so when it joins.
pub fn next(dir: &Path) -> u64 {
    let path = dir.join(FILE);
    let last = match fs::read_to_string(&path) {
        // Something else than a number is a torn write: the clock alone decides.
        Ok(text) => text.trim().parse::<u64>().unwrap_or(0),
        Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
        Err(error) => {
            tracing::warn!(
                "{} cannot be read: {error}; the clock alone tells this start from the last",
                path.display()
            );
            0
        }
    };
    // A clock before 1970 counts as 0; it needs no more than 64 bits for half a billion years.
    let clock = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_millis() as u64);
    if last.saturating_sub(clock) > BEHIND {
        let behind_s = (last - clock) / 1000;
        tracing::warn!(
            behind_s,
            "this host's clock is behind an earlier start of this node: it is wrong, or was then"
        );
    }
    let epoch = clock.max(last.saturating_add(1));
    if let Err(error) = keep(dir, epoch) {
        tracing::warn!("{error}; the clock alone will tell the next start from this one");
    }
    epoch
}

/// Remembers an epoch for the next start: the one that this start took, or a higher one under which the node had to join again.
pub(super) fn keep(dir: &Path, epoch: u64) -> io::Result<()> {
    let new = dir.join("epoch.new");
    let write = || {
        let mut file = fs::File::create(&new)?;
        writeln!(file, "{epoch}")?;
        file.sync_all()?;
        fs::rename(&new, dir.join(FILE))
    };
    write().map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("{} cannot be written: {error}", new.display()),
        )
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn it_only_rises() {
        let dir = tempfile::tempdir().unwrap();
        let first = next(dir.path());
        assert!(next(dir.path()) > first);
        keep(dir.path(), 9_000_000_000_000_000_000).unwrap();
        assert_eq!(
            next(dir.path()),
            9_000_000_000_000_000_001,
            "the clock went back"
        );
        fs::write(dir.path().join(FILE), "torn").unwrap();
        assert!(next(dir.path()) >= first);
    }

    #[test]
    fn a_disk_that_neither_gives_nor_takes_it_is_in_nobodys_way() {
        let dir = tempfile::tempdir().unwrap();
        let first = next(dir.path());
        // In the way of the new file, whoever the test runs as.
        fs::create_dir(dir.path().join("epoch.new")).unwrap();
        fs::write(dir.path().join(FILE), "9000000000000000000").unwrap();
        for _ in 0..2 {
            assert_eq!(next(dir.path()), 9_000_000_000_000_000_001);
        }
        fs::remove_file(dir.path().join(FILE)).unwrap();
        fs::create_dir(dir.path().join(FILE)).unwrap();
        assert!(next(dir.path()) >= first);
        let file = dir.path().join("file");
        fs::write(&file, "no directory").unwrap();
        assert!(next(&file.join("cache")) >= first);
    }
}
