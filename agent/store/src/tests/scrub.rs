//! Scrubbing finds disk corruption before a client does.

use super::*;

#[tokio::test]
async fn a_flipped_bit_is_found_in_what_nobody_reads() {
    let (dir, store) = cache();
    let [sound, rotten] = [1, 2].map(|seed| TestContent::new(3 * PIECE + 1, seed));
    for content in [&sound, &rotten] {
        drop(content.store(&store).await);
    }
    settled(&store.context).await;
    flip(&path(dir.path(), &rotten, CacheArea::Blobs), PIECE + 5);

    assert!(
        !store.scrub(Duration::from_secs(3600), &unlimited()).await,
        "their turn comes in an hour"
    );
    assert!(store.take_damaged().is_empty());
    for _ in [&sound, &rotten] {
        assert!(store.scrub(Duration::from_nanos(1), &unlimited()).await);
    }
    settled(&store.context).await;
    let held = |content: &TestContent| store.look(&content.task).unwrap().1;
    assert!(held(&sound).is_full());
    let missing: Vec<u32> = (0..4)
        .filter(|piece| !held(&rotten).contains(PieceIndex(*piece)))
        .collect();
    assert_eq!(missing, [1]);
    assert_eq!(
        store.take_damaged(),
        [(rotten.task, rotten.geometry.length())]
    );
    assert!(store.take_damaged().is_empty(), "it is told once");

    // Rewriting the piece completes the blob again.
    let blob = rotten.begin(&store);
    assert!(rotten.write(&blob, 1).await);
    outcome(&blob, BlobStatus::Complete).await;
}

#[tokio::test]
async fn what_is_used_is_left_to_its_users() {
    let (_dir, store) = cache();
    let content = TestContent::new(PIECE, 1);
    let blob = content.store(&store).await;
    assert!(!store.scrub(Duration::from_nanos(1), &unlimited()).await);
    drop(blob);
    settled(&store.context).await;
    assert!(store.scrub(Duration::from_nanos(1), &unlimited()).await);
}
