//! The forecast of `darter images`, compared with the pulls of a new node in an outage.

use std::collections::BTreeMap;
use std::fs;
use std::time::SystemTime;

use darter_common::hash::sha256;
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{ALICE, BOB, LoginScene, NOBODY, Runtime};
use crate::stage::{ask, command, outside, program, run};
use crate::wait;

impl LoginScene {
    /// Runs a command against node 1. Returns whether it has succeeded, and its output.
    pub(super) async fn command(&self, words: &[&str]) -> (bool, String) {
        let output = run(self.stage.agent(1), words).await;
        (
            output.status.success(),
            String::from_utf8(output.stdout).unwrap(),
        )
    }

    /// Pulls a whole image through node 0, by tag and then by digest, as containerd does.
    pub(super) async fn deploy(&self, name: &str, tag: &str, login: Option<&str>) {
        self.registry().push(name, tag, login);
        let digest = self.start_image(0, name, tag, login).await.unwrap();
        self.start_image(0, name, &digest, login).await.unwrap();
    }

    /// Pulls a manifest with all its blobs, and returns its digest.
    async fn start_image(
        &self,
        at: usize,
        name: &str,
        reference: &str,
        login: Option<&str>,
    ) -> Option<String> {
        let mut client = self.client(at, Runtime::Containerd, name, login);
        let body = client.get(&format!("manifests/{reference}")).await.ok()?;
        let manifest: Value = serde_json::from_slice(&body).unwrap();
        for blob in [&manifest["config"], &manifest["layers"][0]] {
            client
                .get(&format!("blobs/{}", blob["digest"].as_str()?))
                .await
                .ok()?;
        }
        Some(sha256(&body).to_string())
    }

    /// Waits until the images with tags have these gaps, or else audiences. Returns all images.
    async fn forecasts(&self, expected: &[(&str, &str)]) -> Vec<Value> {
        let expected = BTreeMap::from_iter(expected.iter().copied());
        wait::within(wait::PATIENCE, &format!("{expected:?}"), async || {
            let listing: Value = ask(self.stage.agent(1), "/api/v1/images").await;
            let images = listing["images"].as_array()?;
            let mut found = BTreeMap::new();
            for image in images {
                let (_, name) = image["name"].as_str()?.split_once('/')?;
                let outage = &image["outage"];
                let outcome = outage["gap"].as_str().or(outage["by_name"].as_str())?;
                // A tag that has moved also has a line for its new image, of which a node has only
                // the manifest.
                if !(name == "moved:1" && outcome == "incomplete") {
                    found.insert(name, outcome);
                }
            }
            found.retain(|name, _| !name.contains('@'));
            println!("{found:?}");
            (found == expected).then(|| images.clone())
        })
        .await
    }

    /// Asserts that a new node fares as forecast with each image, by name and by digest.
    async fn comes_true(&mut self, expected: &[(&str, &str)]) {
        let images = self.forecasts(expected).await;
        self.set_down(true);
        self.replace(2).await;
        let check = async |image: &Value| {
            let (_, name) = image["name"].as_str().unwrap().split_once('/').unwrap();
            let (name, reference) = name.split_once(['@', ':']).unwrap();
            let digest = image["digest"].as_str().unwrap();
            for (field, reference) in [("by_name", reference), ("by_digest", digest)] {
                let pulls = [NOBODY, BOB, ALICE].map(|it| self.start_image(2, name, reference, it));
                let pulled = join_all(pulls).await;
                let pulled = pulled.iter().map(|it| it.as_deref() == Some(digest));
                let audience = match Vec::from_iter(pulled)[..] {
                    [true, true, true] => "anybody",
                    [false, false, true] => "login",
                    [false, false, false] => "nobody",
                    _ => "others",
                };
                assert_eq!(image["outage"][field], audience, "{field} of {image}");
            }
        };
        join_all(images.iter().map(check)).await;
    }

    async fn set_rule(&mut self, repository: &str, rule: Value) {
        let rules = json!({format!("{}/{repository}", self.server.address): rule});
        self.stage
            .restart_all(|it| it["repositories"] = rules.clone())
            .await;
    }

    async fn refuse_alice(&self, name: &str) {
        self.registry().readers.retain(|(it, _)| it != name);
        assert_eq!(self.start_image(1, name, "1", ALICE).await, None);
    }

    /// Waits until `status --cluster --check` passes or fails, and returns its output.
    async fn check(&self, passes: bool) -> String {
        wait::within(wait::PATIENCE, "the check changes", async || {
            let (passed, text) = self.command(&["status", "--cluster", "--check"]).await;
            (passed == passes).then_some(text)
        })
        .await
    }
}

#[tokio::test(start_paused = true)]
async fn each_kind_of_image_fares_as_forecast() {
    let mut scene = LoginScene::start(json!({})).await;
    scene.set_rule("shared", json!({"shared": true})).await;
    for name in ["public", "closed", "deleted", "moved"] {
        scene.deploy(name, "1", NOBODY).await;
    }
    for name in ["private", "basic", "refused", "shared"] {
        scene.deploy(name, "1", ALICE).await;
    }
    scene.deploy("closed", "2", ALICE).await;
    // The only node with the blobs misses what follows.
    scene.stage.stop(0).await;
    scene.refuse_alice("refused").await;
    scene
        .registry()
        .content
        .remove_manifest("/v2/deleted/manifests/1");
    assert_eq!(scene.pull(1, "deleted:1", NOBODY).await, Err(404));
    {
        let mut registry = scene.registry();
        registry.push("moved", "2", NOBODY);
        let next = registry.content.tagged("moved", "2");
        registry.content.tag("moved", "1", &next);
    }
    let mut client = scene.client(1, Runtime::Containerd, "moved", NOBODY);
    client.get("manifests/1").await.unwrap();
    scene
        .stage
        .restart(1, &[], |it| {
            it["node"]["image"] = "own.example/darter:1".into()
        })
        .await;
    scene.stage.launch(0).await;
    scene.stage.ready().await;

    let (_, text) = scene.command(&["images"]).await;
    println!("{text}");
    for part in [
        "nobody (no_reader)\n",
        "\nno_reader: no client has a right to it",
        "anybody by digest (moved)\n",
        "New nodes depend on own.example for the agent's own image",
    ] {
        assert!(text.contains(part), "{part}");
    }
    scene
        .comes_true(&[
            ("public:1", "anybody"),
            ("closed:1", "anybody"),
            ("closed:2", "login"),
            ("deleted:1", "withdrawn"),
            ("moved:1", "moved"),
            ("private:1", "login"),
            ("basic:1", "login"),
            ("refused:1", "no_reader"),
            ("shared:1", "anybody"),
        ])
        .await;
}

#[tokio::test(start_paused = true)]
async fn images_of_containerd_are_covered_once_their_registry_has_confirmed_them() {
    let mut scene = LoginScene::start(json!({})).await;
    scene.set_rule("shared", json!({"shared": true})).await;
    let blobs = scene.stage.cluster.directory().join("runtime");
    fs::create_dir_all(blobs.join("sha256")).unwrap();
    let listed =
        [("public", NOBODY), ("private", ALICE), ("shared", ALICE)].map(|(name, login)| {
            let mut registry = scene.registry();
            registry.push(name, "1", login);
            let root = &registry.content.tagged(name, "1");
            json!({
                "name": format!("{}/{name}:1", scene.server.address),
                "named_at": SystemTime::now(),
                "root": {"digest": sha256(root), "length": root.len(), "manifest": "OciImage"},
            })
        });
    for bytes in &scene.registry().content.contents() {
        fs::write(blobs.join("sha256").join(sha256(bytes).hex()), bytes).unwrap();
    }
    let list = scene
        .stage
        .agent(0)
        .cache_dir()
        .join(darter_images::listed::FILE_NAME);
    fs::write(list, json!(listed).to_string()).unwrap();
    let borrow = |config: &mut Value| config["cache"]["runtime_blobs"] = blobs.to_str().into();
    scene.stage.restart(0, &[], borrow).await;
    scene
        .comes_true(&[
            ("public:1", "anybody"),
            ("private:1", "unconfirmed"),
            ("shared:1", "unconfirmed"),
        ])
        .await;
}

#[tokio::test(start_paused = true)]
async fn the_policy_of_the_registry_counts() {
    for (policy, expected) in [("allow", "anybody"), ("deny", "deny")] {
        let mut scene = LoginScene::start(json!({"when_registry_down": policy})).await;
        scene.deploy("private", "1", ALICE).await;
        scene.comes_true(&[("private:1", expected)]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_image_is_covered_only_behind_the_cache_that_has_served_it() {
    let mut scene = LoginScene::start(json!({})).await;
    let cache = scene.server.url("/v2");
    let behind = scene.stage.site(&[], None).await;
    let registry = behind.address().to_string();
    behind.stop().await;
    let front = |config: &mut Value, via: &str| {
        config["registry_mirror"]["remote"] = format!("https://{registry}").into();
        config["registries"][&registry] = json!({"via": via});
    };
    scene.stage.restart_all(|it| front(it, &cache)).await;
    scene.deploy("basic", "1", ALICE).await;
    scene.comes_true(&[("basic:1", "login")]).await;
    scene
        .stage
        .restart_all(|it| front(it, &format!("{cache}/other")))
        .await;
    scene.comes_true(&[("basic:1", "unconfirmed")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_kept_image_without_cover_fails_the_check_until_it_is_preheated() {
    let mut scene = LoginScene::start(json!({})).await;
    scene.set_rule("private", json!({"keep": 2})).await;
    scene.deploy("private", "1", ALICE).await;
    scene.refuse_alice("private").await;
    let text = scene.check(false).await;
    assert!(
        text.contains("/private:1 is kept, but a new node could not start it"),
        "{text}"
    );

    scene.registry().push("private", "1", ALICE);
    let (user, password) = ALICE.unwrap().split_once(':').unwrap();
    let file = scene.stage.cluster.directory().join("password");
    fs::write(&file, password).unwrap();
    let preheat = command(program())
        .args(["preheat", "--username", user, "--password-stdin", "--admin"])
        .arg(scene.stage.agent(0).addresses().admin.to_string())
        .arg(format!("{}/private:1", scene.server.address))
        .stdin(fs::File::open(file).unwrap())
        .output();
    assert!(outside(preheat).await.unwrap().status.success());
    scene.check(true).await;
    scene.comes_true(&[("private:1", "login")]).await;
}

#[tokio::test(start_paused = true)]
async fn a_gap_that_the_operator_has_chosen_fails_no_check() {
    let mut scene = LoginScene::start(json!({})).await;
    scene
        .stage
        .restart_all(|it| it["login_ttl"] = "0s".into())
        .await;
    scene.set_rule("*", json!({"keep": 3})).await;
    scene.deploy("private", "1", ALICE).await;
    wait::until("all nodes keep it", async || {
        scene.forecasts(&[("private:1", "logins_off")]).await[0]["kept"] == 3
    })
    .await;
    // The failure for another image shows that the check has run.
    scene.deploy("public", "1", NOBODY).await;
    scene
        .command(&["forget", &format!("{}/public:1", scene.server.address)])
        .await;
    let text = scene.check(false).await;
    assert!(
        text.contains("/public:1 is kept") && !text.contains("private"),
        "{text}"
    );
}
