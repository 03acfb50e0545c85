//! `darter status --cluster` and the checks' metric: a node that gains nothing is red everywhere,
//! and green again after its cure.

use darter_testing::{ScriptedReply, reply};
use http::Method;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::stage::{MIB, Stage, StagePlan, ask, metric, private, puller, run, samples, signal};
use crate::{wait, wire};

/// Waits until the first agent's view of the cluster has `expected`, and is red or green.
async fn shows(stage: &Stage, expected: &str, is_well: bool) -> String {
    wait::within(wait::PATIENCE, expected, async || {
        let output = run(stage.agent(0), &["status", "--cluster", "--check"]).await;
        let text = String::from_utf8(output.stdout).unwrap();
        println!("{text}");
        (text.contains(expected) && output.status.success() == is_well).then_some(text)
    })
    .await
}

async fn is_failing(stage: &Stage, at: usize, check: &str) -> bool {
    samples(stage.agent(at)).await[&format!("darter_check_failing{{check=\"{check}\"}}")] == 1
}

#[tokio::test(start_paused = true)]
async fn the_bytes_between_zones_are_added_up() {
    let mut stage = Stage::start(StagePlan {
        agents: 4,
        layers: vec![4 * MIB],
        ..StagePlan::default()
    })
    .await;
    for (at, zone) in ["a", "a", "b", "c"].into_iter().enumerate() {
        let set_zone = |config: &mut Value| config["node"]["zone"] = json!(zone);
        stage.restart(at, &[], set_zone).await;
    }
    stage.ready().await;
    for at in 0..4 {
        stage.pull([at]).await;
    }
    shows(&stage, "8.0 MiB came from peers in other zones.", true).await;
}

#[tokio::test(start_paused = true)]
async fn every_node_is_shown_with_its_gain_and_its_problems() {
    let mut stage = Stage::start(StagePlan {
        agents: 3,
        layers: vec![4 * MIB],
        ..StagePlan::default()
    })
    .await;
    let runtime = stage.cluster.directory().join("runtime");
    std::fs::create_dir_all(runtime.join("sha256")).unwrap();
    stage
        .restart(1, &[], |config| {
            config["cache"]["runtime_blobs"] = json!(runtime);
        })
        .await;
    stage.ready().await;
    stage.pull([0]).await;
    stage.pull([1]).await;
    // A tenant's registry on loopback is no fault of the node.
    let closed = std::net::SocketAddr::new(stage.registry.address().ip(), 9);
    let local = format!("{}?ns={closed}", stage.manifest_path());
    let failed = wire::get(&stage.mirror(0), &local, &[]).await;
    assert!(!failed.status.is_success(), "{}", failed.status);
    assert!(!is_failing(&stage, 0, "requests").await);
    let text = shows(&stage, "3 of 3 nodes are well", true).await;
    assert!(text.contains("agent-2  well   100 %  4.0 MiB"), "{text}");
    assert!(text.contains("through darter yet on agent-3."), "{text}");

    // The runtime has used its agent, but not for this layer. The init container knows a cause.
    let layer = runtime.join("sha256").join("7".repeat(64));
    std::fs::write(layer, vec![7; 2 * MIB as usize]).unwrap();
    let verdict = stage.agent(1).cache_dir().join("node-problems.json");
    let problems = json!([{"cause": "config_path is empty", "cure": "write:\n[a]"}]);
    std::fs::write(&verdict, problems.to_string()).unwrap();
    shows(&stage, "[-]agent-2: clients the container runtime", false).await;
    let expected = "[-]agent-2: runtime config_path is empty. To fix it, write:\n    [a]\n";
    let text = shows(&stage, expected, false).await;
    assert!(text.contains("2.0 MiB bypassed darter"), "{text}");
    for check in ["clients", "runtime"] {
        assert!(is_failing(&stage, 1, check).await && !is_failing(&stage, 0, check).await);
    }
    std::fs::write(&verdict, "[]").unwrap();
    shows(&stage, "3 of 3 nodes are well", true).await;
    assert!(!is_failing(&stage, 1, "runtime").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_node_is_shown_as_silent() {
    let stage = Stage::start(StagePlan {
        agents: 3,
        layers: vec![MIB],
        ..StagePlan::default()
    })
    .await;
    shows(&stage, "3 of 3 nodes are well", true).await;
    signal(stage.agent(2).process_id(), Signal::STOP);
    let text = shows(&stage, "2 of 3 nodes are well", false).await;
    assert!(
        text.contains(" silent ") && text.contains(": no answer"),
        "{text}"
    );
    wait::until("the others give it up", async || {
        samples(stage.agent(0)).await["darter_members"] == 2
    })
    .await;
    shows(&stage, "2 of 3 nodes are well", false).await;
    signal(stage.agent(2).process_id(), Signal::CONT);
    shows(&stage, "3 of 3 nodes are well", true).await;
}

#[tokio::test(start_paused = true)]
async fn podman_without_a_login_for_the_mirror_fails_a_check() {
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        registry: private(),
        overrides: json!({"registry_mirror": {"remote": "https://{registry}"}}),
        ..StagePlan::default()
    })
    .await;
    let manifest = stage.manifest_path();
    let podman = ("user-agent", "containers/5.23.1");
    let login = puller("right").authorization();
    let signed_in = [podman, ("authorization", &login)];
    for (way, path, headers, fails) in [
        (
            stage.mirror(0),
            &*manifest,
            &[("user-agent", "containerd/2")][..],
            false,
        ),
        (stage.through(0), &manifest, &[podman], false),
        (stage.mirror(0), "/v2/", &[podman], false),
        (stage.mirror(0), &manifest, &[podman], true),
        (stage.mirror(0), &manifest, &signed_in, false),
        (stage.mirror(0), "/v2/", &[podman], false),
    ] {
        wire::get(&way, path, headers).await;
        assert_eq!(
            is_failing(&stage, 0, "clients").await,
            fails,
            "{path} {headers:?}"
        );
    }
    wait::until("the client has not returned with a token", async || {
        is_failing(&stage, 0, "clients").await
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn crio_with_a_login_for_the_mirror_fails_a_check() {
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        registry: private(),
        overrides: json!({"registry_mirror": {"remote": "https://{registry}"}}),
        ..StagePlan::default()
    })
    .await;
    let login = puller("right").authorization();
    let headers = [("user-agent", "cri-o/1.34.0"), ("authorization", &login)];
    let step = format!("podman logout {}", stage.agent(0).addresses().proxy);
    for (way, fails) in [(stage.through(0), false), (stage.mirror(0), true)] {
        let reply = wire::get(&way, &stage.manifest_path(), &headers).await;
        assert_eq!(reply.status, 200);
        assert_eq!(is_failing(&stage, 0, "clients").await, fails);
        let status = run(stage.agent(0), &["status"]).await.stdout;
        assert_eq!(String::from_utf8_lossy(&status).contains(&step), fails);
    }
}

#[tokio::test(start_paused = true)]
async fn a_push_leaves_no_failed_request() {
    let overrides = json!({"registries": {"{host}": {"insecure_http": true}}});
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        overrides,
        ..StagePlan::default()
    })
    .await;
    let registry = stage
        .origin(|seen| {
            let status = if seen.method == "PUT" { 201 } else { 404 };
            ScriptedReply::Say(reply(status, &[], b""))
        })
        .await;
    let hex = "7".repeat(64);
    for (method, path) in [
        (Method::HEAD, "typo/manifests/1"),
        (Method::HEAD, "app/manifests/1"),
        (Method::GET, &format!("app/manifests/sha256:{hex}")),
        (Method::PUT, "app/manifests/1"),
        (Method::GET, &format!("app/manifests/sha256-{hex}.sig")),
    ] {
        wire::send(
            &stage.way(0, registry.address),
            method,
            &format!("/v2/{path}"),
            &[],
        )
        .await;
    }
    let missed: Vec<Value> = ask(stage.agent(0), "/api/v1/missed").await;
    let names = Value::from_iter(missed.iter().map(|it| it["names"].clone()));
    assert_eq!(names, json!([[format!("{}/typo:1", registry.address)]]));
}

#[tokio::test(start_paused = true)]
async fn a_copy_for_others_saves_nothing_until_a_client_reads_it() {
    for is_seed in [true, false] {
        let mut stage = Stage::start(StagePlan {
            layers: vec![MIB],
            ..StagePlan::default()
        })
        .await;
        if is_seed {
            stage.make_home(1).await;
            stage.pull([0]).await;
        } else {
            let image = format!("{}/{}", stage.registry.address(), stage.image.repository());
            let kept = run(stage.agent(0), &["preheat", "--keep", "2", &image]).await;
            assert!(kept.status.success(), "{kept:?}");
        }
        wait::until("the other node has its copy", async || {
            metric(stage.agent(1), "darter_peer_received_bytes_total").await >= MIB
        })
        .await;
        shows(&stage, "\n0 % saved", true).await;
        let own = String::from_utf8(run(stage.agent(1), &["status"]).await.stdout).unwrap();
        assert!(!own.contains("100 % saved"), "{own}");
        assert!(own.contains("copied 1.0 MiB for other nodes"), "{own}");
        stage.pull([1]).await;
        shows(&stage, "1.0 MiB came from peers", true).await;
    }
}
