//! A cache directory that was tampered with.

use std::os::unix::fs::{PermissionsExt, symlink};

use super::*;

fn refusal(dir: &Path) -> StoreError {
    Store::open(settings(dir), Arc::default()).expect_err("the directory is refused")
}

#[test]
fn s5_other_users_read_nothing_in_a_directory_that_was_open_to_them() {
    let dir = tempfile::tempdir().unwrap();
    let mode = |name| {
        dir.path()
            .join(name)
            .metadata()
            .unwrap()
            .permissions()
            .mode()
            & 0o777
    };
    for open_mode in [0o755, 0o750, 0o711] {
        std::fs::set_permissions(dir.path(), PermissionsExt::from_mode(open_mode)).unwrap();
        drop(open(dir.path()));
        assert_eq!(mode("."), 0o700);
    }
    let file = crate::saved::SavedFile {
        name: "facts",
        version: 1,
    };
    file.write(dir.path(), b"names").unwrap();
    assert_eq!(mode(file.name), 0o600);
}

#[test]
fn s5_directory_must_be_owned_and_private() {
    let top = tempfile::tempdir().unwrap();
    let dir = top.path().join("deep/cache");
    drop(open(&dir));
    for made in [dir.clone(), dir.join("partial/sha256"), dir.join("blobs")] {
        assert_eq!(made.metadata().unwrap().permissions().mode() & 0o777, 0o700);
    }
    for (path, mode) in [
        (dir.clone(), 0o770),
        (dir.clone(), 0o702),
        (dir.clone(), 0o1777),
        (dir.join("blobs/sha512"), 0o720),
    ] {
        std::fs::set_permissions(&path, PermissionsExt::from_mode(mode)).unwrap();
        let error = refusal(&dir);
        assert!(
            matches!(&error, StoreError::UnusableDirectory { path: named, .. } if *named == path),
            "{error}"
        );
        assert!(
            error
                .to_string()
                .contains("is writable by its group or by everybody"),
            "{error}"
        );
        assert!(
            error.to_string().contains(&format!("{mode:04o}"))
                && error.to_string().contains("chmod 0700"),
            "{error}"
        );
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o700)).unwrap();
    }
    drop(open(&dir));
    if rustix::process::geteuid().is_root() {
        std::os::unix::fs::chown(&dir, Some(12345), None).unwrap();
        assert!(
            refusal(&dir)
                .to_string()
                .contains("belongs to another user")
        );
    }
}

#[test]
fn s5_links_are_refused_at_every_level() {
    let top = tempfile::tempdir().unwrap();
    let elsewhere = tempfile::tempdir().unwrap();
    let dir = top.path().join("cache");
    symlink(elsewhere.path(), &dir).unwrap();
    for spelled in [
        dir.clone(),
        Path::new(&format!("{}/", dir.display())).to_path_buf(),
    ] {
        assert!(matches!(
            refusal(&spelled),
            StoreError::UnusableDirectory { .. }
        ));
    }
    std::fs::remove_file(&dir).unwrap();
    symlink(top.path().join("nowhere"), &dir).unwrap();
    assert!(matches!(
        refusal(&dir),
        StoreError::UnusableDirectory { .. }
    ));
    std::fs::remove_file(&dir).unwrap();
    std::fs::write(&dir, b"a file").unwrap();
    assert!(matches!(
        refusal(&dir),
        StoreError::UnusableDirectory { .. }
    ));
    std::fs::remove_file(&dir).unwrap();

    drop(open(&dir));
    for inside in ["partial", "blobs", "partial/sha256", "blobs/sha256/ab"] {
        let path = dir.join(inside);
        drop(std::fs::remove_dir_all(&path));
        symlink(elsewhere.path(), &path).unwrap();
        let error = refusal(&dir);
        assert!(
            matches!(&error, StoreError::UnusableDirectory { path: named, .. } if *named == path),
            "{inside}: {error}"
        );
        std::fs::remove_file(&path).unwrap();
        drop(open(&dir));
    }
    assert_eq!(elsewhere.path().read_dir().unwrap().count(), 0);
}

#[tokio::test]
async fn s5_links_at_blob_paths_are_not_followed() {
    let dir = tempfile::tempdir().unwrap();
    let content = TestContent::new(2 * PIECE, 1);
    drop(open(dir.path()));
    let victim = dir.path().join("victim");
    std::fs::write(&victim, b"precious").unwrap();
    let partial = path(dir.path(), &content, CacheArea::Partial);
    symlink(&victim, &partial).unwrap();
    symlink(&victim, partial.with_extension("journal")).unwrap();
    let store = open(dir.path());
    assert!(store.find(&content.task).is_none());
    let blob = content.store(&store).await;
    assert!(drain(&mut blob.reader(0..u64::MAX)).await.0 == content.bytes);
    assert_eq!(std::fs::read(&victim).unwrap(), b"precious");
    // A link that replaces a published blob is never followed.
    let published = path(dir.path(), &content, CacheArea::Blobs);
    std::fs::remove_file(&published).unwrap();
    symlink(&victim, &published).unwrap();
    wait_for_jobs(&store.context).await;
    assert!(matches!(
        blob.read_piece(PieceIndex(0)).await,
        Err(StoreError::PieceNotStored { .. })
    ));
    assert!(store.find(&content.task).is_none() && !published.is_symlink() && victim.exists());
}

#[test]
fn one_process_at_a_time() {
    let dir = tempfile::tempdir().unwrap();
    let first = open(dir.path());
    assert!(
        refusal(dir.path())
            .to_string()
            .contains("is in use by another process")
    );
    drop(first);
    drop(open(dir.path()));
}

#[tokio::test]
async fn externally_deleted_blobs_are_dropped() {
    let (dir, store) = cache();
    let mut removed = store.subscribe_to_removals();
    let [whole, part] = [1, 2].map(|seed| TestContent::new(2 * PIECE, seed));
    let whole_blob = whole.store(&store).await;
    let part_blob = part.begin(&store);
    part.write(&part_blob, 0).await;
    // Wait for the files to close, because open files would stay readable.
    wait_for_jobs(&store.context).await;
    std::fs::remove_file(path(dir.path(), &whole, CacheArea::Blobs)).unwrap();
    std::fs::remove_file(path(dir.path(), &part, CacheArea::Partial).with_extension("journal"))
        .unwrap();
    for (content, blob) in [(&whole, &whole_blob), (&part, &part_blob)] {
        let mut reader = blob.reader(0..2 * PIECE);
        assert!(matches!(
            blob.read_piece(PieceIndex(0)).await,
            Err(StoreError::PieceNotStored { .. })
        ));
        assert!(matches!(next(&mut reader).await, Err(StoreError::Gone)));
        assert!(store.find(&content.task).is_none());
        assert_eq!(removed.try_recv(), Ok(content.task));
        assert_eq!(blob.subscribe().borrow().status, BlobStatus::Gone);
    }
    assert_eq!(walk(dir.path()), Vec::<std::path::PathBuf>::new());
    // The cache keeps working.
    let again = whole.begin(&store);
    assert!(again.stored_pieces().is_empty());
}

/// Returns the files below a directory.
fn walk(dir: &Path) -> Vec<std::path::PathBuf> {
    let mut files = Vec::new();
    for entry in dir.read_dir().unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(walk(&path))
        } else {
            files.push(path)
        }
    }
    files
}

/// Replaces a blob's files with failing ones until the returned value is dropped.
fn replace_files(blob: &Arc<Blob>, bytes: std::fs::File, journal: std::fs::File) -> Arc<BlobFiles> {
    let files = Arc::new(BlobFiles::new(
        *blob.task(),
        *blob.geometry(),
        (bytes, journal),
        &Arc::default(),
    ));
    *lock(&blob.files) = Arc::downgrade(&files);
    files
}

#[tokio::test]
async fn write_failures_are_blamed_on_the_disk() {
    let (dir, store) = cache();
    let content = TestContent::new(2 * PIECE, 1);
    let blob = content.begin(&store);
    let own = path(dir.path(), &content, CacheArea::Partial);
    let full = || std::fs::File::options().write(true).open("/dev/full");
    let readable = || std::fs::File::open(&own);
    for (bytes, is_full) in [(full().unwrap(), true), (readable().unwrap(), false)] {
        let files = replace_files(&blob, bytes, readable().unwrap());
        let error = write(&blob, 0, content.proof(0), content.piece(0))
            .await
            .unwrap_err();
        assert_eq!(
            matches!(error, StoreError::Full { bytes: PIECE, .. }),
            is_full,
            "{error:?}"
        );
        assert!(
            error.is_disk_at_fault() && (is_full || matches!(error, StoreError::Unwritable { .. }))
        );
        assert!(blob.stored_pieces().is_empty());
        drop(files);
    }
    // The failed writes do not block the piece.
    content.write_all(&blob).await;
    outcome(&blob, BlobStatus::Complete).await;
}

#[tokio::test]
async fn s7_unpublishable_blob_is_served_and_recovered() {
    let dir = tempfile::tempdir().unwrap();
    let content = TestContent::new(2 * PIECE, 1);
    let in_the_way = path(dir.path(), &content, CacheArea::Blobs)
        .parent()
        .unwrap()
        .to_path_buf();
    {
        let store = open(dir.path());
        std::fs::write(&in_the_way, b"not a directory").unwrap();
        let blob = content.begin(&store);
        let mut reader = blob.reader(0..u64::MAX);
        content.write_all(&blob).await;
        assert!(drain(&mut reader).await.0 == content.bytes);
        wait_for_jobs(&store.context).await;
        assert_eq!(blob.with_state(|state| state.area), CacheArea::Partial);
        assert!(blob.read_piece(PieceIndex(1)).await.is_ok());
    }
    std::fs::remove_file(&in_the_way).unwrap();
    let store = open(dir.path());
    let blob = store.find(&content.task).unwrap();
    outcome(&blob, BlobStatus::Complete).await;
    published(&blob).await;
}

#[tokio::test]
async fn s7_every_read_is_verified_after_a_failed_sync() {
    let (dir, store) = cache();
    let content = TestContent::new(3 * PIECE, 1);
    let blob = content.store(&store).await;
    blob.with_state(|state| state.always_verify = true);
    let mut reader = blob.reader(0..u64::MAX);
    assert_eq!(next(&mut reader).await.unwrap().unwrap(), content.piece(0));
    flip(&path(dir.path(), &content, CacheArea::Blobs), 7);
    let mut again = blob.reader(0..1);
    assert!(matches!(next(&mut again).await, Err(StoreError::PieceLost)));
    assert_eq!(next(&mut reader).await.unwrap().unwrap(), content.piece(1));
}
