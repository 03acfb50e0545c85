//! Registry outages, including clients that send credentials only after a challenge.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, Ordering};

use bytes::Bytes;
use darter_testing::{ScriptedReply, ScriptedServer, SeenRequest, digest, manifest, reply, right};
use darter_tools::client::MANIFEST_TYPE;
use http::{Method, StatusCode};
use serde_json::json;

use crate::stage::{MIB, Stage, StagePlan, ask, private, puller, run};
use crate::wait;
use crate::wire::{self, RequestPath};

/// One node has pulled the image, by tag or by digest as containerd does. The others have never
/// seen it.
#[tokio::test(start_paused = true)]
async fn by_default_peers_serve_a_public_image_by_tag() {
    for by_digest in [false, true] {
        let stage = Stage::start(StagePlan {
            agents: 3,
            layers: vec![2 * MIB],
            ..StagePlan::default()
        })
        .await;
        let ways = [0, 1, 2].map(|at| stage.through(at));
        let layer = stage.image.layers()[0].clone();
        let tag = stage.manifest_path();
        let blob = stage.blob_path(&layer.digest());
        let exact = format!(
            "/v2/{}/manifests/{}",
            stage.image.repository(),
            stage.image.manifest_digest()
        );
        let first = if by_digest {
            assert_eq!(
                wire::send(&ways[0], Method::HEAD, &tag, &[]).await.status,
                StatusCode::OK
            );
            &exact
        } else {
            &tag
        };
        assert!(wire::get(&ways[0], first, &[]).await.whole().await == stage.image.manifest()[..]);
        assert!(
            wire::get(&ways[0], &blob, &[]).await.whole().await == layer.read(0..layer.length())
        );
        // The agent updates the homes in the background.
        wait::until("the image is known", async || {
            stage.settled().await.manifest_requests > 0
        })
        .await;
        stage.registry.stop().await;
        for at in [1, 2] {
            // A client with a password is served too, since it could have omitted the password.
            let with = [("authorization", "Basic eDp5")];
            let with = &with[..at - 1];
            for path in [&tag, &exact] {
                wait::until("a node that never had it gets the manifest", async || {
                    wire::get(&ways[at], path, with).await.status == StatusCode::OK
                })
                .await;
                let described = wire::send(&ways[at], Method::HEAD, path, with).await;
                assert_eq!(described.status, StatusCode::OK);
                assert_eq!(described.header("content-type"), MANIFEST_TYPE);
                let answer = wire::get(&ways[at], path, with).await;
                assert!(answer.whole().await == stage.image.manifest()[..]);
            }
            assert!(
                wire::get(&ways[at], &blob, with).await.whole().await
                    == layer.read(0..layer.length())
            );
        }
        let other = wire::get(&ways[1], &tag.replace("latest", "other"), &[]).await;
        assert_eq!(other.status, StatusCode::SERVICE_UNAVAILABLE);
    }
}

#[tokio::test(start_paused = true)]
async fn a_preheated_image_is_served_by_the_mirror_of_a_plain_registry() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![2 * MIB],
        tls: false,
        ..StagePlan::default()
    })
    .await;
    let registry = stage.registry.address();
    let mirror = json!({"remote": format!("http://{registry}")});
    stage
        .restart_all(|config| config["registry_mirror"] = mirror.clone())
        .await;
    let repository = stage.image.repository();
    let tag = stage.image.tag();
    let image = format!("{registry}/{repository}:{tag}");
    let preheat = run(stage.agent(0), &["preheat", &image]).await;
    assert!(preheat.status.success(), "{preheat:?}");
    let way = stage.mirror(0);
    let path = stage.manifest_path();
    stage.registry.stop().await;
    wait::until("the mirror serves the tag", async || {
        wire::get(&way, &path, &[]).await.status == StatusCode::OK
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_preheated_image_is_served_at_the_mirror_port_of_a_plain_registry() {
    let mut stage = Stage::start(StagePlan {
        agents: 1,
        layers: vec![2 * MIB],
        tls: false,
        overrides: json!({"registries": {"{host}": {"insecure_http": true}}}),
        ..StagePlan::default()
    })
    .await;
    let registry = stage.registry.address();
    let listen = format!("{}:65010", stage.agent(0).addresses().proxy.ip());
    let port = json!({"listen": listen, "remote": format!("http://{registry}")});
    stage
        .restart_all(|config| config["registry_mirror"] = json!({"listeners": [port]}))
        .await;
    let repository = stage.image.repository();
    let tag = stage.image.tag();
    let image = format!("{registry}/{repository}:{tag}");
    let preheat = run(stage.agent(0), &["preheat", &image]).await;
    assert!(preheat.status.success(), "{preheat:?}");
    let at_port = RequestPath::To(listen.parse().unwrap(), None);
    let path = stage.manifest_path();
    stage.registry.stop().await;
    wait::until("the port serves the tag", async || {
        wire::get(&at_port, &path, &[]).await.status == StatusCode::OK
    })
    .await;
}

/// Sends a request as container runtimes do: without credentials, then with them after a challenge.
async fn get(way: &RequestPath, path: &str, credentials: &str) -> (String, StatusCode, Bytes) {
    let asked = wire::get(way, path, &[]).await;
    assert_eq!(asked.status, StatusCode::UNAUTHORIZED, "{path}");
    let challenge = asked.header("www-authenticate").to_owned();
    let answer = wire::get(way, path, &[("authorization", credentials)]).await;
    let status = answer.status;
    (challenge, status, answer.end().await.bytes)
}

#[tokio::test(start_paused = true)]
async fn a_known_client_is_challenged_and_served() {
    let credentials = puller("right").authorization();
    let overrides = json!({"tag_ttl": "1h", "registry_mirror": {"remote": "https://{registry}"}});
    let plan = StagePlan {
        agents: 1,
        layers: vec![2 * MIB],
        registry: private(),
        overrides,
        ..StagePlan::default()
    };
    let stage = Stage::start(plan).await;
    let ways = [stage.through(0), stage.mirror(0)];
    let layer = stage.image.layers()[0].clone();
    let paths = [stage.manifest_path(), stage.blob_path(&layer.digest())];
    let mut before = Vec::new();
    for way in &ways {
        assert_eq!(
            wire::get(way, "/v2/", &[]).await.status,
            StatusCode::UNAUTHORIZED
        );
        for path in &paths {
            before.push(get(way, path, &credentials).await);
        }
    }
    assert!(
        before
            .iter()
            .all(|(_, status, _)| *status == StatusCode::OK)
    );
    assert!(before[1].2 == layer.read(0..layer.length()));

    stage.registry.stop().await;
    let mut after = Vec::new();
    for way in &ways {
        // Some clients send nothing else until `/v2/` responds.
        assert_eq!(
            wire::get(way, "/v2/", &[]).await.status,
            StatusCode::UNAUTHORIZED
        );
        for path in &paths {
            after.push(get(way, path, &credentials).await);
            let stranger = wire::get(way, path, &[("authorization", "Basic eDp5")]).await;
            assert_eq!(stranger.status, StatusCode::SERVICE_UNAVAILABLE, "{path}");
        }
    }
    assert!(after == before, "the same challenges and the same bytes");
    // This is containerd's first request for an image that is named by digest.
    let digest = stage.image.manifest_digest().to_string();
    let by_digest = format!("/v2/{}/manifests/{digest}", stage.image.repository());
    for way in &ways {
        assert_eq!(
            wire::send(way, Method::HEAD, &by_digest, &[]).await.status,
            StatusCode::UNAUTHORIZED
        );
        let told = wire::send(
            way,
            Method::HEAD,
            &by_digest,
            &[("authorization", &credentials)],
        )
        .await;
        let described = ["docker-content-digest", "content-length", "content-type"]
            .map(|name| told.header(name).to_owned());
        let length = stage.image.manifest().len().to_string();
        assert_eq!(
            (told.status, described),
            (
                StatusCode::OK,
                [digest.clone(), length, MANIFEST_TYPE.to_owned()]
            )
        );
    }
}

const HANGS: u16 = 1;

const TAG_PATH: &str = "/v2/app/manifests/1";

/// Starts a registry with one manifest for anybody with a login. It answers with the returned
/// status instead, unless that is 0 or `is_spared` holds.
async fn troubled_registry(
    stage: &Stage,
    is_spared: fn(&SeenRequest) -> bool,
) -> (ScriptedServer, Arc<AtomicU16>) {
    let trouble = Arc::new(AtomicU16::new(0));
    let status = trouble.clone();
    let server = stage.origin(move |seen| {
        if status.load(Ordering::Relaxed) == HANGS {
            return ScriptedReply::Hang(Vec::new());
        }
        ScriptedReply::Say(match status.load(Ordering::Relaxed) {
            status @ 1.. if !is_spared(seen) => reply(status, &[], b""),
            _ if seen.header("authorization").is_none() => {
                reply(401, &[("www-authenticate", "Basic realm=\"r\"")], b"")
            }
            _ => right(
                seen,
                &manifest([].into_iter()),
                &[("content-type", MANIFEST_TYPE)],
            ),
        })
    });
    (server.await, trouble)
}

/// Starts two nodes, each with a proxy of its own that acts as the registry.
async fn nodes_with_own_views(policy: &str) -> (Stage, [(ScriptedServer, Arc<AtomicU16>); 2]) {
    let mut stage = Stage::start(StagePlan::default()).await;
    let views = [
        troubled_registry(&stage, |_| false).await,
        troubled_registry(&stage, |_| false).await,
    ];
    for (at, (proxy, _)) in views.iter().enumerate() {
        let configure = |config: &mut serde_json::Value| {
            config["registry_mirror"] = json!({"remote": "http://registry.invalid"});
            config["when_registry_down"] = policy.into();
        };
        stage
            .restart(at, &[("http_proxy", &proxy.url(""))], configure)
            .await;
    }
    stage.ready().await;
    (stage, views)
}

fn path_by_digest() -> String {
    let digest = digest("sha256", &manifest([].into_iter()));
    format!("/v2/app/manifests/{digest}")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tag_is_not_stale_while_the_registry_responds_to_another_node() {
    let (stage, [(_first, fault), (_second, outage)]) = nodes_with_own_views("seen").await;
    let status = async |path: &str, program| {
        let headers = [("authorization", "Basic owner"), ("user-agent", program)];
        wire::get(&stage.mirror(0), path, &headers).await.status
    };
    let docker = "docker/28.5.2";
    assert_eq!(status(TAG_PATH, docker).await, 200);
    fault.store(502, Ordering::Relaxed);
    wait::until("a digest, which cannot be old, is served", async || {
        status(&path_by_digest(), docker).await == 200
    })
    .await;
    for program in [docker, "containers/5.34.0", "cri-o/1.33.0"] {
        assert_eq!(status(TAG_PATH, program).await, 502, "{program}");
    }
    let last_resort = format!("/last-resort{TAG_PATH}");
    assert_eq!(status(&last_resort, "containerd/v2.2.1").await, 200);
    outage.store(502, Ordering::Relaxed);
    wait::until("the outage is covered", async || {
        status(TAG_PATH, docker).await == 200
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limit_on_one_node_opens_nothing_beyond_seen() {
    let (stage, [(_first, limit), (_second, trouble)]) = nodes_with_own_views("allow").await;
    let path = path_by_digest();
    let way = stage.mirror(0);
    let status = async |login| {
        wire::get(&way, &path, &[("authorization", login)])
            .await
            .status
    };
    assert_eq!(status("Basic owner").await, 200);
    limit.store(503, Ordering::Relaxed);
    wait::until("the owner is covered", async || {
        status("Basic owner").await == 200
    })
    .await;
    assert_eq!(status("Basic stranger").await, 503);
    trouble.store(503, Ordering::Relaxed);
    wait::until("an outage opens it", async || {
        status("Basic stranger").await == 200
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_mirrors_client_is_sent_past_a_dead_cache_only_if_the_registry_takes_its_request() {
    for policy in ["seen", "allow"] {
        past_a_dead_cache(policy).await;
    }
}

async fn past_a_dead_cache(policy: &str) {
    let mut stage = Stage::start(StagePlan::default()).await;
    let (registry, trouble) = troubled_registry(&stage, |it| it.path == "/v2/").await;
    let (cache, cache_trouble) = troubled_registry(&stage, |_| false).await;
    let registries = json!({
        registry.address.to_string(): {"insecure_http": true, "via": cache.url("")},
        cache.address.to_string(): {"insecure_http": true},
    });
    stage
        .restart_all(|config| {
            config["registries"] = registries.clone();
            config["when_registry_down"] = policy.into();
        })
        .await;
    let path = format!("{TAG_PATH}?ns={}", registry.address);
    let status = async || {
        wire::get(&stage.mirror(0), &path, &[("authorization", "Basic a")])
            .await
            .status
    };
    assert_eq!(status().await, 200);
    cache_trouble.store(502, Ordering::Relaxed);
    for (at_registry, expected) in [(0, 502), (429, 502), (500, 200)] {
        trouble.store(at_registry, Ordering::Relaxed);
        tokio::time::sleep(wait::PATIENCE).await;
        assert_eq!(status().await, expected, "{at_registry}");
    }
    trouble.store(0, Ordering::Relaxed);
    cache_trouble.store(HANGS, Ordering::Relaxed);
    tokio::time::sleep(wait::PATIENCE).await;
    assert!(status().await.is_server_error());
    // With nowhere to go and nothing on offer, the client waits for the cache.
    trouble.store(HANGS, Ordering::Relaxed);
    let way = stage.mirror(0);
    let unknown = path.replace("/1?", "/2?");
    let request = wire::get(&way, &unknown, &[("authorization", "Basic a")]);
    assert!(tokio::time::timeout(wait::PATIENCE, request).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_client_that_may_use_only_the_cache_is_served_without_the_registry() {
    let mut stage = Stage::start(StagePlan::default()).await;
    let (registry, _) = troubled_registry(&stage, |_| false).await;
    let (cache, cache_trouble) = troubled_registry(&stage, |_| false).await;
    let registries = json!({
        registry.address.to_string(): {"insecure_http": true, "via": cache.url("")},
        cache.address.to_string(): {"insecure_http": true},
    });
    stage
        .restart_all(|config| config["registries"] = registries.clone())
        .await;
    let path = format!("{TAG_PATH}?ns={}", registry.address);
    let headers = [
        ("authorization", "Basic a"),
        (
            "cache-control",
            darter_common::cache_control::NO_FALLBACK_DIRECTIVE,
        ),
    ];
    for (at, trouble, status) in [(0, 0, 200), (1, 503, 200), (1, 429, 429), (1, HANGS, 200)] {
        cache_trouble.store(trouble, Ordering::Relaxed);
        let reply = wire::get(&stage.mirror(at), &path, &headers).await;
        assert_eq!(reply.status, status, "{trouble}");
    }
    assert_eq!(registry.connections(), 0);
}

/// Returns a token from the realm that the registry's root names.
async fn sign_in(way: &RequestPath, password: &str) -> String {
    let root = wire::get(way, "/v2/", &[]).await;
    let realm: http::Uri = root
        .header("www-authenticate")
        .split('"')
        .nth(1)
        .unwrap()
        .parse()
        .unwrap();
    let path = format!(
        "{}?scope=repository:app:pull&scope=repository:other:pull",
        realm.path()
    );
    wire::token(way, &path, &puller(password).authorization()).await
}

const WRONG_PASSWORD: &str = "Basic eDp5";

/// Returns an `Authorization` that makes the first agent sign in with [`WRONG_PASSWORD`].
pub(crate) fn sealed_password(stage: &Stage, registry: &ScriptedServer) -> String {
    let text = std::fs::read_to_string(stage.agent(0).config_file()).unwrap();
    let config = darter_config::Config::parse("test", &text, std::iter::empty()).unwrap();
    let settings = darter_proxy::settings::proxy(&config).unwrap();
    let sealer = darter_proxy::PasswordSealer::new(&settings).unwrap();
    let server = registry.url("").parse().unwrap();
    let password = WRONG_PASSWORD.parse().unwrap();
    sealer.seal(&server, &password).unwrap()
}

/// Returns a manifest with one layer of this content.
fn image(seen: &SeenRequest, layer: &[u8]) -> ScriptedReply {
    let body = manifest([(&digest("sha256", layer), &layer.to_vec())].into_iter());
    let headers = [
        ("content-type", MANIFEST_TYPE),
        ("docker-content-digest", &digest("sha256", &body)),
    ];
    ScriptedReply::Say(right(seen, &body, &headers))
}

#[tokio::test(start_paused = true)]
async fn an_outage_takes_no_tag_back_to_the_older_image_of_its_cache() {
    let mut stage = Stage::start(StagePlan::default()).await;
    let mut registry = stage.origin(|seen| image(seen, b"new")).await;
    let mut cache = stage.origin(|seen| image(seen, b"old")).await;
    let registries = json!({
        registry.address.to_string(): {"insecure_http": true, "via": cache.url("")},
        cache.address.to_string(): {"insecure_http": true},
    });
    stage
        .restart_all(|config| config["registries"] = registries.clone())
        .await;
    let host = registry.address;
    let status = async |tag| {
        wire::get(
            &stage.mirror(0),
            &format!("/v2/app/manifests/{tag}?ns={host}"),
            &[],
        )
        .await
        .status
    };
    assert_eq!([status("moved").await, status("other").await], [200, 200]);
    cache.stop().await;
    assert_eq!(status("moved").await, 503);
    registry.stop().await;
    assert_eq!([status("moved").await, status("other").await], [503, 200]);
    let why = run(stage.agent(0), &["why", &format!("{host}/app:other")]).await;
    assert!(
        String::from_utf8_lossy(&why.stdout).contains("in its place"),
        "{why:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn under_allow_a_stand_in_token_serves_with_either_service_down_or_back() {
    let overrides =
        json!({"registries": {"{host}": {"insecure_http": true}}, "when_registry_down": "allow"});
    let stage = Stage::start(StagePlan {
        overrides,
        ..StagePlan::default()
    })
    .await;
    let failing = Arc::new(std::sync::Mutex::new("nothing"));
    let prefix = failing.clone();
    let registry = stage.origin(move |seen| {
        let challenge = format!(
            "Bearer realm=\"http://{}/token\"",
            seen.header("host").unwrap()
        );
        ScriptedReply::Say(match seen.header("authorization") {
            _ if seen.path.starts_with(*prefix.lock().unwrap()) => reply(503, &[], b""),
            Some(_) if seen.path.starts_with("/token") => reply(200, &[], br#"{"token": "good"}"#),
            Some("Bearer good") => return image(seen, b"private"),
            _ => reply(401, &[("www-authenticate", &challenge)], b""),
        })
    });
    let registry = registry.await;
    let way = stage.way(0, registry.address);
    for (password, at_sign_in, at_pull) in [
        ("a", "nothing", "nothing"),
        ("b", "/token", "/token"),
        ("c", "/", "nothing"),
    ] {
        *failing.lock().unwrap() = at_sign_in;
        let token = sign_in(&way, password).await;
        *failing.lock().unwrap() = at_pull;
        assert_eq!(
            wire::get(&way, TAG_PATH, &[("authorization", &token)])
                .await
                .status,
            200,
            "{at_sign_in}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_refused_renewal_ends_just_what_the_source_has_refused() {
    let overrides = json!({"registries": {"{host}": {"insecure_http": true}}});
    let stage = Stage::start(StagePlan {
        overrides,
        ..StagePlan::default()
    })
    .await;
    // The paths that are refused once the layer has begun, the status, the tries of the
    // password from then on, and whether the two repositories stay covered.
    for (at, (prefix, status, tries, covered)) in (0..).zip([
        ("/", 401, 2, [false, false]),
        ("/v2/app/", 401, 2, [false, true]),
        ("/", 403, 0, [true, true]),
    ]) {
        let layer = stage.image.layers()[0].read(at..at + MIB);
        let blob = format!("/v2/app/blobs/{}", digest("sha256", &layer));
        let change = Arc::new(AtomicBool::new(false));
        let has_changed = change.clone();
        let registry = stage.origin(move |seen| {
            let host = seen.header("host").unwrap();
            let challenge = format!("Bearer realm=\"http://{host}/token\"");
            let refusal =
                |it| ScriptedReply::Say(reply(it, &[("www-authenticate", &challenge)], b""));
            match seen.header("authorization") {
                _ if has_changed.load(Ordering::Relaxed) && seen.path.starts_with(prefix) => {
                    refusal(status)
                }
                None => refusal(401),
                Some(_) if seen.path.starts_with("/token") => {
                    let body = json!({"token": format!("good{at}")}).to_string();
                    ScriptedReply::Say(reply(200, &[], body.as_bytes()))
                }
                Some(_) if seen.path.contains("manifests") => image(seen, &layer),
                Some(_) => {
                    let mut answer = right(seen, &layer, &[]);
                    answer.truncate(100_000);
                    ScriptedReply::Close(answer)
                }
            }
        });
        let mut registry = registry.await;
        let way = stage.way(0, registry.address);
        let serves = async |token: &str| {
            let headers = [("authorization", token)];
            let app = wire::get(&way, TAG_PATH, &headers).await;
            let other = wire::get(&way, "/v2/other/manifests/1", &headers).await;
            [app.status == 200, other.status == 200]
        };
        let token = sign_in(&way, "a").await;
        assert_eq!(serves(&token).await, [true, true]);
        wait::until("the usual answer is known", async || registry.was_probed()).await;
        let response = wire::get(&way, &blob, &[("authorization", &token)]).await;
        change.store(true, Ordering::Relaxed);
        assert!(response.end().await.cut);
        let password = puller("a").authorization();
        let seen = registry.seen();
        let logins = seen
            .iter()
            .filter(|it| it.header("authorization") == Some(&password));
        assert_eq!(logins.count(), 1 + tries, "{prefix} {status}");
        registry.stop().await;
        let token = sign_in(&way, "a").await;
        assert_eq!(serves(&token).await, covered, "{prefix} {status}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_steers_its_challenge_causes_no_outage() {
    let overrides =
        json!({"registries": {"{host}": {"insecure_http": true}}, "when_registry_down": "allow"});
    let stage = Stage::start(StagePlan {
        overrides,
        ..StagePlan::default()
    })
    .await;
    let dead = stage.origin(|_| ScriptedReply::Say(reply(502, &[], b"")));
    let dead = dead.await.address.to_string();
    let elsewhere = dead.clone();
    let registry = stage.origin(move |seen| {
        let host = match (
            seen.header("x-forwarded-host"),
            seen.header("x-forwarded-proto"),
        ) {
            (None, None) => seen.header("host").unwrap(),
            _ => &elsewhere,
        };
        let challenge = format!("Bearer realm=\"http://{host}/token\"");
        ScriptedReply::Say(match seen.header("authorization") {
            Some(password) if password != WRONG_PASSWORD && seen.path.starts_with("/token") => {
                reply(200, &[], br#"{"token": "good"}"#)
            }
            Some("Bearer good") => return image(seen, b"private"),
            _ => reply(401, &[("www-authenticate", &challenge)], b""),
        })
    });
    let registry = registry.await;
    let way = stage.way(0, registry.address);
    let token = sign_in(&way, "a").await;
    let owner = wire::get(&way, TAG_PATH, &[("authorization", &token)]).await;
    assert_eq!(owner.status, 200);
    let sealed = sealed_password(&stage, &registry);
    for odd in [("x-forwarded-host", &*dead), ("x-forwarded-proto", "http")] {
        assert_eq!(wire::get(&way, TAG_PATH, &[odd]).await.status, 401);
        let stranger = wire::get(&way, TAG_PATH, &[odd, ("authorization", &sealed)]).await;
        assert_ne!(stranger.status, 200, "{odd:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn clients_with_a_header_of_their_own_show_the_token_service_too() {
    let mut stage = Stage::start(StagePlan::default()).await;
    let registry = stage.origin(|seen| {
        let host = seen.header("host").unwrap();
        let challenge = format!("Bearer realm=\"http://{host}/token\"");
        ScriptedReply::Say(if seen.path.starts_with("/token") {
            reply(502, &[], b"")
        } else {
            reply(401, &[("www-authenticate", &challenge)], b"")
        })
    });
    let registry = registry.await;
    let registries = json!({registry.address.to_string(): {"insecure_http": true}});
    stage
        .restart_all(|it| it["registries"] = registries.clone())
        .await;
    let way = stage.way(0, registry.address);
    let own = ("x-team", "ml");
    assert_eq!(wire::get(&way, TAG_PATH, &[own]).await.status, 401);
    let sealed = sealed_password(&stage, &registry);
    wire::get(&way, TAG_PATH, &[own, ("authorization", &sealed)]).await;
    wait::until("the token service is down", async || {
        let outages: serde_json::Value = ask(stage.agent(0), "/api/v1/outages").await;
        outages["sources_down"].to_string().contains("/token")
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_front_end_that_refuses_the_nodes_certificate_is_no_outage() {
    let overrides = json!({"registries": {"{host}": {"insecure_http": true}}});
    let stage = Stage::start(StagePlan {
        overrides,
        ..StagePlan::default()
    })
    .await;
    let (registry, trouble) = troubled_registry(&stage, |_| false).await;
    let way = stage.way(0, registry.address);
    let login = [("authorization", "Basic a")];
    assert_eq!(wire::get(&way, TAG_PATH, &login).await.status, 200);
    wait::until("the usual answer is known", async || registry.was_probed()).await;
    for (status, expected) in [(400, 400), (495, 495), (496, 496), (404, 200)] {
        trouble.store(status, Ordering::Relaxed);
        assert_eq!(wire::get(&way, TAG_PATH, &login).await.status, expected);
    }
}
