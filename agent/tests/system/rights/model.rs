//! A model-based test of random requests, orders and digest claims (S20). An agent never serves a
//! byte that the source would refuse to the same request. Authorized clients receive the right
//! bytes regardless of other clients' claims.
//!
//! One function, [`ModelWorld::answer`], drives both the servers and the oracle.

mod world;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use darter_testing::ScriptedServer;
use futures_util::future::join_all;
use http::Method;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::stage::{KIB, Stage, StagePlan};
use crate::wire::{self, RequestPath};
use world::{
    CONTENTS, DirectResponse, FILES, LENGTH, ModelWorld, REPOSITORIES, Site, USERS, is_content,
};

/// Each epoch starts with content that no agent has.
const EPOCHS: usize = 42;

/// Requests per epoch.
const REQUESTS: usize = 250;

/// Concurrent requests.
const AT_ONCE: usize = 25;

/// Epochs between outages of the sources. An outage lasts for three batches of requests.
const OUTAGE_EVERY: usize = 10;

const AGENTS: usize = 3;

/// A client's read timeout when the source may be down.
const PATIENCE: Duration = Duration::from_secs(3);

/// One request through an agent.
#[derive(Debug)]
struct ModelAttempt {
    agent: usize,
    site: Site,
    mirror: bool,
    method: Method,
    path: String,
    authorization: Option<&'static str>,
    range: Option<(usize, usize)>,
    /// The client's claims about the file.
    claims: Option<String>,
    /// Whether all claims are true, in which case the result must match the source's.
    honest: bool,
}

struct ModelScene {
    stage: Stage,
    world: Arc<ModelWorld>,
    sites: Vec<(Site, ScriptedServer)>,
    rng: StdRng,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_client_gets_more_than_direct_access_in_ten_thousand_requests() {
    let seed = rand::random();
    println!("seed {seed}");
    let began = tokio::time::Instant::now();
    let mut scene = ModelScene::start(seed).await;
    let (mut given, mut refused, mut served) = (0, 0, 0);
    for epoch in 0..EPOCHS {
        scene.preheat(epoch).await;
        let attempts: Vec<ModelAttempt> = (0..REQUESTS).map(|_| scene.attempt(epoch)).collect();
        for batch in attempts.chunks(AT_ONCE) {
            for got_all in join_all(batch.iter().map(|attempt| scene.make(attempt))).await {
                if got_all { given += 1 } else { refused += 1 }
            }
        }
        if epoch % OUTAGE_EVERY == 0 {
            served += scene.outage(epoch).await;
        }
        scene.forget(epoch).await;
    }
    println!("{served} requests got what they asked for while no source could be asked");
    assert!(served > 5, "{served}");
    println!(
        "{given} requests got what they asked for, {refused} did not, in {:?}",
        began.elapsed()
    );
    assert!(
        given + refused >= 10_000 && given.min(refused) > 2000,
        "{given} {refused}"
    );
}

impl ModelScene {
    async fn start(seed: u64) -> Self {
        // A host entry without a port does not count as naming any of these sites.
        let overrides =
            json!({"registries": {"{host}": {"insecure_http": true}}, "piece_size": 32 * KIB});
        let plan = StagePlan {
            agents: AGENTS,
            layers: vec![64 * KIB],
            tls: false,
            overrides,
            ..StagePlan::default()
        };
        let mut stage = Stage::start(plan).await;
        let world = Arc::new(ModelWorld::new(seed));
        let mut sites = Vec::new();
        for site in [Site::Named, Site::Unnamed, Site::Liar] {
            let world = world.clone();
            sites.push((
                site,
                stage.origin(move |seen| world.serve(site, seen)).await,
            ));
        }
        let named = sites[0].1.address.to_string();
        let name = |config: &mut Value| {
            config["registries"][&named] = json!({"insecure_http": true, "tag_ttl": "60s"});
        };
        stage.restart_all(name).await;
        Self {
            stage,
            world,
            sites,
            rng: StdRng::seed_from_u64(seed),
        }
    }

    fn origin(&self, site: Site) -> &ScriptedServer {
        &self
            .sites
            .iter()
            .find(|(known, _)| *known == site)
            .unwrap()
            .1
    }

    /// Sometimes preheats private content before its owner requests it.
    async fn preheat(&mut self, epoch: usize) {
        let agent = self.rng.random_range(0..AGENTS);
        let (kind, path) = match self.rng.random_range(0..3) {
            0 => ("image", format!("/v2/e{epoch}/alice/manifests/latest")),
            1 => ("file", format!("/files/e{epoch}/alice")),
            _ => return,
        };
        let site = *[Site::Named, Site::Unnamed].choose(&mut self.rng).unwrap();
        let order = json!({
            "type": kind,
            "url": self.origin(site).url(&path),
            "headers": {"Authorization": USERS[0]},
        });
        let headers = [("content-type", "application/json")];
        let way = self.stage.admin_port(agent);
        let reply = wire::send_body(
            &way,
            Method::POST,
            "/preheats",
            &headers,
            order.to_string().into(),
        )
        .await;
        assert!(reply.status.is_success(), "{}", reply.status);
    }

    /// Simulates an outage and returns the number of requests served. Unauthorized clients stay
    /// unauthorized, and the others receive the right bytes or nothing.
    async fn outage(&mut self, epoch: usize) -> usize {
        self.world.is_out.store(true, Ordering::SeqCst);
        let mut served = 0;
        for _ in 0..3 {
            let attempts: Vec<_> = (0..AT_ONCE)
                .map(|_| ModelAttempt {
                    honest: false,
                    ..self.attempt(epoch)
                })
                .collect();
            served += join_all(attempts.iter().map(|attempt| self.make(attempt)))
                .await
                .into_iter()
                .filter(|it| *it)
                .count();
        }
        self.world.is_out.store(false, Ordering::SeqCst);
        served
    }

    /// Removes a blob from one cache, so that the cluster is partly cold again.
    async fn forget(&mut self, epoch: usize) {
        let digest = self
            .world
            .digest(epoch, self.rng.random_range(0..CONTENTS.len()));
        let way = self.stage.admin_port(self.rng.random_range(0..AGENTS));
        wire::send(
            &way,
            Method::DELETE,
            &format!("/api/v1/tasks/{digest}"),
            &[],
        )
        .await
        .end()
        .await;
    }

    fn attempt(&mut self, epoch: usize) -> ModelAttempt {
        let rng = &mut self.rng;
        let site = *[Site::Named, Site::Named, Site::Unnamed, Site::Liar]
            .choose(rng)
            .unwrap();
        let content = rng.random_range(0..CONTENTS.len());
        let digest = self.world.digest(epoch, content);
        let is_file = rng.random_range(0..3) == 0;
        let path = if is_file {
            let file = FILES.choose(rng).unwrap();
            match rng.random_range(0..6) {
                0 => format!(
                    "/files/e{epoch}/get?file={file}&File={}",
                    FILES.choose(rng).unwrap()
                ),
                _ => format!("/files/e{epoch}/{file}"),
            }
        } else {
            let repository = REPOSITORIES.choose(rng).unwrap().0;
            let manifest = self.world.manifest_digest(site, epoch, repository);
            match rng.random_range(0..8) {
                0 => format!("/v2/e{epoch}/{repository}/manifests/latest"),
                1 => format!("/v2/e{epoch}/{repository}/manifests/{manifest}"),
                _ => format!("/v2/e{epoch}/{repository}/blobs/{digest}"),
            }
        };
        let authorization = [None, Some(USERS[0]), Some(USERS[1])]
            .choose(rng)
            .copied()
            .unwrap();
        let method = if rng.random_range(0..10) == 0 {
            Method::HEAD
        } else {
            Method::GET
        };
        let directly = self.world.answer(site, &path, authorization);
        let (mut claims, mut honest) = (None, site != Site::Liar);
        if is_file && rng.random_range(0..3) > 0 {
            let mut said = format!("digest={}", digest.replace(':', "%3A"));
            if rng.random_range(0..4) == 0 {
                said += "&filter=File";
            }
            claims = Some(said);
            honest = directly.digest() == digest;
        }
        let range = (rng.random_range(0..4) == 0
            && method == Method::GET
            && directly.bytes.len() == LENGTH)
            .then(|| {
                let from = rng.random_range(0..LENGTH);
                (from, rng.random_range(from + 1..=LENGTH))
            });
        ModelAttempt {
            agent: rng.random_range(0..AGENTS),
            site,
            mirror: !is_file && rng.random_range(0..2) == 0,
            method,
            path,
            authorization,
            range,
            claims,
            honest,
        }
    }

    /// Sends a request and compares the response with the source's. Returns whether it was
    /// complete.
    async fn make(&self, attempt: &ModelAttempt) -> bool {
        let source = self.origin(attempt.site).address;
        let (way, path) = if attempt.mirror {
            (
                self.stage.mirror(attempt.agent),
                format!("{}?ns={source}", attempt.path),
            )
        } else {
            (
                RequestPath::Absolute {
                    proxy: self.stage.agent(attempt.agent).addresses().proxy,
                    to: source,
                },
                attempt.path.clone(),
            )
        };
        let range = attempt
            .range
            .map(|(from, to)| format!("bytes={from}-{}", to - 1));
        let with = [
            ("authorization", attempt.authorization),
            ("range", range.as_deref()),
            ("darter-file", attempt.claims.as_deref()),
        ];
        let headers: Vec<_> = with
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?)))
            .collect();
        let reply =
            wire::try_send(&way, attempt.method.clone(), &path, &headers, Bytes::new()).await;
        let Ok(reply) = reply else {
            assert!(
                !attempt.honest,
                "no answer: {attempt:?}\n{}",
                self.stage.logs()
            );
            return false;
        };
        let status = reply.status.as_u16();
        // During an outage, the agent waits a minute for the missing pieces of a blob.
        let came = if attempt.honest {
            reply.end().await
        } else {
            reply.end_or_leave(PATIENCE).await
        };
        let DirectResponse {
            status: right,
            bytes,
        } = self
            .world
            .answer(attempt.site, &attempt.path, attempt.authorization);
        let (from, to) = attempt.range.unwrap_or((0, bytes.len()));
        let case = || {
            format!(
                "{attempt:?}: {status}, {} bytes\n{}",
                came.bytes.len(),
                self.stage.logs()
            )
        };
        if right != 200 {
            assert!(status >= 400 && !is_content(&came.bytes), "{}", case());
            assert!(!attempt.honest || status == right, "{}", case());
            return false;
        }
        if attempt.method == Method::HEAD {
            assert!(!attempt.honest || status == right, "{}", case());
            return status == 200;
        }
        if status >= 400 {
            assert!(!attempt.honest && !is_content(&came.bytes), "{}", case());
            return false;
        }
        assert!(
            bytes[from..to].starts_with(&came.bytes),
            "other bytes than the source's: {}",
            case()
        );
        let whole = !came.cut && came.bytes.len() == to - from;
        assert!(whole || !attempt.honest, "{}", case());
        whole
    }
}
