//! Tracks which of this node's images it has *offered* to the nodes that should keep them, and
//! decides when an image must be offered again. To offer an image is to send those *keepers* the
//! order that a repository's `keep` setting asks for.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use darter_tracker::Digest;

use super::ledger::{IMAGES_PER_RULE_MAX, attached_image_digest};
use crate::image::{Image, ImageName};

/// How often the keepers hear that an image is still in use. A *use* is anything that advances the
/// image's `named_at`, such as a pull in which the registry confirms its tag again.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// The images that have been offered, by name and root manifest.
#[derive(Default)]
pub(super) struct SentKeepOrders {
    images: BTreeMap<(ImageName, Option<Digest>), LastOffer>,
}

/// The state of an image when it was last offered.
#[derive(Clone, Copy)]
struct LastOffer {
    named_at: SystemTime,
    /// The number of its manifests and blobs, which grows when it gains a platform.
    content_count: usize,
}

impl SentKeepOrders {
    pub(super) fn contains(&self, image: &Image) -> bool {
        self.images.contains_key(&image_key(image))
    }

    /// Takes this node's images, latest first. Returns those that are new, have gained a platform
    /// or have been used again. Attachments, such as signatures, come last, so that their images
    /// are kept before them. `attached_image_digest` returns `Some` only for an attachment.
    pub(super) fn update_and_select_due(&mut self, mut images: Vec<Image>) -> Vec<Image> {
        images.sort_by_key(|image| attached_image_digest(&image.name).is_some());
        let before = std::mem::take(&mut self.images);
        // The times of each repository's images, latest first.
        let mut times = BTreeMap::<String, Vec<SystemTime>>::new();
        for image in images
            .iter()
            .filter(|image| attached_image_digest(&image.name).is_none())
        {
            let own = times.entry(image.name.qualified_repository().to_owned());
            own.or_default().push(image.named_at);
        }
        images.retain(|image| {
            let times = times.get(image.name.qualified_repository());
            let times = times.map_or(&[][..], Vec::as_slice);
            // A rule keeps only a repository's latest images, so older ones are not offered.
            let is_too_old = times
                .get(IMAGES_PER_RULE_MAX)
                .is_some_and(|time| image.named_at < *time);
            if is_too_old && attached_image_digest(&image.name).is_none() {
                return false;
            }
            let current = LastOffer {
                named_at: image.named_at,
                content_count: image.contents.len(),
            };
            let is_up_to_date = |last: &LastOffer| {
                // The keepers drop the oldest images first, so they must hear when a new use makes
                // this image more recent than another.
                let has_overtaken = times
                    .iter()
                    .any(|time| last.named_at < *time && *time < current.named_at);
                last.content_count >= current.content_count
                    && current.named_at < last.named_at + REFRESH_INTERVAL
                    && !has_overtaken
            };
            let offer = before.get(&image_key(image)).copied().filter(is_up_to_date);
            self.images
                .insert(image_key(image), offer.unwrap_or(current));
            offer.is_none()
        });
        images
    }
}

/// Returns the key of an image. A tag that has moved counts as a new image.
fn image_key(image: &Image) -> (ImageName, Option<Digest>) {
    (image.name.clone(), image.root().map(|root| root.digest))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::ImageContent;

    /// Offers images by tag, time and number of blobs, and returns the tags of the orders.
    fn offer(offered: &mut SentKeepOrders, images: &[(u8, u64, usize)]) -> Vec<String> {
        let image = |&(tag, seconds, contents): &(u8, u64, usize)| Image {
            name: format!("r/a:{tag}").parse().unwrap(),
            named_at: SystemTime::UNIX_EPOCH + Duration::from_secs(seconds),
            contents: vec![
                ImageContent {
                    digest: Digest::Sha256([tag; 32]),
                    length: 1,
                    manifest_type: None,
                };
                contents
            ],
        };
        let orders = offered.update_and_select_due(images.iter().map(image).collect());
        let tag = |image: &Image| image.name.tag().unwrap().to_owned();
        orders.iter().map(tag).collect()
    }

    #[test]
    fn an_image_is_offered_again_when_its_use_or_its_platforms_matter() {
        let offered = &mut SentKeepOrders::default();
        assert_eq!(offer(offered, &[(2, 20, 3), (1, 10, 3)]), ["2", "1"]);
        assert!(offer(offered, &[(2, 25, 3), (1, 10, 3)]).is_empty());
        assert_eq!(offer(offered, &[(2, 25, 6), (1, 10, 3)]), ["2"]);
        assert_eq!(offer(offered, &[(1, 30, 3), (2, 25, 6)]), ["1"]);
        assert_eq!(offer(offered, &[(1, 90, 3), (2, 25, 6)]), ["1"]);
    }
}
