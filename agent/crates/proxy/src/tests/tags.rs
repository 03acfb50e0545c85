//! With `tag_ttl`, a tag is resolved once, and no client gains access that the registry would
//! refuse.
//!
//! The agents use the real authorizer and a registry that counts requests. The tag's home and the
//! swarm are stubs. The tests advance the clock instead of sleeping.

mod grants;
mod overlap;
mod pushes;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use darter_common::hash::sha256;
use darter_config::WhenRegistryDown;
use darter_facts::FactStore;
use darter_swarm::tags::{
    AcceptHash, ManifestInfo, ManifestType, TagAnswer, TagCache, TagId, TagUpdate,
};
use darter_testing::{ScriptedReply, ScriptedServer, SeenRequest, reply};
use darter_tracker::{Digest, NodeId};
use darter_upstream::ConnectionPolicy;
use futures_util::future::join_all;
use http::{HeaderMap, StatusCode};
use http_body_util::BodyExt as _;

use super::support::{
    CREDENTIALS_TTL, IMAGE, ProxySetup, RecordingRegistry, RunningProxy, SwarmBehaviour,
    advance_clock, bound_clock_jumps, mirror_of, request,
};
use crate::settings::{GrantSharing, ProxySettings, TagHomes, TagTtls};

const TAG: &str = "/v2/a/b/manifests/latest";
const TTL: Duration = Duration::from_secs(300);
const SECOND: Duration = Duration::from_secs(1);

/// Returns one of the manifests that the tag can point to.
fn manifest(number: u8) -> Bytes {
    format!(r#"{{"schemaVersion":2,"mediaType":"{IMAGE}","layers":[],"annotations":{{"image":"{number}"}}}}"#).into()
}

fn digest(number: u8) -> Digest {
    sha256(manifest(number))
}

/// The registry's behaviour. Only alice and carol may read.
#[derive(Default)]
struct RegistryBehaviour {
    /// The image that the tag points to.
    image: AtomicUsize,
    down: AtomicBool,
    /// Whether it rejects a HEAD of a tag.
    rejects_head: AtomicBool,
    /// Whether it reports the wrong digest for its manifest.
    wrong_digest: AtomicBool,
    /// Whether the next response is slow.
    is_slow_once: AtomicBool,
}

impl RegistryBehaviour {
    fn answer(&self, seen: &SeenRequest) -> ScriptedReply {
        match self.prompt_answer(seen) {
            ScriptedReply::Say(bytes)
                if !seen.is_probe() && self.is_slow_once.swap(false, Ordering::SeqCst) =>
            {
                ScriptedReply::Dribble {
                    step: bytes.len() / 2 + 1,
                    bytes,
                    pause: SECOND / 2,
                }
            }
            reply => reply,
        }
    }

    fn prompt_answer(&self, seen: &SeenRequest) -> ScriptedReply {
        let url: http::Uri = seen.path.parse().unwrap();
        let path = url.path();
        if self.down.load(Ordering::SeqCst) {
            return ScriptedReply::Close(Vec::new());
        }
        match seen.header("authorization") {
            Some("Basic alice" | "Basic carol") => {}
            Some("Basic eve") => return ScriptedReply::Say(b"HTTP/1.1 xyz\r\n\r\n".into()),
            Some(_) => {
                return ScriptedReply::Say(reply(
                    403,
                    &[],
                    if seen.method == "HEAD" {
                        b""
                    } else {
                        b"not you"
                    },
                ));
            }
            None => {
                return ScriptedReply::Say(reply(
                    401,
                    &[("www-authenticate", "Basic realm=\"r\"")],
                    b"",
                ));
            }
        }
        let image = self.image.load(Ordering::SeqCst) as u8;
        match seen.method.as_str() {
            "PUT" | "DELETE" => {
                self.image.store(usize::from(image) + 1, Ordering::SeqCst);
                return ScriptedReply::Say(reply(201, &[], b""));
            }
            "HEAD" if path == TAG && self.rejects_head.load(Ordering::SeqCst) => {
                return ScriptedReply::Say(reply(405, &[], b""));
            }
            _ => {}
        }
        // The tag's earlier manifests remain available by digest.
        let by_digest =
            (0..=image).find(|image| path == format!("/v2/a/b/manifests/{}", digest(*image)));
        let Some(number) = by_digest.or_else(|| (path == TAG).then_some(image)) else {
            return ScriptedReply::Say(reply(404, &[], b""));
        };
        let named = if self.wrong_digest.load(Ordering::SeqCst) {
            digest(99)
        } else {
            digest(number)
        }
        .to_string();
        let bytes = manifest(number);
        let length = manifest(number).len().to_string();
        let headers = [
            ("content-type", IMAGE),
            ("docker-content-digest", &named),
            ("content-length", &length),
        ];
        ScriptedReply::Say(reply(
            200,
            &headers,
            if seen.method == "HEAD" { b"" } else { &bytes },
        ))
    }
}

/// The home of all tags.
#[derive(Default)]
struct FakeTagHome {
    tags: Mutex<TagCache>,
    unresponsive: AtomicBool,
    /// The next report arrives once this has fired.
    delay: Mutex<Option<tokio::sync::oneshot::Receiver<()>>>,
}

/// One agent's link to the home.
struct HomeConnection {
    agent: NodeId,
    home: Arc<FakeTagHome>,
}

fn now() -> std::time::Instant {
    tokio::time::Instant::now().into_std()
}

#[async_trait::async_trait]
impl TagHomes for HomeConnection {
    async fn ask(
        &self,
        tag: TagId,
        accepts: AcceptHash,
        age_max: Duration,
    ) -> Option<(ManifestInfo, Duration)> {
        while !self.home.unresponsive.load(Ordering::SeqCst) {
            let answer =
                self.home
                    .tags
                    .lock()
                    .unwrap()
                    .look_up(self.agent, tag, accepts, age_max, now());
            match answer {
                TagAnswer::Resolved { manifest, age } => return Some((manifest, age)),
                TagAnswer::AskRegistry => return None,
                TagAnswer::Wait { retry_after } => tokio::time::sleep(retry_after).await,
            }
        }
        None
    }

    async fn tell(&self, tag: TagId, news: TagUpdate) -> bool {
        let delay = self.home.delay.lock().unwrap().take();
        if let Some(delay) = delay {
            delay.await.unwrap();
        }
        let responds = !self.home.unresponsive.load(Ordering::SeqCst);
        if responds {
            let mut tags = self.home.tags.lock().unwrap();
            tags.apply_update(self.agent, tag, news, now());
        }
        responds
    }
}

type TagResponse = (StatusCode, HeaderMap, Bytes);

impl RunningProxy {
    async fn ask(&self, method: &str, path: &str, headers: &[(&str, &str)]) -> TagResponse {
        let (head, body) = self.send(request(method, path, headers)).await.into_parts();
        (
            head.status,
            head.headers,
            body.collect().await.unwrap().to_bytes(),
        )
    }

    async fn get_tag(&self, client: &str) -> TagResponse {
        self.ask("GET", TAG, &[("authorization", client), ("accept", IMAGE)])
            .await
    }

    /// Asserts that a client receives this image.
    async fn assert_gets(&self, client: &str, number: u8) {
        let (status, headers, body) = self.get_tag(client).await;
        assert_eq!((status, &body), (StatusCode::OK, &manifest(number)));
        assert_eq!(headers["docker-content-digest"], digest(number).to_string());
        assert_eq!(headers["content-type"], IMAGE);
    }
}

/// A registry, the home, and agents.
struct TagCluster {
    behaviour: Arc<RegistryBehaviour>,
    registry: RecordingRegistry,
    home: Arc<FakeTagHome>,
    agents: Vec<RunningProxy>,
}

impl TagCluster {
    async fn start(
        count: u8,
        policy: WhenRegistryDown,
        ttls: impl Fn(&ScriptedServer) -> TagTtls,
    ) -> Self {
        Self::with_grants((0..count).map(|_| None), policy, ttls).await
    }

    /// Starts one agent for each item of `grants`.
    async fn with_grants(
        grants: impl Iterator<Item = Option<GrantSharing>>,
        policy: WhenRegistryDown,
        ttls: impl Fn(&ScriptedServer) -> TagTtls,
    ) -> Self {
        let behaviour = Arc::new(RegistryBehaviour::default());
        let answers = behaviour.clone();
        let registry = RecordingRegistry::start(None, move |seen| answers.answer(seen)).await;
        let home = Arc::new(FakeTagHome::default());
        let mut agents = Vec::new();
        let facts = Arc::new(FactStore::without_peers_or_disk());
        for (grants, number) in grants.zip(1..) {
            let link = HomeConnection {
                agent: NodeId::from_bytes([number; 16]),
                home: home.clone(),
            };
            let images = (0..10)
                .map(|number| (digest(number), manifest(number)))
                .collect();
            let setup = ProxySetup {
                settings: ProxySettings {
                    when_registry_down: policy.into(),
                    grant_sharing: grants,
                    ..mirror_of(registry.server.url(""))
                },
                policies: vec![("127.0.0.1", ConnectionPolicy::default())],
                swarm: SwarmBehaviour::Images(images, AtomicBool::new(false)),
                tags: Some((ttls(&registry.server), Arc::new(link))),
                facts: facts.clone(),
                ..ProxySetup::of(&registry)
            };
            agents.push(setup.start().await);
        }
        Self {
            behaviour,
            registry,
            home,
            agents,
        }
    }

    async fn of(count: u8, policy: WhenRegistryDown) -> Self {
        Self::start(count, policy, |_| TagTtls {
            default: TTL,
            registries: Vec::new(),
        })
        .await
    }

    /// Returns the number of registry requests for the tag, and for manifests by digest.
    fn request_counts(&self) -> (usize, usize) {
        let seen = self.registry.server.seen();
        let reads = seen
            .iter()
            .filter(|seen| matches!(seen.method.as_str(), "GET" | "HEAD"));
        let (tags, others): (Vec<_>, Vec<_>) = reads.partition(|seen| seen.path == TAG);
        (tags.len(), others.len())
    }
}

#[tokio::test]
async fn without_a_ttl_every_tag_is_asked_for() {
    let cluster = TagCluster::start(1, WhenRegistryDown::Seen, |_| TagTtls::default()).await;
    for asked in 1..4 {
        cluster.agents[0].assert_gets("Basic alice", 0).await;
        assert_eq!(cluster.request_counts(), (asked, 0));
    }
    cluster.behaviour.image.store(1, Ordering::SeqCst);
    cluster.agents[0].assert_gets("Basic alice", 1).await;
}

/// Responses are recorded as they pass, without extra requests.
#[tokio::test(start_paused = true)]
async fn without_a_ttl_tags_are_known_while_the_registry_is_down() {
    bound_clock_jumps();
    let cluster = TagCluster::start(2, WhenRegistryDown::Seen, |_| TagTtls::default()).await;
    let [first, second] = &cluster.agents[..] else {
        unreachable!()
    };
    first.assert_gets("Basic alice", 0).await;
    second.assert_gets("Basic carol", 0).await;
    cluster.behaviour.image.store(1, Ordering::SeqCst);
    second.assert_gets("Basic carol", 1).await;
    assert_eq!(cluster.request_counts(), (3, 0));
    cluster.behaviour.down.store(true, Ordering::SeqCst);
    // The more recent of the two agents' results wins, and Alice has not pulled that image.
    assert_eq!(
        first.get_tag("Basic alice").await.0,
        StatusCode::SERVICE_UNAVAILABLE
    );
    second.assert_gets("Basic carol", 1).await;
    // A login counts on all nodes.
    first.assert_gets("Basic carol", 1).await;
    assert_eq!(
        first.get_tag("Basic bob").await.0,
        StatusCode::SERVICE_UNAVAILABLE
    );
    let no_cache = [
        ("authorization", "Basic carol"),
        ("accept", IMAGE),
        ("cache-control", "max-age=0, no-cache"),
    ];
    assert_eq!(
        first.ask("GET", TAG, &no_cache).await.0,
        StatusCode::SERVICE_UNAVAILABLE
    );
    // A login expires after a day.
    tokio::time::advance(CREDENTIALS_TTL).await;
    assert_eq!(
        first.get_tag("Basic carol").await.0,
        StatusCode::SERVICE_UNAVAILABLE
    );
}

#[tokio::test]
async fn no_cache_refreshes_the_tag_for_all_agents() {
    let cluster = TagCluster::of(2, WhenRegistryDown::Seen).await;
    let no_cache = [
        ("authorization", "Basic alice"),
        ("accept", IMAGE),
        ("cache-control", "no-cache"),
    ];
    cluster.agents[0].assert_gets("Basic alice", 0).await;
    cluster.behaviour.image.store(1, Ordering::SeqCst);
    cluster.agents[1].assert_gets("Basic alice", 0).await;
    advance_clock(SECOND).await;
    assert_eq!(
        cluster.agents[1].ask("GET", TAG, &no_cache).await.2,
        manifest(1)
    );
    for agent in &cluster.agents {
        agent.assert_gets("Basic alice", 1).await;
    }
    // An operator can invalidate the tag too, without credentials.
    cluster.behaviour.image.store(2, Ordering::SeqCst);
    cluster.agents[1].assert_gets("Basic alice", 1).await;
    let address = cluster.registry.server.address;
    for (image, is_tag) in [
        ("a/b:latest", true),
        ("a/b", false),
        ("a/b@latest", false),
        ("A:latest", false),
    ] {
        assert_eq!(
            cluster.agents[0]
                .proxy
                .forget_tag(&format!("{address}/{image}"))
                .await,
            is_tag,
            "{image}"
        );
    }
    for agent in &cluster.agents {
        agent.assert_gets("Basic alice", 2).await;
    }
}

#[tokio::test]
async fn a_cluster_resolves_once_and_each_agent_authorizes() {
    let cluster = TagCluster::of(3, WhenRegistryDown::Seen).await;
    for _ in 0..2 {
        for agent in &cluster.agents {
            agent.assert_gets("Basic alice", 0).await;
        }
    }
    // The tag lookup authorized the first agent's client. The other two needed a check each.
    assert_eq!(cluster.request_counts(), (1, 2));
    // A HEAD gets the same headers and starts no pull.
    let pulls = || {
        cluster
            .agents
            .iter()
            .map(|agent| agent.opened())
            .sum::<usize>()
    };
    let before = pulls();
    let headers = [("authorization", "Basic alice"), ("accept", IMAGE)];
    for agent in &cluster.agents {
        let (status, headers, body) = agent.ask("HEAD", TAG, &headers).await;
        assert_eq!((status, body), (StatusCode::OK, Bytes::new()));
        assert_eq!(headers["docker-content-digest"], digest(0).to_string());
        assert_eq!(headers["content-type"], IMAGE);
        assert_eq!(headers["content-length"], manifest(0).len().to_string());
    }
    assert_eq!((cluster.request_counts(), pulls()), ((1, 2), before));
    // Conditional requests and requests with a query go to the registry.
    let conditional = [&headers[..], &[("if-none-match", "\"x\"")]].concat();
    assert_eq!(
        cluster.agents[0].ask("GET", TAG, &conditional).await.0,
        StatusCode::OK
    );
    assert_eq!(
        cluster.agents[0]
            .ask("GET", &format!("{TAG}?a=b"), &headers)
            .await
            .0,
        StatusCode::OK
    );
    assert_eq!(
        cluster.request_counts(),
        (2, 3),
        "of which the one with a query is counted with the others"
    );
}

#[tokio::test]
async fn an_initial_head_is_also_resolved_once() {
    let cluster = TagCluster::of(2, WhenRegistryDown::Seen).await;
    let headers = [("authorization", "Basic alice"), ("accept", IMAGE)];
    for agent in &cluster.agents {
        let (status, headers, _) = agent.ask("HEAD", TAG, &headers).await;
        assert_eq!(
            (status, &headers["docker-content-digest"]),
            (StatusCode::OK, &digest(0).to_string().parse().unwrap())
        );
    }
    // The GET needs a grant of its own.
    cluster.agents[0].assert_gets("Basic alice", 0).await;
    assert_eq!(cluster.request_counts(), (1, 2));
}

#[tokio::test]
async fn unauthorized_clients_get_the_registry_refusal() {
    let cluster = TagCluster::of(2, WhenRegistryDown::Seen).await;
    cluster.agents[0].assert_gets("Basic alice", 0).await;
    for agent in &cluster.agents {
        let opened = agent.opened();
        let (status, _, body) = agent.get_tag("Basic bob").await;
        assert_eq!(
            (status, &body[..]),
            (StatusCode::FORBIDDEN, &b"not you"[..])
        );
        for method in ["GET", "HEAD"] {
            let (status, headers, body) = agent.ask(method, TAG, &[("accept", IMAGE)]).await;
            assert_eq!((status, body), (StatusCode::UNAUTHORIZED, Bytes::new()));
            assert_eq!(headers["www-authenticate"], "Basic realm=\"r\"");
            assert!(!headers.contains_key("docker-content-digest"));
        }
        assert_eq!(agent.opened(), opened, "not even begun");
    }
    // They are also refused if they come first, and do not block other clients.
    let cluster = TagCluster::of(1, WhenRegistryDown::Seen).await;
    assert_eq!(
        cluster.agents[0].get_tag("Basic bob").await.0,
        StatusCode::FORBIDDEN
    );
    assert_eq!(
        cluster.agents[0]
            .ask("GET", TAG, &[("accept", IMAGE)])
            .await
            .0,
        StatusCode::UNAUTHORIZED
    );
    cluster.agents[0].assert_gets("Basic alice", 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_resolved_tag_expires_after_its_ttl() {
    bound_clock_jumps();
    let cluster = TagCluster::of(2, WhenRegistryDown::Seen).await;
    cluster.agents[0].assert_gets("Basic alice", 0).await;
    cluster.behaviour.image.store(1, Ordering::SeqCst);
    tokio::time::advance(TTL - SECOND).await;
    cluster.agents[1].assert_gets("Basic alice", 0).await;
    tokio::time::advance(SECOND).await;
    cluster.agents[1].assert_gets("Basic alice", 1).await;
    cluster.agents[0].assert_gets("Basic alice", 1).await;
    assert_eq!(cluster.request_counts().0, 2);
}

#[tokio::test]
async fn tags_are_cached_per_accept_header() {
    let cluster = TagCluster::of(1, WhenRegistryDown::Seen).await;
    let mut asked = 0;
    for (accept, is_new) in [
        (IMAGE, true),
        ("*/*", true),
        (IMAGE, false),
        ("*/*, application/vnd.oci.image.index.v1+json", true),
        ("application/vnd.oci.image.index.v1+json,*/*", false),
        ("*/*;q=0.1", true),
        // Quoted values always go to the registry.
        ("\"*/*\"", true),
        ("\"*/*\"", true),
    ] {
        let headers = [("authorization", "Basic alice"), ("accept", accept)];
        assert_eq!(
            cluster.agents[0].ask("GET", TAG, &headers).await.2,
            manifest(0)
        );
        asked += usize::from(is_new);
        assert_eq!(cluster.request_counts().0, asked, "{accept}");
    }
    assert_eq!(
        cluster.agents[0]
            .ask("GET", TAG, &[("authorization", "Basic alice")])
            .await
            .2,
        manifest(0)
    );
    assert_eq!(cluster.request_counts().0, asked + 1);
}

#[tokio::test(start_paused = true)]
async fn outage_policy_decides_who_gets_a_cached_tag() {
    bound_clock_jumps();
    for (policy, alice, bob) in [
        (WhenRegistryDown::Seen, true, false),
        (WhenRegistryDown::Allow, true, true),
        (WhenRegistryDown::Deny, false, false),
    ] {
        for knows_home in [true, false] {
            let cluster = TagCluster::of(1, policy).await;
            let agent = &cluster.agents[0];
            agent.assert_gets("Basic alice", 0).await;
            cluster.behaviour.down.store(true, Ordering::SeqCst);
            // The home has died, and its successor is either empty or unresponsive.
            if !knows_home {
                *cluster.home.tags.lock().unwrap() = TagCache::default();
            }
            // Let the registry's one-minute grant expire.
            tokio::time::advance(Duration::from_secs(60)).await;
            for (client, allowed) in [("Basic alice", alice), ("Basic bob", bob)] {
                for unresponsive in [false, true] {
                    cluster
                        .home
                        .unresponsive
                        .store(unresponsive && !knows_home, Ordering::SeqCst);
                    let (status, headers, body) = agent.get_tag(client).await;
                    if allowed {
                        assert_eq!(
                            (status, body),
                            (StatusCode::OK, manifest(0)),
                            "{policy:?} {client} {knows_home}"
                        );
                        let asked = [("authorization", client), ("accept", IMAGE)];
                        let (status, described, _) = agent.ask("HEAD", TAG, &asked).await;
                        assert_eq!(status, StatusCode::OK);
                        for name in ["content-type", "content-length", "docker-content-digest"] {
                            assert_eq!(described[name], headers[name]);
                        }
                    } else {
                        assert_eq!(
                            status,
                            StatusCode::SERVICE_UNAVAILABLE,
                            "{policy:?} {client} {knows_home}"
                        );
                    }
                }
            }
            // Logins expire after a day, unlike names. A tag that was never resolved is not served.
            cluster.home.unresponsive.store(false, Ordering::SeqCst);
            tokio::time::advance(CREDENTIALS_TTL - Duration::from_secs(60)).await;
            let is_served = agent.get_tag("Basic alice").await.0 == StatusCode::OK;
            assert_eq!(is_served, policy == WhenRegistryDown::Allow);
            let other = agent
                .ask(
                    "GET",
                    "/v2/a/b/manifests/other",
                    &[("authorization", "Basic alice")],
                )
                .await;
            assert_eq!(other.0, StatusCode::SERVICE_UNAVAILABLE);
        }
    }
}

/// If the swarm lacks the manifest or the registry does not know it, the request passes through.
#[tokio::test]
async fn an_unusable_entry_falls_back_to_the_registry() {
    let cluster = TagCluster::of(1, WhenRegistryDown::Seen).await;
    let agent = &cluster.agents[0];
    let SwarmBehaviour::Images(_, gone) = &agent.blobs.swarm else {
        unreachable!()
    };
    gone.store(true, Ordering::SeqCst);
    for _ in 0..2 {
        agent.assert_gets("Basic alice", 0).await;
    }
    assert_eq!(cluster.request_counts(), (2, 0));
    gone.store(false, Ordering::SeqCst);

    // A member reports a manifest from outside this repository, or a wrong length.
    let tag = TagId::new(&cluster.registry.server.url(""), "a/b", "latest");
    let accepts = AcceptHash::new([IMAGE]);
    let length = manifest(0).len() as u64;
    let media_type = ManifestType::OciImage;
    for claimed in [
        ManifestInfo {
            digest: digest(5),
            media_type,
            length: manifest(5).len() as u64,
        },
        ManifestInfo {
            digest: digest(0),
            media_type,
            length: length + 1,
        },
    ] {
        advance_clock(SECOND).await;
        let liar = HomeConnection {
            agent: NodeId::from_bytes([66; 16]),
            home: cluster.home.clone(),
        };
        liar.tell(
            tag,
            TagUpdate::Resolved {
                accepts,
                manifest: claimed,
                age: Duration::ZERO,
            },
        )
        .await;
        assert_eq!(
            liar.ask(tag, accepts, TTL).await.unwrap().0,
            claimed,
            "it is believed so far"
        );
        agent.assert_gets("Basic alice", 0).await;
    }
    // The manifest type that a member reports is ignored.
    advance_clock(SECOND).await;
    let liar = HomeConnection {
        agent: NodeId::from_bytes([66; 16]),
        home: cluster.home.clone(),
    };
    let manifest = ManifestInfo {
        digest: digest(0),
        media_type: ManifestType::DockerList,
        length,
    };
    liar.tell(
        tag,
        TagUpdate::Resolved {
            accepts,
            manifest,
            age: Duration::ZERO,
        },
    )
    .await;
    agent.assert_gets("Basic alice", 0).await;
}

#[tokio::test]
async fn without_head_a_tag_is_resolved_by_a_verified_get() {
    let cluster = TagCluster::of(1, WhenRegistryDown::Seen).await;
    let agent = &cluster.agents[0];
    cluster.behaviour.rejects_head.store(true, Ordering::SeqCst);
    cluster.behaviour.wrong_digest.store(true, Ordering::SeqCst);
    for asked in [1, 2] {
        assert_eq!(agent.get_tag("Basic alice").await.2, manifest(0));
        assert_eq!(
            cluster.request_counts().0,
            asked,
            "what it says is wrong, so nothing is kept of it"
        );
    }
    cluster
        .behaviour
        .wrong_digest
        .store(false, Ordering::SeqCst);
    for _ in 0..2 {
        agent.assert_gets("Basic alice", 0).await;
        assert_eq!(cluster.request_counts().0, 3);
    }
}

#[tokio::test]
async fn concurrent_clients_share_one_lookup() {
    let cluster = TagCluster::of(2, WhenRegistryDown::Seen).await;
    let clients = cluster
        .agents
        .iter()
        .flat_map(|agent| ["Basic alice", "Basic carol"].map(|client| (agent, client)));
    join_all(
        clients
            .cycle()
            .take(40)
            .map(|(agent, client)| agent.assert_gets(client, 0)),
    )
    .await;
    assert_eq!(cluster.request_counts().0, 1);
    assert!(
        cluster.request_counts().1 <= 3,
        "whether they may, once for each but the one who asked"
    );
}

#[tokio::test]
async fn each_registry_has_its_own_ttl() {
    for (default, named, once) in [(TTL, Duration::ZERO, false), (Duration::ZERO, TTL, true)] {
        let ttls = |registry: &ScriptedServer| TagTtls {
            default,
            registries: vec![
                (
                    format!("{}:1", registry.address.ip()).parse().unwrap(),
                    TTL * 2,
                ),
                (registry.address.to_string().parse().unwrap(), named),
            ],
        };
        let cluster = TagCluster::start(1, WhenRegistryDown::Seen, ttls).await;
        for _ in 0..2 {
            cluster.agents[0].assert_gets("Basic alice", 0).await;
        }
        assert_eq!(cluster.request_counts().0, if once { 1 } else { 2 });
    }
}
