//! Registry quirks, such as cold pull-through caches and tokens that expire mid-pull, and clients
//! that read small ranges.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_common::sizes::BuiltInLimits;
use darter_demo::image::DemoImage;
use darter_demo::registry::{self, DemoRegistry};
use darter_testing::{ScriptedReply, reply, right};
use futures_util::StreamExt as _;
use futures_util::future::join_all;
use http::StatusCode;
use serde_json::{Value, json};

use crate::stage::{KIB, MIB, Stage, StagePlan, at_rate, puller};
use crate::wire::{self, RequestPath};

/// Bytes of a dropped response that may already be in buffers.
const DROPPED_BYTES_MAX: u64 = 8 * MIB;

/// On a cache miss, Distribution and Harbor respond to any range with the whole blob.
#[tokio::test(start_paused = true)]
async fn a_cold_cache_sends_a_layer_once_whatever_the_number_of_nodes() {
    let registry = registry::RegistryOptions {
        ignores_range_until_cached: true,
        ..at_rate(16 * MIB)
    };
    let stage = Stage::start(StagePlan {
        agents: 3,
        layers: vec![32 * MIB],
        registry,
        ..StagePlan::default()
    })
    .await;
    stage.pull_all().await;
    stage.settled().await;
    let sent = stage.sent(&stage.image.layers()[0]);
    let whole = sent
        .served
        .iter()
        .filter(|served| served.sent_bytes == 32 * MIB)
        .count();
    assert_eq!(whole, 1, "{:?}\n{}", sent.served, stage.logs());
    assert!(
        sent.gets <= 2 && sent.repeated_bytes() <= DROPPED_BYTES_MAX,
        "{:?}\n{}",
        sent.served,
        stage.logs()
    );
}

/// Nexus responds only once it has the whole layer, and would fetch it again for each request.
#[tokio::test(start_paused = true)]
async fn a_registry_that_is_slow_to_answer_is_asked_once() {
    let blob_delay = Duration::from_secs(12);
    let registry = registry::RegistryOptions {
        blob_delay,
        ..registry::RegistryOptions::default()
    };
    let plan = StagePlan {
        agents: 3,
        layers: vec![4 * MIB],
        piece_bytes: Some(4 * MIB),
        registry,
        ..StagePlan::default()
    };
    let stage = Stage::start(plan).await;
    stage.pull_all().await;
    let sent = stage.sent(&stage.image.layers()[0]);
    assert_eq!(
        (sent.gets, sent.body_bytes),
        (1, 4 * MIB),
        "{}",
        stage.logs()
    );
}

#[tokio::test(start_paused = true)]
async fn a_source_that_limits_connections_sends_the_parts_of_a_file_in_turn() {
    let plan = StagePlan {
        agents: 1,
        layers: vec![3 * MIB],
        overrides: json!({
            "registries": {"{host}": {"insecure_http": true}},
            "rules": [{"regex": "/files/"}],
        }),
        built_in_limits: BuiltInLimits {
            unsplit_file_bytes_max: 2 * MIB,
            part_bytes: MIB,
            ..BuiltInLimits::DEFAULT
        },
        ..StagePlan::default()
    };
    let stage = Stage::start(plan).await;
    let file = stage.image.layers()[0].read(0..3 * MIB);
    let held = file.clone();
    let times = Arc::new(Mutex::new(Vec::new()));
    let asked_at = times.clone();
    let source = stage.origin(move |seen| {
        let mut bytes = right(seen, &held, &[("etag", "\"1\"")]);
        // A response for more than one piece takes at least 0.8 s.
        if bytes.len() as u64 > MIB / 2 {
            let mut asked_at = asked_at.lock().unwrap();
            asked_at.push(tokio::time::Instant::now());
            if asked_at.len() == 1 {
                bytes = reply(429, &[("retry-after", "1")], b"");
            }
        }
        let step = 64 * KIB as usize;
        let pause = Duration::from_millis(100);
        ScriptedReply::Dribble { bytes, step, pause }
    });
    let source = source.await;
    let way = stage.way(0, source.address);
    assert!(wire::get(&way, "/files/large", &[]).await.whole().await == file);
    let times = times.lock().unwrap();
    let gaps = Vec::from_iter(times.windows(2).map(|it| (it[1] - it[0]).as_millis()));
    assert!(
        gaps.len() == 3 && gaps.iter().all(|it| *it >= 800),
        "{gaps:?}"
    );
}

/// A direct download would complete, because a token is only checked at the start of a response.
#[tokio::test(start_paused = true)]
async fn the_registry_serves_a_blob_that_finds_no_room_after_its_headers() {
    let mut plan = StagePlan {
        agents: 1,
        layers: vec![10 * MIB; 2],
        overrides: serde_json::json!({"cache": {"max_size": "16MiB"}}),
        ..StagePlan::default()
    };
    plan.registry.blob_delay = Duration::from_secs(6);
    let stage = Stage::start(plan).await;
    let layers = stage.image.layers();
    let way = stage.through(0);
    let headers = join_all(
        layers
            .iter()
            .map(async |it| wire::get(&way, &stage.blob_path(&it.digest()), &[]).await),
    );
    // Each response holds its layer's space until it has been read.
    let replies = headers.await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    for (reply, layer) in replies.into_iter().zip(layers) {
        assert!(reply.whole().await == layer.read(0..layer.length()));
    }
    assert_eq!(
        crate::stage::metric(stage.agent(0), "darter_cache_bytes").await / MIB,
        10
    );
}

#[tokio::test(start_paused = true)]
async fn a_layer_survives_token_expiry_on_all_nodes() {
    let credentials = Some(puller("right"));
    let token_life = Some(Duration::from_secs(3));
    let registry = registry::RegistryOptions {
        credentials,
        token_lifetime: token_life,
        ..at_rate(4 * MIB)
    };
    let plan = StagePlan {
        agents: 3,
        layers: vec![32 * MIB],
        piece_bytes: Some(MIB),
        registry,
        ..StagePlan::default()
    };
    let stage = Stage::start(plan).await;
    let layer = stage.image.layers()[0].clone();
    let pull = async |at: usize| {
        let way = stage.through(at);
        let bearer = wire::token(&way, "/token", &puller("right").authorization()).await;
        let headers = [("authorization", bearer.as_str())];
        assert_eq!(
            wire::get(&way, &stage.manifest_path(), &headers)
                .await
                .status,
            StatusCode::OK
        );
        wire::get(&way, &stage.blob_path(&layer.digest()), &headers)
            .await
            .end()
            .await
    };
    for ended in join_all((0..3).map(pull)).await {
        assert!(
            !ended.cut && ended.bytes.len() as u64 == layer.length(),
            "{} bytes\n{}",
            ended.bytes.len(),
            stage.logs()
        );
    }
}

/// containerd 2 reads a layer in chunks. It requests an open-ended range for each and disconnects
/// at the chunk's end.
#[tokio::test(start_paused = true)]
async fn concurrent_open_ranges_fetch_a_layer_once() {
    const CHUNK: u64 = 4 * MIB;
    const PARALLEL: usize = 3;
    let registry = at_rate(16 * MIB);
    let stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![32 * MIB],
        registry,
        ..StagePlan::default()
    })
    .await;
    let layer = stage.image.layers()[0].clone();
    let ns = stage.registry.address().to_string().replace(':', "%3A");
    let path = format!("{}?ns={ns}", stage.blob_path(&layer.digest()));
    let chunk = async |way: &RequestPath, start: u64| {
        let headers = [
            ("user-agent", "containerd/v2.3.0"),
            ("accept", "application/vnd.oci.image.layer.v1.tar+gzip, */*"),
            ("accept-encoding", "zstd;q=1.0, gzip;q=0.8, deflate;q=0.5"),
            ("range", &format!("bytes={start}-")),
        ];
        let mut reply = wire::get(way, &path, &headers).await;
        assert_eq!(
            (reply.status, reply.header("content-encoding")),
            (StatusCode::PARTIAL_CONTENT, "")
        );
        assert_eq!(
            reply.header("content-length"),
            (layer.length() - start).to_string()
        );
        let mut bytes = Vec::new();
        let wanted = CHUNK.min(layer.length() - start) as usize;
        while bytes.len() < wanted {
            bytes.extend_from_slice(&reply.next().await.expect("more bytes").expect("no break"));
        }
        assert!(
            bytes[..wanted] == layer.read(start..start + wanted as u64)[..],
            "from {start}"
        );
    };
    let pull = async |at: usize| {
        let way = stage.mirror(at);
        let manifest = wire::get(&way, &format!("{}?ns={ns}", stage.manifest_path()), &[]).await;
        assert_eq!(manifest.status, StatusCode::OK);
        let starts = (0..layer.length()).step_by(CHUNK as usize);
        futures_util::stream::iter(starts)
            .for_each_concurrent(PARALLEL, |start| chunk(&way, start))
            .await;
    };
    join_all((0..2).map(pull)).await;
    stage.settled().await;
    let sent = stage.sent(&layer);
    assert!(
        sent.repeated_bytes() <= DROPPED_BYTES_MAX,
        "{:?}\n{}",
        sent.served,
        stage.logs()
    );
}

/// Many small sites have a registry with TLS and storage without it.
#[tokio::test(start_paused = true)]
async fn blob_redirects_to_storage_are_followed() {
    let image = DemoImage::new("demo/app", "latest", &[8 * MIB], 1);
    let storage = DemoRegistry::start(
        std::slice::from_ref(&image),
        registry::RegistryOptions::default(),
    )
    .await
    .unwrap();
    let options = registry::RegistryOptions {
        blob_redirect_origin: Some(format!("http://{}", storage.address())),
        ..registry::RegistryOptions::default()
    };
    // Agents connect to a loopback address only if the configuration names it.
    for is_reached in [true, false] {
        let overrides = if is_reached {
            json!({"registries": {"127.0.0.1": {}}})
        } else {
            Value::Null
        };
        let plan = StagePlan {
            agents: 2,
            registry: options.clone(),
            overrides,
            ..StagePlan::default()
        };
        let stage = Stage::start(plan).await;
        let layer = stage.image.layers()[0].clone();
        let before = storage.stats().blob_bytes();
        for at in 0..2 {
            let way = stage.through(at);
            let unasked = wire::get(
                &way,
                &stage.blob_path(&layer.digest()),
                &[("range", "bytes=0-1")],
            )
            .await;
            assert_eq!(
                wire::get(&way, &stage.manifest_path(), &[]).await.status,
                StatusCode::OK
            );
            let reply = wire::get(&way, &stage.blob_path(&layer.digest()), &[]).await;
            let expected = if is_reached {
                (StatusCode::PARTIAL_CONTENT, StatusCode::OK)
            } else {
                (
                    StatusCode::TEMPORARY_REDIRECT,
                    StatusCode::TEMPORARY_REDIRECT,
                )
            };
            assert_eq!((unasked.status, reply.status), expected, "{}", stage.logs());
            assert!(!is_reached || reply.whole().await == layer.read(0..layer.length()));
        }
        let sent = storage.stats().blob_bytes() - before;
        assert!(
            sent <= if is_reached {
                layer.length() * 3 / 2
            } else {
                0
            },
            "{sent} bytes\n{}",
            stage.logs()
        );
    }
}
