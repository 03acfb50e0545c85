//! Mirror requests: which registry they reach, and how URLs in responses are rewritten.

use darter_config::WhenRegistryDown;
use darter_testing::{ScriptedReply, SeenRequest, reply};
use darter_upstream::resolve_location;
use http::StatusCode;
use http::header::{AUTHORIZATION, LOCATION, USER_AGENT};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::support::{ProxySetup, RecordingRegistry, RunningProxy, blob_path, bound_clock_jumps};
use crate::settings::MirrorSettings;

/// The header that scripts a registry's responses: the status and `Location` of each hop, in order.
/// It does not count as a credential, so clients share connections to the registry.
const HOPS: &str = "x-request-id";

/// The agent leaves the redirects of a conditional request to its client.
const CONDITION: (&str, &str) = ("if-none-match", "\"1\"");

/// Redirects as scripted, then sends a challenge with b.example as its token server.
fn redirecting(seen: &SeenRequest) -> ScriptedReply {
    let link = ("link", "</v2/p/x/tags/list?last=1&n=1>; rel=\"next\"");
    let hop = seen
        .header(HOPS)
        .and_then(|hops| hops.split('|').next()?.split_once(' '));
    ScriptedReply::Say(match hop {
        Some((status, location)) => reply(
            status.parse().unwrap(),
            &[link, ("location", location)],
            b"",
        ),
        None => reply(
            401,
            &[
                link,
                (
                    "www-authenticate",
                    "Bearer realm=\"http://b.example/token\"",
                ),
            ],
            b"",
        ),
    })
}

/// Starts the registries a.example and b.example. The latter also serves another port of the
/// former.
async fn two_registries() -> (RecordingRegistry, RecordingRegistry) {
    (
        RecordingRegistry::start(None, redirecting).await,
        RecordingRegistry::start(None, redirecting).await,
    )
}

/// Starts an agent whose default remote is b.example. `explicit` means that the operator set it
/// explicitly.
async fn agent(a: &RecordingRegistry, b: &RecordingRegistry, explicit: bool) -> RunningProxy {
    let mut setup = ProxySetup::of(b);
    let via = ["a.example", "b.example"].map(|host| {
        (
            host.parse().unwrap(),
            format!("http://{host}/v2").parse().unwrap(),
        )
    });
    let remote = Some("http://b.example".to_owned());
    setup.settings.mirror = MirrorSettings {
        remote,
        is_remote_explicit: explicit,
        via: via.into(),
        ..setup.settings.mirror
    };
    for (host, registry) in [
        ("a.example:80", a),
        ("b.example:80", b),
        ("a.example:8080", b),
    ] {
        setup.hosts.insert(host.into(), registry.server.address);
    }
    setup.start().await
}

#[tokio::test]
async fn rewritten_urls_keep_their_registry() {
    let (a, b) = two_registries().await;
    let proxy = agent(&a, &b, false).await;
    for (location, expected) in [
        (
            "/v2/p/library/x/manifests/1",
            "/v2/p/library/x/manifests/1?ns=a.example",
        ),
        (
            "http://a.example/v2/x/blobs/y?sig=1",
            "/v2/x/blobs/y?sig=1&ns=a.example",
        ),
        ("2", "/v2/p/x/manifests/2?ns=a.example"),
        ("/login", "http://a.example/login"),
        ("http://a.example:8080/v2/x", "http://a.example:8080/v2/x"),
        ("//b.example/v2/x", "http://b.example/v2/x"),
        ("/v2/x?ns=b.example", "http://a.example/v2/x?ns=b.example"),
        (
            "https://storage.example/x?s=1&t=2",
            "https://storage.example/x?s=1&t=2",
        ),
    ] {
        let hop = format!("307 {location}");
        let path = "/v2/p/x/manifests/1?ns=a.example";
        let (head, _) = proxy.get(path, &[(HOPS, &hop), CONDITION]).await;
        assert_eq!(
            (head.status, &head.headers[LOCATION]),
            (StatusCode::TEMPORARY_REDIRECT, &expected.parse().unwrap())
        );
        assert_eq!(
            head.headers["link"],
            "</v2/p/x/tags/list?last=1&n=1&ns=a.example>; rel=\"next\""
        );
    }
    let (head, _) = proxy
        .get(
            "/v2/p/x/manifests/1?ns=a.example",
            &[(HOPS, "307 http://"), CONDITION],
        )
        .await;
    assert!(
        !head.headers.contains_key(LOCATION),
        "a client would read it in another way"
    );
    assert_eq!((a.take().len(), b.take().len()), (9, 0));
}

/// Follows redirects like containerd and Go, sending credentials only to the original host. Returns
/// the number of requests to the agent.
async fn follow(
    proxy: &RunningProxy,
    path: String,
    secret: &str,
    client: &str,
    mut hops: Vec<String>,
) -> usize {
    let agent = "http://agent.example";
    let mut path = path;
    let mut requests = 0;
    loop {
        let script = hops.join("|");
        let mut headers = vec![
            (AUTHORIZATION.as_str(), secret),
            (USER_AGENT.as_str(), client),
        ];
        headers.extend((!script.is_empty()).then_some((HOPS, script.as_str())));
        let (head, _) = proxy.get(&path, &headers).await;
        requests += 1;
        let location = head
            .headers
            .get(LOCATION)
            .filter(|_| head.status.is_redirection());
        let Some(location) = location.and_then(|location| location.to_str().ok()) else {
            return requests;
        };
        let url = resolve_location(&format!("{agent}{path}").parse().unwrap(), location)
            .unwrap()
            .to_string();
        match url.strip_prefix(agent) {
            Some(next) => path = next.to_owned(),
            None => return requests,
        }
        hops.remove(0);
    }
}

// S25.
#[tokio::test]
async fn no_registry_sees_credentials_of_another() {
    const SEED: u64 = 22;
    const LOCATIONS: [&str; 15] = [
        "/v2/p/library/x/manifests/1",
        "/v2/",
        "/",
        "other",
        "?n=1",
        "../y",
        "//b.example/v2/x/manifests/1",
        "http://a.example/v2/x/manifests/1",
        "http://b.example/v2/x/manifests/1",
        "http://a.example:8080/v2/x/manifests/1",
        "https://a.example/v2/x/manifests/1",
        "http://A.example/v2/x/manifests/1?ns=b.example",
        "/v2/x/manifests/1?ns=b.example",
        "/v2/x/manifests/1?ns=a.example",
        "http://",
    ];
    const PATHS: [&str; 4] = [
        "/v2/",
        "/v2/p/x/manifests/1",
        "/v2/x/tags/list",
        "/v2/x/blobs/uploads/1",
    ];
    const CLIENTS: [&str; 5] = [
        "containerd/v2.1.4",
        "containers/5.23",
        "soci",
        "buildkit/v0.32",
        "docker/29.1.0 go/go1.25.1",
    ];
    let (a, b) = two_registries().await;
    let default = agent(&a, &b, false).await;
    let explicit = agent(&a, &b, true).await;
    let mirror_of_a = default.mirror_of("http://a.example").await;
    let mut random = StdRng::seed_from_u64(SEED);
    let mut pick = |among: &[&'static str]| among[random.random_range(0..among.len())];
    let mut exchanges = 0;
    let mut followed = 0;
    let planned = if darter_testing::is_long_run() {
        10_000
    } else {
        1000
    };
    while exchanges < planned {
        let hops: Vec<String> = (0..pick(&["", "1", "12", "123"]).len())
            .map(|_| {
                format!(
                    "{} {}",
                    pick(&["301", "302", "303", "307", "308", "201"]),
                    pick(&LOCATIONS)
                )
            })
            .collect();
        let path = pick(&PATHS).to_owned();
        let client = pick(&CLIENTS);
        let (proxy, host, path) =
            match pick(&["a.example", "b.example", "its port", "chosen", "default"]) {
                "its port" => (&mirror_of_a, "a.example", path),
                "chosen" => (&explicit, "b.example", path),
                "default" if client.starts_with("docker/") => (&default, "b.example", path),
                "default" => {
                    let (head, body) = default
                        .get(
                            &path,
                            &[("authorization", "anybody"), ("user-agent", client)],
                        )
                        .await;
                    assert_eq!(head.status, StatusCode::BAD_REQUEST);
                    assert!(
                        String::from_utf8_lossy(&body).contains("registry_mirror.remote"),
                        "{body:?}"
                    );
                    continue;
                }
                host => (&default, host, format!("{path}?ns={host}")),
            };
        let requests = follow(proxy, path, host, client, hops).await;
        exchanges += requests;
        followed += requests - 1;
    }
    assert!(
        followed > planned / 10,
        "{followed} redirects were followed"
    );
    for (registry, own) in [(a, "a.example"), (b, "b.example")] {
        let seen = registry.take();
        assert!(
            seen.len() > planned / 3,
            "{own} was asked {} times",
            seen.len()
        );
        for seen in seen {
            // The agent follows a manifest's redirect to another server without credentials.
            let sent = seen.header("authorization");
            assert!(sent.is_none_or(|it| it == own), "seed {SEED}: {seen:?}");
        }
    }
}

/// Requires a password for every request.
fn password_protected(seen: &SeenRequest) -> ScriptedReply {
    ScriptedReply::Say(match seen.header("authorization") {
        Some(_) => reply(200, &[], b""),
        None => reply(401, &[("www-authenticate", "Basic realm=\"r\"")], b""),
    })
}

/// Requires a token scoped to the requested path.
fn tokens(seen: &SeenRequest) -> ScriptedReply {
    let challenge = format!("{TOKENS},scope=\"repository:{}:pull\"", seen.path);
    ScriptedReply::Say(reply(401, &[("www-authenticate", &challenge)], b""))
}

const TOKENS: &str = "Bearer realm=\"https://auth.example/token\",service=\"r\"";

fn open(_: &SeenRequest) -> ScriptedReply {
    ScriptedReply::Say(reply(200, &[], b"{}"))
}

#[tokio::test(start_paused = true)]
async fn challenges_are_replayed_during_an_outage() {
    bound_clock_jumps();
    use StatusCode as Status;
    let basic = Some("Basic realm=\"r\"");
    let cases = [
        (
            password_protected as fn(&SeenRequest) -> _,
            WhenRegistryDown::Seen,
            Status::UNAUTHORIZED,
            Status::UNAUTHORIZED,
            basic,
        ),
        (
            password_protected,
            WhenRegistryDown::Deny,
            Status::SERVICE_UNAVAILABLE,
            Status::SERVICE_UNAVAILABLE,
            None,
        ),
        (
            open,
            WhenRegistryDown::Seen,
            Status::OK,
            Status::UNAUTHORIZED,
            None,
        ),
        // The blob is in a different repository from the one in the original challenge.
        (
            tokens,
            WhenRegistryDown::Seen,
            Status::UNAUTHORIZED,
            Status::UNAUTHORIZED,
            Some(TOKENS),
        ),
        // The token server may be down too.
        (
            tokens,
            WhenRegistryDown::Allow,
            Status::UNAUTHORIZED,
            Status::SERVICE_UNAVAILABLE,
            Some("Bearer realm=\"http://localhost"),
        ),
    ];
    for (answers, when_registry_down, root, blob, challenge) in cases {
        let mut registry = RecordingRegistry::start(None, answers).await;
        let mut setup = ProxySetup {
            granted: false,
            ..ProxySetup::of(&registry)
        };
        setup.settings.when_registry_down = when_registry_down.into();
        let proxy = setup.start().await;
        proxy.get("/v2/", &[]).await;
        registry.server.stop().await;
        let (again, _) = proxy.get("/v2/", &[]).await;
        let replayed = again
            .headers
            .get("www-authenticate")
            .and_then(|it| it.to_str().unwrap().split(crate::realm::REALM_PATH).next());
        assert_eq!(
            (again.status, replayed),
            (root, challenge),
            "{when_registry_down:?}"
        );
        let path = blob_path().replace("0101", "0202");
        // No login could help before the repository has accepted one.
        assert_eq!(proxy.get(&path, &[]).await.0.status, 503);
        let alice = [("authorization", "Basic alice")];
        proxy.grant("http://registry.example:80", "library/busybox", &alice);
        assert_eq!(proxy.get(&path, &[]).await.0.status, blob);
        assert_eq!(
            proxy
                .get(&path, &[("authorization", "Basic x")])
                .await
                .0
                .status,
            Status::SERVICE_UNAVAILABLE
        );
    }
}
