//! The *destinations* of a file's redirects. These are two URLs from the chain of redirects: the
//! last one that is on the requested server, and the final one. They are part of the file's task
//! name (see `file::name`), because a link such as `latest` can move to another file that has the
//! same validator (`ETag` or `Last-Modified`).
//!
//! The signature of a signed URL changes with each request, so the parameters of known stores are
//! left out of a destination. With any other signature, each request gets a task of its own, until
//! the operator names those parameters in the `filter` of a rule.

use http::{HeaderMap, HeaderName, HeaderValue, Uri};

use crate::signed::is_signature_parameter;

/// The header in which the result of an access check (`AccessResult`) carries the destinations. It
/// never leaves the agent.
const DESTINATION_HEADER: HeaderName = HeaderName::from_static("darter-destination");

/// Writes the destinations into the headers of an `AccessResult`, unless the redirects have changed
/// no more than the scheme or a signature.
pub(super) fn write_to_headers(
    headers: &mut HeaderMap,
    requested: &Uri,
    last_on_server: &Uri,
    final_url: &Uri,
) {
    // If the upstream has sent a header of this name, its value must not pass for a destination.
    headers.remove(DESTINATION_HEADER);
    let destinations = [last_on_server, final_url].map(without_scheme_and_signature);
    let requested = without_scheme_and_signature(requested);
    if destinations.iter().all(|url| *url == requested) {
        return;
    }
    for url in destinations {
        // Every character of a URL is valid in a header.
        if let Ok(url) = HeaderValue::try_from(url.into_bytes()) {
            headers.append(DESTINATION_HEADER, url);
        }
    }
}

/// Removes the destinations from the headers of an `AccessResult`, and returns them. The result is
/// either empty, or has the last URL on the requested server and then the final URL.
pub(crate) fn take_from_headers(headers: &mut HeaderMap) -> Vec<String> {
    let values = headers.get_all(DESTINATION_HEADER).iter();
    let urls = Vec::from_iter(values.map(|url| String::from_utf8_lossy(url.as_bytes()).into()));
    headers.remove(DESTINATION_HEADER);
    urls
}

fn without_scheme_and_signature(url: &Uri) -> String {
    let pairs = url.query().unwrap_or_default().split('&');
    let all_names = pairs.clone().map(parameter_name);
    let is_retained = |pair: &&str| {
        let name = parameter_name(pair);
        !pair.is_empty() && !is_signature_parameter(all_names.clone(), name)
    };
    let query = Vec::from_iter(pairs.filter(is_retained)).join("&");
    let host = url.authority().map_or("", |authority| authority.as_str());
    let separator = if query.is_empty() { "" } else { "?" };
    format!("{host}{}{separator}{query}", url.path())
}

fn parameter_name(pair: &str) -> &str {
    pair.split('=').next().unwrap_or_default()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_destination_retains_the_parameters_that_select_the_file() {
        for (query, expected) in [
            ("", ""),
            ("?id=7&name=a.bin", "?id=7&name=a.bin"),
            (
                "?versionId=3&X-Amz-Date=1&X-Amz-Signature=2",
                "?versionId=3",
            ),
            ("?sp=r&sv=1&sr=b&se=2&sig=3&jwt=4&rsct=a", "?rsct=a"),
            ("?Expires=1&Signature=2&Key-Pair-Id=3", ""),
            ("?tokenizer=a&token=1", "?tokenizer=a&token=1"),
        ] {
            let url = format!("https://cdn.example/file{query}").parse().unwrap();
            assert_eq!(
                without_scheme_and_signature(&url),
                format!("cdn.example/file{expected}")
            );
        }
    }

    #[test]
    fn only_a_redirect_to_another_file_has_destinations() {
        let requested = "http://a.example/latest".parse().unwrap();
        for (last_on_server, final_url, expected) in [
            (
                "a.example/latest",
                "a.example/latest?Expires=1&Signature=2",
                &[][..],
            ),
            ("a.example/1", "a.example/1", &["a.example/1"; 2]),
            (
                "a.example/1",
                "b.example/?Expires=1&Signature=2",
                &["a.example/1", "b.example/"],
            ),
        ] {
            let [last_on_server, final_url] =
                [last_on_server, final_url].map(|url| format!("https://{url}").parse().unwrap());
            let forged = (DESTINATION_HEADER, HeaderValue::from_static("forged"));
            let mut headers = HeaderMap::from_iter([forged]);
            write_to_headers(&mut headers, &requested, &last_on_server, &final_url);
            assert_eq!(take_from_headers(&mut headers), expected);
            assert!(headers.is_empty());
        }
    }
}
