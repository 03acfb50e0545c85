//! Members and clients of earlier releases. `released` has the caches that those releases wrote.

use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use darter_common::sizes::BuiltInLimits;
use darter_swarm::wire::OpeningFrame;
use darter_testing::{ScriptedReply, ScriptedServer, SeenRequest, digest, reply, said, serve};
use http::{Method, StatusCode};
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;

use crate::member::TestMember;
use crate::stage::{KIB, MIB, Stage, StagePlan, ask, is_ready, run};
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

/// Reads a whole piece. A shorter range would be kept in an excerpt.
async fn read_start(way: &RequestPath, path: &str, mark: &[(&'static str, &str)]) {
    let headers = [&[("range", "bytes=0-262143")], mark].concat();
    let reply = wire::get(way, path, &headers).await;
    assert_eq!(reply.status, StatusCode::PARTIAL_CONTENT);
    assert_eq!(reply.whole().await, vec![0; 256 * KIB as usize]);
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

/// A member that answers calls, counts commands, and drops all other streams like release 2c327da.
struct EarlierMember {
    _member: Arc<TestMember>,
    commands: Arc<AtomicUsize>,
    _serving: AbortOnDropHandle<()>,
}

impl EarlierMember {
    async fn join(stage: &Stage) -> Self {
        let member = Arc::new(TestMember::join(stage, 0).await);
        let commands = Arc::new(AtomicUsize::new(0));
        let count = commands.clone();
        let _serving = member.serve(move |member, mut incoming| {
            let count = count.clone();
            async move {
                match incoming.stream.receive().await? {
                    Some(OpeningFrame::Call(call)) => {
                        let reply = member.answer(incoming.peer, call).await;
                        incoming.stream.send_last(&reply).await?;
                    }
                    Some(OpeningFrame::Command(_)) => _ = count.fetch_add(1, Ordering::SeqCst),
                    _ => {}
                }
                Ok(())
            }
        });
        Self {
            _member: member,
            commands,
            _serving,
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_large_file_is_shared_in_parts_beside_an_earlier_member() {
    let stage = stage().await;
    let source = large_source(&stage).await;
    let _earlier = EarlierMember::join(&stage).await;
    read_start(&stage.way(0, source.address), "/files/split", &[]).await;
    assert_eq!(cached(&stage, 0, 1).await, [SIZES.part_bytes]);
    assert_eq!(BuiltInLimits::DEFAULT.part_bytes, 128 * MIB);
    assert_eq!(BuiltInLimits::DEFAULT.unsplit_file_bytes_max, 1024 * MIB);
}

#[tokio::test(start_paused = true)]
async fn a_large_file_stays_whole_while_a_member_holds_it_so() {
    let mut stage = stage().await;
    let source = large_source(&stage).await;
    stage.stop(1).await;
    stage.resize(BuiltInLimits {
        unsplit_file_bytes_max: u64::MAX,
        ..SIZES
    });
    stage
        .restart(0, &[], |it| it["node"]["role"] = "seed".into())
        .await;
    read_start(&stage.way(0, source.address), "/files/whole", &[]).await;
    assert_eq!(cached(&stage, 0, 1).await, [LARGE_BYTES]);

    // This agent has missed the holder's gossip, and asks the home.
    stage.resize(SIZES);
    stage.launch(1).await;
    stage.ready().await;
    let before = stage.sum("darter_registry_received_bytes_total").await;
    read_start(&stage.way(1, source.address), "/files/whole", &[]).await;
    assert_eq!(cached(&stage, 1, 1).await, [LARGE_BYTES]);
    let after = stage.sum("darter_registry_received_bytes_total").await;
    assert_eq!(after, before, "{}", stage.logs());

    read_start(&stage.way(1, source.address), "/files/split", &[]).await;
    assert_eq!(cached(&stage, 1, 2).await, [SIZES.part_bytes, LARGE_BYTES]);
}

#[tokio::test(start_paused = true)]
async fn a_digest_finds_and_removes_the_tasks_of_every_source() {
    let mut stage = stage().await;
    let bytes = vec![7; 100 * KIB as usize];
    let small = digest("sha256", &bytes);
    let large = digest("sha256", b"large");
    let tag = [("etag", "\"1\"")];
    let source = stage.origin(move |seen| serve(seen, &bytes, &tag)).await;
    for (at, path) in [(0, "/a"), (0, "/b"), (1, "/c")] {
        let mark = format!("digest={small}");
        let reply = wire::get(&stage.way(at, source.address), path, &[(MARK, &mark)]).await;
        reply.whole().await;
    }
    let source = large_source(&stage).await;
    let mark = format!("digest={large}");
    let ranged = digest("sha256", b"ranged");
    let way = stage.way(0, source.address);
    let claim = format!("digest={ranged}");
    let short = [(MARK, &*claim), ("range", "bytes=5000-5999")];
    wire::get(&way, "/e", &short).await.whole().await;
    read_start(&way, "/d", &[(MARK, &mark)]).await;
    cached(&stage, 0, 4).await;
    stage.restart(0, &[], |_| {}).await;
    stage.ready().await;
    cached(&stage, 1, 1).await;

    for (digest, query, left) in [(small, "?cluster=true", 2), (large, "", 1), (ranged, "", 0)] {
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
async fn an_earlier_member_gets_no_order_for_a_task_of_one_source() {
    let mut stage = stage().await;
    let bytes = vec![7; 100 * KIB as usize];
    let length = bytes.len();
    let tag = digest("sha256", &bytes).replace("sha256:", "");
    let list = json!([{"type": "file", "path": "weights", "size": length, "lfs": {"oid": tag}}]);
    let list = list.to_string();
    let commit = "a".repeat(40);
    let respond = move |seen: &SeenRequest| {
        let headers = [("etag", &*format!("\"{tag}\"")), ("x-repo-commit", &commit)];
        match &seen.path {
            path if path.contains("/resolve/") => serve(seen, &bytes, &headers),
            path if path.contains("/tree/") || path.contains("/paths-info/") => {
                serve(seen, list.as_bytes(), &[])
            }
            _ => {
                let model = json!({"sha": commit, "siblings": [{"rfilename": "weights"}]});
                serve(seen, model.to_string().as_bytes(), &[])
            }
        }
    };
    let hub = stage.origin(respond).await;
    let url = hub.url("/");
    stage
        .restart_all(|config| config["endpoints"] = json!({"hf": url}))
        .await;
    let earlier = EarlierMember::join(&stage).await;
    let words = ["preheat", "--nodes", "all", "hf://org/model"];
    let output = run(stage.agent(0), &words).await;
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("an earlier release runs there"), "{said}");
    // The two smaller tasks are the hub's listing and its description.
    assert_eq!(cached(&stage, 1, 3).await[2], length as u64);
    assert_eq!(earlier.commands.load(Ordering::SeqCst), 0);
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
        (stage.mirror(1), 403),
    ] {
        let reply = wire::get(&way, &path, &[("host", "mirror.example.org")]).await;
        assert_eq!(reply.status, status, "{}", stage.logs());
    }
}
