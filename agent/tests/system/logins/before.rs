//! Images that containerd has had since before its agent.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use darter_common::hash::sha256;
use darter_common::image::{OCI_INDEX, OCI_MANIFEST, manifest_accept_header};
use darter_images::listed::FILE_NAME;
use darter_testing::{ScriptedReply, SeenRequest, reply};
use http::Method;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{ALICE, BOB, LoginScene, NOBODY, Runtime};
use crate::stage::{ask, run};
use crate::{wait, wire};

/// A cluster in which node 0 has a runtime with images.
struct OldNode {
    scene: LoginScene,
    blobs: PathBuf,
    listed: Vec<Value>,
}

impl OldNode {
    async fn new() -> Self {
        let scene = LoginScene::start(json!({})).await;
        let blobs = scene.stage.cluster.directory().join("runtime");
        fs::create_dir_all(blobs.join("sha256")).unwrap();
        Self {
            scene,
            blobs,
            listed: Vec::new(),
        }
    }

    /// Gives the registry and the runtime an index, which is older than those before it. Returns
    /// its digest.
    fn add(&mut self, name: &str, tag: &str, login: Option<&str>) -> String {
        let mut registry = self.scene.registry();
        registry.push(name, tag, login);
        let child = &registry.content.tagged(name, tag);
        let digest = sha256(child).to_string();
        let entry = json!({"mediaType": OCI_MANIFEST, "digest": digest, "size": child.len()});
        let index = json!({"schemaVersion": 2, "manifests": [entry]}).to_string();
        let digest = sha256(&index);
        registry
            .content
            .add_manifest(name, OCI_INDEX, index.as_bytes());
        registry.content.tag(name, tag, index.as_bytes());
        for bytes in &registry.content.contents() {
            fs::write(self.blobs.join("sha256").join(sha256(bytes).hex()), bytes).unwrap();
        }
        self.listed.push(json!({
            "name": format!("{}/{name}:{tag}", self.scene.server.address),
            "named_at": SystemTime::now() - Duration::from_secs(60 << self.listed.len()),
            "root": {"digest": digest, "length": index.len(), "manifest": "OciIndex"},
        }));
        digest.to_string()
    }

    /// Starts the node's agent as its pod does.
    async fn install(&mut self, change: impl FnOnce(&mut Value)) {
        let stage = &mut self.scene.stage;
        let file = stage.agent(0).cache_dir().join(FILE_NAME);
        fs::write(file, json!(self.listed).to_string()).unwrap();
        let change = |config: &mut Value| {
            config["cache"]["runtime_blobs"] = self.blobs.to_str().into();
            change(config);
        };
        stage.restart(0, &[], change).await;
        stage.ready().await;
    }

    fn requests(&self, part: &str) -> Vec<SeenRequest> {
        let seen = self.scene.server.seen().into_iter();
        seen.filter(|it| it.path.contains(part)).collect()
    }

    /// Waits until the registry is asked for the platforms of `count` images, with a token.
    async fn confirms(&self, name: &str, count: usize) {
        wait::until("the platforms are confirmed", async || {
            let seen = self.requests(&format!("/{name}/manifests/sha256"));
            seen.iter()
                .filter_map(|it| it.header("authorization"))
                .count()
                >= count
        })
        .await;
    }

    /// Sends containerd's first request of a pull, and returns the digest.
    async fn resolve(&self, at: usize, image: [&str; 2], login: Option<&str>) -> Option<String> {
        let [name, reference] = image;
        let mut client = self.scene.client(at, Runtime::Containerd, name, login);
        let path = format!("/v2/{name}/manifests/{reference}");
        let accept = manifest_accept_header();
        let mut headers = vec![("accept", accept.as_str())];
        let mut reply = wire::send(&client.way, Method::HEAD, &path, &headers).await;
        if reply.status == 401 {
            client
                .sign_in(reply.header("www-authenticate"))
                .await
                .ok()?;
            headers.push(("authorization", client.authorization.as_deref()?));
            reply = wire::send(&client.way, Method::HEAD, &path, &headers).await;
        }
        (reply.status == 200).then(|| reply.header("docker-content-digest").to_owned())
    }

    /// Pulls an image down to its layer, on another node.
    async fn pull(&self, image: [&str; 2], login: Option<&str>) -> Option<Vec<u8>> {
        let mut digest = self.resolve(1, image, login).await?;
        let mut client = self.scene.client(1, Runtime::Containerd, image[0], login);
        for list in ["manifests", "layers"] {
            let body = client.get(&format!("manifests/{digest}")).await.ok()?;
            let body: Value = serde_json::from_slice(&body).unwrap();
            digest = body[list][0]["digest"].as_str()?.to_owned();
        }
        client.get(&format!("blobs/{digest}")).await.ok()
    }

    async fn serves(&self, image: [&str; 2], login: Option<&str>) {
        let what = format!("{image:?} is served");
        wait::until(&what, async || self.pull(image, login).await.is_some()).await;
    }

    async fn images(&self) -> Vec<Value> {
        let listing: Value = ask(self.scene.stage.agent(1), "/api/v1/images").await;
        listing["images"].as_array().unwrap().clone()
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_covers_what_the_registry_has_confirmed() {
    let mut node = OldNode::new().await;
    let private = node.add("private", "1", ALICE);
    let moved = node.add("moved", "1", NOBODY);
    node.add("public", "1", NOBODY);
    {
        let mut registry = node.scene.registry();
        registry.push("moved", "2", NOBODY);
        let newer = registry.content.tagged("moved", "2");
        registry.content.tag("moved", "1", &newer);
    }
    let mut retagged = node.listed[0].clone();
    retagged["name"] = format!("{}/public:local", node.scene.server.address).into();
    node.listed.push(retagged);
    node.install(|_| {}).await;
    node.confirms("public", 3).await;
    assert_eq!(node.images().await.len(), 4);
    let status = run(node.scene.stage.agent(0), &["status"]).await;
    assert!(status.status.success(), "{status:?}");
    assert!(node.resolve(0, ["private", "1"], ALICE).await.is_some());
    node.confirms("private", 1).await;
    assert!(
        node.requests("/manifests/")
            .iter()
            .all(|it| it.method == "HEAD")
    );
    assert!(node.requests("/blobs/").is_empty());

    node.scene.set_down(true);
    node.serves(["public", "1"], NOBODY).await;
    node.serves(["moved", &moved], NOBODY).await;
    node.serves(["private", "1"], ALICE).await;
    for (image, login) in [
        (["private", "1"], NOBODY),
        (["private", &private], BOB),
        (["public", "local"], NOBODY),
        (["public", &private], NOBODY),
        (["moved", "1"], NOBODY),
    ] {
        assert_eq!(node.resolve(1, image, login).await, None, "{image:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_is_retried_and_an_answer_outlasts_a_restart() {
    let mut node = OldNode::new().await;
    node.add("public", "1", NOBODY);
    node.add("private", "1", ALICE);
    node.scene.set_down(true);
    node.install(|_| {}).await;
    wait::until("a request fails", async || {
        !node.requests("/public/").is_empty()
    })
    .await;
    node.scene.set_down(false);
    node.confirms("public", 1).await;
    node.add("second", "1", NOBODY);
    node.install(|_| {}).await;
    node.confirms("second", 1).await;

    let count = |node: &OldNode| ["/public/", "/private/"].map(|it| node.requests(it).len());
    let before = count(&node);
    node.add("third", "1", NOBODY);
    node.install(|_| {}).await;
    node.confirms("third", 1).await;
    assert_eq!(count(&node), before);
}

#[tokio::test(start_paused = true)]
async fn only_images_that_could_be_covered_are_confirmed_and_at_their_cache() {
    let mut node = OldNode::new().await;
    let address = node.scene.server.address.to_string();
    let cache = node.scene.server.url("/v2");
    let tokens = node.scene.tokens.address.to_string();
    let origin = || {
        node.scene
            .stage
            .origin(|_| ScriptedReply::Say(reply(404, &[], b"")))
    };
    let servers = [origin().await, origin().await, origin().await];
    let [unnamed, denied, cached] = servers.each_ref().map(|it| it.address.to_string());
    for (registry, name) in [
        (&unnamed, "unnamed"),
        (&denied, "denied"),
        (&address, "direct"),
        (&cached, "cached"),
    ] {
        node.add(name, "1", NOBODY);
        node.listed.last_mut().unwrap()["name"] = format!("{registry}/{name}:1").into();
    }
    node.install(|config| {
        config["hijack"] = json!({});
        config["registries"] = json!({
            address: {"insecure_http": true},
            tokens: {"insecure_http": true},
            denied: {"via": cache, "when_registry_down": "deny"},
            cached: {"via": cache},
        });
        config["rules"] = json!([{"regex": "/direct/", "direct": true}, {"regex": "blobs/sha256"}]);
    })
    .await;
    node.confirms("cached", 1).await;
    assert!(
        node.requests("/manifests/")
            .iter()
            .all(|it| it.path.contains("/cached/"))
    );
    node.scene.stage.stop(0).await;
    let agent = node.scene.stage.agent(0);
    let pending = fs::read(agent.cache_dir().join("unseen")).unwrap();
    let pending = String::from_utf8_lossy(&pending);
    assert!(pending.contains("/cached") && !pending.contains("/unnamed"));
}

#[tokio::test(start_paused = true)]
async fn confirmations_are_paced_and_displace_no_kept_image() {
    let mut node = OldNode::new().await;
    for tag in 1..=7 {
        node.add("app", &tag.to_string(), NOBODY);
    }
    let began = Instant::now();
    node.install(|_| {}).await;
    node.confirms("app", 7).await;
    assert!(began.elapsed() > Duration::from_millis(14 * 250));
    let rule = json!({format!("{}/app", node.scene.server.address): {"keep": 3}});
    let keep = |config: &mut Value| config["repositories"] = rule.clone();
    node.scene.stage.restart_all(keep).await;
    wait::until("the latest five are kept", async || {
        let images = node.images().await;
        let kept = images.iter().filter(|it| it["kept"] != 0);
        let tags = kept.filter_map(|it| it["name"].as_str()?.rsplit(':').next());
        tags.eq(["1", "2", "3", "4", "5"])
    })
    .await;
}
