//! Grants from manifests that the swarm serves: their scope, their lifetime and outages.

use super::*;

const IMAGE: &str = "application/vnd.oci.image.manifest.v1+json";

impl AuthorizerFixture {
    fn manifest(&self, who: &[(&str, &str)], letter: char) -> BlobOrigin {
        origin(
            &format!("{}/v2/a/manifests/{}", self.base, digest(letter)),
            who,
        )
    }

    async fn ask_manifest(&self, who: &[(&str, &str)], letter: char) -> AccessVerdict {
        self.authorizer
            .blob(
                &self.manifest(who, letter),
                &self.repository("a"),
                &digest(letter),
            )
            .await
    }

    fn hold_manifest(&self, who: &[(&str, &str)], letter: char, listed: char) {
        let body = format!(
            r#"{{"layers":[{{"digest":"{}","size":5}}]}}"#,
            digest(listed)
        );
        let (origin, repository) = (self.manifest(who, letter), self.repository("a"));
        self.authorizer.note_held_manifest(
            &origin,
            &repository,
            &digest(letter),
            IMAGE,
            body.as_bytes(),
        );
    }
}

/// Reading the manifest at the last moment must not extend the grant by a minute.
#[tokio::test]
async fn a_held_manifest_speaks_no_longer_than_the_registry_did() {
    let (front, status) = moody().await;
    granted(&front.ask_manifest(ALICE, 'd').await);
    status.store(403, Ordering::SeqCst);
    pass(YES - Duration::from_secs(1)).await;
    front.hold_manifest(ALICE, 'd', 'e');
    granted(&front.ask(ALICE, "a", 'e').await);
    // A manifest that the client was not granted grants nothing.
    front.hold_manifest(BOB, 'd', 'f');
    assert_eq!(refused(front.ask(BOB, "a", 'f').await).status(), 403);
    pass(Duration::from_secs(1)).await;
    assert_eq!(refused(front.ask(ALICE, "a", 'e').await).status(), 403);
}

/// A runtime resolves a tag with HEAD and then requests that manifest, which the HEAD has already
/// authorized.
#[tokio::test]
async fn what_a_tag_was_said_to_mean_may_be_had_by_him_who_was_told() {
    let front = AuthorizerFixture::start(WhenRegistryDown::Seen, alices).await;
    let mut said = HeaderMap::new();
    said.insert(
        "docker-content-digest",
        digest('d').to_string().parse().unwrap(),
    );
    said.insert("content-length", LENGTH.into());
    said.insert("content-type", IMAGE.parse().unwrap());
    let alice = front.manifest(ALICE, 'd').headers;
    front
        .authorizer
        .saw_manifest_head(&front.repository("a"), &alice, &said);
    match front.ask_manifest(ALICE, 'd').await {
        AccessVerdict::Granted { length, headers } => {
            assert!(length == LENGTH && headers[CONTENT_TYPE] == IMAGE);
        }
        other => panic!("{other:?}"),
    }
    assert_eq!(front.questions(), 0);
    assert!(
        !matches!(
            front.ask_manifest(BOB, 'd').await,
            AccessVerdict::Granted { .. }
        ),
        "it was not said to him"
    );
    granted(&front.ask(ALICE, "a", 'd').await);
    assert!(front.questions() >= 2, "nor of the blob of that digest");
}

#[tokio::test]
async fn every_warning_of_the_registry_is_said_again() {
    let warnings = ["299 - \"a\"", "299 - \"b\""];
    let front = AuthorizerFixture::start(WhenRegistryDown::Seen, move |_| {
        let headers = [
            ("content-length", "5"),
            ("warning", warnings[0]),
            ("warning", warnings[1]),
        ];
        ScriptedReply::Say(reply(200, &headers, b""))
    })
    .await;
    let AccessVerdict::Granted { headers, .. } = front.ask(ALICE, "a", 'd').await else {
        panic!("not granted")
    };
    assert!(
        headers.get_all("warning").iter().eq(warnings),
        "{headers:?}"
    );
}

/// A registry need not serve a manifest as a blob, so one grant does not imply the other.
#[tokio::test]
async fn a_manifest_and_a_blob_of_one_digest_are_two_questions() {
    let front = AuthorizerFixture::start(WhenRegistryDown::Seen, alices).await;
    granted(&front.ask_manifest(ALICE, 'd').await);
    granted(&front.ask(ALICE, "a", 'd').await);
    assert_eq!(front.questions(), 2);
}

#[tokio::test]
async fn while_the_registry_is_down_a_manifest_has_no_type_and_names_its_blobs_to_whom_is_let_in() {
    for (policy, alice, bob) in [
        (WhenRegistryDown::Seen, true, false),
        (WhenRegistryDown::Allow, true, true),
        (WhenRegistryDown::Deny, false, false),
    ] {
        let mut front = AuthorizerFixture::start(policy, alices).await;
        granted(&front.ask_manifest(ALICE, 'd').await);
        front.registry.stop().await;
        pass(YES).await;
        for (who, may) in [(ALICE, alice), (BOB, bob)] {
            match front.ask_manifest(who, 'd').await {
                AccessVerdict::Granted { length, headers } => {
                    assert!(may && length == LENGTH, "{policy:?} {who:?}");
                    assert!(!headers.contains_key(CONTENT_TYPE));
                }
                other => assert!(
                    !may && matches!(other, AccessVerdict::Unavailable(_)),
                    "{policy:?} {who:?} {other:?}"
                ),
            }
            front.hold_manifest(who, 'd', 'e');
            let verdict = front.ask(who, "a", 'e').await;
            assert_eq!(
                matches!(verdict, AccessVerdict::Granted { length: 5, .. }),
                may,
                "{policy:?} {who:?} {verdict:?}"
            );
            assert!(
                matches!(
                    front.ask(who, "b", 'e').await,
                    AccessVerdict::Unavailable(_)
                ),
                "{policy:?} {who:?}"
            );
        }
    }
}
