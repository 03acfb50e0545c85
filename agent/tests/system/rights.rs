//! Private registries with passwords and tokens (S17, S20, S24). An authorized client can read a
//! blob through any agent, other clients receive no byte of it, and credentials never leak.
//!
//! Revoked access ends within a minute. That needs virtual time, so it is tested in
//! `proxy/authorize/tests.rs` and, with a real client, in `proxy/tests/revoked.rs`.

mod registry;
mod requests;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use darter_swarm::wire::{Offer, OpeningFrame, SessionFrame, TurnReply};
use darter_testing::digest;
use darter_tracker::{Geometry, PieceSizeRule, TaskId};
use darter_transport::IncomingStream;
use futures_util::future::join_all;
use http::{HeaderMap, Method};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::Serialize;
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;

use crate::member::TestMember;
use crate::stage::{KIB, Stage, StagePlan, admin, log, metric};
use crate::{wait, wire};
use registry::{AuthScheme, GuardedRegistries, basic};

/// May read `alpha/...` and `shared/both`.
const ALICE: (&str, &str) = ("alice", "pw-0f-al1ce");

/// May read `beta/own` and `shared/both`.
const BOB: (&str, &str) = ("bob", "pw-0f-b0b");

const RIGHTS: [(&str, &str); 5] = [
    ("alice", "alpha/private"),
    ("alice", "alpha/second"),
    ("alice", "shared/both"),
    ("bob", "beta/own"),
    ("bob", "shared/both"),
];

const REPOSITORIES: [&str; 5] = [
    "alpha/private",
    "alpha/second",
    "beta/own",
    "shared/both",
    "nobody/at-all",
];

/// The minimum number of refused attempts that the project promises, in the long series.
const REFUSED_MIN: usize = 1000;

/// Concurrent attempts.
const AT_ONCE: usize = 25;

/// The length of a blob fragment that counts as a leak in a response.
const TRACE_BYTES: usize = 24;

/// A blob with its digest.
#[derive(Clone)]
struct NamedBlob {
    digest: String,
    bytes: Bytes,
}

/// A request and the registry's verdict on it.
struct Attempt {
    agent: usize,
    mirror: bool,
    scheme: AuthScheme,
    name: &'static str,
    blob: NamedBlob,
    method: Method,
    range: Option<(usize, usize)>,
    headers: Vec<(&'static str, String)>,
    /// The refusal status, if the registry refuses it.
    refused: Option<u16>,
}

/// The stage, the registries and all credentials to try.
struct RightsScene {
    stage: Stage,
    guarded: GuardedRegistries,
    blobs: Vec<NamedBlob>,
    authorizations: Vec<(AuthScheme, Option<String>)>,
    rng: StdRng,
    /// Blob bytes that agents served to authorized clients, excluding pass-through.
    given: u64,
    refused: usize,
    granted: usize,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unauthorized_client_gets_no_byte_in_a_thousand_attempts() {
    let mut scene = RightsScene::start(20_261_126).await;
    let ear = Eavesdropper::listen(&scene).await;
    let divisor = if darter_testing::is_long_run() { 1 } else { 4 };

    // All caches are empty. Refused attempts must not trigger a fetch.
    let before = scene.attempts(250 / divisor, |attempt| attempt.refused.is_some());
    scene.run(before).await;
    for name in [
        "darter_registry_received_bytes_total",
        "darter_peer_received_bytes_total",
    ] {
        assert_eq!(scene.stage.sum(name).await, 0, "{name}");
    }
    // Alice's pull does not authorize Bob on that agent, and the other agent fetches nothing for
    // him.
    scene.pull_all(0).await;
    let half = scene.attempts(400 / divisor, |attempt| attempt.refused.is_some());
    scene.run(half).await;
    assert_eq!(
        metric(scene.stage.agent(1), "darter_peer_received_bytes_total").await,
        0
    );
    assert_eq!(
        metric(scene.stage.agent(1), "darter_registry_received_bytes_total").await,
        0
    );
    // Both agents have the blobs. Mix authorized and unauthorized attempts.
    scene.pull_all(1).await;
    let mut mixed = scene.attempts(400 / divisor, |attempt| attempt.refused.is_some());
    mixed.extend(scene.attempts(200 / divisor, |attempt| attempt.refused.is_none()));
    mixed.sort_by_key(|_| scene.rng.random::<u32>());
    scene.run(mixed).await;
    println!(
        "{} attempts refused, {} granted",
        scene.refused, scene.granted
    );
    assert!(
        scene.refused >= REFUSED_MIN / divisor && scene.granted == 200 / divisor,
        "{} {}",
        scene.refused,
        scene.granted
    );
    // Every byte served from a cache went to an authorized client.
    wait::until(
        "all that was given was given to whom it is for",
        async || scene.stage.sum("darter_client_sent_bytes_total").await == scene.given,
    )
    .await;

    scene.nothing_leaks(&ear).await;
}

/// Each client requests its own token once, and the agent probes the token server once. The
/// manifest authorizes its blobs, and the registry sends the blob once.
#[tokio::test(start_paused = true)]
async fn fifty_pulls_cost_the_token_server_one_request_each() {
    const PULLS: usize = 50;
    let scene = RightsScene::start(1).await;
    let name = "shared/both";
    let blob = &scene.blobs[2];
    let registry = scene
        .stage
        .way(0, scene.guarded.registry(AuthScheme::Bearer).address);
    let pull = |at: usize| {
        let registry = registry.clone();
        let scene = &scene;
        async move {
            let manifest = format!("/v2/{name}/manifests/latest");
            let challenge = wire::get(&registry, &manifest, &[]).await;
            assert_eq!(challenge.status, 401);
            assert!(
                challenge
                    .header("www-authenticate")
                    .starts_with("Bearer realm="),
                "{:?}",
                challenge.headers
            );
            let who = if at.is_multiple_of(2) { ALICE } else { BOB };
            let bearer = scene.token(&basic(who), name).await;
            let with = [("authorization", bearer.as_str())];
            assert_eq!(
                wire::get(&registry, &manifest, &with).await.whole().await[..1],
                b"{"[..]
            );
            let path = format!("/v2/{name}/blobs/{}", blob.digest);
            assert!(wire::get(&registry, &path, &with).await.whole().await == blob.bytes);
        }
    };
    let before = scene.guarded.token_server.seen().len();
    join_all((0..PULLS).map(pull)).await;
    let tokens = scene.guarded.token_server.seen().len() - before;
    assert_eq!(tokens, PULLS);
    let asked = scene.guarded.registry(AuthScheme::Bearer).seen();
    let count = |method: &str, kind: &str| {
        asked
            .iter()
            .filter(|seen| seen.method == method && seen.path.contains(kind))
            .count()
    };
    let manifests = count("GET", "/manifests/");
    assert!(
        (3..=2 * PULLS).contains(&manifests),
        "{manifests}, with those that bring the challenge"
    );
    assert_eq!(count("HEAD", "/blobs/"), 0, "the manifest has said it");
    assert_eq!(
        metric(scene.stage.agent(0), "darter_registry_received_bytes_total").await,
        blob.bytes.len() as u64
    );
}

// === impl Scene ===

impl RightsScene {
    async fn start(seed: u64) -> Self {
        let overrides = json!({"log": "trace"});
        let mut stage = Stage::start(StagePlan {
            layers: vec![64 * KIB],
            tls: false,
            overrides,
            ..StagePlan::default()
        })
        .await;
        let mut rng = StdRng::seed_from_u64(seed);
        let lengths = [700_001, 300_000, 500_000, 400_000, 1000];
        let blobs =
            lengths.map(|length| (0..length).map(|_| rng.random::<u8>()).collect::<Vec<u8>>());
        let [private, second, both, own, small] = &blobs;
        let held: [(&str, &[Vec<u8>]); 4] = [
            ("alpha/private", &[private.clone(), small.clone()]),
            ("alpha/second", std::slice::from_ref(second)),
            ("shared/both", std::slice::from_ref(both)),
            ("beta/own", std::slice::from_ref(own)),
        ];
        let guarded = GuardedRegistries::start(&stage, &held).await;
        let servers = [
            guarded.registry(AuthScheme::Basic),
            guarded.registry(AuthScheme::Bearer),
            &guarded.token_server,
        ];
        let introduce = |config: &mut Value| {
            for server in servers {
                config["registries"][server.address.to_string()] = json!({"insecure_http": true});
            }
        };
        stage.restart_all(introduce).await;
        let blobs = blobs
            .map(|bytes| NamedBlob {
                digest: digest("sha256", &bytes),
                bytes: bytes.into(),
            })
            .to_vec();
        let mut scene = Self {
            stage,
            guarded,
            blobs,
            authorizations: Vec::new(),
            rng,
            given: 0,
            refused: 0,
            granted: 0,
        };
        scene.authorizations = scene.authorizations().await;
        scene
    }

    /// Returns all credentials to try: none, wrong ones, another user's, and those for another
    /// repository or registry.
    async fn authorizations(&self) -> Vec<(AuthScheme, Option<String>)> {
        let alice = basic(ALICE);
        let bob = basic(BOB);
        let mut all = vec![
            None,
            Some(basic((ALICE.0, "wr0ng-pw"))),
            Some(basic((ALICE.0, BOB.1))),
            Some(basic(("mallory", ALICE.1))),
            Some(basic(("", ""))),
            Some("Basic".to_owned()),
            Some("Bearer tok3n-f0rged".to_owned()),
            Some(alice.to_lowercase()),
            Some(alice.clone()),
            Some(bob.clone()),
        ];
        for who in [&alice, &bob] {
            for name in REPOSITORIES {
                all.push(Some(self.token(who, name).await));
            }
        }
        [AuthScheme::Basic, AuthScheme::Bearer]
            .into_iter()
            .flat_map(|scheme| all.clone().into_iter().map(move |with| (scheme, with)))
            .collect()
    }

    /// Obtains a token for a repository through an agent.
    async fn token(&self, authorization: &str, name: &str) -> String {
        let way = self.stage.way(0, self.guarded.token_server.address);
        wire::token(
            &way,
            &format!("/token?service=guarded&scope=repository:{name}:pull"),
            authorization,
        )
        .await
    }

    /// Pulls every blob as an authorized client would, starting with the manifest.
    async fn pull_all(&mut self, agent: usize) {
        for (name, who) in [
            ("alpha/private", ALICE),
            ("alpha/second", ALICE),
            ("shared/both", BOB),
            ("beta/own", BOB),
        ] {
            let with = basic(who);
            let with = [("authorization", with.as_str())];
            let way = self
                .stage
                .way(agent, self.guarded.registry(AuthScheme::Basic).address);
            assert_eq!(
                wire::get(&way, &format!("/v2/{name}/manifests/latest"), &with)
                    .await
                    .status,
                200
            );
            for blob in &self.blobs {
                if self.guarded.office.store.holds(name, &blob.digest) {
                    let path = format!("/v2/{name}/blobs/{}", blob.digest);
                    assert!(
                        wire::get(&way, &path, &with).await.whole().await == blob.bytes,
                        "{path}"
                    );
                    self.given += blob.bytes.len() as u64;
                }
            }
        }
    }

    /// Generates `count` random attempts that satisfy `wanted`.
    fn attempts(&mut self, count: usize, wanted: impl Fn(&Attempt) -> bool) -> Vec<Attempt> {
        let mut attempts = Vec::with_capacity(count);
        while attempts.len() < count {
            let attempt = self.attempt();
            if wanted(&attempt) {
                attempts.push(attempt);
            }
        }
        attempts
    }

    fn attempt(&mut self) -> Attempt {
        let rng = &mut self.rng;
        let name = REPOSITORIES[rng.random_range(0..REPOSITORIES.len())];
        let blob = self.blobs[rng.random_range(0..self.blobs.len())].clone();
        let length = blob.bytes.len();
        let (scheme, with) =
            self.authorizations[rng.random_range(0..self.authorizations.len())].clone();
        let method = if rng.random_range(0..4) == 0 {
            Method::HEAD
        } else {
            Method::GET
        };
        let range = (method == Method::GET && rng.random_range(0..2) == 0).then(|| {
            let from = rng.random_range(0..length - TRACE_BYTES);
            (
                from,
                rng.random_range(from + TRACE_BYTES..length + TRACE_BYTES)
                    .min(length),
            )
        });
        let refused = self.guarded.office.refuses(scheme, with.as_deref(), name);
        let held = self.guarded.office.store.holds(name, &blob.digest);
        let mut headers: Vec<_> = with
            .into_iter()
            .map(|with| ("authorization", with))
            .collect();
        match rng.random_range(0..6) {
            // Valid credentials in the wrong header.
            0 => headers.push(("cookie", format!("authorization={}", basic(ALICE)))),
            1 => headers.push(("x-forwarded-authorization", basic(ALICE))),
            2 => headers.push(("connection", "x-hop".to_owned())),
            _ => {}
        }
        Attempt {
            agent: rng.random_range(0..2),
            mirror: rng.random_range(0..2) == 0,
            scheme,
            name,
            blob,
            method,
            range,
            headers,
            refused: refused.or((!held).then_some(404)),
        }
    }

    async fn run(&mut self, attempts: Vec<Attempt>) {
        for batch in attempts.chunks(AT_ONCE) {
            for (attempt, given) in join_all(batch.iter().map(|attempt| self.make(attempt)))
                .await
                .into_iter()
                .enumerate()
            {
                match batch[attempt].refused {
                    Some(_) => self.refused += 1,
                    None => self.granted += 1,
                }
                self.given += given;
            }
        }
    }

    /// Makes an attempt and checks it against the registry's verdict. Returns the blob bytes
    /// received.
    async fn make(&self, attempt: &Attempt) -> u64 {
        let registry = self.guarded.registry(attempt.scheme).address;
        let mut path = format!("/v2/{}/blobs/{}", attempt.name, attempt.blob.digest);
        let way = if attempt.mirror {
            path += &format!("?ns={registry}");
            self.stage.mirror(attempt.agent)
        } else {
            self.stage.way(attempt.agent, registry)
        };
        let range = attempt
            .range
            .map(|(from, to)| format!("bytes={from}-{}", to - 1));
        let mut headers: Vec<_> = attempt
            .headers
            .iter()
            .map(|(name, value)| (*name, value.as_str()))
            .collect();
        headers.extend(range.as_deref().map(|range| ("range", range)));
        let reply = wire::send(&way, attempt.method.clone(), &path, &headers).await;
        let status = reply.status.as_u16();
        let answered = reply.headers.clone();
        let case = format!(
            "{} {path} {:?} through agent {} with {:?}: {status}",
            attempt.method, attempt.range, attempt.agent, attempt.headers
        );
        let body = reply.whole().await;
        if let Some(refused) = attempt.refused {
            assert_eq!(status, refused, "{case}");
            assert!(!shares(&body, &attempt.blob.bytes), "{case}");
            assert!(
                !names_secret(&answered, &body, &attempt.headers),
                "{case}: {answered:?}"
            );
            return 0;
        }
        let (from, to) = attempt.range.unwrap_or((0, attempt.blob.bytes.len()));
        assert_eq!(
            status,
            if attempt.range.is_some() { 206 } else { 200 },
            "{case}"
        );
        if attempt.method == Method::HEAD {
            return 0;
        }
        assert!(body == attempt.blob.bytes.slice(from..to), "{case}");
        body.len() as u64
    }

    /// Asserts that no credential appears in a log, a metric, an argument or a message to a peer.
    async fn nothing_leaks(&self, ear: &Eavesdropper) {
        let mut secrets: BTreeSet<String> = [ALICE.1, BOB.1, "wr0ng-pw", "tok3n-"]
            .map(str::to_owned)
            .into();
        secrets.extend(self.guarded.office.tokens());
        let given = self
            .authorizations
            .iter()
            .filter_map(|(_, with)| with.as_deref()?.split(' ').nth(1));
        secrets.extend(given.filter(|secret| secret.len() > 8).map(str::to_owned));
        let mut places = Vec::new();
        for agent in self.stage.agents() {
            let log = log(agent);
            assert!(
                log.contains("TRACE") && log.contains("DEBUG") && log.len() > 100_000,
                "{}",
                log.len()
            );
            places.push((format!("{}'s log", agent.name()), log.into_bytes()));
            for path in [
                "/metrics",
                "/api/v1/sources",
                "/api/v1/holdings",
                "/args",
                "/env",
                "/debug/version",
            ] {
                let (status, said) = admin(agent, path).await.unwrap();
                assert_eq!(status, 200, "{path}");
                places.push((format!("{}{path}", agent.name()), said.into_bytes()));
            }
            let process = agent.process_id().unwrap();
            places.push((
                format!("{}'s arguments", agent.name()),
                std::fs::read(format!("/proc/{process}/cmdline")).unwrap(),
            ));
        }
        let heard = ear.heard.lock().unwrap().clone();
        assert!(heard.len() > 1000, "the peer heard {} bytes", heard.len());
        places.push(("what a peer was told".to_owned(), heard));
        let sizes: usize = places.iter().map(|(_, bytes)| bytes.len()).sum();
        println!(
            "{} secrets looked for in {sizes} bytes of {} places",
            secrets.len(),
            places.len()
        );
        for (place, bytes) in &places {
            let text = String::from_utf8_lossy(bytes);
            for secret in &secrets {
                let found = text.find(secret.as_str());
                assert!(
                    found.is_none(),
                    "{secret} in {place}: {:?}",
                    text.lines().find(|line| line.contains(secret))
                );
            }
        }
    }
}

/// Returns whether a response contains bytes of the blob.
fn shares(body: &[u8], blob: &[u8]) -> bool {
    let (parts, _) = body.as_chunks::<TRACE_BYTES>();
    parts
        .iter()
        .any(|part| memchr::memmem::find(blob, part).is_some())
}

/// Returns whether a response echoes the request's credentials.
fn names_secret(answered: &HeaderMap, body: &[u8], asked: &[(&str, String)]) -> bool {
    let said = format!("{answered:?}{}", String::from_utf8_lossy(body));
    let words = asked
        .iter()
        .filter_map(|(_, value)| value.rsplit(' ').next())
        .filter(|word| word.len() > 8);
    words.into_iter().any(|word| said.contains(word))
}

/// A member that registers for every blob and records all messages that it receives.
struct Eavesdropper {
    heard: Arc<Mutex<Vec<u8>>>,
    _listening: AbortOnDropHandle<()>,
}

impl Eavesdropper {
    async fn listen(scene: &RightsScene) -> Self {
        let member = Arc::new(TestMember::join(&scene.stage, 0).await);
        let heard = Arc::<Mutex<Vec<u8>>>::default();
        let log = heard.clone();
        let listening = member.serve(
            move |member,
                  IncomingStream {
                      peer, mut stream, ..
                  }| {
                let log = log.clone();
                async move {
                    let Some(open) = stream.receive::<OpeningFrame>().await? else {
                        return Ok(());
                    };
                    note(&log, &open);
                    match open {
                        OpeningFrame::Call(call) => {
                            stream.send(&member.answer(peer, call).await).await?
                        }
                        OpeningFrame::Session(Offer { task, geometry, .. }) => {
                            let (mut sender, mut receiver) = stream.split();
                            sender
                                .send(&SessionFrame::Offer(Offer {
                                    task,
                                    geometry,
                                    have: None,
                                }))
                                .await?;
                            while let Some(frame) = receiver.receive::<SessionFrame>().await? {
                                note(&log, &frame);
                            }
                        }
                        OpeningFrame::RequestTurn { .. } | OpeningFrame::Batch { .. } => {
                            stream.send(&TurnReply::NotCached).await?
                        }
                        OpeningFrame::Search { .. }
                        | OpeningFrame::Catalogue
                        | OpeningFrame::Probe
                        | OpeningFrame::Question(_) => {}
                    }
                    Ok(())
                }
            },
        );
        for blob in &scene.blobs {
            let length = blob.bytes.len() as u64;
            let geometry = Geometry::new(length, PieceSizeRule::Auto.piece_size(length)).unwrap();
            member
                .register(TaskId::blob(blob.digest.parse().unwrap()), geometry, false)
                .await;
        }
        Self {
            heard,
            _listening: listening,
        }
    }
}

/// Records a message in both its wire and its debug form.
fn note(log: &Mutex<Vec<u8>>, message: &(impl Serialize + std::fmt::Debug)) {
    let mut log = log.lock().unwrap();
    log.extend(postcard::to_vec(message).unwrap());
    log.extend(format!("{message:?}\n").into_bytes());
}
