//! The *destinations* of a file's redirects: the last URL on the requested server, and the last URL
//! of all. They are part of the file's task name (see `file::name`), because a link such as
//! `latest` can move to another file that has the same validator.
//!
//! The signature of a signed URL changes with each request, so its query parameters are left out.
//! They are recognised by their names, which can go wrong in two ways. If a parameter that is no
//! part of a signature is left out, two files share a task only if their validators are equal too.
//! If a signature's parameter is kept, each request gets a task of its own, until the operator
//! names that parameter in a rule's `filter`.

use http::{HeaderMap, HeaderName, HeaderValue, Uri};

use crate::signed::is_signature_parameter;

/// The header in which the result of an access check (`AccessResult`) carries the destinations. It
/// never leaves the agent.
const DESTINATION: HeaderName = HeaderName::from_static("darter-destination");

/// A parameter whose name contains one of these counts as part of a signature.
const SIGNATURE_WORDS: [&str; 13] = [
    "auth",
    "credential",
    "expir",
    "hmac",
    "jwt",
    "nonce",
    "policy",
    "requestid",
    "signature",
    "time",
    "token",
    "trace",
    "verify",
];

/// So does one with exactly one of these names. Names are compared in lower case, and without `-`
/// and `_`.
const SIGNATURE_NAMES: [&str; 12] = [
    "e", "exp", "hdnts", "keyname", "md5", "se", "sig", "sign", "st", "t", "ts", "wssecret",
];

/// Writes the destinations into the headers of a check's result, unless the redirects have changed
/// no more than the scheme or a signature.
pub(super) fn write_to_headers(
    headers: &mut HeaderMap,
    requested: &Uri,
    last_on_server: &Uri,
    last: &Uri,
) {
    // The upstream may have sent a header of this name.
    headers.remove(DESTINATION);
    let destinations = [last_on_server, last].map(stable_form);
    let requested = stable_form(requested);
    if destinations.iter().all(|url| *url == requested) {
        return;
    }
    for url in destinations {
        // Every character of a URL is valid in a header.
        if let Ok(url) = HeaderValue::try_from(url) {
            headers.append(DESTINATION, url);
        }
    }
}

/// Removes the destinations from the headers of a check's result, and returns them in order.
pub(crate) fn take_from_headers(headers: &mut HeaderMap) -> Vec<String> {
    let values = headers.get_all(DESTINATION).iter();
    let urls = Vec::from_iter(values.map(|url| String::from_utf8_lossy(url.as_bytes()).into()));
    headers.remove(DESTINATION);
    urls
}

/// Returns a URL without its scheme and its signature.
fn stable_form(url: &Uri) -> String {
    let pairs = url.query().unwrap_or_default().split('&');
    let names = pairs.clone().map(parameter_name);
    let is_stable = |pair: &&str| {
        let name = parameter_name(pair);
        // `is_signature_parameter` knows the exact parameters of the signing schemes of S3, Google
        // Cloud Storage, CloudFront and Azure.
        !pair.is_empty()
            && !looks_like_signature(name)
            && !is_signature_parameter(names.clone(), name)
    };
    let query = Vec::from_iter(pairs.filter(is_stable)).join("&");
    let host = url.authority().map_or("", |authority| authority.as_str());
    let separator = if query.is_empty() { "" } else { "?" };
    format!("{host}{}{separator}{query}", url.path())
}

fn parameter_name(pair: &str) -> &str {
    pair.split('=').next().unwrap_or_default()
}

fn looks_like_signature(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace(['-', '_'], "");
    SIGNATURE_NAMES.contains(&name.as_str())
        || SIGNATURE_WORDS.iter().any(|word| name.contains(word))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_destination_keeps_what_selects_the_file() {
        for (query, expected) in [
            ("", ""),
            ("?id=7&name=a.bin", "?id=7&name=a.bin"),
            (
                "?versionId=3&X-Amz-Date=1&X-Amz-Signature=2",
                "?versionId=3",
            ),
            ("?sp=r&sv=1&sr=b&se=2&sig=3&jwt=4&rsct=a", "?rsct=a"),
            ("?Expires=1&Signature=2&Key-Pair-Id=3", ""),
            ("?md5=1&expires=2", ""),
            ("?file=a&__token__=exp=1~hmac=2", "?file=a"),
            ("?auth_key=1&design=2", "?design=2"),
        ] {
            let url = format!("https://cdn.example/file{query}").parse().unwrap();
            assert_eq!(stable_form(&url), format!("cdn.example/file{expected}"));
        }
    }

    #[test]
    fn only_a_redirect_to_another_file_has_destinations() {
        let requested = "http://a.example/latest".parse().unwrap();
        for (on_server, last, expected) in [
            ("a.example/latest", "a.example/latest?sig=1", &[][..]),
            ("a.example/1", "a.example/1", &["a.example/1"; 2]),
            (
                "a.example/1",
                "b.example/?token=x",
                &["a.example/1", "b.example/"],
            ),
        ] {
            let [on_server, last] =
                [on_server, last].map(|url| format!("https://{url}").parse().unwrap());
            let forged = (DESTINATION, HeaderValue::from_static("forged"));
            let mut headers = HeaderMap::from_iter([forged]);
            write_to_headers(&mut headers, &requested, &on_server, &last);
            assert_eq!(take_from_headers(&mut headers), expected);
            assert!(headers.is_empty());
        }
    }
}
