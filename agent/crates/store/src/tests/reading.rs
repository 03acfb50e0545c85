//! The bytes that readers receive, and the conditions that they wait for.

use super::*;

#[tokio::test]
async fn ranges_are_exact_and_read_in_chunks() {
    let (_dir, store) = cache();
    let content = TestContent::with_piece_size(5 * 512 * 1024 + 77, 1024 * 1024, 3);
    let blob = content.store(&store).await;
    let length = content.geometry.length();
    for range in [
        0..length,
        0..1,
        1..2,
        300_000..1_900_000,
        1_048_575..1_048_577,
        length - 1..length,
        5..5,
    ] {
        let (bytes, error) = drain(&mut blob.reader(range.clone())).await;
        assert!(error.is_none());
        assert!(
            bytes == content.bytes[range.start as usize..range.end as usize],
            "{range:?}"
        );
    }
    let mut past = blob.reader(length + 5..length + 9);
    assert!(next(&mut past).await.unwrap().is_none());
    let mut reader = blob.reader(1_048_575..length);
    assert_eq!(
        (reader.current_piece(), reader.offset()),
        (PieceIndex(0), 1_048_575)
    );
    assert_eq!(next(&mut reader).await.unwrap().unwrap().len(), 1);
    assert_eq!(
        (reader.current_piece(), reader.offset()),
        (PieceIndex(1), 1_048_576)
    );
}

#[tokio::test]
async fn streamed_bytes_are_compared_with_the_stored_piece() {
    let (_dir, store) = cache();
    let content = TestContent::new(3 * PIECE, 11);
    let blob = content.begin(&store);
    let mut right = blob.reader(0..3 * PIECE);
    let mut wrong = blob.reader(5..3 * PIECE);
    let whole = content.piece(0);
    for part in [whole.slice(..10), whole.slice(10..100)] {
        assert!(right.may_stream_unverified());
        assert_eq!(right.stream_unverified(part.clone()), part);
    }
    assert!(wrong.may_stream_unverified());
    wrong.stream_unverified(Bytes::from_static(b"not what comes later"));
    assert!(is_blocked(&mut right).await && is_blocked(&mut wrong).await);
    content.write(&blob, 0).await;
    assert_eq!(next(&mut right).await.unwrap().unwrap(), whole[100..]);
    assert!(matches!(
        next(&mut wrong).await,
        Err(StoreError::StreamedBytesDiffer)
    ));
    // A piece that was streamed to its end is compared before the next one starts.
    assert_eq!(right.stream_unverified(content.piece(1)), content.piece(1));
    assert!(!right.may_stream_unverified());
    content.write(&blob, 2).await;
    assert!(is_blocked(&mut right).await);
    content.write(&blob, 1).await;
    assert!(drain(&mut right).await.0 == content.piece(2));
}

#[tokio::test]
async fn last_piece_of_a_full_read_is_not_streamed_early() {
    let (_dir, store) = cache();
    let content = TestContent::new(2 * PIECE, 12);
    let blob = content.begin(&store);
    let mut whole = blob.reader(0..2 * PIECE);
    let mut part = blob.reader(PIECE - 2..PIECE + 3);
    whole.stream_unverified(content.piece(0));
    part.stream_unverified(content.piece(0).slice(PIECE as usize - 2..));
    content.write(&blob, 0).await;
    assert!(is_blocked(&mut whole).await && is_blocked(&mut part).await);
    assert!(!whole.may_stream_unverified());
    assert!(
        part.may_stream_unverified(),
        "who begins later has to check for himself"
    );
    assert_eq!(
        part.stream_unverified(content.piece(1)),
        content.piece(1).slice(..3)
    );
    assert!(!part.may_stream_unverified(), "it has what it wanted");
    drop(store);
    let careful = tempfile::tempdir().unwrap();
    let settings = StoreSettings {
        verify_before_stream: true,
        ..settings(careful.path())
    };
    let store = Store::open(settings, Arc::default()).unwrap();
    let blob = content.begin(&store);
    assert!(!blob.reader(0..2 * PIECE).may_stream_unverified());
}

#[tokio::test]
async fn verify_before_stream_withholds_all_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let settings = StoreSettings {
        verify_before_stream: true,
        ..settings(dir.path())
    };
    let store = Store::open(settings, Arc::default()).unwrap();
    let content = TestContent::new(2 * PIECE, 5);
    let blob = content.begin(&store);
    let mut whole = blob.reader(0..2 * PIECE);
    let mut range = blob.reader(7..9);
    store.context.stopping.store(true, Ordering::Relaxed);
    content.write_all(&blob).await;
    assert!(is_blocked(&mut whole).await && is_blocked(&mut range).await);
    store.context.stopping.store(false, Ordering::Relaxed);
    assert!(store.find(&content.task).is_some());
    assert!(drain(&mut whole).await.0 == content.bytes);
    assert!(drain(&mut range).await.0 == content.bytes[7..9]);
}

#[tokio::test]
async fn discard_fails_readers() {
    let (_dir, store) = cache();
    let content = TestContent::new(2 * PIECE, 10);
    let blob = content.begin(&store);
    let mut reader = blob.reader(0..2 * PIECE);
    assert!(is_blocked(&mut reader).await);
    store.discard(&content.task);
    assert!(matches!(next(&mut reader).await, Err(StoreError::Gone)));
    assert!(matches!(
        write(&blob, 0, content.proof(0), content.piece(0)).await,
        Err(StoreError::Gone)
    ));
    // The old handle does not affect the new blob.
    let again = content.begin(&store);
    content.write(&again, 0).await;
    assert!(blob.read_piece(PieceIndex(0)).await.is_err());
    assert_eq!(again.stored_pieces().count(), 1);
}
