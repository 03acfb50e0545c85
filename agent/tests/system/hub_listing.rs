//! In an outage, a model's listing answers requests that the cluster has never seen.

use std::sync::{Arc, Mutex};

use darter_testing::{FakeHub, ScriptedReply, ScriptedServer, SeenRequest, reply, said};
use serde_json::{Value, json};

use crate::stage::{KIB, Stage, StagePlan};
use crate::{wait, wire};

const API: &str = "/api/models/org/model";
const OWNER: (&str, &str) = ("authorization", "Bearer owner");
/// A header that the hub's firewall refuses.
const DISLIKED: (&str, &str) = ("user-agent", "crawler");

/// The one file that differs between commits.
const CARD: &str = "README.md";
const WEIGHTS: &str = "a/b/model.bin";

#[derive(Default)]
struct ListingHub {
    content: FakeHub,
    /// The number of the newest commit.
    newest: usize,
    is_private: bool,
    is_down: bool,
    lacks_last_page: bool,
    /// The bytes in a description after its commit.
    padding: usize,
}

fn file(revision: &str, path: &str) -> String {
    format!("/org/model/resolve/{revision}/{path}")
}

impl ListingHub {
    /// Adds a commit whose card has this number.
    fn push(&mut self, number: usize) {
        let files = [
            (CARD, format!("card {number}")),
            (WEIGHTS, WEIGHTS.repeat(25_000)),
            ("a/rows.csv", "a/rows.csv".to_owned()),
            ("ab.txt", "ab.txt".to_owned()),
        ];
        self.content
            .push(files.map(|(path, text)| (path, text.into_bytes())));
        self.newest = number;
    }

    fn answer(&self, seen: &SeenRequest) -> Vec<u8> {
        if self.is_down || self.lacks_last_page && seen.path.contains("cursor") {
            reply(504, &[], b"")
        } else if seen.header(DISLIKED.0) == Some(DISLIKED.1) {
            reply(403, &[], b"")
        } else if self.is_private && seen.header(OWNER.0) != Some(OWNER.1) {
            reply(401, &[], b"")
        } else if self.padding > 0 && seen.path.contains("/revision/") {
            let spaces = " ".repeat(self.padding);
            let description =
                json!({"sha": FakeHub::commit(self.newest), "spaces": spaces}).to_string();
            reply(
                200,
                &[("content-type", "application/json")],
                description.as_bytes(),
            )
        } else {
            self.content.respond(seen)
        }
    }
}

struct ListingStage {
    stage: Stage,
    hub: Arc<Mutex<ListingHub>>,
    server: ScriptedServer,
    login: Option<(&'static str, &'static str)>,
}

impl ListingStage {
    async fn start(mut hub: ListingHub) -> Self {
        hub.content.page_entries = Some(3);
        hub.push(0);
        let plan = StagePlan {
            agents: 2,
            layers: vec![64 * KIB],
            tls: false,
            overrides: json!({"registries": {"{host}": {"insecure_http": true}}}),
            ..StagePlan::default()
        };
        let mut stage = Stage::start(plan).await;
        let login = hub.is_private.then_some(OWNER);
        let hub = Arc::new(Mutex::new(hub));
        let shared = hub.clone();
        let answer = move |seen: &SeenRequest| {
            ScriptedReply::Say(said(seen, shared.lock().unwrap().answer(seen)))
        };
        let server = stage.origin(answer).await;
        let url = server.url("/");
        stage
            .restart_all(|config| config["endpoints"] = json!({"hf": url}))
            .await;
        Self {
            stage,
            hub,
            server,
            login,
        }
    }

    async fn get(&self, at: usize, path: &str, headers: &[(&'static str, &str)]) -> (u16, String) {
        let headers = [headers, self.login.as_slice()].concat();
        let response = wire::get(&self.stage.mirror(at), &format!("/hf{path}"), &headers).await;
        let status = response.status.as_u16();
        (
            status,
            String::from_utf8(response.whole().await.into()).unwrap(),
        )
    }

    /// Downloads files on the first node, and waits for the agent's own request with this text.
    async fn load(&self, paths: &[&str], last_call: &str) {
        for path in paths {
            assert_eq!(self.get(0, &file("main", path), &[]).await.0, 200);
        }
        wait::until("the agent has asked the hub", async || {
            self.server
                .seen()
                .iter()
                .any(|it| it.path.contains(last_call))
        })
        .await;
    }

    /// Takes the hub down, and waits until the second node serves `path`.
    async fn outage(&self, path: &str) {
        self.hub.lock().unwrap().is_down = true;
        wait::until("it is covered", async || {
            self.get(1, path, &[]).await.0 == 200
        })
        .await;
    }

    async fn call(&self, call: &str) -> Value {
        let (status, body) = self.get(1, &format!("{API}{call}"), &[]).await;
        assert_eq!(status, 200, "{call}");
        serde_json::from_str(&body).unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn one_download_covers_folders_absent_files_refs_and_ranges_for_its_login() {
    let hub = ListingHub {
        is_private: true,
        ..ListingHub::default()
    };
    let mut it = ListingStage::start(hub).await;
    it.load(&["a/rows.csv"], "/revision/").await;
    it.outage(API).await;
    for (folder, expected) in [
        ("", json!([CARD, "a", "ab.txt"])),
        ("/a/?recursive=False", json!(["a/rows.csv", "a/b"])),
        ("/a?recursive=True", json!([WEIGHTS, "a/rows.csv"])),
        ("/a%2Fb", json!([WEIGHTS])),
    ] {
        let entries = it.call(&format!("/tree/main{folder}")).await;
        let paths = entries.as_array().unwrap().iter().map(|it| &it["path"]);
        assert_eq!(paths.cloned().collect::<Value>(), expected);
    }
    let refs = it.call("/refs").await;
    assert_eq!(refs["branches"][0]["targetCommit"], FakeHub::commit(0));

    let rows = file(&FakeHub::commit(0), "a/rows.csv");
    let range = ("range", "bytes=2-5");
    assert_eq!(it.get(1, &rows, &[range]).await, (206, "rows".into()));
    assert_eq!(
        it.get(1, &rows, &[range, ("if-range", "\"0\"")]).await.0,
        200
    );
    assert_eq!(it.get(1, &rows, &[("range", "bytes=99-")]).await.0, 416);

    for (path, status) in [
        (file("main", "absent.json"), 404),
        (format!("{API}/tree/main/absent"), 404),
        (format!("{API}/tree/main/a"), 200),
        (format!("{API}/refs"), 200),
        (API.into(), 200),
        // No node has this file, and no client has named this branch.
        (file("main", WEIGHTS), 504),
        (file("other", "absent.json"), 504),
    ] {
        let stranger = (OWNER.0, "Bearer stranger");
        for (login, status) in [(Some(OWNER), status), (Some(stranger), 504), (None, 504)] {
            it.login = login;
            assert_eq!(it.get(1, &path, &[]).await.0, status, "{path} {login:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_revoked_login_begins_no_second_download_with_a_range() {
    // The hub itself, or its listing, describes the file.
    for earlier_files in [&[][..], &["a/rows.csv"]] {
        let mut it = ListingStage::start(ListingHub::default()).await;
        it.login = Some((OWNER.0, "Bearer guest"));
        if !earlier_files.is_empty() {
            it.load(earlier_files, "/revision/").await;
        }
        let weights = file(&FakeHub::commit(0), WEIGHTS);
        let status = async |range| it.get(0, &weights, &[("range", range)]).await.0;
        assert_eq!(status("bytes=0-").await, 206);
        it.hub.lock().unwrap().is_private = true;
        assert_eq!(status("bytes=100-199").await, 206, "a further range");
        assert_eq!(status("bytes=0-").await, 401);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_branch_is_not_stale_while_the_hub_responds_to_another_node() {
    let mut stage = Stage::start(StagePlan::default()).await;
    let mut hubs = Vec::new();
    // The two servers are the hub as each node sees it, through its proxy.
    for at in 0..2 {
        let hub = Arc::new(Mutex::new(ListingHub::default()));
        hub.lock().unwrap().push(0);
        let shared = hub.clone();
        let answer = move |seen: &SeenRequest| {
            let mut seen = seen.clone();
            seen.path = seen.path.replace("http://hub.invalid", "");
            ScriptedReply::Say(said(&seen, shared.lock().unwrap().answer(&seen)))
        };
        let proxy = stage.origin(answer).await;
        let configure = |config: &mut Value| {
            config["endpoints"] = json!({"hf": "http://hub.invalid"});
        };
        stage
            .restart(at, &[("http_proxy", &proxy.url(""))], configure)
            .await;
        hubs.push((hub, proxy));
    }
    stage.ready().await;
    let card = format!("/hf{}", file("main", CARD));
    let status = async || wire::get(&stage.mirror(0), &card, &[]).await.status;
    assert_eq!(status().await, 200);
    hubs[0].0.lock().unwrap().is_down = true;
    assert_eq!(status().await, 504);
    hubs[1].0.lock().unwrap().is_down = true;
    wait::until("the outage is covered", async || status().await == 200).await;
}

#[tokio::test(start_paused = true)]
async fn a_new_commit_has_only_the_unchanged_files_of_the_old_one() {
    let it = ListingStage::start(ListingHub::default()).await;
    it.call("/refs").await;
    it.load(&[CARD, WEIGHTS, "ab.txt"], "/revision/0").await;
    it.hub.lock().unwrap().push(1);
    it.load(&["a/rows.csv"], "/revision/1").await;
    it.outage(&file(&FakeHub::commit(1), WEIGHTS)).await;
    assert_eq!(it.get(1, &file("main", "ab.txt"), &[]).await.1, "ab.txt");
    assert_eq!(it.get(1, &file("main", CARD), &[]).await.0, 504);
    assert_eq!(it.get(1, &file("v1", CARD), &[]).await.1, "card 0");
    let refs = it.call("/refs").await;
    assert_eq!(refs["branches"][0]["targetCommit"], FakeHub::commit(1));
    assert_eq!(refs["tags"][0]["targetCommit"], FakeHub::commit(0));
}

#[tokio::test(start_paused = true)]
async fn a_part_of_a_listing_shows_no_file_to_be_absent() {
    let hub = ListingHub {
        lacks_last_page: true,
        ..ListingHub::default()
    };
    let it = ListingStage::start(hub).await;
    it.load(&[CARD], "cursor").await;
    it.outage(&file("main", CARD)).await;
    for path in [file("main", "ab.txt"), format!("{API}/tree/main")] {
        assert_eq!(it.get(1, &path, &[]).await.0, 504, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn neither_a_full_buffer_nor_a_disliked_client_ends_the_cover() {
    let it = ListingStage::start(ListingHub::default()).await;
    let card = file("main", CARD);
    it.load(&[CARD], "/revision/").await;
    it.hub.lock().unwrap().padding = 9 << 20;
    it.call("/revision/main").await;
    assert_eq!(it.get(1, &card, &[DISLIKED]).await.0, 403);
    it.outage(&card).await;

    // The start of a description that is too long still moves the branch.
    it.hub.lock().unwrap().push(1);
    it.hub.lock().unwrap().is_down = false;
    wait::until("the hub is back", async || {
        it.call("/revision/main").await["sha"] == FakeHub::commit(1)
    })
    .await;
    it.outage(&file(&FakeHub::commit(0), CARD)).await;
    assert_eq!(it.get(1, &card, &[]).await.0, 504);
}
