//! Preheats with `--unpack` on nodes that cannot unpack, and preheats with docker's credential
//! helpers. The lab case `unpack` has a real containerd.

use std::os::unix::fs::PermissionsExt as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use serde_json::{Value, json};

use crate::stage::{KIB, Stage, StagePlan, ask, command, private, program, puller, run};
use crate::{wait, wire};

fn image_name(stage: &Stage) -> String {
    let repository = stage.image.repository();
    let tag = stage.image.tag();
    format!("{}/{repository}:{tag}", stage.registry.address())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_cannot_unpack_say_why_and_cache_the_image() {
    let mut stage = Stage::start(StagePlan {
        agents: 2,
        layers: vec![64 * KIB],
        ..StagePlan::default()
    })
    .await;
    let empty = tempfile::tempdir().unwrap();
    let registry = stage.registry.address();
    let enable = |config: &mut Value| {
        config["unpack"] = json!({"socket": empty.path().join("socket")});
        config["repositories"] = json!({format!("{registry}/*"): {"unpack": true}});
    };
    stage.restart(0, &[], enable).await;
    let disable = |config: &mut Value| config["unpack"] = json!({"enabled": false});
    stage.restart(1, &[], disable).await;
    stage.ready().await;

    let name = image_name(&stage);
    let output = run(
        stage.agent(0),
        &["preheat", "--unpack", "--nodes", "all", &name],
    )
    .await;
    let told = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    for line in [
        "is in the cache of 2 nodes",
        "only cached: no extractor answers at",
        "only cached: unpack.enabled is false",
    ] {
        assert!(told.contains(line), "{told}");
    }
    let output = run(stage.agent(0), &["preheat", &name]).await;
    assert_eq!(String::from_utf8_lossy(&output.stdout).lines().count(), 1);

    // Harbor's request unpacks only where the repository is marked.
    let url = format!("https://{registry}{}", stage.manifest_path());
    let request = json!({"type": "image", "url": url, "platform": "all"}).to_string();
    for (at, unpacks) in [(0, true), (1, false)] {
        let admin = stage.admin_port(at);
        let json = [("content-type", "application/json")];
        let body = request.clone().into();
        let reply = wire::send_body(&admin, Method::POST, "/preheats", &json, body).await;
        let started: Value = serde_json::from_slice(&reply.whole().await).unwrap();
        let path = format!("/preheats/{}", started["ID"].as_str().unwrap());
        let status = wait::within(wait::PATIENCE, "the preheat succeeds", async || {
            let status: Value = ask(stage.agent(at), &path).await;
            (status["status"] == "SUCCESS").then_some(status)
        })
        .await;
        let reason = &status["unpack"][0]["state"]["skipped"];
        assert_eq!(reason.is_string(), unpacks, "{status}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_preheat_asks_dockers_credential_helpers() {
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![64 * KIB],
        registry: private(),
        ..StagePlan::default()
    })
    .await;
    let home = tempfile::tempdir().unwrap();
    let registry = stage.registry.address();
    let login = json!({"Username": puller("right").user, "Secret": "right"});
    for (helper, answer) in [
        (
            "right",
            format!("[ \"$server\" = {registry} ] && echo '{login}'"),
        ),
        (
            "empty",
            "echo credentials not found in native keychain; false".into(),
        ),
        ("locked", "echo the keychain is locked; false".into()),
        ("late", format!("echo '{login}'; false")),
    ] {
        let file = home.path().join(format!("docker-credential-{helper}"));
        std::fs::write(&file, format!("#!/bin/sh\nread server\n{answer}\n")).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o755)).unwrap();
    }
    let helpers = json!({registry.to_string(): "right"});
    let no_helper = json!({registry.to_string(): ""});
    let stored = |password: &str| {
        let auth = STANDARD.encode(format!("{}:{password}", puller("right").user));
        let unused = json!({"auth": auth, "identitytoken": "", "username": "a", "password": "b"});
        json!({registry.to_string(): unused})
    };
    for (config, succeeds, warning) in [
        (
            json!({"credsStore": "right", "auths": stored("old")}),
            true,
            None,
        ),
        (
            json!({"credsStore": "empty", "auths": stored("right")}),
            false,
            None,
        ),
        (
            json!({"credsStore": "locked", "auths": stored("right")}),
            true,
            None,
        ),
        (
            json!({"credsStore": "empty", "credHelpers": no_helper, "auths": stored("right")}),
            true,
            None,
        ),
        (
            json!({"credsStore": "", "auths": stored("right")}),
            true,
            None,
        ),
        (json!({"credsStore": "empty"}), false, None),
        (json!({"credsStore": "locked"}), false, Some("is locked")),
        // The login that it has printed is not repeated.
        (
            json!({"credsStore": "late"}),
            false,
            Some("after it printed a login"),
        ),
        (
            json!({"credsStore": "absent"}),
            false,
            Some("cannot be run"),
        ),
        (json!({"credsStore": "right"}), true, None),
        (
            json!({"credsStore": "locked", "credHelpers": helpers}),
            true,
            None,
        ),
    ] {
        std::fs::write(home.path().join("config.json"), config.to_string()).unwrap();
        let mut preheat = command(program());
        let admin = stage.agent(0).addresses().admin;
        preheat.args([
            "preheat",
            &image_name(&stage),
            "--admin",
            &admin.to_string(),
        ]);
        let preheat = preheat.envs(["DOCKER_CONFIG", "PATH"].map(|name| (name, home.path())));
        let output = preheat.output().await.unwrap();
        let told = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.success(), succeeds, "{config}: {told}");
        assert_eq!(told.contains("is not used"), warning.is_some(), "{told}");
        assert!(told.contains(warning.unwrap_or_default()), "{told}");
    }
}
