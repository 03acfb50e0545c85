//! Sources and clients that follow their protocol, but not the shape of the best known ones.

use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};
use std::sync::{Arc, Mutex};

use darter_common::image::OCI_MANIFEST;
use darter_testing::{ScriptedReply, ScriptedServer, SeenRequest, digest, reply, said, serve};
use http::Method;
use serde_json::{Value, json};

use crate::stage::{KIB, LocalLog, MIB, Stage, StagePlan, ask, private, puller, run};
use crate::wait::until;
use crate::wire;

const LENGTH: usize = 4 * MIB as usize;

fn content(seed: u8) -> Vec<u8> {
    let period = Vec::from_iter((0..251).map(|at| at ^ seed));
    period.repeat(LENGTH.div_ceil(251))[..LENGTH].to_vec()
}

fn say(seen: &SeenRequest, status: u16, headers: &[(&str, &str)], body: &str) -> ScriptedReply {
    ScriptedReply::Say(said(seen, reply(status, headers, body.as_bytes())))
}

/// Starts two agents that may reach scripted servers.
async fn stage(rules: Value) -> Stage {
    Stage::start(StagePlan {
        layers: vec![KIB],
        tls: false,
        overrides: json!({"registries": {"{host}": {"insecure_http": true}}, "rules": rules}),
        ..StagePlan::default()
    })
    .await
}

/// Returns the bytes of content that a server has been asked for under `path`.
fn sent(server: &ScriptedServer, path: &str) -> usize {
    let is_read = |it: &SeenRequest| it.method == "GET" && it.path.contains(path);
    let reads = server.seen().into_iter().filter(is_read);
    reads
        .map(|it| it.range().map_or(LENGTH, |it| it.len()))
        .sum()
}

async fn misses(stage: &Stage) -> String {
    ask::<Value>(stage.agent(0), "/api/v1/missed")
        .await
        .to_string()
}

/// A registry with one image. Anybody gets a token, which does not open `private`.
fn token_registry(seen: &SeenRequest) -> ScriptedReply {
    let layer = content(0);
    let host = seen.header("host").unwrap();
    let challenge = format!(r#"Bearer realm="http://{host}/token",service="r""#);
    if seen.path.starts_with("/token") {
        say(seen, 200, &[], r#"{"token": "anybody"}"#)
    } else if seen.path.contains("denied") && seen.header("authorization").is_some() {
        say(seen, 403, &[], "")
    } else if seen.header("authorization") != Some("Bearer anybody")
        || seen.path.contains("private")
    {
        say(seen, 401, &[("www-authenticate", &challenge)], "")
    } else if seen.path.contains(&digest("sha256", b"{}")) {
        serve(seen, b"{}", &[])
    } else if seen.path.contains("/manifests/") {
        let manifest =
            darter_testing::manifest([(&digest("sha256", &layer), &layer.to_vec())].into_iter());
        let name = digest("sha256", &manifest);
        serve(
            seen,
            &manifest,
            &[
                ("content-type", OCI_MANIFEST),
                ("docker-content-digest", &name),
            ],
        )
    } else {
        serve(seen, &layer, &[])
    }
}

fn layer_path() -> String {
    format!("/v2/app/blobs/{}", digest("sha256", &content(0)))
}

#[tokio::test(start_paused = true)]
async fn a_name_that_redirects_to_another_registry_is_one_like_any_other() {
    let mut stage = stage(json!([])).await;
    let mut real = stage.origin(token_registry).await;
    let to = real.url("");
    let moved = move |seen: &SeenRequest| {
        say(
            seen,
            302,
            &[("location", &format!("{to}{}", seen.path))],
            "",
        )
    };
    let front = stage.origin(moved).await;
    let name = front.address.to_string();
    stage
        .restart_all(|config| config["registries"][&name] = json!({"insecure_http": true}))
        .await;
    let get = async |at, path: &str| wire::get(&stage.way(at, front.address), path, &[]).await;
    for at in 0..2 {
        assert_eq!(get(at, "/v2/app/manifests/1").await.status, 200);
        assert!(get(at, &layer_path()).await.whole().await == content(0));
    }
    let preheat = run(stage.agent(1), &["preheat", &format!("{name}/app:1")]).await;
    assert!(preheat.status.success(), "{preheat:?}");
    assert!(sent(&real, "/blobs/") <= LENGTH * 3 / 2, "{}", stage.logs());
    let images = run(stage.agent(0), &["images"]).await.stdout;
    assert!(String::from_utf8_lossy(&images).contains("/app:1"));

    let refused = get(0, "/v2/private/manifests/1").await;
    assert_eq!(
        refused.header("location"),
        real.url("/v2/private/manifests/1")
    );
    assert!(misses(&stage).await.contains("redirects"));
    let denied = layer_path().replace("app", "denied");
    assert_eq!(get(0, &denied).await.header("location"), real.url(&denied));
    real.stop().await;
    assert_eq!(get(1, "/v2/app/manifests/1").await.status, 200);
}

#[tokio::test(start_paused = true)]
async fn a_redirects_target_may_pause_the_agent_or_close_the_repository() {
    let mut stage = stage(json!([])).await;
    let statuses = [200, 302].map(|it| Arc::new(AtomicU16::new(it)));
    let [at_target, at_front] = statuses.clone();
    let target = move |seen: &SeenRequest| match at_target.load(Ordering::SeqCst) {
        200 => token_registry(seen),
        status => say(seen, status, &[("retry-after", "100")], ""),
    };
    let real = stage.origin(target).await;
    let to = real.url("");
    let moved = move |seen: &SeenRequest| {
        let location = format!("{to}{}", seen.path);
        say(
            seen,
            at_front.load(Ordering::SeqCst),
            &[("location", &location)],
            "",
        )
    };
    let front = stage.origin(moved).await;
    let name = front.address.to_string();
    stage
        .restart_all(|config| config["registries"][&name] = json!({"insecure_http": true}))
        .await;
    let unknown = format!("blobs/{}", digest("sha256", b"unknown"));
    for (world, repository, rest, expected) in [
        ([200, 302], "a", "manifests/1", 200),
        ([403, 302], "a", &*unknown, 307),
        ([403, 502], "a", "manifests/1", 502),
        ([200, 302], "b", "manifests/1", 200),
        // A rate limit is no outage, so the client is sent to meet it.
        ([429, 302], "b", "manifests/1", 302),
        ([429, 302], "b", "manifests/1", 302),
        ([429, 302], "b", &*unknown, 307),
    ] {
        for (status, now) in statuses.iter().zip(world) {
            status.store(now, Ordering::SeqCst);
        }
        let path = format!("/v2/{repository}/{rest}");
        let response = wire::get(&stage.way(0, front.address), &path, &[]).await;
        assert_eq!(response.status, expected, "{world:?} {path}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_anonymous_token_is_renewed_without_a_challenge() {
    let mut stage = stage(json!([])).await;
    let is_expired = Arc::new(AtomicBool::new(false));
    let expiry = is_expired.clone();
    let expiring = move |seen: &SeenRequest| {
        expiry.fetch_and(!seen.path.starts_with("/token"), Ordering::SeqCst);
        match seen.header("authorization") {
            Some(_) if expiry.load(Ordering::SeqCst) => say(seen, 400, &[], ""),
            _ => token_registry(seen),
        }
    };
    let cache = stage.origin(expiring).await;
    let named = stage.origin(|seen| say(seen, 404, &[], "")).await;
    let entry = json!({"insecure_http": true, "via": cache.url("/v2/hub")});
    stage
        .restart_all(|config| config["registries"][named.address.to_string()] = entry.clone())
        .await;
    for _ in 0..2 {
        let manifest = wire::get(&stage.way(0, named.address), "/v2/app/manifests/1", &[]).await;
        assert_eq!(manifest.status, 200);
        is_expired.store(true, Ordering::SeqCst);
    }
}

#[tokio::test(start_paused = true)]
async fn a_folder_named_like_a_registrys_root_gets_no_stand_in() {
    let stage = stage(json!([])).await;
    let state = Arc::new(Mutex::new("sign-in"));
    let source = stage.origin(moody(&state)).await;
    let is_down = AtomicBool::new(false);
    let listing = move |seen: &SeenRequest| {
        if is_down.swap(true, Ordering::SeqCst) {
            say(seen, 503, &[], "")
        } else {
            say(seen, 200, &[("content-type", "text/html")], "<a href=a>")
        }
    };
    let folder = stage.origin(listing).await;
    for (server, statuses) in [(folder.address, [200, 503]), (source.address, [302, 503])] {
        *state.lock().unwrap() = "sign-in";
        for status in statuses {
            let root = wire::get(&stage.way(0, server), "/releases/v2/", &[]).await;
            assert_eq!(root.status, status);
            *state.lock().unwrap() = "down";
        }
    }
}

#[tokio::test(start_paused = true)]
async fn ollama_reads_ranges_of_one_private_blob_without_its_login() {
    let stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![MIB, MIB],
        registry: private(),
        ..StagePlan::default()
    })
    .await;
    let [blob, other] = [0, 1].map(|at| stage.blob_path(&stage.image.layers()[at].digest()));
    let mirrored = format!("{blob}?ns={}", stage.registry.address());
    let login = puller("right").authorization();
    let ollama = [("user-agent", "ollama/0.12"), ("authorization", &login)];
    for (way, layer) in [
        (stage.mirror(0), mirrored),
        (stage.through(0), blob.clone()),
    ] {
        assert_eq!(wire::get(&way, &layer, &ollama[..1]).await.status, 401);
        let located = wire::get(&way, &layer, &ollama).await;
        let location = located.header("location");
        for (path, status) in [
            (location, 206),
            (&layer, 401),
            (&location.replace(&blob, &other), 403),
        ] {
            let range = wire::get(&way, path, &[("range", "bytes=5-9")]).await;
            assert_eq!(range.status, status, "{path}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_proxy_client_and_a_preheat_pull_through_the_cache_and_push_past_it() {
    let mut stage = stage(json!([])).await;
    let cache = stage.origin(token_registry).await;
    let named = stage
        .origin(|seen| say(seen, 200, &[], "from the registry"))
        .await;
    let name = named.address.to_string();
    let entry = json!({"insecure_http": true, "via": cache.url("/v2/hub")});
    stage
        .restart_all(|config| config["registries"][&name] = entry.clone())
        .await;
    let way = stage.way(0, named.address);
    let login = [("authorization", "Basic bWU6cHc=")];
    assert!(wire::get(&way, &layer_path(), &login).await.whole().await == content(0));
    let preheat = run(stage.agent(1), &["preheat", &format!("{name}/app:1")]).await;
    assert!(
        preheat.status.success() && named.seen().is_empty(),
        "{preheat:?}"
    );
    let why = run(stage.agent(1), &["why", &format!("{name}/app:1")]).await;
    assert!(why.status.success(), "{why:?}");
    // A second preheat resolves the tag again.
    let before = sent(&cache, "/manifests/");
    run(stage.agent(1), &["preheat", &format!("{name}/app:1")]).await;
    assert!(sent(&cache, "/manifests/") > before);
    let passed = [
        (Method::GET, "/v2/"),
        (Method::HEAD, &layer_path()),
        (Method::PUT, "/v2/app/manifests/1"),
        (Method::GET, "/v2/app/manifests/1"),
        (
            Method::GET,
            &layer_path().replace("app/blobs", "private/manifests"),
        ),
    ];
    for (method, path) in &passed {
        assert_eq!(
            wire::send(&way, method.clone(), path, &login).await.status,
            200
        );
    }
    let logins = |server: &ScriptedServer| {
        let seen = server.seen();
        seen.iter()
            .filter(|it| it.header(login[0].0) == Some(login[0].1))
            .count()
    };
    assert!(logins(&named) >= passed.len() && logins(&cache) == 0);
}

/// Like `token_registry`, but a token opens only its scope, which must lie in the project `hub`.
fn project_cache(seen: &SeenRequest) -> ScriptedReply {
    let Some(query) = seen.path.strip_prefix("/token") else {
        return match seen.header("authorization") {
            Some("Bearer other") => say(seen, 401, &[("www-authenticate", "Basic")], ""),
            _ => token_registry(seen),
        };
    };
    let query = form_urlencoded::parse(query.trim_start_matches('?').as_bytes());
    let parameters = query.chain(form_urlencoded::parse(&seen.body));
    let scopes = Vec::from_iter(parameters.filter(|(name, _)| name == "scope"));
    let mut scopes = scopes.iter().flat_map(|(_, scopes)| scopes.split(' '));
    if scopes.all(|scope| scope == "repository:hub/app:pull") {
        token_registry(seen)
    } else {
        say(seen, 200, &[], r#"{"token": "other"}"#)
    }
}

#[tokio::test(start_paused = true)]
async fn a_mirror_clients_token_opens_the_project_of_the_cache() {
    let mut stage = stage(json!([])).await;
    let cache = stage.origin(project_cache).await;
    let entry = json!({"insecure_http": true, "via": cache.url("/v2/hub")});
    stage
        .restart_all(|config| config["registries"]["front.example"] = entry.clone())
        .await;
    let way = stage.mirror(0);
    let manifest = "/v2/app/manifests/1?ns=front.example";
    // docker and podman are challenged at the root. containerd adds the challenge's scope.
    for (challenged, scopes) in [
        ("/v2/?ns=front.example", "scope=repository:app:pull"),
        (
            manifest,
            "scope=repository:app:pull&scope=repository:hub/app:pull",
        ),
    ] {
        let challenge = wire::get(&way, challenged, &[]).await;
        let realm = challenge.header("www-authenticate").split('"').nth(1);
        let realm: http::Uri = realm.unwrap().parse().unwrap();
        let token = wire::get(&way, &format!("{}?{scopes}", realm.path()), &[]).await;
        assert_eq!(token.whole().await, r#"{"token": "anybody"}"#, "{scopes}");
    }
    // A gateway's client has fetched its token without the agent.
    let headers = [("authorization", "Bearer other"), ("via", "1.1 gateway")];
    assert_eq!(wire::get(&way, manifest, &headers).await.status, 200);
}

/// Returns a registry that does as `state` says: it serves the manifest of that version, fails, or
/// redirects to a sign-in page on its own host or on one that is down.
fn moody(state: &Arc<Mutex<&'static str>>) -> impl Fn(&SeenRequest) -> ScriptedReply + use<> {
    let state = state.clone();
    move |seen| match *state.lock().unwrap() {
        "down" => say(seen, 503, &[], ""),
        _ if seen.path == "/login" => say(seen, 200, &[("content-type", "text/html")], "sign in"),
        "json" => say(seen, 200, &[("content-type", "application/json")], "{}"),
        "sign-in" => say(seen, 302, &[("location", "/login")], ""),
        url if url.starts_with("http") => say(seen, 302, &[("location", url)], ""),
        _ if seen.method == "PUT" => say(seen, 201, &[], ""),
        version => {
            let manifest = json!({"layers": [], "annotations": {"version": version}}).to_string();
            let name = digest("sha256", manifest.as_bytes());
            let headers = [
                ("content-type", OCI_MANIFEST),
                ("docker-content-digest", &name),
            ];
            serve(seen, manifest.as_bytes(), &headers)
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_cluster_stands_in_for_a_cache_only_if_the_registry_is_down_too() {
    let mut stage = stage(json!([])).await;
    let states = ["", ""].map(|it| Arc::new(Mutex::new(it)));
    let cache = stage.origin(moody(&states[0])).await;
    let mut named = stage.origin(moody(&states[1])).await;
    let sign_in = stage.origin(|seen| say(seen, 503, &[], "")).await;
    let sign_in: &str = sign_in.url("/login").leak();
    let name = named.address.to_string();
    let entry = json!({"insecure_http": true, "via": cache.url("/v2/hub")});
    stage
        .restart_all(|config| config["registries"][&name] = entry.clone())
        .await;
    let way = stage.way(0, named.address);
    let tag = "/v2/app/manifests/1";
    for (world, is_pushed, expected) in [
        (["one", "one"], false, Ok("one")),
        (["down", "down"], false, Ok("one")),
        (["down", "two"], false, Ok("two")),
        (["sign-in", "three"], false, Ok("three")),
        (["json", "three"], false, Ok("three")),
        (["down", sign_in], false, Err(302)),
        (["four", "four"], false, Ok("four")),
        (["down", "five"], true, Err(201)),
        (["down", "down"], false, Err(503)),
    ] {
        for (state, now) in states.iter().zip(world) {
            *state.lock().unwrap() = now;
        }
        let method = if is_pushed { Method::PUT } else { Method::GET };
        let response = wire::send(&way, method, tag, &[]).await;
        assert_eq!(response.status, expected.err().unwrap_or(200), "{world:?}");
        if let Ok(version) = expected {
            let manifest: Value = serde_json::from_slice(&response.whole().await).unwrap();
            assert_eq!(manifest["annotations"]["version"], version);
        }
    }
    for (state, now) in states.iter().zip(["sign-in", "down"]) {
        *state.lock().unwrap() = now;
    }
    for headers in [&[][..], &[("range", "bytes=0-3")]] {
        assert_eq!(wire::get(&way, &layer_path(), headers).await.status, 503);
    }
    // A tool deletes the digest that it gets for a tag.
    *states[0].lock().unwrap() = "stale";
    for (registry, version) in [("six", "six"), ("down", "six"), ("gone", "stale")] {
        *states[1].lock().unwrap() = registry;
        if registry == "gone" {
            named.stop().await;
        }
        let response = wire::get(&way, tag, &[("user-agent", "skopeo/1.9")]).await;
        let manifest: Value = serde_json::from_slice(&response.whole().await).unwrap();
        assert_eq!(manifest["annotations"]["version"], version);
    }
}

#[tokio::test(start_paused = true)]
async fn a_preheat_succeeds_only_if_its_image_stays_in_the_cache() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![6 * MIB; 4],
        ..StagePlan::default()
    })
    .await;
    let image = format!("{}/demo/app:latest", stage.registry.address());
    for (rule, cache, complaint) in [
        (
            json!({"regex": "/demo/", "direct": true}),
            "1GiB",
            "is not cached",
        ),
        (json!({"regex": "[.]deb$"}), "16MiB", "cache"),
        (json!({"regex": "[.]deb$"}), "1GiB", ""),
    ] {
        stage
            .restart_all(|config| {
                (config["rules"], config["cache"]["max_size"]) = (json!([rule]), json!(cache))
            })
            .await;
        let output = run(stage.agent(0), &["preheat", &image]).await;
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.success() == complaint.is_empty() && said.contains(complaint),
            "{output:?}"
        );
    }
    let before = stage.settled().await.blob_bytes();
    let layer = stage.blob_path(&stage.image.layers()[0].digest());
    let layer = format!("{layer}?ns={}", stage.registry.address());
    let layer = wire::get(&stage.mirror(0), &layer, &[]).await.whole().await;
    assert_eq!(layer.len() as u64, 6 * MIB);
    assert_eq!(stage.settled().await.blob_bytes(), before);
}

#[tokio::test(start_paused = true)]
async fn a_file_that_is_replaced_during_its_download_arrives_whole() {
    let stage = stage(json!([{"regex": "[.]bin"}])).await;
    let is_replaced = AtomicBool::new(false);
    let source = move |seen: &SeenRequest| {
        if is_replaced.fetch_or(seen.method == "GET", Ordering::SeqCst) {
            serve(seen, &content(1).repeat(8), &[("etag", "\"new\"")])
        } else {
            serve(seen, &content(0).repeat(8), &[("etag", "\"old\"")])
        }
    };
    let source = stage.origin(source).await;
    let file = wire::get(&stage.way(0, source.address), "/a.bin", &[]).await;
    assert!(file.whole().await == content(0).repeat(8));
}

#[tokio::test(start_paused = true)]
async fn a_file_may_look_like_a_token_and_its_request_may_be_signed() {
    let stage = stage(json!([{"regex": "[.]bin"}])).await;
    let source = stage
        .origin(
            |seen| match (seen.header("authorization"), seen.header("range")) {
                (Some(status), range) if range != Some("bytes=5-9") => {
                    say(seen, status["Signed ".len()..].parse().unwrap(), &[], "")
                }
                _ => serve(seen, &content(0), &[("etag", "\"1\"")]),
            },
        )
        .await;
    for at in 0..2 {
        let way = stage.way(at, source.address);
        wire::get(&way, "/a.bin?service=models&scope=team", &[])
            .await
            .whole()
            .await;
    }
    assert!(sent(&source, "/a.bin") <= LENGTH * 3 / 2);
    for signature in ["Signed 400", "Signed 401", "Signed 403"] {
        let headers = [("authorization", signature), ("range", "bytes=5-9")];
        let range = wire::get(&stage.way(0, source.address), "/b.bin", &headers).await;
        assert_eq!(range.status, 206, "{signature}");
    }
    assert!(misses(&stage).await.contains("b.bin"));
}

#[tokio::test(start_paused = true)]
async fn a_hubs_entity_tag_is_no_digest_and_its_rate_limit_reaches_the_client() {
    let mut stage = stage(json!([])).await;
    let is_limited = Arc::new(AtomicBool::new(false));
    let limit = is_limited.clone();
    let commit = "c".repeat(40);
    let quota = r#""resolvers";r=0;t=280"#;
    let url = |file: &str| format!("/hf/o/m/resolve/{}/{file}", "c".repeat(40));
    let hub = move |seen: &SeenRequest| {
        let tag = format!("\"{}\"", "ab".repeat(32));
        if limit.load(Ordering::SeqCst) {
            say(seen, 429, &[("ratelimit", quota)], "")
        } else if seen.method == "POST" {
            // The API knows the SHA-256 of one file, which is not that of its bytes.
            let entry = json!({"path": "a b", "size": LENGTH, "lfs": {"oid": "cd".repeat(32)}});
            say(seen, 200, &[], &json!([entry]).to_string())
        } else {
            serve(
                seen,
                &content(0),
                &[("etag", &tag), ("x-repo-commit", &commit)],
            )
        }
    };
    let hub = stage.origin(hub).await;
    stage
        .restart_all(|config| config["endpoints"] = json!({"hf": hub.url("/")}))
        .await;
    for at in 0..2 {
        assert!(
            wire::get(&stage.mirror(at), &url("w"), &[])
                .await
                .whole()
                .await
                == content(0)
        );
    }
    assert!(sent(&hub, "/w") <= LENGTH * 3 / 2);
    let log = LocalLog::capture("darter=info");
    wire::get(&stage.mirror(0), &url("a%20b"), &[])
        .await
        .end()
        .await;
    until("the mismatch is noticed", async || {
        log.text().contains("do not match the digest")
    })
    .await;

    assert_eq!(
        wire::send(&stage.mirror(0), Method::HEAD, &url("late"), &[])
            .await
            .status,
        200
    );
    is_limited.store(true, Ordering::SeqCst);
    let limited = wire::get(&stage.mirror(0), &url("late"), &[]).await;
    assert_eq!(
        (limited.status.as_u16(), limited.header("ratelimit")),
        (429, quota)
    );
}
