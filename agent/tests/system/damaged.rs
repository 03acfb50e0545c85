//! A source damages a byte once, and clients that check nothing resume or read ranges.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use darter_common::sizes::BuiltInLimits;
use darter_demo::image::DemoBlob;
use darter_testing::{ScriptedReply, ScriptedServer, SeenRequest, digest, reply, right, said};
use http::StatusCode;
use serde_json::json;

use crate::stage::{KIB, MIB, Stage, StagePlan};
use crate::wire::{self, EndedBody, StreamingReply};

/// The offset of the damaged byte. It lies beyond the first bytes, which revalidate a file.
const DAMAGED_AT: usize = 20_000;

/// More nodes than a task has homes.
const NODES: usize = 5;

/// A cluster, and one server that is a registry, a hub and a file server for the same bytes.
struct DamageRig {
    stage: Stage,
    source: ScriptedServer,
    good: Bytes,
    /// Whether responses contain the damaged byte.
    damages: Arc<AtomicBool>,
    /// Whether responses beyond the first 4 MiB are slow.
    stalls: Arc<AtomicBool>,
}

impl DamageRig {
    async fn start(agents: usize, length: u64) -> Self {
        Self::with_limits(agents, length, BuiltInLimits::DEFAULT).await
    }

    async fn with_limits(agents: usize, length: u64, built_in_limits: BuiltInLimits) -> Self {
        let overrides = json!({"registries": {"{host}": {"insecure_http": true}}});
        let plan = StagePlan {
            agents,
            layers: vec![64 * KIB],
            tls: false,
            overrides,
            built_in_limits,
            ..StagePlan::default()
        };
        let mut stage = Stage::start(plan).await;
        let good = Bytes::copy_from_slice(&DemoBlob::layer(7, length).read(0..length));
        let mut bad = good.to_vec();
        bad[DAMAGED_AT] ^= 1;
        let damages = Arc::new(AtomicBool::new(true));
        let stalls = Arc::default();
        let flags: [Arc<AtomicBool>; 2] = [damages.clone(), Arc::clone(&stalls)];
        let held = good.clone();
        let tag = digest("sha256", &good).replace("sha256:", "");
        let named = digest("sha256", &good);
        let respond = move |seen: &SeenRequest| {
            if seen.path.contains("/resolve/") {
                let length = length.to_string();
                let headers = [
                    ("x-linked-size", length.as_str()),
                    ("x-linked-etag", &tag),
                    ("location", "/storage"),
                ];
                return ScriptedReply::Say(said(seen, reply(302, &headers, b"")));
            }
            if seen.path == "/whole" {
                return ScriptedReply::Say(said(seen, reply(200, &[("etag", "\"1\"")], &held)));
            }
            let [damages, stalls] = flags.each_ref().map(|flag| flag.load(Ordering::SeqCst));
            let bytes = right(
                seen,
                if damages { &bad } else { &held },
                &[("etag", "\"1\""), ("docker-content-digest", &named)],
            );
            if stalls && seen.range().is_some_and(|it| it.end as u64 > 4 * MIB) {
                let step = 64 << 10;
                let pause = Duration::from_millis(20);
                return ScriptedReply::Dribble { bytes, step, pause };
            }
            ScriptedReply::Say(bytes)
        };
        let source = stage.origin(respond).await;
        let url = source.url("/");
        stage
            .restart_all(|config| config["endpoints"] = json!({"hf": url}))
            .await;
        Self {
            stage,
            source,
            good,
            damages,
            stalls,
        }
    }

    fn blob(&self) -> String {
        format!("/v2/app/blobs/{}", digest("sha256", &self.good))
    }

    async fn get(&self, at: usize, path: &str, headers: &[(&'static str, &str)]) -> StreamingReply {
        let way = if path.starts_with("/hf/") {
            self.stage.mirror(at)
        } else {
            self.stage.way(at, self.source.address)
        };
        wire::get(&way, path, headers).await
    }

    /// Requests the rest from `offset`. Returns whether the client takes the response for a
    /// success.
    async fn resumes(&self, at: usize, path: &str, offset: usize) -> bool {
        let range = format!("bytes={offset}-");
        let reply = self.get(at, path, &[("range", &range)]).await;
        reply.status.is_success() && !reply.end().await.cut
    }

    /// Reads the damaged byte of a whole download, and disconnects.
    async fn break_off(&self, at: usize, path: &str) -> usize {
        let mut reply = self.get(at, path, &[]).await;
        let mut bytes = Vec::new();
        while bytes.len() as u64 <= MIB {
            bytes.extend_from_slice(&reply.next().await.unwrap().unwrap());
        }
        assert_ne!(bytes[DAMAGED_AT], self.good[DAMAGED_AT]);
        bytes.len()
    }

    fn heal(&self) {
        self.damages.store(false, Ordering::SeqCst);
    }
}

const MODEL: &str = "/hf/org/model/resolve/main/weights";

#[tokio::test(start_paused = true)]
async fn an_aborted_download_cannot_be_resumed_on_any_node() {
    let rig = DamageRig::start(NODES, 6 * MIB).await;
    rig.stalls.store(true, Ordering::SeqCst);
    for path in [MODEL.to_owned(), rig.blob()] {
        rig.damages.store(true, Ordering::SeqCst);
        let EndedBody { bytes, cut } = rig.get(0, &path, &[]).await.end().await;
        assert!(cut && bytes[DAMAGED_AT] != rig.good[DAMAGED_AT]);
        rig.heal();
        let range = format!("bytes={}-", bytes.len());
        for at in (0..NODES).rev() {
            let reply = rig.get(at, &path, &[("range", &range)]).await;
            assert_eq!(reply.status, StatusCode::BAD_GATEWAY, "{path} on node {at}");
        }
        let closed = format!("{range}{}", rig.good.len() - 1);
        let aria2 = [("range", closed.as_str()), ("user-agent", "aria2/1.36.0")];
        assert_eq!(
            rig.get(1, &path, &aria2).await.status,
            StatusCode::BAD_GATEWAY
        );
        // A new download succeeds, and does not make the old one right.
        for at in [1, 0] {
            assert!(rig.get(at, &path, &[]).await.whole().await == rig.good);
            assert!(!rig.resumes(at, &path, bytes.len()).await);
        }
    }
    // No download of wrong bytes has reached the footer.
    assert!(rig.resumes(0, MODEL, rig.good.len() - 22).await);
    let chunk = [("range", "bytes=5-"), ("user-agent", "containerd/v2.2.1")];
    assert!(rig.get(0, &rig.blob(), &chunk).await.whole().await == rig.good[5..]);
}

#[tokio::test(start_paused = true)]
async fn a_download_that_broke_before_the_mismatch_was_known_does_not_complete() {
    let rig = DamageRig::start(2, 12 * MIB).await;
    rig.stalls.store(true, Ordering::SeqCst);
    for at in 0..2 {
        let path = format!("/hf/org/model{at}/resolve/main/weights");
        rig.damages.store(true, Ordering::SeqCst);
        let offset = rig.break_off(0, &path).await;
        rig.heal();
        for attempt in 0..2 {
            assert!(!rig.resumes(at, &path, offset).await, "{at}, {attempt}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_rest_of_a_layer_is_checked_even_if_a_file_of_its_size_would_be_split() {
    let limits = BuiltInLimits {
        unsplit_file_bytes_max: MIB,
        part_bytes: MIB,
        ..BuiltInLimits::DEFAULT
    };
    let rig = DamageRig::with_limits(1, 6 * MIB, limits).await;
    rig.stalls.store(true, Ordering::SeqCst);
    let offset = rig.break_off(0, &rig.blob()).await;
    rig.heal();
    assert!(!rig.resumes(0, &rig.blob(), offset).await);
}

#[tokio::test(start_paused = true)]
async fn a_damaged_range_of_a_model_is_not_cached() {
    let rig = DamageRig::start(2, 2 * MIB).await;
    assert!(!rig.is_right(0, MODEL, &[]).await);
    rig.heal();
    for at in [1, 0] {
        assert!(rig.is_right(at, MODEL, &[]).await);
    }
}

#[tokio::test(start_paused = true)]
async fn an_undamaged_download_can_be_resumed_on_any_node() {
    let rig = DamageRig::start(2, 12 * MIB).await;
    rig.heal();
    for (at, offset) in [(0, 12 * MIB - 1), (0, MIB), (1, 11 * MIB), (1, 1)] {
        let range = format!("bytes={offset}-");
        let rest = rig.get(at, MODEL, &[("range", &range)]).await.whole().await;
        assert!(rest == rig.good[offset as usize..], "{range}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_download_that_passed_through_cannot_be_resumed_either() {
    // A conditional request for a blob passes through, and so does a small file.
    for length in [2 * MIB, 60 * KIB] {
        let rig = DamageRig::start(2, length).await;
        let (path, headers) = if length > MIB {
            (rig.blob(), &[("if-none-match", "\"0\"")][..])
        } else {
            (MODEL.to_owned(), &[][..])
        };
        assert!(rig.get(0, &path, headers).await.end().await.cut, "{path}");
        rig.heal();
        for at in 0..2 {
            assert!(!rig.resumes(at, &path, 2 * DAMAGED_AT).await, "{path}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_outlives_a_restart_and_names_the_remedy() {
    let mut rig = DamageRig::start(1, 2 * MIB).await;
    assert!(rig.get(0, MODEL, &[]).await.end().await.cut);
    rig.heal();
    rig.stage.restart_all(|_| {}).await;
    let reply = rig.get(0, MODEL, &[("range", "bytes=9000-")]).await;
    assert_eq!(reply.status, StatusCode::BAD_GATEWAY);
    assert!(reply.header("x-error-message").contains("delete"));
}

/// A range around the damaged byte, which is long enough for the swarm.
const RANGE: (&str, &str) = ("range", "bytes=4000-1999999");
const NO_CACHE: (&str, &str) = ("cache-control", "max-age=0, No-Cache");

/// Marks a request as one for a file. It has no digest.
const FILE: (&str, &str) = ("darter-file", "");

impl DamageRig {
    async fn is_right(&self, at: usize, path: &str, headers: &[(&'static str, &str)]) -> bool {
        let file = [FILE].into_iter().filter(|_| path == "/file");
        let headers: Vec<_> = file.chain([RANGE]).chain(headers.to_vec()).collect();
        self.get(at, path, &headers).await.whole().await == self.good[4000..2_000_000]
    }
}

#[tokio::test(start_paused = true)]
async fn no_cache_replaces_a_wrong_range_on_every_node() {
    let rig = DamageRig::start(3, 12 * MIB).await;
    rig.get(0, "/file", &[FILE]).await.whole().await;
    rig.heal();
    assert!(!rig.is_right(1, "/file", &[]).await);
    // This node has not read the range before.
    assert!(rig.is_right(2, "/file", &[NO_CACHE]).await);
    for at in 0..3 {
        assert!(rig.is_right(at, "/file", &[]).await, "node {at}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_cache_harms_neither_a_running_pull_nor_a_verified_blob() {
    let rig = DamageRig::start(2, 12 * MIB).await;
    let path = rig.blob();
    rig.heal();
    rig.stalls.store(true, Ordering::SeqCst);
    let whole = rig.get(0, &path, &[]).await;
    rig.damages.store(true, Ordering::SeqCst);
    for at in 0..2 {
        rig.is_right(at, &path, &[NO_CACHE]).await;
    }
    assert!(whole.whole().await == rig.good, "{}", rig.stage.logs());

    // The source still sends the damaged byte.
    assert!(rig.is_right(0, &path, &[NO_CACHE]).await);
}

#[tokio::test(start_paused = true)]
async fn no_cache_gets_the_cached_range_if_the_source_has_no_ranges() {
    let rig = DamageRig::start(1, 2 * MIB).await;
    rig.get(0, "/whole", &[FILE]).await.whole().await;
    assert!(rig.is_right(0, "/whole", &[FILE, NO_CACHE]).await);
}

#[tokio::test(start_paused = true)]
async fn a_range_is_served_if_the_whole_blob_is_verified_first() {
    let mut rig = DamageRig::start(1, 2 * MIB).await;
    rig.heal();
    let verify_first = |config: &mut serde_json::Value| config["verify"] = "before_stream".into();
    rig.stage.restart_all(verify_first).await;
    assert!(rig.is_right(0, &rig.blob(), &[]).await);
}

#[tokio::test(start_paused = true)]
async fn no_cache_replaces_a_whole_file_without_a_digest() {
    let rig = DamageRig::start(2, 2 * MIB).await;
    let is_right = async |at, client: &[(&'static str, &str)]| {
        let headers = [client, &[("darter-file", "")]].concat();
        rig.get(at, "/file", &headers).await.whole().await == rig.good
    };
    assert!(!is_right(0, &[]).await);
    rig.heal();
    let no_cache = ("cache-control", "no-cache");
    assert!(!is_right(1, &[no_cache, ("user-agent", "Apache-Maven/3.8.7")]).await);
    assert!(is_right(1, &[no_cache]).await);
    assert!(is_right(0, &[]).await);
}

#[tokio::test(start_paused = true)]
async fn only_the_download_that_a_new_version_has_cut_cannot_be_resumed() {
    let plan = StagePlan {
        layers: vec![64 * KIB],
        tls: false,
        overrides: json!({
            "registries": {"{host}": {"insecure_http": true}},
            "rules": [{"regex": "/latest"}],
        }),
        ..StagePlan::default()
    };
    let stage = Stage::start(plan).await;
    let is_replaced = Arc::new(AtomicBool::new(false));
    let replaced = is_replaced.clone();
    let respond = move |seen: &SeenRequest| {
        let version = u8::from(replaced.load(Ordering::SeqCst));
        let tag = format!("\"{version}\"");
        let mut bytes = right(seen, &vec![version; 2 * MIB as usize], &[("etag", &tag)]);
        if version == 1 || seen.method == "HEAD" || seen.range().is_none_or(|it| it.end < 1 << 20) {
            return ScriptedReply::Say(bytes);
        }
        bytes.truncate(bytes.len() - 1);
        ScriptedReply::Close(bytes)
    };
    let source = stage.origin(respond).await;
    let download = wire::get(&stage.way(0, source.address), "/latest", &[]).await;
    is_replaced.store(true, Ordering::SeqCst);
    assert!(download.end().await.cut);
    let rest = ("range", "bytes=1000-");
    for (at, headers, status) in [
        (0, &[rest][..], 502),
        (0, &[rest, ("if-range", "\"0\"")], 200),
        (0, &[rest, ("user-agent", "another")], 206),
        (1, &[rest], 206),
        // The client begins again.
        (0, &[], 200),
        (0, &[rest], 206),
    ] {
        let resumed = wire::get(&stage.way(at, source.address), "/latest", headers).await;
        assert_eq!(resumed.status, status, "node {at}, {headers:?}");
    }
}
