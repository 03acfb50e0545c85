//! An agent is replaced, and no client notices. `processes` has the successors in other processes.

mod processes;
mod standby;

use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use darter_common::sizes::BuiltInLimits;
use darter_testing::{ScriptedReply, digest, manifest, reply, right, serve};
use darter_tools::client::MANIFEST_TYPE;
use futures_util::future::join_all;
use http::{HeaderMap, Method};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;

use crate::stage::{KIB, MIB, Stage, StagePlan, admin, ask, at_rate, metric, puller};
use crate::{wait, wire};

/// A layer of this length takes half a minute.
const SLOW_BYTES: u64 = 6 * MIB;

fn slow_plan(agents: usize) -> StagePlan {
    StagePlan {
        agents,
        layers: vec![SLOW_BYTES],
        registry: at_rate(SLOW_BYTES / 30),
        overrides: json!({"drain": "10m"}),
        ..StagePlan::default()
    }
}

#[tokio::test(start_paused = true)]
async fn a_layer_arrives_through_several_hand_overs_and_is_fetched_once() {
    let mut stage = Stage::start(slow_plan(2)).await;
    let layer = stage.image.layers()[0].clone();
    let path = stage.blob_path(&layer.digest());
    let mut clients = Vec::new();
    for at in [0, 1] {
        clients.push(tokio::spawn(
            wire::get(&stage.through(at), &path, &[]).await.whole(),
        ));
    }
    let order = [0, 1, 0, 0];
    for at in order {
        stage.hand_over(at, |_| {}).await.unwrap();
    }
    for client in &clients {
        assert!(!client.is_finished());
    }
    for bytes in join_all(clients).await {
        assert!(bytes.unwrap() == layer.read(0..SLOW_BYTES));
    }
    let piece = u64::from(stage.geometry(&layer).piece_size().bytes());
    // Only the pieces in flight come twice, and a fetcher probes with up to six runs.
    let sent = stage.sent(&layer);
    let unfinished = sent.served.iter().map(|it| it.sent_bytes % piece);
    let unfinished: Vec<_> = unfinished.filter(|it| *it > 0).collect();
    assert!(unfinished.len() <= 6 * order.len(), "{sent:?}");
    assert!(sent.repeated_bytes() <= unfinished.iter().sum(), "{sent:?}");
}

#[tokio::test(start_paused = true)]
async fn a_wrong_layer_does_not_end_well_after_a_hand_over() {
    let mut stage = Stage::start(slow_plan(1)).await;
    let layer = stage.image.layers()[0].clone();
    stage.registry.corrupt(layer.digest());
    let reply = wire::get(&stage.through(0), &stage.blob_path(&layer.digest()), &[]).await;
    let client = tokio::spawn(reply.end());
    stage.hand_over(0, |_| {}).await.unwrap();
    let ended = client.await.unwrap();
    assert!(ended.cut && ended.bytes.len() as u64 > SLOW_BYTES / 2);
}

#[tokio::test(start_paused = true)]
async fn files_of_every_form_arrive_through_a_hand_over() {
    let plan = StagePlan {
        agents: 1,
        layers: vec![4 * MIB],
        overrides: json!({"registries": {"{host}": {"insecure_http": true}}, "rules": [{"regex": "/files/"}]}),
        built_in_limits: BuiltInLimits {
            unsplit_file_bytes_max: 2 * MIB,
            part_bytes: MIB,
            ..BuiltInLimits::DEFAULT
        },
        ..StagePlan::default()
    };
    let mut stage = Stage::start(plan).await;
    let file = stage.image.layers()[0].read(0..4 * MIB);
    let held = file.clone();
    let source = stage.origin(move |seen| {
        let etag = ("etag", "\"1\"");
        let bytes = match seen.path.as_str() {
            "/files/unmeasured" => {
                let body = [b"400000\r\n", &held[..], b"\r\n0\r\n\r\n"].concat();
                darter_testing::said(
                    seen,
                    reply(200, &[etag, ("transfer-encoding", "chunked")], &body),
                )
            }
            _ => right(seen, &held, &[etag]),
        };
        ScriptedReply::Dribble {
            bytes,
            step: 4 * KIB as usize,
            pause: Duration::from_millis(100),
        }
    });
    let source = source.await;
    let way = stage.way(0, source.address);
    let mark = format!("digest={}", digest("sha256", &file));
    for (path, headers, start) in [
        ("/files/parts", &[][..], 0),
        ("/files/named", &[("darter-file", mark.as_str())], 0),
        ("/files/range", &[("range", "bytes=1000-")], 1000),
        ("/files/unmeasured", &[], 0),
        ("/unshared", &[], 0),
    ] {
        let client = tokio::spawn(wire::get(&way, path, headers).await.end());
        stage.hand_over(0, |_| {}).await.unwrap();
        assert!(!client.is_finished(), "{path}");
        let ended = client.await.unwrap();
        assert!(!ended.cut && ended.bytes == file[start..], "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_tunnel_waits_for_its_server_through_a_hand_over_and_a_stop() {
    let mut stage = Stage::start(slow_plan(1)).await;
    let late = || ScriptedReply::Late(Duration::from_secs(20), reply(201, &[], b""));
    let server = stage.origin(move |_| late()).await;
    let named = server.address.to_string();
    stage
        .hand_over(0, |it| it["registries"][&named] = json!({}))
        .await
        .unwrap();
    let mut tunnel = TcpStream::connect(stage.agent(0).addresses().proxy)
        .await
        .unwrap();
    assert_eq!(wire::ask_tunnel(&mut tunnel, &named).await, 200);
    tunnel.write_all(b"PUT / HTTP/1.1\r\n\r\n").await.unwrap();
    stage.hand_over(0, |_| {}).await.unwrap();
    wait::until("the successor serves", async || {
        admin(stage.agent(0), "/readyz").await.is_some()
    })
    .await;
    let stopped = stage.begin_stop(0);
    let mut status = [0; 12];
    tunnel.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 201");
    assert!(!stopped.is_finished());
    // An unused tunnel does not hold it for the whole drain.
    tokio::time::timeout(Duration::from_secs(60), stopped)
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_client_that_has_only_connected_is_answered_and_sent_on() {
    let mut stage = Stage::start(slow_plan(1)).await;
    let server = stage
        .origin(|_| ScriptedReply::Say(reply(201, &[], b"")))
        .await;
    let named = server.address.to_string();
    stage
        .hand_over(0, |it| {
            it["registries"][&named] = json!({"insecure_http": true})
        })
        .await
        .unwrap();
    let mut client = TcpStream::connect(stage.agent(0).addresses().proxy)
        .await
        .unwrap();
    // Connections are accepted in order.
    wire::get(&stage.way(0, server.address), "/", &[]).await;
    stage.hand_over(0, |_| {}).await.unwrap();
    let request = format!("POST http://{named}/ HTTP/1.1\r\nhost: {named}\r\n\r\n");
    client.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    client.read_to_string(&mut answer).await.unwrap();
    assert!(
        answer.starts_with("HTTP/1.1 201") && answer.contains("connection: close"),
        "{answer}"
    );
}

#[tokio::test(start_paused = true)]
async fn the_agent_goes_on_if_its_successor_fails_early_or_late() {
    let mut stage = Stage::start(slow_plan(2)).await;
    let layer = stage.image.layers()[0].clone();
    let reply = wire::get(&stage.through(0), &stage.blob_path(&layer.digest()), &[]).await;
    let client = tokio::spawn(reply.whole());
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let unwritable = stage
        .hand_over(0, |it| it["cache"]["dir"] = "/dev/null/a".into())
        .await;
    assert!(
        unwritable
            .unwrap_err()
            .to_string()
            .contains("cannot be written")
    );
    for (section, key, value) in [
        ("admin", "listen", json!(taken.local_addr().unwrap())),
        ("cache", "dir", json!(stage.agent(1).cache_dir())),
    ] {
        let error = stage
            .hand_over(0, |it| it[section][key] = value)
            .await
            .unwrap_err();
        assert!(format!("{error:#}").contains("in use"), "{error:#}");
        assert_eq!(metric(stage.agent(0), "darter_members").await, 2);
    }
    assert!(client.await.unwrap() == layer.read(0..SLOW_BYTES));
}

#[tokio::test(start_paused = true)]
async fn a_stopping_agent_serves_new_clients_until_the_running_pull_has_ended() {
    let mut stage = Stage::start(slow_plan(2)).await;
    let layer = stage.image.layers()[0].clone();
    let path = stage.blob_path(&layer.digest());
    let first = wire::get(&stage.through(0), &path, &[("range", "bytes=0-3145727")]).await;
    let stopped = stage.begin_stop(0);
    assert!(first.whole().await == layer.read(0..3 * MIB));
    // containerd asks no other host for the next range.
    let second = wire::get(&stage.through(0), &path, &[("range", "bytes=3145728-")]).await;
    assert_eq!(metric(stage.agent(1), "darter_members").await, 2);
    assert!(second.whole().await == layer.read(3 * MIB..SLOW_BYTES));
    for _ in 0..2 {
        assert_eq!(
            wire::get(&stage.through(0), &stage.manifest_path(), &[])
                .await
                .status,
            200
        );
    }
    tokio::time::timeout(Duration::from_secs(10), stopped)
        .await
        .unwrap()
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_refusal_that_reaches_the_retired_agent_counts_in_the_next_outage() {
    let plan = StagePlan {
        agents: 1,
        overrides: json!({"registries": {"{host}": {"insecure_http": true}}}),
        ..StagePlan::default()
    };
    let mut stage = Stage::start(plan).await;
    let is_closed = Arc::new(AtomicBool::new(false));
    let closed = is_closed.clone();
    let registry = stage.origin(move |seen| {
        if closed.load(Ordering::Relaxed) && seen.path.contains("closed") {
            ScriptedReply::Late(
                Duration::from_secs(5),
                reply(401, &[("www-authenticate", "Basic")], b""),
            )
        } else {
            serve(
                seen,
                &manifest([].into_iter()),
                &[("content-type", MANIFEST_TYPE)],
            )
        }
    });
    let mut registry = registry.await;
    let way = stage.way(0, registry.address);
    let status = async |name| {
        wire::get(&way, &format!("/v2/{name}/manifests/1"), &[])
            .await
            .status
    };
    assert_eq!([status("open").await, status("closed").await], [200, 200]);
    is_closed.store(true, Ordering::Relaxed);
    let seen = || {
        registry
            .seen()
            .iter()
            .filter(|it| it.path.contains("closed"))
            .count()
    };
    let before = seen();
    let hand_over = async {
        wait::until("the registry is asked", async || seen() > before).await;
        stage.hand_over(0, |_| {}).await.unwrap();
    };
    assert_eq!(tokio::join!(status("closed"), hand_over).0, 401);
    registry.stop().await;
    assert_eq!(status("open").await, 200);
    assert_ne!(status("closed").await, 200);
}

#[tokio::test(start_paused = true)]
async fn the_source_finishes_and_the_digest_checks_what_the_successor_has_no_room_for() {
    for is_wrong in [false, true] {
        let plan = StagePlan {
            layers: vec![17 * MIB],
            registry: at_rate(2 * MIB),
            ..slow_plan(1)
        };
        let mut stage = Stage::start(plan).await;
        let layer = stage.image.layers()[0].clone();
        if is_wrong {
            stage.registry.corrupt(layer.digest());
        }
        let reply = wire::get(&stage.through(0), &stage.blob_path(&layer.digest()), &[]).await;
        let client = tokio::spawn(reply.end());
        let cache =
            json!({"dir": stage.agent(0).cache_dir().with_extension("small"), "max_size": "16MiB"});
        stage.hand_over(0, |it| it["cache"] = cache).await.unwrap();
        assert!(!client.is_finished());
        let ended = client.await.unwrap();
        assert_eq!(ended.cut, is_wrong);
        assert!(is_wrong || ended.bytes == layer.read(0..layer.length()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_layer_outlasts_its_token_and_its_agent() {
    let mut plan = slow_plan(1);
    plan.registry.credentials = Some(puller("right"));
    plan.registry.token_lifetime = Some(Duration::from_secs(5));
    let mut stage = Stage::start(plan).await;
    let layer = stage.image.layers()[0].clone();
    let way = stage.through(0);
    let path = stage.blob_path(&layer.digest());
    let challenge = wire::get(&way, &path, &[]).await;
    let realm: http::Uri = challenge
        .header("www-authenticate")
        .split('"')
        .nth(1)
        .unwrap()
        .parse()
        .unwrap();
    let realm = format!("{}?scope=repository:demo/app:pull", realm.path());
    let token = wire::token(&way, &realm, &puller("right").authorization()).await;
    let client = tokio::spawn(
        wire::get(&way, &path, &[("authorization", &token)])
            .await
            .whole(),
    );
    wait::until("the token has expired", async || {
        wire::get(
            &stage.direct(),
            &stage.manifest_path(),
            &[("authorization", &token)],
        )
        .await
        .status
            == 401
    })
    .await;
    stage.hand_over(0, |_| {}).await.unwrap();
    assert!(!client.is_finished());
    assert!(client.await.unwrap() == layer.read(0..SLOW_BYTES));
}

#[tokio::test(start_paused = true)]
async fn a_stop_waits_for_a_pull_of_quick_layers_but_not_for_a_client_that_polls() {
    let mut plan = slow_plan(1);
    plan.layers = vec![KIB; 30];
    plan.registry.delay = Duration::from_millis(200);
    let mut stage = Stage::start(plan).await;
    wire::get(&stage.through(0), "/v2/", &[]).await;
    let stopped = stage.begin_stop(0);
    for layer in stage.image.layers() {
        stage.get(0, layer).await;
    }
    wait::until("the agent has ended", async || {
        drop(
            stage
                .client(0)
                .request(Method::GET, "/v2/", HeaderMap::new())
                .await,
        );
        stopped.is_finished()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn steady_load_neither_holds_up_a_stop_nor_is_cut() {
    let mut plan = slow_plan(1);
    plan.layers = vec![64 * KIB; 3];
    let mut stage = Stage::start(plan).await;
    let port = stage.agent(0).addresses().proxy;
    let layers = stage.image.layers().iter();
    let paths = Vec::from_iter(layers.map(|it| stage.blob_path(&it.digest())));
    // One image again and again, beside a new repository for each request.
    let load = async |path: &dyn Fn(usize) -> String| {
        for at in 0.. {
            let request = http::Request::get(path(at)).header("host", "localhost");
            let request = request.body(http_body_util::Empty::<Bytes>::new()).unwrap();
            let Ok(stream) = tokio::net::TcpStream::connect(port).await else {
                return;
            };
            let Ok(reply) = darter_common::http::send(stream, request).await else {
                return;
            };
            http_body_util::BodyExt::collect(reply).await.unwrap();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    stage.get(0, &stage.image.layers()[0]).await;
    let told = Instant::now();
    let stopped = stage.begin_stop(0);
    let same = |at: usize| paths[at % 3].clone();
    let new = |at: usize| paths[0].replace("/blobs/", &format!("{at}/blobs/"));
    tokio::join!(load(&same), load(&new));
    stopped.await.unwrap();
    assert!(
        (5..20).contains(&told.elapsed().as_secs()),
        "{:?}",
        told.elapsed()
    );
}

#[tokio::test(start_paused = true)]
async fn a_stop_waits_for_a_pull_through_one_short_tunnel_after_the_other() {
    let mut stage = Stage::start(slow_plan(1)).await;
    let server = stage
        .origin(|seen| darter_testing::serve(seen, &[0; 64 << 10], &[]))
        .await;
    let to = server.address.to_string();
    stage
        .restart_all(|it| it["registries"][&to] = json!({}))
        .await;
    let proxy = stage.agent(0).addresses().proxy;
    let fetch = async || {
        let (_, stream) = wire::tunnel(proxy, &to).await;
        let request = http::Request::get("/").body(http_body_util::Empty::<Bytes>::new());
        let reply = darter_common::http::send(stream, request.unwrap()).await;
        let body = http_body_util::BodyExt::collect(reply.unwrap()).await;
        assert_eq!(body.unwrap().to_bytes().len(), 64 << 10);
        tokio::time::sleep(Duration::from_millis(400)).await;
    };
    fetch().await;
    let stopped = stage.begin_stop(0);
    for _ in 0..30 {
        fetch().await;
    }
    stopped.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_stop_waits_for_the_slower_of_two_readers_at_one_address() {
    let mut plan = slow_plan(1);
    plan.layers = vec![64 * KIB; 30];
    let mut stage = Stage::start(plan).await;
    let way = stage.through(0);
    let layers = stage.image.layers().iter();
    let paths = Vec::from_iter(layers.map(|it| stage.blob_path(&it.digest())));
    let read = async |pause_ms| {
        for path in &paths {
            wire::get(&way, path, &[]).await.whole().await;
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
    };
    wire::get(&way, &paths[0], &[]).await.whole().await;
    let stopped = stage.begin_stop(0);
    tokio::join!(read(100), read(500));
    stopped.await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn an_outage_and_its_cover_outlast_the_hand_over_of_the_only_holder() {
    let mut stage = Stage::start(StagePlan {
        layers: vec![64 * KIB; 16],
        ..StagePlan::default()
    })
    .await;
    stage.pull([0]).await;
    let ways = [0, 1].map(|at| stage.through(at));
    let unused = stage.site(&[], None).await;
    std::mem::replace(&mut stage.registry, unused).stop().await;
    for way in &ways {
        let reply = wire::get(way, &stage.manifest_path(), &[]).await;
        assert_eq!(reply.status, 200);
    }
    let down = async |stage: &Stage| {
        let outages: Value = ask(stage.agent(0), "/api/v1/outages").await;
        outages["sources_down"][0]["since"].clone()
    };
    let since = down(&stage).await;
    assert!(!since.is_null());

    let layers = (0..).zip(stage.image.layers()).map(|(turn, layer)| {
        let way = ways[1].clone();
        let path = stage.blob_path(&layer.digest());
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(900 + 50 * turn)).await;
            wire::get(&way, &path, &[]).await.status
        })
    });
    let layers: Vec<_> = layers.collect();
    stage.hand_over(0, |_| {}).await.unwrap();
    for status in join_all(layers).await {
        assert_eq!(status.unwrap(), 200);
    }
    assert_eq!(down(&stage).await, since);
}
