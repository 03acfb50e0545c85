//! Authorization against a registry that counts requests. The tests advance the clock instead of
//! sleeping.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod held;

use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use bytes::Bytes;
use darter_config::WhenRegistryDown;
use darter_swarm::tags::ManifestType;
use darter_testing::{
    ScriptedReply, ScriptedServer, SeenRequest, origin, reply, serve, upstream, upstream_with,
};
use darter_upstream::UpstreamError;
use futures_util::future::join_all;
use http::Response;
use http::header::CONTENT_TYPE;

use super::access_cache::REFUSAL_TTL;
use super::*;
use crate::authorize::headers::default_manifest_headers;
use darter_images::manifest::Descriptor;

const BLOB: &[u8] = b"0123456789";
const CREDENTIALS_TTL: Duration = Duration::from_secs(24 * 3600);
const LENGTH: u64 = BLOB.len() as u64;
const ALICE: &[(&str, &str)] = &[("authorization", "Basic alice")];
/// The body of a refusal.
const DENIED_BODY: &[u8] = br#"{"errors":[{"code":"DENIED","message":"ask alice"}]}"#;
const BOB: &[(&str, &str)] = &[("authorization", "Basic bob")];
const ANONYMOUS: &[(&str, &str)] = &[];

fn digest(letter: char) -> Digest {
    format!("sha256:{}", letter.to_string().repeat(64))
        .parse()
        .unwrap()
}

fn authorizer(upstream: Arc<Upstream>) -> Authorizer {
    let facts = FactStore::without_peers_or_disk();
    let secret = Redacted::new(b"secret".into());
    Authorizer::new(
        upstream,
        facts.into(),
        &[secret],
        Some(CREDENTIALS_TTL),
        &BuiltInLimits {
            credentials_hash_memory_kib: 8,
            ..BuiltInLimits::DEFAULT
        },
    )
}

/// One agent's authorizer in front of one registry.
struct AuthorizerFixture {
    authorizer: Authorizer,
    registry: ScriptedServer,
    base: String,
    policy: WhenRegistryDown,
}

impl AuthorizerFixture {
    async fn start(
        policy: WhenRegistryDown,
        handler: impl Fn(&SeenRequest) -> ScriptedReply + Send + Sync + 'static,
    ) -> Self {
        let registry = ScriptedServer::start(handler).await;
        let base = registry.url("");
        Self {
            authorizer: authorizer(upstream().0),
            policy,
            registry,
            base,
        }
    }

    fn repository(&self, name: &str) -> Repository {
        Repository {
            registry: self.base.parse().unwrap(),
            name: name.to_owned(),
            when_registry_down: self.policy,
        }
    }

    async fn ask(&self, client: &[(&str, &str)], name: &str, letter: char) -> AccessResult {
        let url = format!("{}/v2/{name}/blobs/{}", self.base, digest(letter));
        self.check(
            &origin(&url, client),
            name,
            RepositoryItem::blob(digest(letter)),
        )
        .await
    }

    /// Asks the registry, and the outage policy if that fails.
    async fn check(
        &self,
        origin: &UpstreamRequest,
        name: &str,
        item: RepositoryItem,
    ) -> AccessResult {
        let repository = self.repository(name);
        let access_result = self.authorizer.check(origin, &repository, item).await;
        if !matches!(access_result, AccessResult::Unavailable(_)) {
            return access_result;
        }
        let identity = Principal::of(origin).identity;
        let outage_grants = &self.authorizer.outage_grants;
        let cover = outage_grants.check_stale_access(
            &repository,
            StaleTerms {
                is_public_only: false,
                awaits_last_resort: false,
                may_resolve_directly: false,
                policy: self.policy,
                has_node_identity: false,
            },
            identity,
            Some(item.fact_subject()),
            item.digest,
        );
        let StaleAccess::Granted(fact) = cover.await else {
            return access_result;
        };
        let (length, headers) = match fact.value() {
            Some(FactValue::Manifest(it)) => (
                it.length,
                default_manifest_headers(&it.digest, it.media_type),
            ),
            Some(FactValue::Blob(_, length)) => (*length, HeaderMap::new()),
            other => panic!("{other:?}"),
        };
        AccessResult::Granted { length, headers }
    }

    fn show_byte(&self, client: &[(&str, &str)], name: &str) {
        let client = Principal::of(&origin("http://x/", client));
        let readers = &self.authorizer.blob_grants;
        readers.record_read_and_take_deferred(&self.repository(name), &client, Instant::now());
    }

    /// Gives a manifest to a client that is known to read blobs.
    fn show_manifest(&self, client: &[(&str, &str)], name: &str, letter: char, size: u64) {
        self.show_byte(client, name);
        let body = darter_testing::manifest_of_layer(digest(letter), size);
        let client = origin("http://x/", client);
        let content_type = "application/vnd.oci.image.manifest.v1+json";
        let manifest = self.authorizer.record_manifest_blob_grants(
            &self.repository(name),
            &client,
            content_type,
            body.as_bytes(),
            Instant::now(),
        );
        let repository = self.repository(name);
        let principal = Principal::of(&client);
        let image = darter_common::hash::sha256(&body);
        let authorizer = &self.authorizer;
        authorizer.record_served(&repository, &principal, Some(image), Instant::now());
        let grants = &authorizer.outage_grants;
        grants.record_children(&repository, principal.identity, image, body.as_bytes());
        assert_eq!(
            manifest.blobs,
            [Descriptor {
                digest: digest(letter),
                size
            }]
        );
    }

    /// Ends a client's rights in the repository `a`, as a refusal does.
    async fn revoke(&self, client: &[(&str, &str)]) {
        let identity = Principal::of(&origin("http://x/", client)).identity;
        self.authorizer
            .revoke(&self.repository("a"), &[identity])
            .await;
    }

    fn request_count(&self) -> usize {
        self.registry.seen().len()
    }
}

/// Serves [`BLOB`] under the digest that ends the path.
fn serve_blob(seen: &SeenRequest) -> ScriptedReply {
    let name = seen.path.split(['/', '?']).find(|it| it.contains(':'));
    let name = ("docker-content-digest", name.unwrap_or_default());
    serve(seen, BLOB, &[name, ("etag", "\"e\"")])
}

/// A registry that accepts only alice.
fn alice_only(seen: &SeenRequest) -> ScriptedReply {
    match seen.header("authorization") {
        Some("Basic alice") if seen.path.contains("/manifests/") => {
            serve(seen, BLOB, &[("content-type", held::IMAGE)])
        }
        Some("Basic alice") => serve_blob(seen),
        Some(_) => ScriptedReply::Say(reply(
            403,
            &[],
            if seen.method == "GET" {
                DENIED_BODY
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

/// Starts an authorizer in front of [`alice_only`]. Storing a status other than 200 overrides the
/// registry's responses.
async fn switchable_registry() -> (AuthorizerFixture, Arc<AtomicU16>) {
    let status = Arc::new(AtomicU16::new(200));
    let scripted = status.clone();
    let fixture = AuthorizerFixture::start(WhenRegistryDown::Seen, move |seen| {
        match scripted.load(Ordering::SeqCst) {
            200 => alice_only(seen),
            status => ScriptedReply::Say(reply(status, &[("retry-after", "9")], b"")),
        }
    });
    (fixture.await, status)
}

fn granted(access_result: &AccessResult) -> u64 {
    match access_result {
        AccessResult::Granted { length, .. } => *length,
        other => panic!("{other:?}"),
    }
}

fn refused(access_result: AccessResult) -> Response<Bytes> {
    match access_result {
        AccessResult::Refused(answer) => answer,
        other => panic!("{other:?}"),
    }
}

/// Advances the clock. It is paused only for that moment, because the registry uses real sockets.
async fn advance_clock(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

// S20
#[tokio::test]
async fn each_client_gets_what_the_registry_would_give_it() {
    let fixture = AuthorizerFixture::start(WhenRegistryDown::Seen, alice_only).await;
    for _ in 0..3 {
        let access_result = fixture.ask(ALICE, "a", 'd').await;
        assert_eq!(granted(&access_result), LENGTH);
        let AccessResult::Granted { headers, .. } = access_result else {
            unreachable!()
        };
        assert_eq!(
            (&headers["etag"], &headers["accept-ranges"]),
            (&"\"e\"".parse().unwrap(), &"bytes".parse().unwrap())
        );
        assert!(!headers.contains_key("content-length"));
        let answer = refused(fixture.ask(BOB, "a", 'd').await);
        assert_eq!(
            (answer.status().as_u16(), &answer.body()[..]),
            (403, DENIED_BODY)
        );
        let answer = refused(fixture.ask(ANONYMOUS, "a", 'd').await);
        assert_eq!(
            (
                answer.status().as_u16(),
                &answer.headers()["www-authenticate"]
            ),
            (401, &"Basic realm=\"r\"".parse().unwrap())
        );
        assert_eq!(
            refused(fixture.ask(&[("cookie", "Basic alice")], "a", 'd').await).status(),
            401
        );
    }
    // One check each, because grants and refusals are cached. A 403 adds a HEAD.
    assert_eq!(fixture.request_count(), 5);
    // Another blob or repository needs its own check.
    fixture.ask(ALICE, "a", 'e').await;
    fixture.ask(ALICE, "b", 'd').await;
    assert_eq!(fixture.request_count(), 7);
    let seen = fixture.registry.seen();
    assert_eq!([&seen[5].method, &seen[6].method], ["GET", "GET"]);
}

#[tokio::test]
async fn one_byte_shows_that_a_repository_is_public() {
    let fixture = AuthorizerFixture::start(WhenRegistryDown::Seen, serve_blob).await;
    for letter in ['d', 'e'] {
        granted(&fixture.ask(ANONYMOUS, "a", letter).await);
    }
    let seen = fixture.registry.seen();
    assert_eq!([&seen[0].method, &seen[1].method], ["GET", "HEAD"]);
}

#[tokio::test]
async fn concurrent_checks_share_one_request() {
    let fixture = AuthorizerFixture::start(WhenRegistryDown::Seen, alice_only).await;
    let access_results = join_all((0..100).map(|_| fixture.ask(ALICE, "a", 'd'))).await;
    assert!(
        access_results
            .iter()
            .all(|access_result| granted(access_result) == LENGTH)
    );
    assert_eq!(fixture.request_count(), 1);
    assert!(fixture.authorizer.in_flight.is_empty());

    // Requests are also coalesced when the result is not cached.
    let fixture = AuthorizerFixture::start(WhenRegistryDown::Seen, |_| {
        ScriptedReply::Say(reply(500, &[], b""))
    })
    .await;
    for access_result in join_all((0..100).map(|_| fixture.ask(ALICE, "a", 'd'))).await {
        assert!(
            matches!(access_result, AccessResult::Unavailable(_)),
            "{access_result:?}"
        );
    }
    assert_eq!(fixture.request_count(), 1);
    fixture.ask(ALICE, "a", 'd').await;
    assert_eq!(fixture.request_count(), 2);
}

#[tokio::test]
async fn a_missing_blob_is_cached_for_five_seconds() {
    let (fixture, status) = switchable_registry().await;
    status.store(404, Ordering::SeqCst);
    let request_count = || fixture.request_count();
    for _ in 0..10 {
        assert_eq!(refused(fixture.ask(ALICE, "a", 'd').await).status(), 404);
    }
    assert_eq!(request_count(), 1);
    // Another client, blob or repository needs its own check.
    for (client, name, letter) in [(BOB, "a", 'd'), (ALICE, "b", 'd'), (ALICE, "a", 'e')] {
        refused(fixture.ask(client, name, letter).await);
    }
    assert_eq!(request_count(), 4);
    // After a push, the manifest grants the blob at once. Otherwise the refusal must expire first.
    status.store(200, Ordering::SeqCst);
    fixture.show_manifest(ALICE, "a", 'e', LENGTH);
    assert_eq!(granted(&fixture.ask(ALICE, "a", 'e').await), LENGTH);
    refused(fixture.ask(ALICE, "a", 'd').await);
    assert_eq!(request_count(), 4);
    advance_clock(REFUSAL_TTL).await;
    assert_eq!(granted(&fixture.ask(ALICE, "a", 'd').await), LENGTH);
    assert_eq!(request_count(), 5);
}

/// Nexus fetches the layer even before it answers a HEAD.
#[tokio::test]
async fn a_slow_check_gives_way_to_the_request_under_deny() {
    let fixture =
        AuthorizerFixture::start(WhenRegistryDown::Deny, |_| ScriptedReply::Hang(Vec::new())).await;
    fixture.show_manifest(ALICE, "a", 'd', 5);
    advance_clock(GRANT_TTL).await;
    let mut pending = std::pin::pin!(fixture.ask(ALICE, "a", 'd'));
    while fixture.request_count() == 0 {
        tokio::select! {
            _ = &mut pending => panic!("it was answered"),
            () = tokio::task::yield_now() => {}
        }
    }
    // No more data will arrive, so the clock can jump to the next timer.
    tokio::time::pause();
    let began = Instant::now();
    let access_result = pending.await;
    assert!(
        began.elapsed() < 2 * KNOWN_CONTENT_TIMEOUT,
        "timers are rounded up"
    );
    assert!(
        matches!(access_result, AccessResult::MustForward),
        "{access_result:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn revocation_takes_effect_within_a_minute() {
    darter_testing::frozen(async {
        let (fixture, status) = switchable_registry().await;
        fixture.ask(ALICE, "a", 'd').await;
        fixture.show_manifest(ALICE, "a", 'e', 5);
        status.store(403, Ordering::SeqCst);
        tokio::time::advance(GRANT_TTL - Duration::from_secs(1)).await;
        granted(&fixture.ask(ALICE, "a", 'd').await);
        granted(&fixture.ask(ALICE, "a", 'e').await);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(refused(fixture.ask(ALICE, "a", 'd').await).status(), 403);
        assert_eq!(refused(fixture.ask(ALICE, "a", 'e').await).status(), 403);
        assert_eq!(fixture.request_count(), 5);
        // A refusal expires sooner.
        status.store(200, Ordering::SeqCst);
        tokio::time::advance(REFUSAL_TTL - Duration::from_secs(1)).await;
        refused(fixture.ask(ALICE, "a", 'd').await);
        assert_eq!(fixture.request_count(), 5);
        tokio::time::advance(Duration::from_secs(1)).await;
        granted(&fixture.ask(ALICE, "a", 'd').await);
    })
    .await;
}

#[tokio::test]
async fn after_a_refusal_a_password_needs_another_byte() {
    let fixture = AuthorizerFixture::start(WhenRegistryDown::Seen, alice_only).await;
    let alice = Principal::of(&origin("http://x/", ALICE));
    let reads = || {
        fixture
            .authorizer
            .blob_grants
            .manifest_grants_cover_blobs(&fixture.repository("a"), &alice)
    };
    granted(&fixture.ask(ALICE, "a", 'd').await);
    assert!(reads());
    fixture.revoke(ALICE).await;
    assert!(!reads());
}

#[tokio::test]
async fn a_manifest_grants_its_blobs_to_its_recipient() {
    let fixture = AuthorizerFixture::start(WhenRegistryDown::Seen, alice_only).await;
    fixture.show_manifest(BOB, "a", 'd', 77);
    let access_result = fixture.ask(BOB, "a", 'd').await;
    assert_eq!((granted(&access_result), fixture.request_count()), (77, 0));
    let AccessResult::Granted { headers, .. } = access_result else {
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
    refused(fixture.ask(BOB, "b", 'd').await);
    refused(fixture.ask(BOB, "a", 'e').await);
    refused(fixture.ask(ANONYMOUS, "a", 'd').await);
    assert_eq!(fixture.request_count(), 5);
    let url = format!("{}/v2/a/blobs/{}?key=1", fixture.base, digest('d'));
    refused(
        fixture
            .authorizer
            .check(
                &origin(&url, BOB),
                &fixture.repository("a"),
                RepositoryItem::blob(digest('d')),
            )
            .await,
    );
    // The registry's length takes precedence over the manifest's.
    granted(&fixture.ask(ALICE, "a", 'd').await);
    fixture.show_manifest(BOB, "a", 'd', 77);
    assert_eq!(granted(&fixture.ask(BOB, "a", 'd').await), LENGTH);
}

#[tokio::test]
async fn when_the_registry_is_down_the_policy_decides() {
    for (policy, seen, unseen) in [
        (WhenRegistryDown::Seen, true, false),
        (WhenRegistryDown::Allow, true, true),
        (WhenRegistryDown::Deny, false, false),
    ] {
        let mut fixture = AuthorizerFixture::start(policy, alice_only).await;
        granted(&fixture.ask(ALICE, "a", 'd').await);
        fixture.show_manifest(ALICE, "a", 'd', LENGTH);
        fixture.show_manifest(ALICE, "b", 'e', 5);
        refused(fixture.ask(BOB, "a", 'd').await);
        fixture.registry.stop().await;
        advance_clock(GRANT_TTL).await;
        for (client, name, letter, allowed) in [
            (ALICE, "a", 'd', seen),
            (ALICE, "b", 'e', seen),
            (BOB, "a", 'd', unseen),
            (ANONYMOUS, "a", 'd', unseen),
            // This blob was never seen in this repository.
            (ALICE, "b", 'd', false),
            (ALICE, "a", 'f', false),
        ] {
            match fixture.ask(client, name, letter).await {
                AccessResult::Granted { length, .. } => {
                    assert!(allowed, "{policy:?} {client:?} {name} {letter}");
                    assert_eq!(length, if name == "a" { LENGTH } else { 5 });
                }
                AccessResult::Unavailable(error) => {
                    assert!(
                        error.error_class().is_outage_or_rate_limit() && !allowed,
                        "{policy:?} {client:?} {name} {letter}: {error}"
                    );
                }
                other => panic!("{other:?}"),
            }
        }
        advance_clock(CREDENTIALS_TTL).await;
        let access_result = fixture.ask(ALICE, "a", 'd').await;
        assert_eq!(
            matches!(access_result, AccessResult::Granted { .. }),
            policy == WhenRegistryDown::Allow,
            "{access_result:?}"
        );
    }
}

#[tokio::test]
async fn server_errors_are_outages_but_refusals_are_not() {
    let (fixture, status) = switchable_registry().await;
    fixture.show_manifest(ALICE, "a", 'd', LENGTH);
    for failure in [500, 503] {
        status.store(failure, Ordering::SeqCst);
        advance_clock(GRANT_TTL).await;
        assert_eq!(granted(&fixture.ask(ALICE, "a", 'd').await), LENGTH);
        assert!(matches!(
            fixture.ask(BOB, "a", 'd').await,
            AccessResult::Unavailable(_)
        ));
    }
    // A rate limit is not a refusal. A client that was never accepted gets the registry's response.
    status.store(429, Ordering::SeqCst);
    advance_clock(Duration::from_secs(9)).await;
    assert_eq!(granted(&fixture.ask(ALICE, "a", 'd').await), LENGTH);
    let AccessResult::Unavailable(error) = fixture.ask(BOB, "a", 'd').await else {
        panic!("he was never let in")
    };
    let UpstreamError::Busy {
        response: Some(answer),
        ..
    } = &*error
    else {
        panic!("{error}")
    };
    assert_eq!(
        (answer.status().as_u16(), &answer.headers()["retry-after"]),
        (429, &"9".parse().unwrap())
    );
    advance_clock(Duration::from_secs(9)).await;
    // A refused client no longer counts as seen.
    status.store(403, Ordering::SeqCst);
    advance_clock(REFUSAL_TTL).await;
    refused(fixture.ask(ALICE, "a", 'd').await);
    fixture.revoke(ALICE).await;
    status.store(500, Ordering::SeqCst);
    advance_clock(REFUSAL_TTL).await;
    assert!(matches!(
        fixture.ask(ALICE, "a", 'd').await,
        AccessResult::Unavailable(_)
    ));
}

#[tokio::test]
async fn a_filtered_address_is_not_an_outage() {
    let registry = ScriptedServer::start(alice_only).await;
    // The loopback registry is not configured, so the dial filter refuses it.
    let authorizer = authorizer(upstream_with(&[]).0);
    let repository = Repository {
        registry: registry.url("").parse().unwrap(),
        name: "a".to_owned(),
        when_registry_down: WhenRegistryDown::Allow,
    };
    let body = darter_testing::manifest_of_layer(digest('d'), 5);
    let content_type = "application/vnd.oci.image.manifest.v1+json";
    authorizer.record_manifest_blob_grants(
        &repository,
        &origin("http://x/", ANONYMOUS),
        content_type,
        body.as_bytes(),
        Instant::now(),
    );
    let access_result = authorizer
        .check(
            &origin(&registry.url("/v2/a/blobs/d"), ALICE),
            &repository,
            RepositoryItem::blob(digest('d')),
        )
        .await;
    assert!(
        matches!(&access_result, AccessResult::MustForward),
        "{access_result:?}"
    );
    assert_eq!(registry.connections(), 0);
}

#[tokio::test]
async fn a_refused_range_leaves_the_client_to_the_registry() {
    for status in [400, 403, 405, 406, 416] {
        let fixture =
            AuthorizerFixture::start(WhenRegistryDown::Seen, move |seen| match seen.range() {
                Some(_) => ScriptedReply::Say(reply(status, &[], b"")),
                None => serve_blob(seen),
            })
            .await;
        let access_result = fixture.ask(ALICE, "a", 'd').await;
        assert!(
            matches!(access_result, AccessResult::MustForward),
            "{status}"
        );
    }
}

/// Harbor's proxy cache answers so for a blob that it has not stored yet.
#[tokio::test]
async fn a_head_does_not_overrule_a_get() {
    let fixture = AuthorizerFixture::start(WhenRegistryDown::Seen, |seen| match &*seen.method {
        "HEAD" => ScriptedReply::Say(reply(404, &[], b"")),
        _ => ScriptedReply::Close(reply(200, &[("transfer-encoding", "chunked")], b"")),
    })
    .await;
    let access_result = fixture.ask(ALICE, "a", 'd').await;
    assert!(
        matches!(access_result, AccessResult::MustForward),
        "{access_result:?}"
    );
}

#[tokio::test]
async fn a_blob_is_checked_with_a_one_byte_get() {
    for status in [405, 501] {
        let fixture = AuthorizerFixture::start(WhenRegistryDown::Seen, move |seen| {
            match seen.method.as_str() {
                "HEAD" => ScriptedReply::Say(reply(status, &[("content-length", "0")], b"")),
                _ => serve_blob(seen),
            }
        })
        .await;
        assert_eq!(granted(&fixture.ask(ALICE, "a", 'd').await), LENGTH);
        assert_eq!(
            fixture.registry.seen()[0].header("range"),
            Some("bytes=0-0")
        );
    }
    // A URL that is signed for GET. The credentials stay with the registry.
    let store = ScriptedServer::start(|seen| match seen.method.as_str() {
        "HEAD" => ScriptedReply::Say(reply(403, &[("content-length", "0")], b"")),
        _ => serve_blob(seen),
    })
    .await;
    let to = store.url(&format!("/signed/{}", digest('d')));
    let fixture = AuthorizerFixture::start(WhenRegistryDown::Seen, move |seen| {
        match seen.header("authorization") {
            Some(_) => ScriptedReply::Say(reply(307, &[("location", &to)], b"")),
            None => ScriptedReply::Say(reply(401, &[], b"")),
        }
    })
    .await;
    assert_eq!(granted(&fixture.ask(ALICE, "a", 'd').await), LENGTH);
    assert!(
        store
            .seen()
            .iter()
            .all(|seen| seen.header("authorization").is_none())
    );
    assert_eq!(
        refused(fixture.ask(ANONYMOUS, "a", 'd').await).status(),
        401
    );
}

#[tokio::test]
async fn unknown_length_or_other_content_passes_through() {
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
        let fixture = AuthorizerFixture::start(WhenRegistryDown::Seen, move |_| {
            ScriptedReply::Close(bytes.clone())
        })
        .await;
        let access_result = fixture.ask(ALICE, "a", 'd').await;
        // The HTTP client already rejects a non-numeric length.
        let broken = headers[0].1 == "ten" && matches!(access_result, AccessResult::Unavailable(_));
        assert!(
            broken || matches!(access_result, AccessResult::MustForward),
            "{headers:?} {access_result:?}"
        );
    }
}

// S17
