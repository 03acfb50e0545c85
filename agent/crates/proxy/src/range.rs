//! Parses and answers byte ranges the way a registry does.
//!
//! The reference registry (distribution 3.0.0) serves blobs with Go's `http.ServeContent`:
//! <https://github.com/distribution/distribution/blob/v3.0.0/registry/storage/blobserver.go>
//!
//! This module follows that function, so that clients get nearly the same responses as from a
//! registry. A malformed header gets a 416. An empty list of ranges (`bytes=`) selects the whole
//! blob, as do ranges that add up to more than the blob's length. An empty suffix range on its own
//! (`bytes=-0`) is *left to the registry*: the agent forwards the request. In a list of several
//! ranges, `-0` is ignored.
//!
//! Unlike Go, this module treats a header as malformed if its value is empty, or if a number has a
//! `+` sign. It also checks the syntax of a range that starts past the blob's end, whereas Go skips
//! such a range.

use std::ops::Range;

use darter_upstream::parse_decimal;
use http::header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, IF_RANGE, RANGE};
use http::{HeaderMap, HeaderValue, Response, StatusCode};

/// Maximum number of ranges per request. containerd's lazy-pulling snapshotters request all the
/// ranges for one read at once. A request that exceeds this limit for a registry's blob gets a 400,
/// after which a snapshotter requests one range at a time.
const RANGES_MAX: usize = 1024;

/// A parsed `Range` header, not yet resolved against a length.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RangeRequest {
    /// The whole blob.
    Whole,
    /// One range.
    One(RangeSpec),
    /// Several ranges.
    Several(Vec<RangeSpec>),
    /// More than `RANGES_MAX` ranges.
    TooMany,
    /// `bytes=-0`, or several `Range` headers. Such a request is left to the registry.
    Unsupported,
    /// A malformed header, or one with another unit than bytes.
    Invalid,
}

impl RangeRequest {
    /// Returns whether the agent can serve these ranges itself.
    pub(crate) fn is_servable_by_agent(&self) -> bool {
        matches!(self, Self::Whole | Self::One(_) | Self::Several(_))
    }

    /// Returns the most bytes that the ranges can add up to, whatever the content's length.
    pub(crate) fn bytes_max(&self) -> u64 {
        let specs = match self {
            Self::One(spec) => std::slice::from_ref(spec),
            Self::Several(specs) => specs,
            _ => return u64::MAX,
        };
        let bytes = specs.iter().map(|spec| match *spec {
            RangeSpec::From(first, Some(last)) => last.saturating_sub(first).saturating_add(1),
            RangeSpec::From(_, None) => u64::MAX,
            RangeSpec::Last(bytes) => bytes,
        });
        bytes.fold(0, u64::saturating_add)
    }
}

/// One range of a Range header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RangeSpec {
    /// The offset of the first byte, and that of the last byte or `None` for the end of the
    /// content.
    From(u64, Option<u64>),
    /// This many bytes at the end. `parse` never returns a count of 0.
    Last(u64),
}

/// Parses the request's `Range` header. A request with several such headers is left to the
/// registry.
pub(crate) fn parse_range_header(headers: &HeaderMap) -> RangeRequest {
    let mut values = headers.get_all(RANGE).iter();
    match (values.next(), values.next()) {
        (None, _) => RangeRequest::Whole,
        (Some(value), None) => value.to_str().map_or(RangeRequest::Invalid, parse),
        (Some(_), Some(_)) => RangeRequest::Unsupported,
    }
}

/// Returns whether a request can only be a further range of a download of `length` bytes, because
/// its response cannot have the first byte.
pub(crate) fn continues_download(headers: &HeaderMap, length: u64) -> bool {
    let ranges = match parse_range_header(headers) {
        // An `If-Range` that does not match selects the whole content.
        _ if headers.contains_key(IF_RANGE) => None,
        RangeRequest::One(spec) => resolve(&[spec], length),
        RangeRequest::Several(specs) => resolve(&specs, length),
        _ => None,
    };
    let starts = ranges.into_iter().flatten().map(|range| range.start);
    starts.min().is_some_and(|start| start > 0)
}

/// Parses a `Range` header.
pub(crate) fn parse(header: &str) -> RangeRequest {
    let Some(list) = header.strip_prefix("bytes=") else {
        return RangeRequest::Invalid;
    };
    let specs = list
        .split(',')
        .map(str::trim)
        .filter(|spec| !spec.is_empty());
    let specs: Vec<_> = specs.take(RANGES_MAX + 1).map(parse_spec).collect();
    if specs.len() > RANGES_MAX {
        return RangeRequest::TooMany;
    }
    let Some(mut specs) = specs.into_iter().collect::<Option<Vec<_>>>() else {
        return RangeRequest::Invalid;
    };
    match specs[..] {
        [] => RangeRequest::Whole,
        [RangeSpec::Last(0)] => RangeRequest::Unsupported,
        [spec] => RangeRequest::One(spec),
        _ => {
            specs.retain(|spec| *spec != RangeSpec::Last(0));
            RangeRequest::Several(specs)
        }
    }
}

/// Resolves ranges against a blob of `length` bytes. An empty result means the whole blob. Returns
/// `None` if all ranges start past the end.
pub(crate) fn resolve(specs: &[RangeSpec], length: u64) -> Option<Vec<Range<u64>>> {
    let ranges: Vec<Range<u64>> = specs
        .iter()
        .filter_map(|spec| spec.within(length))
        .collect();
    if ranges.is_empty() {
        return None;
    }
    let bytes: u128 = ranges
        .iter()
        .map(|range| u128::from(range.end - range.start))
        .sum();
    Some(if bytes > u128::from(length) {
        Vec::new()
    } else {
        ranges
    })
}

/// Parses one range: `FIRST-LAST`, `FIRST-` or `-COUNT`.
fn parse_spec(spec: &str) -> Option<RangeSpec> {
    let (first, last) = spec.split_once('-')?;
    match (first.trim(), last.trim()) {
        ("", count) => Some(RangeSpec::Last(parse_decimal(count)?)),
        (first, "") => Some(RangeSpec::From(parse_decimal(first)?, None)),
        (first, last) => {
            let first = parse_decimal(first)?;
            let last = parse_decimal(last)?;
            (first <= last).then_some(RangeSpec::From(first, Some(last)))
        }
    }
}

impl RangeSpec {
    /// Clamps the range to a non-empty blob of `length` bytes. The result is never empty. Returns
    /// `None` if the range starts past the end.
    pub(crate) fn within(self, length: u64) -> Option<Range<u64>> {
        match self {
            Self::From(first, _) if first >= length => None,
            Self::From(first, None) => Some(first..length),
            Self::From(first, Some(last)) => Some(first..length.min(last.saturating_add(1))),
            Self::Last(count) => Some(length.saturating_sub(count)..length),
        }
    }
}

/// Builds the response for `range`, or for the whole content if `range` is `None`. `length` is the
/// length of the whole content.
pub(crate) fn ranged_response<B>(
    body: B,
    mut headers: HeaderMap,
    range: Option<&Range<u64>>,
    length: u64,
) -> Response<B> {
    let mut response = Response::new(body);
    headers.remove(CONTENT_RANGE);
    if let Some(range) = range {
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        let text = format!("bytes {}-{}/{length}", range.start, range.end - 1);
        if let Ok(value) = HeaderValue::try_from(text) {
            headers.insert(CONTENT_RANGE, value);
        }
    }
    let body_length = range.map_or(length, |range| range.end - range.start);
    headers.insert(CONTENT_LENGTH, body_length.into());
    headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
    headers
        .entry(CONTENT_TYPE)
        .or_insert(HeaderValue::from_static("application/octet-stream"));
    *response.headers_mut() = headers;
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn reads_ranges_as_the_registry_does() {
        const LENGTH: u64 = 1500;
        // `Ok` has a single range after clamping, or `None` if it starts past the end. `Err` has
        // any other result of `parse`.
        let within = |range: Range<u64>| Ok(Some(range));
        for (header, expected) in [
            ("bytes=500-1499", within(500..1500)),
            ("bytes=500-", within(500..1500)),
            ("bytes=-500", within(1000..1500)),
            ("bytes=-5000", within(0..1500)),
            ("bytes=1000-5000", within(1000..1500)),
            ("bytes=0-0", within(0..1)),
            ("bytes= 3-4 ", within(3..5)),
            ("bytes=3-4,", within(3..5)),
            ("bytes=1500-", Ok(None)),
            ("bytes=2000-5000", Ok(None)),
            ("bytes=", Err(RangeRequest::Whole)),
            (
                "bytes=0-1,4-5",
                Err(RangeRequest::Several(vec![
                    RangeSpec::From(0, Some(1)),
                    RangeSpec::From(4, Some(5)),
                ])),
            ),
            (
                "bytes=0-1,-0",
                Err(RangeRequest::Several(vec![RangeSpec::From(0, Some(1))])),
            ),
            ("bytes=0-1,5-4", Err(RangeRequest::Invalid)),
            ("bytes=-0", Err(RangeRequest::Unsupported)),
            ("bytes=500-0", Err(RangeRequest::Invalid)),
            ("bytes=-", Err(RangeRequest::Invalid)),
            ("bytes=5", Err(RangeRequest::Invalid)),
            ("bytes=a-b", Err(RangeRequest::Invalid)),
            ("bytes=+1-2", Err(RangeRequest::Invalid)),
            ("bytes=--2", Err(RangeRequest::Invalid)),
            ("bytes=0-99999999999999999999", Err(RangeRequest::Invalid)),
            ("pieces=0-1", Err(RangeRequest::Invalid)),
            ("", Err(RangeRequest::Invalid)),
        ] {
            let got = match parse(header) {
                RangeRequest::One(spec) => Ok(spec.within(LENGTH)),
                other => Err(other),
            };
            assert_eq!(got, expected, "{header}");
        }
    }

    #[test]
    fn several_ranges_resolve_to_a_list_or_to_the_whole_blob() {
        let ranges = |header: &str| match parse(header) {
            RangeRequest::Several(specs) => super::resolve(&specs, 1500),
            other => panic!("{other:?}"),
        };
        assert_eq!(
            ranges("bytes=0-1,10-19,-5"),
            Some(vec![0..2, 10..20, 1495..1500])
        );
        assert_eq!(ranges("bytes=0-1,1500-,2-3"), Some(vec![0..2, 2..4]));
        assert_eq!(
            ranges("bytes=0-999,500-"),
            Some(Vec::new()),
            "ranges that add up to more than the blob select the whole blob"
        );
        assert_eq!(ranges("bytes=1500-,2000-"), None);
        let whole_range = RangeSpec::From(0, None);
        let whole_range_twice = [RangeSpec::From(0, None); 2];
        assert_eq!(
            (
                whole_range.within(u64::MAX),
                super::resolve(&whole_range_twice, u64::MAX)
            ),
            (Some(0..u64::MAX), Some(Vec::new()))
        );
        let header_with_ranges = |count| format!("bytes={}", vec!["0-0"; count].join(","));
        assert!(
            matches!(parse(&header_with_ranges(RANGES_MAX)), RangeRequest::Several(specs) if specs.len() == RANGES_MAX)
        );
        assert_eq!(
            parse(&header_with_ranges(RANGES_MAX + 1)),
            RangeRequest::TooMany
        );
    }

    proptest! {
        #[test]
        fn a_resolved_range_is_never_empty_or_out_of_bounds(
            first: u64,
            last: u64,
            length in 1u64..,
            header in "bytes=[0-9, -]{0,12}"
        ) {
            let mut specs = vec![RangeSpec::From(first, None), RangeSpec::Last(first.max(1))];
            specs.extend((first <= last).then_some(RangeSpec::From(first, Some(last))));
            if let RangeRequest::One(spec) = parse(&header) {
                specs.push(spec);
            }
            for spec in specs {
                if let Some(range) = spec.within(length) {
                    prop_assert!(range.start < range.end && range.end <= length);
                }
            }
        }
    }
}
