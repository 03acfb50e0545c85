//! `/hf` and `/pypi`: where credentials go, which version is served, and who may use them.
//!
//! The fixture's forward proxy leads every host name to a server of the test.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darter_config::{Config, RuleConfig};
use darter_testing::{ScriptedReply, SeenRequest};
use darter_upstream::ConnectionPolicy;
use http_body_util::BodyExt as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::support::{
    BLOB_LENGTH, ProxySetup, RecordingRegistry, RunningProxy, answer, bound_clock_jumps, hello,
    request,
};
use crate::client_request::Item;
use crate::endpoint::parser::{EndpointKind, Target};
use crate::identify::logins::LoginOwners;
use crate::settings::EndpointSettings;
use crate::{hub, index};

const LOGIN: (&str, &str) = ("authorization", "Basic bWU6cHc=");

pub(super) async fn endpoints(server: &RecordingRegistry, host: &str) -> RunningProxy {
    endpoints_setup(server, host, true).start().await
}

/// Sets up a proxy whose hub and index are at `host`. It mirrors `registry.example`.
pub(super) fn endpoints_setup(
    server: &RecordingRegistry,
    host: &str,
    is_url_configured: bool,
) -> ProxySetup {
    let mut setup = ProxySetup::of(server);
    for host in [host, "files.example"] {
        setup
            .hosts
            .insert(format!("{host}:80"), server.server.address);
    }
    let plain = ConnectionPolicy {
        insecure_http: true,
        ..ConnectionPolicy::default()
    };
    setup.policies.push(("files.example", plain));
    let url = format!("http://{host}/base").parse().unwrap();
    let settings = EndpointSettings {
        url,
        is_url_configured,
    };
    setup.settings.endpoints = vec![
        (hub::paths::ENDPOINT, settings.clone()),
        (index::paths::ENDPOINT, settings),
    ];
    setup
}

/// A hub whose only file holds the number of `version`, for clients with a session. Version 0 is a
/// deleted file, 8 a refusal and 9 an outage.
async fn moving_hub(version: Arc<AtomicU8>) -> RecordingRegistry {
    RecordingRegistry::start(None, move |seen| {
        if seen.is_probe() && version.load(Ordering::SeqCst) != 9 {
            return ScriptedReply::Say(answer(seen, 401, &[], b""));
        }
        let version = version.load(Ordering::SeqCst).to_string();
        let pinned = seen.path.split('/').find(|it| it.len() == 40);
        let commit = pinned.map_or_else(|| version.repeat(40), str::to_owned);
        let headers = [("x-repo-commit", commit.as_str()), ("etag", &commit)];
        ScriptedReply::Say(match version.as_str() {
            "9" => answer(seen, 503, &[], b""),
            "8" => answer(seen, 403, &[], b""),
            _ if seen.header("x-session-id").is_none() => answer(seen, 401, &[], b"sign in"),
            _ if seen.header("if-none-match").is_some() => answer(seen, 304, &headers, b""),
            "0" => answer(seen, 404, &[("x-error-code", "EntryNotFound")], b""),
            _ => answer(seen, 200, &headers, &commit.as_bytes()[..1]),
        })
    })
    .await
}

#[tokio::test]
async fn a_package_host_gets_no_credentials_and_no_writes() {
    let server = RecordingRegistry::start(None, hello).await;
    let proxy = endpoints(&server, "index.example").await;
    let secrets = [LOGIN, ("cookie", "s=1"), ("x-anything", "1")];
    for method in ["GET", "HEAD"] {
        for (host, count) in [("files.example", 0), ("index.example", 3)] {
            let path = format!("/pypi/files/{host}/a.whl");
            assert_eq!(
                proxy.send(request(method, &path, &secrets)).await.status(),
                200
            );
            for seen in server.take() {
                let sent = secrets
                    .iter()
                    .filter(|(name, _)| seen.header(name).is_some());
                assert_eq!(sent.count(), count, "{method} {host}");
            }
        }
    }
    for (method, path, status) in [
        ("DELETE", "/pypi/files/index.example/v2/a/manifests/1", 405),
        ("DELETE", "/pypi/%2e%2e/v2/a/manifests/1", 400),
        ("GET", "/hf/../v2/a/manifests/1", 400),
    ] {
        assert_eq!(
            proxy.send(request(method, path, &[])).await.status(),
            status
        );
    }
    assert!(server.take().is_empty());
}

#[tokio::test]
async fn no_source_gets_a_meshs_headers_and_links_keep_the_clients_scheme() {
    let server = RecordingRegistry::start(None, |seen| {
        let page = b"<a href=\"/a.whl\">a.whl</a>";
        ScriptedReply::Say(answer(seen, 200, &[("content-type", "text/html")], page))
    })
    .await;
    let proxy = endpoints(&server, "index.example").await;
    let pods = proxy.for_pods().await;
    let added = [
        ("x-envoy-peer-metadata-id", "sidecar~10.244.0.7~app.serving"),
        ("x-forwarded-for", "10.244.0.7"),
        ("x-forwarded-proto", "https"),
    ];
    for (port, path) in [
        (&proxy, "/v2/a/tags/list"),
        (&proxy, "/hf/api/whoami"),
        (&pods, "/hf/api/whoami"),
        (&pods, "/pypi/simple/a/"),
    ] {
        let (head, body) = port.get(path, &added).await;
        assert_eq!(head.status, 200, "{path}");
        let seen = server.one();
        assert!(added.iter().all(|(name, _)| seen.header(name).is_none()));
        let body = String::from_utf8_lossy(&body);
        assert_eq!(
            body.contains("https://"),
            path.starts_with("/pypi"),
            "{body}"
        );
    }
}

#[tokio::test]
async fn public_hosts_get_no_login_that_was_meant_for_another() {
    let server = RecordingRegistry::start(None, hello).await;
    let token = format!("Basic {}", STANDARD.encode("me:hf_token"));
    for (host, path, authorization, is_sent) in [
        ("huggingface.co", "/hf/api/whoami", LOGIN.1, false),
        ("huggingface.co", "/hf/api/whoami", "Bearer t", true),
        ("huggingface.co", "/hf/api/whoami", &token, true),
        ("pypi.org", "/pypi/simple/a/", LOGIN.1, false),
        ("private.example", "/hf/api/whoami", LOGIN.1, true),
        ("private.example", "/pypi/simple/a/", LOGIN.1, true),
    ] {
        let proxy = endpoints(&server, host).await;
        proxy.get(path, &[(LOGIN.0, authorization)]).await;
        assert_eq!(
            server.one().header(LOGIN.0).is_some(),
            is_sent,
            "{host} {authorization}"
        );
    }
}

#[tokio::test]
async fn default_endpoints_yield_to_a_mirror_that_is_named() {
    let server = RecordingRegistry::start(None, hello).await;
    for (is_explicit, has_remote, way, host) in [
        (true, true, "path", "default.example"),
        (false, false, "path", "default.example"),
        (false, true, "path", "registry.example"),
        (false, false, "ns", "files.example"),
        (false, false, "port", "files.example"),
    ] {
        let mut setup = endpoints_setup(&server, "default.example", is_explicit);
        setup.settings.mirror.is_remote_explicit = has_remote;
        let mut proxy = setup.start().await;
        if way == "port" {
            proxy = proxy.mirror_of("http://files.example").await;
        }
        for path in ["/hf/api/a", "/pypi/simple/a/"] {
            let query = if way == "ns" { "?ns=files.example" } else { "" };
            proxy.get(&format!("{path}{query}"), &[LOGIN]).await;
            assert_eq!(server.one().header("host"), Some(host), "{way} {path}");
        }
    }
}

#[tokio::test]
async fn web_pages_can_neither_use_the_agent_nor_run_from_it() {
    let page = |seen: &SeenRequest| {
        let headers = [
            ("content-type", "text/html"),
            ("access-control-allow-origin", "*"),
        ];
        ScriptedReply::Say(answer(seen, 200, &headers, b"<script></script>"))
    };
    let server = RecordingRegistry::start(None, page).await;
    let proxy = endpoints(&server, "index.example").await;
    for path in [
        "/page.html",
        "/hf/page.html",
        "/pypi/files/files.example/page.html",
    ] {
        for site in ["cross-site", "same-site", "same-origin"] {
            let (head, _) = proxy.get(path, &[("sec-fetch-site", site)]).await;
            assert_eq!((head.status.as_u16(), server.take().len()), (403, 0));
        }
        let (head, _) = proxy.get(path, &[("sec-fetch-site", "none")]).await;
        assert_eq!(head.status, 200);
        assert_eq!(head.headers["content-security-policy"], "sandbox");
        assert!(!head.headers.contains_key("access-control-allow-origin"));
        server.take();
    }
    // A page that a browser loads through its proxy has its own origin.
    let (head, _) = proxy
        .get(
            "http://registry.example/page.html",
            &[("sec-fetch-site", "cross-site")],
        )
        .await;
    assert!(head.status == 200 && !head.headers.contains_key("content-security-policy"));
}

#[tokio::test(start_paused = true)]
async fn a_download_stays_at_its_commit_and_a_branch_is_never_stale() {
    bound_clock_jumps();
    let version = Arc::new(AtomicU8::new(1));
    let server = moving_hub(version.clone()).await;
    let proxy = endpoints(&server, "hub.example").await;
    let main = "/hf/o/m/resolve/main/w";
    let [alice, bob] = ["alice", "bob"].map(|name| [("x-session-id", name)]);
    let client = [alice[0], ("user-agent", "hf_hub/0.36.0")];
    let redirect = proxy.send(request("HEAD", main, &client)).await;
    let pinned = redirect.headers()["location"].to_str().unwrap();
    assert!(redirect.status() == 307 && pinned.starts_with("/hf/"));
    for (at_hub, path, client, status, body) in [
        (1, pinned, &[][..], 401, ""),
        (2, pinned, &alice, 200, "1"),
        (2, main, &alice, 200, "2"),
        (3, main, &bob, 200, "3"),
    ] {
        version.store(at_hub, Ordering::SeqCst);
        let (head, received) = proxy.get(path, client).await;
        assert_eq!(
            (head.status.as_u16(), &received[..]),
            (status, body.as_bytes())
        );
    }
    // An outage revives neither the version that bob saw replaced, nor a deleted file.
    for (at_hub, client, commit) in [
        (9, alice, Some(b'3')),
        (9, bob, Some(b'3')),
        (0, alice, None),
        (9, bob, None),
    ] {
        version.store(at_hub, Ordering::SeqCst);
        let described = proxy.send(request("HEAD", main, &client)).await;
        let named = described
            .headers()
            .get("x-repo-commit")
            .filter(|_| described.status() == 200);
        assert_eq!(named.map(|it| it.as_bytes()[0]), commit);
    }
}

#[tokio::test]
async fn a_hub_path_with_dot_segments_joins_no_task() {
    let tag = "ab".repeat(32);
    let bytes = vec![0; 100 * BLOB_LENGTH as usize];
    let file = move |seen: &SeenRequest| {
        let headers = [("x-linked-etag", &*tag), ("x-linked-size", "150000")];
        ScriptedReply::Say(answer(seen, 200, &headers, &bytes))
    };
    let server = RecordingRegistry::start(None, file).await;
    let proxy = endpoints(&server, "hub.example").await;
    for up in ["..", "%2E%2e"] {
        let path = format!("/hf/alice/m/resolve/{up}/{up}/{up}/bob/m/resolve/main/w");
        proxy.send(request("GET", &path, &[])).await;
        assert_eq!(server.take().last().unwrap().method, "GET");
    }
    assert_eq!(proxy.opened(), 0);
}

#[tokio::test]
async fn an_index_page_is_passed_on_before_it_has_ended() {
    for (kind, start) in [
        ("text/html", r#"<a href="/a-1.whl">a</a>"#),
        ("application/json", r#"{"files":[{"url":"/a-1.whl"},"#),
    ] {
        let endless = move |seen: &SeenRequest| {
            let headers = [("content-type", kind), ("content-length", "30000000")];
            ScriptedReply::Hang(answer(seen, 200, &headers, start.as_bytes()))
        };
        let server = RecordingRegistry::start(None, endless).await;
        let proxy = endpoints(&server, "index.example").await;
        let mut page = proxy.send(request("GET", "/pypi/simple/a/", &[])).await;
        let first = page.frame().await.unwrap().unwrap().into_data().unwrap();
        let first = String::from_utf8_lossy(&first);
        assert!(
            first.contains("http://localhost/pypi/files/index.example/a-1.whl"),
            "{first}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn what_the_hub_api_takes_back_is_not_served_in_an_outage() {
    bound_clock_jumps();
    let version = Arc::new(AtomicU8::new(1));
    let server = moving_hub(version.clone()).await;
    let proxy = endpoints(&server, "hub.example").await;
    let main = "/hf/o/m/resolve/main/w";
    let alice = [("x-session-id", "alice")];
    for (at_hub, call, expected) in [
        (1, "/hf/api/models/o/m", Some('1')),
        (2, "/hf/api/models/o/m/revision/main", None),
        (8, "/hf/api/models/o/m2", Some('1')),
        (8, "/hf/api/models/o/m/xet-write-token/main", Some('1')),
        (8, "/hf/api/models/o/m/tree/main", None),
    ] {
        for (at_hub, path) in [(1, main), (at_hub, call)] {
            version.store(at_hub, Ordering::SeqCst);
            proxy.get(path, &alice).await;
        }
        version.store(9, Ordering::SeqCst);
        let described = proxy.send(request("HEAD", main, &alice)).await;
        let commit = described.headers().get("x-repo-commit");
        assert_eq!(
            commit.map(|it| char::from(it.as_bytes()[0])),
            expected,
            "{call}"
        );
    }
}

#[tokio::test]
async fn a_package_host_that_wants_a_login_is_left_to_the_client() {
    let challenge = |seen: &SeenRequest| ScriptedReply::Say(answer(seen, 401, &[], b""));
    let server = RecordingRegistry::start(None, challenge).await;
    let proxy = endpoints(&server, "index.example").await;
    let (head, _) = proxy.get("/pypi/files/files.example/a.whl", &[LOGIN]).await;
    assert_eq!(head.status, 307);
    assert_eq!(head.headers["location"], "https://files.example/a.whl");
}

#[tokio::test]
async fn a_cut_page_does_not_look_complete_over_http_1_0() {
    let cut = |seen: &SeenRequest| {
        let headers = [("content-type", "text/html"), ("content-length", "100")];
        ScriptedReply::Close(answer(seen, 200, &headers, b"<a href='a'>a</a>"))
    };
    let server = RecordingRegistry::start(None, cut).await;
    let proxy = endpoints(&server, "index.example").await;
    let mut stream = proxy.dial().await;
    let request = b"GET /pypi/simple/a/ HTTP/1.0\r\nHost: localhost\r\n\r\n";
    stream.write_all(request).await.unwrap();
    let error = stream.read_to_end(&mut Vec::new()).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn one_clients_304_is_not_an_empty_file_for_the_next() {
    let server = moving_hub(Arc::new(AtomicU8::new(1))).await;
    let proxy = endpoints(&server, "hub.example").await;
    let path = format!("/hf/o/m/resolve/{}/w", "1".repeat(40));
    let alice = ("x-session-id", "a");
    let (head, _) = proxy.get(&path, &[alice, ("if-none-match", "*")]).await;
    assert_eq!(head.status, 304);
    let described = proxy.send(request("HEAD", &path, &[alice])).await;
    assert_eq!(described.headers()["content-length"], "1");
}

#[tokio::test]
async fn a_download_is_pinned_on_every_way_in() {
    let server = moving_hub(Arc::new(AtomicU8::new(1))).await;
    let mut setup = endpoints_setup(&server, "registry.example", true);
    setup.settings.rules = vec![RuleConfig {
        regex: "/resolve/".parse().unwrap(),
        direct: false,
        use_https: false,
        replacement_host: None,
        ignored_query_params: None,
    }];
    let proxy = setup.start().await;
    let wget = [("x-session-id", "a"), ("user-agent", "Wget/1.21")];
    let renamed = [
        wget[0],
        ("x-amzn-trace-id", "1"),
        ("accept-encoding", "identity"),
    ];
    for (method, start, client) in [
        ("GET", "/hf", &wget[..]),
        ("GET", "/base", &wget),
        ("GET", "http://registry.example/base", &wget),
        ("HEAD", "/hf", &renamed),
    ] {
        let url = |revision: &str| format!("{start}/o/m/resolve/{revision}/w");
        let redirect = proxy.send(request(method, &url("main"), client)).await;
        let pinned = url(&"1".repeat(40)).replace("http://registry.example", "");
        assert_eq!(redirect.headers()["location"], pinned);
    }
}

#[tokio::test]
async fn a_further_endpoint_gets_its_own_parser() {
    const GO: EndpointKind = EndpointKind {
        prefix: "/go",
        config_key: "endpoints.go",
        upstream_url: |_| None,
        parse: |endpoint, request| {
            let path = format!("/modules{}", request.path);
            let url = endpoint.upstream_url(&path, request.query)?;
            Ok(Target {
                item: Item::Other,
                url,
            })
        },
    };
    let server = RecordingRegistry::start(None, hello).await;
    let mut setup = endpoints_setup(&server, "index.example", true);
    let settings = EndpointSettings {
        url: "http://index.example/base".parse().unwrap(),
        is_url_configured: true,
    };
    setup.settings.endpoints.push((GO, settings));
    let proxy = setup.start().await;
    // The index's parser would take this path for a package on another host.
    let response = proxy
        .send(request("GET", "/go/files/files.example/a", &[]))
        .await;
    assert_eq!(response.status(), 200);
    let paths: Vec<String> = server.take().into_iter().map(|seen| seen.path).collect();
    assert_eq!(paths, ["/base/modules/files/files.example/a"]);
}

#[tokio::test]
async fn a_login_for_one_name_of_the_agent_reaches_one_source() {
    let server = RecordingRegistry::start(None, hello).await;
    let mut setup = endpoints_setup(&server, "hub.example", true);
    let address = server.server.address;
    setup.hosts.insert("index.example:80".into(), address);
    setup.settings.endpoints[1].1.url = "http://index.example".parse().unwrap();
    let text = "endpoints: {hf: 'http://hub.example', pypi: 'http://index.example'}";
    let config = Config::parse("f.yaml", text, std::iter::empty()).unwrap();
    setup.settings.login_owners = LoginOwners::new(&config);
    let proxy = setup.start().await;
    let is_sent = async |proxy: &RunningProxy, path, headers: [(&str, &str); 2]| {
        let (head, _) = proxy.get(path, &headers).await;
        assert_eq!(head.status, 200, "{path} {headers:?}");
        server.one().header(LOGIN.0).is_some()
    };
    let [by_address, by_name] = ["127.0.0.1", "localhost"].map(|name| ("host", name));
    assert!(is_sent(&proxy, "/pypi/simple/a/", [LOGIN, by_address]).await);
    assert!(is_sent(&proxy, "/hf/api/whoami", [LOGIN, by_name]).await);
    assert!(!is_sent(&proxy, "/hf/api/whoami", [LOGIN, by_address]).await);
    let token = ("authorization", "Bearer t");
    assert!(is_sent(&proxy, "/hf/api/whoami", [token, by_address]).await);
    let (head, _) = proxy.get("/pypi/simple/a/", &[LOGIN, by_name]).await;
    assert_eq!((head.status.as_u16(), server.take().len()), (400, 0));

    let port = proxy.mirror_of("http://files.example").await;
    assert!(!is_sent(&port, "/a.json", [LOGIN, by_address]).await);
    assert!(is_sent(&port, "/a.json", [LOGIN, ("user-agent", "npm/10.9.0")]).await);
}
