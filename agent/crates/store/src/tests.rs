//! The store from the outside, as a pull, an upload, a client and a crash see it.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod borrowed;
mod compared;
mod consistency;
mod crash;
mod disk;
mod give_up;
mod inline_reads;
mod midstates;
mod reading;
mod remember;
mod room;
mod scrub;
mod tamper;
mod writeback;

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use darter_common::hash::{sha256, sha512};
use darter_common::rate::BandwidthLimit;
use darter_metrics::PieceOrigin;
use darter_tracker::{Digest, PieceDigest, PieceIndex, PieceProof, PieceSize, Signer};

use super::directory::CacheArea;
use super::partial::BlobFiles;
use super::verify::HashedBytes;
use super::*;
use crate::buffers::CHUNK_BYTES;

const PIECE: u64 = 4096;

/// The timeout for every wait, so that a stuck test fails.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A blob's bytes, with its task and piece layout.
#[derive(Clone)]
struct TestContent {
    bytes: Vec<u8>,
    task: TaskId,
    geometry: Geometry,
}

impl TestContent {
    fn with_piece_size(length: u64, piece_size: u64, seed: u8) -> Self {
        let mut bytes = vec![0; length as usize];
        blake3::Hasher::new()
            .update(&[seed])
            .finalize_xof()
            .fill(&mut bytes);
        let geometry = Geometry::new(length, PieceSize::new(piece_size as u32).unwrap()).unwrap();
        Self {
            task: TaskId::blob(sha256(&bytes)),
            bytes,
            geometry,
        }
    }

    fn new(length: u64, seed: u8) -> Self {
        Self::with_piece_size(length, PIECE, seed)
    }

    fn piece(&self, piece: u32) -> Bytes {
        let start = self.geometry.offset(PieceIndex(piece)) as usize;
        let length = self.geometry.piece_length(PieceIndex(piece)) as usize;
        Bytes::copy_from_slice(&self.bytes[start..start + length])
    }

    fn proof(&self, piece: u32) -> PieceProof {
        proof_of(&self.piece(piece))
    }

    /// Creates the blob without writing any piece.
    fn begin(&self, store: &Store) -> Arc<Blob> {
        store.create(&self.task, self.geometry).unwrap()
    }

    async fn write(&self, blob: &Arc<Blob>, piece: u32) -> bool {
        write(blob, piece, self.proof(piece), self.piece(piece))
            .await
            .unwrap()
    }

    async fn write_all(&self, blob: &Arc<Blob>) {
        for piece in 0..self.geometry.pieces() {
            self.write(blob, piece).await;
        }
    }

    /// Stores the whole blob and waits until it is published.
    async fn store(&self, store: &Arc<Store>) -> Arc<Blob> {
        let blob = self.begin(store);
        self.write_all(&blob).await;
        outcome(&blob, BlobStatus::Complete).await;
        published(&blob).await;
        blob
    }
}

async fn write(
    blob: &Arc<Blob>,
    piece: u32,
    proof: PieceProof,
    bytes: Bytes,
) -> Result<bool, StoreError> {
    blob.write(
        PieceIndex(piece),
        &proof,
        HashedBytes::hash_inline(bytes),
        PieceOrigin::Peer,
    )
    .await
}

fn proof_of(bytes: &[u8]) -> PieceProof {
    let signer = Signer {
        public_key: [bytes[0]; 32],
        epoch: 7,
        tag: [3; 16],
    };
    PieceProof::new(PieceDigest::of(bytes), signer, &[5; 64])
}

fn settings(dir: &Path) -> StoreSettings {
    StoreSettings {
        dir: dir.to_path_buf(),
        runtime_blob_dir: None,
        max_size: DiskSpace::Bytes(u64::MAX),
        min_free: DiskSpace::Bytes(0),
        relay_allowance_bytes: 0,
        idle_timeout: Duration::MAX,
        verify_before_stream: false,
        // Disable the memory cache so that disk corruption is visible. It has its own tests.
        piece_cache_bytes: 0,
        write_buffer_bytes: 0,
        buffered_blob_bytes_min: 1 << 20,
        write_delay: Duration::ZERO,
    }
}

fn open(dir: &Path) -> Arc<Store> {
    Store::open(settings(dir), Arc::new(Metrics::default())).unwrap()
}

/// Returns a rate limit that never waits.
fn unlimited() -> BandwidthLimit {
    BandwidthLimit::with_adjustable_rate(Arc::default())
}

/// Returns an empty cache and its directory.
fn cache() -> (tempfile::TempDir, Arc<Store>) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    (dir, store)
}

async fn outcome(blob: &Arc<Blob>, wanted: BlobStatus) {
    let mut state = blob.subscribe();
    let reached = state.wait_for(|progress| progress.status == wanted);
    tokio::time::timeout(TEST_TIMEOUT, reached)
        .await
        .expect("the outcome comes in time")
        .unwrap();
}

/// Waits for publishing, which continues after the blob is complete.
async fn published(blob: &Arc<Blob>) {
    wait_for_jobs(&blob.context).await;
    assert_eq!(blob.with_state(|state| state.area), CacheArea::Blobs);
}

/// Waits for the background jobs, which hold their blobs and files.
async fn wait_for_jobs(context: &StoreContext) {
    context.jobs.close();
    tokio::time::timeout(TEST_TIMEOUT, context.jobs.wait())
        .await
        .expect("jobs end");
    context.jobs.reopen();
}

async fn next(reader: &mut BlobReader) -> Result<Option<Bytes>, StoreError> {
    tokio::time::timeout(TEST_TIMEOUT, reader.next())
        .await
        .expect("the reader answers in time")
}

/// Reads until the end or the first error.
async fn drain(reader: &mut BlobReader) -> (Vec<u8>, Option<StoreError>) {
    let mut bytes = Vec::new();
    loop {
        match next(reader).await {
            Ok(Some(chunk)) => {
                assert!(!chunk.is_empty() && chunk.len() <= CHUNK_BYTES);
                bytes.extend_from_slice(&chunk);
            }
            Ok(None) => return (bytes, None),
            Err(error) => return (bytes, Some(error)),
        }
    }
}

/// Returns whether the reader is blocked.
async fn is_blocked(reader: &mut BlobReader) -> bool {
    let mut waiting = Box::pin(reader.next());
    let short = Duration::from_millis(50);
    tokio::time::timeout(short, &mut waiting).await.is_err()
}

fn path(dir: &Path, content: &TestContent, area: CacheArea) -> std::path::PathBuf {
    let algorithm = content.task.digest().algorithm();
    let hex = content.task.digest().hex();
    match area {
        CacheArea::Partial => dir.join("partial").join(algorithm).join(hex),
        CacheArea::Blobs => dir.join("blobs").join(algorithm).join(&hex[..2]).join(hex),
        CacheArea::External => dir.join("borrowed").join(algorithm).join(hex),
    }
}

fn flip(path: &Path, offset: u64) {
    use std::os::unix::fs::FileExt;
    let file = std::fs::File::options()
        .read(true)
        .write(true)
        .open(path)
        .unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 1], offset).unwrap();
}

#[tokio::test]
async fn edge_sizes_written_in_reverse_survive_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let sizes = [
        1,
        2,
        PIECE - 1,
        PIECE,
        PIECE + 1,
        3 * PIECE - 1,
        3 * PIECE,
        3 * PIECE + 1,
    ];
    let contents: Vec<TestContent> = sizes
        .into_iter()
        .map(|size| TestContent::new(size, size as u8))
        .collect();
    {
        let store = open(dir.path());
        for content in &contents {
            let blob = content.begin(&store);
            let mut reader = blob.reader(0..u64::MAX);
            for piece in (0..content.geometry.pieces()).rev() {
                assert!(content.write(&blob, piece).await);
                assert!(!content.write(&blob, piece).await);
            }
            let (bytes, error) = drain(&mut reader).await;
            assert!(error.is_none(), "{error:?}");
            assert!(bytes == content.bytes);
            published(&blob).await;
        }
        store.close().await;
    }
    let store = open(dir.path());
    assert_eq!(store.tasks().len(), contents.len());
    for content in &contents {
        let blob = store.find(&content.task).unwrap();
        assert_eq!(blob.subscribe().borrow().status, BlobStatus::Complete);
        assert_eq!(*blob.geometry(), content.geometry);
        let (bytes, error) = drain(&mut blob.reader(0..content.geometry.length())).await;
        assert!(error.is_none() && bytes == content.bytes);
        let last = content.geometry.last();
        let (proof, bytes) = blob.read_piece(last).await.unwrap();
        assert_eq!(
            (proof, bytes),
            (content.proof(last.0), content.piece(last.0))
        );
    }
}

/// Returns a store that defers syncs, a complete blob, and an empty blob that is being fetched.
async fn complete_and_fetching_blobs(
    settings: StoreSettings,
    whole: &TestContent,
    other: &TestContent,
) -> (Arc<Store>, Arc<Blob>, Arc<Blob>) {
    let store = Store::open(
        StoreSettings {
            write_delay: TEST_TIMEOUT * 2,
            ..settings
        },
        Arc::default(),
    )
    .unwrap();
    let fetching = other.begin(&store);
    let blob = whole.begin(&store);
    whole.write_all(&blob).await;
    outcome(&blob, BlobStatus::Complete).await;
    (store, blob, fetching)
}

#[tokio::test]
async fn deferred_sync_blocks_neither_eviction_nor_close() {
    let dir = tempfile::tempdir().unwrap();
    let first = TestContent::new(PIECE, 1);
    let second = TestContent::new(2 * PIECE, 2);
    let settings = StoreSettings {
        idle_timeout: Duration::ZERO,
        ..settings(dir.path())
    };
    let (store, blob, _fetching) = complete_and_fetching_blobs(settings, &first, &second).await;
    drop(blob);
    let gone = async {
        while store.find(&first.task).is_some() {
            tokio::task::yield_now().await;
            store.sweep().await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, gone)
        .await
        .expect("nobody holds it");
    tokio::time::timeout(TEST_TIMEOUT, store.close())
        .await
        .expect("the store closes");
}

#[tokio::test]
async fn blob_unsynced_at_close_is_recovered() {
    let dir = tempfile::tempdir().unwrap();
    let first = TestContent::new(2 * PIECE, 1);
    let second = TestContent::new(2 * PIECE, 2);
    let (store, blob, fetching) =
        complete_and_fetching_blobs(settings(dir.path()), &first, &second).await;
    store
        .context
        .closing_since
        .set(Instant::now() - TEST_TIMEOUT)
        .unwrap();
    tokio::time::timeout(TEST_TIMEOUT, store.close())
        .await
        .expect("the store closes");
    assert!(path(dir.path(), &first, CacheArea::Partial).exists());
    drop((fetching, blob, store));
    let store = open(dir.path());
    let blob = store.find(&first.task).unwrap();
    assert!(drain(&mut blob.reader(0..2 * PIECE)).await.0 == first.bytes);
    published(&blob).await;
}

#[tokio::test]
async fn a_sha512_blob_is_checked_with_sha512() {
    let (dir, store) = cache();
    let mut content = TestContent::new(2 * PIECE + 9, 1);
    content.task = TaskId::blob(sha512(&content.bytes));
    content.store(&store).await;
    assert!(path(dir.path(), &content, CacheArea::Blobs).exists());
    let mut wrong = TestContent::new(PIECE, 2);
    wrong.task = TaskId::blob(Digest::Sha512([1; 64]));
    let blob = wrong.begin(&store);
    wrong.write(&blob, 0).await;
    outcome(&blob, BlobStatus::Poisoned).await;
}

#[tokio::test]
async fn last_piece_is_withheld_only_from_full_reads() {
    let (_dir, store) = cache();
    let content = TestContent::new(3 * PIECE, 4);
    let blob = content.begin(&store);
    let mut whole = blob.reader(0..3 * PIECE);
    let mut tail = blob.reader(1..3 * PIECE);
    let mut end = blob.reader(2 * PIECE..3 * PIECE);
    // Simulate a whole-blob hash that never finishes.
    store.context.stopping.store(true, Ordering::Relaxed);
    content.write(&blob, 2).await;
    assert_eq!(next(&mut end).await.unwrap().unwrap(), content.piece(2));
    assert!(is_blocked(&mut whole).await);
    content.write(&blob, 0).await;
    assert_eq!(next(&mut whole).await.unwrap().unwrap(), content.piece(0));
    assert_eq!(whole.current_piece(), PieceIndex(1));
    assert!(is_blocked(&mut whole).await);
    content.write(&blob, 1).await;
    assert!(drain(&mut tail).await.0 == content.bytes[1..]);
    assert_eq!(next(&mut whole).await.unwrap().unwrap(), content.piece(1));
    assert!(
        is_blocked(&mut whole).await,
        "all is there, but nobody knows that it is right"
    );
    store.context.stopping.store(false, Ordering::Relaxed);
    assert!(store.find(&content.task).is_some());
    assert!(drain(&mut whole).await.0 == content.bytes[2 * PIECE as usize..]);
}

#[tokio::test]
async fn mismatching_piece_is_not_stored() {
    let (_dir, store) = cache();
    let content = TestContent::new(2 * PIECE + 5, 6);
    let blob = content.begin(&store);
    let mut wrong = content.piece(0).to_vec();
    wrong[9] ^= 1;
    for bytes in [
        Bytes::from(wrong),
        content.piece(0).slice(1..),
        Bytes::new(),
        content.piece(1),
    ] {
        let refused = write(&blob, 0, content.proof(0), bytes).await;
        assert!(
            matches!(
                refused,
                Err(StoreError::ProofMismatch {
                    piece: PieceIndex(0)
                })
            ),
            "{refused:?}"
        );
    }
    // A correct digest of too few bytes.
    let short = content.piece(0).slice(..100);
    assert!(matches!(
        write(&blob, 0, proof_of(&short), short).await,
        Err(StoreError::ProofMismatch { .. })
    ));
    let past = write(&blob, 3, content.proof(0), content.piece(0)).await;
    assert!(matches!(past, Err(StoreError::NoSuchPiece { .. })));
    assert!(blob.stored_pieces().is_empty());
    assert!(matches!(
        blob.read_piece(PieceIndex(0)).await,
        Err(StoreError::PieceNotStored { .. })
    ));
    content.write_all(&blob).await;
    outcome(&blob, BlobStatus::Complete).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_writes_store_each_piece_once() {
    let (_dir, store) = cache();
    let content = TestContent::new(40 * PIECE + 1, 7);
    let blob = content.begin(&store);
    let mut readers = tokio::task::JoinSet::new();
    for _ in 0..4 {
        let mut reader = blob.reader(0..u64::MAX);
        readers.spawn(async move { drain(&mut reader).await });
    }
    let mut writers = tokio::task::JoinSet::new();
    for at in 0..content.geometry.pieces() * 3 {
        let content = content.clone();
        let blob = Arc::clone(&blob);
        writers.spawn(async move {
            content
                .write(&blob, (at * 29) % content.geometry.pieces())
                .await
        });
    }
    let new = writers
        .join_all()
        .await
        .into_iter()
        .filter(|new| *new)
        .count();
    assert_eq!(new, content.geometry.pieces() as usize);
    for (bytes, error) in readers.join_all().await {
        assert!(error.is_none() && bytes == content.bytes);
    }
}

#[tokio::test]
async fn poisoned_blob_is_not_served_and_can_be_refetched() {
    let dir = tempfile::tempdir().unwrap();
    let metrics = Arc::new(Metrics::default());
    let store = Store::open(settings(dir.path()), Arc::clone(&metrics)).unwrap();
    let right = TestContent::new(3 * PIECE, 8);
    // A member signed the wrong bytes for piece 1.
    let mut forged = right.clone();
    forged.bytes[PIECE as usize] ^= 1;
    let blob = right.begin(&store);
    let mut reader = blob.reader(0..3 * PIECE);
    forged.write_all(&blob).await;
    let (bytes, error) = drain(&mut reader).await;
    assert!(matches!(error, Some(StoreError::Poisoned)), "{error:?}");
    assert!(bytes.len() as u64 <= 2 * PIECE, "the last piece never left");
    assert_eq!(metrics.poisoned_blobs.get(), 1);
    for piece in 0..3 {
        assert!(matches!(
            blob.read_piece(PieceIndex(piece)).await,
            Err(StoreError::Poisoned)
        ));
    }
    assert!(blob.stored_pieces().is_empty() && store.tasks().is_empty());
    let mut late = blob.reader(PIECE..2 * PIECE);
    assert!(matches!(next(&mut late).await, Err(StoreError::Poisoned)));
    assert!(matches!(
        write(&blob, 0, right.proof(0), right.piece(0)).await,
        Err(StoreError::Poisoned)
    ));
    assert!(matches!(
        store.create(&right.task, right.geometry),
        Err(StoreError::Poisoned)
    ));
    let proofs = |it: &Blob| {
        Vec::from_iter(
            it.signed_piece_statements()
                .iter()
                .map(|it| (it.piece, it.proof)),
        )
    };
    assert_eq!(
        proofs(&blob),
        (0..3)
            .map(|p| (PieceIndex(p), forged.proof(p)))
            .collect::<Vec<_>>()
    );
    assert!(proofs(&blob).is_empty());

    store.discard(&right.task);
    assert!(store.find(&right.task).is_none());
    let again = right.store(&store).await;
    assert!(drain(&mut again.reader(0..3 * PIECE)).await.0 == right.bytes);
    // The correct proofs identify the member that lied.
    assert_eq!(
        proofs(&again),
        (0..3)
            .map(|p| (PieceIndex(p), right.proof(p)))
            .collect::<Vec<_>>()
    );
    assert_eq!(
        blob.subscribe().borrow().status,
        BlobStatus::Poisoned,
        "its readers must not take it for the new one"
    );
}

#[tokio::test]
async fn poisoned_single_piece_blob_is_withheld() {
    let (dir, store) = cache();
    let mut content = TestContent::new(1, 9);
    content.task = TaskId::blob(Digest::Sha256([9; 32]));
    let blob = content.begin(&store);
    let mut reader = blob.reader(0..1);
    content.write(&blob, 0).await;
    let (bytes, error) = drain(&mut reader).await;
    assert!(bytes.is_empty() && matches!(error, Some(StoreError::Poisoned)));
    // Readers may see the outcome before the files are removed. The next holder of the disk lock
    // cannot.
    store.sweep_at(Instant::now());
    assert!(!path(dir.path(), &content, CacheArea::Partial).exists());
}
