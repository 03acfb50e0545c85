//! Kills, power cuts and disk corruption.

use proptest::prelude::*;

use super::*;

/// Copies the files that another process would find if this one were killed now.
///
/// Unlike a kill, copying takes time, so moves are blocked meanwhile. An interrupted move has its
/// own test.
fn snapshot(store: &Store, from: &Path) -> tempfile::TempDir {
    let _disk = lock(&store.context.disk_lock);
    fn copy(from: &Path, to: &Path) {
        use std::os::unix::fs::DirBuilderExt;
        for entry in std::fs::read_dir(from).unwrap() {
            let entry = entry.unwrap();
            let target = to.join(entry.file_name());
            if entry.file_type().unwrap().is_dir() {
                std::fs::DirBuilder::new()
                    .mode(0o700)
                    .create(&target)
                    .unwrap();
                copy(&entry.path(), &target);
            } else {
                std::fs::copy(entry.path(), target).unwrap();
            }
        }
    }
    let to = tempfile::tempdir().unwrap();
    copy(from, to.path());
    to
}

fn held(store: &Store, content: &TestContent) -> Vec<u32> {
    store
        .find(&content.task)
        .map(|blob| blob.stored_pieces().iter().map(|piece| piece.0).collect())
        .unwrap_or_default()
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(future)
}

fn journal(dir: &Path, content: &TestContent) -> std::path::PathBuf {
    path(dir, content, CacheArea::Partial).with_extension("journal")
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn kill_at_any_step_keeps_written_pieces(
        length in 1..6 * PIECE, order in prop::collection::vec(any::<prop::sample::Index>(), 1..10),
    ) {
        let content = TestContent::new(length, 1);
        let dir = tempfile::tempdir().unwrap();
        block_on(async {
            let store = open(dir.path());
            let blob = content.begin(&store);
            let mut written = std::collections::BTreeSet::new();
            for pick in order {
                let piece = pick.index(content.geometry.pieces() as usize) as u32;
                assert_eq!(content.write(&blob, piece).await, written.insert(piece));
                let killed = snapshot(&store, dir.path());
                let store = open(killed.path());
                assert_eq!(held(&store, &content), written.iter().copied().collect::<Vec<_>>());
                // The download resumes from there.
                let blob = content.begin(&store);
                let mut reader = blob.reader(0..length);
                content.write_all(&blob).await;
                assert!(drain(&mut reader).await.0 == content.bytes);
            }
        });
    }

    #[test]
    fn corruption_loses_only_affected_pieces(
        pieces in 2..8u32, cut in any::<Option<prop::sample::Index>>(),
        flips in prop::collection::vec(any::<prop::sample::Index>(), 0..4),
    ) {
        let content = TestContent::new(u64::from(pieces) * PIECE - 3, 2);
        let dir = tempfile::tempdir().unwrap();
        block_on(async {
            // Omit the last piece, so that the blob stays partial.
            let store = open(dir.path());
            let blob = content.begin(&store);
            for piece in 0..pieces - 1 {
                content.write(&blob, piece).await;
            }
            store.close().await;
        });
        let file =
            std::fs::File::options().write(true).open(journal(dir.path(), &content)).unwrap();
        let length = file.metadata().unwrap().len();
        let kept = cut.map_or(length, |cut| cut.index(length as usize) as u64);
        file.set_len(kept).unwrap();
        let mut expected: std::collections::BTreeSet<u32> =
            (0..pieces - 1)
                .filter(|piece| super::journal::record_offset(PieceIndex(piece + 1)) <= kept)
                .collect();
        if kept < super::journal::HEADER_BYTES as u64 {
            expected.clear();
        }
        for flipped in flips {
            let at = flipped.index(((pieces - 1) as u64 * PIECE) as usize) as u64;
            flip(&path(dir.path(), &content, CacheArea::Partial), at);
            // A second flip of the same bit restores it.
            let now = std::fs::read(path(dir.path(), &content, CacheArea::Partial)).unwrap();
            let piece = (at / PIECE) as u32;
            let range =
                (u64::from(piece) * PIECE) as usize..((u64::from(piece) + 1) * PIECE) as usize;
            if now[range.clone()] != content.bytes[range] {
                expected.remove(&piece);
            } else if super::journal::record_offset(PieceIndex(piece + 1)) <= kept
                && kept >= super::journal::HEADER_BYTES as u64
            {
                expected.insert(piece);
            }
        }
        block_on(async {
            let store = open(dir.path());
            assert_eq!(held(&store, &content), expected.iter().copied().collect::<Vec<_>>());
            let blob = content.begin(&store);
            let mut reader = blob.reader(0..u64::MAX);
            content.write_all(&blob).await;
            assert!(drain(&mut reader).await.0 == content.bytes);
        });
    }
}

#[tokio::test]
async fn truncated_partial_keeps_intact_pieces() {
    let dir = tempfile::tempdir().unwrap();
    let content = TestContent::new(4 * PIECE, 4);
    {
        let store = open(dir.path());
        let blob = content.begin(&store);
        for piece in 0..3 {
            content.write(&blob, piece).await;
        }
        store.close().await;
    }
    let file = std::fs::File::options()
        .write(true)
        .open(path(dir.path(), &content, CacheArea::Partial))
        .unwrap();
    file.set_len(2 * PIECE + 1).unwrap();
    let store = open(dir.path());
    assert_eq!(held(&store, &content), [0, 1]);
    assert_eq!(store.health().used_bytes, 2 * PIECE);
}

#[tokio::test]
async fn interrupted_move_is_completed() {
    use std::os::unix::fs::DirBuilderExt;
    for journal_moved in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let content = TestContent::new(2 * PIECE, 5);
        {
            let store = open(dir.path());
            content.store(&store).await;
            store.close().await;
        }
        let partial = path(dir.path(), &content, CacheArea::Partial);
        let blob = path(dir.path(), &content, CacheArea::Blobs);
        if journal_moved {
            std::fs::rename(&blob, &partial).unwrap();
        } else {
            std::fs::rename(
                blob.with_extension("pieces"),
                partial.with_extension("journal"),
            )
            .unwrap();
        }
        let store = open(dir.path());
        let found = store.find(&content.task).unwrap();
        assert_eq!(found.subscribe().borrow().status, BlobStatus::Complete);
        assert!(drain(&mut found.reader(0..2 * PIECE)).await.0 == content.bytes);
        assert!(!partial.exists() && !partial.with_extension("journal").exists());
        assert!(
            std::fs::DirBuilder::new()
                .mode(0o700)
                .create(blob.parent().unwrap())
                .is_err()
        );
    }
}

#[tokio::test]
async fn orphaned_files_are_removed() {
    let dir = tempfile::tempdir().unwrap();
    let content = TestContent::new(2 * PIECE, 6);
    drop(open(dir.path()));
    let partial = path(dir.path(), &content, CacheArea::Partial);
    std::fs::write(&partial, b"bytes nobody vouches for").unwrap();
    std::fs::write(dir.path().join("partial/sha256/README"), b"not ours").unwrap();
    let store = open(dir.path());
    assert!(store.tasks().is_empty() && !partial.exists());
    assert!(dir.path().join("partial/sha256/README").exists());
}

#[tokio::test]
async fn blob_with_wrong_size_or_version_is_dropped() {
    // The offsets of the version, and of a byte in the second record.
    for damage in [Some(8), Some(200), None] {
        let dir = tempfile::tempdir().unwrap();
        let content = TestContent::new(2 * PIECE, 7);
        {
            let store = open(dir.path());
            content.store(&store).await;
            store.close().await;
        }
        let blob = path(dir.path(), &content, CacheArea::Blobs);
        if let Some(offset) = damage {
            flip(&blob.with_extension("pieces"), offset);
        } else {
            std::fs::File::options()
                .write(true)
                .open(&blob)
                .unwrap()
                .set_len(PIECE)
                .unwrap();
        }
        let store = open(dir.path());
        assert!(store.find(&content.task).is_none() && !blob.exists());
        assert_eq!(
            store.path().join("journal.unreadable").exists(),
            damage.is_some()
        );
    }
}

#[tokio::test]
async fn corruption_in_a_published_blob_costs_one_piece() {
    let (dir, store) = cache();
    let content = TestContent::new(4 * PIECE, 8);
    let blob = content.store(&store).await;
    flip(&path(dir.path(), &content, CacheArea::Blobs), PIECE + 1);
    assert!(blob.read_piece(PieceIndex(0)).await.is_ok());
    assert!(matches!(
        blob.read_piece(PieceIndex(1)).await,
        Err(StoreError::PieceNotStored {
            piece: PieceIndex(1)
        })
    ));
    assert_eq!(held(&store, &content), [0, 2, 3]);
    let progress = *blob.subscribe().borrow();
    assert_eq!(
        (progress.status, progress.lost_piece_count),
        (BlobStatus::Incomplete, 1)
    );
    assert!(!path(dir.path(), &content, CacheArea::Blobs).exists());
    // The state is the same after a kill.
    let killed = snapshot(&store, dir.path());
    assert_eq!(held(&open(killed.path()), &content), [0, 2, 3]);

    let mut reader = blob.reader(0..4 * PIECE);
    assert!(content.write(&blob, 1).await);
    let (bytes, error) = drain(&mut reader).await;
    assert!(error.is_none() && bytes == content.bytes);
    published(&blob).await;
}

#[test]
fn lost_piece_is_rewritten_only_after_unpublishing() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let (dir, store) = cache();
    let content = TestContent::new(2 * PIECE, 10);
    let blob = runtime.block_on(content.store(&store));
    flip(&path(dir.path(), &content, CacheArea::Blobs), 1);
    // Block all moves.
    let disk = lock(&store.context.disk_lock);
    let mut state = blob.subscribe();
    let reading = Arc::clone(&blob);
    runtime.spawn(async move { reading.read_piece(PieceIndex(0)).await });
    runtime
        .block_on(state.wait_for(|progress| progress.lost_piece_count == 1))
        .unwrap();
    let mut writing = Box::pin(content.write(&blob, 0));
    let short = Duration::from_millis(50);
    assert!(
        runtime
            .block_on(async { tokio::time::timeout(short, &mut writing).await })
            .is_err()
    );
    drop(disk);
    assert!(runtime.block_on(writing));
    runtime.block_on(outcome(&blob, BlobStatus::Complete));
    runtime.block_on(published(&blob));
}

#[tokio::test]
async fn reader_never_returns_corrupt_bytes() {
    let (dir, store) = cache();
    let content = TestContent::with_piece_size(4 * 1024 * 1024, 1024 * 1024, 9);
    let blob = content.store(&store).await;
    // Corrupt the last chunk of the second piece. No part of that piece may be served.
    flip(
        &path(dir.path(), &content, CacheArea::Blobs),
        2 * 1024 * 1024 - 1,
    );
    let mut reader = blob.reader(0..u64::MAX);
    let (bytes, error) = drain(&mut reader).await;
    assert!(matches!(error, Some(StoreError::PieceLost)), "{error:?}");
    assert!(error.is_some_and(|error| error.is_disk_at_fault()));
    assert!(bytes == content.bytes[..1024 * 1024]);
    assert_eq!(reader.offset(), 1024 * 1024);
    // A reader that waits for a lost piece also gets an error, because the pull does not know of
    // the loss.
    assert!(matches!(
        next(&mut reader).await,
        Err(StoreError::PieceLost)
    ));
    let mut rest = blob.reader(reader.offset()..u64::MAX);
    content.write(&blob, 1).await;
    assert!(drain(&mut rest).await.0 == content.bytes[1024 * 1024..]);
}
