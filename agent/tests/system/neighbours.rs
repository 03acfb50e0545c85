//! Two users pull one layer from their own repositories, and only Bob's gives trouble.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use darter_common::image::OCI_MANIFEST;
use darter_demo::image::DemoBlob;
use darter_testing::{
    ScriptedReply, ScriptedServer, SeenRequest, digest, manifest, reply, right, said,
};
use http::StatusCode;
use serde_json::{Value, json};

use crate::stage::{KIB, MIB, Stage, StagePlan};
use crate::wait;
use crate::wire::{self, StreamingReply};

/// More than one run, even for a single node.
const LAYER_BYTES: u64 = 20 * MIB;

const ALICE: &str = "Basic YWxpY2U6YQ==";
const BOB: &str = "Basic Ym9iOmI=";

/// The response to Bob's requests for blobs.
type BobsTrouble = fn(&SeenRequest) -> ScriptedReply;

const TROUBLES: [(&str, BobsTrouble); 6] = [
    ("429", |seen| refusal(seen, 429, "3600")),
    ("503", |seen| refusal(seen, 503, "9")),
    ("502", |seen| refusal(seen, 502, "0")),
    ("403", |seen| refusal(seen, 403, "0")),
    ("silence", |_| ScriptedReply::Hang(Vec::new())),
    ("another length", |_| {
        ScriptedReply::Say(reply(206, &[("content-range", "bytes 0-0/1")], b"x"))
    }),
];

fn refusal(seen: &SeenRequest, status: u16, retry_after: &str) -> ScriptedReply {
    let headers = [("retry-after", retry_after)];
    ScriptedReply::Say(said(seen, reply(status, &headers, b"{}")))
}

async fn start(agents: usize, mut overrides: Value) -> Stage {
    overrides["registries"] = json!({"{host}": {"insecure_http": true}});
    Stage::start(StagePlan {
        agents,
        layers: vec![64 * KIB],
        tls: false,
        overrides,
        ..StagePlan::default()
    })
    .await
}

/// A registry whose repositories all have one layer.
struct LayerRegistry {
    server: ScriptedServer,
    layer: Bytes,
    digest: String,
    /// Whether responses with the layer take about a second.
    is_slow: Arc<AtomicBool>,
    /// Whether the next request for the layer gets no response.
    hangs_once: Arc<AtomicBool>,
}

impl LayerRegistry {
    /// Bob's manifest gives the layer the size `claimed`.
    async fn start(
        stage: &Stage,
        (length, claimed): (u64, u64),
        trouble: Option<BobsTrouble>,
    ) -> Self {
        static SEED: AtomicUsize = AtomicUsize::new(100);
        let seed = SEED.fetch_add(1, Ordering::SeqCst) as u64;
        let bytes = DemoBlob::layer(seed, length).read(0..length).to_vec();
        let digest = digest("sha256", &bytes);
        let honest = String::from_utf8(manifest([(&digest, &bytes)].into_iter())).unwrap();
        let bobs = honest.replace(&format!(":{length}"), &format!(":{claimed}"));
        let layer = Bytes::from(bytes);
        let is_slow = Arc::new(AtomicBool::new(false));
        let hangs_once = Arc::new(AtomicBool::new(false));
        let held = layer.clone();
        let slow = is_slow.clone();
        let hangs = hangs_once.clone();
        let respond = move |seen: &SeenRequest| {
            let is_bob = seen.header("authorization") == Some(BOB);
            if seen.path.contains("/manifests/") {
                let body = if is_bob { &bobs } else { &honest };
                let headers = [("content-type", OCI_MANIFEST)];
                return ScriptedReply::Say(said(seen, reply(200, &headers, body.as_bytes())));
            }
            match trouble.filter(|_| is_bob) {
                // Bob passes the check of his login, and so takes part in the pull.
                _ if seen.is_check() => ScriptedReply::Say(right(seen, &held, &[])),
                Some(trouble) => trouble(seen),
                None if !seen.is_probe() && hangs.swap(false, Ordering::SeqCst) => {
                    ScriptedReply::Hang(Vec::new())
                }
                None if slow.load(Ordering::SeqCst) => ScriptedReply::Dribble {
                    bytes: right(seen, &held, &[]),
                    step: 256 << 10,
                    pause: Duration::from_millis(15),
                },
                None => ScriptedReply::Say(right(seen, &held, &[])),
            }
        };
        Self {
            server: stage.origin(respond).await,
            layer,
            digest,
            is_slow,
            hangs_once,
        }
    }

    /// Requests the manifest, which authorizes the user, and then the layer.
    async fn get(&self, stage: &Stage, at: usize, user: &str, repository: &str) -> StreamingReply {
        let way = stage.way(at, self.server.address);
        let login = [("authorization", user)];
        let manifest = wire::get(&way, &format!("/v2/{repository}/manifests/1"), &login).await;
        manifest.whole().await;
        let path = format!("/v2/{repository}/blobs/{}", self.digest);
        wire::get(&way, &path, &login).await
    }

    async fn until_bob_has_asked(&self) {
        let is_bobs = |seen: &SeenRequest| {
            seen.header("authorization") == Some(BOB)
                && seen.path.contains("/blobs/")
                && !seen.is_check()
        };
        wait::until("Bob has asked", async || {
            self.server.seen().iter().any(is_bobs)
        })
        .await;
    }

    /// Asserts that Alice receives the layer without a long wait.
    async fn assert_served(&self, reply: StreamingReply, stage: &Stage, case: &str) {
        assert_eq!(reply.status, StatusCode::OK, "{case}\n{}", stage.logs());
        let ended = reply.end_or_leave(Duration::from_secs(8)).await;
        assert!(
            !ended.cut && ended.bytes == self.layer,
            "{case}: {} bytes\n{}",
            ended.bytes.len(),
            stage.logs()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_user_in_trouble_who_joins_does_not_fail_the_pull() {
    let stage = start(2, json!({})).await;
    for ((name, trouble), bobs_node) in TROUBLES.into_iter().flat_map(|it| [(it, 0), (it, 1)]) {
        let registry =
            LayerRegistry::start(&stage, (LAYER_BYTES, LAYER_BYTES), Some(trouble)).await;
        registry.is_slow.store(true, Ordering::SeqCst);
        let alice = registry.get(&stage, 0, ALICE, "alice/app").await;
        let _bob = registry.get(&stage, bobs_node, BOB, "bob/app").await;
        let case = format!("{name} on node {bobs_node}");
        registry.assert_served(alice, &stage, &case).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_user_in_trouble_who_came_first_does_not_fail_the_pull() {
    let stage = start(2, json!({})).await;
    for ((name, trouble), bobs_node) in TROUBLES.into_iter().flat_map(|it| [(it, 0), (it, 1)]) {
        let registry = LayerRegistry::start(&stage, (4 * MIB, 4 * MIB), Some(trouble)).await;
        // Both use one repository, so only the credentials tell them apart.
        let bob = registry.get(&stage, bobs_node, BOB, "team/app");
        let alice = async {
            registry.until_bob_has_asked().await;
            let reply = registry.get(&stage, 0, ALICE, "team/app").await;
            let case = format!("{name} on node {bobs_node}");
            registry.assert_served(reply, &stage, &case).await;
        };
        tokio::join!(bob, alice);
    }
}

#[tokio::test(start_paused = true)]
async fn a_limited_user_gets_the_status_on_every_node() {
    let stage = start(2, json!({})).await;
    let registry = LayerRegistry::start(&stage, (4 * MIB, 4 * MIB), Some(TROUBLES[0].1)).await;
    for at in [1, 0] {
        let reply = registry.get(&stage, at, BOB, "team/app").await;
        assert_eq!(reply.status, 429, "node {at}\n{}", stage.logs());
        assert!(reply.header("retry-after").parse::<u32>().unwrap() > 200);
    }

    let short_backoffs: [(u16, BobsTrouble); 2] = [
        (503, |seen| refusal(seen, 503, "6")),
        (429, |seen| {
            ScriptedReply::Say(said(seen, reply(429, &[], b"")))
        }),
    ];
    for (status, trouble) in short_backoffs {
        let registry = LayerRegistry::start(&stage, (MIB, MIB), Some(trouble)).await;
        let get = |at| registry.get(&stage, at, BOB, "team/app");
        let replies = tokio::join!(get(0), get(1));
        let statuses = [replies.0.status, replies.1.status];
        assert_eq!(statuses, [status; 2], "{}", stage.logs());
    }
}

#[tokio::test(start_paused = true)]
async fn a_claimed_size_evicts_nothing() {
    let stage = start(1, json!({"cache": {"max_size": "20MiB"}})).await;
    let cached = LayerRegistry::start(&stage, (4 * MIB, 4 * MIB), None).await;
    let reply = cached.get(&stage, 0, ALICE, "alice/app").await;
    cached.assert_served(reply, &stage, "cold").await;
    let partial = LayerRegistry::start(&stage, (4 * MIB, 19 * MIB), None).await;
    let way = stage.way(0, partial.server.address);
    let path = format!("/v2/alice/app/blobs/{}", partial.digest);
    let first_bytes = [("authorization", ALICE), ("range", "bytes=0-1")];
    wire::get(&way, &path, &first_bytes).await.whole().await;
    stage.settled().await;

    let small = LayerRegistry::start(&stage, (128 * KIB, 19 * MIB), None).await;
    for registry in [&small, &partial] {
        let reply = registry.get(&stage, 0, BOB, "bob/app").await;
        registry.assert_served(reply, &stage, "Bob's").await;
    }
    let received = stage.sum("darter_registry_received_bytes_total").await;
    let reply = cached.get(&stage, 0, ALICE, "alice/app").await;
    cached.assert_served(reply, &stage, "warm").await;
    wire::get(&way, &path, &first_bytes).await.whole().await;
    assert_eq!(
        stage.sum("darter_registry_received_bytes_total").await,
        received
    );
}

#[tokio::test(start_paused = true)]
async fn a_claimed_size_does_not_fail_a_pull_with_the_true_one() {
    let stage = start(2, json!({})).await;
    for (claimed, bobs_node) in [(MIB, 0), (MIB, 1), (90 * MIB, 0), (90 * MIB, 1)] {
        let silence: BobsTrouble = |_| ScriptedReply::Hang(Vec::new());
        let registry = LayerRegistry::start(&stage, (4 * MIB, claimed), Some(silence)).await;
        let alice = async {
            registry.until_bob_has_asked().await;
            let reply = registry.get(&stage, 0, ALICE, "alice/app").await;
            let case = format!("{claimed} bytes on node {bobs_node}");
            registry.assert_served(reply, &stage, &case).await;
        };
        tokio::join!(registry.get(&stage, bobs_node, BOB, "bob/app"), alice);
    }
}

#[tokio::test(start_paused = true)]
async fn a_retry_does_not_wait_for_a_request_that_hangs() {
    let stage = start(2, json!({})).await;
    let case = async |retry_node| {
        let registry = LayerRegistry::start(&stage, (4 * MIB, 4 * MIB), None).await;
        registry.hangs_once.store(true, Ordering::SeqCst);
        let _waiting = registry.get(&stage, 0, ALICE, "team/app").await;
        let retry = registry.get(&stage, retry_node, ALICE, "team/app").await;
        let ended = retry.end().await;
        assert!(
            ended.bytes == registry.layer,
            "node {retry_node}\n{}",
            stage.logs()
        );
    };
    tokio::join!(case(0), case(1));
}
