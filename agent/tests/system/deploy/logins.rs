//! The logins that a pod needs: the node's own, and one for a preheat.

use std::fs;
use std::io::Write as _;
use std::process::Stdio;
use std::time::Duration;

use darter_demo::registry::RegistryOptions;
use http::StatusCode;
use serde_json::json;

use super::{darter, text};
use crate::stage::{Stage, StagePlan, private};
use crate::wire;

async fn private_stage(token_life: Option<Duration>) -> Stage {
    Stage::start(StagePlan {
        agents: 1,
        layers: vec![64 * 1024],
        registry: RegistryOptions {
            token_lifetime: token_life,
            ..private()
        },
        ..StagePlan::default()
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_login_of_a_node_opens_only_its_own_requests() {
    for token_life in [None, Some(Duration::from_secs(60))] {
        let stage = private_stage(token_life).await;
        let node = tempfile::tempdir().unwrap();
        let cache = tempfile::tempdir().unwrap();
        let registry = stage.registry.address();
        let etc = node.path().join("etc/containerd");
        let config = node.path().join("c");
        fs::create_dir_all(&etc).unwrap();
        let settings = json!({
            "cache": {"dir": cache.path()},
            "secret_file": stage.cluster.directory().join("secret"),
            "registries": {registry.to_string(): {"insecure_http": true}},
        });
        fs::write(&config, settings.to_string()).unwrap();
        let login = format!(
            "version = 2\n[plugins.'io.containerd.grpc.v1.cri'.registry.configs.'{registry}']\n\
             auth = {{username = 'puller', password = 'right'}}\n"
        );
        fs::write(etc.join("config.toml"), login).unwrap();
        let mut pod = darter(&["pod", "containerd", "--containerd=system", "--root"]);
        pod.arg(node.path()).arg("--config").arg(&config);
        assert!(pod.output().unwrap().status.success());
        assert_eq!(text(&cache.path().join("node-problems.json")), "[]");
        let hosts = text(&etc.join(format!("certs.d/{registry}/hosts.toml")));
        let hosts: toml_edit::DocumentMut = hosts.parse().unwrap();
        let header = hosts["host"]["https://127.0.0.1:65001"]["header"]["Authorization"].as_str();

        let way = stage.mirror(0);
        let layer = &stage.image.layers()[0];
        let path = format!("{}?ns={registry}", stage.blob_path(&layer.digest()));
        let reply = wire::get(&way, &path, &[("authorization", header.unwrap())]).await;
        assert!(reply.whole().await == layer.read(0..layer.length()));
        let anonymous = wire::get(&way, &path, &[]).await;
        assert_eq!(anonymous.status, StatusCode::UNAUTHORIZED);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_preheat_takes_a_login_from_standard_input() {
    let stage = private_stage(Some(Duration::from_secs(60))).await;
    let registry = stage.registry.address();
    let image = &stage.image;
    let image = format!("{registry}/{}:{}", image.repository(), image.tag());
    let admin = stage.agent(0).addresses().admin.to_string();
    let login = ["--username", "puller", "--password-stdin"];
    for (options, password, expected) in [
        (&[][..], "", "requires a login"),
        (&login, "wrong\n", "refused the login"),
        (&login, "right\n", "is in the agent's cache"),
    ] {
        let mut preheat = darter(&["preheat", &image, "--admin", &admin]);
        preheat.env("DOCKER_CONFIG", "/nonexistent");
        preheat.args(options).stdin(Stdio::piped());
        preheat.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut preheat = preheat.spawn().unwrap();
        let input = preheat.stdin.as_mut().unwrap();
        input.write_all(password.as_bytes()).unwrap();
        let output = preheat.wait_with_output().unwrap();
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(said.contains(expected) && !said.contains('{'), "{said}");
    }
}
