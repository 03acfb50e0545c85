//! Grants from manifests that the swarm serves: their scope, their lifetime and outages.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use super::*;
use darter_swarm::tags::ManifestInfo;

pub(super) const IMAGE: &str = "application/vnd.oci.image.manifest.v1+json";

impl AuthorizerFixture {
    fn manifest(&self, client: &[(&str, &str)], letter: char) -> UpstreamRequest {
        origin(
            &format!("{}/v2/a/manifests/{}", self.base, digest(letter)),
            client,
        )
    }

    async fn ask_manifest(&self, client: &[(&str, &str)], letter: char) -> AccessResult {
        let item = RepositoryItem::manifest(digest(letter));
        self.check(&self.manifest(client, letter), "a", item).await
    }

    fn hold_manifest(&self, client: &[(&str, &str)], letter: char, listed: char) {
        let body = darter_testing::manifest_of_layer(digest(listed), 5);
        let origin = self.manifest(client, letter);
        let repository = self.repository("a");
        self.authorizer.record_cached_manifest_blob_grants(
            &repository,
            &origin,
            digest(letter),
            IMAGE,
            body.as_bytes(),
        );
    }
}

/// Reading the manifest at the last moment must not extend the grant by a minute.
#[tokio::test(start_paused = true)]
async fn a_cached_manifest_does_not_extend_its_grant() {
    darter_testing::frozen(async {
        let (fixture, status) = switchable_registry().await;
        granted(&fixture.ask_manifest(ALICE, 'd').await);
        status.store(403, Ordering::SeqCst);
        tokio::time::advance(GRANT_TTL - Duration::from_secs(1)).await;
        fixture.show_byte(ALICE, "a");
        fixture.hold_manifest(ALICE, 'd', 'e');
        granted(&fixture.ask(ALICE, "a", 'e').await);
        // A manifest that the client was not granted grants nothing.
        fixture.hold_manifest(BOB, 'd', 'f');
        assert_eq!(refused(fixture.ask(BOB, "a", 'f').await).status(), 403);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(refused(fixture.ask(ALICE, "a", 'e').await).status(), 403);
    })
    .await;
}

/// A runtime resolves a tag with HEAD and then requests that manifest, which the HEAD has already
/// authorized.
#[tokio::test]
async fn resolving_a_tag_grants_its_manifest() {
    let fixture = AuthorizerFixture::start(WhenRegistryDown::Seen, alice_only).await;
    let mut response_headers = HeaderMap::new();
    response_headers.insert(
        "docker-content-digest",
        digest('d').to_string().parse().unwrap(),
    );
    response_headers.insert("content-length", LENGTH.into());
    response_headers.insert("content-type", IMAGE.parse().unwrap());
    let alice = fixture.manifest(ALICE, 'd');
    let manifest_info = darter_swarm::tags::ManifestInfo {
        digest: digest('d'),
        media_type: darter_swarm::tags::ManifestType::OciImage,
        length: LENGTH,
    };
    fixture.authorizer.record_manifest_head(
        &fixture.repository("a"),
        &alice,
        manifest_info,
        &response_headers,
        Instant::now(),
    );
    match fixture.ask_manifest(ALICE, 'd').await {
        AccessResult::Granted { length, headers } => {
            assert!(length == LENGTH && headers[CONTENT_TYPE] == IMAGE);
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(fixture.request_count(), 0);
    assert!(
        !matches!(
            fixture.ask_manifest(BOB, 'd').await,
            AccessResult::Granted { .. }
        ),
        "it was not said to him"
    );
    granted(&fixture.ask(ALICE, "a", 'd').await);
    assert!(
        fixture.request_count() >= 2,
        "nor of the blob of that digest"
    );
}

#[tokio::test]
async fn all_registry_warnings_are_forwarded() {
    let warnings = ["299 - \"a\"", "299 - \"b\""];
    let fixture = AuthorizerFixture::start(WhenRegistryDown::Seen, move |_| {
        let headers = [
            ("content-length", "500000"),
            ("warning", warnings[0]),
            ("warning", warnings[1]),
        ];
        ScriptedReply::Say(reply(200, &headers, b""))
    })
    .await;
    let AccessResult::Granted { headers, .. } = fixture.ask(ALICE, "a", 'd').await else {
        panic!("not granted")
    };
    assert!(
        headers.get_all("warning").iter().eq(warnings),
        "{headers:?}"
    );
}

/// A registry need not serve a manifest as a blob, so one grant does not imply the other.
#[tokio::test]
async fn manifest_and_blob_grants_are_separate() {
    let fixture = AuthorizerFixture::start(WhenRegistryDown::Seen, alice_only).await;
    granted(&fixture.ask_manifest(ALICE, 'd').await);
    granted(&fixture.ask(ALICE, "a", 'd').await);
    assert_eq!(fixture.request_count(), 2);
}

#[tokio::test]
async fn outage_policy_covers_manifests_and_their_blobs() {
    for (policy, alice, bob) in [
        (WhenRegistryDown::Seen, true, false),
        (WhenRegistryDown::Allow, true, true),
        (WhenRegistryDown::Deny, false, false),
    ] {
        let mut fixture = AuthorizerFixture::start(policy, alice_only).await;
        fixture.show_byte(ALICE, "a");
        granted(&fixture.ask_manifest(ALICE, 'd').await);
        fixture.registry.stop().await;
        advance_clock(GRANT_TTL).await;
        for (client, allowed) in [(ALICE, alice), (BOB, bob)] {
            match fixture.ask_manifest(client, 'd').await {
                AccessResult::Granted { length, headers } => {
                    assert!(allowed && length == LENGTH, "{policy:?} {client:?}");
                    assert_eq!(headers[CONTENT_TYPE], IMAGE);
                }
                other => assert!(
                    !allowed && matches!(other, AccessResult::Unavailable(_)),
                    "{policy:?} {client:?} {other:?}"
                ),
            }
            fixture.hold_manifest(client, 'd', 'e');
            let access_result = fixture.ask(client, "a", 'e').await;
            assert_eq!(
                matches!(access_result, AccessResult::Granted { length: 5, .. }),
                allowed,
                "{policy:?} {client:?} {access_result:?}"
            );
            assert!(
                matches!(
                    fixture.ask(client, "b", 'e').await,
                    AccessResult::Unavailable(_)
                ),
                "{policy:?} {client:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_refusal_outweighs_an_older_grant_of_another_node() {
    let (fixture, status) = switchable_registry().await;
    let granted_at = Instant::now();
    status.store(403, Ordering::SeqCst);
    refused(fixture.ask(ALICE, "a", 'e').await);
    fixture.revoke(ALICE).await;
    let manifest_info = ManifestInfo {
        digest: digest('d'),
        media_type: ManifestType::OciImage,
        length: LENGTH,
    };
    let repository = fixture.repository("a");
    let alice = fixture.manifest(ALICE, 'd');
    fixture.authorizer.record_grant_from_peer(
        &repository,
        &alice,
        manifest_info,
        granted_at,
        false,
    );
    refused(fixture.ask_manifest(ALICE, 'd').await);
}

#[tokio::test]
async fn clients_of_one_repository_displace_none_of_another() {
    let (fixture, status) = switchable_registry().await;
    fixture.show_manifest(ALICE, "a", 'd', 5);
    for job in 0..5000 {
        fixture.show_manifest(&[("x-job", &job.to_string())], "b", 'e', 5);
    }
    advance_clock(GRANT_TTL).await;
    status.store(500, Ordering::SeqCst);
    assert_eq!(granted(&fixture.ask(ALICE, "a", 'd').await), 5);
}

#[tokio::test]
async fn a_long_refusal_is_not_cached() {
    let long = |seen: &SeenRequest| {
        let body = if seen.method == "GET" { 60_000 } else { 0 };
        ScriptedReply::Say(reply(404, &[], &vec![b'x'; body]))
    };
    let fixture = AuthorizerFixture::start(WhenRegistryDown::Seen, long).await;
    for requests in [1, 2] {
        assert_eq!(
            refused(fixture.ask(ALICE, "a", 'd').await).body().len(),
            60_000
        );
        assert_eq!(fixture.request_count(), requests);
    }
}

#[tokio::test]
async fn a_token_counts_until_it_expires_and_displaces_no_password() {
    let (fixture, status) = switchable_registry().await;
    fixture.show_manifest(ALICE, "a", 'd', 5);
    let token = |expires: u64| {
        let claims = URL_SAFE_NO_PAD.encode(format!(r#"{{"sub":"bob","exp":{expires}}}"#));
        format!("Bearer e30.{claims}.c2ln")
    };
    for number in 0..2000 {
        fixture.show_manifest(&[("authorization", &token(u64::MAX - number))], "a", 'd', 5);
    }
    for expires in [1, u64::MAX] {
        fixture.show_manifest(&[("authorization", &token(expires))], "b", 'd', 5);
    }
    advance_clock(GRANT_TTL).await;
    status.store(500, Ordering::SeqCst);
    granted(&fixture.ask(ALICE, "a", 'd').await);
    for (expires, is_served) in [(1, false), (u64::MAX, true)] {
        let access_result = fixture
            .ask(&[("authorization", &token(expires))], "b", 'd')
            .await;
        assert_eq!(
            matches!(access_result, AccessResult::Granted { .. }),
            is_served
        );
    }
}

#[tokio::test]
async fn a_sign_in_page_is_no_grant() {
    for kind in ["text/html; charset=utf-8", "text/plain", "application/json"] {
        let page = move |seen: &SeenRequest| serve(seen, BLOB, &[("content-type", kind)]);
        let mut fixture = AuthorizerFixture::start(WhenRegistryDown::Seen, page).await;
        fixture.show_manifest(ALICE, "a", 'd', LENGTH);
        for access_result in [
            fixture.ask(BOB, "a", 'd').await,
            fixture.ask_manifest(BOB, 'e').await,
        ] {
            assert!(
                matches!(access_result, AccessResult::MustForward),
                "{access_result:?}"
            );
        }
        fixture.registry.stop().await;
        let access_result = fixture.ask(BOB, "a", 'd').await;
        assert!(
            matches!(access_result, AccessResult::Unavailable(_)),
            "{access_result:?}"
        );
    }
}
