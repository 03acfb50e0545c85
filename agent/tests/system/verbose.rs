//! An agent's reports about problems that clients do not notice.

use std::collections::BTreeMap;
use std::time::SystemTime;

use darter_common::runtime::{CONNECTION_TEST_DIGEST, CONNECTION_TEST_REPOSITORY};
use darter_demo::image::DemoBlob;
use darter_tools::client::{RegistryClient, TransferProgress};
use http::header::USER_AGENT;
use http::{HeaderMap, Method};
use serde_json::{Value, json};

use crate::alone::without_secret;
use crate::stage::{KIB, MIB, Stage, StagePlan, admin, ask, log, metric};
use crate::wait;

/// Returns one check's line from `/readyz?verbose`. The agent is ready even if the check fails.
async fn line(stage: &Stage, name: &str) -> String {
    let (status, text) = admin(stage.agent(0), "/readyz?verbose").await.unwrap();
    assert_eq!(status, 200, "{text}");
    assert!(text.ends_with("readyz check passed\n"), "{text}");
    let about = |line: &&str| line[3..].split(' ').next() == Some(name);
    text.lines()
        .find(about)
        .unwrap_or_else(|| panic!("{name} in {text}"))
        .to_owned()
}

async fn members(stage: &Stage) -> Vec<Value> {
    ask(stage.agent(0), "/api/v1/members").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_node_reports_it_and_still_serves() {
    let mut stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![MIB],
        ..StagePlan::default()
    })
    .await;
    let other = *stage.agent(1).addresses();
    assert!(
        line(&stage, "members")
            .await
            .starts_with("[+]members ok: 1 beside")
    );
    assert_eq!(metric(stage.agent(0), "darter_alone").await, 0);
    let shown = members(&stage).await;
    assert_eq!(
        (&shown[0]["state"], &shown[1]["state"]),
        (&json!("me"), &json!("alive")),
        "{shown:?}"
    );
    assert_eq!(
        (&shown[1]["peer"], &shown[1]["role"]),
        (&json!(other.peer), &json!("node"))
    );

    stage.agent_mut(1).stop().await;
    wait::until("it is alone", async || {
        metric(stage.agent(0), "darter_alone").await == 1
    })
    .await;
    // The roster changes after the gauge does.
    wait::until("the other has left the roster", async || {
        members(&stage)
            .await
            .iter()
            .all(|it| it["state"] != "alive")
    })
    .await;
    let told = line(&stage, "members").await;
    assert!(
        told.starts_with("[-]members ") && told.contains(&other.gossip.to_string()),
        "{told}"
    );
    assert_eq!(
        members(&stage).await[1..],
        [json!({"state": "silent", "gossip": other.gossip})]
    );
    stage.pull([0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_cache_is_reported() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![3 * MIB],
        ..StagePlan::default()
    })
    .await;
    stage.pull_all().await;
    let held = metric(stage.agent(0), "darter_cache_bytes").await;
    let limit = metric(stage.agent(0), "darter_cache_limit_bytes").await;
    assert!(
        held >= stage.image.blob_bytes() && held < limit,
        "{held} of {limit}"
    );
    assert_eq!(metric(stage.agent(0), "darter_cache_usable").await, 1);
    assert!(line(&stage, "cache").await.starts_with("[+]cache ok: "));

    let without_room = |config: &mut Value| {
        config["cache"]["min_free"] = "1000TB".into();
        without_secret(config);
    };
    stage.restart_all(without_room).await;
    wait::until("the cache has no room", async || {
        metric(stage.agent(0), "darter_cache_usable").await == 0
    })
    .await;
    let told = line(&stage, "cache").await;
    assert!(
        told.starts_with("[-]cache ") && told.contains("cache.min_free"),
        "{told}"
    );
    assert!(line(&stage, "secret").await.starts_with("[-]secret none"));
    stage.pull_all().await;
    let warning = "images are evicted right after their pull";
    wait::until(warning, async || log(stage.agent(0)).contains(warning)).await;
    let told = log(stage.agent(0));
    assert_eq!(told.matches(warning).count(), 1, "{told}");
}

#[tokio::test(start_paused = true)]
async fn a_rule_for_plain_http_applies_at_the_mirror_port_of_a_plain_registry() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        tls: false,
        overrides: json!({"registries": {"{host}": {"insecure_http": true}}}),
        ..StagePlan::default()
    })
    .await;
    let remote = format!("http://{}", stage.registry.address());
    let listen = format!("{}:65010", stage.agent(0).addresses().proxy.ip());
    stage
        .restart_all(|config| {
            config["registry_mirror"] =
                json!({"listeners": [{"listen": listen, "remote": remote}]});
            config["rules"] = json!([{"regex": format!("^{remote}/"), "direct": true}]);
        })
        .await;
    let at_port = crate::wire::RequestPath::To(listen.parse().unwrap(), None);
    let layer = &stage.image.layers()[0];
    let path = stage.blob_path(&layer.digest());
    for _ in 0..2 {
        let body = crate::wire::get(&at_port, &path, &[]).await.whole().await;
        assert_eq!(body.len() as u64, layer.length());
    }
    assert_eq!(stage.sent(layer).body_bytes, 2 * layer.length());
}

/// With only a `direct` rule, unmatched requests bypass the swarm too.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blobs_without_a_swarm_rule_are_reported_once() {
    let overrides = json!({"rules": [{"regex": "//other\\.example/", "direct": true}]});
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB, MIB],
        overrides,
        ..StagePlan::default()
    })
    .await;
    stage.pull_all().await;
    let told = log(stage.agent(0));
    let line = format!("blobs of {} bypass the swarm", stage.registry.address());
    assert_eq!(
        (
            told.matches(&line).count(),
            told.matches("every one of the rules is direct").count()
        ),
        (1, 1),
        "{told}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_runtime_that_bypasses_the_agent_is_reported() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        ..StagePlan::default()
    })
    .await;
    let runtime = stage.cluster.directory().join("runtime");
    std::fs::create_dir_all(runtime.join("sha256")).unwrap();
    let old = DemoBlob::layer(7, KIB);
    let file = runtime.join("sha256").join(old.digest().hex());
    std::fs::write(file, old.read(0..old.length())).unwrap();
    stage
        .restart(0, &[], |config| {
            config["cache"]["runtime_blobs"] = runtime.to_str().into()
        })
        .await;
    stage.ready().await;
    assert!(
        line(&stage, "clients")
            .await
            .starts_with("[+]clients ok: not connected yet")
    );
    // Only files that are newer than the agent's watch count, and that begins once it is ready.
    wait::until("it watches the runtime", async || {
        metric(stage.agent(0), "darter_runtime_blobs").await == 1
    })
    .await;
    let watched_at = SystemTime::now();
    wait::until("the coarse clock of files has caught up", async || {
        let probe = tempfile::tempfile_in(stage.cluster.directory()).unwrap();
        probe.metadata().unwrap().modified().unwrap() > watched_at
    })
    .await;
    for blob in stage.image.blobs() {
        std::fs::write(
            runtime.join("sha256").join(blob.digest().hex()),
            blob.read(0..blob.length()),
        )
        .unwrap();
    }
    wait::until("it is told", async || {
        line(&stage, "clients").await.starts_with("[-]clients ")
    })
    .await;
    assert!(
        line(&stage, "clients")
            .await
            .contains("`darter node configure --registry '*'`")
    );
    stage.pull_all().await;
    assert!(line(&stage, "clients").await.starts_with("[+]clients ok"));
}

/// For example, the disk is not mounted yet or returns errors.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_cache_disk_is_reported_but_not_fatal() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let overrides = json!({"cache": {"dir": file.path().join("cache")}});
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB],
        overrides,
        ..StagePlan::default()
    })
    .await;
    stage.pull_all().await;
    let told = line(&stage, "cache").await;
    assert!(
        told.starts_with("[-]cache ") && told.contains("os error 20"),
        "{told}"
    );
}

/// Clients get their image through a blind tunnel, without the swarm.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registry_that_is_not_hijacked_is_reported_once() {
    let overrides = json!({"hijack": {"hosts": ["elsewhere.example.org"]}});
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![12 * MIB],
        overrides,
        ..StagePlan::default()
    })
    .await;
    let host = stage.registry.address().to_string();
    // This client trusts only the registry, so it would reject a hijacked connection.
    let client = RegistryClient {
        tls: Some(stage.authority.client_config().unwrap()),
        ..stage.client(0)
    };
    for _ in 0..2 {
        let repository = stage.image.repository();
        let tag = stage.image.tag();
        client
            .pull(repository, tag, &TransferProgress::default())
            .await
            .unwrap();
    }
    let told = line(&stage, "tunnels").await;
    assert!(
        told.starts_with("[-]tunnels ") && told.contains(&host) && told.contains("hijack.hosts"),
        "{told}"
    );
    let line = format!("{host} is tunnelled and bypasses the swarm: it is not in hijack.hosts");
    assert_eq!(log(stage.agent(0)).matches(&line).count(), 1);
    // The TLS shutdown may follow the last byte of the image.
    wait::until("both counts agree", async || {
        let hosts: BTreeMap<String, u64> = ask(stage.agent(0), "/api/v1/tunnels").await;
        assert!(hosts[&host] > 2 * stage.image.blob_bytes(), "{hosts:?}");
        metric(stage.agent(0), "darter_tunnelled_bytes_total").await == hosts[&host]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_registry_is_connected_once_its_runtime_has_sent_a_request() {
    let stage = Stage::start(StagePlan {
        agents: 1,
        ..StagePlan::default()
    })
    .await;
    let registry = stage.registry.address().to_string();
    let file = stage.agent(0).cache_dir().join("node-problems.json");
    let condition = json!({"not_connected": {"runtime": "docker", "registries": [registry]}});
    let problems = json!([{"cause": "it is old", "cure": "restart it", "condition": condition}]);
    std::fs::write(&file, problems.to_string()).unwrap();
    let checks = async |stage: &Stage| admin(stage.agent(0), "/readyz?verbose").await.unwrap().1;
    let expected = format!("[-]runtime docker is not connected yet for {registry}: it is old.");
    assert!(checks(&stage).await.contains(&expected));

    let path = format!("/v2/{CONNECTION_TEST_REPOSITORY}/manifests/{CONNECTION_TEST_DIGEST}");
    for (client, is_connected) in [
        ("curl/8", false),
        ("containerd/2", false),
        ("docker/28", true),
    ] {
        let headers = HeaderMap::from_iter([(USER_AGENT, client.parse().unwrap())]);
        let response = stage.client(0).request(Method::GET, &path, headers).await;
        assert_eq!(response.unwrap().status(), 404);
        // `line` also checks that the agent stays ready.
        let clients = line(&stage, "clients").await;
        assert_eq!(clients.contains("docker has used this agent"), is_connected);
        assert_eq!(checks(&stage).await.contains(&expected), !is_connected);
    }
    assert_eq!(
        metric(stage.agent(0), "darter_registry_requests_total").await,
        0
    );
    let missed: Vec<Value> = ask(stage.agent(0), "/api/v1/missed").await;
    assert!(missed.is_empty(), "{missed:?}");
    wait::until("the next agent would know it", async || {
        std::fs::read_to_string(&file).unwrap() == "[]"
    })
    .await;
    darter_runtimes::remove_saved_problems(&stage.agent(0).cache_dir()).unwrap();
    assert!(line(&stage, "clients").await.contains("not connected yet"));
}
