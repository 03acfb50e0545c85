//! The headers with which a registry describes its content.

use darter_common::headers::list_elements;
use darter_images::manifest::{MANIFEST_TYPES, media_type};
use darter_swarm::tags::{ManifestType, ResolvedTag};
use darter_tracker::Digest;
use http::header::{ACCEPT, ACCEPT_RANGES, CACHE_CONTROL, CONTENT_TYPE, ETAG};
use http::{HeaderMap, HeaderName, HeaderValue};

/// The digest of the content, according to the registry.
pub(crate) const CONTENT_DIGEST_HEADER: HeaderName =
    HeaderName::from_static("docker-content-digest");

/// The header by which clients detect the registry API.
pub(crate) const API_VERSION_HEADER: HeaderName =
    HeaderName::from_static("docker-distribution-api-version");

/// Returns typical registry headers for a blob, for use when the registry was not asked about it.
pub(crate) fn default_blob_headers(digest: &Digest) -> HeaderMap {
    let fixed = [
        (CONTENT_TYPE, "application/octet-stream"),
        (ACCEPT_RANGES, "bytes"),
        // One year: content named by its digest never changes.
        (CACHE_CONTROL, "max-age=31536000"),
        (API_VERSION_HEADER, "registry/2.0"),
    ];
    let mut headers =
        HeaderMap::from_iter(fixed.map(|(name, text)| (name, HeaderValue::from_static(text))));
    for (name, text) in [
        (CONTENT_DIGEST_HEADER, digest.to_string()),
        (ETAG, format!("\"{digest}\"")),
    ] {
        headers.extend(HeaderValue::try_from(text).map(|value| (name, value)));
    }
    headers
}

/// Like [`default_blob_headers`], for a manifest. There is no `Cache-Control`, because the response
/// may be for a tag, which can move.
pub(crate) fn default_manifest_headers(digest: &Digest, kind: ManifestType) -> HeaderMap {
    let mut headers = default_blob_headers(digest);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(media_type(kind)));
    headers.remove(CACHE_CONTROL);
    headers
}

/// Returns the type of manifest that a response has, if any.
pub(crate) fn known_manifest_type(headers: &HeaderMap) -> Option<ManifestType> {
    let value = headers.get(CONTENT_TYPE)?.to_str().ok()?;
    let essence = value.split(';').next()?.trim();
    let is_essence = |(name, _): &(&str, _)| essence.eq_ignore_ascii_case(name);
    let (_, kind) = MANIFEST_TYPES.into_iter().find(is_essence)?;
    Some(kind)
}

/// Returns the manifest that a response describes, if it is of a known type.
pub(crate) fn described_manifest(
    digest: Digest,
    length: u64,
    headers: &HeaderMap,
) -> Option<ResolvedTag> {
    Some(ResolvedTag {
        digest,
        media_type: known_manifest_type(headers)?,
        length,
    })
}

/// Returns whether a client's `Accept` names this type of manifest.
pub(crate) fn accepts(client: &HeaderMap, kind: ManifestType) -> bool {
    let mut values = client.get_all(ACCEPT).iter();
    values.any(|value| {
        let name = media_type(kind);
        value.to_str().is_ok_and(|value| value.contains(name))
    })
}

/// Returns whether a client accepts the type of index that lists manifests of this type. If not, a
/// registry may give it one platform's manifest for an index.
pub(crate) fn accepts_index_for(client: &HeaderMap, kind: ManifestType) -> bool {
    match kind {
        ManifestType::OciImage | ManifestType::OciIndex => accepts(client, ManifestType::OciIndex),
        _ => accepts(client, ManifestType::DockerList),
    }
}

/// Returns the digest that a response names.
pub(crate) fn named_digest(headers: &HeaderMap) -> Option<Digest> {
    headers
        .get(CONTENT_DIGEST_HEADER)?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

/// Returns whether a response is HTML or any kind of XML, such as a package feed.
pub(crate) fn is_html_or_xml(headers: &HeaderMap) -> bool {
    list_elements(headers, &CONTENT_TYPE).any(|kind| kind.contains("html") || kind.contains("xml"))
}
