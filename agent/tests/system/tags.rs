//! With `tag_ttl`, the cluster resolves a tag once and keeps serving it during a registry outage.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use darter_swarm::tags::TagId;
use darter_swarm::wire::{Call, OpeningFrame};
use darter_testing::{FakeRegistry, ScriptedReply, ScriptedServer, SeenRequest, digest, reply};
use darter_tools::client::MANIFEST_TYPE;
use darter_transport::IncomingStream;
use futures_util::future::join_all;
use http::{Method, StatusCode};
use serde_json::json;

use crate::member::TestMember;
use crate::stage::{KIB, Stage, StagePlan, run};
use crate::wire::{self, RequestPath};

const AGENTS: usize = 4;
const TAG: &str = "/v2/team/app/manifests/latest";
const ALICE: [(&str, &str); 2] = [("authorization", "Basic alice"), ("accept", MANIFEST_TYPE)];

/// Starts agents and a registry that authorizes alice. Its tags are cached for an hour.
async fn start(agents: usize) -> (Stage, ScriptedServer) {
    let mut stage = Stage::start(StagePlan {
        agents,
        layers: vec![64 * KIB],
        tls: false,
        ..StagePlan::default()
    })
    .await;
    let store = FakeRegistry::default();
    let answer = move |seen: &SeenRequest| match seen.header("authorization") {
        Some("Basic alice") => store.answer(seen),
        _ => ScriptedReply::Say(reply(
            401,
            &[("www-authenticate", "Basic realm=\"r\"")],
            b"",
        )),
    };
    let registry = stage.origin(answer).await;
    let policy = json!({"insecure_http": true, "tag_ttl": "1h"});
    stage
        .restart_all(|config| config["registries"][registry.address.to_string()] = policy.clone())
        .await;
    (stage, registry)
}

/// Pushes a new image under a tag and returns its manifest.
async fn push(way: &RequestPath, tag: &str, number: &str) -> Bytes {
    let manifest = json!({
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPE,
        "layers": [],
        "annotations": {"n": number},
    });
    let manifest = Bytes::from(manifest.to_string());
    let headers = [ALICE[0], ("content-type", MANIFEST_TYPE)];
    let pushed = wire::send_body(way, Method::PUT, tag, &headers, manifest.clone()).await;
    assert_eq!(pushed.status, StatusCode::CREATED);
    manifest
}

/// Counts the registry's requests with this method, either for the tag or for manifests by digest.
fn asked(registry: &ScriptedServer, method: &str, tag: bool) -> usize {
    registry
        .seen()
        .iter()
        .filter(|seen| seen.method == method && (seen.path == TAG) == tag)
        .count()
}

async fn gets(stage: &Stage, to: SocketAddr, at: usize, manifest: &Bytes) {
    let answer = wire::get(&stage.way(at, to), TAG, &ALICE).await;
    let log = || stage.agent(at).log_tail();
    assert_eq!(answer.status, StatusCode::OK, "{at}: {}", log());
    assert_eq!(
        answer.header("docker-content-digest"),
        digest("sha256", manifest),
        "{at}: {}",
        log()
    );
    assert_eq!(answer.header("content-type"), MANIFEST_TYPE);
    assert!(answer.whole().await == manifest, "{at}");
}

#[tokio::test(start_paused = true)]
async fn a_tag_is_resolved_once_and_survives_a_registry_outage() {
    let (mut stage, mut registry) = start(AGENTS).await;
    let to = registry.address;
    let first = push(&RequestPath::To(to, None), TAG, "1").await;

    join_all((0..AGENTS).map(|at| gets(&stage, to, at, &first))).await;
    for at in 0..AGENTS {
        gets(&stage, to, at, &first).await;
    }
    assert_eq!(
        (
            asked(&registry, "HEAD", true),
            asked(&registry, "GET", true)
        ),
        (0, 1),
        "{}",
        stage.logs()
    );
    assert_eq!(
        ["HEAD", "GET"].map(|method| asked(&registry, method, false)),
        [0, AGENTS - 1],
        "one GET authorizes the client of each other agent: {}",
        stage.logs()
    );
    assert_eq!(
        stage.sum("darter_tags_known_total").await,
        2 * AGENTS as u64 - 1
    );

    // The cache does not bypass authorization, and a push through one agent is visible through all.
    for at in 0..AGENTS {
        let refused = wire::get(&stage.way(at, to), TAG, &[("accept", MANIFEST_TYPE)]).await;
        assert_eq!(refused.status, StatusCode::UNAUTHORIZED, "{at}");
    }
    let second = push(&stage.way(1, to), TAG, "2").await;
    for at in 0..AGENTS {
        gets(&stage, to, at, &second).await;
    }
    assert_eq!(
        (
            asked(&registry, "HEAD", true),
            asked(&registry, "GET", true)
        ),
        (0, 2),
        "{}",
        stage.logs()
    );

    // The tag survives an outage while the agents, including its homes, die one by one.
    registry.stop().await;
    for dead in 0..AGENTS {
        for at in dead..AGENTS {
            gets(&stage, to, at, &second).await;
        }
        let other = wire::get(&stage.way(dead, to), "/v2/team/app/manifests/other", &ALICE).await;
        assert_eq!(other.status, StatusCode::SERVICE_UNAVAILABLE);
        stage.kill(dead).await;
    }
}

/// The tag is overwritten directly at the registry, so the agents cannot notice.
#[tokio::test(start_paused = true)]
async fn a_client_or_operator_can_refresh_a_tag() {
    let (stage, registry) = start(3).await;
    let to = registry.address;
    let before = push(&RequestPath::To(to, None), TAG, "1").await;
    for at in 0..3 {
        gets(&stage, to, at, &before).await;
    }
    let second = push(&RequestPath::To(to, None), TAG, "2").await;
    gets(&stage, to, 0, &before).await;
    let anew = [ALICE[0], ALICE[1], ("cache-control", "no-cache")];
    assert!(wire::get(&stage.way(0, to), TAG, &anew).await.whole().await == second);
    for at in 0..3 {
        gets(&stage, to, at, &second).await;
    }
    let third = push(&RequestPath::To(to, None), TAG, "3").await;
    gets(&stage, to, 1, &second).await;
    let said = run(
        stage.agent(2),
        &["forget", &format!("{to}/team/app:latest")],
    )
    .await;
    assert!(said.status.success(), "{said:?}");
    for at in 0..3 {
        gets(&stage, to, at, &third).await;
    }
}

/// A tag's home may ignore tag calls. The caller then acts as the tag's home for a while.
#[tokio::test(start_paused = true)]
async fn a_tag_is_resolved_once_if_its_home_is_unresponsive() {
    let (stage, registry) = start(1).await;
    let member = Arc::new(TestMember::join(&stage, 0).await);
    let dropped = Arc::new(AtomicUsize::new(0));
    let drops = dropped.clone();
    let _serving = member.serve(
        move |member,
              IncomingStream {
                  peer, mut stream, ..
              }| {
            let drops = drops.clone();
            async move {
                match stream.receive::<OpeningFrame>().await? {
                    Some(OpeningFrame::Call(Call::AskTag { .. } | Call::TellTag { .. })) => {
                        _ = drops.fetch_add(1, Ordering::SeqCst)
                    }
                    Some(OpeningFrame::Call(call)) => {
                        stream.send(&member.answer(peer, call).await).await?
                    }
                    _ => {}
                }
                Ok(())
            }
        },
    );
    // Each of the two members is the home of about half of all tags.
    let origin = format!("http://{}", registry.address);
    let is_home =
        |number: &u32| member.is_home(TagId::new(&origin, "team/app", &format!("old-{number}")));
    let path = format!(
        "/v2/team/app/manifests/old-{}",
        (0..).find(is_home).unwrap()
    );
    let manifest = push(&RequestPath::To(registry.address, None), &path, "1").await;
    let way = stage.way(0, registry.address);
    for _ in 0..2 {
        let answer = wire::get(&way, &path, &ALICE).await;
        assert_eq!(answer.status, StatusCode::OK, "{}", stage.logs());
        assert!(answer.whole().await == manifest);
        let asked = registry
            .seen()
            .iter()
            .filter(|seen| seen.path == path && seen.method != "PUT")
            .count();
        assert_eq!(asked, 1);
    }
    assert_eq!(
        dropped.load(Ordering::SeqCst),
        1,
        "it is not asked again at once"
    );
    assert_eq!(
        stage.sum("darter_isolations_total").await,
        0,
        "and not blamed"
    );
}

/// Mirror clients name no scheme, so the agent knows their registry by HTTPS.
#[tokio::test(start_paused = true)]
async fn a_push_over_http_updates_the_tag_for_mirror_clients_and_the_reverse() {
    let (stage, registry) = start(1).await;
    let proxy = (stage.way(0, registry.address), TAG.to_owned());
    let mirror = (stage.mirror(0), format!("{TAG}?ns={}", registry.address));
    for (number, (way, path)) in [("1", &proxy), ("2", &proxy), ("3", &mirror)] {
        let manifest = push(way, path, number).await;
        for (way, path) in [&proxy, &mirror] {
            let served = wire::get(way, path, &ALICE).await.whole().await;
            assert_eq!(served, manifest, "{path}");
        }
    }
}
