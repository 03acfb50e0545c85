//! URLs show their hosts and names, and none of their secrets.

use proptest::prelude::*;

use super::*;

/// Replaces the digits of the hash, so that a test can name the rest.
fn shape(url: &str) -> String {
    let shown = redact(url);
    assert_eq!(
        redact(&shown),
        shown,
        "{url} is shown differently each time"
    );
    match shown.split_once(ELLIPSIS) {
        Some((before, after)) => format!("{before}*{}", &after[HASH_DIGITS..]),
        None => shown,
    }
}

#[test]
fn a_url_shows_its_host_and_a_name() {
    for (url, expected) in [
        ("https://h.example", "https://h.example"),
        ("https://h.example./", "https://h.example./"),
        ("http://[::1]:80/kubectl", "http://[::1]:80/kubectl"),
        ("https://u:S3cret@h/f#S3cret", "https://h/f"),
        ("h:8080/f.zip?key=S3cret", "h:8080/f.zip?[redacted]"),
        ("https://h/s/S3cret/a%20b.zip", "https://h/*/a%20b.zip"),
        ("https://h/s/S3cret/download/", "https://h/*/download/"),
        ("https://h/S3cret", "https://h/*"),
        ("https://h/s/longerthanaword", "https://h/*"),
        ("https://h/eyJhbGciOi.e30.c2lnbmF0dXJlcw", "https://h/*"),
        ("https://h/f.zip;session=S3.cret", "https://h/*"),
        ("https://h/f&auth=S3/cr.et", "https://h/*"),
        ("https://h/f%3Ftoken=S3.cret", "https://h/*"),
        ("https://h/v2/share/S3cret/a.zip", "https://h/*/a.zip"),
        ("https://nexus/@scope/p@1.2.3/a.js", "https://nexus/*/a.js"),
        ("https://h.example/a@b.org/f", "https://h.example/*/f"),
        ("/t/S3cret/linux-64/a.conda", "/*/a.conda"),
        ("h/v2/t/app/manifests/1", "h/v2/t/app/manifests/1"),
        ("h/t/S3cret/v2/app/manifests/1", "h/*/v2/app/manifests/1"),
        ("h/o/M/resolve/a%2F1/d/w", "h/o/M/resolve/a%2F1/d/w"),
        (
            "h/t/S3cret/datasets/o/m/resolve/main/w",
            "h/*/datasets/o/m/resolve/main/w",
        ),
        ("h/t/S3cret/api/models/o/m/refs", "h/*/api/models/o/m/refs"),
        ("h/o/m/resolve/main/w&token=S3cret", "h/*"),
        (
            "https://huggingface.co/o/M-1",
            "https://huggingface.co/o/M-1",
        ),
    ] {
        assert_eq!(shape(url), expected);
        assert_eq!(has_clear_host(url), !url.starts_with('/'), "{url}");
    }
    assert_ne!(redact("h/1/a.zip"), redact("h/2/a.zip"));
}

#[test]
fn a_url_that_does_not_parse_is_not_shown() {
    for url in [
        "http://bob:S3creth.example:80/f",
        "http://bob:S3cret/h.example/f",
        "http://bob:123/S3cret@h.example/f",
        "http://bob:p@S3/cret@h.example/f",
        "http://bob:S3cret#x@h.example/f",
        "http://bob:123?S3cret@localhost/f",
        "http://S3cret/x@10.0.0.1:80/f",
        "http:/bob:S3cret@h.example/f",
    ] {
        assert_eq!(redact_if_url(url), REDACTED, "{url}");
        assert_eq!(redact_except_path(url), REDACTED, "{url}");
        assert!(!has_clear_host(url), "{url}");
    }
}

#[test]
fn a_value_that_is_no_url_is_shown_whole() {
    let by_digest = format!("r.example/a/b@{}", sha256(""));
    for text in ["/bin:/sbin", "20M/s", "hf://o/m@v1/a/B", &by_digest] {
        assert_eq!(redact_if_url(text), text);
    }
    assert_eq!(redact_if_url("bob:S3cret@h/f"), "h/f");
}

#[test]
fn a_text_keeps_its_other_words() {
    let text = "Lost? Model 'org/Name-1' (r.example/a/b:1)\nwas not found; sorry";
    assert_eq!(redact_urls_in(text), text);
    for text in [
        "no \"/t/S3cret/a\".",
        "<Key>t/S3cret/a</Key>",
        "bad token=S3cret",
        "no %2Ft%2FS3cret",
        "see https://bob:S3cret@h/a",
    ] {
        assert!(!redact_urls_in(text).contains("S3cret"), "{text}");
    }
}

proptest! {
    #[test]
    fn a_redacted_url_is_its_own_name(url in "(https://)?h(/(|a|B1|v2|api|models|resolve|x\\.y|é&)){0,7}") {
        prop_assert_eq!(redact(redact(&url)), redact(&url));
    }
}
