//! `hf://` names in `darter get`, `preheat` and `why`: which files they mean, which hub is asked,
//! and which one gets the token.

use std::process::Output;

use darter_testing::{ScriptedReply, ScriptedServer, SeenRequest, reply, said, serve};
use serde_json::json;
use tempfile::TempDir;

use crate::stage::{KIB, Stage, StagePlan, command, program};
use crate::wait::until;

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
    async fn start(
        agents_hub: impl Fn(&SeenRequest) -> ScriptedReply + Send + Sync + 'static,
    ) -> Self {
        let mut stage = Stage::start(StagePlan {
            agents: 1,
            layers: vec![KIB],
            tls: false,
            overrides: json!({"registries": {"{host}": {"insecure_http": true}}}),
            ..StagePlan::default()
        })
        .await;
        let of_agent = stage.origin(agents_hub).await;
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
async fn get_saves_files_under_the_names_in_the_list() {
    let hubs = TwoHubs::start(|seen| {
        let list = json!({"siblings": [{"rfilename": "a%41"}, {"rfilename": "aA"}]}).to_string();
        let name = seen.path.rsplit('/').next().unwrap();
        let is_list = seen.path.starts_with("/api/");
        let body = if is_list { &list } else { name };
        serve(seen, body.as_bytes(), &[("etag", "\"1\"")])
    })
    .await;
    let output = hubs.run(None, "get hf://org/model").await;
    assert!(output.status.success(), "{output:?}");
    for (file, content) in [("model/a%41", "a%2541"), ("model/aA", "aA")] {
        let saved = std::fs::read_to_string(hubs.folder.path().join(file));
        assert_eq!(saved.unwrap(), content);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn get_asks_the_hub_that_the_user_means() {
    let mut hubs = TwoHubs::start(hub("the agent's")).await;
    let endpoint = hubs.agent_endpoint();
    let other = hubs.other.url("");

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
    let hubs = TwoHubs::start(hub("the agent's")).await;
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

/// Responds like a hub on which `old/m` is now `org/m`, and whose first pull request has folders.
fn renamed_hub(seen: &SeenRequest) -> ScriptedReply {
    let commit = "b".repeat(40);
    let answer = if seen.path.contains("/old/m/") {
        let location = seen.path.replace("/old/m/", "/org/m/");
        reply(307, &[("location", &location)], b"")
    } else if seen
        .path
        .starts_with("/api/models/org/m/revision/refs%2Fpr%2F1")
    {
        let files = ["Q4/a", "Q4/b", "Q4_K/a"].map(|file| json!({"rfilename": file}));
        let list = json!({"sha": commit, "siblings": files});
        reply(200, &[], list.to_string().as_bytes())
    } else if seen.path.starts_with(&format!("/org/m/resolve/{commit}/")) {
        let headers = [("etag", "\"1\""), ("x-repo-commit", &commit)];
        return serve(seen, &vec![7; 100_000], &headers);
    } else {
        reply(404, &[], b"")
    };
    ScriptedReply::Say(said(seen, answer))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_commands_take_the_names_of_the_hubs_own_tools() {
    let hubs = TwoHubs::start(renamed_hub).await;
    let stdout = async |line: &str| {
        let output = hubs.run(None, line).await;
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    stdout("preheat hf://models/old/m@refs/pr/1/Q4").await;
    // A pull is recorded after its last byte has been sent.
    for name in ["org/m", "org/m/Q4/a", "org/m/Q4/b"] {
        until("the pull is listed", async || {
            let why = stdout(&format!("why hf://{name}")).await;
            why.contains("agent-1 pulled")
        })
        .await;
    }
    for other in ["org/m/Q4_K/", "org/n", "datasets/org/m"] {
        let why = stdout(&format!("why hf://{other}")).await;
        assert!(why.contains("HF_ENDPOINT"), "{why}");
    }

    stdout("get hf://old/m@refs/pr/1/Q4/").await;
    stdout("get -r hf://org/m@refs/pr/1/Q4_K -o other").await;
    let exists = |file| hubs.folder.path().join(file).exists();
    assert_eq!(
        ["m/Q4/a", "m/Q4/b", "m/Q4_K", "other/Q4_K/a", "other/Q4"].map(exists),
        [true, true, false, true, false]
    );
    for command in ["get", "preheat"] {
        let line = format!("{command} hf://org/m@refs/pr/1/Q5/");
        assert!(!hubs.run(None, &line).await.status.success(), "{line}");
    }
}
