//! Reads what an S3 request says about its signature.
//!
//! The agent has no S3 key, so none of this is proven until the store (the S3 server) has accepted
//! the request.

use std::time::{Duration, SystemTime};

use http::header::{AUTHORIZATION, DATE};
use http::{HeaderMap, HeaderName, Uri};

/// How long S3 accepts a signature in a header, counted from the request's date.
const HEADER_LIFETIME: Duration = Duration::from_secs(15 * 60);

/// The time that a session of a directory bucket (S3 Express One Zone) is assumed to have left. A
/// session lasts five minutes, and the request does not say when it began.
const SESSION_LIFETIME: Duration = Duration::from_secs(60);

/// The header that names such a session.
pub(super) const BUCKET_SESSION_HEADER: &str = "x-amz-s3session-token";

/// The parameters that hold the signature of a presigned URL: versions 4 and 2, and Google's.
const URL_SIGNATURES: [&str; 3] = ["X-Amz-Signature", "Signature", "X-Goog-Signature"];

/// A request's signature. The default is that of an anonymous client.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Signature<'a> {
    /// The access key and its scope, if they are in a header. It is empty for a presigned URL and
    /// for an anonymous client.
    pub(super) signer: &'a str,
    /// Whether the agent must leave `Range` as it is.
    pub(super) covers_range: bool,
    /// The time from which the store rejects the signature. `None` for an anonymous client.
    pub(super) expiry: Option<SystemTime>,
}

impl<'a> Signature<'a> {
    /// Returns `None` if the signature is malformed, if a store could read it differently, or if it
    /// is of an unsupported kind: a header of version 2, a presigned URL that covers `Range`, or a
    /// presigned URL of Google's version 4.
    pub(super) fn parse(url: &Uri, headers: &'a HeaderMap) -> Option<Self> {
        let mut authorizations = headers.get_all(AUTHORIZATION).iter();
        let is_presigned = URL_SIGNATURES
            .iter()
            .any(|name| parameter(url, name).is_some());
        match (authorizations.next(), authorizations.next(), is_presigned) {
            (None, _, false) => Some(Self::default()),
            (None, _, true) => Self::from_url(url),
            (Some(value), None, false) => Self::from_header(value.to_str().ok()?, headers),
            // With two signatures, it is unknown which one the store checks.
            _ => None,
        }
    }

    fn from_header(authorization: &'a str, headers: &HeaderMap) -> Option<Self> {
        let (_algorithm, fields) = authorization.strip_prefix("AWS4-")?.split_once(' ')?;
        let mut fields = fields.split(',').map(str::trim);
        let mut field = |name| fields.next()?.strip_prefix(name);
        let signer = field("Credential=")?;
        let signed = field("SignedHeaders=")?;
        field("Signature=")?;
        if fields.next().is_some() {
            return None;
        }
        let date = headers.get("x-amz-date").or(headers.get(DATE))?;
        let date = parse_date(date.to_str().ok()?)?;
        let lifetime = if headers.contains_key(BUCKET_SESSION_HEADER) {
            SESSION_LIFETIME
        } else {
            HEADER_LIFETIME
        };
        Some(Self {
            signer,
            covers_range: has_range(signed),
            expiry: Some(date + lifetime),
        })
    }

    fn from_url(url: &Uri) -> Option<Self> {
        let seconds = |name| Some(Duration::from_secs(parameter(url, name)?.parse().ok()?));
        let expiry = match parameter(url, "X-Amz-SignedHeaders") {
            Some(signed) if has_range(&signed) => return None,
            Some(_) => {
                parse_date(&parameter(url, "X-Amz-Date")?)?.checked_add(seconds("X-Amz-Expires")?)
            }
            // A signature of version 2 has an absolute expiry.
            None => SystemTime::UNIX_EPOCH.checked_add(seconds("Expires")?),
        };
        Some(Self {
            expiry: Some(expiry?),
            ..Self::default()
        })
    }
}

/// Returns whether a request has an S3 signature of any version.
pub(crate) fn is_signed(url: &Uri, headers: &HeaderMap) -> bool {
    let names = ["X-Amz-Credential", "AWSAccessKeyId"];
    is_signed_in_authorization(headers) || names.iter().any(|name| parameter(url, name).is_some())
}

/// Returns whether `Authorization` has an S3 signature of version 4 or 2.
pub(crate) fn is_signed_in_authorization(headers: &HeaderMap) -> bool {
    let authorization = headers.get(AUTHORIZATION).map(|value| value.as_bytes());
    authorization.is_some_and(|value| value.starts_with(b"AWS4-") || value.starts_with(b"AWS "))
}

/// Returns the headers that a signature of version 4 covers, as S3 and Google write it.
pub(crate) fn signed_headers(url: &Uri, headers: &HeaderMap) -> Vec<HeaderName> {
    let authorizations = headers.get_all(AUTHORIZATION).iter();
    let in_header = authorizations.filter_map(|value| {
        let (_, rest) = value.to_str().ok()?.split_once("SignedHeaders=")?;
        rest.split(',').next().map(Into::into)
    });
    let parameters = form_urlencoded::parse(url.query().unwrap_or_default().as_bytes());
    let in_url = parameters.filter(|(name, _)| name.to_lowercase().ends_with("-signedheaders"));
    let lists: Vec<_> = in_url.map(|(_, list)| list).chain(in_header).collect();
    let names = lists.iter().flat_map(|list| list.split(';'));
    names.filter_map(|name| name.trim().parse().ok()).collect()
}

fn has_range(signed_headers: &str) -> bool {
    let mut names = signed_headers.split(';');
    names.any(|name| name.eq_ignore_ascii_case("range"))
}

fn parameter(url: &Uri, name: &str) -> Option<String> {
    let mut parameters = form_urlencoded::parse(url.query().unwrap_or_default().as_bytes());
    parameters.find_map(|(key, value)| (key == name).then(|| value.into_owned()))
}

/// Parses a date such as `20260131T120000Z`, or an HTTP date.
fn parse_date(text: &str) -> Option<SystemTime> {
    if text.len() != 16 || !text.is_ascii() {
        return httpdate::parse_http_date(text).ok();
    }
    let year = &text[..4];
    let month = &text[4..6];
    let day_and_hour = &text[6..11];
    let minute = &text[11..13];
    let second = &text[13..];
    humantime::parse_rfc3339(&format!("{year}-{month}-{day_and_hour}:{minute}:{second}")).ok()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_signature_tells_which_ranges_can_be_fetched_and_until_when() {
        let signed = |signer, covers_range, seconds| {
            Some(Signature {
                signer,
                covers_range,
                expiry: Some(SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)),
            })
        };
        let login = |signed| {
            format!("AWS4-HMAC-SHA256 Credential=k/s, SignedHeaders={signed},Signature=ab")
        };
        let presigned = "X-Amz-Date=19700101T000100Z&X-Amz-Expires=5&X-Amz-Signature=ab";
        let with = |signed| format!("{presigned}&X-Amz-SignedHeaders={signed}");
        for (query, logins, expected) in [
            (String::new(), vec![], Some(Signature::default())),
            (
                String::new(),
                vec![login("host")],
                signed("k/s", false, 4500),
            ),
            (
                String::new(),
                vec![login("host;range")],
                signed("k/s", true, 4500),
            ),
            (with("host"), vec![], signed("", false, 65)),
            (
                "Signature=a&Expires=7".to_owned(),
                vec![],
                signed("", false, 7),
            ),
            (with("host%3Brange"), vec![], None),
            (with("host"), vec![login("host;range")], None),
            (String::new(), vec![login("range"), login("range")], None),
            (String::new(), vec![login("range") + ",Credential=b"], None),
            (String::new(), vec!["AWS k:ab".to_owned()], None),
            (format!("Signature=a&Expires={}", u64::MAX), vec![], None),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert("x-amz-date", "19700101T010000Z".parse().unwrap());
            headers.extend(logins.iter().map(|it| (AUTHORIZATION, it.parse().unwrap())));
            let url = format!("/bucket/key?{query}").parse().unwrap();
            assert_eq!(
                Signature::parse(&url, &headers),
                expected,
                "{query} {logins:?}"
            );
        }
    }
}
