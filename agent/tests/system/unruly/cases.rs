//! Registry faults and the expected outcome of each.

use std::time::Duration;

use darter_testing::{ScriptedReply, reply, said};

use super::registry::{Responder, UnrulyRequest, part, right, serve};

const MIB: u64 = 1 << 20;

/// An error document that some load balancers send with status 200.
const SORRY: &[u8] = b"{\"errors\":[{\"code\":\"UNAVAILABLE\",\"message\":\"please come again\"}]}";

/// The expected outcome for clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExpectedOutcome {
    /// The blob.
    Right,
    /// The registry's refusal, or the agent's equivalent.
    Refused(&'static [u16]),
    /// The blob, or an error from the registry or the agent if the request had bad timing.
    RightOrFailed,
    /// The blob, or an aborted connection if wrong bytes were already forwarded.
    RightOrCut,
    /// Nothing that could pass for the blob: an aborted connection, the redirect itself, 502 or
    /// 503.
    Broken,
    /// The registry's body with its `Content-Encoding`, for the client to decode.
    Encoded,
}

pub(super) struct UnrulyCase {
    pub(super) name: &'static str,
    pub(super) blob_bytes: u64,
    /// Handles HEAD requests for the blob.
    pub(super) head: Responder,
    /// Handles GET requests for the blob.
    pub(super) get: Responder,
    pub(super) outcome: ExpectedOutcome,
    /// Limit on blob requests to the registry until both clients have a response.
    pub(super) requests_max: usize,
}

/// A case with the same fault for all requests.
const fn case(name: &'static str, manner: Responder, outcome: ExpectedOutcome) -> UnrulyCase {
    UnrulyCase {
        name,
        blob_bytes: MIB + 1,
        head: manner,
        get: manner,
        outcome,
        requests_max: 24,
    }
}

/// A case where HEAD works correctly.
const fn but_for_head(name: &'static str, get: Responder, outcome: ExpectedOutcome) -> UnrulyCase {
    UnrulyCase {
        head: serve,
        ..case(name, get, outcome)
    }
}

/// A case where only HEAD is faulty.
const fn for_head(name: &'static str, head: Responder, outcome: ExpectedOutcome) -> UnrulyCase {
    UnrulyCase {
        get: serve,
        ..case(name, head, outcome)
    }
}

pub(super) const CASES: &[UnrulyCase] = &[
    case("redirected", redirected, ExpectedOutcome::Right),
    case("expired-once", redirected, ExpectedOutcome::Right),
    case(
        "expired-always",
        redirected,
        ExpectedOutcome::Refused(&[307, 403]),
    ),
    UnrulyCase {
        requests_max: 40,
        ..case("redirected-in-circles", in_circles, ExpectedOutcome::Broken)
    },
    case("no-ranges", no_ranges, ExpectedOutcome::Right),
    but_for_head("ranges-refused", ranges_refused, ExpectedOutcome::Right),
    but_for_head("another-range", another_range, ExpectedOutcome::Right),
    but_for_head("busy-once", busy_once, ExpectedOutcome::Right),
    case(
        "busy-for-long",
        busy_for_long,
        ExpectedOutcome::Refused(&[429]),
    ),
    but_for_head("flapping", flapping, ExpectedOutcome::RightOrFailed),
    case("down", down, ExpectedOutcome::Broken),
    case(
        "closes-at-first",
        closes_at_first,
        ExpectedOutcome::RightOrFailed,
    ),
    but_for_head("resets-at-first", resets_at_first, ExpectedOutcome::Right),
    but_for_head("resets-always", resets, ExpectedOutcome::Broken),
    but_for_head(
        "ends-wrong-at-first",
        ends_wrong_at_first,
        ExpectedOutcome::RightOrCut,
    ),
    but_for_head(
        "ends-in-the-middle",
        ends_in_the_middle,
        ExpectedOutcome::Broken,
    ),
    case("claims-more", claims_more, ExpectedOutcome::Broken),
    case("claims-less", claims_less, ExpectedOutcome::Broken),
    for_head("head-claims-more", claims_more, ExpectedOutcome::Right),
    for_head("head-claims-less", claims_less, ExpectedOutcome::Right),
    for_head("head-without-length", no_lengths, ExpectedOutcome::Right),
    for_head("no-head", not_allowed, ExpectedOutcome::Right),
    case("no-lengths", no_lengths, ExpectedOutcome::Right),
    UnrulyCase {
        head: no_lengths,
        ..case(
            "no-lengths-and-cut",
            no_lengths_and_cut,
            ExpectedOutcome::Broken,
        )
    },
    case("http-1.0", http_10, ExpectedOutcome::Right),
    UnrulyCase {
        head: http_10,
        ..case("http-1.0-and-cut", http_10_and_cut, ExpectedOutcome::Broken)
    },
    but_for_head("chunked", chunked, ExpectedOutcome::Right),
    but_for_head(
        "chunked-without-ranges",
        chunked_without_ranges,
        ExpectedOutcome::Right,
    ),
    case("sorry", sorry, ExpectedOutcome::Broken),
    but_for_head("sorry-but-for-head", sorry, ExpectedOutcome::Broken),
    but_for_head("wrong-bytes", wrong_bytes, ExpectedOutcome::Broken),
    case("encoded", encoded, ExpectedOutcome::Encoded),
    but_for_head("encoded-but-for-head", encoded, ExpectedOutcome::Encoded),
    UnrulyCase {
        head: slow_head,
        ..case("slow-headers", slow_headers, ExpectedOutcome::Right)
    },
    case("sha512", serve, ExpectedOutcome::Right),
    UnrulyCase {
        blob_bytes: 0,
        ..case("empty", serve, ExpectedOutcome::Right)
    },
    UnrulyCase {
        blob_bytes: 1,
        ..case("one-byte", serve, ExpectedOutcome::Right)
    },
];

/// Builds a response with the whole blob, ignoring any range.
fn whole(asked: &UnrulyRequest<'_>, headers: &[(&str, &str)]) -> Vec<u8> {
    said(asked.seen, reply(200, headers, asked.blob))
}

fn chunks(bytes: &[u8]) -> Vec<u8> {
    let chunk =
        |bytes: &[u8]| [format!("{:x}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat();
    let mut body = Vec::from_iter(bytes.chunks(100_000).map(chunk)).concat();
    body.extend_from_slice(b"0\r\n\r\n");
    body
}

/// Drops the second half of the blob or of the requested range.
fn halved(asked: &UnrulyRequest<'_>, mut answer: Vec<u8>) -> Vec<u8> {
    answer.truncate(answer.len() - part(asked).2.len().div_ceil(2));
    answer
}

fn half(asked: &UnrulyRequest<'_>) -> Vec<u8> {
    halved(asked, right(asked, &[]))
}

/// Builds a response whose body ends when the connection closes.
fn unframed(asked: &UnrulyRequest<'_>) -> Vec<u8> {
    let (status, range, bytes) = part(asked);
    let range = range
        .map(|range| format!("content-range: {range}\r\n"))
        .unwrap_or_default();
    let head = format!("HTTP/1.1 {status} Status\r\nconnection: close\r\n{range}\r\n");
    said(asked.seen, [head.as_bytes(), bytes].concat())
}

fn redirected(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    ScriptedReply::Say(said(
        asked.seen,
        reply(307, &[("location", &asked.stored)], b"elsewhere"),
    ))
}

fn in_circles(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    ScriptedReply::Say(said(
        asked.seen,
        reply(307, &[("location", &asked.seen.path)], b"here"),
    ))
}

fn no_ranges(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    ScriptedReply::Say(whole(asked, &[]))
}

fn ranges_refused(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    match asked.seen.range() {
        Some(_) => ScriptedReply::Say(reply(416, &[], b"")),
        None => serve(asked),
    }
}

fn another_range(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    let length = asked.blob.len();
    match asked.seen.range() {
        Some(_) => {
            let range = format!("bytes 1-{}/{length}", length - 1);
            ScriptedReply::Say(reply(206, &[("content-range", &range)], &asked.blob[1..]))
        }
        None => serve(asked),
    }
}

fn busy_once(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    match asked.before {
        0 => ScriptedReply::Say(reply(429, &[("retry-after", "1")], b"slow down")),
        _ => serve(asked),
    }
}

fn busy_for_long(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    ScriptedReply::Say(said(
        asked.seen,
        reply(429, &[("retry-after", "12")], b"slow down"),
    ))
}

fn flapping(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    match asked.before % 4 {
        0 => ScriptedReply::Say(reply(500, &[], b"oops")),
        2 => ScriptedReply::Say(reply(502, &[], b"oops")),
        _ => serve(asked),
    }
}

fn down(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    ScriptedReply::Say(said(asked.seen, reply(503, &[], b"down")))
}

fn closes_at_first(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    if asked.before < 2 {
        ScriptedReply::Close(Vec::new())
    } else {
        serve(asked)
    }
}

fn resets(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    ScriptedReply::Reset(half(asked))
}

fn resets_at_first(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    if asked.before < 3 {
        resets(asked)
    } else {
        serve(asked)
    }
}

/// Truncates the body in the middle of a piece and corrupts its last byte.
fn ends_wrong_at_first(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    if asked.before > 1 {
        return serve(asked);
    }
    let mut answer = half(asked);
    if let Some(last) = answer.last_mut() {
        *last ^= 1;
    }
    ScriptedReply::Close(answer)
}

fn ends_in_the_middle(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    ScriptedReply::Close(half(asked))
}

fn claims_more(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    let length = (part(asked).2.len() + 7).to_string();
    ScriptedReply::Close(right(asked, &[("content-length", &length)]))
}

fn claims_less(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    let length = (part(asked).2.len().max(8) - 7).to_string();
    ScriptedReply::Close(right(asked, &[("content-length", &length)]))
}

fn not_allowed(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    match asked.seen.method.as_str() {
        "HEAD" => ScriptedReply::Say(reply(405, &[], b"")),
        _ => serve(asked),
    }
}

fn no_lengths(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    ScriptedReply::Close(unframed(asked))
}

fn no_lengths_and_cut(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    ScriptedReply::Close(halved(asked, unframed(asked)))
}

/// Responds like an old server, which can only end a body by closing the connection.
fn http_10(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    ScriptedReply::Close(of_old(unframed(asked)))
}

fn http_10_and_cut(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    ScriptedReply::Close(halved(asked, of_old(unframed(asked))))
}

fn of_old(answer: Vec<u8>) -> Vec<u8> {
    [&b"HTTP/1.0"[..], &answer[b"HTTP/1.1".len()..]].concat()
}

fn chunked(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    let (status, range, bytes) = part(asked);
    let range = range.iter().map(|range| ("content-range", range.as_str()));
    let headers: Vec<_> = range.chain([("transfer-encoding", "chunked")]).collect();
    ScriptedReply::Say(reply(status, &headers, &chunks(bytes)))
}

fn chunked_without_ranges(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    ScriptedReply::Say(reply(
        200,
        &[("transfer-encoding", "chunked")],
        &chunks(asked.blob),
    ))
}

fn sorry(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    ScriptedReply::Say(said(
        asked.seen,
        reply(200, &[("content-type", "application/json")], SORRY),
    ))
}

fn wrong_bytes(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    let mut answer = right(asked, &[]);
    if let Some(last) = answer.last_mut() {
        *last ^= 1;
    }
    ScriptedReply::Say(answer)
}

fn encoded(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    // Nothing decodes the body, so any bytes will do.
    ScriptedReply::Say(said(
        asked.seen,
        reply(200, &[("content-encoding", "gzip")], b"as if it were gzip"),
    ))
}

/// Sends a head that takes about a second.
fn slow_head(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    ScriptedReply::Dribble {
        bytes: right(asked, &[]),
        step: 5,
        pause: Duration::from_millis(40),
    }
}

/// Sends the head at once and the body with only short pauses.
fn slow_headers(asked: &UnrulyRequest<'_>) -> ScriptedReply {
    let bytes = right(asked, &[]);
    let body = part(asked).2.len();
    ScriptedReply::Dribble {
        step: (bytes.len() - body).max(body / 8),
        bytes,
        pause: Duration::from_millis(250),
    }
}
