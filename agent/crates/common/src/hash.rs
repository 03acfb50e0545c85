//! Computes the digests that name content. It uses aws-lc, which has optimised assembly for SHA-256
//! and SHA-512 even on processors without SHA instructions.

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN, SHA512};
use darter_tracker::Digest;

/// Returns the SHA-256 of `bytes`.
pub fn sha256(bytes: impl AsRef<[u8]>) -> Digest {
    DigestHasher::sha256().finish_with(bytes.as_ref())
}

/// Returns the SHA-512 of `bytes`.
pub fn sha512(bytes: impl AsRef<[u8]>) -> Digest {
    DigestHasher(Context::new(&SHA512)).finish_with(bytes.as_ref())
}

/// A running SHA-256 or SHA-512.
#[derive(Clone)]
pub struct DigestHasher(Context);

impl DigestHasher {
    /// Starts a SHA-256.
    #[must_use]
    pub fn sha256() -> Self {
        Self(Context::new(&SHA256))
    }

    /// Starts a hash with the algorithm of `digest`.
    #[must_use]
    pub fn for_digest(digest: &Digest) -> Self {
        match digest {
            Digest::Sha256(_) => Self::sha256(),
            Digest::Sha512(_) => Self(Context::new(&SHA512)),
        }
    }

    /// Hashes the next bytes.
    pub fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Hashes the last bytes, and returns the digest.
    #[must_use]
    pub fn finish_with(mut self, bytes: &[u8]) -> Digest {
        self.update(bytes);
        self.finish()
    }

    /// Returns the digest.
    #[must_use]
    pub fn finish(self) -> Digest {
        let hash = self.0.finish();
        let bytes = hash.as_ref();
        // The length of the output tells which of the two algorithms has run.
        match bytes.len() {
            SHA256_OUTPUT_LEN => Digest::Sha256(std::array::from_fn(|index| bytes[index])),
            _ => Digest::Sha512(std::array::from_fn(|index| bytes[index])),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digests_are_those_of_sha256sum_and_sha512sum() {
        for (digest, expected) in [
            (
                sha256("darter"),
                "sha256:37a06809221a10cc28cdfbe0faec672d83daa95b35279e6cf694f19080b9e0b9",
            ),
            (
                sha512("darter"),
                "sha512:716a65455d1b8ed5471a5304b567133b5a981b471f2968705073efbc3c505a29\
                 c9cf0c2ba9e1d4db1f453794923b09a09d0bb3835b365fef13c12b58978832ed",
            ),
        ] {
            assert_eq!(digest.to_string(), expected);
            let mut hasher = DigestHasher::for_digest(&digest);
            hasher.update(b"dar");
            assert_eq!(hasher.finish_with(b"ter"), digest);
        }
    }
}
