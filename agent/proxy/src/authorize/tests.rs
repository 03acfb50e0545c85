//! Authorization against a registry that counts requests. The tests advance the clock instead of
//! sleeping.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod held;

use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use darter_images::manifest::Descriptor;
use darter_testing::{
    ScriptedReply, ScriptedServer, SeenRequest, origin, reply, serve, upstream, upstream_with,
};
use futures_util::future::join_all;

use super::memory::{NO, SEEN, YES};
use super::*;

const BLOB: &[u8] = b"0123456789";
const LENGTH: u64 = BLOB.len() as u64;
const ALICE: &[(&str, &str)] = &[("authorization", "Basic alice")];
/// The body of a refusal.
const NO_IN_WORDS: &[u8] = br#"{"errors":[{"code":"DENIED","message":"ask alice"}]}"#;
const BOB: &[(&str, &str)] = &[("authorization", "Basic bob")];
const NOBODY: &[(&str, &str)] = &[];

fn digest(letter: char) -> Digest {
    format!("sha256:{}", letter.to_string().repeat(64))
        .parse()
        .unwrap()
}

/// One agent's authorizer in front of one registry.
struct AuthorizerFixture {
    authorizer: Authorizer,
    registry: ScriptedServer,
    base: String,
}

impl AuthorizerFixture {
    async fn start(
        policy: WhenRegistryDown,
        handler: impl Fn(&SeenRequest) -> ScriptedReply + Send + Sync + 'static,
    ) -> Self {
        let registry = ScriptedServer::start(handler).await;
        let base = registry.url("");
        Self {
            authorizer: Authorizer::new(upstream().0, policy),
            registry,
            base,
        }
    }

    fn repository(&self, name: &str) -> Repository {
        Repository {
            registry: self.base.clone(),
            name: name.to_owned(),
        }
    }

    async fn ask(&self, who: &[(&str, &str)], name: &str, letter: char) -> AccessVerdict {
        let url = format!("{}/v2/{name}/blobs/{}", self.base, digest(letter));
        self.authorizer
            .blob(&origin(&url, who), &self.repository(name), &digest(letter))
            .await
    }

    fn show_manifest(&self, who: &[(&str, &str)], name: &str, letter: char, size: u64) {
        let body = format!(
            r#"{{"layers":[{{"digest":"{}","size":{size}}}]}}"#,
            digest(letter)
        );
        let headers = origin("http://x/", who).headers;
        let content_type = "application/vnd.oci.image.manifest.v1+json";
        let manifest = self.authorizer.saw_manifest(
            &self.repository(name),
            &headers,
            content_type,
            body.as_bytes(),
        );
        assert_eq!(
            manifest.blobs,
            [Descriptor {
                digest: digest(letter),
                size
            }]
        );
    }

    fn questions(&self) -> usize {
        self.registry.seen().len()
    }
}

/// A registry that accepts only alice.
fn alices(seen: &SeenRequest) -> ScriptedReply {
    match seen.header("authorization") {
        Some("Basic alice") => serve(seen, BLOB, &[("etag", "\"e\"")]),
        Some(_) => ScriptedReply::Say(reply(
            403,
            &[],
            if seen.method == "GET" {
                NO_IN_WORDS
            } else {
                b""
            },
        )),
        None => ScriptedReply::Say(reply(
            401,
            &[("www-authenticate", "Basic realm=\"r\"")],
            b"",
        )),
    }
}

/// Starts an authorizer in front of [`alices`]. Storing a status other than 200 overrides the
/// registry's responses.
async fn moody() -> (AuthorizerFixture, Arc<AtomicU16>) {
    let status = Arc::new(AtomicU16::new(200));
    let says = status.clone();
    let front = AuthorizerFixture::start(WhenRegistryDown::Seen, move |seen| {
        match says.load(Ordering::SeqCst) {
            200 => alices(seen),
            status => ScriptedReply::Say(reply(status, &[("retry-after", "9")], b"")),
        }
    });
    (front.await, status)
}

fn granted(verdict: &AccessVerdict) -> u64 {
    match verdict {
        AccessVerdict::Granted { length, .. } => *length,
        other => panic!("{other:?}"),
    }
}

fn refused(verdict: AccessVerdict) -> Response<Bytes> {
    match verdict {
        AccessVerdict::Refused(answer) => answer,
        other => panic!("{other:?}"),
    }
}

/// Advances the clock. It is paused only for that moment, because the registry uses real sockets.
async fn pass(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

// S20
#[tokio::test]
async fn each_client_gets_what_the_registry_would_give_it() {
    let front = AuthorizerFixture::start(WhenRegistryDown::Seen, alices).await;
    for _ in 0..3 {
        let verdict = front.ask(ALICE, "a", 'd').await;
        assert_eq!(granted(&verdict), LENGTH);
        let AccessVerdict::Granted { headers, .. } = verdict else {
            unreachable!()
        };
        assert_eq!(
            (&headers["etag"], &headers["accept-ranges"]),
            (&"\"e\"".parse().unwrap(), &"bytes".parse().unwrap())
        );
        assert!(!headers.contains_key("content-length"));
        let answer = refused(front.ask(BOB, "a", 'd').await);
        assert_eq!(
            (answer.status().as_u16(), &answer.body()[..]),
            (403, NO_IN_WORDS)
        );
        let answer = refused(front.ask(NOBODY, "a", 'd').await);
        assert_eq!(
            (
                answer.status().as_u16(),
                &answer.headers()["www-authenticate"]
            ),
            (401, &"Basic realm=\"r\"".parse().unwrap())
        );
        assert_eq!(
            refused(front.ask(&[("cookie", "Basic alice")], "a", 'd').await).status(),
            401
        );
    }
    // One check each, because grants and refusals are cached. A refusal adds a GET for its body.
    let asked = |method| {
        front
            .registry
            .seen()
            .iter()
            .filter(|seen| seen.method == method)
            .count()
    };
    assert_eq!((asked("HEAD"), asked("GET")), (4, 3));
    // Another blob or repository needs its own check.
    front.ask(ALICE, "a", 'e').await;
    front.ask(ALICE, "b", 'd').await;
    assert_eq!(front.questions(), 9);
}

#[tokio::test]
async fn a_hundred_clients_ask_one_question() {
    let front = AuthorizerFixture::start(WhenRegistryDown::Seen, alices).await;
    let verdicts = join_all((0..100).map(|_| front.ask(ALICE, "a", 'd'))).await;
    assert!(verdicts.iter().all(|verdict| granted(verdict) == LENGTH));
    assert_eq!(front.questions(), 1);
    assert!(front.authorizer.asking.is_empty());

    // Requests are also coalesced when the result is not cached.
    let front = AuthorizerFixture::start(WhenRegistryDown::Seen, |_| {
        ScriptedReply::Say(reply(500, &[], b""))
    })
    .await;
    for verdict in join_all((0..100).map(|_| front.ask(ALICE, "a", 'd'))).await {
        assert!(
            matches!(verdict, AccessVerdict::Unavailable(_)),
            "{verdict:?}"
        );
    }
    assert_eq!(front.questions(), 1);
    front.ask(ALICE, "a", 'd').await;
    assert_eq!(front.questions(), 2);
}

/// Row 134.
#[tokio::test]
async fn a_blob_that_is_missing_is_asked_for_once_in_five_seconds() {
    let (front, status) = moody().await;
    status.store(404, Ordering::SeqCst);
    let questions = || {
        front
            .registry
            .seen()
            .iter()
            .filter(|seen| seen.method == "HEAD")
            .count()
    };
    for _ in 0..10 {
        assert_eq!(refused(front.ask(ALICE, "a", 'd').await).status(), 404);
    }
    assert_eq!(questions(), 1);
    // Another client, blob or repository needs its own check.
    for (who, name, letter) in [(BOB, "a", 'd'), (ALICE, "b", 'd'), (ALICE, "a", 'e')] {
        refused(front.ask(who, name, letter).await);
    }
    assert_eq!(questions(), 4);
    // After a push, the manifest grants the blob at once. Otherwise the refusal must expire first.
    status.store(200, Ordering::SeqCst);
    front.show_manifest(ALICE, "a", 'e', LENGTH);
    assert_eq!(granted(&front.ask(ALICE, "a", 'e').await), LENGTH);
    refused(front.ask(ALICE, "a", 'd').await);
    assert_eq!(questions(), 4);
    pass(NO).await;
    assert_eq!(granted(&front.ask(ALICE, "a", 'd').await), LENGTH);
    assert_eq!(questions(), 5);
}

/// Nexus fetches the layer even before it answers a HEAD.
#[tokio::test]
async fn a_registry_that_fetches_first_is_not_waited_for_by_whom_it_let_in() {
    for policy in [WhenRegistryDown::Seen, WhenRegistryDown::Deny] {
        let front = AuthorizerFixture::start(policy, |_| ScriptedReply::Hang(Vec::new())).await;
        front.show_manifest(ALICE, "a", 'd', 5);
        pass(YES).await;
        let mut asking = std::pin::pin!(front.ask(ALICE, "a", 'd'));
        while front.questions() == 0 {
            tokio::select! {
                _ = &mut asking => panic!("it was answered"),
                () = tokio::task::yield_now() => {}
            }
        }
        // No more data will arrive, so the clock can jump to the next timer.
        tokio::time::pause();
        let (began, verdict) = (Instant::now(), asking.await);
        assert!(
            began.elapsed() < 2 * LET_IN_PATIENCE,
            "timers are rounded up"
        );
        tokio::time::resume();
        match policy {
            WhenRegistryDown::Deny => {
                assert!(matches!(verdict, AccessVerdict::PassThrough), "{verdict:?}")
            }
            _ => assert_eq!(granted(&verdict), 5),
        }
    }
}

#[tokio::test]
async fn a_right_that_was_revoked_ends_within_a_minute() {
    let (front, status) = moody().await;
    front.ask(ALICE, "a", 'd').await;
    front.show_manifest(ALICE, "a", 'e', 5);
    status.store(403, Ordering::SeqCst);
    pass(YES - Duration::from_secs(1)).await;
    granted(&front.ask(ALICE, "a", 'd').await);
    granted(&front.ask(ALICE, "a", 'e').await);
    pass(Duration::from_secs(1)).await;
    assert_eq!(refused(front.ask(ALICE, "a", 'd').await).status(), 403);
    assert_eq!(refused(front.ask(ALICE, "a", 'e').await).status(), 403);
    assert_eq!(front.questions(), 5);
    // A refusal expires sooner.
    status.store(200, Ordering::SeqCst);
    pass(NO - Duration::from_secs(1)).await;
    refused(front.ask(ALICE, "a", 'd').await);
    assert_eq!(front.questions(), 5);
    pass(Duration::from_secs(1)).await;
    granted(&front.ask(ALICE, "a", 'd').await);
}

#[tokio::test]
async fn a_manifest_speaks_for_its_blobs_to_whom_it_was_given() {
    let front = AuthorizerFixture::start(WhenRegistryDown::Seen, alices).await;
    front.show_manifest(BOB, "a", 'd', 77);
    let verdict = front.ask(BOB, "a", 'd').await;
    assert_eq!((granted(&verdict), front.questions()), (77, 0));
    let AccessVerdict::Granted { headers, .. } = verdict else {
        unreachable!()
    };
    for (name, value) in [
        ("content-type", "application/octet-stream".to_owned()),
        ("docker-content-digest", digest('d').to_string()),
        ("etag", format!("\"{}\"", digest('d'))),
        ("docker-distribution-api-version", "registry/2.0".to_owned()),
        ("accept-ranges", "bytes".to_owned()),
        ("cache-control", "max-age=31536000".to_owned()),
    ] {
        assert_eq!(headers[name], value);
    }
    // The grant does not cover another repository, blob or client, or a URL with a query.
    refused(front.ask(BOB, "b", 'd').await);
    refused(front.ask(BOB, "a", 'e').await);
    refused(front.ask(NOBODY, "a", 'd').await);
    assert_eq!(front.questions(), 6);
    let url = format!("{}/v2/a/blobs/{}?key=1", front.base, digest('d'));
    refused(
        front
            .authorizer
            .blob(&origin(&url, BOB), &front.repository("a"), &digest('d'))
            .await,
    );
    // The registry's length takes precedence over the manifest's.
    granted(&front.ask(ALICE, "a", 'd').await);
    front.show_manifest(BOB, "a", 'd', 77);
    assert_eq!(granted(&front.ask(BOB, "a", 'd').await), LENGTH);
}

#[tokio::test]
async fn when_the_registry_is_down_the_policy_decides() {
    for (policy, seen, unseen) in [
        (WhenRegistryDown::Seen, true, false),
        (WhenRegistryDown::Allow, true, true),
        (WhenRegistryDown::Deny, false, false),
    ] {
        let mut front = AuthorizerFixture::start(policy, alices).await;
        granted(&front.ask(ALICE, "a", 'd').await);
        front.show_manifest(ALICE, "b", 'e', 5);
        refused(front.ask(BOB, "a", 'd').await);
        front.registry.stop().await;
        pass(YES).await;
        for (who, name, letter, allowed) in [
            (ALICE, "a", 'd', seen),
            (ALICE, "b", 'e', seen),
            (BOB, "a", 'd', unseen),
            (NOBODY, "a", 'd', unseen),
            // This blob was never seen in this repository.
            (ALICE, "b", 'd', false),
            (ALICE, "a", 'f', false),
        ] {
            match front.ask(who, name, letter).await {
                AccessVerdict::Granted { length, .. } => {
                    assert!(allowed, "{policy:?} {who:?} {name} {letter}");
                    assert_eq!(length, if name == "a" { LENGTH } else { 5 });
                }
                AccessVerdict::Unavailable(error) => {
                    assert!(
                        error.is_down() && !allowed,
                        "{policy:?} {who:?} {name} {letter}: {error}"
                    );
                }
                other => panic!("{other:?}"),
            }
        }
        pass(SEEN).await;
        let verdict = front.ask(ALICE, "a", 'd').await;
        assert_eq!(
            matches!(verdict, AccessVerdict::Granted { .. }),
            policy == WhenRegistryDown::Allow,
            "{verdict:?}"
        );
    }
}

#[tokio::test]
async fn a_registry_with_trouble_is_down_and_one_that_refuses_is_not() {
    let (front, status) = moody().await;
    granted(&front.ask(ALICE, "a", 'd').await);
    for trouble in [500, 503] {
        status.store(trouble, Ordering::SeqCst);
        pass(YES).await;
        assert_eq!(granted(&front.ask(ALICE, "a", 'd').await), LENGTH);
        assert!(matches!(
            front.ask(BOB, "a", 'd').await,
            AccessVerdict::Unavailable(_)
        ));
    }
    // A rate limit is not a refusal. A client that was never accepted gets the registry's response.
    status.store(429, Ordering::SeqCst);
    pass(Duration::from_secs(9)).await;
    assert_eq!(granted(&front.ask(ALICE, "a", 'd').await), LENGTH);
    let AccessVerdict::Unavailable(error) = front.ask(BOB, "a", 'd').await else {
        panic!("he was never let in")
    };
    let OriginError::Busy {
        answer: Some(answer),
        ..
    } = &*error
    else {
        panic!("{error}")
    };
    assert_eq!(
        (answer.status().as_u16(), &answer.headers()["retry-after"]),
        (429, &"9".parse().unwrap())
    );
    // No request uses these credentials during the backoff.
    let questions = front.questions();
    assert!(matches!(
        front.ask(BOB, "a", 'e').await,
        AccessVerdict::Unavailable(_)
    ));
    assert_eq!(front.questions(), questions);
    pass(Duration::from_secs(9)).await;
    // A refused client no longer counts as seen.
    status.store(403, Ordering::SeqCst);
    pass(NO).await;
    refused(front.ask(ALICE, "a", 'd').await);
    status.store(500, Ordering::SeqCst);
    pass(NO).await;
    assert!(matches!(
        front.ask(ALICE, "a", 'd').await,
        AccessVerdict::Unavailable(_)
    ));
}

#[tokio::test]
async fn what_the_agent_will_not_ask_is_not_a_registry_that_is_down() {
    let registry = ScriptedServer::start(alices).await;
    // The loopback registry is not configured, so the dial filter refuses it.
    let authorizer = Authorizer::new(upstream_with(&[]).0, WhenRegistryDown::Allow);
    let repository = Repository {
        registry: registry.url(""),
        name: "a".to_owned(),
    };
    let body = format!(r#"{{"layers":[{{"digest":"{}","size":5}}]}}"#, digest('d'));
    let content_type = "application/vnd.oci.image.manifest.v1+json";
    authorizer.saw_manifest(
        &repository,
        &HeaderMap::new(),
        content_type,
        body.as_bytes(),
    );
    let verdict = authorizer
        .blob(
            &origin(&registry.url("/v2/a/blobs/d"), ALICE),
            &repository,
            &digest('d'),
        )
        .await;
    assert!(
        matches!(&verdict, AccessVerdict::PassThrough),
        "{verdict:?}"
    );
    assert_eq!(registry.connections(), 0);
}

#[tokio::test]
async fn registries_that_do_not_answer_head_are_asked_for_one_byte() {
    for status in [405, 501] {
        let front = AuthorizerFixture::start(WhenRegistryDown::Seen, move |seen| {
            match seen.method.as_str() {
                "HEAD" => ScriptedReply::Say(reply(status, &[("content-length", "0")], b"")),
                _ => serve(seen, BLOB, &[]),
            }
        })
        .await;
        assert_eq!(granted(&front.ask(ALICE, "a", 'd').await), LENGTH);
        assert_eq!(front.registry.seen()[1].header("range"), Some("bytes=0-0"));
    }
    // A URL that is signed for GET. The credentials stay with the registry.
    let store = ScriptedServer::start(|seen| match seen.method.as_str() {
        "HEAD" => ScriptedReply::Say(reply(403, &[("content-length", "0")], b"")),
        _ => serve(seen, BLOB, &[]),
    })
    .await;
    let to = store.url("/signed");
    let front = AuthorizerFixture::start(WhenRegistryDown::Seen, move |seen| {
        match seen.header("authorization") {
            Some(_) => ScriptedReply::Say(reply(307, &[("location", &to)], b"")),
            None => ScriptedReply::Say(reply(401, &[], b"")),
        }
    })
    .await;
    assert_eq!(granted(&front.ask(ALICE, "a", 'd').await), LENGTH);
    assert!(
        store
            .seen()
            .iter()
            .all(|seen| seen.header("authorization").is_none())
    );
    assert_eq!(refused(front.ask(NOBODY, "a", 'd').await).status(), 401);
}

#[tokio::test]
async fn what_has_no_length_or_another_content_passes_through() {
    let another = digest('e').to_string();
    for headers in [
        &[("transfer-encoding", "chunked")][..],
        &[("content-length", "0")],
        &[("content-length", "ten")],
        &[("content-length", "10"), ("content-encoding", "gzip")],
        &[
            ("content-length", "10"),
            ("docker-content-digest", &another),
        ],
    ] {
        let bytes = reply(200, headers, b"");
        let front = AuthorizerFixture::start(WhenRegistryDown::Seen, move |_| {
            ScriptedReply::Close(bytes.clone())
        })
        .await;
        let verdict = front.ask(ALICE, "a", 'd').await;
        // The HTTP client already rejects a non-numeric length.
        let broken = headers[0].1 == "ten" && matches!(verdict, AccessVerdict::Unavailable(_));
        assert!(
            broken || matches!(verdict, AccessVerdict::PassThrough),
            "{headers:?} {verdict:?}"
        );
    }
}

// S17
#[tokio::test]
async fn a_verdict_prints_no_secret() {
    let front = AuthorizerFixture::start(WhenRegistryDown::Seen, |_| {
        ScriptedReply::Say(reply(
            401,
            &[
                ("set-cookie", "s3cret"),
                ("www-authenticate", "Bearer s3cret"),
            ],
            b"",
        ))
    })
    .await;
    let verdict = front.ask(&[("authorization", "s3cret")], "a", 'd').await;
    assert!(!format!("{verdict:?}").contains("s3cret"));
    assert_eq!(
        refused(verdict).headers()["www-authenticate"],
        "Bearer s3cret"
    );
}
