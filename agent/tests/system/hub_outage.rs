//! Loading a model while its hub is down.

use std::sync::{Arc, Mutex};

use darter_testing::{ScriptedReply, ScriptedServer, SeenRequest, digest, reply, right, said};
use http::Method;
use serde_json::{Value, json};

use crate::stage::{KIB, Stage, StagePlan, command, outside, program};
use crate::{wait, wire};

const MEMBER: &[(&str, &str)] = &[("authorization", "Bearer accepted")];
/// Another user who has accepted the model's terms.
const COLLEAGUE: &[(&str, &str)] = &[("authorization", "Bearer accepted too")];
/// A user who has not accepted the model's terms.
const VISITOR: &[(&str, &str)] = &[("authorization", "Bearer valid")];
const NOBODY: &[(&str, &str)] = &[];

const CARD: &str = "README.md";
/// A file that is long enough for the swarm, but has no SHA-256.
const TOKENIZER: &str = "tokenizer.json";
const FILES: [&str; 5] = [
    CARD,
    "config.json",
    "vocab.txt",
    TOKENIZER,
    "model.safetensors",
];

const NAME: &str = "org/model";
const OLD_NAME: &str = "old/model";

/// A hub with one gated model, whose card and listing are public.
#[derive(Default)]
struct GatedHub {
    version: u8,
    is_closed: bool,
    is_down: bool,
    /// The response to clients without the right, instead of a 403.
    refusal: Option<Vec<u8>>,
    hanging_requests: usize,
    answered_version: u8,
    /// Whether a listing's link to its next page repeats the client's token.
    links_with_token: bool,
}

fn commit(version: u8) -> String {
    version.to_string().repeat(40)
}

fn content(file: &str, version: u8) -> Vec<u8> {
    let count = if file.ends_with("safetensors") || file == TOKENIZER {
        20_000
    } else {
        1
    };
    format!("{file} {version}").repeat(count).into_bytes()
}

impl GatedHub {
    fn answer(&self, seen: &SeenRequest) -> Vec<u8> {
        let (path, query) = seen.path.split_once('?').unwrap_or((&seen.path, ""));
        let commit = commit(self.version);
        let file = path.rsplit('/').next().unwrap();
        let json = [("content-type", "application/json")];
        let token = seen.header(MEMBER[0].0).unwrap_or_default();
        let is_member = token.starts_with(MEMBER[0].1) && !self.is_closed;
        if self.is_down {
            reply(503, &[], b"")
        } else if seen.is_probe() {
            reply(401, &json, b"{}")
        } else if path == "/login" {
            right(
                seen,
                b"<html>",
                &[("etag", "\"page\""), ("content-type", "text/html")],
            )
        } else if path.contains(OLD_NAME) {
            reply(
                307,
                &[("location", &seen.path.replace(OLD_NAME, NAME))],
                b"",
            )
        } else if seen.path.contains("/revision/") {
            let siblings = FILES.map(|it| json!({"rfilename": it}));
            reply(
                200,
                &json,
                json!({"sha": commit, "siblings": siblings})
                    .to_string()
                    .as_bytes(),
            )
        } else if path.ends_with("/gateway") {
            reply(200, &json, br#"{"error": "login required"}"#)
        } else if seen.path.contains("/tree/") {
            let login = self
                .links_with_token
                .then(|| format!("&key={}", token.replace(' ', "+")));
            let login = login.unwrap_or_default();
            let next = format!("<{path}?recursive=true&cursor=2{login}>; rel=\"next\"");
            let headers = [json[0], ("link", &next)];
            let hash = if is_member { "7" } else { "*" }.repeat(64);
            reply(
                200,
                &headers[..if query.contains("cursor") { 1 } else { 2 }],
                json!(FILES.map(|it| json!({"path": it, "oid": hash})))
                    .to_string()
                    .as_bytes(),
            )
        } else if file != CARD && !is_member {
            let gated = || reply(403, &[("x-error-code", "GatedRepo")], b"");
            self.refusal.clone().unwrap_or_else(gated)
        } else if !FILES.contains(&file) {
            reply(
                404,
                &[
                    ("x-error-code", "EntryNotFound"),
                    ("x-repo-commit", &commit),
                ],
                b"",
            )
        } else if file == TOKENIZER && !path.starts_with("/api/") {
            let cached = format!("/api/resolve-cache/models/{NAME}/{commit}/{file}?from={path}");
            reply(
                307,
                &[("x-repo-commit", &commit), ("location", &cached)],
                b"",
            )
        } else {
            let bytes = content(file, self.version);
            // Like a mirror's, this tag only looks like git's hash.
            let tag = format!("\"{}\"", &digest("sha256", &bytes)[7..47]);
            right(seen, &bytes, &[("x-repo-commit", &commit), ("etag", &tag)])
        }
    }
}

async fn get(
    stage: &Stage,
    at: usize,
    path: &str,
    client: &[(&'static str, &str)],
) -> Result<Vec<u8>, u16> {
    let response = wire::get(&stage.mirror(at), &format!("/hf/{path}"), client).await;
    match response.status.as_u16() {
        200 => Ok(response.whole().await.into()),
        status => Err(status),
    }
}

/// Sends the requests of `snapshot_download`, and returns the version that it gets.
async fn snapshot(stage: &Stage, at: usize, client: &[(&'static str, &str)]) -> Result<u8, u16> {
    snapshot_of(stage, at, NAME, client).await
}

async fn snapshot_of(
    stage: &Stage,
    at: usize,
    name: &str,
    client: &[(&'static str, &str)],
) -> Result<u8, u16> {
    let revision = get(
        stage,
        at,
        &format!("api/models/{name}/revision/main"),
        client,
    )
    .await?;
    let revision: Value = serde_json::from_slice(&revision).unwrap();
    let commit = revision["sha"].as_str().unwrap();
    let version = commit[..1].parse().unwrap();
    let pages = [(name, "recursive=True"), (NAME, "recursive=true&cursor=2")];
    for (name, query) in pages {
        get(
            stage,
            at,
            &format!("api/models/{name}/tree/{commit}?{query}"),
            client,
        )
        .await?;
    }
    for file in FILES {
        let path = format!("{name}/resolve/{commit}/{file}");
        let head = wire::send(
            &stage.mirror(at),
            Method::HEAD,
            &format!("/hf/{path}"),
            client,
        )
        .await;
        assert!(
            get(stage, at, &path, client).await? == content(file, version),
            "{file}"
        );
        assert_eq!(head.header("x-repo-commit"), commit);
    }
    Ok(version)
}

async fn start(agents: usize) -> (Stage, Arc<Mutex<GatedHub>>, ScriptedServer) {
    let plan = StagePlan {
        agents,
        layers: vec![64 * KIB],
        tls: false,
        overrides: json!({"registries": {"{host}": {"insecure_http": true}}}),
        ..StagePlan::default()
    };
    let mut stage = Stage::start(plan).await;
    let hub = Arc::new(Mutex::new(GatedHub::default()));
    let shared = hub.clone();
    let answer = move |seen: &SeenRequest| {
        let mut hub = shared.lock().unwrap();
        if hub.hanging_requests > 1 || hub.hanging_requests == 1 && seen.path.ends_with(TOKENIZER) {
            hub.hanging_requests -= 1;
            return ScriptedReply::Hang(Vec::new());
        }
        if !seen.path.contains(OLD_NAME) {
            hub.answered_version = hub.version;
        }
        ScriptedReply::Say(said(seen, hub.answer(seen)))
    };
    let server = stage.origin(answer).await;
    let url = server.url("/");
    stage
        .restart_all(|config| config["endpoints"] = json!({"hf": url}))
        .await;
    (stage, hub, server)
}

#[tokio::test(start_paused = true)]
async fn a_preheated_model_loads_by_its_old_name_while_the_hub_hangs() {
    let (stage, hub, _server) = start(2).await;
    let agent = stage.agent(0).addresses();
    let output = command(program())
        .args(["preheat", &format!("hf://{OLD_NAME}")])
        .env("DARTER_ADMIN", agent.admin.to_string())
        .env("HF_ENDPOINT", format!("http://{}/hf", agent.proxy))
        .env("DARTER_AGENT", agent.proxy.to_string())
        .env("HF_TOKEN", "accepted")
        .output();
    let output = outside(output).await.unwrap();
    assert!(output.status.success(), "{output:?}");
    hub.lock().unwrap().is_down = true;
    wait::until("the login is known", async || {
        snapshot_of(&stage, 0, OLD_NAME, MEMBER).await.is_ok()
    })
    .await;
    assert_eq!(snapshot_of(&stage, 0, OLD_NAME, VISITOR).await, Err(503));

    hub.lock().unwrap().hanging_requests = usize::MAX;
    let file = format!("{OLD_NAME}/resolve/main/{TOKENIZER}");
    assert!(get(&stage, 1, &file, MEMBER).await == Ok(content(TOKENIZER, 0)));
    let revision = format!("api/models/{OLD_NAME}/revision/main");
    get(&stage, 1, &revision, MEMBER).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn one_request_that_hangs_does_not_give_the_old_commit() {
    let (stage, hub, _server) = start(1).await;
    assert_eq!(snapshot_of(&stage, 0, OLD_NAME, MEMBER).await, Ok(0));
    let file = format!("{OLD_NAME}/resolve/main/{TOKENIZER}");
    {
        let mut hub = hub.lock().unwrap();
        (hub.version, hub.hanging_requests) = (1, 1);
    }
    assert!(get(&stage, 0, &file, MEMBER).await == Ok(content(TOKENIZER, 1)));
    wait::until("the hub has answered", async || {
        hub.lock().unwrap().answered_version == 1
    })
    .await;
    hub.lock().unwrap().is_down = true;
    wait::until("the old commit is not served", async || {
        snapshot_of(&stage, 0, OLD_NAME, MEMBER).await.is_err()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_model_loads_on_any_node_for_the_clients_that_the_hub_has_let_in() {
    let (mut stage, hub, _server) = start(3).await;
    let at_main = |file| format!("org/model/resolve/main/{file}");

    assert_eq!(snapshot(&stage, 0, MEMBER).await, Ok(0));
    hub.lock().unwrap().version = 1;
    assert_eq!(snapshot(&stage, 1, MEMBER).await, Ok(1));
    assert_eq!(
        get(&stage, 1, &at_main("missing.json"), MEMBER).await,
        Err(404)
    );
    for client in [VISITOR, NOBODY] {
        get(&stage, 1, &at_main(CARD), client).await.unwrap();
    }
    let listing_path = format!("api/models/{NAME}/tree/{}?recursive=true", commit(1));
    get(&stage, 1, &listing_path, VISITOR).await.unwrap();
    // This client has downloaded no long file itself.
    get(&stage, 1, &at_main("config.json"), COLLEAGUE)
        .await
        .unwrap();
    hub.lock().unwrap().is_down = true;
    wait::until("the logins are known", async || {
        snapshot(&stage, 1, MEMBER).await.is_ok() && snapshot(&stage, 1, COLLEAGUE).await.is_ok()
    })
    .await;
    stage.restart_all(|_| {}).await;
    for at in [2, 0] {
        let listing = get(&stage, at, &listing_path, MEMBER).await.unwrap();
        assert!(!listing.contains(&b'*'), "a visitor's masked hashes");
        assert_eq!(
            snapshot(&stage, at, MEMBER).await,
            Ok(1),
            "{}",
            stage.logs()
        );
        assert_eq!(
            get(&stage, at, &at_main("missing.json"), MEMBER).await,
            Err(404)
        );
        for client in [VISITOR, NOBODY] {
            assert_eq!(
                get(&stage, at, &at_main(CARD), client).await,
                Ok(content(CARD, 1))
            );
            assert_eq!(get(&stage, at, &listing_path, client).await, Err(503));
            for file in &FILES[1..] {
                assert_eq!(
                    get(&stage, at, &at_main(file), client).await,
                    Err(503),
                    "{file}"
                );
            }
        }
    }

    // A refusal on one node ends the right to the files, even if the card is read again.
    *hub.lock().unwrap() = GatedHub {
        version: 1,
        is_closed: true,
        ..GatedHub::default()
    };
    let config = at_main("config.json");
    wait::until("the pause has ended", async || {
        get(&stage, 2, &config, MEMBER).await == Err(403)
    })
    .await;
    get(&stage, 2, &at_main(CARD), MEMBER).await.unwrap();
    hub.lock().unwrap().is_down = true;
    for at in 0..3 {
        wait::until("the refusal is known", async || {
            get(&stage, at, &config, MEMBER).await == Err(503)
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_login_page_is_no_grant_and_every_refusal_ends_one() {
    let (stage, hub, _server) = start(1).await;
    let config = format!("{NAME}/resolve/{}/config.json", commit(0));
    let in_outage = async |client| {
        hub.lock().unwrap().refusal = Some(reply(500, &[], b""));
        hub.lock().unwrap().is_closed = true;
        get(&stage, 0, &config, client).await
    };
    let page = |kind| {
        reply(
            200,
            &[("etag", "\"page\""), ("content-type", kind)],
            b"<html>",
        )
    };
    let redirect = reply(302, &[("location", "/login")], b"");
    for (status, login) in [
        (403, redirect),
        (410, page("application/json")),
        (451, page("text/plain")),
    ] {
        *hub.lock().unwrap() = GatedHub {
            refusal: Some(login),
            ..GatedHub::default()
        };
        assert_eq!(snapshot(&stage, 0, MEMBER).await, Ok(0));
        assert_eq!(get(&stage, 0, &config, NOBODY).await, Ok(b"<html>".into()));
        wait::until("the login is known", async || {
            in_outage(MEMBER).await == Ok(content("config.json", 0))
        })
        .await;
        assert_eq!(in_outage(NOBODY).await, Err(500));
        // The agent still has the grant of the HEAD, so only the GET meets this refusal.
        hub.lock().unwrap().refusal = Some(reply(status, &[], b""));
        assert_eq!(get(&stage, 0, &config, MEMBER).await, Err(status));
        assert_eq!(in_outage(MEMBER).await, Err(500), "{status}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_login_page_in_the_place_of_a_listing_is_no_grant() {
    let (stage, hub, _server) = start(1).await;
    let listing = format!("api/models/{NAME}/tree/{}?recursive=true", commit(0));
    let page = format!("api/models/{NAME}/tree/{}/gateway", commit(0));
    let stranger = &[("authorization", "Bearer stranger")];
    assert!(get(&stage, 0, &page, stranger).await.is_ok());
    assert!(get(&stage, 0, &listing, MEMBER).await.is_ok());
    hub.lock().unwrap().is_down = true;
    wait::until("the login is known", async || {
        get(&stage, 0, &listing, MEMBER).await.is_ok()
    })
    .await;
    assert_eq!(get(&stage, 0, &listing, stranger).await, Err(503));
}

#[tokio::test(start_paused = true)]
async fn a_listing_that_links_with_one_clients_token_reaches_no_other_client() {
    let (stage, hub, _server) = start(2).await;
    hub.lock().unwrap().links_with_token = true;
    let config = format!("{NAME}/resolve/main/config.json");
    let listing = format!("api/models/{NAME}/tree/{}?recursive=true", commit(0));
    get(&stage, 0, &config, MEMBER).await.unwrap();
    get(&stage, 0, &listing, COLLEAGUE).await.unwrap();
    hub.lock().unwrap().is_down = true;
    wait::until("the login is known", async || {
        get(&stage, 1, &config, MEMBER).await.is_ok()
    })
    .await;
    assert_eq!(get(&stage, 1, &listing, MEMBER).await, Err(503));
}
