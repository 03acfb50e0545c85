//! Midstates on their way from a holder to the next, and through restarts.

use darter_sha256::{Sha256, Starts};

use super::*;

/// Returns the starts of all whole pieces.
fn starts(content: &TestContent) -> Vec<Starts> {
    let mut hasher = Sha256::default();
    let record = |piece| hasher.record(&[piece]).unwrap().starts;
    content
        .bytes
        .chunks_exact(PIECE as usize)
        .map(record)
        .collect()
}

async fn known(blob: &Arc<Blob>) -> Vec<Starts> {
    let mut known = Vec::new();
    for piece in (0..blob.geometry().pieces()).map(PieceIndex) {
        known.extend(blob.midstates(piece).await.map(|it| it.starts()));
    }
    known
}

async fn receive(blob: &Arc<Blob>, content: &TestContent, piece: u32, told: &Starts) {
    let mut bytes = HashedBytes::hash_inline(content.piece(piece));
    bytes.hash_from(blob.task(), told);
    let proof = content.proof(piece);
    let written = blob.write(PieceIndex(piece), &proof, bytes, PieceOrigin::Peer);
    assert!(written.await.unwrap());
}

#[tokio::test]
async fn a_holder_keeps_them_and_does_without_damaged_ones() {
    let ((dir, store), content) = (cache(), TestContent::new(3 * PIECE + 5, 1));
    let blob = content.begin(&store);
    let client = blob.keep_open().await;
    content.write_all(&blob).await;
    published(&blob).await;
    drop((client, blob, store));
    let journal = path(dir.path(), &content, CacheArea::Blobs).with_extension("pieces");
    for lost in 0..2 {
        let store = open(dir.path());
        let blob = store.find(&content.task).unwrap();
        assert_eq!(known(&blob).await, starts(&content)[lost..]);
        assert_eq!(drain(&mut blob.reader(0..u64::MAX)).await.0, content.bytes);
        flip(&journal, journal::length_max(&content.geometry));
    }
}

#[tokio::test]
async fn a_receiver_passes_them_on_at_once_and_reads_no_piece_again() {
    let ((_dir, store), content) = (cache(), TestContent::new(3 * PIECE, 1));
    let (blob, told) = (content.begin(&store), starts(&content));
    let files = blob.files().unwrap();
    for piece in [2, 1] {
        receive(&blob, &content, piece, &told[piece as usize]).await;
    }
    assert_eq!(known(&blob).await, told[1..]);
    // A second hash would read zeros.
    files.punch([PieceIndex(1), PieceIndex(2)].into_iter());
    receive(&blob, &content, 0, &told[0]).await;
    outcome(&blob, BlobStatus::Complete).await;
}

#[tokio::test]
async fn only_the_bytes_decide_whatever_a_peer_tells() {
    let right = TestContent::new(3 * PIECE, 1);
    let mut wrong = right.clone();
    // No start of this piece depends on its last byte.
    wrong.bytes[2 * PIECE as usize - 1] ^= 1;
    for (sent, verdict) in [
        (&right, BlobStatus::Complete),
        (&wrong, BlobStatus::Poisoned),
    ] {
        for told in [starts(&right), starts(&wrong), vec![Starts::default(); 3]] {
            let (_dir, store) = cache();
            let blob = right.begin(&store);
            let _open = blob.keep_open().await;
            for piece in [2, 1, 0] {
                receive(&blob, sent, piece, &told[piece as usize]).await;
            }
            outcome(&blob, verdict).await;
            let passed_on = (verdict == BlobStatus::Complete).then(|| starts(&right));
            assert_eq!(known(&blob).await, passed_on.unwrap_or_default());
        }
    }
}

#[tokio::test]
async fn those_of_bytes_that_the_disk_has_changed_do_not_poison_the_repair() {
    let ((_dir, store), content) = (cache(), TestContent::new(3 * PIECE, 1));
    let blob = content.begin(&store);
    let files = blob.files().unwrap();
    content.write(&blob, 1).await;
    files.punch([PieceIndex(1)].into_iter());
    content.write_all(&blob).await;
    wait_for_jobs(&blob.context).await;
    assert!(content.write(&blob, 1).await);
    outcome(&blob, BlobStatus::Complete).await;
}
