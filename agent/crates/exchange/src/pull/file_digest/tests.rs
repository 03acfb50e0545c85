#![allow(clippy::unwrap_used)]

use std::time::Duration;

use darter_metrics::PieceOrigin;
use darter_store::{DiskSpace, HashedBytes, Store, StoreSettings};
use darter_tracker::{Geometry, PieceIndex, PieceProof, PieceSize, Signer, TaskId};

use super::*;

/// Two texts with the same CRC-32, as a lying member could make them.
const RIGHT: &str = "plumless";
const FORGED: &str = "buckeroo";

const END: &str = "the end";

const PIECE_BYTES: usize = 4096;

/// Returns a piece that starts with `text`.
fn piece(text: &str) -> Bytes {
    format!("{text:PIECE_BYTES$}").into()
}

/// A node that has verified a file of two parts, [`RIGHT`] and [`END`].
struct PartsRig {
    directory: tempfile::TempDir,
    store: Arc<Store>,
    parts: Vec<Arc<Blob>>,
}

impl PartsRig {
    async fn new() -> Self {
        let [right, forged] = [RIGHT, FORGED].map(|it| crc32fast::hash(&piece(it)));
        assert_eq!(right, forged);
        let directory = tempfile::tempdir().unwrap();
        let settings = StoreSettings {
            dir: directory.path().join("cache"),
            runtime_blob_dir: None,
            max_size: DiskSpace::Bytes(1 << 20),
            min_free: DiskSpace::Bytes(0),
            relay_allowance_bytes: 0,
            idle_timeout: Duration::MAX,
            verify_before_stream: false,
            piece_cache_bytes: 0,
            write_buffer_bytes: 0,
            buffered_blob_bytes_min: 1 << 20,
            // The files stay in `partial`, and open.
            write_delay: Duration::from_secs(3600),
        };
        let mut rig = Self {
            directory,
            store: Store::open(settings, Arc::default()).unwrap(),
            parts: Vec::new(),
        };
        rig.parts = vec![rig.fetch(0, RIGHT).await, rig.fetch(1, END).await];
        assert_eq!(rig.read([RIGHT, END]).await, (true, 2));
        rig
    }

    /// Stores a new copy of a part.
    async fn fetch(&self, number: u8, text: &'static str) -> Arc<Blob> {
        let task = TaskId::file([number; 32]);
        let size = PieceSize::new(4096).unwrap();
        self.store.discard(&task);
        let geometry = Geometry::new(PIECE_BYTES as u64, size).unwrap();
        let blob = self.store.create(&task, geometry).unwrap();
        write(&blob, text).await;
        blob
    }

    /// Has the first part lose its piece on disk, and get `text` in its place.
    async fn repair(&self, text: &'static str) {
        let blob = &self.parts[0];
        let cache = self.directory.path().join("cache");
        let algorithms = std::fs::read_dir(cache.join("partial")).unwrap();
        let mut paths = algorithms.map(|it| it.unwrap().path().join(blob.task().digest().hex()));
        std::fs::write(paths.find(|it| it.exists()).unwrap(), "").unwrap();
        assert!(blob.read_piece(PieceIndex(0)).await.is_err());
        write(blob, text).await;
    }

    fn copy(&self, part: usize) -> Option<CachedPart> {
        Some(CachedPart::new(self.parts[part].clone()))
    }

    fn begin(&self) -> FileDigestVerifier {
        let expected = darter_testing::digest("sha256", &[RIGHT, END].map(piece).concat());
        FileDigestVerifier::new(expected.parse().unwrap(), self.copy(0))
    }

    /// Sends a client these bytes. Returns the verdict and the number of hashed parts.
    async fn send(&self, mut digest: FileDigestVerifier, sent: [&'static str; 2]) -> (bool, usize) {
        let mut hashed = 0;
        for (part, text) in sent.into_iter().enumerate() {
            for chunk in [piece(text).slice(..5), piece(text).slice(5..)] {
                digest.update(chunk).await.unwrap();
            }
            hashed += digest.waiting.len();
            digest.end_part().await.unwrap();
            // The only blocking thread has then kept the midstates.
            tokio::task::spawn_blocking(|| ()).await.unwrap();
            digest.begin_part(self.copy(1).filter(|_| part == 0));
        }
        (digest.matches_expected(), hashed)
    }

    async fn read(&self, sent: [&'static str; 2]) -> (bool, usize) {
        self.send(self.begin(), sent).await
    }
}

async fn write(blob: &Arc<Blob>, text: &'static str) {
    let bytes = HashedBytes::hash_inline(piece(text));
    let signer = Signer {
        public_key: [0; 32],
        epoch: 0,
        tag: [0; 16],
    };
    let proof = PieceProof::new(bytes.digest(), signer, &[0; 64]);
    let written = blob.write(PieceIndex(0), &proof, bytes, PieceOrigin::Peer);
    assert!(written.await.unwrap());
    // This waits until the blob is complete.
    blob.reader(0..1).next().await.unwrap();
}

/// Runs a test whose blocking jobs run one after the other, if this processor gets midstates.
fn in_order(test: impl Future<Output = ()>) {
    if !darter_sha256::is_fast_on_this_cpu() {
        return;
    }
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().max_blocking_threads(1).build();
    runtime.unwrap().block_on(test);
}

#[test]
fn only_a_new_copy_of_a_part_is_hashed_again() {
    in_order(async {
        let mut rig = PartsRig::new().await;
        assert_eq!(rig.read([RIGHT, END]).await, (true, 0));
        rig.parts[0] = rig.fetch(0, RIGHT).await;
        assert_eq!(rig.read([RIGHT, END]).await, (true, 1));
        assert_eq!(rig.read([RIGHT, END]).await, (true, 0));
    });
}

#[test]
fn damage_that_the_store_has_missed_does_not_pass() {
    in_order(async {
        let rig = PartsRig::new().await;
        assert_eq!(rig.read(["plumlesz", END]).await, (false, 2));
        assert_eq!(rig.read([RIGHT, END]).await, (true, 2));
        assert_eq!(rig.read([RIGHT, "the End"]).await, (false, 1));
    });
}

#[test]
fn a_part_from_a_lying_member_does_not_pass() {
    in_order(async {
        let mut rig = PartsRig::new().await;
        rig.parts[0] = rig.fetch(0, FORGED).await;
        for hashed in [2, 0] {
            assert_eq!(rig.read([FORGED, END]).await, (false, hashed));
        }
    });
}

#[test]
fn a_repair_cuts_a_slow_client_only_if_it_brings_other_bytes() {
    in_order(async {
        let rig = PartsRig::new().await;
        let slow = rig.begin();
        rig.repair(RIGHT).await;
        assert_eq!(rig.send(slow, [RIGHT, END]).await, (true, 1));
        let slow = rig.begin();
        rig.repair(FORGED).await;
        assert_eq!(rig.send(slow, [FORGED, END]).await, (false, 2));
        assert_eq!(rig.read([FORGED, END]).await, (false, 1));
    });
}

#[test]
fn a_client_with_replaced_bytes_neither_uses_nor_leaves_midstates() {
    in_order(async {
        let rig = PartsRig::new().await;
        let slow = rig.begin();
        rig.repair(FORGED).await;
        assert_eq!(rig.send(slow, [RIGHT, END]).await, (true, 1));
        assert!(!rig.read([FORGED, END]).await.0);
        let slow = rig.begin();
        rig.repair(RIGHT).await;
        assert!(rig.read([RIGHT, END]).await.0);
        assert!(!rig.send(slow, [FORGED, END]).await.0);
    });
}

#[test]
fn bytes_from_elsewhere_do_not_vouch_for_the_copy() {
    in_order(async {
        let mut rig = PartsRig::new().await;
        rig.parts[0] = rig.fetch(0, FORGED).await;
        let mut relayed = rig.begin();
        relayed.update(piece(RIGHT)).await.unwrap();
        relayed.stop_relying_on_cached_part();
        relayed.end_part().await.unwrap();
        tokio::task::spawn_blocking(|| ()).await.unwrap();
        assert_eq!(rig.read([FORGED, END]).await, (false, 2));
    });
}

#[tokio::test]
async fn every_byte_counts_whatever_the_chunks() {
    let bytes: Vec<u8> = (0..3 * JOB_BYTES + 5).map(|at| (at % 251) as u8).collect();
    let expected = darter_testing::digest("sha256", &bytes).parse().unwrap();
    for chunk_bytes in [1000, JOB_BYTES, bytes.len()] {
        for (length, is_whole) in [(bytes.len(), true), (bytes.len() - 1, false)] {
            let mut digest = FileDigestVerifier::new(expected, None);
            for chunk in bytes[..length].chunks(chunk_bytes) {
                digest.update(Bytes::copy_from_slice(chunk)).await.unwrap();
            }
            digest.end_part().await.unwrap();
            assert_eq!(digest.matches_expected(), is_whole, "{chunk_bytes}");
        }
    }
}
