//! The tasks and host names that users rely on. `released` has the caches of earlier releases.

use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;

use darter_common::sizes::BuiltInLimits;
use darter_testing::{ScriptedReply, ScriptedServer, SeenRequest, digest, reply, said, serve};
use http::{Method, StatusCode};
use serde_json::{Value, json};

use crate::stage::{KIB, MIB, Stage, StagePlan, ask, is_ready};
use crate::wait;
use crate::wire::{self, RequestPath};

const SIZES: BuiltInLimits = BuiltInLimits {
    unsplit_file_bytes_max: 8 * MIB,
    part_bytes: MIB,
    ..BuiltInLimits::DEFAULT
};

/// The length of a file that is normally shared in parts.
const LARGE_BYTES: u64 = SIZES.unsplit_file_bytes_max + MIB;

/// The header with which `darter get` describes its file.
const MARK: &str = "darter-file";

async fn stage() -> Stage {
    let overrides = json!({
        "registries": {"{host}": {"insecure_http": true}},
        "rules": [{"regex": "/files/"}, {"regex": "blobs/sha256"}],
    });
    Stage::start(StagePlan {
        layers: vec![64 * KIB],
        tls: false,
        overrides,
        built_in_limits: SIZES,
        ..StagePlan::default()
    })
    .await
}

/// Serves ranges of a large file of zeros at every path.
async fn large_source(stage: &Stage) -> ScriptedServer {
    let respond = |seen: &SeenRequest| {
        let tag = ("etag", "\"1\"");
        let length = LARGE_BYTES.to_string();
        ScriptedReply::Say(match seen.range() {
            Some(range) => {
                let text = format!("bytes {}-{}/{length}", range.start, range.end - 1);
                let headers = [tag, ("content-range", &text)];
                said(seen, reply(206, &headers, &vec![0; range.len()]))
            }
            None => reply(200, &[tag, ("content-length", &length)], b""),
        })
    };
    stage.origin(respond).await
}

/// Reads the first part.
async fn read_start(way: &RequestPath, path: &str) {
    let reply = wire::get(way, path, &[("range", "bytes=0-1048575")]).await;
    assert_eq!(reply.status, StatusCode::PARTIAL_CONTENT);
    assert!(reply.whole().await == vec![0; MIB as usize]);
}

/// Returns the lengths of the tasks in an agent's cache, once it has `count` and pulls no more.
async fn cached(stage: &Stage, at: usize, count: usize) -> Vec<u64> {
    stage.settled().await;
    wait::within(wait::PATIENCE, "the tasks are cached", async || {
        let tasks: Vec<Value> = ask(stage.agent(at), "/api/v1/tasks").await;
        let mut lengths: Vec<u64> = tasks.iter().filter_map(|it| it["bytes"].as_u64()).collect();
        lengths.sort_unstable();
        (lengths.len() == count).then_some(lengths)
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn a_large_file_is_shared_in_parts() {
    let stage = stage().await;
    let source = large_source(&stage).await;
    read_start(&stage.way(0, source.address), "/files/split").await;
    assert_eq!(cached(&stage, 0, 1).await, [SIZES.part_bytes]);
    assert_eq!(BuiltInLimits::DEFAULT.part_bytes, 128 * MIB);
    assert_eq!(BuiltInLimits::DEFAULT.unsplit_file_bytes_max, 1024 * MIB);
}

#[tokio::test(start_paused = true)]
async fn a_digest_finds_and_removes_the_tasks_of_every_source() {
    let mut stage = stage().await;
    let bytes = vec![7; 100 * KIB as usize];
    let small = digest("sha256", &bytes);
    let large = digest("sha256", &vec![0; LARGE_BYTES as usize]);
    let tag = [("etag", "\"1\"")];
    let source = stage.origin(move |seen| serve(seen, &bytes, &tag)).await;
    for (at, path) in [(0, "/a"), (0, "/b"), (1, "/c")] {
        let mark = format!("digest={small}");
        let reply = wire::get(&stage.way(at, source.address), path, &[(MARK, &mark)]).await;
        reply.whole().await;
    }
    let source = large_source(&stage).await;
    let mark = format!("digest={large}");
    let reply = wire::get(&stage.way(0, source.address), "/d", &[(MARK, &mark)]).await;
    reply.whole().await;
    let parts = (LARGE_BYTES / SIZES.part_bytes) as usize;
    cached(&stage, 0, 2 + parts).await;
    stage.restart(0, &[], |_| {}).await;
    stage.ready().await;
    cached(&stage, 1, 1).await;

    for (digest, query, left) in [(small, "?cluster=true", parts), (large, "", 0)] {
        let path = format!("/api/v1/tasks/{digest}");
        let found: Value = ask(stage.agent(0), &path).await;
        let name = found["task"].as_str().unwrap();
        assert!(name.starts_with(&format!("{digest}@")), "{name}");
        let admin = stage.admin_port(0);
        let removal = format!("{path}{query}");
        let status = wait::within(wait::PATIENCE, "it is unused", async || {
            let reply = wire::send(&admin, Method::DELETE, &removal, &[]).await;
            Some(reply.status).filter(|status| *status != StatusCode::CONFLICT)
        });
        assert_eq!(status.await, StatusCode::OK);
        cached(&stage, 0, left).await;
        cached(&stage, 1, 0).await;
        let gone = wire::get(&admin, &path, &[]).await;
        assert_eq!(gone.status, StatusCode::NOT_FOUND);
    }
}

#[tokio::test(start_paused = true)]
async fn a_local_client_may_use_any_name_over_tls() {
    let mut stage = stage().await;
    let proxy = stage.agent(0).addresses().proxy;
    let made = rcgen::generate_simple_self_signed([proxy.ip().to_string()]).unwrap();
    let [cert, key] = ["proxy.crt", "proxy.key"].map(|it| stage.cluster.directory().join(it));
    std::fs::write(&cert, made.cert.pem()).unwrap();
    std::fs::write(&key, made.signing_key.serialize_pem()).unwrap();
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
    let tls = json!({"cert": cert, "key": key});
    let with_tls = |config: &mut Value| config["proxy"]["tls"] = tls;
    stage.restart(0, &[], with_tls).await;
    is_ready(stage.agent(0)).await;
    let mut roots = rustls::RootCertStore::empty();
    roots.add(made.cert.der().clone()).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let client = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let path = format!("{}?ns={}", stage.manifest_path(), stage.registry.address());
    for (way, status) in [
        (RequestPath::To(proxy, Some(Arc::new(client))), 200),
        (stage.mirror(0), 403),
        (stage.mirror(1), 403),
    ] {
        let reply = wire::get(&way, &path, &[("host", "mirror.example.org")]).await;
        assert_eq!(reply.status, status, "{}", stage.logs());
    }
    let plain = wire::get(&stage.mirror(0), &path, &[]).await;
    assert_eq!(plain.status, 200, "loopback needs no TLS");
}
