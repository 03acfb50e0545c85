//! Pieces, sets of pieces, and the proofs that authenticate them.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::peer::NodeId;

/// The zero-based position of a piece in its task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PieceIndex(pub u32);

/// A run of consecutive pieces. *Run* here means any such range, not only one that is fetched from
/// the upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PieceRange {
    /// The first piece.
    pub first: PieceIndex,
    /// The number of pieces.
    pub count: u32,
}

impl PieceRange {
    /// The pieces of the run, in order.
    pub fn iter(self) -> impl Iterator<Item = PieceIndex> {
        (self.first.0..self.end()).map(PieceIndex)
    }

    /// The index after the last piece.
    #[must_use]
    pub const fn end(self) -> u32 {
        self.first.0.saturating_add(self.count)
    }

    /// Whether `piece` is in the run.
    #[must_use]
    pub const fn contains(self, piece: PieceIndex) -> bool {
        piece.0 >= self.first.0 && piece.0 < self.end()
    }

    /// Merges consecutive indices into runs. `pieces` must be sorted.
    #[must_use]
    pub fn gather(pieces: impl IntoIterator<Item = PieceIndex>) -> Vec<Self> {
        let mut runs: Vec<Self> = Vec::new();
        for piece in pieces {
            match runs.last_mut() {
                Some(run) if run.end() == piece.0 => run.count += 1,
                _ => runs.push(Self {
                    first: piece,
                    count: 1,
                }),
            }
        }
        runs
    }
}

/// The size of a piece in bytes, from 4 KiB to 16 MiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct PieceSize(u32);

impl PieceSize {
    /// The smallest size. Below it, the header that is sent with each piece costs too much.
    pub const MIN_BYTES: u32 = 4 * 1024;
    /// The largest size, which bounds the memory that an agent needs for one piece.
    pub const MAX_BYTES: u32 = 16 * 1024 * 1024;

    /// Returns `None` if `bytes` is out of range.
    #[must_use]
    pub const fn new(bytes: u32) -> Option<Self> {
        if bytes >= Self::MIN_BYTES && bytes <= Self::MAX_BYTES {
            Some(Self(bytes))
        } else {
            None
        }
    }

    /// The permitted size nearest to `bytes`.
    #[must_use]
    pub fn clamped(bytes: u64) -> Self {
        Self(bytes.clamp(u64::from(Self::MIN_BYTES), u64::from(Self::MAX_BYTES)) as u32)
    }

    /// The size in bytes.
    #[must_use]
    pub const fn bytes(self) -> u32 {
        self.0
    }
}

impl TryFrom<u32> for PieceSize {
    type Error = &'static str;
    fn try_from(bytes: u32) -> Result<Self, Self::Error> {
        Self::new(bytes).ok_or("the piece size must be between 4 KiB and 16 MiB")
    }
}

impl From<PieceSize> for u32 {
    fn from(size: PieceSize) -> Self {
        size.0
    }
}

/// The BLAKE3 digest of one piece.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PieceDigest([u8; 32]);

impl PieceDigest {
    /// Hashes `bytes`.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self(*blake3::hash(bytes).as_bytes())
    }

    /// A digest from its raw bytes.
    #[must_use]
    pub const fn from_bytes(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// The raw bytes.
    #[must_use]
    pub const fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }
}

impl fmt::Debug for PieceDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for byte in &self.0[..4] {
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

/// The public key of a member that has signed something, such as a gossip event or the proof of a
/// piece that it fetched from the registry.
///
/// The MAC in `tag` shows that the key belongs to a member. Checking it takes only the cluster's
/// secret, and no list of members. A proof therefore stays valid after its signer has left, and can
/// be checked before gossip has announced the signer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Signer {
    /// Ed25519 public key.
    pub public_key: [u8; 32],
    /// The signer's epoch at its start, when it generated the key. A member that rejoins the gossip
    /// gets a higher epoch, but keeps its key.
    pub epoch: u64,
    /// A MAC over the public key, the cluster's name and the epoch, keyed with the cluster's
    /// secret.
    pub tag: [u8; 16],
}

impl Signer {
    /// The member that signed.
    #[must_use]
    pub fn node(&self) -> NodeId {
        NodeId::of_key(&self.public_key)
    }
}

/// The digest of a piece, signed by the member that fetched it from the registry. For a blob that
/// was imported into the cache, the importing member signs. The proof is sent with the piece.
///
/// The signature covers the task, its geometry, and the piece's index and digest, so a proof cannot
/// be reused for another piece.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PieceProof {
    /// BLAKE3 of the piece.
    pub digest: PieceDigest,
    /// The member that fetched the piece from the registry, or imported the blob into its cache.
    pub signer: Signer,
    /// First half of the Ed25519 signature, which is split because serde supports arrays of at most
    /// 32 elements.
    signature_r: [u8; 32],
    /// Second half of the signature.
    signature_s: [u8; 32],
}

impl PieceProof {
    /// Assembles a proof without verifying the signature.
    #[must_use]
    pub fn new(digest: PieceDigest, signer: Signer, signature: &[u8; 64]) -> Self {
        let mut signature_r = [0; 32];
        let mut signature_s = [0; 32];
        signature_r.copy_from_slice(&signature[..32]);
        signature_s.copy_from_slice(&signature[32..]);
        Self {
            digest,
            signer,
            signature_r,
            signature_s,
        }
    }

    /// The Ed25519 signature.
    #[must_use]
    pub fn signature(&self) -> [u8; 64] {
        let mut signature = [0; 64];
        signature[..32].copy_from_slice(&self.signature_r);
        signature[32..].copy_from_slice(&self.signature_s);
        signature
    }
}

impl fmt::Debug for PieceProof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} by {}", self.digest, self.signer.node())
    }
}

/// A set of pieces of one task, one bit per piece.
///
/// The task's number of pieces is fixed at construction. An index beyond it is never in the set,
/// and inserting it does nothing, so an index from the wire cannot make a bitmap grow.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "WireBitmap", into = "WireBitmap")]
pub struct Bitmap {
    /// The number of pieces in the task.
    pieces: u32,
    /// The number of pieces in the set.
    count: u32,
    words: Vec<u64>,
}

/// The serialised form of a `Bitmap`, which is validated when it is read.
#[derive(Clone, Serialize, Deserialize)]
struct WireBitmap {
    pieces: u32,
    words: Vec<u64>,
}

/// Returns the positions of the 1 bits in `words`. For speed, it jumps over the 0 bits instead of
/// testing each one, because a pull scans its bitmaps on every event.
fn set_bit_indices(words: impl Iterator<Item = u64>) -> impl Iterator<Item = PieceIndex> {
    words.zip(0u32..).flat_map(|(mut word, word_index)| {
        std::iter::from_fn(move || {
            if word == 0 {
                return None;
            }
            let bit = word.trailing_zeros();
            // Clear the lowest set bit.
            word &= word - 1;
            Some(PieceIndex(word_index * 64 + bit))
        })
    })
}

impl Bitmap {
    /// Maximum pieces per task: an 8 KiB bitmap, or 256 GiB in 4 MiB pieces. A blob with more
    /// pieces cannot be one task.
    pub const PIECES_MAX: u32 = 65_536;

    /// The empty set for a task of `piece_count` pieces. A count above [`Self::PIECES_MAX`] is
    /// reduced to that.
    #[must_use]
    pub fn new(piece_count: u32) -> Self {
        let pieces = piece_count.min(Bitmap::PIECES_MAX);
        Self {
            pieces,
            count: 0,
            words: vec![0; pieces.div_ceil(64) as usize],
        }
    }

    /// The set of all pieces.
    #[must_use]
    pub fn full(piece_count: u32) -> Self {
        let mut bitmap = Self::new(piece_count);
        for piece in 0..bitmap.pieces {
            bitmap.insert(PieceIndex(piece));
        }
        bitmap
    }

    /// The number of pieces in the task, whether or not they are in the set.
    #[must_use]
    pub const fn pieces(&self) -> u32 {
        self.pieces
    }

    /// The number of pieces in the set.
    #[must_use]
    pub const fn count(&self) -> u32 {
        self.count
    }

    /// Whether the set is empty.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Whether every piece is in the set.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.count == self.pieces
    }

    /// Whether `piece` is in the set.
    #[must_use]
    pub fn contains(&self, piece: PieceIndex) -> bool {
        self.words
            .get((piece.0 / 64) as usize)
            .is_some_and(|word| word >> (piece.0 % 64) & 1 == 1)
    }

    /// Adds a piece and returns whether it was new.
    pub fn insert(&mut self, piece: PieceIndex) -> bool {
        if piece.0 >= self.pieces || self.contains(piece) {
            return false;
        }
        self.words[(piece.0 / 64) as usize] |= 1 << (piece.0 % 64);
        self.count += 1;
        true
    }

    /// Removes a piece and returns whether it was present.
    pub fn remove(&mut self, piece: PieceIndex) -> bool {
        if !self.contains(piece) {
            return false;
        }
        self.words[(piece.0 / 64) as usize] &= !(1 << (piece.0 % 64));
        self.count -= 1;
        true
    }

    /// The pieces in the set, in order.
    pub fn iter(&self) -> impl Iterator<Item = PieceIndex> + '_ {
        set_bit_indices(self.words.iter().copied())
    }

    /// The pieces that are not in the set, in order.
    pub fn missing(&self) -> impl Iterator<Item = PieceIndex> + '_ {
        let piece_count = self.pieces;
        set_bit_indices(self.words.iter().map(|word| !word))
            .take_while(move |piece| piece.0 < piece_count)
    }

    /// Whether the two sets share a piece.
    #[must_use]
    pub fn intersects(&self, other: &Self) -> bool {
        self.words
            .iter()
            .zip(&other.words)
            .any(|(word, other_word)| word & other_word != 0)
    }

    /// Adds the pieces of another set. It does nothing if the two tasks differ in their number of
    /// pieces.
    pub fn add_all(&mut self, other: &Self) {
        self.combine(other, |word, other_word| word | other_word);
    }

    /// Removes the pieces of another set. It does nothing if the two tasks differ in their number
    /// of pieces.
    pub fn remove_all(&mut self, other: &Self) {
        self.combine(other, |word, other_word| word & !other_word);
    }

    fn combine(&mut self, other: &Self, combine_words: impl Fn(u64, u64) -> u64) {
        if self.pieces == other.pieces {
            for (word, other_word) in self.words.iter_mut().zip(&other.words) {
                *word = combine_words(*word, *other_word);
            }
            self.count = self.words.iter().map(|word| word.count_ones()).sum();
        }
    }

    /// The pieces that are also in `other`, in order.
    pub fn common<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = PieceIndex> + 'a {
        set_bit_indices(
            self.words
                .iter()
                .zip(&other.words)
                .map(|(word, other_word)| word & other_word),
        )
    }

    /// The number of consecutive pieces present from index 0.
    #[must_use]
    pub fn prefix(&self) -> u32 {
        self.missing().next().map_or(self.pieces, |piece| piece.0)
    }
}

impl fmt::Debug for Bitmap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.count, self.pieces)
    }
}

impl TryFrom<WireBitmap> for Bitmap {
    type Error = &'static str;
    fn try_from(wire: WireBitmap) -> Result<Self, Self::Error> {
        if wire.pieces > Bitmap::PIECES_MAX || wire.words.len() != wire.pieces.div_ceil(64) as usize
        {
            return Err("the bitmap's word count does not match its length");
        }
        let unused_bits = (wire.words.len() * 64) as u32 - wire.pieces;
        if unused_bits > 0
            && wire
                .words
                .last()
                .is_some_and(|word| word >> (64 - unused_bits) != 0)
        {
            return Err("the bitmap has bits set past its end");
        }
        let count = wire.words.iter().map(|word| word.count_ones()).sum();
        Ok(Self {
            pieces: wire.pieces,
            count,
            words: wire.words,
        })
    }
}

impl From<Bitmap> for WireBitmap {
    fn from(bitmap: Bitmap) -> Self {
        Self {
            pieces: bitmap.pieces,
            words: bitmap.words,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    #[test]
    fn a_forged_bitmap_is_refused() {
        let full = Bitmap::full(65);
        let bytes = postcard::to_vec(&full).unwrap();
        assert_eq!(postcard::from_bytes::<Bitmap>(&bytes).unwrap(), full);
        for forged in [
            // 65 pieces need two words.
            WireBitmap {
                pieces: 65,
                words: vec![0],
            },
            // The 2 sets the bit of index 65, but the last piece has index 64.
            WireBitmap {
                pieces: 65,
                words: vec![0, 2],
            },
            WireBitmap {
                pieces: u32::MAX,
                words: vec![],
            },
        ] {
            let bytes = postcard::to_vec(&forged).unwrap();
            assert!(postcard::from_bytes::<Bitmap>(&bytes).is_err());
        }
    }

    proptest! {
        #[test]
        fn behaves_like_a_set(
            pieces in 1..300u32,
            operations in prop::collection::vec((any::<bool>(), 0..310u32), 0..200),
        ) {
            let mut bitmap = Bitmap::new(pieces);
            let mut model = BTreeSet::new();
            for (is_insertion, piece) in operations {
                let changed = if is_insertion {
                    bitmap.insert(PieceIndex(piece))
                } else {
                    bitmap.remove(PieceIndex(piece))
                };
                let expected = if is_insertion {
                    piece < pieces && model.insert(piece)
                } else {
                    model.remove(&piece)
                };
                prop_assert_eq!(changed, expected);
            }
            prop_assert_eq!(bitmap.count() as usize, model.len());
            prop_assert!(bitmap.iter().map(|p| p.0).eq(model.iter().copied()));
            prop_assert_eq!(
                bitmap.prefix(),
                (0..pieces).take_while(|p| model.contains(p)).count() as u32
            );
            let mut even = Bitmap::new(pieces);
            (0..pieces).step_by(2).for_each(|piece| { even.insert(PieceIndex(piece)); });
            prop_assert_eq!(bitmap.intersects(&even), model.iter().any(|p| p % 2 == 0));
            let mut with_even = bitmap.clone();
            let mut without_even = bitmap.clone();
            with_even.add_all(&even);
            without_even.remove_all(&even);
            prop_assert_eq!(
                with_even.count() as usize,
                (0..pieces).filter(|p| p % 2 == 0 || model.contains(p)).count()
            );
            let odd_in_model = model.iter().copied().filter(|p| p % 2 == 1);
            prop_assert!(without_even.iter().map(|p| p.0).eq(odd_in_model));
            prop_assert_eq!(without_even.count() as usize, without_even.iter().count());
            let runs = PieceRange::gather(bitmap.iter());
            prop_assert!(runs.iter().flat_map(|run| run.iter()).eq(bitmap.iter()));
            prop_assert!(runs.windows(2).all(|pair| pair[0].end() < pair[1].first.0));
        }
    }
}
