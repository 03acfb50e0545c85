//! Images that the registry no longer serves, images that nodes keep, and the agent's own login.
//! The lab has the tests that need containerd.

use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use darter_demo::image::DemoImage;
use darter_testing::{ScriptedReply, ScriptedServer, reply, said, serve};
use darter_tools::client::{MANIFEST_TYPE, RegistryClient, TransferProgress};
use http::{Method, StatusCode};
use serde_json::{Value, json};

use crate::outage::sealed_password;
use crate::stage::{MIB, Stage, StagePlan, admin, ask, private, published, run};
use crate::{wait, wire};

/// Starts a registry with the stage's image in every repository. If `status` is not 200, every
/// request but that for the root fails with it.
async fn fickle_registry(stage: &Stage, status: Arc<AtomicU16>) -> ScriptedServer {
    let image = stage.image.clone();
    let digest = image.manifest_digest().to_string();
    let answer = move |seen: &darter_testing::SeenRequest| {
        let blob = image
            .blobs()
            .find(|blob| seen.path.ends_with(&blob.digest().hex()));
        match (status.load(Ordering::SeqCst), blob) {
            _ if seen.path == "/v2/" => serve(seen, b"{}", &[]),
            (200, Some(blob)) => serve(seen, &blob.read(0..blob.length()), &[]),
            (200, None) => serve(
                seen,
                image.manifest(),
                &[
                    ("content-type", MANIFEST_TYPE),
                    ("docker-content-digest", &digest),
                ],
            ),
            (401, _) => {
                let challenge = [("www-authenticate", "Basic realm=\"r\"")];
                ScriptedReply::Say(said(seen, reply(401, &challenge, b"{}")))
            }
            (status, _) => ScriptedReply::Say(said(seen, reply(status, &[], b"{}"))),
        }
    };
    stage.origin(answer).await
}

#[tokio::test(start_paused = true)]
async fn a_401_after_the_agent_has_signed_in_means_that_a_shared_image_is_missing() {
    let mut stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![MIB],
        tls: false,
        ..StagePlan::default()
    })
    .await;
    let status = Arc::new(AtomicU16::new(200));
    let registry = fickle_registry(&stage, status.clone()).await;
    let host = registry.address.to_string();
    let configure = |config: &mut Value| {
        config["registries"] = json!({&host: {"insecure_http": true}});
        config["repositories"] = json!({format!("{host}/team/*"): {"shared": true}});
    };
    stage.restart_all(configure).await;
    RegistryClient::direct(registry.address, None)
        .with_proxy(stage.agent(1).addresses().proxy)
        .pull("team/app", "latest", &TransferProgress::default())
        .await
        .unwrap();
    wait::until("it is listed", async || listed(&stage, 0).await.len() == 1).await;

    status.store(401, Ordering::SeqCst);
    let way = stage.way(0, registry.address);
    let tag = "/v2/team/app/manifests/latest";
    assert_eq!(wire::get(&way, tag, &[]).await.status, 401);
    let sealed = sealed_password(&stage, &registry);
    let response = wire::get(&way, tag, &[("authorization", &sealed)]).await;
    assert_eq!(response.status, 200, "{}", stage.logs());
    assert!(response.whole().await == stage.image.manifest()[..]);
}

#[tokio::test(start_paused = true)]
async fn a_deleted_image_is_served_only_in_a_shared_repository() {
    let mut stage = Stage::start(StagePlan {
        agents: 3,
        layers: vec![2 * MIB],
        tls: false,
        ..StagePlan::default()
    })
    .await;
    let status = Arc::new(AtomicU16::new(200));
    let registry = fickle_registry(&stage, status.clone()).await;
    let secret = DemoImage::new("vault/other", "latest", &[MIB], 7);
    let vault = stage.site(std::slice::from_ref(&secret), None).await;
    let host = registry.address.to_string();
    let vault_host = vault.address().to_string();
    let configure = |config: &mut Value| {
        config["registries"] =
            json!({&host: {"insecure_http": true}, &vault_host: {"insecure_http": true}});
        config["repositories"] = json!({format!("{host}/team/*"): {"shared": true}});
    };
    stage.restart_all(configure).await;
    for (address, repository) in [
        (registry.address, "team/app"),
        (registry.address, "vault/app"),
        (vault.address(), "vault/other"),
    ] {
        let client =
            RegistryClient::direct(address, None).with_proxy(stage.agent(0).addresses().proxy);
        client
            .pull(repository, "latest", &TransferProgress::default())
            .await
            .unwrap();
    }
    wait::until("all three are listed", async || {
        listed(&stage, 1).await.len() == 3
    })
    .await;

    let layer = &stage.image.layers()[0];
    let tag = "/v2/team/app/manifests/latest";
    let blob = format!("/v2/team/app/blobs/{}", layer.digest());
    for (at, refusal) in [(1, 404), (2, 403)] {
        status.store(refusal, Ordering::SeqCst);
        let way = stage.way(at, registry.address);
        assert!(
            wire::get(&way, &blob, &[("range", "bytes=5-9")])
                .await
                .whole()
                .await
                == layer.read(5..10)
        );
        assert!(
            wire::get(&way, tag, &[]).await.whole().await == stage.image.manifest()[..],
            "{}",
            stage.logs()
        );
        assert!(wire::get(&way, &blob, &[]).await.whole().await == layer.read(0..layer.length()));
        for closed in [
            tag.replace("team", "vault"),
            tag.replace("latest", "other"),
            blob.replace("team", "vault"),
            blob.replace("app", "other"),
            format!("/v2/team/app/blobs/{}", secret.layers()[0].digest()),
            format!("/v2/team/app/manifests/{}", secret.manifest_digest()),
        ] {
            assert_eq!(
                wire::get(&way, &closed, &[]).await.status,
                refusal,
                "{closed}"
            );
        }
        let pusher = [
            ("user-agent", "containerd/2.2.0"),
            ("accept", MANIFEST_TYPE),
        ];
        for path in [tag, &blob] {
            assert_eq!(
                wire::send(&way, Method::HEAD, path, &pusher).await.status,
                refusal,
                "a push would skip {path}"
            );
        }
    }
}

async fn listed(stage: &Stage, at: usize) -> Vec<Value> {
    ask::<Value>(stage.agent(at), "/api/v1/images").await["images"]
        .as_array()
        .unwrap()
        .clone()
}

/// Waits until exactly `copies` running agents store the layer and keep the image. Returns them.
async fn keepers(stage: &Stage, copies: usize) -> Vec<usize> {
    let running: Vec<usize> = (0..stage.agents().len())
        .filter(|at| stage.is_running(*at))
        .collect();
    let layer = stage.image.layers()[0].digest();
    wait::within(
        Duration::from_secs(120),
        &format!("{copies} nodes keep the image"),
        async || {
            let holders: Vec<usize> = running
                .iter()
                .copied()
                .filter(|at| published(stage.agent(*at), &layer).exists())
                .collect();
            let kept: u64 = listed(stage, running[0])
                .await
                .iter()
                .map(|image| image["kept"].as_u64().unwrap())
                .sum();
            (holders.len() == copies && kept == copies as u64).then_some(holders)
        },
    )
    .await
}

#[tokio::test(start_paused = true)]
async fn a_rule_keeps_copies_beyond_their_idle_time_and_replaces_a_lost_one() {
    let overrides = json!({
        "repositories": {"{registry}/demo/*": {"shared": true, "keep": 2}},
        "cache": {"idle": "12s"},
    });
    let mut stage = Stage::start(StagePlan {
        agents: 4,
        layers: vec![2 * MIB],
        overrides,
        ..StagePlan::default()
    })
    .await;
    stage.pull_all().await;
    let before = keepers(&stage, 2).await;
    let sent = stage.registry.stats().blob_bytes();
    stage.kill(before[0]).await;
    let after = keepers(&stage, 2).await;
    assert!(after.contains(&before[1]), "{before:?}, then {after:?}");
    assert_eq!(stage.registry.stats().blob_bytes(), sent);
}

#[tokio::test(start_paused = true)]
async fn nodes_without_room_keep_what_they_have_and_say_what_they_decline() {
    let overrides = json!({"repositories": {"{registry}/demo/app": {"shared": true}}});
    let mut stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![2 * MIB],
        overrides,
        ..StagePlan::default()
    })
    .await;
    let name = format!("{}/demo/app:latest", stage.registry.address());
    let keep = async |stage: &Stage, at: usize, copies: &str| {
        let output = run(stage.agent(at), &["preheat", "--keep", copies, &name]).await;
        output.status.success()
    };
    assert!(keep(&stage, 0, "1").await);
    let layer = stage.image.layers()[0].digest();
    stage
        .restart_all(|it| it["cache"]["min_free"] = json!("99%"))
        .await;
    let keeper = keepers(&stage, 1).await[0];
    assert!(!keep(&stage, keeper, "2").await);
    let (_, report) = admin(stage.agent(1 - keeper), "/readyz?verbose")
        .await
        .unwrap();
    assert!(report.contains("this node has no room to keep"), "{report}");
    assert!(published(stage.agent(keeper), &layer).exists());
}

#[tokio::test(start_paused = true)]
async fn a_kept_image_survives_a_cluster_restart_until_released() {
    let overrides = json!({"repositories": {"{registry}/demo/app": {"shared": true}}});
    let mut stage = Stage::start(StagePlan {
        agents: 3,
        layers: vec![2 * MIB],
        overrides,
        ..StagePlan::default()
    })
    .await;
    let name = format!("{}/demo/app:latest", stage.registry.address());
    let too_many = run(stage.agent(0), &["preheat", "--keep", "4", &name]).await;
    assert!(
        String::from_utf8_lossy(&too_many.stderr).contains("is kept on 3 of 4 nodes"),
        "{too_many:?}"
    );
    let kept = run(stage.agent(0), &["preheat", "--keep", "2", &name]).await;
    assert!(kept.status.success(), "{kept:?}");

    for at in 0..3 {
        stage.stop(at).await;
    }
    stage.restart_all(|_| {}).await;
    wait::until("two nodes keep it", async || {
        listed(&stage, 0)
            .await
            .first()
            .is_some_and(|image| image["kept"] == 2)
    })
    .await;
    let clients = [0, 1, 2].map(|at| stage.client(at));
    stage.registry.stop().await;
    for client in clients {
        client
            .pull("demo/app", "latest", &TransferProgress::default())
            .await
            .unwrap();
    }

    let agent = &stage.cluster.agents()[1];
    assert!(
        run(agent, &["images", "--release", &name])
            .await
            .status
            .success()
    );
    let table = String::from_utf8(run(agent, &["images"]).await.stdout).unwrap();
    let row: Vec<_> = table.lines().last().unwrap().split_whitespace().collect();
    assert_eq!(
        (table.lines().count(), row[0], &row[4..]),
        (2, name.as_str(), &["-", "3", "0", "anybody"][..]),
        "{table}"
    );
}

#[tokio::test(start_paused = true)]
async fn via_credentials_are_used_below_their_path_and_reloaded() {
    for token_life in [None, Some(Duration::from_secs(60))] {
        let registry = darter_demo::registry::RegistryOptions {
            token_lifetime: token_life,
            ..private()
        };
        let mut stage = Stage::start(StagePlan {
            agents: 1,
            layers: vec![2 * MIB],
            registry,
            ..StagePlan::default()
        })
        .await;
        let file = stage.cluster.directory().join("login");
        std::fs::write(&file, "puller:wrong\n").unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
        let via = json!({
            "via": format!("https://{}/v2/demo", stage.registry.address()),
            "credentials_file": file,
        });
        stage
            .restart_all(|config| config["registries"]["front.example"] = via.clone())
            .await;
        let way = stage.mirror(0);
        let tag = "/v2/app/manifests/latest?ns=front.example";

        assert_eq!(
            wire::get(&way, tag, &[]).await.status,
            StatusCode::BAD_GATEWAY
        );
        let status = String::from_utf8(run(stage.agent(0), &["status"]).await.stdout).unwrap();
        assert!(status.contains("credentials_file"), "{status}");

        std::fs::write(&file, "puller:right\n").unwrap();
        assert!(
            wire::get(&way, tag, &[("authorization", "Basic eDp5")])
                .await
                .whole()
                .await
                == stage.image.manifest()[..]
        );
        let layer = &stage.image.layers()[0];
        let blob = format!("/v2/app/blobs/{}?ns=front.example", layer.digest());
        assert!(wire::get(&way, &blob, &[]).await.whole().await == layer.read(0..layer.length()));
        let outside = wire::get(&stage.through(0), "/v2/other/app/manifests/latest", &[]).await;
        assert_eq!(outside.status, StatusCode::UNAUTHORIZED);
    }
}
