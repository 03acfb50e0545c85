//! With `manifest_ttl`, a grant counts on all agents: briefly, and only for equal credentials.

use super::*;

const GRANT_TTL: Duration = Duration::from_secs(5);
const ALICE: [(&str, &str); 2] = [("authorization", "Basic alice"), ("accept", IMAGE)];

/// Starts one agent per secret.
async fn sharing(secrets: &[&str]) -> TagCluster {
    let grants = secrets
        .iter()
        .map(|secret| GrantSharing::new(GRANT_TTL, secret.as_bytes()));
    TagCluster::with_grants(grants, WhenRegistryDown::Seen, |_| TagTtls::default()).await
}

fn by_digest(number: u8) -> String {
    format!("/v2/a/b/manifests/{}", digest(number))
}

#[tokio::test]
async fn a_grant_is_shared_until_it_expires() {
    let cluster = sharing(&["s"; 3]).await;
    for agent in &cluster.agents {
        agent.assert_gets("Basic alice", 0).await;
    }
    assert_eq!(cluster.request_counts(), (1, 0));
    cluster.behaviour.image.store(1, Ordering::SeqCst);
    cluster.agents[1].assert_gets("Basic alice", 0).await;
    advance_clock(GRANT_TTL).await;
    for agent in cluster.agents.iter().rev() {
        agent.assert_gets("Basic alice", 1).await;
    }
    assert_eq!(cluster.request_counts(), (2, 0));
}

#[tokio::test]
async fn a_manifest_by_digest_is_authorized_once_per_method() {
    // A grant from a HEAD covers no GET.
    for methods in [["GET", "HEAD"], ["HEAD", "GET"]] {
        let cluster = sharing(&["s"; 3]).await;
        for agent in &cluster.agents {
            for method in methods {
                let (status, headers, _) = agent.ask(method, &by_digest(0), &ALICE).await;
                assert_eq!(status, StatusCode::OK);
                assert_eq!(headers["content-type"], IMAGE);
                assert_eq!(headers["content-length"], manifest(0).len().to_string());
            }
        }
        assert_eq!(cluster.request_counts(), (0, 2));
    }
}

#[tokio::test]
async fn agents_with_different_secrets_hash_credentials_differently() {
    let cluster = sharing(&["s", "t"]).await;
    for agent in &cluster.agents {
        agent.assert_gets("Basic alice", 0).await;
    }
    assert_eq!(cluster.request_counts(), (2, 0));
}

#[tokio::test]
async fn a_shared_grant_ends_a_minute_after_the_registry_request() {
    let cluster = sharing(&["s"; 2]).await;
    cluster.agents[0].assert_gets("Basic alice", 0).await;
    advance_clock(SECOND * 2).await;
    cluster.agents[1].assert_gets("Basic alice", 0).await;
    for (later, requests) in [(SECOND * 50, 0), (SECOND * 8, 1)] {
        advance_clock(later).await;
        let (_, _, body) = cluster.agents[1].ask("GET", &by_digest(0), &ALICE).await;
        assert_eq!(body, manifest(0));
        assert_eq!(cluster.request_counts(), (1, requests));
    }
}

#[tokio::test]
async fn pushes_deletions_and_no_cache_bypass_shared_grants() {
    let cluster = sharing(&["s"; 2]).await;
    let [first, second] = &cluster.agents[..] else {
        unreachable!()
    };
    first.assert_gets("Basic alice", 0).await;
    second.ask("PUT", TAG, &ALICE).await;
    first.assert_gets("Basic alice", 1).await;

    cluster.behaviour.image.store(2, Ordering::SeqCst);
    let no_cache = [ALICE[0], ALICE[1], ("cache-control", "no-cache")];
    assert_eq!(second.ask("GET", TAG, &no_cache).await.2, manifest(2));

    first.ask("HEAD", &by_digest(1), &ALICE).await;
    second.ask("DELETE", &by_digest(1), &ALICE).await;
    second.ask("HEAD", &by_digest(1), &ALICE).await;
    assert_eq!(cluster.request_counts().1, 2);
}

#[tokio::test(start_paused = true)]
async fn a_grant_of_the_outage_policy_is_not_shared() {
    crate::tests::support::bound_clock_jumps();
    let cluster = sharing(&["s"; 2]).await;
    let path = by_digest(0);
    cluster.agents[0].assert_gets("Basic alice", 0).await;
    tokio::time::advance(SECOND * 60).await;
    cluster.behaviour.down.store(true, Ordering::SeqCst);
    for path in [TAG, &path] {
        assert_eq!(
            cluster.agents[0].ask("GET", path, &ALICE).await.0,
            200,
            "{path}"
        );
    }
    // The second agent asks the registry, instead of taking that for its grant.
    cluster.behaviour.down.store(false, Ordering::SeqCst);
    for path in [TAG, &path] {
        let before = cluster.request_counts();
        assert_eq!(cluster.agents[1].ask("HEAD", path, &ALICE).await.0, 200);
        assert_ne!(cluster.request_counts(), before, "{path}");
    }
}

#[tokio::test]
async fn a_member_cannot_change_a_manifest_that_is_requested_by_digest() {
    let cluster = sharing(&["s"]).await;
    let name = TagId::new(
        &cluster.registry.server.url(""),
        "a/b",
        &digest(0).to_string(),
    );
    let mut headers = HeaderMap::new();
    headers.insert("authorization", ALICE[0].1.parse().unwrap());
    let accepts = AcceptHash::new([]).with_credential(
        &blake3::derive_key("darter grant key v1", b"s"),
        &name,
        darter_upstream::CredentialHash::new(&headers, &darter_upstream::Auth::default())
            .as_bytes(),
    );
    // The truthful report shows that the agent reads this entry.
    for (number, requests) in [(0, 0), (5, 1)] {
        advance_clock(SECOND).await;
        let news = TagUpdate::Resolved {
            accepts,
            manifest: ManifestInfo {
                digest: digest(number),
                media_type: ManifestType::OciImage,
                length: manifest(number).len() as u64,
            },
            age: Duration::ZERO,
        };
        let member = NodeId::from_bytes([66; 16]);
        cluster
            .home
            .tags
            .lock()
            .unwrap()
            .apply_update(member, name.id_for_grants(), news, now());
        let (_, headers, _) = cluster.agents[0].ask("HEAD", &by_digest(0), &ALICE).await;
        assert_eq!(headers["docker-content-digest"], digest(0).to_string());
        assert_eq!(cluster.request_counts(), (0, requests));
    }
}
