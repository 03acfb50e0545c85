//! The format of a blob's *journal*: the file that lists the blob's written pieces. A *record* is
//! the entry for one piece, and contains its proof.
//!
//! A header stores the geometry, and every piece has a fixed slot after it. A record is written
//! only once its piece has been written to the data file, so it always describes bytes that the
//! kernel has already accepted. The piece and its record both survive `kill -9`. After a power cut
//! either may be missing, and a piece that does not match its record is dropped. Each record has a
//! checksum that also covers the task's id. A record therefore reads as missing if it is torn, was
//! never written, or comes from the journal of another task.
//!
//! This module only encodes and decodes. It does no I/O.

use darter_tracker::{Geometry, PieceDigest, PieceIndex, PieceProof, PieceSize, Signer, TaskId};

/// The first bytes of a journal: `darter`, and two letters for the file type.
const MAGIC: [u8; 8] = *b"darterpj";

/// Stored journals of incomplete blobs may have this in place of [`MAGIC`], with the same meaning.
const SPARSE_MAGIC: [u8; 8] = *b"darterps";

/// Incremented with every change of the fields. A release that increments it must still decode
/// each earlier version.
const VERSION: u32 = 1;

/// The checksum length. The checksum need not resist forgery, because no other Unix user can write
/// to the cache's directory.
const CHECKSUM_BYTES: usize = 8;

/// The length of the header, field by field: magic, version, piece size, blob length, checksum.
pub(super) const HEADER_BYTES: usize = 8 + 4 + 4 + 8 + CHECKSUM_BYTES;

/// The length of a record, field by field: piece index, signer's epoch, piece digest, signer's
/// public key, signer's tag, signature, checksum. The *signer* is the member that has signed the
/// piece's proof. The *tag* is a MAC that proves that the signer has the cluster's secret.
pub(super) const RECORD_BYTES: usize = 4 + 8 + 32 + 32 + 16 + 64 + CHECKSUM_BYTES;

/// Encodes the header of a journal.
pub(super) fn encode_header(task: &TaskId, geometry: &Geometry) -> Vec<u8> {
    let fields = [
        &MAGIC[..],
        &VERSION.to_le_bytes(),
        &geometry.piece_size().bytes().to_le_bytes(),
        &geometry.length().to_le_bytes(),
    ];
    append_checksum(task, geometry, fields.concat())
}

/// Decodes the geometry from a header. Returns `None` if the header is torn, or belongs to
/// another version or task.
pub(super) fn read_header(task: &TaskId, bytes: &[u8]) -> Option<Geometry> {
    let bytes: &[u8; HEADER_BYTES] = bytes.get(..HEADER_BYTES)?.try_into().ok()?;
    let mut rest = JournalCursor(bytes);
    if ![MAGIC, SPARSE_MAGIC].contains(&rest.next_field::<8>()?)
        || u32::from_le_bytes(rest.next_field()?) != VERSION
    {
        return None;
    }
    let piece_size = PieceSize::new(u32::from_le_bytes(rest.next_field()?))?;
    let geometry = Geometry::new(u64::from_le_bytes(rest.next_field()?), piece_size).ok()?;
    has_valid_checksum(task, &geometry, bytes).then_some(geometry)
}

/// Returns the offset of the record of `piece`.
pub(super) fn record_offset(piece: PieceIndex) -> u64 {
    HEADER_BYTES as u64 + u64::from(piece.0) * RECORD_BYTES as u64
}

/// Encodes the record of a piece.
pub(super) fn encode_record(
    task: &TaskId,
    geometry: &Geometry,
    piece: PieceIndex,
    proof: &PieceProof,
) -> Vec<u8> {
    let fields = [
        &piece.0.to_le_bytes()[..],
        &proof.signer.epoch.to_le_bytes(),
        proof.digest.as_bytes(),
        &proof.signer.public_key,
        &proof.signer.tag,
        &proof.signature(),
    ];
    append_checksum(task, geometry, fields.concat())
}

/// Decodes a piece's slot. Returns `None` unless it holds an intact record of this piece.
pub(super) fn read_record(
    task: &TaskId,
    geometry: &Geometry,
    piece: PieceIndex,
    bytes: &[u8],
) -> Option<PieceProof> {
    let bytes: &[u8; RECORD_BYTES] = bytes.try_into().ok()?;
    let mut rest = JournalCursor(bytes);
    if u32::from_le_bytes(rest.next_field()?) != piece.0
        || !has_valid_checksum(task, geometry, bytes)
    {
        return None;
    }
    let epoch = u64::from_le_bytes(rest.next_field()?);
    let digest = PieceDigest::from_bytes(rest.next_field()?);
    let signer = Signer {
        public_key: rest.next_field()?,
        epoch,
        tag: rest.next_field()?,
    };
    Some(PieceProof::new(digest, signer, &rest.next_field()?))
}

/// Decodes all intact records of a journal, in order.
pub(super) fn read_records(
    task: &TaskId,
    geometry: &Geometry,
    bytes: &[u8],
) -> Vec<(PieceIndex, PieceProof)> {
    let slots = bytes
        .get(HEADER_BYTES..)
        .unwrap_or_default()
        .chunks(RECORD_BYTES);
    (0..geometry.pieces())
        .map(PieceIndex)
        .zip(slots)
        .filter_map(|(piece, slot)| Some((piece, read_record(task, geometry, piece, slot)?)))
        .collect()
}

/// Returns the offset at which the last piece's slot ends. The midstates of the pieces may follow
/// in the file (see the module `midstates`).
pub(super) fn proof_records_end(geometry: &Geometry) -> u64 {
    record_offset(PieceIndex(geometry.pieces()))
}

fn checksum(task: &TaskId, geometry: &Geometry, body: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(task.digest().algorithm().as_bytes());
    hasher.update(task.digest().as_bytes());
    hasher.update(&geometry.length().to_le_bytes());
    hasher.update(&geometry.piece_size().bytes().to_le_bytes());
    hasher.update(body);
    let mut out = [0; CHECKSUM_BYTES];
    out.copy_from_slice(&hasher.finalize().as_bytes()[..CHECKSUM_BYTES]);
    out
}

fn has_valid_checksum(task: &TaskId, geometry: &Geometry, bytes: &[u8]) -> bool {
    let (body, expected) = bytes.split_at(bytes.len() - CHECKSUM_BYTES);
    checksum(task, geometry, body) == expected
}

fn append_checksum(task: &TaskId, geometry: &Geometry, mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend(checksum(task, geometry, &bytes));
    bytes
}

/// Reads fields of fixed size from the front of a header or a record.
struct JournalCursor<'a>(&'a [u8]);

impl JournalCursor<'_> {
    fn next_field<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (field, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*field)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use darter_tracker::Digest;
    use proptest::prelude::*;

    fn proof(fill_byte: u8) -> PieceProof {
        let signer = Signer {
            public_key: [fill_byte; 32],
            epoch: u64::from(fill_byte) << 40,
            tag: [fill_byte ^ 1; 16],
        };
        PieceProof::new(PieceDigest::of(&[fill_byte]), signer, &[fill_byte ^ 2; 64])
    }

    fn task_with_pieces(pieces: u32) -> (TaskId, Geometry) {
        let size = PieceSize::new(PieceSize::MIN_BYTES).unwrap();
        let length = u64::from(pieces) * u64::from(size.bytes());
        (
            TaskId::blob(Digest::Sha256([7; 32])),
            Geometry::new(length, size).unwrap(),
        )
    }

    #[test]
    fn header_is_bound_to_its_task_and_version() {
        let (task, geometry) = task_with_pieces(3);
        let bytes = encode_header(&task, &geometry);
        assert_eq!(read_header(&task, &bytes), Some(geometry));
        assert_eq!(
            read_header(&TaskId::blob(Digest::Sha256([8; 32])), &bytes),
            None
        );
        assert_eq!(
            read_header(&TaskId::blob(Digest::Sha512([7; 64])), &bytes),
            None
        );
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 1;
            assert_eq!(read_header(&task, &damaged), None, "byte {at}");
            assert_eq!(read_header(&task, &bytes[..at]), None, "length {at}");
        }
    }

    #[test]
    fn zeroed_slots_and_misplaced_records_read_as_missing() {
        let (task, geometry) = task_with_pieces(2);
        let mut bytes = encode_header(&task, &geometry);
        bytes.extend([0; RECORD_BYTES]);
        bytes.extend(encode_record(&task, &geometry, PieceIndex(1), &proof(9)));
        assert_eq!(
            read_records(&task, &geometry, &bytes),
            vec![(PieceIndex(1), proof(9))]
        );
        let record_of_piece_1 = encode_record(&task, &geometry, PieceIndex(1), &proof(9));
        assert_eq!(
            read_record(&task, &geometry, PieceIndex(0), &record_of_piece_1),
            None
        );
    }

    proptest! {
        #[test]
        fn damage_loses_only_affected_records(
            pieces in 1..20u32,
            kept_fraction in 0.0..1.0f64,
            flipped_byte in any::<prop::sample::Index>(),
        ) {
            let (task, geometry) = task_with_pieces(pieces);
            let mut bytes = encode_header(&task, &geometry);
            for piece in 0..pieces {
                bytes.extend(encode_record(&task, &geometry, PieceIndex(piece), &proof(piece as u8)));
            }
            prop_assert_eq!(bytes.len() as u64, proof_records_end(&geometry));
            let all_records: Vec<_> =
                (0..pieces).map(|piece| (PieceIndex(piece), proof(piece as u8))).collect();
            prop_assert_eq!(read_records(&task, &geometry, &bytes), all_records.clone());

            let records_bytes = bytes.len() - HEADER_BYTES;
            let truncated_length = HEADER_BYTES + (records_bytes as f64 * kept_fraction) as usize;
            let intact_count = (truncated_length - HEADER_BYTES) / RECORD_BYTES;
            prop_assert_eq!(
                read_records(&task, &geometry, &bytes[..truncated_length]),
                all_records[..intact_count].to_vec()
            );

            let at = HEADER_BYTES + flipped_byte.index(bytes.len() - HEADER_BYTES);
            bytes[at] ^= 0x10;
            let mut undamaged = all_records;
            undamaged.remove((at - HEADER_BYTES) / RECORD_BYTES);
            prop_assert_eq!(read_records(&task, &geometry, &bytes), undamaged);
        }
    }
}
