//! Blobs that have failed their digest. Their next pull uses only the registry, and then shows
//! which members had signed wrong pieces.

use std::collections::BTreeMap;

use darter_common::lock::lock;
use darter_common::metrics::FallbackReason;
use darter_store::Blob;
use darter_tracker::{PieceIndex, PieceProof, TaskId};

use super::handle::Pulls;

/// Limit on such blobs.
const DISTRUSTED_MAX: usize = 1024;

impl Pulls {
    /// Discards a blob that does not match its digest. Its next pull uses only the registry.
    pub(super) fn distrust(&self, blob: &Blob) {
        let task = *blob.task();
        tracing::error!(
            %task,
            "the bytes do not match the digest: discarded; the next pull uses only the registry"
        );
        self.context.metrics.fallback(FallbackReason::Poisoned);
        self.avoid_peers(task, || blob.proofs());
        self.context.store.discard(&task);
    }

    /// Makes the next pull of a task use only the registry. `proofs` are those of the wrong copy.
    pub(super) fn avoid_peers(
        &self,
        task: TaskId,
        proofs: impl FnOnce() -> Vec<(PieceIndex, PieceProof)>,
    ) {
        let mut distrusted = lock(&self.distrusted);
        if distrusted.len() >= DISTRUSTED_MAX {
            distrusted.pop_first();
        }
        distrusted.entry(task).or_insert_with(proofs);
    }

    /// Clears the distrust of a blob that has now been verified. Returns the earlier proofs that
    /// vouched for different bytes.
    pub(super) fn clear_distrust(&self, blob: &Blob) -> Vec<(PieceIndex, PieceProof)> {
        let Some(before) = lock(&self.distrusted).remove(blob.task()) else {
            return Vec::new();
        };
        let verified: BTreeMap<PieceIndex, PieceProof> = blob.proofs().into_iter().collect();
        let differs = |(piece, proof): &(PieceIndex, PieceProof)| {
            verified
                .get(piece)
                .is_some_and(|verified| verified.digest != proof.digest)
        };
        before.into_iter().filter(differs).collect()
    }
}
