//! Decides which headers are forwarded, which are credentials, and which may be logged.

use std::fmt;

use darter_common::headers::list_elements;
use http::header::{
    ACCEPT, ACCEPT_CHARSET, ACCEPT_ENCODING, ACCEPT_LANGUAGE, CACHE_CONTROL, CONNECTION,
    CONTENT_LENGTH, CONTENT_TYPE, DATE, EXPECT, EXPIRES, HOST, HeaderMap, HeaderName, HeaderValue,
    IF_MATCH, IF_MODIFIED_SINCE, IF_NONE_MATCH, IF_RANGE, IF_UNMODIFIED_SINCE, PRAGMA,
    PROXY_AUTHENTICATE, PROXY_AUTHORIZATION, RANGE, TE, TRAILER, TRANSFER_ENCODING, UPGRADE,
    USER_AGENT, VIA,
};

/// Hop-by-hop headers (RFC 9110, 7.6.1), including those addressed to the agent as a proxy.
const HOP_BY_HOP: [HeaderName; 9] = [
    CONNECTION,
    PROXY_AUTHENTICATE,
    PROXY_AUTHORIZATION,
    TE,
    TRAILER,
    TRANSFER_ENCODING,
    UPGRADE,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
];

/// Client headers about ranges, conditions, encoding or a body, which do not apply to the agent's
/// own request. The host comes only from the URL, so it is always the one that was checked.
const REQUEST_SPECIFIC: [HeaderName; 11] = [
    ACCEPT_ENCODING,
    CONTENT_LENGTH,
    CONTENT_TYPE,
    EXPECT,
    HOST,
    IF_MATCH,
    IF_MODIFIED_SINCE,
    IF_NONE_MATCH,
    IF_RANGE,
    IF_UNMODIFIED_SINCE,
    RANGE,
];

/// The only headers of a client that are sent to another host after a redirect. This is an
/// allowlist, because registries accept credentials in more than `Authorization` and `Cookie`.
const CROSS_ORIGIN: [HeaderName; 9] = [
    ACCEPT,
    ACCEPT_ENCODING,
    IF_MODIFIED_SINCE,
    IF_NONE_MATCH,
    ACCEPT_LANGUAGE,
    CACHE_CONTROL,
    IF_RANGE,
    RANGE,
    USER_AGENT,
];

/// Headers that describe a request or a program, and not who sends it. A header that
/// [`is_credential`] finds on none of its lists counts as a credential, because a gateway may take
/// an identity from any header.
const ANONYMOUS: [HeaderName; 28] = [
    ACCEPT,
    ACCEPT_CHARSET,
    ACCEPT_LANGUAGE,
    CACHE_CONTROL,
    DATE,
    EXPIRES,
    PRAGMA,
    USER_AGENT,
    VIA,
    HeaderName::from_static("amz-sdk-request"),
    HeaderName::from_static("b3"),
    HeaderName::from_static("baggage"),
    HeaderName::from_static("cache-store"),
    HeaderName::from_static("docker-distribution-api-version"),
    HeaderName::from_static("grpc-trace-bin"),
    HeaderName::from_static("npm-command"),
    HeaderName::from_static("npm-session"),
    HeaderName::from_static("priority"),
    HeaderName::from_static("sentry-trace"),
    HeaderName::from_static("traceparent"),
    HeaderName::from_static("tracestate"),
    HeaderName::from_static("x-cloud-trace-context"),
    HeaderName::from_static("x-forwarded-proto"),
    HeaderName::from_static("x-goog-api-client"),
    HeaderName::from_static("x-hf-download-counter"),
    HeaderName::from_static("x-meta-source-client"),
    HeaderName::from_static("x-nuget-session-id"),
    HeaderName::from_static("x-ot-span-context"),
];

/// The beginnings of the names of further headers that identify nobody: those of tracing libraries,
/// of npm's downloader pacote, and of the Fetch standard.
const ANONYMOUS_PREFIXES: [&str; 5] =
    ["ot-tracer-", "x-b3-", "x-datadog-", "pacote-", "sec-fetch-"];

/// The endings of headers that hold an ID of the request. If they counted as credentials, each
/// request would seem to come from another client, and none could use a cached grant.
const ANONYMOUS_SUFFIXES: [&str; 4] = [
    "-request-id",
    "-trace-id",
    "-correlation-id",
    "-invocation-id",
];

/// Returns whether a header could tell an upstream who the client is.
pub(crate) fn is_credential(name: &HeaderName) -> bool {
    let text = name.as_str();
    let is_harmless = HOP_BY_HOP.contains(name)
        || REQUEST_SPECIFIC.contains(name)
        || ANONYMOUS.contains(name)
        || ANONYMOUS_PREFIXES
            .iter()
            .any(|prefix| text.starts_with(prefix))
        || ANONYMOUS_SUFFIXES
            .iter()
            .any(|suffix| text.ends_with(suffix));
    !is_harmless
}

/// Removes every header that could identify the client.
pub fn strip_credentials(headers: &mut HeaderMap) {
    retain_headers(headers, |name| !is_credential(name));
}

/// Keeps only the headers that could identify the client.
pub fn retain_only_credentials(headers: &mut HeaderMap) {
    retain_headers(headers, is_credential);
}

/// Keeps only the headers whose names pass `keep`.
pub fn retain_headers(headers: &mut HeaderMap, keep: impl Fn(&HeaderName) -> bool) {
    let dropped: Vec<HeaderName> = headers.keys().filter(|name| !keep(name)).cloned().collect();
    for name in dropped {
        headers.remove(name);
    }
}

/// Removes hop-by-hop headers, including those named by `Connection`.
pub fn strip_hop_by_hop(headers: &mut HeaderMap) {
    // `Transfer-Encoding` overrides `Content-Length` (RFC 9112, 6.3). If only the encoding were
    // removed, the recipient would stop reading at a length that may be wrong.
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    let named = list_elements(headers, &CONNECTION).filter_map(|name| name.parse().ok());
    let named: Vec<HeaderName> = named.collect();
    for name in named.iter().chain(&HOP_BY_HOP) {
        headers.remove(name);
    }
}

/// Returns the headers for the agent's own blob request on behalf of a client, whose headers are in
/// `client`.
pub(super) fn for_blob(client: &HeaderMap) -> HeaderMap {
    let mut headers = client.clone();
    strip_hop_by_hop(&mut headers);
    for name in &REQUEST_SPECIFIC {
        headers.remove(name);
    }
    // Pieces are ranges of the blob itself, not of a compressed form.
    headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
    headers
}

/// Returns the headers that another host may see after a redirect (security rule S25).
pub(super) fn for_cross_origin(headers: &HeaderMap) -> HeaderMap {
    let mut kept = headers.clone();
    retain_headers(&mut kept, |name| CROSS_ORIGIN.contains(name));
    // Without this header, a server may choose any encoding (RFC 9110, 12.5.3).
    kept.entry(ACCEPT_ENCODING)
        .or_insert(HeaderValue::from_static("identity"));
    kept
}

/// Formats headers for a log, redacting every value that could be a secret (security rule S17).
pub struct RedactedHeaders<'a>(pub &'a HeaderMap);

impl fmt::Debug for RedactedHeaders<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let harmless = [
            ACCEPT,
            ACCEPT_ENCODING,
            CONTENT_LENGTH,
            CONTENT_TYPE,
            HOST,
            RANGE,
            USER_AGENT,
        ];
        f.debug_map()
            .entries(self.0.iter().map(|(name, value)| {
                let shown = if harmless.contains(name) {
                    value.to_str().unwrap_or("(not text)")
                } else {
                    "(redacted)"
                };
                (name.as_str(), shown)
            }))
            .finish()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::CredentialHash;

    fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        pairs
            .iter()
            .map(|(name, value)| {
                (
                    name.parse::<HeaderName>().unwrap(),
                    HeaderValue::from_str(value).unwrap(),
                )
            })
            .collect()
    }

    fn names(headers: &HeaderMap) -> Vec<&str> {
        let mut names: Vec<&str> = headers.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        names
    }

    #[test]
    fn hop_by_hop_headers_are_removed() {
        let mut map = headers(&[
            ("connection", "close, X-One"),
            ("connection", "x-two"),
            ("x-one", "1"),
            ("x-two", "2"),
            ("x-three", "3"),
            ("keep-alive", "timeout=5"),
            ("proxy-authorization", "Basic c2VjcmV0"),
            ("te", "trailers"),
            ("transfer-encoding", "chunked"),
            ("content-length", "4"),
            ("upgrade", "h2c"),
            ("authorization", "Bearer t"),
        ]);
        strip_hop_by_hop(&mut map);
        assert_eq!(names(&map), ["authorization", "x-three"]);
    }

    #[test]
    fn blob_and_cross_origin_requests_drop_headers() {
        let client = headers(&[
            ("host", "elsewhere"),
            ("range", "bytes=1-"),
            ("if-none-match", "\"x\""),
            ("accept-encoding", "gzip"),
            ("authorization", "Bearer t"),
            ("cookie", "a=b"),
            ("x-registry-key", "k"),
            ("user-agent", "docker"),
        ]);
        let own = for_blob(&client);
        assert_eq!(
            names(&own),
            [
                "accept-encoding",
                "authorization",
                "cookie",
                "user-agent",
                "x-registry-key"
            ]
        );
        assert_eq!(own[ACCEPT_ENCODING], "identity");
        assert_eq!(
            names(&for_cross_origin(&own)),
            ["accept-encoding", "user-agent"]
        );
    }

    #[test]
    fn the_credential_hash_covers_all_identifying_headers() {
        let of = |pairs: &[(&str, &str)]| CredentialHash::of_headers(&headers(pairs));
        let anonymous = of(&[]);
        assert_eq!(
            of(&[
                ("user-agent", "docker"),
                ("range", "bytes=0-1"),
                ("host", "h")
            ]),
            anonymous
        );
        let a = of(&[("authorization", "Bearer a")]);
        assert_eq!(
            of(&[("user-agent", "skopeo"), ("authorization", "Bearer a")]),
            a
        );
        for other in [
            of(&[("authorization", "Bearer b")]),
            of(&[("cookie", "Bearer a")]),
            of(&[("x-api-key", "Bearer a")]),
            of(&[("authorization", "Bearer a"), ("cookie", "s=1")]),
            a.with_query(Some("token=1")),
            anonymous,
        ] {
            assert_ne!(other, a);
        }
        assert_eq!(a.with_query(None), a);
    }

    #[test]
    fn request_ids_are_no_credential_but_unknown_headers_are() {
        let of = |pairs: &[(&str, &str)]| CredentialHash::of_headers(&headers(pairs));
        let with_ids = |number: &'static str| {
            [
                ("x-amzn-trace-id", number),
                ("x-hf-download-counter", number),
                ("x-nuget-session-id", number),
                ("amz-sdk-invocation-id", number),
                ("baggage", number),
                ("sentry-trace", number),
                ("x-b3-traceid", number),
                ("x-cloud-trace-context", number),
                ("x-ot-span-context", number),
                ("grpc-trace-bin", number),
                ("ot-tracer-spanid", number),
                ("x-datadog-trace-id", number),
                ("x-ms-client-request-id", number),
                ("x-goog-api-client", number),
            ]
        };
        assert_eq!(of(&with_ids("1")), of(&with_ids("2")));
        assert_eq!(of(&with_ids("1")), of(&[]));
        for name in [
            "authorization",
            "cookie",
            "x-api-key",
            "private-token",
            "x-jfrog-art-api",
            "x-amz-security-token",
            "x-remote-user",
            "x-client-cert",
            "cf-access-jwt-assertion",
            "x-amzn-oidc-data",
            "x-session-id",
            "x-forwarded-for",
            "referer",
        ] {
            assert_ne!(of(&[(name, "a")]), of(&[(name, "b")]), "{name}");
            let mut stripped = headers(&[(name, "a"), ("range", "bytes=1-")]);
            strip_credentials(&mut stripped);
            assert_eq!(names(&stripped), ["range"]);
        }
    }

    // Security rule S17: credentials appear in no log.
    #[test]
    fn nothing_secret_is_printed() {
        let map = headers(&[
            ("authorization", "Bearer s3cret"),
            ("cookie", "s3cret"),
            ("proxy-authorization", "s3cret"),
            ("x-api-key", "s3cret"),
            ("user-agent", "docker"),
        ]);
        let text = format!(
            "{:?} {:?}",
            RedactedHeaders(&map),
            CredentialHash::of_headers(&map)
        );
        assert!(!text.contains("s3cret"), "{text}");
        assert!(
            text.contains("docker") && text.contains("authorization"),
            "{text}"
        );
    }
}
