//! Finds the segments `.` and `..`, with which a path in a URL can name another resource than it
//! appears to.

use percent_encoding::percent_decode_str;

/// Returns whether any server could find a segment `.` or `..` in `path`, and so resolve it to
/// another path.
#[must_use]
pub fn has_dot_segments(path: &str) -> bool {
    lenient_segments(path)
        .iter()
        .any(|segment| segment == "." || segment == "..")
}

/// Returns whether a server could resolve `path` to a path above the directory in which `path`
/// starts.
#[must_use]
pub fn climbs_above_start(path: &str) -> bool {
    // Only some servers treat an escaped slash as a separator, so each segment is counted in the
    // way that climbs highest: `a%2Fb` descends only one level, but `..%2F..` climbs two.
    let mut depth = 0;
    for raw_segment in path.split('/') {
        let segments = lenient_segments(raw_segment);
        let climbs = segments.iter().filter(|segment| *segment == "..").count();
        let has_name = segments
            .iter()
            .any(|segment| !segment.is_empty() && segment != ".");
        let descends = climbs == 0 && has_name;
        depth += isize::from(descends) - climbs as isize;
        if depth < 0 {
            return true;
        }
    }
    false
}

/// Splits a path as the most lenient servers do. The path is decoded twice, because a gateway and
/// the server behind it may both decode it. Servers on Windows also split it at backslashes, and
/// Java's servlet containers ignore the rest of a segment after a semicolon.
fn lenient_segments(path: &str) -> Vec<String> {
    let decoded_once = percent_decode_str(path).decode_utf8_lossy();
    let decoded_twice = percent_decode_str(&decoded_once).decode_utf8_lossy();
    let before_semicolon = |segment: &str| segment.split(';').next().unwrap_or_default().to_owned();
    decoded_twice
        .split(['/', '\\'])
        .map(before_semicolon)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dot_segments_are_found_in_every_spelling() {
        for (path, has_dots, climbs) in [
            (
                "/org/model/resolve/refs%2Fpr%2F1/.gitattributes",
                false,
                false,
            ),
            ("/org/model/resolve/main/a..b/...", false, false),
            ("/org/./model", true, false),
            ("/org/model/../other", true, false),
            ("/org/%2e%2E/.%2e", true, true),
            ("/org/..%2f..", true, true),
            ("/a%2Fb/../..", true, true),
            ("//../a", true, true),
            ("/%252e%252e/a", true, true),
            ("/..;x/a", true, true),
            ("/..\\a", true, true),
        ] {
            assert_eq!(
                (has_dot_segments(path), climbs_above_start(path)),
                (has_dots, climbs),
                "{path}"
            );
        }
    }
}
