//! The node identity. The credential provider is a process, so these tests need the real clock.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use darter_testing::{ScriptedReply, reply, said};
use futures_util::future::join_all;
use serde_json::{Value, json};

use super::{Cloud, SECRET, layer, password, replace, start_agents};
use crate::stage::{KIB, Stage, run};
use crate::wait;

/// Prints a new password for each call. It fails if the file `generation` is missing.
const PROVIDER: &str = r#"#!/bin/sh
read -r generation < "$1" || exit 1
printf '{"apiVersion": "credentialprovider.kubelet.k8s.io/v1", "cacheDuration": "6h0m0s",
  "kind": "CredentialProviderResponse", "cacheKeyType": "Registry",
  "auth": {"%s": {"username": "AWS", "password": "%s-%s"},
    "%s": {"username": "AWS", "password": "%s-%s"}}}' \
  "$2" "$generation" "$$" "${3:-unused.example}" "$generation" "$$"
"#;

/// Three nodes, and the private images `private-a` and `private-b`, which their role may read, and
/// `private-own`, which needs a pod's secret.
struct ManagedCluster {
    stage: Stage,
    cloud: Cloud,
    folder: PathBuf,
}

impl ManagedCluster {
    async fn start() -> Self {
        let stage = start_agents().await;
        let cloud = Cloud::start(&stage).await;
        for name in ["private-a", "private-b", "private-own"] {
            cloud.registry().push(name, &[&layer(name, KIB)]);
        }
        cloud.registry().role_reads = ["private-a", "private-b"].map(String::from).into();
        let folder = stage.cluster.directory().join("provider");
        fs::create_dir(&folder).unwrap();
        let program = folder.join("cloud");
        fs::write(&program, PROVIDER).unwrap();
        fs::set_permissions(program, fs::Permissions::from_mode(0o755)).unwrap();
        let registry = cloud.server.address.to_string();
        let config = json!({
            "apiVersion": "kubelet.config.k8s.io/v1",
            "kind": "CredentialProviderConfig",
            "providers": [{
                "name": "cloud",
                "apiVersion": "credentialprovider.kubelet.k8s.io/v1",
                "matchImages": [registry],
                "defaultCacheDuration": "12h",
                "args": [folder.join("generation"), registry],
            }],
        });
        fs::write(folder.join("config.json"), config.to_string()).unwrap();
        let cluster = Self {
            stage,
            cloud,
            folder,
        };
        cluster.expire_passwords();
        cluster
    }

    /// Gives nodes 0 and 1 the identity. Node 2 is in a pool without it.
    async fn set_provider(&mut self) {
        let paths = json!({"config": self.folder.join("config.json"), "bin_dir": self.folder});
        for at in [0, 1] {
            let set = |config: &mut Value| config["credential_provider"] = paths.clone();
            self.stage.restart(at, &[], set).await;
        }
        self.stage.ready().await;
    }

    fn expire_passwords(&self) {
        let mut registry = self.cloud.registry();
        registry.generation += 1;
        let generation = format!("{}\n", registry.generation);
        fs::write(self.folder.join("generation"), generation).unwrap();
    }

    /// Pulls with a password that the kubelet has just got from the cloud.
    async fn kubelet_pull(&self, at: usize, name: &str) -> Result<(), u16> {
        let generation = self.cloud.registry().generation;
        let pair = format!("AWS:{generation}-kubelet-{}", rand::random::<u64>());
        let pull = self.cloud.pull(&self.stage, at, name);
        pull.with_password(&pair).run().await
    }

    async fn secret_pull(&self, at: usize, name: &str) -> Result<(), u16> {
        let pull = self.cloud.pull(&self.stage, at, name);
        pull.with_password(SECRET).run().await
    }

    async fn forecasts(&self, expected: &[(&str, &str)]) {
        self.cloud.forecasts(&self.stage, 1, expected).await;
    }

    /// Runs a command against node 0. Returns whether it has succeeded, and its output.
    async fn command(&self, words: &[&str]) -> (bool, String) {
        let output = run(self.stage.agent(0), words).await;
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        (output.status.success(), text)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn in_an_outage_a_new_node_gets_what_its_identity_could_read_and_no_more() {
    let mut cluster = ManagedCluster::start().await;
    cluster.set_provider().await;
    cluster.kubelet_pull(0, "private-a").await.unwrap();
    // The role could read this one too, although a pod's secret has pulled it.
    cluster.secret_pull(0, "private-b").await.unwrap();
    cluster.secret_pull(0, "private-own").await.unwrap();
    let expected = [
        ("private-a", "node"),
        ("private-b", "node"),
        ("private-own", "login"),
    ];
    cluster.forecasts(&expected).await;
    let (_, status) = cluster.command(&["status", "--cluster"]).await;
    let summary = "2 of 3 images. Pods with a pull secret that was used before would get 1 more";
    assert!(status.contains("`darter images`") || status.contains(summary));
    // A working registry decides alone.
    let anonymous = cluster.cloud.pull(&cluster.stage, 0, "private-a");
    assert_eq!(anonymous.run().await, Err(401));

    cluster.expire_passwords();
    cluster.cloud.registry().failure = Some(503);
    fs::remove_file(cluster.folder.join("generation")).unwrap();
    replace(&mut cluster.stage, 1).await;
    let pull = |at, name| cluster.cloud.pull(&cluster.stage, at, name);
    let through_gateway = pull(1, "private-a").with_header("x-forwarded-for", "10.0.0.9");
    let closed = [
        pull(1, "private-own"),
        pull(2, "private-a"),
        through_gateway,
    ];
    let (with_password, without, own, wrong, closed) = tokio::join!(
        cluster.kubelet_pull(1, "private-a"),
        pull(1, "private-b").run(),
        cluster.secret_pull(1, "private-own"),
        cluster.kubelet_pull(1, "private-own"),
        join_all(closed.map(|pull| pull.run()))
    );
    assert_eq!([with_password, without, own], [Ok(()); 3]);
    assert!(
        wrong.is_err() && closed.iter().all(Result::is_err),
        "{closed:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_identity_counts_for_a_dead_back_end_but_not_for_a_rate_limit() {
    let mut cluster = ManagedCluster::start().await;
    cluster.set_provider().await;
    cluster.kubelet_pull(0, "private-a").await.unwrap();
    cluster.forecasts(&[("private-a", "node")]).await;
    cluster.cloud.registry().back_end_failure = Some(429);
    assert_eq!(cluster.kubelet_pull(1, "private-a").await, Err(429));
    cluster.cloud.registry().back_end_failure = Some(500);
    assert_eq!(cluster.kubelet_pull(1, "private-a").await, Ok(()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_loses_a_repository_loses_it_for_outages_too() {
    let mut cluster = ManagedCluster::start().await;
    cluster.set_provider().await;
    for name in ["private-a", "private-b"] {
        cluster.kubelet_pull(0, name).await.unwrap();
    }
    let both = [("private-a", "node"), ("private-b", "node")];
    cluster.forecasts(&both).await;
    cluster.cloud.registry().role_reads.remove("private-a");
    assert_eq!(cluster.kubelet_pull(1, "private-a").await, Err(403));
    let one = [("private-a", "short_lived"), ("private-b", "node")];
    cluster.forecasts(&one).await;
    cluster.cloud.registry().failure = Some(503);
    let pulls = ["private-a", "private-b"].map(|name| cluster.kubelet_pull(1, name));
    assert_eq!(join_all(pulls).await, [Err(503), Ok(())]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_preheat_uses_the_identity_and_renews_an_expired_password() {
    let mut cluster = ManagedCluster::start().await;
    cluster.set_provider().await;
    let preheat = async |name: &str| {
        let image = format!("{}/{name}:1", cluster.cloud.server.address);
        cluster.command(&["preheat", &image]).await
    };
    let (has_succeeded, text) = preheat("private-a").await;
    assert!(has_succeeded, "{text}");
    let (has_succeeded, text) = preheat("private-own").await;
    assert!(!has_succeeded && text.contains("403"), "{text}");
    // The provider has said that its password lasts for hours. One that is seconds old is not
    // replaced, so the first preheats may fail.
    cluster.expire_passwords();
    wait::until("the password is renewed", async || {
        preheat("private-b").await.0
    })
    .await;
    let both = [("private-a", "node"), ("private-b", "node")];
    cluster.forecasts(&both).await;
    let seen = cluster.cloud.server.seen();
    let mut passwords = Vec::from_iter(seen.iter().filter_map(password));
    passwords.dedup();
    assert!(passwords.len() <= 3, "{passwords:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_working_provider_the_commands_name_the_setting() {
    let mut cluster = ManagedCluster::start().await;
    cluster.kubelet_pull(0, "private-a").await.unwrap();
    cluster.forecasts(&[("private-a", "short_lived")]).await;
    let (_, text) = cluster.command(&["images"]).await;
    assert!(
        text.contains("short_lived: ") && text.contains("credentialProvider"),
        "{text}"
    );

    fs::remove_file(cluster.folder.join("generation")).unwrap();
    cluster.set_provider().await;
    cluster.kubelet_pull(0, "private-a").await.unwrap();
    wait::until("the check fails", async || {
        let (has_passed, text) = cluster.command(&["status", "--check"]).await;
        !has_passed && text.contains("credential_provider")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn behind_a_clouds_cache_the_identity_goes_to_the_cache_alone() {
    let mut cluster = ManagedCluster::start().await;
    let challenge = reply(401, &[("www-authenticate", "Basic realm=\"r\"")], b"");
    let registry = cluster
        .stage
        .origin(move |seen| ScriptedReply::Say(said(seen, challenge.clone())))
        .await;
    let name = registry.address.to_string();
    // The kubelet looks up the image's name, so the cloud's provider also answers for that.
    let file = cluster.folder.join("config.json");
    let mut providers: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    let provider = &mut providers["providers"][0];
    provider["matchImages"] = json!([cluster.cloud.server.address.to_string(), name]);
    provider["args"]
        .as_array_mut()
        .unwrap()
        .push(name.clone().into());
    fs::write(file, providers.to_string()).unwrap();
    let entry = json!({"insecure_http": true, "via": cluster.cloud.server.url("")});
    let set_via = |config: &mut Value| config["registries"][&name] = entry.clone();
    cluster.stage.restart_all(set_via).await;
    cluster.set_provider().await;

    let preheat = async |image: &str| {
        cluster
            .command(&["preheat", &format!("{name}/{image}:1")])
            .await
    };
    let (has_succeeded, text) = preheat("private-a").await;
    assert!(has_succeeded && registry.seen().is_empty(), "{text}");
    // The cache refuses this image, so the preheat turns to the registry.
    let (has_succeeded, text) = preheat("private-own").await;
    assert!(!has_succeeded && !registry.seen().is_empty(), "{text}");
    assert_eq!(registry.seen().iter().find_map(password), None);
}
