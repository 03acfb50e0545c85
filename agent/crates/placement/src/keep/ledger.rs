//! One node's *ledger*: the orders that it has received, and the precedence between them. An
//! *order* says that an image is to be kept on a number of nodes, its `copies`.
//!
//! An order comes from an operator's command, or from a *rule*, which is a repository's `keep`
//! setting. A *release* is an order for zero copies. An *attachment* is a manifest that describes
//! an image, such as a signature.
//!
//! The time of an order is its `image.named_at`. For a command, that is the time of the command.
//! For a rule, it is when containerd gave the image its name, or when the registry last confirmed
//! that name.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use darter_facts::saved;
use darter_images::{CONTENTS_MAX, Image, ImageName, attached_image_digest};
use darter_store::SavedFile;
use darter_tracker::{Digest, TaskId};

use super::question::{KeepOrder, KeepReply};

const FILE: SavedFile = SavedFile {
    name: "kept",
    version: 1,
};

/// The number of images that a rule keeps per repository: the latest, and four to roll back to. The
/// same number limits the attachments that a rule keeps although their image is not kept.
pub(super) const IMAGES_PER_RULE_MAX: usize = 5;

/// The most attachments that a rule keeps per repository.
const ATTACHMENTS_MAX: usize = 64;

/// Maximum number of orders per node. At the limit the oldest release is dropped; if there is none,
/// new orders are refused.
const ORDERS_MAX: usize = 1024;

/// A node's orders, one per image name. Releases are stored too, because a peer that has missed a
/// release will send the earlier order again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct KeepLedger {
    orders: BTreeMap<ImageName, KeepOrder>,
}

impl KeepLedger {
    /// Reads the ledger. A missing or unreadable file yields an empty one, which the other nodes
    /// that keep the images refill when they next send their orders.
    pub(super) fn read(directory: &Path) -> Self {
        let orders: Vec<KeepOrder> = saved::read(FILE, directory);
        let by_name = orders
            .into_iter()
            .map(|order| (order.image.name.clone(), order));
        Self {
            orders: by_name.collect(),
        }
    }

    pub(super) async fn write(&self, directory: &Path) -> io::Result<()> {
        saved::write(FILE, directory, &self.orders.values().collect::<Vec<_>>()).await
    }

    /// Sets each order from a rule to the number of copies that the rules now require, and removes
    /// the order if that number is zero.
    pub(super) fn apply_rules(&mut self, required_copies: impl Fn(&ImageName) -> u8) {
        self.orders
            .retain(|name, order| !order.is_by_rule || required_copies(name) > 0);
        for order in self.orders.values_mut().filter(|order| order.is_by_rule) {
            order.copies = required_copies(&order.image.name);
        }
    }

    /// Inserts an order. The reply is `Failed` if the ledger is full, or if the image has more than
    /// `CONTENTS_MAX` manifests and blobs. Unless the reply is `Done`, the caller must discard the
    /// ledger, which may have lost an order. Callers therefore insert into a clone.
    pub(super) fn insert(&mut self, order: KeepOrder) -> KeepReply {
        let name = order.image.name.clone();
        let order = match self.orders.remove(&name) {
            Some(existing) => supersede_or_merge(existing, order),
            None => Some(order),
        };
        let Some(order) = order else {
            return KeepReply::Superseded;
        };
        self.orders.insert(name.clone(), order);
        self.trim_repository(name.qualified_repository());
        if self.orders.len() > ORDERS_MAX {
            self.remove_oldest(|order| order.copies == 0);
        }
        match self.orders.get(&name) {
            // The order was the oldest, and one of the limits above has removed it.
            None => KeepReply::Superseded,
            Some(order)
                if self.orders.len() > ORDERS_MAX || order.image.contents.len() > CONTENTS_MAX =>
            {
                KeepReply::Failed
            }
            Some(_) => KeepReply::Done,
        }
    }

    /// Removes `order`, unless the ledger now has a different order for the same image name.
    pub(super) fn remove(&mut self, order: &KeepOrder) {
        if self.orders.get(&order.image.name) == Some(order) {
            self.orders.remove(&order.image.name);
        }
    }

    pub(super) fn orders_except_releases(&self) -> impl Iterator<Item = &KeepOrder> {
        self.orders.values().filter(|order| order.copies > 0)
    }

    pub(super) fn images(&self) -> Vec<Image> {
        self.orders_except_releases()
            .map(|order| order.image.clone())
            .collect()
    }

    /// Returns all kept manifests and blobs with their lengths in bytes. Each has the task ID that
    /// is derived from its digest alone. A blob of an untrusted registry can also have a task ID
    /// that includes its repository. That second ID is never used here.
    pub(super) fn blobs(&self) -> BTreeMap<TaskId, u64> {
        self.orders_except_releases()
            .flat_map(|order| &order.image.contents)
            .map(|item| (item.digest_only_task(), item.length))
            .collect()
    }

    /// Applies the limits to the orders that a repository's rule has made, by removing the oldest.
    /// An attachment normally stays as long as its image. Up to `IMAGES_PER_RULE_MAX` *orphans*,
    /// attachments without their image, are kept too. Clients check a signature before they pull
    /// its image, so a new signature is an orphan at first.
    fn trim_repository(&mut self, repository: &str) {
        let is_in_repository =
            |order: &KeepOrder| order.image.name.qualified_repository() == repository;
        let attached_to = |order: &KeepOrder| attached_image_digest(&order.image.name);
        let is_by_this_rule = |order: &KeepOrder| order.is_by_rule && is_in_repository(order);
        self.remove_oldest_beyond(IMAGES_PER_RULE_MAX, |order| {
            is_by_this_rule(order) && attached_to(order).is_none()
        });
        let contents = self
            .orders_except_releases()
            .filter(|order| is_in_repository(order));
        let contents = contents.flat_map(|order| &order.image.contents);
        let kept_digests: BTreeSet<Digest> = contents.map(|item| item.digest).collect();
        let is_orphan = |order: &KeepOrder| {
            attached_to(order).is_some_and(|digest| !kept_digests.contains(&digest))
        };
        self.remove_oldest_beyond(IMAGES_PER_RULE_MAX, |order| {
            is_by_this_rule(order) && is_orphan(order)
        });
        self.remove_oldest_beyond(ATTACHMENTS_MAX, |order| {
            is_by_this_rule(order) && attached_to(order).is_some()
        });
    }

    /// Removes the oldest of the orders for which `selects` is true, until at most `count_max` are
    /// left.
    fn remove_oldest_beyond(&mut self, count_max: usize, selects: impl Fn(&KeepOrder) -> bool) {
        for _ in count_max..self.orders.values().filter(|order| selects(order)).count() {
            self.remove_oldest(&selects);
        }
    }

    fn remove_oldest(&mut self, selects: impl Fn(&KeepOrder) -> bool) {
        let oldest = self
            .orders
            .values()
            .filter(|order| selects(order))
            .min_by_key(|order| order.image.named_at);
        if let Some(name) = oldest.map(|order| order.image.name.clone()) {
            self.orders.remove(&name);
        }
    }
}

/// Returns the order that results from two orders for one name, or `None` if `existing` supersedes
/// `new`. For the same image, a command outranks a rule. Otherwise the later order wins, unless
/// both agree on the image and the copies, in which case they are merged.
fn supersede_or_merge(mut existing: KeepOrder, new: KeepOrder) -> Option<KeepOrder> {
    // An image's *root* is the manifest or index that its name points to.
    let is_same_image = existing.image.root() == new.image.root();
    if is_same_image && existing.is_by_rule != new.is_by_rule {
        // `new` wins only if it is the command.
        return existing.is_by_rule.then_some(new);
    }
    if !is_same_image || existing.copies != new.copies {
        return (new.image.named_at >= existing.image.named_at).then_some(new);
    }
    existing.image.named_at = existing.image.named_at.max(new.image.named_at);
    // Both orders are for the same index, but nodes of different architectures have different
    // platforms of it. The merged order has the manifests and blobs of both.
    let added_contents: Vec<_> = new
        .image
        .contents
        .into_iter()
        .filter(|item| !existing.image.contents.contains(item))
        .collect();
    existing.image.contents.extend(added_contents);
    Some(existing)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use darter_tracker::Digest;

    use super::KeepReply::{Done, Superseded};
    use super::*;
    use darter_images::ContentDescriptor;

    /// Returns an order from a rule, made at the Unix time `second`. Each of `digest_bytes` stands
    /// for one manifest or blob, whose digest repeats that byte. The first is the image's root.
    fn by_rule(name: &str, second: u64, digest_bytes: &[u8]) -> KeepOrder {
        let contents = digest_bytes.iter().map(|byte| ContentDescriptor {
            digest: Digest::Sha256([*byte; 32]),
            length: 1,
            manifest_type: None,
        });
        let named_at = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
        KeepOrder {
            image: Image {
                name: name.parse().unwrap(),
                named_at,
                contents: contents.collect(),
            },
            copies: 2,
            is_by_rule: true,
        }
    }

    fn kept_digest_bytes(ledger: &KeepLedger) -> Vec<u8> {
        ledger
            .blobs()
            .keys()
            .map(|task| task.digest().as_bytes()[0])
            .collect()
    }

    #[test]
    fn the_later_order_for_a_name_wins() {
        let by_command = |second, copies, contents| KeepOrder {
            copies,
            is_by_rule: false,
            ..by_rule("r/a:1", second, contents)
        };
        let mut ledger = KeepLedger::default();
        for (what, order, reply, kept) in [
            (
                "the first order",
                by_rule("r/a:1", 5, &[1, 2]),
                Done,
                &[1, 2][..],
            ),
            (
                "another platform",
                by_rule("r/a:1", 3, &[1, 3]),
                Done,
                &[1, 2, 3],
            ),
            (
                "an older image",
                by_rule("r/a:1", 4, &[4]),
                Superseded,
                &[1, 2, 3],
            ),
            ("the tag moves", by_rule("r/a:1", 6, &[5]), Done, &[5]),
            ("a command", by_command(7, 3, &[5]), Done, &[5]),
            (
                "the rule again",
                by_rule("r/a:1", 8, &[5]),
                Superseded,
                &[5],
            ),
            ("a release", by_command(9, 0, &[]), Done, &[]),
            (
                "a node that missed the release",
                by_command(7, 3, &[5]),
                Superseded,
                &[],
            ),
        ] {
            let mut next = ledger.clone();
            assert_eq!(next.insert(order), reply, "{what}");
            if reply == Done {
                ledger = next;
            }
            assert_eq!(kept_digest_bytes(&ledger), kept, "{what}");
        }
    }

    #[tokio::test]
    #[allow(clippy::unwrap_used)]
    async fn an_older_agent_reads_the_file_and_a_damaged_one_is_set_aside() {
        let directory = tempfile::tempdir().unwrap();
        let order = by_rule("r/a:1", 5, &[1]);
        let directory = directory.path();
        let file = directory.join(FILE.name);
        let mut ledger = KeepLedger::default();
        ledger.insert(order.clone());
        ledger.write(directory).await.unwrap();
        assert_eq!(KeepLedger::read(directory), ledger);
        let bytes = std::fs::read(&file).unwrap();
        // An older agent reads the file as plain postcard.
        assert_eq!(postcard::from_bytes(&bytes), Ok(vec![order]));
        // A file ends in a line with its format's version and a checksum. Older agents wrote no
        // such line, and a truncated file must not be mistaken for one of their files. The first
        // two lengths cut the file within that line, and the third within the orders.
        for length in [bytes.len() - 1, bytes.len() - 25, 3] {
            std::fs::write(&file, &bytes[..length]).unwrap();
            assert_eq!(KeepLedger::read(directory), KeepLedger::default());
            let aside = std::fs::read(file.with_extension("unreadable"));
            assert_eq!(aside.unwrap(), bytes[..length]);
        }
    }

    #[test]
    fn a_rule_keeps_the_latest_images_of_each_repository_until_the_rule_is_removed() {
        let mut ledger = KeepLedger::default();
        ledger.insert(by_rule("r/other:1", 0, &[0]));
        for number in 1..=7 {
            assert_eq!(
                ledger.insert(by_rule(&format!("r/a:{number}"), number.into(), &[number])),
                Done
            );
        }
        assert_eq!(ledger.clone().insert(by_rule("r/a:1", 1, &[1])), Superseded);
        assert_eq!(kept_digest_bytes(&ledger), [0, 3, 4, 5, 6, 7]);
        ledger.apply_rules(|name| {
            if name.qualified_repository() == "r/other" {
                4
            } else {
                0
            }
        });
        assert_eq!(
            ledger
                .orders_except_releases()
                .map(|order| order.copies)
                .collect::<Vec<_>>(),
            [4]
        );
    }

    #[test]
    fn signatures_stay_beside_their_images_and_displace_none() {
        let mut ledger = KeepLedger::default();
        // The digest of image `number` repeats the byte `number`, and that of its signature repeats
        // `100 + number`.
        for number in 1..=12 {
            let signature = format!("r/a:sha256-{}.sig", Digest::Sha256([number; 32]).hex());
            for (name, item) in [(signature, 100 + number), (format!("r/a:{number}"), number)] {
                assert_eq!(ledger.insert(by_rule(&name, number.into(), &[item])), Done);
            }
            // The first image is still in use, so its order is renewed with a late time.
            assert_eq!(ledger.insert(by_rule("r/a:1", 100, &[1])), Done);
        }
        let kept = kept_digest_bytes(&ledger);
        assert_eq!(kept[..5], [1, 9, 10, 11, 12]);
        assert!(
            [101, 109, 110, 111, 112]
                .iter()
                .all(|number| kept.contains(number))
        );
        assert!(!kept.contains(&102));
    }
}
