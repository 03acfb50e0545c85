//! Midstates on their way from a holder to the next, and through restarts.

use darter_sha256::{Sha256, SliceStartStates, is_fast_on_this_cpu};
use darter_tracker::NodeId;

use super::*;

/// Returns the starts of all whole pieces.
fn starts(content: &TestContent) -> Vec<SliceStartStates> {
    let mut hasher = Sha256::default();
    let record = |piece| hasher.hash_recording_midstates(&[piece]).unwrap().starts;
    let (pieces, _) = content.bytes.as_chunks::<{ PIECE as usize }>();
    pieces.iter().map(|piece| &piece[..]).map(record).collect()
}

async fn known(blob: &Arc<Blob>) -> Vec<SliceStartStates> {
    let mut known = Vec::new();
    for piece in (0..blob.geometry().pieces()).map(PieceIndex) {
        known.extend(
            blob.midstates(piece)
                .await
                .map(|it| it.slice_start_states()),
        );
    }
    known
}

async fn receive(blob: &Arc<Blob>, content: &TestContent, piece: u32, told: &SliceStartStates) {
    let proof = content.proof(piece);
    let bytes = content.piece(piece);
    let bytes = HashedBytes::hash_from_peer(blob.task(), &proof, bytes, Some(told), |_| None);
    let written = blob.write(PieceIndex(piece), &proof, bytes, PieceOrigin::Peer);
    assert!(written.await.unwrap());
}

const GUARANTOR: NodeId = NodeId::from_bytes([7; 16]);

/// Stores the first piece of `sent` under the proof of `right`, on the word of [`GUARANTOR`].
async fn receive_vouched(blob: &Arc<Blob>, right: &TestContent, sent: &TestContent) {
    let proof = right.proof(0);
    let told = &starts(sent)[0];
    let bytes = HashedBytes::hash_from_peer(blob.task(), &proof, sent.piece(0), Some(told), |_| {
        Some(GUARANTOR)
    });
    let written = blob.write(PieceIndex(0), &proof, bytes, PieceOrigin::Peer);
    assert!(written.await.unwrap());
}

#[tokio::test]
async fn a_holder_keeps_them_and_does_without_damaged_ones() {
    if !is_fast_on_this_cpu() {
        return;
    }
    let (dir, store) = cache();
    let content = TestContent::new(3 * PIECE + 5, 1);
    let blob = content.begin(&store);
    let client = blob.keep_files_open().await;
    content.write_all(&blob).await;
    published(&blob).await;
    drop((client, blob, store));
    let journal = path(dir.path(), &content, CacheArea::Blobs).with_extension("pieces");
    for lost in 0..2 {
        let store = open(dir.path());
        let blob = store.find(&content.task).unwrap();
        assert_eq!(known(&blob).await, starts(&content)[lost..]);
        assert_eq!(drain(&mut blob.reader(0..u64::MAX)).await.0, content.bytes);
        flip(&journal, journal::proof_records_end(&content.geometry));
    }
}

#[tokio::test]
async fn a_receiver_passes_them_on_at_once_and_reads_no_piece_again() {
    if !is_fast_on_this_cpu() {
        return;
    }
    let (_dir, store) = cache();
    let content = TestContent::new(3 * PIECE, 1);
    let blob = content.begin(&store);
    let told = starts(&content);
    let files = blob.files().unwrap();
    for piece in [2, 1] {
        receive(&blob, &content, piece, &told[piece as usize]).await;
    }
    assert_eq!(known(&blob).await, told[1..]);
    // A second hash would read zeros.
    files.punch_holes([PieceIndex(1), PieceIndex(2)].into_iter());
    receive(&blob, &content, 0, &told[0]).await;
    outcome(&blob, BlobStatus::Complete).await;
}

#[tokio::test]
async fn only_the_bytes_decide_whatever_a_peer_tells() {
    if !is_fast_on_this_cpu() {
        return;
    }
    let right = TestContent::new(3 * PIECE, 1);
    let mut wrong = right.clone();
    // No start of this piece depends on its last byte.
    wrong.bytes[2 * PIECE as usize - 1] ^= 1;
    for (sent, verdict) in [
        (&right, BlobStatus::Complete),
        (&wrong, BlobStatus::Poisoned),
    ] {
        for told in [
            starts(&right),
            starts(&wrong),
            vec![SliceStartStates::default(); 3],
        ] {
            let (_dir, store) = cache();
            let blob = right.begin(&store);
            let _open = blob.keep_files_open().await;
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
async fn bytes_that_the_disk_has_changed_get_none() {
    if !is_fast_on_this_cpu() {
        return;
    }
    let (_dir, store) = cache();
    let content = TestContent::new(3 * PIECE, 1);
    let blob = content.begin(&store);
    let files = blob.files().unwrap();
    content.write(&blob, 1).await;
    files.punch_holes([PieceIndex(1)].into_iter());
    content.write(&blob, 0).await;
    wait_for_jobs(&blob.context).await;
    assert_eq!(blob.midstates(PieceIndex(1)).await, None);
    content.write_all(&blob).await;
    outcome(&blob, BlobStatus::Complete).await;
}

#[tokio::test]
async fn a_forged_piece_poisons_its_blob_whenever_it_is_found() {
    let [right, wrong] = [1, 2].map(|seed| TestContent::new(3 * PIECE, seed));
    for is_passed_on in [false, true] {
        let (_dir, store) = cache();
        let blob = right.begin(&store);
        let first = PieceIndex(0);
        let _open = blob.keep_files_open().await;
        receive_vouched(&blob, &right, &wrong).await;
        if is_passed_on {
            let (proof, bytes) = blob.read_piece(first).await.unwrap();
            assert!(
                blob.confirm_piece_digest(first, &proof, &bytes)
                    .await
                    .is_err()
            );
        } else {
            right.write_all(&blob).await;
        }
        outcome(&blob, BlobStatus::Poisoned).await;
        let statement = blob.signed_piece_statements().remove(0);
        assert_eq!(statement.guarantor, Some(GUARANTOR));
        assert!(statement.midstates.unwrap().matches(&wrong.piece(0)));
    }
}

#[tokio::test]
async fn a_vouched_piece_that_the_disk_has_changed_is_repaired() {
    let (dir, store) = cache();
    let content = TestContent::new(3 * PIECE, 1);
    let blob = content.begin(&store);
    receive_vouched(&blob, &content, &content).await;
    wait_for_jobs(&blob.context).await;
    let files = blob.files().unwrap();
    let version = blob.version();
    flip(&path(dir.path(), &content, CacheArea::Partial), 9);
    files.set_always_verify();
    assert!(blob.read_piece(PieceIndex(0)).await.is_err());
    content.write_all(&blob).await;
    outcome(&blob, BlobStatus::Complete).await;
    assert_ne!(blob.version(), version, "the bytes may have been others");
}

#[tokio::test]
async fn a_repair_does_not_inherit_the_saved_midstates() {
    let [right, wrong] = [1, 2].map(|seed| TestContent::new(3 * PIECE, seed));
    let (_dir, store) = cache();
    let blob = right.store(&store).await;
    published(&blob).await;
    let files = blob.files().unwrap();
    for piece in 0..3 {
        crate::publish::drop_corrupt_piece(&blob, &files, PieceIndex(piece));
    }
    drop(files);
    right.write(&blob, 1).await;
    assert_eq!(blob.midstates(PieceIndex(1)).await, None);
    receive_vouched(&blob, &right, &wrong).await;
    wait_for_jobs(&blob.context).await;
    assert_eq!(known(&blob).await[0], starts(&wrong)[0]);
}
