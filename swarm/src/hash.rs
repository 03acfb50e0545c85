//! Hashes lists of fields, for the ids of tasks and tags and for other keys.

/// Adds a field with its length before it, so that different lists of fields give the hasher
/// different input. This encoding must not change, because the hashes are stored in caches and
/// exchanged between members of different releases.
pub fn add_field(hasher: &mut blake3::Hasher, field: &[u8]) {
    hasher.update(&(field.len() as u64).to_le_bytes());
    hasher.update(field);
}
