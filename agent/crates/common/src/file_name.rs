//! Derives local file names from URLs.

use std::path::{Component, Path};

use percent_encoding::percent_decode_str;
use url::Url;

/// Returns the last non-empty path segment of a URL as a file name. Returns `None` if there is no
/// such segment, as in `http://host/`, or if `is_file_name` rejects the segment.
pub fn from_url(url: &Url) -> Option<String> {
    url.path_segments()?
        .rfind(|segment| !segment.is_empty())
        .and_then(from_segment)
}

/// Converts a path segment to a file name. The segment is percent-decoded only if `is_file_name`
/// accepts the result, so an encoded `/` never becomes a path separator.
pub fn from_segment(segment: &str) -> Option<String> {
    let decoded = percent_decode_str(segment)
        .decode_utf8()
        .ok()
        .filter(|name| is_file_name(name));
    decoded
        .map(std::borrow::Cow::into_owned)
        .or_else(|| is_file_name(segment).then(|| segment.to_owned()))
}

/// Returns whether a text is a single path component without control characters, and is neither `.`
/// nor `..`.
pub fn is_file_name(text: &str) -> bool {
    let mut components = Path::new(text).components();
    let is_one_component = matches!(
        (components.next(), components.next()),
        (Some(Component::Normal(name)), None) if name == text
    );
    is_one_component && !text.contains(char::is_control)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_file_is_named_after_the_last_url_segment() {
        for (url, name) in [
            ("http://h/a/b.tar.gz", Some("b.tar.gz")),
            ("http://h/a/b.tar.gz?x=/c#d", Some("b.tar.gz")),
            ("http://h/a/b/", Some("b")),
            ("http://h/two%20words%20%C3%A9.txt", Some("two words é.txt")),
            ("http://h/zwei wörter.txt", Some("zwei wörter.txt")),
            ("http://h/a%2Fb", Some("a%2Fb")),
            (
                "http://h/..%2F..%2Fetc%2Fpasswd",
                Some("..%2F..%2Fetc%2Fpasswd"),
            ),
            ("http://h/a%00b", Some("a%00b")),
            ("http://h/a%1B%5B2Jb", Some("a%1B%5B2Jb")),
            ("http://h/%FF", Some("%FF")),
            ("http://h/a/..", None),
            ("http://h/a/%2e%2E", None),
            ("http://h/b/a/..", Some("b")),
            ("http://h/", None),
            ("http://h", None),
            ("http://h//", None),
        ] {
            assert_eq!(from_url(&url.parse().unwrap()).as_deref(), name, "{url}");
        }
        for (segment, name) in [
            ("", None),
            (".", None),
            ("..", None),
            ("%2e%2e", Some("%2e%2e")),
            ("a/b", None),
        ] {
            assert_eq!(from_segment(segment).as_deref(), name, "{segment}");
        }
    }

    proptest! {
        #[test]
        fn no_name_escapes_its_directory(segment in "([a-z./%]|%2[eEfF]|%00|%C3|é){0,12}") {
            if let Some(name) = from_segment(&segment) {
                let path = Path::new("/folder").join(&name);
                prop_assert_eq!(path.parent(), Some(Path::new("/folder")));
                prop_assert_eq!(path.file_name().unwrap(), name.as_str());
            }
        }
    }
}
