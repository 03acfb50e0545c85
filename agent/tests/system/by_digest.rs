//! The swarm serves manifests by digest, but only to clients that the registry authorizes.

use http::StatusCode;

use crate::stage::{MIB, Stage, StagePlan, private, puller};
use crate::wire;

#[tokio::test(start_paused = true)]
async fn a_manifest_is_served_only_to_authorized_clients() {
    const AGENTS: usize = 3;
    let stage = Stage::start(StagePlan {
        agents: AGENTS,
        layers: vec![MIB],
        registry: private(),
        ..StagePlan::default()
    })
    .await;
    let digest = stage.image.manifest_digest();
    let path = format!("/v2/{}/manifests/{digest}", stage.image.repository());
    let right = puller("right").authorization();
    let wrong = puller("wrong").authorization();
    let allowed = [("authorization", right.as_str())];
    let direct = wire::get(&stage.direct(), &path, &allowed).await;
    let said = ["content-type", "docker-content-digest"].map(|name| direct.header(name).to_owned());
    assert!(direct.whole().await == stage.image.manifest()[..]);
    let before = stage.registry.stats();

    for round in 0..2 {
        for at in 0..AGENTS {
            let reply = wire::get(&stage.through(at), &path, &allowed).await;
            assert_eq!(reply.status, StatusCode::OK, "{round} {at}");
            assert_eq!(
                ["content-type", "docker-content-digest"].map(|name| reply.header(name).to_owned()),
                said
            );
            assert!(
                reply.whole().await == stage.image.manifest()[..],
                "{round} {at}"
            );
            // A cached manifest does not authorize other clients.
            for refused in [&[][..], &[("authorization", wrong.as_str())]] {
                let reply = wire::get(&stage.through(at), &path, refused).await;
                assert_eq!(reply.status, StatusCode::UNAUTHORIZED, "{round} {at}");
                assert!(
                    reply.header("www-authenticate").starts_with("Basic "),
                    "{:?}",
                    reply.headers
                );
                let ended = reply.end().await;
                assert!(
                    ended.bytes.len() < 1000
                        && !ended.bytes.windows(8).any(|part| part == b"\"layers\"")
                );
            }
            // It does not authorize other repositories either.
            let elsewhere = format!("/v2/another/place/manifests/{digest}");
            let reply = wire::get(&stage.through(at), &elsewhere, &allowed).await;
            assert_eq!(reply.status, StatusCode::NOT_FOUND, "{round} {at}");
        }
    }
    // The registry has authorized each GET.
    let after = stage.settled().await;
    assert_eq!(
        after.manifest_requests - before.manifest_requests,
        2 * AGENTS as u64
    );

    let other = [("authorization", right.as_str()), ("accept", "*/*")];
    for at in 0..AGENTS {
        let told = wire::send(
            &stage.through(at),
            http::Method::HEAD,
            &stage.manifest_path(),
            &other,
        )
        .await;
        assert_eq!(told.header("docker-content-digest"), digest.to_string());
        told.end().await;
        let reply = wire::get(&stage.through(at), &path, &other).await;
        assert!(reply.whole().await == stage.image.manifest()[..], "{at}");
    }

    // containerd sends this range if it is set to fetch layers in chunks.
    let ranged = [allowed[0], ("range", "bytes=0-")];
    for at in 0..AGENTS {
        let reply = wire::get(&stage.through(at), &path, &ranged).await;
        assert_eq!(reply.status, StatusCode::OK, "{at}");
        assert!(reply.whole().await == stage.image.manifest()[..], "{at}");
    }
}
