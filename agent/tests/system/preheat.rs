//! Preheating, including Harbor's Dragonfly v1 requests in their order and with their headers.

use std::sync::Arc;

use darter_demo::image::DemoBlob;
use darter_demo::registry::RegistryOptions;
use darter_exchange::command::{FetchOutcome, FetchTask};
use darter_exchange::questions::Question as _;
use darter_swarm::wire::{AnswerFrame, OpeningFrame};
use http::{Method, StatusCode};
use serde_json::{Value, json};
use tokio::sync::{Semaphore, watch};

use crate::member::TestMember;
use crate::stage::{KIB, MIB, Stage, StagePlan, private, puller, run};
use crate::wait;
use crate::wire;

/// Sends a request as Harbor's client does.
async fn call(
    stage: &Stage,
    method: Method,
    path: &str,
    body: Option<&Value>,
) -> (StatusCode, Value) {
    let headers = [
        ("accept", "application/json"),
        ("content-type", "application/json"),
    ];
    let body = body.map(ToString::to_string).unwrap_or_default();
    let reply = wire::send_body(&stage.admin_port(0), method, path, &headers, body.into()).await;
    let status = reply.status;
    (
        status,
        serde_json::from_slice(&reply.whole().await).expect("JSON, whatever the status"),
    )
}

async fn ended(stage: &Stage, id: &str) -> Value {
    let mut last = Value::Null;
    wait::until("the preheat is over", async || {
        let (status, answer) = call(stage, Method::GET, &format!("/preheats/{id}"), None).await;
        assert_eq!(status, StatusCode::OK, "{answer}");
        last = answer;
        last["status"] != "RUNNING"
    })
    .await;
    last
}

/// Runs a preheat on the first agent, and returns its last status.
pub(crate) async fn run_to_end(stage: &Stage, request: &Value) -> Value {
    let (_, started) = call(stage, Method::POST, "/preheats", Some(request)).await;
    ended(stage, started["ID"].as_str().unwrap()).await
}

/// Pulls all blobs with a new token.
async fn pull(stage: &Stage, at: usize, authorization: &str) {
    let way = stage.through(at);
    let token = wire::token(&way, "/token", authorization).await;
    for blob in stage.image.blobs() {
        let reply = wire::get(
            &way,
            &stage.blob_path(&blob.digest()),
            &[("authorization", &token)],
        )
        .await;
        assert_eq!(reply.status, StatusCode::OK);
        assert!(
            reply.whole().await == blob.read(0..blob.length()),
            "{}",
            stage.logs()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn harbor_preheats_an_image() {
    let authorization = puller("right").authorization();
    let registry = RegistryOptions {
        token_lifetime: Some(std::time::Duration::from_secs(300)),
        ..private()
    };
    let stage = Stage::start(StagePlan {
        layers: vec![4 * MIB, 2 * MIB],
        registry,
        ..StagePlan::default()
    })
    .await;
    let repository = stage.image.repository();
    let tag = stage.image.tag();
    let url = format!(
        "https://{}{}",
        stage.registry.address(),
        stage.manifest_path()
    );
    let image = json!({
        "type": "image", "url": url, "headers": {"Authorization": authorization},
        "image": repository, "tag": tag, "digest": "",
    });

    assert_eq!(
        call(&stage, Method::GET, "/_ping", None).await.0,
        StatusCode::OK
    );
    let (status, started) = call(&stage, Method::POST, "/preheats", Some(&image)).await;
    assert_eq!(status, StatusCode::CREATED, "{started}");
    let id = started["ID"].as_str().unwrap().to_owned();
    let shown = ended(&stage, &id).await;
    assert_eq!(
        (&shown["status"], &shown["errorMsg"], &shown["ID"]),
        (&json!("SUCCESS"), &json!(""), &json!(id))
    );
    assert!(
        shown["startTime"].is_string() && shown["finishTime"].is_string(),
        "{shown}"
    );
    assert_eq!(
        (&shown["bytes"], &shown["done"]),
        (&json!(stage.image.blob_bytes()), &shown["bytes"])
    );

    let (status, again) = call(&stage, Method::POST, "/preheats", Some(&image)).await;
    assert_eq!(
        (status, &again["ID"]),
        (StatusCode::ALREADY_REPORTED, &json!(id))
    );
    // Another user does not get this result.
    let mut strangers = image.clone();
    strangers["headers"]["Authorization"] = puller("wrong").authorization().into();
    let (status, other) = call(&stage, Method::POST, "/preheats", Some(&strangers)).await;
    assert_eq!(status, StatusCode::CREATED);
    let refused = ended(&stage, other["ID"].as_str().unwrap()).await;
    assert_eq!(refused["status"], "FAILED");
    assert_eq!(ended(&stage, &id).await["status"], "SUCCESS");

    let before = stage.settled().await.blob_bytes();
    assert_eq!(before, stage.image.blob_bytes());
    for at in 0..2 {
        pull(&stage, at, &authorization).await;
    }
    assert_eq!(
        stage.settled().await.blob_bytes(),
        before,
        "nothing more left the registry\n{}",
        stage.logs()
    );

    assert_eq!(
        call(&stage, Method::DELETE, &format!("/preheats/{id}"), None).await,
        (StatusCode::OK, json!(true))
    );
    assert_eq!(
        call(&stage, Method::GET, &format!("/preheats/{id}"), None)
            .await
            .0,
        StatusCode::NOT_FOUND
    );
    for (wrong, says) in [
        (json!({"type": "cnai", "url": url}), "unknown variant"),
        (json!({"type": "image", "url": "https://a/b"}), "manifest"),
        (json!({"type": "file", "url": "ftp://a/b"}), "http"),
        (
            json!({"type": "image", "url": url, "platform": "linux"}),
            "platform",
        ),
    ] {
        let (status, answer) = call(&stage, Method::POST, "/preheats", Some(&wrong)).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{answer}");
        assert!(
            answer["message"].as_str().unwrap().contains(says),
            "{answer}"
        );
    }
    // Without credentials, the error reports the registry's refusal.
    let image = json!({"type": "image", "url": format!("{url}x"), "headers": {}});
    let (_, started) = call(&stage, Method::POST, "/preheats", Some(&image)).await;
    let shown = ended(&stage, started["ID"].as_str().unwrap()).await;
    assert_eq!(shown["status"], "FAILED", "{shown}");
    assert!(
        shown["errorMsg"].as_str().unwrap().contains("401"),
        "{shown}"
    );
}

#[tokio::test(start_paused = true)]
async fn an_image_is_preheated_and_removed_on_all_nodes() {
    let stage = Stage::start(StagePlan {
        agents: 4,
        layers: vec![8 * MIB, 2 * MIB],
        ..StagePlan::default()
    })
    .await;
    let image = format!(
        "{}/{}:{}",
        stage.registry.address(),
        stage.image.repository(),
        stage.image.tag()
    );
    let run = async |nodes: &str| run(stage.agent(0), &["preheat", "--nodes", nodes, &image]).await;
    let held = async |blob: &DemoBlob| {
        let path = format!("/api/v1/tasks/{}", blob.digest());
        let mut held = 0;
        for at in 0..stage.agents().len() {
            held += usize::from(
                wire::get(&stage.admin_port(at), &path, &[]).await.status == StatusCode::OK,
            );
        }
        held
    };
    let layer = stage.image.layers()[0].clone();
    for (nodes, expected) in [("2", 2), ("all", 4)] {
        let output = run(nodes).await;
        let said = String::from_utf8(output.stdout).unwrap();
        assert!(
            output.status.success(),
            "{said}{}",
            String::from_utf8_lossy(&output.stderr)
        );
        assert!(
            said.contains(&format!("in the cache of {expected} nodes")),
            "{said}"
        );
        assert_eq!(held(&layer).await, expected);
    }
    let sent = stage.settled().await.blob_bytes();
    assert_eq!(
        sent,
        stage.image.blob_bytes(),
        "one copy left the registry\n{}",
        stage.logs()
    );
    stage.pull_all().await;
    assert_eq!(stage.settled().await.blob_bytes(), sent);
    let output = run("zone=nowhere").await;
    let warning = String::from_utf8(output.stderr).unwrap();
    assert!(warning.contains("no other node is in the zone nowhere"));
    assert!(
        String::from_utf8(output.stdout)
            .unwrap()
            .contains("in the agent's cache")
    );
    assert_eq!(run("some").await.status.code(), Some(2));

    let path = format!("/api/v1/tasks/{}?cluster=true", layer.digest());
    let remove = async || {
        let reply = wire::send(&stage.admin_port(1), Method::DELETE, &path, &[]).await;
        (
            reply.status,
            String::from_utf8(reply.whole().await.to_vec()).unwrap(),
        )
    };
    // Clients that have just finished may hold the blob for a moment longer.
    wait::until("all have removed it", async || {
        remove().await.0 != StatusCode::CONFLICT
    })
    .await;
    assert_eq!(
        (held(&layer).await, remove().await.0),
        (0, StatusCode::NOT_FOUND)
    );
}

#[tokio::test(start_paused = true)]
async fn the_preheat_command_fetches_an_image() {
    let stage = Stage::start(StagePlan {
        layers: vec![2 * MIB],
        ..StagePlan::default()
    })
    .await;
    let image = format!(
        "{}/{}:{}",
        stage.registry.address(),
        stage.image.repository(),
        stage.image.tag()
    );
    let output = run(stage.agent(0), &["preheat", &image]).await;
    let said = String::from_utf8(output.stdout).unwrap();
    assert!(
        output.status.success() && said.contains("is in the agent's cache: 2."),
        "{said}{:?}",
        output.stderr
    );
    let before = stage.settled().await.blob_bytes();
    stage.pull([1]).await;
    assert_eq!(stage.settled().await.blob_bytes(), before);
    let output = run(stage.agent(0), &["preheat", &format!("{image}x")]).await;
    assert!(
        output.status.code() == Some(1) && String::from_utf8_lossy(&output.stderr).contains("404"),
        "{output:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn many_logins_give_a_member_no_more_orders_at_once_than_one() {
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![64 * KIB],
        ..StagePlan::default()
    })
    .await;
    // The member works until it is released, and fails any order beyond three at once.
    let (release, released) = watch::channel(false);
    let orders = Arc::new(Semaphore::new(3));
    let member = Arc::new(TestMember::join(&stage, 0).await);
    let _serving = member.serve(move |member, mut incoming| {
        let orders = orders.clone();
        let mut released = released.clone();
        async move {
            let stream = &mut incoming.stream;
            match stream.receive().await? {
                Some(OpeningFrame::Call(call)) => {
                    let reply = member.answer(incoming.peer, call).await;
                    stream.send_last(&reply).await
                }
                Some(OpeningFrame::Question(question)) if question.name == FetchTask::NAME => {
                    let Ok(order) = orders.try_acquire() else {
                        return stream
                            .send_last(&AnswerFrame::Answer(FetchOutcome::Failed))
                            .await;
                    };
                    while released.changed().await.is_ok() && !*released.borrow() {
                        stream.send(&AnswerFrame::<FetchOutcome>::Working).await?;
                    }
                    drop(order);
                    stream
                        .send_last(&AnswerFrame::Answer(FetchOutcome::Done))
                        .await
                }
                _ => Ok(()),
            }
        }
    });
    let url = format!(
        "https://{}{}",
        stage.registry.address(),
        stage.manifest_path()
    );
    let mut ids = Vec::new();
    for login in ["a", "b", "c", "d"] {
        let headers = json!({"Authorization": puller(login).authorization()});
        let image = json!({"type": "image", "url": url, "nodes": "all", "headers": headers});
        let (_, started) = call(&stage, Method::POST, "/preheats", Some(&image)).await;
        let id = started["ID"].as_str().unwrap().to_owned();
        wait::until("its own node has the image", async || {
            release.send_replace(false);
            let (_, status) = call(&stage, Method::GET, &format!("/preheats/{id}"), None).await;
            status["nodesDone"] == 1
        })
        .await;
        ids.push(id);
    }
    release.send_replace(true);
    for id in ids {
        let status = ended(&stage, &id).await;
        assert_eq!(status["status"], "SUCCESS", "{status}");
        assert_eq!(status["nodesDone"], 2, "{status}");
    }
}
