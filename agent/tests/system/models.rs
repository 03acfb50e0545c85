//! `darter get hf://` and `darter preheat hf://`: which hub they ask, and which one gets the token.

use std::process::Output;

use darter_testing::{ScriptedReply, ScriptedServer, SeenRequest, reply, said, serve};
use serde_json::json;
use tempfile::TempDir;

use crate::stage::{KIB, Stage, StagePlan, command, program};

/// An agent with a private hub, and a second private hub.
struct TwoHubs {
    stage: Stage,
    of_agent: ScriptedServer,
    other: ScriptedServer,
    /// The proxy of the agent and the commands. Any request for the public hub ends here.
    outside: ScriptedServer,
    folder: TempDir,
}

/// Responds like a hub whose only file has this content.
fn hub(content: &'static str) -> impl Fn(&SeenRequest) -> ScriptedReply {
    move |seen| {
        if !seen.path.starts_with("/api/") {
            return serve(seen, content.as_bytes(), &[("etag", "\"1\"")]);
        }
        let list = json!({"sha": "a".repeat(40), "siblings": [{"rfilename": "config.json"}]});
        ScriptedReply::Say(said(seen, reply(200, &[], list.to_string().as_bytes())))
    }
}

/// Returns the numbers of a server's requests with and without a token.
fn requests(server: &ScriptedServer) -> (usize, usize) {
    let seen = server.seen();
    let tokens = seen.iter().filter_map(|it| it.header("authorization"));
    let tokens = tokens.count();
    (tokens, seen.len() - tokens)
}

impl TwoHubs {
    async fn start() -> Self {
        let mut stage = Stage::start(StagePlan {
            agents: 1,
            layers: vec![KIB],
            tls: false,
            overrides: json!({"registries": {"{host}": {"insecure_http": true}}}),
            ..StagePlan::default()
        })
        .await;
        let of_agent = stage.origin(hub("the agent's")).await;
        let other = stage.origin(hub("the other")).await;
        let outside = stage
            .origin(|_| ScriptedReply::Say(reply(502, &[], b"")))
            .await;
        let endpoints = json!({"hf": of_agent.url("/")});
        let proxy = outside.url("");
        stage
            .restart(0, &[("https_proxy", &proxy)], |config| {
                config["endpoints"] = endpoints
            })
            .await;
        stage.ready().await;
        Self {
            stage,
            of_agent,
            other,
            outside,
            folder: tempfile::tempdir().unwrap(),
        }
    }

    fn agent_endpoint(&self) -> String {
        format!("http://{}/hf", self.stage.agent(0).addresses().proxy)
    }

    async fn run(&self, endpoint: Option<&str>, line: &str) -> Output {
        let agent = self.stage.agent(0).addresses();
        let output = command(program())
            .current_dir(self.folder.path())
            .env_clear()
            .env("DARTER_AGENT", agent.proxy.to_string())
            .env("DARTER_ADMIN", agent.admin.to_string())
            .env("https_proxy", self.outside.url(""))
            .env("HF_TOKEN", "secret")
            .envs(endpoint.map(|endpoint| ("HF_ENDPOINT", endpoint)))
            .args(line.split(' '))
            .output()
            .await
            .unwrap();
        assert_eq!(requests(&self.outside), (0, 0), "{line}: {output:?}");
        output
    }

    /// Downloads the model and its file, and asserts their content.
    async fn get(&self, endpoint: Option<&str>, content: &str) {
        for (line, file) in [
            ("get hf://org/model --notbs", "model/config.json"),
            ("get hf://org/model/config.json", "config.json"),
        ] {
            let output = self.run(endpoint, line).await;
            assert!(output.status.success(), "{line}: {output:?}");
            let file = self.folder.path().join(file);
            assert_eq!(std::fs::read_to_string(&file).unwrap(), content);
            std::fs::remove_file(file).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn get_asks_the_hub_that_the_user_means() {
    let mut hubs = TwoHubs::start().await;
    let (endpoint, other) = (hubs.agent_endpoint(), hubs.other.url(""));

    hubs.get(Some(&other), "the other").await;
    assert_eq!(requests(&hubs.of_agent), (0, 0));
    assert!(matches!(requests(&hubs.other), (1.., 0)));

    // Without the variable, the token is the public hub's.
    hubs.get(None, "the agent's").await;
    let (tokens, anonymous) = requests(&hubs.of_agent);
    assert_eq!(tokens, 0);

    hubs.get(Some(&endpoint), "the agent's").await;
    assert!(matches!(requests(&hubs.of_agent), (1.., rest) if rest == anonymous));

    hubs.stage.agent_mut(0).stop().await;
    for line in ["get hf://org/model", "get hf://org/model/config.json"] {
        for endpoint in [&endpoint, "hub.example.org", ""] {
            assert!(!hubs.run(Some(endpoint), line).await.status.success());
        }
    }
    let direct = hubs.run(Some(&other), "get hf://org/model").await;
    assert!(direct.status.success(), "{direct:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preheat_sends_no_token_of_another_hub() {
    let hubs = TwoHubs::start().await;
    let refused = hubs
        .run(Some(&hubs.other.url("")), "preheat hf://org/a")
        .await;
    assert!(!refused.status.success(), "{refused:?}");
    assert_eq!([&hubs.of_agent, &hubs.other].map(requests), [(0, 0); 2]);

    let unset = hubs.run(None, "preheat hf://org/b").await;
    assert!(unset.status.success(), "{unset:?}");
    assert!(String::from_utf8_lossy(&unset.stderr).contains("HF_TOKEN is not sent"));
    let (mut tokens, anonymous) = requests(&hubs.of_agent);
    assert_eq!(tokens, 0);

    for (endpoint, name) in [(hubs.agent_endpoint(), "c"), (hubs.of_agent.url(""), "d")] {
        let done = hubs
            .run(Some(&endpoint), &format!("preheat hf://org/{name}"))
            .await;
        assert!(done.status.success(), "{done:?}");
        let now = requests(&hubs.of_agent);
        assert!(now.0 > tokens && now.1 == anonymous, "{now:?}");
        tokens = now.0;
    }
}
