//! What an operator sees of an outage.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{ALICE, LoginScene, NOBODY, Runtime, WRONG};
use crate::browser::Browser;
use crate::stage::{LocalLog, log, metric, outside, run};
use crate::wait;

const HEADER: &str = "darter-stand-in";

#[tokio::test(start_paused = true)]
async fn no_stand_in_is_silent() {
    let scene = LoginScene::start(json!({})).await;
    let agent = scene.stage.agent(1);
    let image = format!("{}/public:1", scene.server.address);
    let down = format!("{} is down, since ", scene.server.address);
    let header = async || {
        let mut client = scene.client(1, Runtime::Containerd, "public", NOBODY);
        client.pull("1").await.unwrap();
        let reply = client.send("/v2/public/manifests/1").await;
        reply
            .headers
            .get(HEADER)
            .map(|it| it.to_str().unwrap().to_owned())
    };
    scene.deploy("public", "1", NOBODY).await;
    assert_eq!(scene.stage.sum("darter_stand_ins_total").await, 0);

    let log = LocalLog::capture("darter=info");
    scene.registry().is_down = true;
    let marked = header().await.unwrap();
    let age: u64 = marked.strip_prefix("down; age=").unwrap().parse().unwrap();
    assert!((1..120).contains(&age), "{marked}");
    let logged = log.text();
    assert!(
        logged
            .lines()
            .any(|it| it.contains(&image) && it.contains(" age")),
        "{logged}"
    );
    assert_eq!(metric(agent, "darter_sources_down").await, 1);
    assert!(metric(agent, "darter_stand_ins_total{reason=\"Down\"}").await >= 2);
    assert!(metric(agent, "darter_stand_in_age_seconds_sum").await >= age);
    for words in [["why", &image], ["status", "--check"]] {
        let (passed, text) = scene.command(&words).await;
        println!("{text}");
        assert!(passed && text.contains(&down));
        assert!(text.contains(&format!("the oldest answer, for {image}, was ")));
    }
    assert!(!scene.command(&["why", "other:1"]).await.1.contains("down"));
    let status: Value =
        serde_json::from_str(&scene.command(&["status", "--json"]).await.1).unwrap();
    assert!(
        status["sources_down"][0]["cause"]
            .as_str()
            .unwrap()
            .contains("503"),
        "{status}"
    );
    let cluster = run(scene.stage.agent(2), &["status", "--cluster", "--check"]).await;
    let text = String::from_utf8_lossy(&cluster.stdout);
    assert!(cluster.status.success() && text.contains(&down), "{text}");
    if let Some(browser) = Browser::open().await {
        browser
            .go(&format!("http://{}/", agent.addresses().admin))
            .await;
        outside(wait::until(
            "the notice and the node's row name the source",
            async || {
                let text = browser.run("return document.body.innerText").await;
                text.to_string().matches(&down).count() == 2
            },
        ))
        .await;
    }

    scene.registry().is_down = false;
    wait::until("a probe ends the outage", async || {
        metric(agent, "darter_sources_down").await == 0
    })
    .await;
    assert!(!scene.command(&["status"]).await.1.contains(&down));
    assert_eq!(header().await, None);
}

#[tokio::test(start_paused = true)]
async fn a_request_that_the_outage_policy_refuses_is_counted_once() {
    let mut scene = LoginScene::start(json!({"when_registry_down": "deny"})).await;
    scene.deploy("public", "1", NOBODY).await;
    let mut client = scene.client(1, Runtime::Containerd, "public", NOBODY);
    client.pull("1").await.unwrap();
    scene.server.stop().await;
    let before = scene.stage.sum("darter_misses_total").await;
    let reply = client.send("/v2/public/manifests/1").await;
    assert!(reply.status.is_server_error(), "{}", reply.status);
    assert_eq!(scene.stage.sum("darter_misses_total").await, before + 1);
    let (_, text) = scene.command(&["why", "public:1"]).await;
    assert_eq!(text.matches(" failed on ").count(), 1, "{text}");
    assert!(text.contains("when_registry_down is deny"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn a_withheld_image_fails_a_check_only_if_the_members_reach_its_registry() {
    for is_down_for_all in [true, false] {
        let mut scene = LoginScene::start(json!({})).await;
        scene.deploy("basic", "1", ALICE).await;
        if is_down_for_all {
            scene.server.stop().await;
        } else {
            scene.registry().drops_repositories = true;
        }
        scene.pull(1, "basic:1", WRONG).await.unwrap_err();
        // The members have this long to reply.
        sleep(Duration::from_secs(20)).await;
        let (_, text) = scene.command(&["status"]).await;
        assert!(text.contains("when_registry_down is seen"), "{text}");
        assert_eq!(text.contains("[+]requests"), is_down_for_all, "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_thread_logs_a_password_in_an_outage() {
    let mut scene = LoginScene::start(json!({})).await;
    for name in ["private", "basic"] {
        scene.deploy(name, "1", ALICE).await;
    }
    scene.set_down(true);
    scene.stage.restart_all(|_| {}).await;
    for image in ["private:1", "basic:1"] {
        scene.serves(1, image, ALICE).await;
    }
    for text in scene.stage.agents().iter().map(log) {
        for secret in ["first-secret", &STANDARD.encode(ALICE.unwrap())] {
            assert!(!text.contains(secret), "{text}");
        }
    }
}
