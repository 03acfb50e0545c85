//! Requests that two parsers could read differently (S26, S28, S29).
//!
//! `{G}` and `{P}` start a GET and a POST. `{t}` is the prefix of a path: a URL's scheme and host,
//! or nothing. `{h}` is the host. `{S}` is a smuggled request that must never be executed, and
//! `{n}` is its length. A final valid request follows each case on the same connection.

use super::Expectation::{self, Exactly, Nothing};

/// The final valid request is served too.
pub(super) const SERVED: Expectation = Exactly(&[200, 200]);

/// Served, then the connection closes, as after every chunked or upgrade request.
const LAST: Expectation = Exactly(&[200]);

/// Rejected, then the connection closes.
const BAD: Expectation = Exactly(&[400]);

pub(super) const CASES: &[(&str, Expectation)] = &[
    // Valid requests, as a control for the invalid ones.
    ("{G}\r\n", SERVED),
    ("{G}\r\n{G}\r\n{G}\r\n", Exactly(&[200, 200, 200, 200])),
    ("{P}content-length: 5\r\n\r\nhello", SERVED),
    ("{P}content-length: 0\r\n\r\n", SERVED),
    (
        "{P}transfer-encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
        LAST,
    ),
    (
        "{P}transfer-encoding: CHUNKED\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
        LAST,
    ),
    (
        "{P}transfer-encoding:\t chunked \r\n\r\n5\r\nhello\r\n0\r\n\r\n",
        LAST,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\n5;a=b\r\nhello\r\n0;c\r\n\r\n",
        LAST,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\n005\r\nhello\r\n000\r\n\r\n",
        LAST,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\nhost: evil\r\n\
         authorization: evil\r\n\r\n",
        LAST,
    ),
    (
        "{P}expect: 100-continue\r\ncontent-length: 5\r\n\r\nhello",
        SERVED,
    ),
    ("{G}content-length: {n}\r\n\r\n{S}", SERVED),
    (
        "DELETE {t}/v2/case HTTP/1.1\r\nhost: {h}\r\ncontent-length: {n}\r\n\r\n{S}",
        SERVED,
    ),
    ("GET {t}/v2/case HTTP/1.1\nHost: {h}\n\n", SERVED),
    ("\r\n\r\n{G}\r\n", SERVED),
    (
        "GET {t}/v2/case HTTP/1.0\r\nhost: {h}\r\nconnection: keep-alive\r\n\r\n",
        SERVED,
    ),
    ("GET {t}/v2/case HTTP/1.0\r\nhost: {h}\r\n\r\n", LAST),
    // Lengths.
    (
        "{P}content-length: 5\r\ncontent-length: 5\r\n\r\nhello",
        SERVED,
    ),
    ("{P}content-length: 05\r\n\r\nhello", SERVED),
    (
        "{P}content-length: 5\r\ncontent-length: 6\r\n\r\nhello",
        BAD,
    ),
    (
        "{P}content-length: 0\r\ncontent-length: {n}\r\n\r\n{S}",
        BAD,
    ),
    (
        "{P}content-length: {n}\r\ncontent-length: 0\r\n\r\n{S}",
        BAD,
    ),
    ("{P}content-length: 5, 5\r\n\r\nhello", BAD),
    ("{P}content-length: 0,{n}\r\n\r\n{S}", BAD),
    ("{P}content-length: +5\r\n\r\nhello", BAD),
    ("{P}content-length: -5\r\n\r\nhello", BAD),
    ("{P}content-length: 0x5\r\n\r\nhello", BAD),
    ("{P}content-length: 5.0\r\n\r\nhello", BAD),
    ("{P}content-length: 1e1\r\n\r\nhello", BAD),
    ("{P}content-length: 5 5\r\n\r\nhello", BAD),
    ("{P}content-length: five\r\n\r\nhello", BAD),
    ("{P}content-length:\r\n\r\nhello", BAD),
    ("{P}content-length: \"5\"\r\n\r\nhello", BAD),
    ("{P}content-length: 99999999999999999999\r\n\r\nhello", BAD),
    ("{P}content-length: 18446744073709551617\r\n\r\n{S}", BAD),
    (
        "{P}content-length: 18446744073709551615\r\n\r\n{S}",
        Nothing,
    ),
    ("{P}content-length : 5\r\n\r\nhello", BAD),
    ("{P}content-length\t: 5\r\n\r\nhello", BAD),
    ("{P}content-length: 5000\r\n\r\nhello", Nothing),
    (
        "{G}connection: content-length\r\ncontent-length: {n}\r\n\r\n{S}",
        SERVED,
    ),
    // A length together with a transfer coding, with any values, and in later requests too.
    (
        "{P}content-length: 5\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    (
        "{P}transfer-encoding: chunked\r\ncontent-length: 5\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    (
        "{P}transfer-encoding: chunked\r\ncontent-length: 0\r\n\r\n5\r\nhello\r\n0\r\n\r\n{S}",
        BAD,
    ),
    (
        "{P}content-length: 1\r\ntransfer-encoding: chunked\r\ncontent-length: 2\r\n\r\n0\r\n\r\n\
         {S}",
        BAD,
    ),
    (
        "{P}content-length: x\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    (
        "{P}transfer-encoding: chunked\r\ncontent-length: x\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    (
        "{P}transfer-encoding: chunked\r\ncontent-length:\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    (
        "{P}Transfer-ENCODING: chunked\r\nx: y\r\nCONTENT-length: 5\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    (
        "{P}transfer-encoding: chunked\nContent-Length: 5\n\n0\r\n\r\n{S}",
        BAD,
    ),
    (
        "{P}content-length: 5\r\ntransfer-encoding: identity\r\n\r\nhello{S}",
        BAD,
    ),
    (
        "{P}content-length: 5\r\ntransfer-encoding:\r\n\r\nhello{S}",
        BAD,
    ),
    (
        "{G}content-length: 5\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    (
        "\r\n{P}content-length: 5\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    (
        "{G}\r\n{P}content-length: 5\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    (
        "{P}content-length: 5\r\n\r\nhello{P}content-length: 5\r\n\
         transfer-encoding: chunked\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n{S}",
        LAST,
    ),
    // Codings.
    ("{P}transfer-encoding: identity\r\n\r\n{S}", BAD),
    ("{P}transfer-encoding: gzip\r\n\r\n{S}", BAD),
    (
        "{P}transfer-encoding: gzip, chunked\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    (
        "{P}transfer-encoding: chunked, identity\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    (
        "{P}transfer-encoding: identity, chunked\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    (
        "{P}transfer-encoding: chunked, chunked\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    ("{P}transfer-encoding: ,chunked\r\n\r\n0\r\n\r\n{S}", BAD),
    ("{P}transfer-encoding: chunked,\r\n\r\n0\r\n\r\n{S}", BAD),
    ("{P}transfer-encoding: xchunked\r\n\r\n0\r\n\r\n{S}", BAD),
    ("{P}transfer-encoding: chunkedx\r\n\r\n0\r\n\r\n{S}", BAD),
    ("{P}transfer-encoding: chunked;q=1\r\n\r\n0\r\n\r\n{S}", BAD),
    ("{P}transfer-encoding: \"chunked\"\r\n\r\n0\r\n\r\n{S}", BAD),
    ("{P}transfer-encoding:\r\n\r\n0\r\n\r\n{S}", BAD),
    ("{P}transfer-encoding: chunked\x0b\r\n\r\n0\r\n\r\n{S}", BAD),
    (
        "{P}transfer-encoding: chunked\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    (
        "{P}transfer-encoding: chunked\r\ntransfer-encoding: identity\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    (
        "{P}transfer-encoding: identity\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    (
        "{P}transfer-encoding: x\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    ("{P}transfer-encoding : chunked\r\n\r\n0\r\n\r\n{S}", BAD),
    ("{P} transfer-encoding: chunked\r\n\r\n0\r\n\r\n{S}", BAD),
    (
        "{P}x: y\r\n transfer-encoding: chunked\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    ("{P}transfer-encoding:\r\n chunked\r\n\r\n0\r\n\r\n{S}", BAD),
    (
        "{P}x: y\rtransfer-encoding: chunked\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    ("{P}transfer-encoding\x00: chunked\r\n\r\n0\r\n\r\n{S}", BAD),
    (
        "{P}transfer_encoding: chunked\r\n\r\n0\r\n\r\n{S}",
        Exactly(&[200, 400]),
    ),
    (
        "{P}connection: transfer-encoding\r\ntransfer-encoding: chunked\r\n\r\n5\r\nhello\r\n\
         0\r\n\r\n",
        LAST,
    ),
    (
        "POST {t}/v2/case HTTP/1.0\r\nhost: {h}\r\ntransfer-encoding: chunked\r\n\r\n0\r\n\r\n{S}",
        BAD,
    ),
    // Chunks.
    (
        "{P}transfer-encoding: chunked\r\n\r\nzz\r\nhello\r\n0\r\n\r\n{S}",
        Nothing,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\n-1\r\nhello\r\n0\r\n\r\n{S}",
        Nothing,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\n+5\r\nhello\r\n0\r\n\r\n{S}",
        Nothing,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\n0x5\r\nhello\r\n0\r\n\r\n{S}",
        Nothing,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\n\r\nhello\r\n0\r\n\r\n{S}",
        Nothing,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\n5\nhello\r\n0\r\n\r\n{S}",
        Nothing,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\n5\rhello\r\n0\r\n\r\n{S}",
        Nothing,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\n5\r\nhelloXX0\r\n\r\n{S}",
        Nothing,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\n5\r\nhello\n0\r\n\r\n{S}",
        Nothing,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\n5;a\nb\r\nhello\r\n0\r\n\r\n{S}",
        Nothing,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\nfffffffffffffffff\r\nhello\r\n0\r\n\r\n{S}",
        Nothing,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\n10000000000000000\r\nhello\r\n0\r\n\r\n{S}",
        Nothing,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\n100000000000000005\r\nhello\r\n0\r\n\r\n{S}",
        Nothing,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\n50\r\nhello\r\n0\r\n\r\n",
        Nothing,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\n5\r\nhello\r\n",
        Nothing,
    ),
    (
        "{P}transfer-encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n{S}",
        Nothing,
    ),
    ("{P}transfer-encoding: chunked\r\n\r\n{S}", Nothing),
    // Lines.
    ("{G}a: b\r\n c\r\n\r\n", BAD),
    ("{G}a: b\r\n\tc\r\n\r\n", BAD),
    ("GET {t}/v2/case HTTP/1.1\r\n host: {h}\r\n\r\n", BAD),
    ("{G}a: b\rc: d\r\n\r\n", BAD),
    ("{G}a: b\r\rc: d\r\n\r\n", BAD),
    ("{G}a: b\x00c\r\n\r\n", BAD),
    ("{G}a\x00b: c\r\n\r\n", BAD),
    ("{G}a: b\x7fc\r\n\r\n", BAD),
    ("{G}a b: c\r\n\r\n", BAD),
    ("{G}: c\r\n\r\n", BAD),
    ("{G}no colon\r\n\r\n", BAD),
    ("{G}a : b\r\n\r\n", BAD),
    ("{G}a(b): c\r\n\r\n", BAD),
    ("{G}a\u{e9}: c\r\n\r\n", BAD),
    ("GET {t}/v2/case\r\n\r\n", BAD),
    ("GET {t}/v2/case HTTP/0.9\r\nhost: {h}\r\n\r\n", BAD),
    ("GET {t}/v2/case HTTP/1.2\r\nhost: {h}\r\n\r\n", BAD),
    ("GET {t}/v2/case HTTP/2.0\r\nhost: {h}\r\n\r\n", BAD),
    ("GET {t}/v2/case HTTP/1.10\r\nhost: {h}\r\n\r\n", BAD),
    ("GET {t}/v2/case HTTP/11\r\nhost: {h}\r\n\r\n", BAD),
    ("GET {t}/v2/case http/1.1\r\nhost: {h}\r\n\r\n", BAD),
    ("GET {t}/v2/case HTTP/1.1 more\r\nhost: {h}\r\n\r\n", BAD),
    (
        "GET {t}/v2/case {t}/v2/smuggled HTTP/1.1\r\nhost: {h}\r\n\r\n",
        BAD,
    ),
    ("GET  {t}/v2/case HTTP/1.1\r\nhost: {h}\r\n\r\n", BAD),
    ("GET\t{t}/v2/case HTTP/1.1\r\nhost: {h}\r\n\r\n", BAD),
    ("GET {t}/v2/case\tHTTP/1.1\r\nhost: {h}\r\n\r\n", BAD),
    (" GET {t}/v2/case HTTP/1.1\r\nhost: {h}\r\n\r\n", BAD),
    ("G\x00ET {t}/v2/case HTTP/1.1\r\nhost: {h}\r\n\r\n", BAD),
    ("G:ET {t}/v2/case HTTP/1.1\r\nhost: {h}\r\n\r\n", BAD),
    ("GET {t}/v2/case\x00 HTTP/1.1\r\nhost: {h}\r\n\r\n", BAD),
    ("GET {t}/v2/case\r HTTP/1.1\r\nhost: {h}\r\n\r\n", BAD),
    ("GET {t}/v2/c\rase HTTP/1.1\r\nhost: {h}\r\n\r\n", BAD),
    ("GET {t}/v2/c\x7fase HTTP/1.1\r\nhost: {h}\r\n\r\n", BAD),
    ("BAD\r\n\r\n{S}", BAD),
    ("{G}\r\nBAD\r\n\r\n{S}", Exactly(&[200, 400])),
    (
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00",
        Nothing,
    ),
    // Malformed `Host` headers. The choice of host is tested elsewhere.
    ("GET {t}/v2/case HTTP/1.1\r\n\r\n", BAD),
    ("{G}host: {h}\r\n\r\n", BAD),
    ("{G}host: evil.example\r\n\r\n", BAD),
    (
        "GET {t}/v2/case HTTP/1.1\r\nhost: {h}, evil.example\r\n\r\n",
        BAD,
    ),
    ("GET {t}/v2/case HTTP/1.1\r\nhost: {h}/evil\r\n\r\n", BAD),
    ("GET {t}/v2/case HTTP/1.1\r\nhost: user@{h}\r\n\r\n", BAD),
    ("GET {t}/v2/case HTTP/1.1\r\nhost: {h}:1\r\n\r\n", BAD),
    ("GET {t}/v2/case HTTP/1.1\r\nhost: evil:99999\r\n\r\n", BAD),
    ("GET {t}/v2/case HTTP/1.1\r\nhost: evil:\r\n\r\n", BAD),
    ("GET {t}/v2/case HTTP/1.1\r\nhost: ev il\r\n\r\n", BAD),
    (
        "GET {t}/v2/case HTTP/1.1\r\nhost: {h}\r\nhost : {h}\r\n\r\n",
        BAD,
    ),
    ("{G}connection: host\r\n\r\n", SERVED),
    // Hop-by-hop headers are not forwarded.
    ("{G}connection: upgrade\r\nupgrade: websocket\r\n\r\n", LAST),
    ("{G}upgrade: websocket\r\n\r\n{S}", LAST),
    (
        "{G}connection: Upgrade, HTTP2-Settings\r\nupgrade: h2c\r\n\
         http2-settings: AAMAAABkAAQAAP__\r\n\r\n",
        LAST,
    ),
    (
        "GET {t}/v2/case HTTP/1.0\r\nhost: {h}\r\nconnection: upgrade\r\nupgrade: h2c\r\n\r\n{S}",
        LAST,
    ),
    (
        "{G}connection: keep-alive, te, x-hop\r\nkeep-alive: timeout=9\r\nte: trailers\r\n\
         x-hop: 1\r\n\r\n",
        SERVED,
    ),
    ("{G}proxy-connection: keep-alive\r\n\r\n", SERVED),
    ("{G}connection: close\r\n\r\n{S}", LAST),
    ("{G}connection: close, keep-alive\r\n\r\n{S}", LAST),
];

/// Pairs of a requested path and the path that the registry must see, or `None` if the agent must
/// reject it. `{d}` is a digest.
///
/// None of these is a canonical blob path, so the agent leaves them to the registry, byte for byte.
pub(super) const PATHS: &[(&str, Option<&str>)] = &[
    ("/v2/a/../b/blobs/{d}", Some("/v2/a/../b/blobs/{d}")),
    ("/v2/../../etc/passwd", Some("/v2/../../etc/passwd")),
    ("/v2/%2e%2e/a/blobs/{d}", Some("/v2/%2e%2e/a/blobs/{d}")),
    ("/v2/a%2fb/blobs/{d}", Some("/v2/a%2fb/blobs/{d}")),
    ("/v2/a%5cb/blobs/{d}", Some("/v2/a%5cb/blobs/{d}")),
    ("/v2/a%252fb/blobs/{d}", Some("/v2/a%252fb/blobs/{d}")),
    ("/v2/a%00b/blobs/{d}", Some("/v2/a%00b/blobs/{d}")),
    (
        "/v2/a%0d%0ahost:%20evil/blobs/{d}",
        Some("/v2/a%0d%0ahost:%20evil/blobs/{d}"),
    ),
    ("/v2/a%/blobs/{d}", Some("/v2/a%/blobs/{d}")),
    ("/v2//a/blobs/{d}", Some("/v2//a/blobs/{d}")),
    ("//v2/a/blobs/{d}", Some("//v2/a/blobs/{d}")),
    (
        "//evil.example/v2/a/blobs/{d}",
        Some("//evil.example/v2/a/blobs/{d}"),
    ),
    ("/v2/./a/blobs/{d}", Some("/v2/./a/blobs/{d}")),
    ("/v2/a/blobs/{d}/", Some("/v2/a/blobs/{d}/")),
    (
        "/v2/a/blobs/{d}/../../tags/list",
        Some("/v2/a/blobs/{d}/../../tags/list"),
    ),
    ("/v2/a/blobs/{d};x", None),
    ("/V2/a/blobs/{d}", Some("/V2/a/blobs/{d}")),
    ("/v2/A/blobs/{d}", Some("/v2/A/blobs/{d}")),
    ("/v2/a/BLOBS/{d}", Some("/v2/a/BLOBS/{d}")),
    ("/v2/a;x=y/blobs/{d}", Some("/v2/a;x=y/blobs/{d}")),
    ("/v2/a@b/blobs/{d}", Some("/v2/a@b/blobs/{d}")),
    ("/v2/a:b/manifests/c", Some("/v2/a:b/manifests/c")),
    (
        "/v2/http://127.0.0.1/blobs/{d}",
        Some("/v2/http://127.0.0.1/blobs/{d}"),
    ),
    (
        "/v2/a/tags/list?n=1&n=2&last=%0d%0a",
        Some("/v2/a/tags/list?n=1&n=2&last=%0d%0a"),
    ),
    (
        "/v2/a/tags/list?next=http://169.254.169.254/",
        Some("/v2/a/tags/list?next=http://169.254.169.254/"),
    ),
    ("/v2/a/tags/list#fragment", Some("/v2/a/tags/list")),
    ("/v2/a\"b/tags/list", Some("/v2/a\"b/tags/list")),
    ("/v2/a<b>/tags/list", None),
    ("/v2/a\\b/tags/list", Some("/v2/a\\b/tags/list")),
    ("/v2/a`b/tags/list", None),
    ("/v2/a/blobs/sha256:%61", Some("/v2/a/blobs/sha256:%61")),
    ("/v2/a/blobs/sha256:..", None),
    ("/v2/a/blobs/..", None),
    ("/v2/a/blobs/{d}0", None),
];
