//! The names of *attachments*: manifests that describe an image, such as signatures.

use darter_tracker::Digest;

use crate::image::ImageName;

/// If `name` is that of an attachment, returns the digest of the image that it describes. The tag
/// of such a name is `sha256-HEX`, as in the distribution specification's referrers tag schema.
/// cosign adds a suffix such as `.sig`.
#[must_use]
pub fn attached_image_digest(name: &ImageName) -> Option<Digest> {
    let digest = name.tag()?.split('.').next()?;
    digest.replacen('-', ":", 1).parse().ok()
}

/// Makes up a name in the repository of `name` for an untagged attachment, with a tag that
/// [`attached_image_digest`] parses. `attachment` is the digest of its manifest. `subject` is the
/// digest of the image that it describes, from that manifest's field `subject`.
pub(crate) fn attachment_name(
    name: &ImageName,
    subject: Digest,
    attachment: Digest,
) -> Option<ImageName> {
    let algorithm = subject.algorithm();
    let hex = subject.hex();
    let attachment = attachment.hex();
    let tag = format!("{algorithm}-{hex}.{}", &attachment[..12]);
    ImageName::new(name.registry(), name.repository_path(), &tag)
}

/// Returns whether [`attachment_name`] has made up this name for the manifest `attachment`.
pub(crate) fn is_attachment_name(name: &ImageName, attachment: Digest) -> bool {
    let Some((prefix, _)) = name.tag().and_then(|tag| tag.split_once('.')) else {
        return false;
    };
    let Ok(subject) = prefix.replacen('-', ":", 1).parse() else {
        return false;
    };
    attachment_name(name, subject, attachment).as_ref() == Some(name)
}
