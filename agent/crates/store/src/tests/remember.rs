//! The in-memory piece cache.

use super::*;

/// Space for four pieces.
const MEMORY_LIMIT: u64 = 4 * PIECE;

fn open_with_memory(dir: &Path) -> Arc<Store> {
    let settings = StoreSettings {
        piece_cache_bytes: MEMORY_LIMIT,
        ..settings(dir)
    };
    Store::open(settings, Arc::new(Metrics::default())).unwrap()
}

/// Writes all but the first piece, so that the blob is neither hashed nor complete.
async fn partial(store: &Arc<Store>, content: &TestContent) -> Arc<Blob> {
    let blob = content.begin(store);
    for piece in 1..content.geometry.pieces() {
        assert!(content.write(&blob, piece).await);
    }
    blob
}

fn cached_pieces(blob: &Blob) -> Vec<u32> {
    (0..blob.geometry().pieces())
        .filter(|piece| blob.piece_in_memory(PieceIndex(*piece)).is_some())
        .collect()
}

#[tokio::test]
async fn recent_pieces_are_served_from_memory() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with_memory(dir.path());
    let content = TestContent::new(4 * PIECE + 9, 5);
    let blob = partial(&store, &content).await;
    assert_eq!(cached_pieces(&blob), [1, 2, 3, 4]);
    // Corruption on disk has no effect.
    flip(&path(dir.path(), &content, CacheArea::Partial), 2 * PIECE);
    let (proof, bytes) = blob.read_piece(PieceIndex(2)).await.unwrap();
    assert_eq!(
        (proof.digest, &bytes),
        (content.proof(2).digest, &content.piece(2))
    );
    // Read from the middle of a piece to its end.
    let mut reader = blob.reader(2 * PIECE + 5..4 * PIECE + 3);
    assert_eq!(
        next(&mut reader).await.unwrap().unwrap(),
        content.piece(2)[5..]
    );
    assert_eq!(next(&mut reader).await.unwrap().unwrap(), content.piece(3));
    assert_eq!(
        next(&mut reader).await.unwrap().unwrap(),
        content.piece(4)[..3]
    );
    assert_eq!(blob.subscribe().borrow().lost_piece_count, 0);
    // The piece is not rewritten, and a complete blob leaves the memory cache.
    assert!(content.write(&blob, 0).await);
    outcome(&blob, BlobStatus::Complete).await;
    wait_for_jobs(&blob.context).await;
    assert!(cached_pieces(&blob).is_empty());
    // The hash used the copy in memory. The flipped bit is detected when the files are reopened.
    drop((reader, blob, store));
    let store = open(dir.path());
    let blob = store.find(&content.task).unwrap();
    assert!(matches!(
        blob.read_piece(PieceIndex(2)).await,
        Err(StoreError::PieceNotStored { .. })
    ));
}

#[tokio::test]
async fn memory_cache_is_a_bounded_lru() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with_memory(dir.path());
    let first = partial(&store, &TestContent::new(5 * PIECE, 1)).await;
    assert!(first.piece_in_memory(PieceIndex(1)).is_some(), "used last");
    let second = partial(&store, &TestContent::new(3 * PIECE, 2)).await;
    assert_eq!(
        (cached_pieces(&first), cached_pieces(&second)),
        (vec![1, 4], vec![1, 2])
    );
    // A piece that exceeds half of the capacity.
    let large = TestContent::with_piece_size(2 * 4 * PIECE, 4 * PIECE, 3);
    let large = partial(&store, &large).await;
    assert!(cached_pieces(&large).is_empty());
    store.sweep_at(Instant::now());
    assert_eq!(cached_pieces(&first), [1, 4]);
    store.sweep_at(Instant::now() + Duration::from_secs(11));
    assert!(cached_pieces(&first).is_empty() && cached_pieces(&second).is_empty());
}

#[tokio::test]
async fn poisoned_or_discarded_blob_leaves_memory() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with_memory(dir.path());
    let content = TestContent::new(3 * PIECE, 6);
    let blob = partial(&store, &content).await;
    // A member signed the wrong bytes.
    let wrong = Bytes::from(vec![7; PIECE as usize]);
    assert!(write(&blob, 0, proof_of(&wrong), wrong).await.unwrap());
    outcome(&blob, BlobStatus::Poisoned).await;
    wait_for_jobs(&blob.context).await;
    assert!(cached_pieces(&blob).is_empty());
    assert!(matches!(
        blob.read_piece(PieceIndex(1)).await,
        Err(StoreError::Poisoned)
    ));
    store.discard(&content.task);
    // The replacement blob inherits nothing from the old one.
    let recreated = partial(&store, &content).await;
    assert_eq!(cached_pieces(&recreated), [1, 2]);
    store.discard(&content.task);
    assert!(cached_pieces(&recreated).is_empty());
    assert!(matches!(
        recreated.read_piece(PieceIndex(1)).await,
        Err(StoreError::PieceNotStored { .. })
    ));
}

#[tokio::test]
async fn rejected_piece_is_not_cached() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with_memory(dir.path());
    let content = TestContent::new(3 * PIECE, 8);
    let blob = content.begin(&store);
    let refused = write(&blob, 1, content.proof(1), content.piece(2)).await;
    assert!(matches!(refused, Err(StoreError::ProofMismatch { .. })));
    assert!(cached_pieces(&blob).is_empty());
}

#[tokio::test]
async fn small_pieces_do_not_fill_the_memory_cache() {
    let dir = tempfile::tempdir().unwrap();
    let settings = StoreSettings {
        piece_cache_bytes: 100 * PIECE,
        ..settings(dir.path())
    };
    let store = Store::open(settings, Arc::new(Metrics::default())).unwrap();
    let blob = partial(&store, &TestContent::new(68 * PIECE, 5)).await;
    assert_eq!(cached_pieces(&blob), Vec::from_iter(4..68));
}
