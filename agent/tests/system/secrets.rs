//! Secrets in URLs reach their source, and nothing that an operator or a collector reads.

use darter_testing::{ScriptedReply, reply, said, serve};
use serde_json::json;

use crate::stage::{MIB, Stage, StagePlan, admin, command, log, program, run};
use crate::{wait, wire};

const SECRET: &str = "pl4nted";

/// Paths with a token. The second resembles a registry's, and the third follows no convention.
const FOLDERS: [&str; 3] = [
    "/t/pl4nted/channel",
    "/F/feed/auth/pl4nted/api/v2/package",
    "/pl4nted",
];

const ROUTES: [&str; 8] = [
    "/metrics",
    "/readyz?verbose",
    "/env",
    "/api/v1/hub",
    "/api/v1/missed",
    "/api/v1/pulls",
    "/api/v1/tasks",
    "/api/v1/tasks?cluster=true",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secrets_in_urls_are_shown_nowhere() {
    let mut stage = Stage::start(StagePlan {
        layers: vec![MIB],
        overrides: json!({"registries": {"{host}": {"insecure_http": true}}}),
        ..StagePlan::default()
    })
    .await;
    let file = vec![7; 2 * MIB as usize];
    let digest = darter_testing::digest("sha256", &file);
    let source = stage
        .origin(move |seen| match &seen.path {
            path if path.contains("/large") => serve(seen, &file, &[("etag", "\"1\"")]),
            path if path.contains("/small") => serve(seen, b"small", &[("etag", "\"1\"")]),
            path => {
                let page = format!("{path} was not found");
                ScriptedReply::Say(said(seen, reply(404, &[], page.as_bytes())))
            }
        })
        .await;
    let collector = stage
        .origin(|_| ScriptedReply::Say(reply(200, &[], b"{}")))
        .await;
    let hub = source.url(FOLDERS[0]);
    let environment = [("DARTER_LOG", "trace"), ("DARTER_ENDPOINTS_HF", &hub)];
    for at in 0..2 {
        let change = |config: &mut serde_json::Value| {
            config["traces"] = collector.url("").into();
            let members = json!({"http": {"url": source.url(&format!("/members?key={SECRET}"))}});
            config["discovery"].as_array_mut().unwrap().push(members);
        };
        stage.restart(at, &environment, change).await;
    }
    stage.ready().await;

    let folder = tempfile::tempdir().unwrap();
    let mut outputs = Vec::new();
    for (at, agent) in stage.agents().iter().enumerate() {
        for (path, name) in FOLDERS.into_iter().flat_map(|folder| {
            ["large", "small", "gone"].map(|name| (format!("{folder}/{name}?key={SECRET}"), name))
        }) {
            let url = source.url(&path);
            let mut get = command(program());
            get.current_dir(folder.path()).args([
                "get",
                &url,
                "--agent",
                &agent.addresses().proxy.to_string(),
            ]);
            if name == "large" {
                get.args(["--digest", &digest]);
            }
            for output in [
                get.output().await.unwrap(),
                run(agent, &["preheat", &url]).await,
            ] {
                assert_eq!(output.status.success(), name != "gone", "{output:?}");
                outputs.push(output);
            }
            // A pull is recorded after its last byte has been sent.
            if name != "gone" {
                wait::until("the download is recorded", async || {
                    let why = run(agent, &["why", &url]).await;
                    !String::from_utf8_lossy(&why.stdout).contains("No node has pulled")
                })
                .await;
            }
            let why = run(agent, &["why", &url]).await;
            let has_failed = String::from_utf8_lossy(&why.stdout).contains("answered 404");
            assert_eq!(has_failed, name == "gone", "{url}: {why:?}");
            outputs.push(why);
        }
        let address = source.address;
        for url in [
            format!("http://{address}/gone&jwt={SECRET}"),
            format!("http://{address}/gone%3Ftoken={SECRET}"),
            format!("http://bob:{SECRET}/{address}/gone"),
            format!("http://{SECRET}/x@{address}/gone"),
        ] {
            let mut get = command(program());
            get.current_dir(folder.path()).args(["get", &url]);
            get.args(["--agent", &agent.addresses().proxy.to_string()]);
            outputs.push(get.output().await.unwrap());
            outputs.push(run(agent, &["preheat", &url]).await);
            outputs.push(run(agent, &["why", &url]).await);
        }
        let small = wire::get(&stage.mirror(at), "/hf/org/model/resolve/main/small", &[]).await;
        assert_eq!(small.whole().await, "small");
        outputs.push(run(agent, &["status"]).await);
    }

    let traces = || {
        let bodies = collector.seen().into_iter().flat_map(|seen| seen.body);
        String::from_utf8(bodies.collect()).unwrap()
    };
    wait::until("a trace names the file", async || {
        traces().contains("/large")
    })
    .await;
    let mut texts = vec![traces()];
    texts.extend(outputs.iter().map(|output| format!("{output:?}")));
    for agent in stage.agents() {
        assert!(log(agent).contains("/...567b/large"));
        texts.push(log(agent));
        for route in ROUTES {
            texts.push(admin(agent, route).await.unwrap().1);
        }
    }
    let lines = texts.iter().flat_map(|text| text.lines());
    let leaks: Vec<_> = lines.filter(|line| line.contains(SECRET)).collect();
    assert!(leaks.is_empty(), "{leaks:#?}");
}
