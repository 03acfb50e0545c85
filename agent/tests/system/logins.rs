//! Logins during an outage: on any node, after restarts, and only for those whom the registry has
//! let in.

mod before;
mod forecast;
mod rotated;
mod shown;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darter_common::image::OCI_MANIFEST;
use darter_testing::{
    FakeRegistry, ScriptedReply, ScriptedServer, SeenRequest, digest, reply, said,
};
use http::{Method, Uri};
use serde_json::{Value, json};

use crate::stage::{KIB, LocalLog, Stage, StagePlan, run};
use crate::wait;
use crate::wire::{self, RequestPath, StreamingReply};

const ALICE: Option<&str> = Some("alice:first-secret");
const BOB: Option<&str> = Some("bob:second-secret");
const WRONG: Option<&str> = Some("alice:guess");
const NOBODY: Option<&str> = None;

/// A registry and its token service, whose tokens are opaque. Repositories that begin with `basic`
/// take a password instead.
#[derive(Default)]
struct LoginRegistry {
    realm: String,
    content: FakeRegistry,
    /// The repositories with the logins that may read them. The empty login is anybody's.
    readers: BTreeSet<(String, String)>,
    /// The login behind each valid token.
    tokens: BTreeMap<String, String>,
    issued: usize,
    is_down: bool,
    are_tokens_down: bool,
    /// Whether both leave every request waiting.
    hangs: bool,
    /// Whether it closes the connection without a response, except at its root.
    drops_repositories: bool,
    /// Whether an agent has probed the token service.
    was_probed: bool,
    /// Whether all accounts are disabled as in Harbor, which then gives a scope an anonymous token.
    has_no_users: bool,
    /// Whether each login gets the same token every time.
    has_lasting_tokens: bool,
    /// Whether only the root challenges a client without a token. Other paths then give a 404.
    hides_repositories: bool,
    /// Whether a request for a token gets 403 if it names a repository.
    forbids_scopes: bool,
    /// The response to every request for a token.
    token_response: Option<Vec<u8>>,
}

impl LoginRegistry {
    fn unless_hung(&mut self, answer: impl FnOnce(&mut Self) -> Vec<u8>) -> ScriptedReply {
        if self.hangs {
            ScriptedReply::Hang(Vec::new())
        } else {
            ScriptedReply::Say(answer(self))
        }
    }

    fn answer(&self, seen: &SeenRequest) -> Vec<u8> {
        let name = seen.path.split('/').nth(2).unwrap_or_default();
        let given = seen.header("authorization").unwrap_or_default();
        let (login, challenge) = if name.starts_with("basic") {
            (password(given), "Basic realm=\"r\"".to_owned())
        } else {
            (
                self.tokens.get(given).cloned(),
                format!("Bearer realm=\"{}\",service=\"r\"", self.realm),
            )
        };
        let may_read = |login: &str| self.readers.contains(&(name.to_owned(), login.to_owned()));
        if self.is_down {
            reply(503, &[], b"")
        } else if name.is_empty() && [ALICE, BOB].contains(&password(given).as_deref()) {
            reply(200, &[], b"{}")
        } else if self.hides_repositories && given.is_empty() && !name.is_empty() {
            reply(404, &[], b"")
        } else if !login.is_some_and(|login| may_read(&login) || may_read("")) {
            reply(401, &[("www-authenticate", &challenge)], b"")
        } else {
            self.content.respond(seen)
        }
    }

    fn issue(&mut self, seen: &SeenRequest) -> Vec<u8> {
        self.was_probed |= seen.is_probe();
        if let Some(response) = &self.token_response {
            return response.clone();
        }
        let form: BTreeMap<_, _> = form_urlencoded::parse(&seen.body).collect();
        if self.forbids_scopes && (form.contains_key("scope") || seen.path.contains("scope=")) {
            return reply(403, &[], b"");
        }
        if self.has_no_users {
            return if form.contains_key("scope") || seen.path.contains("scope=") {
                reply(200, &[], br#"{"token": "anonymous"}"#)
            } else {
                reply(401, &[], b"")
            };
        }
        let login = match form.get("username") {
            Some(user) => format!("{user}:{}", form["password"]),
            None => password(seen.header("authorization").unwrap_or_default()).unwrap_or_default(),
        };
        if self.are_tokens_down || ![ALICE, BOB, Some("")].contains(&Some(&login)) {
            return reply(if self.are_tokens_down { 503 } else { 401 }, &[], b"");
        }
        self.issued += usize::from(!self.has_lasting_tokens);
        let token = format!("opaque{}", self.issued);
        self.tokens.insert(format!("Bearer {token}"), login);
        let body = json!({"token": token, "expires_in": 300});
        reply(200, &[], body.to_string().as_bytes())
    }

    /// Pushes `NAME:TAG`, and lets `login` read the repository.
    fn push(&mut self, name: &str, tag: &str, login: Option<&str>) {
        let layer = format!("{name}:{tag}").repeat(1000).into_bytes();
        self.content.push(name, tag, &layer);
        self.readers
            .insert((name.into(), login.unwrap_or_default().into()));
    }
}

fn password(authorization: &str) -> Option<String> {
    String::from_utf8(
        STANDARD
            .decode(authorization.strip_prefix("Basic ")?)
            .ok()?,
    )
    .ok()
}

/// How a runtime signs in.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Runtime {
    /// It answers the challenge of any request, and posts its password.
    Containerd,
    /// It answers only that of the root, and sends its password in a header.
    Docker,
}

/// One pull.
struct LoginClient<'a> {
    way: RequestPath,
    runtime: Runtime,
    name: &'a str,
    login: Option<&'a str>,
    authorization: Option<String>,
}

impl LoginClient<'_> {
    async fn send(&self, path: &str) -> StreamingReply {
        let mut headers = vec![("accept", OCI_MANIFEST)];
        headers.extend(
            self.authorization
                .as_deref()
                .map(|it| ("authorization", it)),
        );
        wire::get(&self.way, path, &headers).await
    }

    async fn sign_in(&mut self, challenge: &str) -> Result<(), u16> {
        let basic = self
            .login
            .map(|it| format!("Basic {}", STANDARD.encode(it)));
        let Some(realm) = realm_of(challenge) else {
            self.authorization = basic;
            return Ok(());
        };
        let realm: Uri = realm.parse().unwrap();
        let to = realm.authority().unwrap().as_str().parse().unwrap();
        let way = match self.way {
            RequestPath::Absolute {
                proxy,
                to: registry,
            } if to == registry => RequestPath::Absolute { proxy, to },
            _ => RequestPath::To(to, None),
        };
        let query = format!("service=r&scope=repository:{}:pull", self.name);
        let response = match self.login.and_then(|it| it.split_once(':')) {
            Some((user, password)) if self.runtime == Runtime::Containerd => {
                let form =
                    format!("{query}&grant_type=password&username={user}&password={password}");
                let response =
                    wire::send_body(&way, Method::POST, realm.path(), &[], form.into()).await;
                Some(response).filter(|it| it.status != 401)
            }
            _ => None,
        };
        let headers = Vec::from_iter(basic.as_deref().map(|it| ("authorization", it)));
        let response = match response {
            Some(response) => response,
            None => wire::get(&way, &format!("{}?{query}", realm.path()), &headers).await,
        };
        if response.status != 200 {
            return Err(response.status.as_u16());
        }
        let body: Value = serde_json::from_slice(&response.whole().await).unwrap();
        self.authorization = Some(format!("Bearer {}", body["token"].as_str().unwrap()));
        Ok(())
    }

    async fn get(&mut self, rest: &str) -> Result<Vec<u8>, u16> {
        let path = format!("/v2/{}/{rest}", self.name);
        if self.authorization.is_none() {
            let first = self
                .send(if self.runtime == Runtime::Docker {
                    "/v2/"
                } else {
                    &path
                })
                .await;
            if first.status == 401 {
                self.sign_in(first.header("www-authenticate")).await?;
            }
        }
        let response = self.send(&path).await;
        match response.status.as_u16() {
            200 => Ok(response.whole().await.into()),
            status => Err(status),
        }
    }

    /// Returns the digest of the manifest.
    async fn pull(&mut self, tag: &str) -> Result<String, u16> {
        let body = self.get(&format!("manifests/{tag}")).await?;
        let layer = format!("{}:{tag}", self.name).repeat(1000).into_bytes();
        assert!(
            self.get(&format!("blobs/{}", digest("sha256", &layer)))
                .await?
                == layer
        );
        Ok(digest("sha256", &body))
    }
}

struct LoginScene {
    stage: Stage,
    server: ScriptedServer,
    tokens: ScriptedServer,
    registry: Arc<Mutex<LoginRegistry>>,
}

impl LoginScene {
    /// Starts three agents, with `entry` as the registry's settings.
    async fn start(entry: Value) -> Self {
        let plan = StagePlan {
            agents: 3,
            layers: vec![64 * KIB],
            tls: false,
            overrides: json!({"registries": {"{host}": {"insecure_http": true}}}),
            ..StagePlan::default()
        };
        let mut stage = Stage::start(plan).await;
        let registry = Arc::new(Mutex::new(LoginRegistry::default()));
        let one = registry.clone();
        let other = registry.clone();
        let server = stage
            .origin(move |seen| {
                let mut registry = one.lock().unwrap();
                if registry.drops_repositories && seen.path != "/v2/" {
                    return ScriptedReply::Close(Vec::new());
                }
                registry.unless_hung(|it| said(seen, it.answer(seen)))
            })
            .await;
        let tokens = stage
            .origin(move |seen| other.lock().unwrap().unless_hung(|it| it.issue(seen)))
            .await;
        registry.lock().unwrap().realm = tokens.url("/token");
        let address = server.address.to_string();
        let url = server.url("");
        let configure = |config: &mut Value| {
            config["registries"][&address] = entry.clone();
            config["registries"][&address]["insecure_http"] = true.into();
            config["registry_mirror"] = json!({"remote": url});
        };
        stage.restart_all(configure).await;
        Self {
            stage,
            server,
            tokens,
            registry,
        }
    }

    fn registry(&self) -> MutexGuard<'_, LoginRegistry> {
        self.registry.lock().unwrap()
    }

    /// containerd uses the mirror, and docker the proxy.
    fn client<'a>(
        &self,
        at: usize,
        runtime: Runtime,
        name: &'a str,
        login: Option<&'a str>,
    ) -> LoginClient<'a> {
        LoginClient {
            way: match runtime {
                Runtime::Containerd => self.stage.mirror(at),
                Runtime::Docker => self.stage.way(at, self.server.address),
            },
            runtime,
            name,
            login,
            authorization: None,
        }
    }

    async fn pull(&self, at: usize, image: &str, login: Option<&str>) -> Result<String, u16> {
        let (name, tag) = image.split_once(':').unwrap();
        self.client(at, Runtime::Containerd, name, login)
            .pull(tag)
            .await
    }

    /// Waits until a pull works. A login is hashed in the background.
    async fn serves(&self, at: usize, image: &str, login: Option<&str>) {
        let what = format!("agent {at} serves {image} to {login:?}");
        wait::until(&what, async || self.pull(at, image, login).await.is_ok()).await;
    }

    /// Replaces an agent by one with an empty disk.
    async fn replace(&mut self, at: usize) {
        self.stage.stop(at).await;
        std::fs::remove_dir_all(self.stage.agent(at).cache_dir()).unwrap();
        self.stage.launch(at).await;
        self.stage.ready().await;
    }

    fn set_down(&self, is_down: bool) {
        let mut registry = self.registry();
        (registry.is_down, registry.are_tokens_down) = (is_down, is_down);
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_node_lets_in_the_same_clients_after_all_agents_have_restarted() {
    let mut scene = LoginScene::start(json!({})).await;
    let log = LocalLog::capture("warn,darter=info");
    let images = [
        ("public", NOBODY),
        ("private", ALICE),
        ("basic", ALICE),
        ("other", BOB),
    ];
    for (name, login) in images {
        scene.registry().push(name, "1", login);
        scene.pull(0, &format!("{name}:1"), login).await.unwrap();
    }
    scene.set_down(true);
    scene.serves(0, "other:1", BOB).await;
    // The registry's 503 does not hide the policy's reason.
    assert!(scene.pull(0, "basic:1", BOB).await.is_err());
    let image = format!("{}/basic:1", scene.server.address);
    let why = run(scene.stage.agent(0), &["why", &image]).await;
    assert!(
        String::from_utf8_lossy(&why.stdout).contains("when_registry_down"),
        "{why:?}"
    );
    scene.stage.restart_all(|_| {}).await;
    scene.replace(2).await;
    scene.server.stop().await;
    scene.tokens.stop().await;
    for runtime in [Runtime::Docker, Runtime::Containerd] {
        for (name, reader) in images {
            for login in [WRONG, BOB, NOBODY, ALICE] {
                let pulled = scene.client(2, runtime, name, login).pull("1").await;
                let is_allowed = reader.is_none() || reader == login;
                assert_eq!(
                    pulled.is_ok(),
                    is_allowed,
                    "{runtime:?} {name} {login:?}: {pulled:?}\n{}",
                    log.text()
                );
            }
        }
    }
    let image = format!("{}/private:1", scene.server.address);
    let why = run(scene.stage.agent(2), &["why", &image]).await;
    assert!(
        String::from_utf8_lossy(&why.stdout).contains("when_registry_down"),
        "{why:?}"
    );
    for agent in scene.stage.agents() {
        let facts = std::fs::read(agent.cache_dir().join("facts")).unwrap_or_default();
        let text = log.text() + &String::from_utf8_lossy(&facts);
        for secret in ["first-secret", &STANDARD.encode(ALICE.unwrap())] {
            assert!(!text.contains(secret), "{text}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_refusal_of_the_same_secret_ends_a_login() {
    let mut scene = LoginScene::start(json!({})).await;
    for name in ["app", "basic", "second"] {
        for login in [ALICE, BOB] {
            scene.registry().push(name, "1", login);
            scene.pull(0, &format!("{name}:1"), login).await.unwrap();
        }
    }
    // A wrong password, an expired token, and a token for another repository.
    for name in ["app", "basic"] {
        assert_eq!(scene.pull(1, &format!("{name}:1"), WRONG).await, Err(401));
        assert_eq!(scene.pull(1, &format!("{name}:1"), NOBODY).await, Err(401));
        scene
            .registry()
            .readers
            .remove(&(name.into(), BOB.unwrap().into()));
        assert_eq!(scene.pull(1, &format!("{name}:1"), BOB).await, Err(401));
    }
    let mut expiring = scene.client(1, Runtime::Containerd, "app", ALICE);
    expiring.pull("1").await.unwrap();
    scene.registry().tokens.clear();
    for name in ["app", "second"] {
        expiring.name = name;
        assert_eq!(expiring.pull("1").await, Err(401));
    }
    // A token from before a refusal revives nothing, and one for another repository opens nothing.
    scene.registry().push("late", "1", BOB);
    let mut early = scene.client(0, Runtime::Containerd, "late", BOB);
    early.pull("1").await.unwrap();
    let reader = ("late".to_owned(), BOB.unwrap().to_owned());
    scene.registry().readers.remove(&reader);
    assert_eq!(scene.pull(1, "late:1", BOB).await, Err(401));
    scene.registry().readers.insert(reader);
    early.pull("1").await.unwrap();
    scene.set_down(true);
    scene.serves(2, "second:1", BOB).await;
    assert_eq!(scene.pull(2, "late:1", BOB).await, Err(503));
    early.name = "second";
    assert_eq!(early.pull("1").await, Err(503));
    // The refusals outlast the node that has seen them.
    scene.replace(1).await;
    for at in 0..3 {
        for image in ["app:1", "basic:1"] {
            scene.serves(at, image, ALICE).await;
            assert_eq!(scene.pull(at, image, BOB).await, Err(503), "{at} {image}");
        }
        scene.serves(at, "second:1", ALICE).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_pull_outlasts_an_outage_of_the_token_service() {
    let scene = LoginScene::start(json!({})).await;
    scene.registry().push("app", "1", ALICE);
    scene.registry().push("app", "2", ALICE);
    scene.pull(0, "app:1", ALICE).await.unwrap();
    scene.registry().are_tokens_down = true;
    scene.serves(1, "app:1", ALICE).await;
    for login in [BOB, NOBODY] {
        assert_eq!(scene.pull(1, "app:1", login).await, Err(503));
    }
    // With its stand-in token, the client reaches the registry as soon as the agent can sign in.
    for (login, later) in [(ALICE, true), (BOB, false)] {
        scene.registry().are_tokens_down = true;
        let mut client = scene.client(2, Runtime::Docker, "app", login);
        assert_eq!(client.pull("3").await, Err(503));
        scene.registry().are_tokens_down = false;
        wait::until("the pause has ended", async || {
            client.pull("2").await != Err(503)
        })
        .await;
        assert_eq!(client.pull("2").await.is_ok(), later, "{login:?}");
    }
    let is_token = |it: &str| it.starts_with("Bearer opaque");
    let seen = scene.server.seen();
    assert!(
        seen.iter()
            .all(|it| it.header("authorization").is_none_or(is_token))
    );
}

#[tokio::test(start_paused = true)]
async fn a_stand_in_token_signs_in_at_the_root_and_revives_no_refused_login() {
    let scene = LoginScene::start(json!({})).await;
    for (name, tag) in [("app", "1"), ("app", "2"), ("other", "1")] {
        scene.registry().push(name, tag, ALICE);
    }
    scene.pull(0, "other:1", ALICE).await.unwrap();
    scene.registry().are_tokens_down = true;
    let mut early = scene.client(0, Runtime::Docker, "app", ALICE);
    assert_eq!(early.pull("1").await, Err(503));
    scene.registry().are_tokens_down = false;
    scene.registry().hides_repositories = true;
    wait::until("the agent signs in", async || early.pull("1").await.is_ok()).await;
    scene.registry().hides_repositories = false;
    // The token service refuses the login, but the token that the agent has stays valid.
    scene.registry().token_response = Some(reply(401, &[], b""));
    assert_eq!(scene.pull(1, "app:1", ALICE).await, Err(401));
    early.pull("2").await.unwrap();
    scene.registry().token_response = None;
    scene.pull(0, "other:1", ALICE).await.unwrap();
    scene.set_down(true);
    scene.serves(0, "other:1", ALICE).await;
    assert_eq!(scene.pull(0, "app:2", ALICE).await, Err(503));
}

#[tokio::test(start_paused = true)]
async fn a_public_image_opens_no_later_one_and_keeps_its_referrers() {
    let scene = LoginScene::start(json!({})).await;
    scene.registry().push("app", "1", NOBODY);
    let mut client = scene.client(0, Runtime::Containerd, "app", NOBODY);
    let referrers = format!("referrers/{}", client.pull("1").await.unwrap());
    let listed = client.get(&referrers).await.unwrap();
    // No anonymous client sees the repository become private.
    scene.registry().readers.clear();
    scene.registry().push("app", "2", ALICE);
    scene.pull(0, "app:2", ALICE).await.unwrap();
    scene.set_down(true);
    for at in [1, 0] {
        scene.serves(at, "app:2", ALICE).await;
        scene.serves(at, "app:1", NOBODY).await;
        assert_eq!(scene.pull(at, "app:2", NOBODY).await, Err(503));
    }
    let mut client = scene.client(2, Runtime::Containerd, "app", NOBODY);
    let secret = digest("sha256", "app:2".repeat(1000).as_bytes());
    assert_eq!(client.get(&format!("blobs/{secret}")).await, Err(503));
    assert_eq!(client.get(&referrers).await.unwrap(), listed);
    assert_eq!(
        client
            .get(&format!("blobs/{}", digest("sha256", b"")))
            .await,
        Ok(Vec::new())
    );
}

#[tokio::test(start_paused = true)]
async fn one_token_for_all_repositories_counts_in_each_until_a_403() {
    let scene = LoginScene::start(json!({})).await;
    scene.registry().has_lasting_tokens = true;
    let mut clients = ["a", "b"].map(|name| scene.client(0, Runtime::Containerd, name, ALICE));
    for client in &mut clients {
        scene.registry().push(client.name, "1", ALICE);
        let first = client
            .send(&format!("/v2/{}/manifests/1", client.name))
            .await;
        client
            .sign_in(first.header("www-authenticate"))
            .await
            .unwrap();
    }
    for client in &mut clients {
        client.pull("1").await.unwrap();
    }
    scene.registry().forbids_scopes = true;
    assert_eq!(scene.pull(0, "b:1", ALICE).await, Err(403));
    scene.registry().forbids_scopes = false;
    scene.set_down(true);
    scene.serves(1, "a:1", ALICE).await;
    assert_eq!(scene.pull(1, "b:1", ALICE).await, Err(503));
}

#[tokio::test(start_paused = true)]
async fn a_preheated_image_is_served_to_the_login_of_its_preheat() {
    let mut scene = LoginScene::start(json!({})).await;
    scene.registry().push("app", "1", ALICE);
    let login = format!("Basic {}", STANDARD.encode(ALICE.unwrap()));
    let url = scene.server.url("/v2/app/manifests/1");
    let order =
        json!({"type": "image", "url": url, "nodes": "all", "headers": {"authorization": login}});
    let admin = scene.stage.admin_port(0);
    let kind = [("content-type", "application/json")];
    let begun = wire::send_body(
        &admin,
        Method::POST,
        "/preheats",
        &kind,
        order.to_string().into(),
    );
    let begun: Value = serde_json::from_slice(&begun.await.end().await.bytes).unwrap();
    let path = format!("/preheats/{}", begun["ID"].as_str().unwrap());
    wait::until("the preheat has ended", async || {
        let state = wire::get(&admin, &path, &[]).await.whole().await;
        String::from_utf8_lossy(&state).contains("SUCCESS")
    })
    .await;
    scene.set_down(true);
    scene.serves(0, "app:1", ALICE).await;
    scene.replace(0).await;
    scene.serves(0, "app:1", ALICE).await;
    assert_eq!(scene.pull(0, "app:1", BOB).await, Err(503));
}

#[tokio::test(start_paused = true)]
async fn a_challenge_is_left_alone_where_the_agents_realm_would_not_work() {
    let scene = LoginScene::start(json!({})).await;
    scene.registry().push("app", "1", ALICE);
    scene.pull(0, "app:1", ALICE).await.unwrap();
    let realm_for = async |headers: &[(&'static str, &str)]| {
        let response = wire::get(&scene.stage.mirror(0), "/v2/", headers).await;
        realm_of(response.header("www-authenticate")).unwrap()
    };
    let own = format!("http://{}/", scene.stage.agent(0).addresses().proxy);
    assert!(realm_for(&[]).await.starts_with(&own));
    for header in [
        ("user-agent", "buildkit/v0.20"),
        ("x-forwarded-for", "10.0.0.1"),
    ] {
        assert_eq!(realm_for(&[header]).await, scene.tokens.url("/token"));
    }
    // The dial filter keeps the agent from a host that its configuration does not name.
    let closed = format!("http://{}/token", scene.stage.agent(1).addresses().admin);
    scene.registry().realm.clone_from(&closed);
    assert_eq!(realm_for(&[]).await, closed);
    // podman might send its password there without checking the certificate.
    let podman = ("user-agent", "containers/5.23.1");
    assert!(realm_for(&[podman]).await.starts_with(&own));
    // A filter lets only clients through, or the service has moved.
    let moved = [("location", &*scene.tokens.url("/token"))];
    for response in [reply(403, &[], b"no"), reply(301, &moved, b"")] {
        let answer = move |_: &_| ScriptedReply::Say(response.clone());
        let service = scene.stage.origin(answer).await;
        scene.registry().realm = service.url("/token");
        assert_eq!(realm_for(&[]).await, service.url("/token"));
    }
    // One token service that agents have reached says nothing about the next.
    let mut gone = scene.stage.origin(|_| ScriptedReply::Say(Vec::new())).await;
    gone.stop().await;
    scene.registry().realm = gone.url("/token");
    assert_eq!(realm_for(&[]).await, gone.url("/token"));
}

#[tokio::test(start_paused = true)]
async fn a_registry_can_have_a_policy_of_its_own() {
    for (policy, is_served) in [("allow", true), ("deny", false)] {
        let scene = LoginScene::start(json!({"when_registry_down": policy})).await;
        scene.registry().push("basic", "1", ALICE);
        scene.pull(0, "basic:1", ALICE).await.unwrap();
        let root = wire::get(&scene.stage.mirror(0), "/v2/", &[]).await;
        let challenge = root.header("www-authenticate");
        assert_eq!(challenge.contains(&scene.tokens.url("/token")), !is_served);
        scene.set_down(true);
        for login in [ALICE, BOB] {
            assert_eq!(
                scene.pull(1, "basic:1", login).await.is_ok(),
                is_served,
                "{policy}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_gateway_in_the_place_of_the_token_service_is_an_outage() {
    let scene = LoginScene::start(json!({})).await;
    scene.registry().push("app", "1", ALICE);
    scene.pull(0, "app:1", ALICE).await.unwrap();
    wait::until("the agent has seen the service work", async || {
        scene.registry().was_probed
    })
    .await;
    for status in [404, 403] {
        scene.registry().token_response = Some(reply(status, &[], b"no route"));
        scene.serves(1, "app:1", ALICE).await;
        assert!(scene.pull(1, "app:1", BOB).await.is_err());
    }
}

#[tokio::test(start_paused = true)]
async fn an_anonymous_token_for_a_disabled_account_ends_its_login() {
    let scene = LoginScene::start(json!({})).await;
    for name in ["a", "b"] {
        scene.registry().push(name, "1", BOB);
        scene.pull(0, &format!("{name}:1"), BOB).await.unwrap();
    }
    scene.registry().has_no_users = true;
    assert_eq!(scene.pull(0, "a:1", BOB).await, Err(401));
    scene.set_down(true);
    assert_eq!(scene.pull(1, "b:1", BOB).await, Err(503));
}

#[tokio::test(start_paused = true)]
async fn the_second_pull_from_a_hanging_registry_does_not_wait_for_its_token_service() {
    let scene = LoginScene::start(json!({})).await;
    scene.registry().push("private", "1", ALICE);
    scene.serves(0, "private:1", ALICE).await;
    scene.registry().hangs = true;
    let first = scene.client(0, Runtime::Containerd, "private", NOBODY);
    assert_eq!(first.send("/v2/private/manifests/1").await.status, 401);
    for pause in [0, 65] {
        tokio::time::sleep(std::time::Duration::from_secs(pause)).await;
        let began = tokio::time::Instant::now();
        scene.pull(0, "private:1", ALICE).await.unwrap();
        assert!(began.elapsed().as_secs() < 5, "{:?}", began.elapsed());
    }
}

fn realm_of(challenge: &str) -> Option<String> {
    let header = (http::header::WWW_AUTHENTICATE, challenge.parse().ok()?);
    darter_upstream::token::challenge_parameters(&[header].into_iter().collect())?.remove("realm")
}
