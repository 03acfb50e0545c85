//! Resolves a tag from its facts, for the proxy in an outage and for `darter images`, which
//! predicts the effect of an outage.
//!
//! A tag has two facts, because a registry's response depends on `Accept`. `Subject::Tag` has the
//! response to clients that accept an index, and `Subject::TagForNoIndexClients` has the response
//! to the other clients.
//!
//! `Subject::Tag`: crate::fact::Subject::Tag `Subject::TagForNoIndexClients`:
//! crate::fact::Subject::TagForNoIndexClients

use darter_common::clock::WallTime;
use darter_swarm::tags::{ManifestType, ResolvedTag};

use crate::access::NotServed;
use crate::fact::Fact;

/// Returns the manifest that a tag last resolved to, and when the registry last confirmed that.
/// `accepts_index_for` says whether the client would accept an index of manifests of a given type.
///
/// # Errors
/// If the newer fact has no manifest, or its manifest may be for another client's platform.
pub fn resolve_tag(
    tag: &Fact,
    narrow_tag: &Fact,
    accepts_index_for: impl FnOnce(ManifestType) -> bool,
) -> Result<(ResolvedTag, WallTime), NotServed> {
    let is_narrow = narrow_tag.confirmed_at > tag.confirmed_at;
    let newest = if is_narrow { narrow_tag } else { tag };
    let Some(manifest) = newest.manifest() else {
        return Err(NotServed::for_fact_without_value(newest));
    };
    // For a client that accepts no index, CNCF Distribution replaces a Docker manifest list with
    // the image of one platform. A client that accepts the list may run on another platform.
    // <https://github.com/distribution/distribution/blob/00f0ef83/registry/handlers/manifests.go>
    let may_be_one_platform = match tag.manifest() {
        Some(for_index_clients) => for_index_clients.media_type.is_index(),
        // No fact says whether the tag has a list, so any Docker image may stand in for one.
        None => manifest.media_type == ManifestType::DockerImage,
    };
    if is_narrow && may_be_one_platform && accepts_index_for(manifest.media_type) {
        return Err(NotServed::Unconfirmed);
    }
    Ok((manifest, newest.confirmed_at))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use darter_swarm::tags::ManifestType::{DockerImage, DockerList, OciImage};
    use darter_tracker::Digest;

    use super::*;
    use crate::access::NotServed::{Unconfirmed, Withdrawn};
    use crate::fact::FactValue;

    fn at(seconds: u64) -> WallTime {
        WallTime::default().plus(Duration::from_secs(seconds))
    }

    fn served(media_type: ManifestType, seconds: u64) -> Fact {
        let manifest = ResolvedTag {
            digest: Digest::Sha256([0; 32]),
            media_type,
            length: 1,
        };
        Fact::confirmed(FactValue::Manifest(manifest), at(seconds))
    }

    #[test]
    fn the_newer_fact_counts_unless_it_may_be_for_another_platform() {
        let never = Fact::default;
        let mut deleted = served(OciImage, 2);
        deleted.merge(Fact::withdrawn(at(3)));
        // The two facts, whether the client accepts an index, and the time of the chosen fact.
        let cases = [
            (never(), never(), true, Err(Unconfirmed)),
            (served(DockerList, 2), served(DockerImage, 1), true, Ok(2)),
            (served(DockerImage, 1), served(DockerImage, 2), true, Ok(2)),
            (
                served(DockerList, 1),
                served(DockerImage, 2),
                true,
                Err(Unconfirmed),
            ),
            (served(DockerList, 1), served(DockerImage, 2), false, Ok(2)),
            (never(), served(DockerImage, 2), true, Err(Unconfirmed)),
            (never(), served(OciImage, 2), true, Ok(2)),
            (deleted, served(OciImage, 1), true, Err(Withdrawn)),
        ];
        for (row, (tag, narrow_tag, accepts_index, expected)) in cases.into_iter().enumerate() {
            let resolved = resolve_tag(&tag, &narrow_tag, |_| accepts_index);
            assert_eq!(resolved.map(|(_, time)| time), expected.map(at), "{row}");
        }
    }
}
