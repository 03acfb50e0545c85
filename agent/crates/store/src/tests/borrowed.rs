//! Blobs that are borrowed from a container runtime.

use std::fs::{create_dir_all, remove_file, write};

use super::*;

/// A runtime's blobs in their own directory.
struct RuntimeDirectory(tempfile::TempDir);

impl RuntimeDirectory {
    fn new(contents: &[&TestContent]) -> Self {
        let runtime = Self(tempfile::tempdir().unwrap());
        create_dir_all(runtime.0.path().join("sha256")).unwrap();
        contents
            .iter()
            .for_each(|content| write(runtime.file(content), &content.bytes).unwrap());
        runtime
    }

    fn file(&self, content: &TestContent) -> PathBuf {
        self.0
            .path()
            .join("sha256")
            .join(content.task.digest().hex())
    }

    /// Opens a cache with space for two pieces of its own.
    fn open(&self, dir: &Path) -> Arc<Store> {
        let runtime_blob_dir = Some(self.0.path().to_owned());
        let settings = StoreSettings {
            runtime_blob_dir,
            max_size: DiskSpace::Bytes(2 * PIECE),
            idle_timeout: Duration::ZERO,
            ..settings(dir)
        };
        Store::open(settings, Arc::default()).unwrap()
    }
}

async fn borrow(store: &Arc<Store>, content: &TestContent) -> Result<bool, StoreError> {
    let sign = |piece: PieceIndex, digest| {
        assert_eq!(digest, PieceDigest::of(&content.piece(piece.0)));
        content.proof(piece.0)
    };
    store
        .import_runtime_blob(content.task, content.geometry, sign, &unlimited())
        .await
}

fn names(lent: &[RuntimeBlob]) -> Vec<TaskId> {
    lent.iter().map(|lent| lent.task).collect()
}

#[tokio::test]
async fn a_blob_that_the_runtime_has_just_deleted_is_not_found() {
    let dir = tempfile::tempdir().unwrap();
    let content = TestContent::new(PIECE, 1);
    let runtime = RuntimeDirectory::new(&[&content]);
    let store = runtime.open(dir.path());
    assert!(borrow(&store, &content).await.unwrap());
    assert!(store.find(&content.task).is_some());
    remove_file(runtime.file(&content)).unwrap();
    assert!(store.find(&content.task).is_none());
}

#[tokio::test]
async fn runtime_blob_is_served_in_place_until_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let content = TestContent::new(5 * PIECE + 9, 1);
    let own = TestContent::new(PIECE, 2);
    let runtime = RuntimeDirectory::new(&[&content, &own]);
    let mut store = runtime.open(dir.path());
    drop(own.store(&store).await);
    let (lent, unreadable) = store.importable_runtime_blobs();
    assert_eq!(
        (names(&lent), lent[0].length),
        (vec![content.task], 5 * PIECE + 9),
        "what the cache has is its own"
    );
    assert!(unreadable.is_none());
    assert!(borrow(&store, &content).await.unwrap() && !borrow(&store, &content).await.unwrap());
    for _ in 0..2 {
        assert!(store.importable_runtime_blobs().0.is_empty());
        assert_eq!(store.health().used_bytes, PIECE, "it takes no room");
        let blob = store.find(&content.task).unwrap();
        assert_eq!(
            blob.read_piece(PieceIndex(5)).await.unwrap(),
            (content.proof(5), content.piece(5))
        );
        assert!(blob.midstates(PieceIndex(4)).await.is_some());
        let (read, error) = drain(&mut blob.reader(0..u64::MAX)).await;
        assert!(read == content.bytes && error.is_none());
        drop(blob);
        wait_for_jobs(&store.context).await;
        // A restart recovers the blob without reading it.
        drop(store);
        store = runtime.open(dir.path());
    }
    let mut removed = store.subscribe_to_removals();
    store.sweep_at(Instant::now() + Duration::from_secs(3600));
    assert!(
        removed.try_recv().is_ok_and(|task| task == own.task) && removed.try_recv().is_err(),
        "idleness is no reason"
    );
    remove_file(runtime.file(&content)).unwrap();
    store.sweep_at(Instant::now());
    assert_eq!(removed.try_recv(), Ok(content.task));
    assert!(store.find(&content.task).is_none() && store.tasks().is_empty());
}

#[tokio::test]
async fn mismatching_runtime_blob_is_not_served() {
    let dir = tempfile::tempdir().unwrap();
    let [wrong, changed] = [1, 2].map(|seed| TestContent::new(3 * PIECE, seed));
    let runtime = RuntimeDirectory::new(&[&changed]);
    let store = runtime.open(dir.path());
    assert!(borrow(&store, &changed).await.unwrap());
    write(runtime.file(&wrong), &changed.bytes).unwrap();
    assert!(store.importable_runtime_blob(wrong.task).await.is_some());
    let refused = store
        .import_runtime_blob(
            wrong.task,
            wrong.geometry,
            |_, _| wrong.proof(0),
            &unlimited(),
        )
        .await;
    assert!(matches!(refused, Err(StoreError::Poisoned)), "{refused:?}");
    assert!(store.find(&wrong.task).is_none());
    assert!(store.importable_runtime_blob(wrong.task).await.is_none());
    // A later change is detected on the next read, and the runtime's file is left alone.
    write(runtime.file(&changed), &wrong.bytes).unwrap();
    let piece = store
        .find(&changed.task)
        .unwrap()
        .read_piece(PieceIndex(1))
        .await;
    assert!(
        matches!(piece, Err(StoreError::PieceNotStored { .. })),
        "{piece:?}"
    );
    assert!(store.find(&changed.task).is_none() && runtime.file(&changed).exists());
}

#[tokio::test]
async fn nothing_is_borrowed_while_cache_is_unwritable() {
    let top = tempfile::tempdir().unwrap();
    let content = TestContent::new(PIECE, 1);
    let runtime = RuntimeDirectory::new(&[&content]);
    let mount = top.path().join("disk");
    write(&mount, b"no directory can be made in here").unwrap();
    let store = runtime.open(&mount.join("cache"));
    assert!(store.importable_runtime_blobs().0.is_empty());
    remove_file(&mount).unwrap();
    store.sweep().await;
    assert_eq!(names(&store.importable_runtime_blobs().0), [content.task]);
}

#[tokio::test]
async fn borrow_replaces_partial_and_copy_outlives_original() {
    let dir = tempfile::tempdir().unwrap();
    let content = TestContent::new(PIECE + 9, 1);
    let runtime = RuntimeDirectory::new(&[&content]);
    let store = runtime.open(dir.path());
    let partial = content.begin(&store);
    assert!(
        store.importable_runtime_blobs().0.is_empty(),
        "a pull is at work on it"
    );
    drop(partial);
    assert_eq!(names(&store.importable_runtime_blobs().0), [content.task]);
    assert!(borrow(&store, &content).await.unwrap());

    store.persist(&content.task).await.unwrap();
    remove_file(runtime.file(&content)).unwrap();
    assert_eq!(store.runtime_blob_count(), 0);
    store.close().await;
    drop(store);
    let store = runtime.open(dir.path());
    let blob = store.find(&content.task).unwrap();
    for piece in [0, 1] {
        assert_eq!(
            blob.read_piece(PieceIndex(piece)).await.unwrap().1,
            content.piece(piece)
        );
    }
}
