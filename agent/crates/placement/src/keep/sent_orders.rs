//! Tracks the images for which this node has sent a `KeepOrder` to their *keepers*, which are the
//! nodes that should keep them, and decides when an order must be sent again. These orders come
//! from a *rule*: the `keep` setting of a repository.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use darter_images::{Image, ImageName, attached_image_digest};
use darter_tracker::Digest;

use super::ledger::IMAGES_PER_RULE_MAX;

/// An order is sent again once the image's `named_at` has advanced by this much, so that the
/// keepers know that the image is still in use. `named_at` is the time at which containerd assigned
/// the image's name, or the registry last confirmed it, as in a pull. A *use* of the image is
/// anything that advances `named_at`.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The images for which orders have been sent, by their name and the digest that the name points
/// to.
#[derive(Default)]
pub(super) struct SentKeepOrders {
    images: BTreeMap<(ImageName, Option<Digest>), LastOrder>,
}

/// The state of an image when its order was last sent.
#[derive(Clone, Copy)]
struct LastOrder {
    named_at: SystemTime,
    /// The number of its manifests and blobs, which grows when it gains a platform.
    content_count: usize,
}

impl SentKeepOrders {
    pub(super) fn contains(&self, image: &Image) -> bool {
        self.images.contains_key(&image_key(image))
    }

    /// Returns those of `images` whose orders are due, and records the orders as sent. `images` are
    /// all of this node's images that a rule applies to, with the latest `named_at` first. An order
    /// is due if the image is new or has gained a platform. It is also due if a use has advanced
    /// `named_at` by `REFRESH_INTERVAL`, or beyond that of another image in the repository.
    /// *Attachments*, such as signatures, come last in the result, so that an image's order is sent
    /// before those of its attachments.
    pub(super) fn update_and_select_due(&mut self, mut images: Vec<Image>) -> Vec<Image> {
        images.sort_by_key(is_attachment);
        let last_orders = std::mem::take(&mut self.images);
        // The `named_at` of each repository's images, latest first.
        let mut times_by_repository = BTreeMap::<String, Vec<SystemTime>>::new();
        for image in images.iter().filter(|image| !is_attachment(image)) {
            let entry = times_by_repository.entry(image.name.qualified_repository().to_owned());
            entry.or_default().push(image.named_at);
        }
        images.retain(|image| {
            let times = times_by_repository.get(image.name.qualified_repository());
            let times = times.map_or(&[][..], Vec::as_slice);
            // A rule keeps only a repository's latest `IMAGES_PER_RULE_MAX` images, by `named_at`.
            // One further image still gets an order, but older ones get none.
            let is_too_old = times
                .get(IMAGES_PER_RULE_MAX)
                .is_some_and(|time| image.named_at < *time);
            if is_too_old && !is_attachment(image) {
                return false;
            }
            let current = LastOrder {
                named_at: image.named_at,
                content_count: image.contents.len(),
            };
            let is_up_to_date = |last: &LastOrder| {
                // The keepers drop the oldest images first, so they must hear when a new use makes
                // this image more recent than another.
                let has_overtaken = times
                    .iter()
                    .any(|time| last.named_at < *time && *time < current.named_at);
                last.content_count >= current.content_count
                    && current.named_at < last.named_at + REFRESH_INTERVAL
                    && !has_overtaken
            };
            let last_order = last_orders.get(&image_key(image)).copied();
            let up_to_date_order = last_order.filter(is_up_to_date);
            self.images
                .insert(image_key(image), up_to_date_order.unwrap_or(current));
            up_to_date_order.is_none()
        });
        images
    }
}

fn is_attachment(image: &Image) -> bool {
    attached_image_digest(&image.name).is_some()
}

/// Returns the key of an image. A tag that has moved counts as a new image.
fn image_key(image: &Image) -> (ImageName, Option<Digest>) {
    (image.name.clone(), image.root().map(|root| root.digest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use darter_images::ContentDescriptor;

    /// Returns the tags of the images whose orders are due. Each image is given as its tag, its
    /// `named_at` in seconds, and the number of its manifests and blobs.
    fn due_tags(sent: &mut SentKeepOrders, images: &[(u8, u64, usize)]) -> Vec<String> {
        let image = |&(tag, seconds, content_count): &(u8, u64, usize)| Image {
            name: format!("r/a:{tag}").parse().unwrap(),
            named_at: SystemTime::UNIX_EPOCH + Duration::from_secs(seconds),
            contents: vec![
                ContentDescriptor {
                    digest: Digest::Sha256([tag; 32]),
                    length: 1,
                    manifest_type: None,
                };
                content_count
            ],
        };
        let orders = sent.update_and_select_due(images.iter().map(image).collect());
        let tag = |image: &Image| image.name.tag().unwrap().to_owned();
        orders.iter().map(tag).collect()
    }

    #[test]
    fn an_order_is_due_again_after_a_new_platform_or_a_use_that_overtakes_or_is_much_later() {
        let sent = &mut SentKeepOrders::default();
        assert_eq!(due_tags(sent, &[(2, 20, 3), (1, 10, 3)]), ["2", "1"]);
        assert!(due_tags(sent, &[(2, 25, 3), (1, 10, 3)]).is_empty());
        // Image 2 gains a platform.
        assert_eq!(due_tags(sent, &[(2, 25, 6), (1, 10, 3)]), ["2"]);
        // Image 1 overtakes image 2.
        assert_eq!(due_tags(sent, &[(1, 30, 3), (2, 25, 6)]), ["1"]);
        // The `named_at` of image 1 advances by `REFRESH_INTERVAL`.
        assert_eq!(due_tags(sent, &[(1, 90, 3), (2, 25, 6)]), ["1"]);
    }
}
