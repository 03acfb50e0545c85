//! Limits, eviction and removal notifications.

use super::*;

fn bounded(dir: &Path, pieces: u64) -> (Arc<Store>, Arc<Metrics>) {
    let metrics = Arc::new(Metrics::default());
    let settings = StoreSettings {
        max_size: DiskSpace::Bytes(pieces * PIECE),
        idle_timeout: Duration::from_secs(60),
        ..settings(dir)
    };
    (
        Store::open(settings, Arc::clone(&metrics)).unwrap(),
        metrics,
    )
}

fn present(store: &Store, contents: &[&TestContent]) -> Vec<bool> {
    let tasks: Vec<TaskId> = store.tasks().into_iter().map(|(task, ..)| task).collect();
    contents
        .iter()
        .map(|content| tasks.contains(&content.task))
        .collect()
}

#[tokio::test]
async fn lru_blob_is_evicted_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    let (store, metrics) = bounded(dir.path(), 6);
    let mut removed = store.subscribe_to_removals();
    let [a, b, c, d] = [1, 2, 3, 4].map(|seed| TestContent::new(2 * PIECE, seed));
    for content in [&a, &b, &c] {
        drop(content.store(&store).await);
    }
    wait_for_jobs(&store.context).await;
    assert!(store.find(&a.task).is_some());
    wait_for_jobs(&store.context).await;
    drop(d.store(&store).await);
    assert_eq!(
        present(&store, &[&a, &b, &c, &d]),
        [true, false, true, true]
    );
    assert_eq!(removed.try_recv(), Ok(b.task));
    assert!(removed.try_recv().is_err());
    assert_eq!(metrics.evictions.get(), 1);
    assert!(!path(dir.path(), &b, CacheArea::Blobs).exists());
    assert!(
        !path(dir.path(), &b, CacheArea::Blobs)
            .with_extension("pieces")
            .exists()
    );
}

#[tokio::test]
async fn eviction_spares_blobs_in_use_and_is_never_futile() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = bounded(dir.path(), 6);
    let [a, b, c] = [1, 2, 3].map(|seed| TestContent::new(2 * PIECE, seed));
    let reader = a.store(&store).await.reader(0..PIECE);
    drop(b.store(&store).await);
    let pulled = c.begin(&store);
    wait_for_jobs(&store.context).await;
    let large = TestContent::new(3 * PIECE, 5);
    assert!(matches!(
        store.create(&large.task, large.geometry),
        Err(StoreError::Full { bytes, .. }) if bytes == 3 * PIECE
    ));
    assert_eq!(
        present(&store, &[&a, &b]),
        [true, true],
        "evicting all that may go would not have been enough"
    );
    let small = TestContent::new(PIECE, 6);
    drop(small.begin(&store));
    assert_eq!(present(&store, &[&a, &b]), [true, false]);
    // A blob held by a reader or a pull never expires.
    store.sweep_at(Instant::now() + Duration::from_secs(3600));
    assert!(
        store.find(&a.task).is_some()
            && store.find(&c.task).is_some()
            && store.find(&small.task).is_none()
    );
    drop((reader, pulled));
    wait_for_jobs(&store.context).await;
    store.sweep_at(Instant::now() + Duration::from_secs(3600));
    assert!(store.find(&a.task).is_none() && store.find(&c.task).is_none());
    assert!(
        !path(dir.path(), &c, CacheArea::Partial).exists(),
        "partials go, too"
    );
}

#[tokio::test]
async fn sweep_evicts_only_idle_blobs() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = bounded(dir.path(), 100);
    let content = TestContent::new(PIECE, 1);
    drop(content.store(&store).await);
    wait_for_jobs(&store.context).await;
    store.sweep_at(Instant::now() + Duration::from_secs(50));
    assert!(store.find(&content.task).is_some());
    store.sweep().await;
    wait_for_jobs(&store.context).await;
    assert!(store.find(&content.task).is_some());
    wait_for_jobs(&store.context).await;
    store.sweep_at(Instant::now() + Duration::from_secs(70));
    assert!(store.find(&content.task).is_none());
}

#[tokio::test]
async fn full_disk_rejects_new_blobs() {
    let dir = tempfile::tempdir().unwrap();
    let settings = StoreSettings {
        min_free: DiskSpace::Bytes(u64::MAX / 2),
        ..settings(dir.path())
    };
    let store = Store::open(settings, Arc::default()).unwrap();
    let content = TestContent::new(PIECE, 1);
    let full = store.create(&content.task, content.geometry);
    assert!(matches!(full, Err(StoreError::Full { .. })), "{full:?}");
    assert!(full.is_err_and(|error| error.is_disk_at_fault()));
    let (none, _) = bounded(&dir.path().join("none"), 0);
    assert!(matches!(
        none.create(&content.task, content.geometry),
        Err(StoreError::Full { .. })
    ));
}

#[tokio::test]
async fn lru_order_survives_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let [a, b, c] = [1, 2, 3].map(|seed| TestContent::new(2 * PIECE, seed));
    {
        let (store, _) = bounded(dir.path(), 4);
        drop(a.store(&store).await);
        drop(b.store(&store).await);
        store.close().await;
    }
    // Simulate an hour in which only `a` was used, followed by a night of downtime.
    for (content, hours) in [(&a, 10), (&b, 11)] {
        let journal = path(dir.path(), content, CacheArea::Blobs).with_extension("pieces");
        let file = std::fs::File::options().write(true).open(journal).unwrap();
        file.set_modified(SystemTime::now() - Duration::from_secs(hours * 3600))
            .unwrap();
    }
    let (store, _) = bounded(dir.path(), 4);
    drop(c.store(&store).await);
    assert_eq!(present(&store, &[&a, &b, &c]), [true, false, true]);
    wait_for_jobs(&store.context).await;
    store.sweep_at(Instant::now());
    assert!(store.find(&a.task).is_some(), "the night does not count");
}

#[tokio::test]
async fn new_layout_replaces_an_unused_partial() {
    let (_dir, store) = cache();
    let small = TestContent::with_piece_size(4 * PIECE, PIECE, 1);
    let large = TestContent::with_piece_size(4 * PIECE, 2 * PIECE, 1);
    let blob = small.begin(&store);
    small.write(&blob, 1).await;
    let refused = store.create(&large.task, large.geometry);
    assert!(
        matches!(refused, Err(StoreError::GeometryConflict { stored }) if stored == small.geometry),
        "{refused:?}"
    );
    drop((blob, refused));
    wait_for_jobs(&store.context).await;
    let blob = large.store(&store).await;
    // A complete blob is returned regardless of the requested layout.
    assert!(Arc::ptr_eq(&small.begin(&store), &blob));
    let longer = Geometry::new(5 * PIECE, small.geometry.piece_size()).unwrap();
    assert!(matches!(
        store.create(&small.task, longer),
        Err(StoreError::GeometryConflict { .. })
    ));
}

#[tokio::test]
async fn a_claim_evicts_nothing_until_its_length_is_confirmed() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = bounded(dir.path(), 6);
    let [a, b] = [1, 2].map(|seed| TestContent::new(2 * PIECE, seed));
    let large = TestContent::new(5 * PIECE, 3);
    drop(a.store(&store).await);
    let claimed = store.open_for_write(&large.task, large.geometry).unwrap();
    assert!(
        matches!(
            store.open_for_write(&b.task, b.geometry),
            Err(StoreError::Full { .. })
        ),
        "space is not promised twice"
    );
    wait_for_jobs(&store.context).await;
    store.sweep_at(Instant::now());
    assert_eq!(store.health().used_bytes, 2 * PIECE);

    drop(claimed);
    store.sweep_at(Instant::now());
    assert!(store.peek(&large.task).is_none() && store.peek(&a.task).is_some());

    let claimed = store.open_for_write(&large.task, large.geometry).unwrap();
    claimed.reserve_space().await.unwrap();
    assert_eq!(store.health().used_bytes, 5 * PIECE);
    assert!(store.peek(&a.task).is_none());
}

#[tokio::test]
async fn a_partly_read_blob_takes_only_the_space_of_its_pieces() {
    const MIB: u64 = 1 << 20;
    let dir = tempfile::tempdir().unwrap();
    let (mut store, _) = bounded(dir.path(), 4 * MIB / PIECE);
    let [warm, lazy] = [(2, 1), (3, 2)].map(|(mib, seed)| TestContent::new(mib * MIB, seed));
    drop(warm.store(&store).await);
    wait_for_jobs(&store.context).await;
    let blob = store
        .open_sparse(&lazy.task, lazy.geometry, 3 * MIB)
        .unwrap();
    assert!(lazy.write(&blob, 7).await);
    assert_eq!(store.health().used_bytes, 3 * MIB);
    assert_eq!(present(&store, &[&warm, &lazy]), [true, true]);

    // A whole download reserves everything, until it is given up.
    blob.mark_wanted(None);
    blob.reserve_space().await.unwrap();
    assert_eq!(present(&store, &[&warm, &lazy]), [false, true]);
    drop(blob);
    wait_for_jobs(&store.context).await;
    store.sweep().await;
    for _ in ["swept", "reopened"] {
        assert_eq!(store.health().used_bytes, PIECE);
        let file = path(dir.path(), &lazy, CacheArea::Partial)
            .metadata()
            .unwrap();
        assert!(std::os::unix::fs::MetadataExt::blocks(&file) * 512 < MIB);
        assert!(
            store
                .find(&lazy.task)
                .unwrap()
                .read_piece(PieceIndex(7))
                .await
                .is_ok()
        );
        store.close().await;
        drop(store);
        (store, _) = bounded(dir.path(), 4 * MIB / PIECE);
    }
}

#[tokio::test]
async fn a_download_that_wrote_nothing_leaves_no_demand_for_space() {
    let (_dir, store) = cache();
    let content = TestContent::new(3 << 20, 1);
    drop(
        store
            .open_for_write(&content.task, content.geometry)
            .unwrap(),
    );
    store.sweep().await;
    let blob = store
        .open_sparse(&content.task, content.geometry, PIECE)
        .unwrap();
    content.write(&blob, 1).await;
    assert_eq!(store.health().used_bytes, 1 << 20);
}

#[tokio::test]
async fn without_room_pins_stay_and_new_ones_are_declined() {
    let dir = tempfile::tempdir().unwrap();
    let [kept, held, other] = [1, 2, 3].map(|seed| TestContent::new(2 * PIECE, seed));
    let store = open(dir.path());
    for content in [&kept, &held, &other] {
        drop(content.store(&store).await);
    }
    store.close_and_unlock().await;
    let full_disk = StoreSettings {
        min_free: DiskSpace::Percent(100),
        relay_allowance_bytes: 0,
        ..settings(dir.path())
    };
    let store = Store::open(full_disk, Arc::default()).unwrap();
    store.replace_kept_image_pins([kept.task].into());
    store.replace_pins_of("entry", [held.task].into());
    store.sweep().await;
    assert_eq!(
        present(&store, &[&kept, &held, &other]),
        [true, true, false]
    );
    assert!(store.has_room_for_kept_images(2 * PIECE));
    assert!(!store.has_room_for_kept_images(2 * PIECE + 1));
    assert_eq!(store.pin_quota_bytes("new entry"), 0);
    let fault = store.health().fault.unwrap();
    assert!(fault.contains("nothing new is kept or held"), "{fault}");
}
