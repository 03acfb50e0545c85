//! Tells the other members what a store has shown to a signer, so that a 304 is enough for them.
//!
//! A description is a blob. The homes of tags know its digest, under a name for signer and object.

use std::sync::Arc;
use std::time::Duration;

use darter_common::hash::sha256;
use darter_swarm::tags::{AcceptHash, ManifestType, TagId, TagMeaning, TagNews};
use darter_swarm::times;
use darter_tracker::{Digest, TaskId};
use futures_util::TryStreamExt as _;
use tokio::time::timeout;

use super::object::{LIFETIME, Object};
use crate::authorize::claimed_task;
use crate::provider::BlobProvider;
use crate::registry::tags::TagHomes;

/// The cluster's description of one object for one signer.
pub(super) struct SharedDescription {
    pub(super) homes: Arc<dyn TagHomes>,
    pub(super) blobs: Arc<dyn BlobProvider>,
    pub(super) key: blake3::Hash,
}

impl SharedDescription {
    /// Returns it. After `None`, other members wait briefly for [`Self::publish`].
    pub(super) async fn find(&self) -> Option<Object> {
        let find = async {
            let found = self.homes.ask(self.tag(), AcceptHash::new([]), LIFETIME);
            let TagMeaning { digest, length, .. } = found.await?.0;
            let bytes = self
                .blobs
                .clone()
                .open_from_peers(self.task(digest)?, length);
            let bytes: Vec<_> = bytes.await.ok()?.try_collect().await.ok()?;
            serde_json::from_slice(&bytes.concat()).ok()
        };
        timeout(times::SILENCE, find).await.ok()?
    }

    /// Reports the object that the store has shown, or that it is none to share.
    pub(super) async fn publish(self, object: Option<Object>) {
        let (accepts, age) = (AcceptHash::new([]), Duration::ZERO);
        let kept = object.and_then(|object| {
            let bytes = serde_json::to_vec(&object).ok()?;
            let meaning = TagMeaning {
                digest: sha256(&bytes),
                media_type: ManifestType::OciImage,
                length: bytes.len() as u64,
            };
            self.blobs
                .clone()
                .keep(self.task(meaning.digest)?, bytes.into());
            Some(TagNews::Means {
                accepts,
                meaning,
                age,
            })
        });
        let news = kept.unwrap_or(TagNews::Failed { accepts });
        self.homes.tell(self.tag(), news).await;
    }

    /// Takes it back, because the store has refused the signer.
    pub(super) async fn withdraw(self) {
        self.homes.tell(self.tag(), TagNews::Forget).await;
    }

    fn tag(&self) -> TagId {
        TagId::new("s3", "", &self.key.to_hex())
    }

    fn task(&self, digest: Digest) -> Option<TaskId> {
        claimed_task(digest, &blake3::Hasher::new_keyed(self.key.as_bytes()))
    }
}
