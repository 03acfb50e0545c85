//! A disk that is emptied, replaced or failing.

use std::fs;

use super::*;

/// Removes everything below a directory, like an operator's `rm -rf DIR/*`.
fn empty(dir: &Path) {
    for entry in dir.read_dir().unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            fs::remove_dir_all(path).unwrap()
        } else {
            fs::remove_file(path).unwrap()
        }
    }
}

/// Pulls a blob again from the start, and returns the bytes that a client receives.
async fn pulled(store: &Arc<Store>, content: &TestContent) -> Vec<u8> {
    let blob = content.store(store).await;
    drain(&mut blob.reader(0..u64::MAX)).await.0
}

#[tokio::test]
async fn cache_recovers_after_directory_is_emptied() {
    let top = tempfile::tempdir().unwrap();
    let dir = top.path().join("cache");
    let store = open(&dir);
    let [old, other, new] = [1, 2, 3].map(|seed| TestContent::new(2 * PIECE, seed));
    for remove in [
        |dir: &Path| empty(dir),
        |dir: &Path| fs::remove_dir_all(dir).unwrap(),
    ] {
        let mut removed = store.subscribe_to_removals();
        drop(old.store(&store).await);
        drop(other.store(&store).await);
        wait_for_jobs(&store.context).await;
        remove(&dir);
        assert!(pulled(&store, &new).await == new.bytes);
        // A blob that is requested again is reported at once, the others at the next sweep.
        assert!(pulled(&store, &old).await == old.bytes);
        assert_eq!(removed.try_recv(), Ok(old.task));
        wait_for_jobs(&store.context).await;
        store.sweep().await;
        assert_eq!(removed.try_recv(), Ok(other.task));
        assert!(removed.try_recv().is_err());
        assert!(store.find(&other.task).is_none() && store.find(&new.task).is_some());
        assert_eq!(store.health().fault, None);
        for content in [&old, &new] {
            store.discard(&content.task);
        }
    }
}

#[tokio::test]
async fn reader_finishes_after_directory_is_emptied() {
    let (dir, store) = cache();
    let content = TestContent::new(3 * PIECE, 1);
    let blob = content.begin(&store);
    let mut reader = blob.reader(0..u64::MAX);
    content.write(&blob, 0).await;
    assert_eq!(next(&mut reader).await.unwrap().unwrap(), content.piece(0));
    empty(dir.path());
    store.sweep().await;
    content.write_all(&blob).await;
    let (rest, error) = drain(&mut reader).await;
    assert!(
        error.is_none() && rest == content.bytes[PIECE as usize..],
        "{error:?}"
    );
}

#[tokio::test]
async fn caching_resumes_when_the_disk_returns() {
    let top = tempfile::tempdir().unwrap();
    let mount = top.path().join("disk");
    let away = top.path().join("away");
    let dir = mount.join("cache");
    let [before, after] = [1, 2].map(|seed| TestContent::new(2 * PIECE, seed));
    drop(before.store(&open(&dir)).await);
    fs::rename(&mount, &away).unwrap();
    fs::write(&mount, b"no directory can be made in here").unwrap();

    let store = open(&dir);
    let fault = store.health().fault.expect("somebody is told");
    assert!(
        fault.contains(&*dir.to_string_lossy()) && fault.contains("os error"),
        "{fault}"
    );
    let refused = store.create(&after.task, after.geometry).unwrap_err();
    assert!(refused.is_disk_at_fault(), "{refused}");
    store.sweep().await;
    assert_eq!(store.health().fault, Some(fault));

    fs::remove_file(&mount).unwrap();
    fs::rename(&away, &mount).unwrap();
    store.sweep().await;
    assert_eq!(store.health().fault, None);
    assert!(
        store.find(&before.task).is_some(),
        "what was on it is found"
    );
    assert!(pulled(&store, &after).await == after.bytes);
}

#[tokio::test]
async fn health_reports_usage() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(
        StoreSettings {
            max_size: DiskSpace::Bytes(5 * PIECE),
            ..settings(dir.path())
        },
        Arc::default(),
    )
    .unwrap();
    let content = TestContent::new(2 * PIECE, 1);
    content.store(&store).await;
    let health = store.health();
    assert_eq!(
        (health.used_bytes, health.max_bytes, health.fault),
        (2 * PIECE, 5 * PIECE, None)
    );
    assert!(health.free_bytes.is_some_and(|free| free > 0));
    drop(store);

    let crowded = StoreSettings {
        min_free: DiskSpace::Bytes(u64::MAX / 2),
        ..settings(dir.path())
    };
    let store = Store::open(crowded, Arc::default()).unwrap();
    let fault = store.health().fault.expect("nothing can be cached");
    assert!(
        fault.contains("cache.min_free") && fault.contains(&*dir.path().to_string_lossy()),
        "{fault}"
    );
}

#[tokio::test]
async fn the_cache_gives_way_between_sweeps() {
    for (min_free, stays) in [(0, true), (u64::MAX / 2, false)] {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(settings(dir.path()), Arc::default()).unwrap();
        let content = TestContent::new(2 * PIECE, 1);
        content.store(&store).await;
        store.close().await;
        drop(store);
        let limited = StoreSettings {
            min_free: DiskSpace::Bytes(min_free),
            ..settings(dir.path())
        };
        let store = Store::open(limited, Arc::default()).unwrap();
        store.sweep_if_disk_fills().await;
        assert_eq!(store.peek(&content.task).is_some(), stays);
    }
}

/// The disk is mounted after the agent has started, and then replaced.
#[tokio::test]
async fn percent_limits_follow_the_current_disk() {
    let top = tempfile::tempdir().unwrap();
    let mount = top.path().join("disk");
    let half = StoreSettings {
        max_size: DiskSpace::Percent(50),
        min_free: DiskSpace::Percent(10),
        ..settings(&mount.join("cache"))
    };
    fs::write(&mount, "no disk").unwrap();
    let store = Store::open(half, Arc::default()).unwrap();
    assert!(store.health().fault.is_some());
    fs::remove_file(&mount).unwrap();
    for disk in [
        tempfile::tempdir().unwrap(),
        tempfile::tempdir_in("/dev/shm").unwrap(),
    ] {
        let _ = fs::remove_file(&mount);
        std::os::unix::fs::symlink(disk.path(), &mount).unwrap();
        store.sweep().await;
        let stat = rustix::fs::statvfs(disk.path()).unwrap();
        let percent = stat.f_blocks * stat.f_frsize / 100;
        let (limits, _) = store.limits_and_free_bytes();
        assert_eq!(
            (store.health().max_bytes, limits.min_free_bytes),
            (50 * percent, 10 * percent)
        );
    }
}

#[test]
fn disk_errors_name_path_cause_and_remedy() {
    let message = |errno: rustix::io::Errno| {
        StoreError::from_write(
            Path::new("/var/lib/darter"),
            "making the files",
            7,
            errno.into(),
        )
        .to_string()
    };
    for (errno, parts) in [
        (
            rustix::io::Errno::ROFS,
            ["/var/lib/darter", "os error 30", "ReadWritePaths="],
        ),
        (
            rustix::io::Errno::NOSPC,
            ["/var/lib/darter", "os error 28", "free some space"],
        ),
        (
            rustix::io::Errno::ACCESS,
            ["/var/lib/darter", "os error 13", "0700"],
        ),
        (
            rustix::io::Errno::IO,
            ["/var/lib/darter", "os error 5", "making the files"],
        ),
    ] {
        let message = message(errno);
        assert!(parts.iter().all(|part| message.contains(part)), "{message}");
    }
}
