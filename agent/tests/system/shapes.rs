//! Edge cases of registry content: the maximum number of layers, a blob larger than memory, foreign
//! layers and failed uploads. `conformance` covers indexes, artifacts, referrers, mounts, empty
//! blobs and SHA-512.

use std::time::Duration;

use bytes::Bytes;
use darter_demo::cluster::AgentProcess;
use darter_demo::image::DemoBlob;
use darter_testing::{FakeRegistry, ScriptedReply, SeenRequest, digest, reply};
use darter_tools::client::MANIFEST_TYPE;
use futures_util::future::join_all;
use http::{Method, StatusCode};
use serde_json::json;

use crate::stage::{KIB, MIB, Stage, StagePlan, metric};
use crate::unruly::{checked, stage};
use crate::wire;

/// The maximum number of layers in an image.
const LAYERS_MAX: usize = 127;

/// The size that the agent's image stays below.
const SHIPPED_BYTES_MAX: u64 = 30 * MIB;

/// An agent's memory budget for any content.
pub(crate) const MEMORY_BYTES_MAX: u64 = 128 * MIB;

/// The further memory for the batches of many concurrent runs from a fast upstream.
const RUNS_MEMORY_BYTES: u64 = 48 * MIB;

const GIGANTIC_BYTES: u64 = 10 << 30;

/// Chunk size and pause for 4 MiB/s per connection. A whole blob is fetched at full speed, so
/// without a limit the fetched total would depend on the machine.
const GIGANTIC_STEP_BYTES: usize = 128 << 10;
const GIGANTIC_PAUSE: Duration = Duration::from_millis(31);

/// Limit on bytes fetched for readers of a few MiB: one run each, plus the pieces around their
/// positions.
const GIGANTIC_FETCHED_BYTES_MAX: u64 = 512 * MIB;

#[tokio::test(start_paused = true)]
async fn an_image_of_127_layers_arrives_except_for_a_corrupt_one() {
    let layers = (0..LAYERS_MAX as u64).map(|at| 20 * KIB + at).collect();
    let stage = Stage::start(StagePlan {
        agents: 2,
        layers,
        overrides: crate::stage::written_at_once(),
        ..StagePlan::default()
    })
    .await;
    let wrong = stage.image.layers()[100].digest();
    stage.registry.corrupt(wrong);
    assert!(stage.try_pull(0).await.is_err());
    let way = stage.through(1);
    let pulls = stage.image.blobs().map(|blob| {
        let way = way.clone();
        let path = stage.blob_path(&blob.digest());
        async move { (blob, wire::get(&way, &path, &[]).await) }
    });
    for (blob, reply) in join_all(pulls).await {
        let status = reply.status;
        let ended = reply.end().await;
        let right =
            status == StatusCode::OK && !ended.cut && ended.bytes == blob.read(0..blob.length());
        assert_eq!(
            right,
            blob.digest() != wrong,
            "{} was answered {status}",
            blob.digest()
        );
    }
    stage.registry.heal(&wrong);
    crate::wait::until("the layer that was wrong is right", async || {
        stage.try_pull(0).await.is_ok()
    })
    .await;
    // Each of the two nodes checks each layer and the config once.
    let heads = stage.registry.stats().blob_access_checks();
    stage.pull_all().await;
    let checks = stage.settled().await.blob_access_checks() - heads;
    assert_eq!(checks, 2 * (LAYERS_MAX as u64 + 1));
    for agent in stage.agents() {
        crate::wait::until("everything is published", async || {
            // The config and the manifest count too.
            checked(&agent.cache_dir().join("blobs")) == LAYERS_MAX + 2
        })
        .await;
    }
}

/// Generates a range of the huge blob.
fn gigantic(range: std::ops::Range<u64>) -> Bytes {
    DemoBlob::layer(1, GIGANTIC_BYTES).read(range)
}

fn gigantic_registry(seen: &SeenRequest) -> ScriptedReply {
    let length = GIGANTIC_BYTES.to_string();
    let tag = ("etag", "\"1\"");
    let Some(range) = seen.range() else {
        assert_eq!(seen.method, "HEAD", "all of it is asked for at once");
        return ScriptedReply::Say(reply(
            200,
            &[("content-length", &length), ("accept-ranges", "bytes"), tag],
            b"",
        ));
    };
    let range = range.start as u64..(range.end as u64).min(GIGANTIC_BYTES);
    assert!(
        range.end - range.start <= GIGANTIC_FETCHED_BYTES_MAX,
        "{range:?} is asked for at once"
    );
    let content = format!("bytes {}-{}/{length}", range.start, range.end - 1);
    let bytes = reply(206, &[("content-range", &content), tag], &gigantic(range));
    ScriptedReply::Dribble {
        bytes,
        step: GIGANTIC_STEP_BYTES,
        pause: GIGANTIC_PAUSE,
    }
}

/// Returns an agent's peak resident memory in bytes, with the code of a shipped program in the
/// place of the unoptimised one.
pub(crate) fn memory_peak(agent: &AgentProcess) -> u64 {
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", agent.process_id().unwrap())).unwrap();
    let bytes = |name| {
        let line = status.lines().find_map(|line| line.strip_prefix(name));
        line.unwrap()
            .trim()
            .trim_end_matches(" kB")
            .parse::<u64>()
            .unwrap()
            * KIB
    };
    bytes("VmHWM:") - bytes("RssFile:") + SHIPPED_BYTES_MAX
}

/// The ranges are those of a file, because a layer's range would start a whole download.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_gibibytes_are_read_on_demand() {
    let stage = stage().await;
    let registry = stage.origin(gigantic_registry).await;
    let way = |at: usize| stage.way(at, registry.address);
    let path = format!("/v2/gigantic/blobs/sha256:{}", "1".repeat(64));
    let head = wire::send(&way(0), Method::HEAD, &path, &[]).await;
    assert_eq!(
        (head.status, head.header("content-length")),
        (StatusCode::OK, "10737418240")
    );

    let far = 9 << 30_u64;
    for (at, range, expected) in [
        (
            0,
            format!("bytes={far}-{}", far + 9 * MIB - 1),
            far..far + 9 * MIB,
        ),
        (
            1,
            format!("bytes={}-", GIGANTIC_BYTES - 2 * MIB),
            GIGANTIC_BYTES - 2 * MIB..GIGANTIC_BYTES,
        ),
        (
            1,
            "bytes=4290772992-4299161599".to_owned(),
            (4 << 30) - 4 * MIB..(4 << 30) + 4 * MIB,
        ),
    ] {
        let headers = [("darter-file", ""), ("range", &range)];
        let part = wire::get(&way(at), "/gigantic", &headers).await;
        assert_eq!(
            part.status,
            StatusCode::PARTIAL_CONTENT,
            "{range}\n{}",
            stage.logs()
        );
        let said = format!(
            "bytes {}-{}/{GIGANTIC_BYTES}",
            expected.start,
            expected.end - 1
        );
        assert_eq!(part.header("content-range"), said);
        assert!(part.whole().await == gigantic(expected), "{range}");
    }
    let past = wire::get(
        &way(0),
        &path,
        &[("range", &format!("bytes={GIGANTIC_BYTES}-"))],
    )
    .await;
    assert_eq!(past.status, StatusCode::RANGE_NOT_SATISFIABLE);

    // Two clients start on the whole blob and then disconnect.
    let begins = [0, 1].map(|at| {
        let way = way(at);
        let path = &path;
        async move {
            let mut whole = wire::get(&way, path, &[]).await;
            assert_eq!(
                (whole.status, whole.header("content-length")),
                (StatusCode::OK, "10737418240")
            );
            let mut read = 0;
            while read < 40 * MIB {
                let bytes = whole.next().await.unwrap().unwrap();
                assert!(
                    bytes == gigantic(read..read + bytes.len() as u64),
                    "wrong bytes from {read}"
                );
                read += bytes.len() as u64;
            }
        }
    });
    join_all(begins).await;
    for agent in stage.agents() {
        let peak = memory_peak(agent);
        println!("{}: {} MiB at the most", agent.name(), peak / MIB);
        let budget = MEMORY_BYTES_MAX + RUNS_MEMORY_BYTES;
        assert!(peak <= budget, "{} MiB", peak / MIB);
        assert_eq!(
            checked(&agent.cache_dir().join("blobs")),
            0,
            "nothing that was not checked is kept as whole"
        );
    }
    let fetched = stage.sum("darter_registry_received_bytes_total").await;
    assert!(
        fetched <= GIGANTIC_FETCHED_BYTES_MAX,
        "{} MiB were fetched",
        fetched / MIB
    );
    assert_eq!(
        stage.sum("darter_passed_bytes_total").await,
        0,
        "all of it came through the swarm"
    );
}

/// Registries do not check that a foreign layer is in the repository. An agent that trusted the
/// manifest would expose other users' cached blobs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_foreign_layer_is_not_confused_with_another_blob() {
    let stage = stage().await;
    let store = FakeRegistry::default();
    let secret = vec![7; 100_000];
    store.hold("private", std::slice::from_ref(&secret));
    store.hold("open", &[b"{}".to_vec()]);
    let registry = stage.origin(move |seen| store.answer(seen)).await;
    let secret_digest = digest("sha256", &secret);
    let config = digest("sha256", b"{}");
    let agent = stage.way(0, registry.address);
    let pulled = wire::get(&agent, &format!("/v2/private/blobs/{secret_digest}"), &[]).await;
    assert!(pulled.whole().await == secret);

    for kind in [
        "application/vnd.oci.image.layer.nondistributable.v1.tar",
        "application/vnd.docker.image.rootfs.foreign.diff.tar.gzip",
        "application/vnd.oci.image.layer.v1.tar",
    ] {
        let urls = ["https://example.org/layer"];
        let manifest = json!({
            "schemaVersion": 2, "mediaType": MANIFEST_TYPE,
            "config": {
                "mediaType": "application/vnd.oci.image.config.v1+json",
                "digest": config,
                "size": 2,
            },
            "layers": [{
                "mediaType": kind,
                "digest": secret_digest,
                "size": secret.len(),
                "urls": urls,
            }],
        });
        let tag = "/v2/open/manifests/latest";
        let manifest = Bytes::from(manifest.to_string());
        let headers = [("content-type", MANIFEST_TYPE)];
        let pushed = wire::send_body(&agent, Method::PUT, tag, &headers, manifest.clone()).await;
        assert_eq!(pushed.status, StatusCode::CREATED, "{kind}");
        assert_eq!(
            wire::get(&agent, tag, &[("accept", MANIFEST_TYPE)])
                .await
                .whole()
                .await,
            manifest
        );
        for headers in [&[][..], &[("range", "bytes=0-9")]] {
            let refused =
                wire::get(&agent, &format!("/v2/open/blobs/{secret_digest}"), headers).await;
            assert_eq!(refused.status, StatusCode::NOT_FOUND, "{kind} {headers:?}");
            let document: serde_json::Value =
                serde_json::from_slice(&refused.whole().await).unwrap();
            assert_eq!(document["errors"][0]["code"], "BLOB_UNKNOWN");
        }
    }
    let sent = metric(stage.agent(0), "darter_client_sent_bytes_total").await;
    assert_eq!(
        sent,
        secret.len() as u64,
        "what was pulled from where it is"
    );
}

/// A failed write may still have taken effect, so only the client may retry it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upload_is_sent_once_and_returns_the_registry_response() {
    let stage = stage().await;
    let registry = stage
        .origin(|seen| match seen.path.rsplit_once('/').unwrap().1 {
            "taken" => ScriptedReply::Say(reply(
                202,
                &[("range", &format!("0-{}", seen.body.len() - 1))],
                b"",
            )),
            // Without this header, the next upload could reuse the closing connection and would not
            // be retried.
            "too-large" => {
                ScriptedReply::Close(reply(413, &[("connection", "close")], b"too large"))
            }
            "down" => ScriptedReply::Say(reply(500, &[("retry-after", "1")], b"down")),
            "closed" => ScriptedReply::Close(Vec::new()),
            "reset" => ScriptedReply::Reset(Vec::new()),
            other => panic!("{other}"),
        })
        .await;
    let chunk = Bytes::from(vec![7; 3 << 20]);
    let way = stage.way(0, registry.address);
    for (end, statuses, said) in [
        ("taken", &[202][..], ""),
        ("too-large", &[413], "too large"),
        ("down", &[500], "down"),
        ("closed", &[502, 503], ""),
        ("reset", &[502, 503], ""),
    ] {
        let path = format!("/v2/a/blobs/uploads/{end}");
        let reply = wire::send_body(&way, Method::PATCH, &path, &[], chunk.clone()).await;
        assert!(
            statuses.contains(&reply.status.as_u16()),
            "{end} was answered {}",
            reply.status
        );
        let taken = (
            reply.header("range").to_owned(),
            reply.header("retry-after").to_owned(),
        );
        assert_eq!(taken.0 == format!("0-{}", chunk.len() - 1), end == "taken");
        assert_eq!(taken.1 == "1", end == "down");
        let body = reply.whole().await;
        assert!(
            said.is_empty() || body == said.as_bytes(),
            "{end}: {body:?}"
        );
        let seen: Vec<_> = registry
            .seen()
            .into_iter()
            .filter(|seen| seen.path == path)
            .collect();
        assert_eq!(seen.len(), 1, "{end}");
        assert!(
            seen[0].method == "PATCH" && seen[0].body == chunk,
            "{end}: {} bytes",
            seen[0].body.len()
        );
    }
}
