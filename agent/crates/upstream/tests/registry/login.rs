//! The agent's own login: whom it serves, what it discloses, and how often it may fail.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use darter_testing::{ScriptedReply, ScriptedServer, SeenRequest, origin, reply, said, upstream};
use darter_upstream::{
    Auth, Credentials, Delegation, Owner, Upstream, UpstreamError, UpstreamRequest,
    UpstreamRequestBody,
};
use futures_util::future::join_all;
use http::{Method, Request, Response};
use hyper::body::Incoming;
use tempfile::NamedTempFile;

/// `robot:right`.
const PASSWORD: &str = "Basic cm9ib3Q6cmlnaHQ=";

const WITH_FILE: Auth = Auth {
    credentials: Credentials::Forwarded,
    may_use_credentials_file: true,
    certificate: None,
};

/// A pull-through cache with one account, and an agent that logs in to it.
struct GuardedCache {
    server: ScriptedServer,
    account: Arc<RobotAccount>,
    file: NamedTempFile,
    upstream: Upstream,
}

#[derive(Default)]
struct RobotAccount {
    failed_logins: AtomicUsize,
    is_expired: AtomicBool,
    /// The status of each request for a token, and of each request with one.
    statuses: Mutex<Option<(u16, u16)>>,
}

impl RobotAccount {
    /// The repository `closed` refuses even the right password.
    fn answer(&self, seen: &SeenRequest, has_tokens: bool) -> Vec<u8> {
        let sent = seen.header("authorization");
        let is_valid = !self.is_expired.load(Ordering::SeqCst);
        let is_right = is_valid && sent == Some(PASSWORD);
        if sent.is_some_and(|it| it.starts_with("Basic")) && !is_right {
            self.failed_logins.fetch_add(1, Ordering::SeqCst);
        }
        match *self.statuses.lock().unwrap() {
            Some((status, _)) if seen.path.starts_with("/token") => return reply(status, &[], b""),
            Some((_, status)) if sent == Some("Bearer t") => return reply(status, &[], b""),
            _ => {}
        }
        if seen.path.starts_with("/token") {
            return reply(if is_right { 200 } else { 401 }, &[], br#"{"token":"t"}"#);
        }
        if (is_right || is_valid && sent == Some("Bearer t")) && !seen.path.contains("/closed/") {
            let session = [("set-cookie", "s=1"), ("x-session", "1"), ("etag", "e")];
            return reply(200, &session, b"content");
        }
        let challenge = if has_tokens {
            format!(
                "Bearer realm=\"http://{}/token\"",
                seen.header("host").unwrap()
            )
        } else {
            "Basic realm=\"r\"".to_owned()
        };
        reply(401, &[("www-authenticate", &challenge)], b"")
    }
}

impl GuardedCache {
    async fn start(has_tokens: bool, password: &str) -> Self {
        let account = Arc::new(RobotAccount::default());
        let shared = account.clone();
        let server = ScriptedServer::start(move |seen| {
            ScriptedReply::Say(said(seen, shared.answer(seen, has_tokens)))
        })
        .await;
        let file = NamedTempFile::new().unwrap();
        std::fs::write(&file, password).unwrap();
        let mut upstream = Arc::into_inner(upstream().0).unwrap();
        let via = server.url("/v2/hub").parse().unwrap();
        upstream
            .add_credentials_file(&via, file.path().to_owned())
            .unwrap();
        Self {
            server,
            account,
            file,
            upstream,
        }
    }

    fn request(&self, repository: &str) -> http::request::Builder {
        Request::get(
            self.server
                .url(&format!("/v2/hub/{repository}/manifests/1")),
        )
    }

    async fn read(&self, repository: &str) -> Result<Response<Incoming>, UpstreamError> {
        let request = self.request(repository).extension(WITH_FILE);
        let request = request.body(UpstreamRequestBody::empty()).unwrap();
        self.upstream.send(request).await
    }

    async fn assert_refuses_many(&self) {
        let names: Vec<String> = (0..20).map(|number| format!("app{number}")).collect();
        for result in join_all(names.iter().map(|name| self.read(name))).await {
            assert!(matches!(result, Err(UpstreamError::CredentialsFile { .. })));
        }
    }

    fn failed_logins(&self) -> usize {
        self.account.failed_logins.load(Ordering::SeqCst)
    }
}

async fn skip(time: Duration) {
    tokio::time::pause();
    tokio::time::advance(time).await;
    tokio::time::resume();
}

#[tokio::test]
async fn a_login_is_used_for_marked_reads_only() {
    let cache = GuardedCache::start(false, "robot:right").await;
    for (request, status) in [
        (cache.request("a").extension(WITH_FILE), 200),
        (cache.request("a"), 401),
        (
            cache.request("a").extension(WITH_FILE).method("DELETE"),
            401,
        ),
        (cache.request("a").extension(WITH_FILE).method("PUT"), 401),
    ] {
        let response = cache
            .upstream
            .send(request.body(UpstreamRequestBody::empty()).unwrap());
        assert_eq!(response.await.unwrap().status(), status);
    }
}

#[tokio::test]
async fn a_redirect_from_another_host_gets_no_login_and_no_challenge() {
    let cache = GuardedCache::start(false, "robot:right").await;
    let blob = cache.server.url("/v2/hub/a/blobs/1");
    let location = blob.clone();
    let other = ScriptedServer::start(move |_| {
        ScriptedReply::Say(reply(307, &[("location", &location)], b""))
    })
    .await;
    for (url, status) in [(blob, 200), (other.url("/v2/a/blobs/1"), 401)] {
        let origin = UpstreamRequest {
            auth: WITH_FILE,
            ..origin(&url, &[])
        };
        let probe = cache
            .upstream
            .request_following_redirects(&Method::GET, &origin, None)
            .await;
        let response = probe.unwrap().response;
        assert_eq!(response.status(), status);
        assert!(!response.headers().contains_key("www-authenticate"));
    }
}

#[tokio::test]
async fn no_session_of_the_login_reaches_the_client() {
    let cache = GuardedCache::start(true, "robot:right").await;
    for _ in 0..2 {
        let response = cache.read("a").await.unwrap();
        let mut names: Vec<&str> = response.headers().keys().map(|it| it.as_str()).collect();
        names.sort_unstable();
        assert_eq!(names, ["content-length", "etag"]);
    }
}

#[tokio::test]
async fn a_client_gets_the_session_only_of_its_own_credentials() {
    for (owner, gets_session) in [
        (Owner::Client, true),
        (Owner::ClientWithHeaders, true),
        (Owner::Node, false),
        (Owner::CredentialProvider, false),
    ] {
        let cache = GuardedCache::start(true, "").await;
        let read = async |repository: &str| {
            let delegation = Delegation::new(owner, Some(PASSWORD.parse().unwrap()));
            let auth = Auth {
                credentials: Credentials::Delegated(delegation),
                ..Auth::default()
            };
            let request = cache.request(repository).extension(auth);
            let request = request.body(UpstreamRequestBody::empty()).unwrap();
            cache.upstream.send(request).await.unwrap()
        };
        let granted = read("a").await;
        assert_eq!(granted.headers()["etag"], "e");
        for name in ["set-cookie", "x-session"] {
            assert_eq!(
                granted.headers().contains_key(name),
                gets_session,
                "{owner:?} {name}"
            );
        }
        let refused = read("closed").await;
        assert!(
            refused.headers().contains_key("www-authenticate"),
            "{owner:?}"
        );
    }
}

#[tokio::test]
async fn a_wrong_password_rests_until_it_changes_or_time_passes() {
    for has_tokens in [false, true] {
        let cache = GuardedCache::start(has_tokens, "robot:wrong").await;
        for expected in [2, 4] {
            cache.assert_refuses_many().await;
            cache.assert_refuses_many().await;
            assert_eq!(cache.failed_logins(), expected);
            skip(Duration::from_secs(300)).await;
        }
        cache.assert_refuses_many().await;
        std::fs::write(&cache.file, "robot:right").unwrap();
        assert_eq!(cache.read("a").await.unwrap().status(), 200);
    }
}

#[tokio::test]
async fn a_new_pull_signs_in_anew_and_only_a_refusal_ends_its_repositorys_token() {
    for (for_token, with_token) in [(401, 200), (401, 429), (503, 200), (404, 200)] {
        let cache = GuardedCache::start(true, "robot:right").await;
        for name in ["a", "b"] {
            cache.read(name).await.unwrap();
        }
        *cache.account.statuses.lock().unwrap() = Some((for_token, with_token));
        skip(Duration::from_secs(10)).await;
        let read_layer = async |name: &str| {
            let request = Request::get(cache.server.url(&format!("/v2/hub/{name}/blobs/1")));
            let request = request.extension(WITH_FILE);
            let request = request.body(UpstreamRequestBody::empty()).unwrap();
            Some(cache.upstream.send(request).await.ok()?.status().as_u16())
        };
        assert_eq!(read_layer("a").await, Some(with_token));
        let error = cache.read("a").await.unwrap_err();
        let is_refused = for_token == 401;
        assert_eq!(
            matches!(error, UpstreamError::CredentialsFile { .. }),
            is_refused
        );
        assert_eq!(read_layer("a").await, (!is_refused).then_some(with_token));
        assert_eq!(read_layer("b").await, Some(with_token));
    }
}

#[tokio::test]
async fn a_burst_of_pulls_tries_an_expired_password_once() {
    for has_tokens in [false, true] {
        let cache = GuardedCache::start(has_tokens, "robot:right").await;
        cache.read("app1").await.unwrap();
        cache.account.is_expired.store(true, Ordering::SeqCst);
        skip(Duration::from_secs(10)).await;
        cache.assert_refuses_many().await;
        assert_eq!(cache.failed_logins(), 2, "one repository and the root");
    }
}

#[tokio::test]
async fn an_expired_password_rests_too() {
    for has_tokens in [false, true] {
        let cache = GuardedCache::start(has_tokens, "robot:right").await;
        for name in ["app1", "app2"] {
            cache.read(name).await.unwrap();
        }
        cache.account.is_expired.store(true, Ordering::SeqCst);
        assert!(cache.read("app1").await.is_err());
        cache.assert_refuses_many().await;
        assert_eq!(cache.failed_logins(), 2);
    }
}

#[tokio::test]
async fn a_closed_repository_does_not_stop_the_login() {
    for has_tokens in [false, true] {
        let cache = GuardedCache::start(has_tokens, "robot:right").await;
        for name in ["a", "b"] {
            assert!(cache.read("closed").await.is_err());
            assert_eq!(cache.read(name).await.unwrap().status(), 200);
        }
    }
}

#[tokio::test]
async fn a_mistyped_name_does_not_stop_the_login_where_the_root_is_open() {
    let mut cache = GuardedCache::start(true, "robot:right").await;
    cache.server = ScriptedServer::start(|seen| {
        let host = seen.header("host").unwrap();
        let name = seen.path.split('/').nth(3).unwrap_or_default();
        let challenge = format!("Bearer realm=\"http://{host}/token\",scope=\"{name}\"");
        ScriptedReply::Say(match seen.path.as_str() {
            "/token?scope=typo" => reply(403, &[], b""),
            path if path.starts_with("/token") => reply(200, &[], br#"{"token":"t"}"#),
            path if path == "/v2/" || seen.header("authorization").is_some() => {
                reply(200, &[], b"")
            }
            _ => reply(401, &[("www-authenticate", &challenge)], b""),
        })
    })
    .await;
    let via = cache.server.url("/v2/hub");
    let file = cache.file.path().to_owned();
    cache
        .upstream
        .add_credentials_file(&via.parse().unwrap(), file)
        .unwrap();
    for name in ["a", "b"] {
        assert!(cache.read("typo").await.is_err());
        assert_eq!(cache.read(name).await.unwrap().status(), 200);
    }
}

#[tokio::test]
async fn the_nodes_login_takes_a_public_manifest_without_signing_in() {
    let server = ScriptedServer::start(|seen| {
        ScriptedReply::Say(match seen.path.as_str() {
            "/v2/" => reply(401, &[("www-authenticate", "Basic realm=\"r\"")], b""),
            _ => reply(200, &[], b"content"),
        })
    })
    .await;
    let delegation = Delegation::new(Owner::Node, Some(PASSWORD.parse().unwrap()));
    let request = Request::get(server.url("/v2/a/manifests/1")).extension(Auth {
        credentials: Credentials::Delegated(delegation),
        ..Auth::default()
    });
    let request = request.body(UpstreamRequestBody::empty()).unwrap();
    assert_eq!(upstream().0.send(request).await.unwrap().status(), 200);
    assert_eq!(server.seen().len(), 1);
}
