//! Files other than blobs: packages, model weights and anything else that a rule or `darter get`
//! names.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use darter_common::sizes::BuiltInLimits;
use darter_demo::image::DemoBlob;
use darter_testing::{ScriptedReply, ScriptedServer, SeenRequest, reply, right, said, serve};
use futures_util::future::join_all;
use http::StatusCode;
use serde_json::{Value, json};

use crate::stage::{KIB, MIB, Stage, StagePlan, ask, metric, program};
use crate::wait;
use crate::wire::{self, EndedBody};

const FILE_BYTES: u64 = 8 * MIB;

/// Starts a stage with a rule for all files and with access to the sources' host.
fn plan(agents: usize) -> StagePlan {
    let overrides = json!({
        "registries": {"{host}": {"insecure_http": true}},
        "rules": [{"regex": "/files/", "filter": "Expires&Signature"}, {"regex": "blobs/sha256"}],
    });
    StagePlan {
        agents,
        layers: vec![64 * KIB],
        tls: false,
        overrides,
        ..StagePlan::default()
    }
}

async fn stage(agents: usize) -> Stage {
    Stage::start(plan(agents)).await
}

fn content(seed: u64) -> Bytes {
    Bytes::copy_from_slice(&DemoBlob::layer(seed, FILE_BYTES).read(0..FILE_BYTES))
}

async fn get(
    stage: &Stage,
    at: usize,
    source: &ScriptedServer,
    path: &str,
    headers: &[(&'static str, &str)],
) -> EndedBody {
    let reply = wire::get(&stage.way(at, source.address), path, headers).await;
    assert_eq!(reply.status, StatusCode::OK, "{}", stage.logs());
    reply.end().await
}

/// Returns the bytes that all agents have read from sources, in copies of the file.
async fn copies(stage: &Stage) -> f64 {
    stage.sum("darter_registry_received_bytes_total").await as f64 / FILE_BYTES as f64
}

#[tokio::test(start_paused = true)]
async fn pods_behind_a_mesh_share_a_file_with_other_clients() {
    let stage = stage(3).await;
    let file = content(1);
    let held = file.clone();
    let source = stage
        .origin(move |seen| serve(seen, &held, &[("etag", "\"1\"")]))
        .await;
    let istio = [
        ("x-envoy-peer-metadata-id", "sidecar~10.244.0.7~pod-a"),
        ("x-forwarded-client-cert", "URI=spiffe://test/sa/pod-a"),
        ("x-forwarded-for", "10.244.0.7"),
        ("x-cloud-trace-context", "1/2;o=1"),
        ("baggage", "k8s.pod.name=pod-a"),
    ];
    let linkerd = [("l5d-client-id", "pod-b.serving")];
    for (at, added) in [&istio[..], &linkerd, &[]].into_iter().enumerate() {
        let came = get(&stage, at, &source, "/files/a.whl", added).await;
        assert!(!came.cut && came.bytes == file, "{}", stage.logs());
    }
    let sent = copies(&stage).await;
    assert!(sent <= 1.02, "{sent} copies\n{}", stage.logs());
    for seen in source.seen() {
        let headers = format!("{:?}", seen.headers);
        assert!(!headers.contains("pod-") && !headers.contains("10.244."));
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_is_fetched_once_per_version() {
    let stage = stage(3).await;
    let versions = [content(1), content(2)];
    let now = Arc::new(AtomicUsize::new(0));
    let held = versions.clone();
    let present = now.clone();
    let source = stage
        .origin(move |seen| {
            let at = present.load(Ordering::SeqCst);
            serve(
                seen,
                &held[at],
                &[("etag", ["\"1\"", "\"2\""][at]), ("x-index", "yes")],
            )
        })
        .await;
    for (at, version) in versions.iter().enumerate() {
        now.store(at, Ordering::SeqCst);
        let before = copies(&stage).await;
        let paths = [
            "/files/a.whl",
            "/files/a.whl?Signature=1",
            "/files/a.whl?Expires=2&Signature=3",
        ];
        let downloads = paths
            .iter()
            .enumerate()
            .map(|(agent, path)| get(&stage, agent, &source, path, &[]));
        for came in join_all(downloads).await {
            assert!(!came.cut && came.bytes == *version, "{}", stage.logs());
        }
        let sent = copies(&stage).await - before;
        assert!(sent <= 1.02, "{sent} copies\n{}", stage.logs());
    }

    // The source's headers are kept, and `If-Range` only matches the current version.
    for (wanted, status, length) in [("\"2\"", 206, MIB), ("\"1\"", 200, FILE_BYTES)] {
        let headers = [("range", "bytes=1-1048576"), ("if-range", wanted)];
        let reply = wire::get(&stage.way(0, source.address), "/files/a.whl", &headers).await;
        assert_eq!(
            (
                reply.status.as_u16(),
                reply.header("x-index"),
                reply.header("etag")
            ),
            (status, "yes", "\"2\"")
        );
        assert_eq!(reply.whole().await.len() as u64, length);
    }
}

#[tokio::test(start_paused = true)]
async fn versions_are_not_mixed_if_a_file_changes_mid_download() {
    let stage = stage(2).await;
    let versions = [content(1), content(2)];
    // The first GET breaks off halfway, and the source then has only the second version.
    let given = AtomicUsize::new(0);
    let held = versions.clone();
    let source = stage
        .origin(move |seen| {
            let is_get = seen.method == "GET";
            let at = given.fetch_add(is_get.into(), Ordering::SeqCst).min(1);
            match serve(seen, &held[at], &[("etag", ["\"1\"", "\"2\""][at])]) {
                ScriptedReply::Say(all) if is_get && at == 0 => {
                    ScriptedReply::Close(all[..all.len() / 2].to_vec())
                }
                whole => whole,
            }
        })
        .await;
    let mixed = |came: &EndedBody| {
        !versions
            .iter()
            .any(|version| version.starts_with(&came.bytes))
    };
    let came = join_all((0..2).map(|agent| get(&stage, agent, &source, "/files/a", &[]))).await;
    for came in &came {
        assert!(
            !mixed(came) && (came.cut || came.bytes.len() as u64 == FILE_BYTES),
            "{}",
            stage.logs()
        );
    }
    wait::until("the new one is there", async || {
        let came = get(&stage, 0, &source, "/files/a", &[]).await;
        assert!(!mixed(&came));
        !came.cut && came.bytes == versions[1]
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn private_files_are_not_served_to_other_clients() {
    let stage = stage(2).await;
    let ours = content(1);
    let theirs = content(2);
    let held = [ours.clone(), theirs.clone()];
    let source = stage
        .origin(move |seen| match seen.header("authorization") {
            Some("Bearer ours") => serve(seen, &held[0], &[("etag", "\"1\"")]),
            Some("Bearer theirs") => serve(seen, &held[1], &[("etag", "\"1\"")]),
            _ => ScriptedReply::Say(reply(401, &[("www-authenticate", "Bearer")], b"")),
        })
        .await;
    for (who, right) in [
        ("Bearer ours", &ours),
        ("Bearer theirs", &theirs),
        ("Bearer ours", &ours),
    ] {
        for at in 0..2 {
            let came = get(&stage, at, &source, "/files/a", &[("authorization", who)]).await;
            assert!(came.bytes == *right, "{who} at {at}");
        }
    }
    let refused = wire::get(&stage.way(0, source.address), "/files/a", &[]).await;
    assert_eq!(
        (refused.status, refused.header("www-authenticate")),
        (StatusCode::UNAUTHORIZED, "Bearer")
    );
    assert!(copies(&stage).await <= 2.04, "{}", stage.logs());
}

/// Streaming servers send no length in response to HEAD, even if they know it.
#[tokio::test(start_paused = true)]
async fn a_length_from_range_responses_is_enough() {
    let stage = stage(2).await;
    let file = content(5);
    let held = file.clone();
    let source = stage
        .origin(move |seen| match seen.method.as_str() {
            "HEAD" => {
                let headers = [
                    ("etag", "\"1\""),
                    ("accept-ranges", "bytes"),
                    ("transfer-encoding", "chunked"),
                ];
                ScriptedReply::Say(reply(200, &headers, b""))
            }
            _ => serve(seen, &held, &[("etag", "\"1\"")]),
        })
        .await;
    for at in 0..2 {
        assert!(get(&stage, at, &source, "/files/a", &[]).await.bytes == file);
    }
    let copies = copies(&stage).await;
    assert!(
        (1.0..=1.01).contains(&copies),
        "{copies} copies through the swarm\n{}",
        stage.logs()
    );
}

/// Responds like a server that generates files on the fly, without lengths or ranges. A file takes
/// a second or two.
fn stream(seen: &SeenRequest, file: &[u8]) -> ScriptedReply {
    let headers = [
        ("etag", "\"1\""),
        ("transfer-encoding", "chunked"),
        ("x-index", "yes"),
    ];
    if seen.method == "HEAD" {
        return ScriptedReply::Say(reply(200, &headers, b""));
    }
    let chunks = file.chunks(64 * KIB as usize);
    let chunks =
        chunks.map(|chunk| [format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat());
    let body = Vec::from_iter(chunks.chain([b"0\r\n\r\n".to_vec()])).concat();
    ScriptedReply::Dribble {
        bytes: reply(200, &headers, &body),
        step: 256 * KIB as usize,
        pause: Duration::from_millis(30),
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_is_generated_once_for_a_login_until_its_get_brings_something_else() {
    let stage = stage(2).await;
    let file = content(8);
    let held = file.clone();
    let is_used = AtomicBool::new(false);
    let source = stage
        .origin(move |seen| {
            if seen.method == "GET" && is_used.swap(true, Ordering::Relaxed) {
                ScriptedReply::Say(reply(
                    200,
                    &[("transfer-encoding", "chunked")],
                    b"0\r\n\r\n",
                ))
            } else {
                stream(seen, &held)
            }
        })
        .await;
    for expected in [&file[..], b""] {
        for way in [0, 1].map(|at| stage.way(at, source.address)) {
            let reply = wire::get(&way, "/files/a?key=ann", &[]).await;
            assert!(reply.end().await.bytes == expected);
        }
        tokio::time::sleep(Duration::from_secs(61)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_of_unknown_length_has_one_fetcher_and_survives_its_loss() {
    let mut stage = stage(3).await;
    let file = content(8);
    let held = file.clone();
    let source = stage.origin(move |seen| stream(seen, &held)).await;
    let readings = |path: &str| {
        source
            .seen()
            .iter()
            .filter(|seen| seen.method == "GET" && seen.path == path)
            .count()
    };
    for round in ["at once", "again"] {
        let replies = (0..6).map(|client| {
            let way = stage.way(client % 3, source.address);
            async move { wire::get(&way, "/files/a", &[]).await }
        });
        for reply in join_all(replies).await {
            assert_eq!(
                (reply.status, reply.header("x-index")),
                (StatusCode::OK, "yes")
            );
            let came = reply.end().await;
            assert!(!came.cut && came.bytes == file, "{round}\n{}", stage.logs());
        }
        let sent = copies(&stage).await;
        assert!(
            (1.0..=1.02).contains(&sent),
            "{sent} copies, {round}\n{}",
            stage.logs()
        );
    }
    assert_eq!(readings("/files/a"), 1);

    // The client of the fetching agent disconnects.
    let before = copies(&stage).await;
    let mut first = wire::get(&stage.way(0, source.address), "/files/b", &[]).await;
    first.next().await.unwrap().unwrap();
    let others = join_all((1..3).map(|at| get(&stage, at, &source, "/files/b", &[])));
    let leaves = async {
        first.next().await.unwrap().unwrap();
        drop(first);
    };
    for came in tokio::join!(others, leaves).0 {
        assert!(!came.cut && came.bytes == file, "{}", stage.logs());
    }
    let sent = copies(&stage).await - before;
    assert!(sent <= 2.02, "{sent} copies\n{}", stage.logs());

    // The fetching agent is killed.
    let mut replies = Vec::new();
    for at in 0..3 {
        let mut reply = wire::get(&stage.way(at, source.address), "/files/c", &[]).await;
        let first = reply.next().await.unwrap().unwrap();
        replies.push((first, reply));
    }
    stage.kill(0).await;
    assert!(replies.remove(0).1.end().await.cut);
    for (first, rest) in join_all(
        replies
            .into_iter()
            .map(|(first, rest)| async move { (first, rest.end().await) }),
    )
    .await
    {
        assert!(
            !rest.cut && [first, rest.bytes].concat() == file,
            "{}",
            stage.logs()
        );
    }
    assert!(
        readings("/files/c") <= 3,
        "{} readings\n{}",
        readings("/files/c"),
        stage.logs()
    );
}

/// The first response is truncated. A response delimited by connection close might be too.
#[tokio::test(start_paused = true)]
async fn a_truncated_file_of_unknown_length_is_not_treated_as_complete() {
    let stage = stage(2).await;
    let file = content(10);
    let held = file.clone();
    let asked = AtomicUsize::new(0);
    let source = stage
        .origin(move |seen| {
            let reply = stream(seen, &held);
            if seen.path == "/files/unframed" {
                let head = b"HTTP/1.1 200 Status\r\netag: \"1\"\r\nconnection: close\r\n\r\n";
                return ScriptedReply::Close(
                    [&head[..], if seen.method == "HEAD" { b"" } else { &held }].concat(),
                );
            }
            match reply {
                ScriptedReply::Dribble { mut bytes, .. }
                    if asked.fetch_add(1, Ordering::SeqCst) == 0 =>
                {
                    bytes.truncate(bytes.len() / 2);
                    ScriptedReply::Close(bytes)
                }
                reply => reply,
            }
        })
        .await;
    for path in ["/files/broken", "/files/unframed"] {
        for came in join_all((0..2).map(|at| get(&stage, at, &source, path, &[]))).await {
            assert!(!came.cut && came.bytes == file, "{path}\n{}", stage.logs());
        }
    }
    let sent = copies(&stage).await;
    assert!(
        (1.4..=1.6).contains(&sent),
        "{sent} copies through the swarm\n{}",
        stage.logs()
    );
}

/// Simple servers do not support ranges, and object stores sign a different URL for each client.
#[tokio::test(start_paused = true)]
async fn a_marked_request_uses_the_swarm_with_any_source() {
    let stage = stage(3).await;
    let file = content(3);
    let held = content(3);
    let source = stage
        .origin(move |seen| {
            assert!(
                seen.header("darter-file").is_none(),
                "it is for the agent alone"
            );
            ScriptedReply::Say(said(seen, reply(200, &[("etag", "\"1\"")], &held)))
        })
        .await;
    let mut tasks = BTreeSet::new();
    let replies = (0..3).map(|at| {
        let way = stage.way(at, source.address);
        let path = format!("/b?signature={at}");
        async move { wire::get(&way, &path, &[("darter-file", "filter=signature")]).await }
    });
    for (at, reply) in join_all(replies).await.into_iter().enumerate() {
        let progress = reply.header("darter-progress").to_owned();
        let (_, path) = progress
            .strip_prefix("http://")
            .unwrap()
            .split_once('/')
            .unwrap();
        assert!(reply.whole().await == file, "{}", stage.logs());
        let told: Value = ask(stage.agent(at), &format!("/{path}")).await;
        assert_eq!(
            (&told["bytes"], &told["held"]),
            (&json!(FILE_BYTES), &json!(FILE_BYTES))
        );
        let got = told["from_peers"].as_u64().unwrap() + told["from_source"].as_u64().unwrap();
        assert!(got >= FILE_BYTES, "{told}");
        tasks.insert(told["task"].to_string());
    }
    assert_eq!(tasks.len(), 1, "the signature does not tell files apart");
    // One request is wasted, because the lack of range support is not known in advance.
    assert!(
        copies(&stage).await <= 1.1,
        "{} copies\n{}",
        copies(&stage).await,
        stage.logs()
    );
    // The client abandons a second file.
    let agent = stage.agent(0);
    drop(
        wire::get(
            &stage.way(0, source.address),
            "/other",
            &[("darter-file", "")],
        )
        .await,
    );
    wait::until("both are counted", async || {
        metric(agent, "darter_files_total").await == 2
    })
    .await;
    wait::until("one has failed", async || {
        metric(agent, "darter_files_failed_total").await == 1
    })
    .await;
    assert_eq!(metric(agent, "darter_file_duration_seconds_count").await, 1);
    assert!(metric(agent, "darter_files_sent_bytes_total").await >= FILE_BYTES);
    let small = [("darter-file", "digest=sha256%3Aab")];
    assert_eq!(
        wire::get(&stage.way(0, source.address), "/b", &small)
            .await
            .status,
        StatusCode::BAD_REQUEST
    );
}

/// No rule matches this file, and each call has a different signature in its URL.
#[tokio::test(start_paused = true)]
async fn darter_get_downloads_from_the_swarm() {
    let stage = stage(2).await;
    let file = content(7);
    let folder = tempfile::tempdir().unwrap();
    let held = file.clone();
    let source = stage
        .origin(move |seen| serve(seen, &held, &[("etag", "\"1\"")]))
        .await;
    for (at, route) in [
        (0, " 0 % from peers"),
        (1, "100 % from peers"),
        (0, "from the agent's cache"),
    ] {
        tokio::time::sleep(Duration::from_secs(30)).await;
        let url = source.url(&format!("/weights?sig={at}"));
        let agent = stage.agent(at).addresses().proxy.to_string();
        let mut get = tokio::process::Command::new(program());
        get.current_dir(folder.path())
            .env_clear()
            .args(["get", &url, "--agent", &agent, "-f", "sig", "--notbs"]);
        let done = darter_testing::frozen(get.output()).await.unwrap();
        let said = String::from_utf8_lossy(&done.stdout).into_owned()
            + &String::from_utf8_lossy(&done.stderr);
        assert!(
            done.status.success() && said.contains(route),
            "{said}\n{}",
            stage.logs()
        );
        assert!(std::fs::read(folder.path().join("weights")).unwrap() == file);
    }
    let sent = copies(&stage).await;
    assert!(sent <= 1.02, "{sent} copies\n{}", stage.logs());
}

const PART: u64 = 128 * MIB;

/// The length of a file in parts, of which the last is short.
const LARGE_BYTES: u64 = 10 * PART + MIB;

/// The same for agents in this process.
const SHORT_PART: u64 = 8 * MIB;
const SHORT_LARGE_BYTES: u64 = 10 * SHORT_PART + MIB;

/// Starts agents with short parts, of which two fit into a cache.
async fn tight_stage(agents: usize) -> Stage {
    let mut plan = plan(agents);
    plan.built_in_limits.part_bytes = SHORT_PART;
    plan.built_in_limits.unsplit_file_bytes_max = 8 * SHORT_PART;
    plan.built_in_limits.short_range_bytes_max = SHORT_PART / 2;
    plan.overrides["cache"]["max_size"] = (SHORT_PART * 7 / 3).into();
    Stage::start(plan).await
}

fn serve_large(seen: &SeenRequest, file: &DemoBlob) -> ScriptedReply {
    let total = file.length();
    let range = seen.range().map_or(0..total, |range| {
        range.start as u64..(range.end as u64).min(total)
    });
    let span = format!("bytes {}-{}/{total}", range.start, range.end - 1);
    let length = total.to_string();
    match seen.method.as_str() {
        "HEAD" => ScriptedReply::Say(said(
            seen,
            reply(200, &[("etag", "\"1\""), ("content-length", &length)], b""),
        )),
        _ => ScriptedReply::Say(reply(
            206,
            &[("etag", "\"1\""), ("content-range", &span)],
            &file.read(range),
        )),
    }
}

#[tokio::test(start_paused = true)]
async fn a_home_that_joins_during_the_pull_of_a_part_learns_its_holder() {
    let mut stage = stage(2).await;
    stage.stop(1).await;
    let file = DemoBlob::layer(7, LARGE_BYTES);
    let last_part = 10 * PART;
    let right = file.read(10 * PART..LARGE_BYTES);
    let source = stage
        .origin(move |seen| {
            match serve_large(seen, &file) {
                // The pull has to ask again after its first piece.
                ScriptedReply::Say(mut bytes)
                    if seen.range().is_some_and(|it| it.start as u64 == last_part) =>
                {
                    bytes.truncate(300 * KIB as usize);
                    ScriptedReply::Close(bytes)
                }
                ScriptedReply::Say(bytes)
                    if seen.range().is_some_and(|it| it.start as u64 > last_part) =>
                {
                    ScriptedReply::Late(Duration::from_secs(4), bytes)
                }
                whole => whole,
            }
        })
        .await;
    let range = format!("bytes={last_part}-{}", LARGE_BYTES - 1);
    let get = async |way| wire::get(&way, "/files/model", &[("range", &range)]).await;
    let first = get(stage.way(0, source.address));
    let is_pulling = async |stage: &Stage| metric(stage.agent(0), "darter_active_tasks").await > 0;
    let (first, ()) = tokio::join!(first, async {
        wait::until("the pull has begun", async || is_pulling(&stage).await).await;
        stage.make_home(1).await;
        assert!(is_pulling(&stage).await);
    });
    assert!(first.whole().await == right, "{}", stage.logs());
    wait::until("the pull has ended", async || !is_pulling(&stage).await).await;
    let second = get(stage.way(1, source.address)).await;
    assert!(second.whole().await == right, "{}", stage.logs());
    let fetched = metric(stage.agent(1), "darter_registry_received_bytes_total").await;
    assert_eq!(fetched, 0, "{}", stage.logs());
}

/// The file is split into parts, and each node stores only the parts that it reads.
#[tokio::test(start_paused = true)]
async fn a_file_larger_than_the_caches_leaves_its_source_once() {
    let stage = tight_stage(3).await;
    let file = DemoBlob::layer(7, SHORT_LARGE_BYTES);
    let source = stage.origin(move |seen| serve_large(seen, &file)).await;
    // The range spans two parts.
    let range = 3 * SHORT_PART - 2 * MIB..3 * SHORT_PART + 2 * MIB;
    let wanted = format!("bytes={}-{}", range.start, range.end - 1);
    let downloads = (0..3).map(|at| {
        let way = stage.way(at, source.address);
        let wanted = wanted.clone();
        async move {
            wire::get(&way, "/files/model", &[("range", &wanted)])
                .await
                .whole()
                .await
        }
    });
    let right = DemoBlob::layer(7, SHORT_LARGE_BYTES).read(range.clone());
    for came in join_all(downloads).await {
        assert!(came == right, "{}", stage.logs());
    }
    let sent = stage.sum("darter_registry_received_bytes_total").await as f64
        / (range.end - range.start) as f64;
    // The source may send a piece twice if readers start at the same moment.
    assert!(sent <= 1.1, "{sent} copies\n{}", stage.logs());
}

#[tokio::test(start_paused = true)]
async fn a_client_that_holds_all_the_space_does_not_stop_another() {
    let stage = tight_stage(1).await;
    let file = DemoBlob::layer(7, SHORT_LARGE_BYTES);
    let source = stage.origin(move |seen| serve_large(seen, &file)).await;
    let way = stage.way(0, source.address);
    let _unread = wire::get(&way, "/files/model", &[]).await;
    // The first part of this range is one of the two that the other client holds.
    let range = 2 * SHORT_PART - MIB..3 * SHORT_PART;
    let wanted = format!("bytes={}-{}", range.start, range.end - 1);
    let reply = wire::get(&way, "/files/model", &[("range", &wanted)]).await;
    let right = DemoBlob::layer(7, SHORT_LARGE_BYTES).read(range);
    assert!(reply.whole().await == right, "{}", stage.logs());
}

#[tokio::test(start_paused = true)]
async fn the_progress_of_a_file_in_parts_counts_their_stored_bytes() {
    let stage = Stage::start(StagePlan {
        overrides: json!({"registries": {"{host}": {"insecure_http": true}}}),
        built_in_limits: BuiltInLimits {
            unsplit_file_bytes_max: 2 * MIB,
            part_bytes: MIB,
            ..BuiltInLimits::DEFAULT
        },
        ..StagePlan::default()
    })
    .await;
    let file = vec![7; 4 * MIB as usize];
    let source = stage
        .origin(move |seen| ScriptedReply::Say(right(seen, &file, &[("etag", "\"1\"")])))
        .await;
    let way = stage.way(0, source.address);
    let reply = wire::get(&way, "/f", &[("darter-file", "filter=signature")]).await;
    let progress: http::Uri = reply.header("darter-progress").parse().unwrap();
    assert_eq!(reply.whole().await.len() as u64, 4 * MIB);
    let task: Value = ask(stage.agent(0), progress.path()).await;
    assert_eq!(task["held"], 4 * MIB, "{task}");
}

#[tokio::test(start_paused = true)]
async fn a_short_rest_that_nobody_has_gets_the_status_of_the_upstream() {
    let stage = Stage::start(StagePlan {
        layers: vec![80_000],
        overrides: json!({"registries": {"{host}": {"insecure_http": true}}}),
        ..StagePlan::default()
    })
    .await;
    let layer = &stage.image.layers()[0];
    let bytes = layer.read(0..80_000);
    let digest = layer.digest().to_string();
    let path = format!("/v2/a/blobs/{digest}");
    let registry = stage
        .origin(move |seen| {
            ScriptedReply::Say(match seen.range() {
                Some(range) if range.end < 80_000 => {
                    right(seen, &bytes, &[("docker-content-digest", &digest)])
                }
                _ => reply(429, &[], b""),
            })
        })
        .await;
    let way = stage.way(0, registry.address);
    let start = wire::get(&way, &path, &[("range", "bytes=0-39999")]).await;
    assert_eq!(start.whole().await.len(), 40_000);
    // The cache has the first piece of the rest, but the client may not have it before the check.
    let rest = wire::get(&way, &path, &[("range", "bytes=40000-79999")]).await;
    assert_eq!(rest.status, StatusCode::TOO_MANY_REQUESTS);
}
