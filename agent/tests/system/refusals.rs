//! A registry's refusal wins, and arrives at once: a scanner's block, and a rate limit.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_testing::{
    FakeRegistry, PushedImage, ScriptedReply, ScriptedServer, SeenRequest, reply, said,
};
use futures_util::future::join_all;
use http::Method;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::stage::{KIB, Stage, StagePlan, run};
use crate::wait;
use crate::wire::{self, StreamingReply};

const AGENTS: usize = 4;

const ALICE: &str = "Basic alice";
const BOB: &str = "Basic bob";

const QUOTA: (&str, &str) = ("docker-ratelimit-source", "192.0.2.1");
const MESSAGE: &[u8] = b"the registry's own words";

/// Longer than the cluster takes to replicate a fact, and shorter than `manifest_ttl`.
const MOMENT: Duration = Duration::from_secs(1);

/// Replaces the registry's response to some requests.
type Trouble = Box<dyn FnMut(&SeenRequest) -> Option<Vec<u8>> + Send>;

/// A cluster, and a registry that serves all users.
struct Scene {
    stage: Stage,
    server: ScriptedServer,
    content: Arc<FakeRegistry>,
    trouble: Arc<Mutex<Trouble>>,
}

impl Scene {
    /// The registry reports a quota for manifests if it `is_metered`.
    async fn start(settings: Value, is_metered: bool) -> Self {
        let plan = StagePlan {
            agents: AGENTS,
            layers: vec![64 * KIB],
            tls: false,
            overrides: settings,
            ..StagePlan::default()
        };
        let mut stage = Stage::start(plan).await;
        let content = Arc::new(FakeRegistry::default());
        let trouble = Arc::new(Mutex::new(Box::new(|_: &SeenRequest| None) as Trouble));
        let served = content.clone();
        let troubled = trouble.clone();
        let server = stage.origin(move |seen| {
            let bytes = troubled.lock().unwrap()(seen);
            let mut bytes = bytes.unwrap_or_else(|| served.respond(seen));
            if is_metered && seen.path.contains("/manifests/") {
                let at = bytes.iter().position(|byte| *byte == b'\n').unwrap() + 1;
                bytes.splice(at..at, format!("{}: {}\r\n", QUOTA.0, QUOTA.1).bytes());
            }
            ScriptedReply::Say(said(seen, bytes))
        });
        let server = server.await;
        let address = server.address.to_string();
        stage
            .restart_all(|config| config["registries"][&address] = json!({"insecure_http": true}))
            .await;
        Self {
            stage,
            server,
            content,
            trouble,
        }
    }

    fn push(&self, repository: &str, tag: &str) -> PushedImage {
        let layer = format!("{repository}:{tag}").repeat(10_000);
        self.content.push(repository, tag, layer.as_bytes())
    }

    fn set(&self, trouble: impl FnMut(&SeenRequest) -> Option<Vec<u8>> + Send + 'static) {
        *self.trouble.lock().unwrap() = Box::new(trouble);
    }

    /// Refuses every GET of an image's manifest, and no HEAD.
    fn block(&self, image: &PushedImage, status: u16) {
        let paths = [image.tag.clone(), image.by_digest.clone()];
        self.set(move |seen| {
            let is_blocked = seen.method == "GET" && paths.contains(&seen.path);
            is_blocked.then(|| reply(status, &[], MESSAGE))
        });
    }

    fn go_down(&self) {
        self.set(|_| Some(reply(503, &[], b"")));
    }

    async fn send(&self, at: usize, method: Method, path: &str, user: &str) -> StreamingReply {
        let way = self.stage.way(at, self.server.address);
        wire::send(&way, method, path, &[("authorization", user)]).await
    }

    async fn get(&self, at: usize, path: &str, user: &str) -> u16 {
        let reply = self.send(at, Method::GET, path, user).await;
        let status = reply.status.as_u16();
        reply.whole_or_error().await;
        status
    }

    /// Pulls like containerd, and returns the status of the last request.
    async fn pull(&self, at: usize, image: &PushedImage, user: &str) -> u16 {
        let resolved = self.send(at, Method::HEAD, &image.tag, user).await;
        if resolved.status != 200 {
            return resolved.status.as_u16();
        }
        match self.get(at, &image.by_digest, user).await {
            200 => self.get(at, &image.layer, user).await,
            status => status,
        }
    }

    /// Counts the registry's requests with this method and path.
    fn count(&self, method: &str, path: &str) -> usize {
        let is_meant = |seen: &&SeenRequest| seen.method == method && seen.path == path;
        self.server.seen().iter().filter(is_meant).count()
    }
}

impl StreamingReply {
    /// Returns the body, whatever the status.
    async fn whole_or_error(self) -> Vec<u8> {
        let ended = self.end().await;
        assert!(!ended.cut);
        ended.bytes.into()
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_registry_with_a_quota_is_spared_the_gets_of_a_manifest() {
    for (settings, is_metered, expected) in [
        (json!({}), false, [AGENTS, 0]),
        (json!({}), true, [1, AGENTS]),
        (json!({"manifest_ttl": "30s"}), false, [1, 0]),
    ] {
        let scene = Scene::start(settings.clone(), is_metered).await;
        let image = scene.push("app", "1");
        for at in 0..AGENTS {
            assert_eq!(scene.pull(at, &image, ALICE).await, 200);
        }
        sleep(MOMENT).await;
        let counts = ["GET", "HEAD"].map(|method| scene.count(method, &image.by_digest));
        assert_eq!(counts, expected, "{settings} {is_metered}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_block_reaches_a_new_node_although_a_head_succeeds() {
    for settings in [json!({}), json!({"tag_ttl": "1h"})] {
        let scene = Scene::start(settings, false).await;
        let image = scene.push("app", "1");
        assert_eq!(scene.pull(0, &image, ALICE).await, 200);
        scene.block(&image, 403);
        assert_eq!(scene.pull(1, &image, ALICE).await, 403);
        let refusal = scene.send(2, Method::GET, &image.tag, ALICE).await;
        assert_eq!(refusal.whole_or_error().await, MESSAGE);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_get_ends_one_image_on_all_nodes_until_a_get_succeeds() {
    for (settings, is_metered, status) in [
        (json!({}), false, 403),
        (json!({}), true, 451),
        (json!({"manifest_ttl": "30s"}), false, 412),
        (json!({"when_registry_down": "allow"}), false, 403),
    ] {
        let case = format!("{settings} {is_metered} {status}");
        let scene = Scene::start(settings, is_metered).await;
        let [other, image] = ["other", "1"].map(|tag| scene.push("app", tag));
        for pulled in [&other, &image] {
            assert_eq!(scene.pull(0, pulled, ALICE).await, 200, "{case}");
        }
        scene.block(&image, status);
        assert_eq!(scene.get(1, &image.tag, ALICE).await, status, "{case}");
        sleep(MOMENT).await;
        for at in 0..AGENTS - 1 {
            assert_eq!(scene.pull(at, &image, ALICE).await, status, "{case} {at}");
        }
        // The last node knows of no block when its HEAD succeeds.
        for path in [&image.tag, &image.by_digest] {
            let reply = scene.send(AGENTS - 1, Method::HEAD, path, ALICE).await;
            assert_eq!(reply.status, 200, "{case}");
        }
        scene.go_down();
        for at in 0..AGENTS {
            for path in [&image.by_digest, &image.tag] {
                assert_eq!(scene.get(at, path, ALICE).await, 503, "{case} {at}");
            }
            assert_eq!(scene.pull(at, &other, ALICE).await, 200, "{case} {at}");
        }
        let name = format!("{}/app:1", scene.server.address);
        let why = run(scene.stage.agent(0), &["why", &name]).await;
        let why = String::from_utf8(why.stdout).unwrap();
        assert!(why.contains("had blocked this image"), "{case}: {why}");
        scene.set(|_| None);
        assert_eq!(scene.pull(2, &image, ALICE).await, 200, "{case}");
        scene.go_down();
        for at in 0..AGENTS {
            let is_served = async || scene.pull(at, &image, ALICE).await == 200;
            wait::until("the image is back", is_served).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_block_ends_cached_grants_although_no_outage_is_covered() {
    let scene = Scene::start(json!({"when_registry_down": "deny"}), true).await;
    let image = scene.push("app", "1");
    assert_eq!(scene.pull(0, &image, ALICE).await, 200);
    scene.block(&image, 403);
    assert_eq!(scene.get(1, &image.tag, ALICE).await, 403);
    sleep(MOMENT).await;
    for at in 0..AGENTS {
        assert_eq!(scene.pull(at, &image, ALICE).await, 403, "{at}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_client_ends_no_image_for_the_others() {
    let scene = Scene::start(json!({}), false).await;
    for (status, spares_head) in [(403, false), (403, true), (412, false), (451, true)] {
        let image = scene.push(&format!("app{status}{spares_head}"), "1");
        scene.set(|_| None);
        assert_eq!(scene.pull(0, &image, ALICE).await, 200);
        scene.set(move |seen| {
            let is_spared = spares_head && seen.method == "HEAD";
            let is_refused = seen.header("authorization") == Some(BOB) && !is_spared;
            is_refused.then(|| reply(status, &[], b""))
        });
        for path in [&image.tag, &image.by_digest] {
            assert_eq!(scene.get(1, path, BOB).await, status);
        }
        scene.go_down();
        assert_eq!(scene.pull(2, &image, ALICE).await, 200, "{status}");
        assert_eq!(scene.pull(2, &image, BOB).await, 503, "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_block_of_a_new_image_spares_the_old_one_of_its_tag() {
    let scene = Scene::start(json!({}), false).await;
    let old = scene.push("app", "1");
    assert_eq!(scene.pull(0, &old, ALICE).await, 200);
    let new = scene.content.push("app", "1", b"vulnerable");
    scene.block(&new, 403);
    assert_eq!(scene.get(1, &new.tag, ALICE).await, 403);
    scene.go_down();
    assert_eq!(scene.get(2, &old.tag, ALICE).await, 503);
    assert_eq!(scene.get(2, &old.by_digest, ALICE).await, 200);
}

#[tokio::test(start_paused = true)]
async fn a_429_arrives_at_once_with_the_registrys_words() {
    for (settings, is_metered) in [
        (json!({}), false),
        (json!({}), true),
        (json!({"tag_ttl": "1h"}), true),
    ] {
        let scene = Scene::start(settings.clone(), is_metered).await;
        for (number, retry_after) in ["", "1", "5", "3600"].into_iter().enumerate() {
            for kind in ["tag", "digest", "blob"] {
                let case = format!("{settings} {is_metered} {retry_after} {kind}");
                let image = scene.push(&format!("{kind}{number}"), "1");
                // A HEAD makes the manifest known, although no node gets its bytes.
                scene.set(|_| None);
                scene.send(0, Method::HEAD, &image.tag, ALICE).await;
                let path = match kind {
                    "tag" => &image.tag,
                    "digest" => &image.by_digest,
                    _ => {
                        assert_eq!(scene.get(0, &image.tag, ALICE).await, 200);
                        &image.layer
                    }
                };
                scene.set(move |seen| {
                    let headers = [("x-limit", "own"), ("retry-after", retry_after)];
                    let headers = &headers[..if retry_after.is_empty() { 1 } else { 2 }];
                    (!seen.is_check()).then(|| reply(429, headers, MESSAGE))
                });
                let before = scene.server.seen().len();
                let began = Instant::now();
                let limited = scene.send(0, Method::GET, path, ALICE).await;
                assert!(began.elapsed() < MOMENT, "{case}: {:?}", began.elapsed());
                assert_eq!(limited.status, 429, "{case}");
                assert_eq!(limited.header("x-limit"), "own", "{case}");
                let asked = limited.headers.get("retry-after");
                assert_eq!(asked.map_or("", |it| it.to_str().unwrap()), retry_after);
                assert_eq!(limited.whole_or_error().await, MESSAGE, "{case}");
                // The swarm's request may precede the client's own.
                let seen = scene.server.seen();
                let sent = seen[before..].iter();
                let sent = sent.filter(|seen| !seen.is_check() && seen.path == *path);
                assert!(sent.count() <= 2, "{case}: {:?}", &seen[before..]);
                if kind == "digest" {
                    // The runtime's retry has a new token.
                    let before = scene.count("GET", path);
                    let began = Instant::now();
                    assert_eq!(scene.get(0, path, BOB).await, 429, "{case}");
                    assert!(began.elapsed() < MOMENT, "{case}: {:?}", began.elapsed());
                    assert_eq!(scene.count("GET", path) - before, 1, "{case}");
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn docker_hub_s_used_up_quota_does_not_keep_the_clusters_image_from_a_granted_client() {
    for policy in ["seen", "deny"] {
        let scene = Scene::start(json!({"when_registry_down": policy}), false).await;
        let image = scene.push("app", "1");
        assert_eq!(scene.pull(0, &image, ALICE).await, 200);
        sleep(MOMENT).await;
        scene.set(move |seen| {
            let is_counted = seen.method == "GET" && seen.path.contains("/manifests/");
            is_counted.then(|| reply(429, &[QUOTA], MESSAGE))
        });
        let began = Instant::now();
        assert_eq!(scene.pull(1, &image, BOB).await, 200, "{policy}");
        assert!(began.elapsed() < MOMENT, "{policy}: {:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn a_herd_waits_out_a_short_limit_of_the_blob_store() {
    let scene = Scene::start(json!({}), false).await;
    let image = scene.push("app", "1");
    let end = Instant::now() + MOMENT * 3 / 2;
    scene.set(move |seen| {
        let is_limited = seen.path.contains("/blobs/") && !seen.is_check() && Instant::now() < end;
        is_limited.then(|| reply(429, &[], MESSAGE))
    });
    let pulls = (0..AGENTS).map(|at| scene.pull(at, &image, ALICE));
    assert_eq!(join_all(pulls).await, [200; AGENTS]);
}

#[tokio::test(start_paused = true)]
async fn a_token_services_429_arrives_at_once() {
    let scene = Scene::start(json!({}), false).await;
    let image = scene.push("app", "1");
    let challenge = format!("Bearer realm=\"{}\"", scene.server.url("/token"));
    let with_token_status = |status| {
        let challenge = challenge.clone();
        scene.set(move |seen| match seen.header("authorization") {
            _ if seen.path.starts_with("/token") && status == 429 => Some(reply(429, &[], MESSAGE)),
            _ if seen.path.starts_with("/token") => Some(reply(200, &[], br#"{"token":"t"}"#)),
            Some("Bearer t") => None,
            _ => Some(reply(401, &[("www-authenticate", &challenge)], b"")),
        });
    };
    with_token_status(200);
    let way = scene.stage.way(0, scene.server.address);
    let root = wire::get(&way, "/v2/", &[]).await;
    let realm = root.header("www-authenticate").split('"').nth(1).unwrap();
    let realm: http::Uri = realm.parse().unwrap();
    let token_path = |name| format!("{}?scope=repository:{name}:pull", realm.path());
    let password = crate::stage::puller("right").authorization();
    let token = wire::token(&way, &token_path("app"), &password).await;
    assert_eq!(scene.pull(0, &image, &token).await, 200);
    sleep(MOMENT).await;

    with_token_status(429);
    let began = Instant::now();
    for path in ["app", "other"].map(token_path) {
        let limited = scene.send(0, Method::GET, &path, &password).await;
        assert_eq!(limited.status, 429, "{path}");
        assert_eq!(limited.whole_or_error().await, MESSAGE, "{path}");
    }
    assert!(began.elapsed() < MOMENT, "{:?}", began.elapsed());
}
