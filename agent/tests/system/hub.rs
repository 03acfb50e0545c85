//! A model hub behind `/hf`, as Hugging Face clients use it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, Ordering};

use bytes::Bytes;
use darter_demo::image::DemoBlob;
use darter_testing::{
    FakeHub, ScriptedReply, ScriptedServer, SeenRequest, digest, reply, said, serve,
};
use futures_util::future::join_all;
use http::{Method, StatusCode};
use serde_json::{Value, json};

use crate::stage::{KIB, MIB, Stage, StagePlan};
use crate::wire;

const FILE_BYTES: u64 = 8 * MIB;
const TOKEN: (&str, &str) = ("authorization", "Bearer good");

/// A hub with one gated repository and a separate storage server.
struct HubStage {
    stage: Stage,
    hub: ScriptedServer,
    storage: ScriptedServer,
    weights: Bytes,
    /// The status of every response of the hub, unless it is 0. A refusal leaves out the probes.
    status: Arc<AtomicU16>,
}

impl HubStage {
    async fn start(agents: usize) -> Self {
        let overrides = json!({"registries": {"{host}": {"insecure_http": true}}});
        let plan = StagePlan {
            agents,
            layers: vec![64 * KIB],
            tls: false,
            overrides,
            ..StagePlan::default()
        };
        let mut stage = Stage::start(plan).await;
        let weights = Bytes::copy_from_slice(&DemoBlob::layer(1, FILE_BYTES).read(0..FILE_BYTES));
        let held = weights.clone();
        // The storage server has its own validator and sends no digest.
        let storage = stage
            .origin(move |seen| serve(seen, &held, &[("etag", "\"of the storage\"")]))
            .await;
        let mut content = FakeHub::default();
        content.storage = Some(storage.url("/"));
        content.page_entries = Some(1);
        content.push([("weights", weights.to_vec()), ("weights.txt", Vec::new())]);
        let status = Arc::new(AtomicU16::new(0));
        let forced = status.clone();
        let respond = move |seen: &SeenRequest| match forced.load(Ordering::SeqCst) {
            0 => answer(seen, &content),
            403 | 404 if seen.is_probe() => answer(seen, &content),
            status => ScriptedReply::Say(said(seen, reply(status, &[], b""))),
        };
        let hub = stage.origin(respond).await;
        let url = hub.url("/");
        stage
            .restart_all(|config| config["endpoints"] = json!({"hf": url}))
            .await;
        Self {
            stage,
            hub,
            storage,
            weights,
            status,
        }
    }
}

/// Refuses the files to clients without the token.
fn answer(seen: &SeenRequest, content: &FakeHub) -> ScriptedReply {
    if seen.path.contains("/resolve/") && seen.header(TOKEN.0) != Some(TOKEN.1) {
        let code = [
            ("x-error-code", "GatedRepo"),
            ("x-error-message", "Access is restricted"),
        ];
        return ScriptedReply::Say(said(seen, reply(403, &code, b"restricted")));
    }
    ScriptedReply::Say(said(seen, content.respond(seen)))
}

#[tokio::test(start_paused = true)]
async fn a_gated_file_is_fetched_once_and_served_to_authorized_clients() {
    let HubStage {
        stage,
        mut hub,
        storage,
        weights,
        ..
    } = HubStage::start(3).await;
    let path = "/hf/org/model/resolve/main/weights";
    let mut downloads = Vec::new();
    for at in 0..3 {
        let described = wire::send(&stage.mirror(at), Method::HEAD, path, &[TOKEN]).await;
        assert_eq!(described.status, StatusCode::OK, "{}", stage.logs());
        assert_eq!(described.header("content-length"), FILE_BYTES.to_string());
        assert_eq!(
            described.header("etag"),
            format!("\"{}\"", digest("sha256", &weights).replace("sha256:", ""))
        );
        assert_eq!(described.header("x-repo-commit"), FakeHub::commit(0));
        for gone in ["location", "link", "x-xet-hash"] {
            assert!(!described.headers.contains_key(gone), "{gone}");
        }
        let way = stage.mirror(at);
        downloads.push(async move {
            wire::get(&way, path, &[TOKEN, ("x-amzn-trace-id", "1")])
                .await
                .whole()
                .await
        });
    }
    for came in join_all(downloads).await {
        assert!(came == weights, "{}", stage.logs());
    }
    let sent = stage.sum("darter_registry_received_bytes_total").await as f64 / FILE_BYTES as f64;
    assert!(sent <= 1.02, "{sent} copies\n{}", stage.logs());
    assert!(
        storage
            .seen()
            .iter()
            .all(|seen| seen.header(TOKEN.0).is_none()),
        "storage saw the token"
    );

    // Ranges work. An unauthorized client receives the hub's own error and no file data.
    let part = wire::get(&stage.mirror(1), path, &[TOKEN, ("range", "bytes=5-9")]).await;
    assert_eq!(
        (part.status, part.whole().await),
        (StatusCode::PARTIAL_CONTENT, weights.slice(5..10))
    );
    for token in ["Bearer bad", ""] {
        let refused = wire::get(&stage.mirror(0), path, &[(TOKEN.0, token)]).await;
        assert_eq!(
            (refused.status, refused.header("x-error-code")),
            (StatusCode::FORBIDDEN, "GatedRepo")
        );
        assert_eq!(refused.whole().await, "restricted");
    }

    // An authorized client keeps access while the hub is down.
    hub.stop().await;
    for (who, status) in [
        (TOKEN.1, StatusCode::OK),
        ("Bearer bad", StatusCode::SERVICE_UNAVAILABLE),
    ] {
        let described = wire::send(&stage.mirror(2), Method::HEAD, path, &[(TOKEN.0, who)]).await;
        assert_eq!(described.status, status, "{}", stage.logs());
    }
    assert!(
        wire::get(&stage.mirror(2), path, &[TOKEN])
            .await
            .whole()
            .await
            == weights
    );
}

#[tokio::test(start_paused = true)]
async fn listings_link_only_to_the_agent() {
    let HubStage {
        stage,
        hub: _running,
        weights,
        ..
    } = HubStage::start(1).await;
    let list = wire::get(&stage.mirror(0), "/hf/api/models/org/model/tree/main", &[]).await;
    let here = stage.agent(0).addresses().proxy;
    assert_eq!(list.status, StatusCode::OK, "{}", stage.logs());
    assert_eq!(
        list.header("link"),
        format!(
            "<http://{here}/hf/api/models/org/model/tree/main?recursive=true&cursor=1>; rel=\"next\""
        )
    );
    let list: Value = serde_json::from_slice(&list.whole().await).unwrap();
    let sha256 = digest("sha256", &weights).replace("sha256:", "");
    let entry_without_xet = json!({
        "type": "file",
        "path": "weights",
        "size": FILE_BYTES,
        "oid": FakeHub::git_hash(&weights),
        "lfs": {"oid": sha256},
    });
    assert_eq!(list, json!([entry_without_xet]));
}

#[tokio::test(start_paused = true)]
async fn a_hub_outage_does_not_admit_refused_clients() {
    let hub = HubStage::start(1).await;
    let way = hub.stage.mirror(0);
    for (file, from_hub, from_agent) in [
        ("weights", 0, 200),
        ("weights", 502, 200),
        ("other", 404, 404),
        ("weights", 502, 200),
        ("other", 403, 403),
        ("weights", 502, 502),
    ] {
        hub.status.store(from_hub, Ordering::SeqCst);
        let path = format!("/hf/org/model/resolve/main/{file}");
        let response = wire::send(&way, Method::HEAD, &path, &[TOKEN]).await;
        assert_eq!(response.status, from_agent, "{file}, {from_hub}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_resumes_at_a_branch_gets_no_outage_copy_there() {
    let hub = HubStage::start(1).await;
    let way = hub.stage.mirror(0);
    let path = |revision: &str| format!("/hf/org/model/resolve/{revision}/weights");
    let first = wire::get(&way, &path("main"), &[TOKEN]).await.whole().await;
    assert!(first == hub.weights, "{}", hub.stage.logs());
    hub.status.store(502, Ordering::SeqCst);
    let commit = FakeHub::commit(0);
    for (revision, header, status) in [
        ("main", ("user-agent", "hf_hub/0.20.3"), 200),
        ("main", ("user-agent", "curl/8"), 502),
        ("main", ("user-agent", "Wget/1.21"), 502),
        ("main", ("range", "bytes=1000-"), 502),
        (&commit, ("user-agent", "curl/8"), 200),
        (&commit, ("range", "bytes=1000-"), 206),
    ] {
        let reply = wire::get(&way, &path(revision), &[TOKEN, header]).await;
        assert_eq!(
            reply.status,
            status,
            "{revision}, {header:?}\n{}",
            hub.stage.logs()
        );
    }
}
