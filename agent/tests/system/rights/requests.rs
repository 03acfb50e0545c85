//! Counts the registry's requests about manifests and rights, in clusters of two sizes.

use std::net::SocketAddr;

use darter_testing::{ScriptedServer, digest};
use darter_tools::client::MANIFEST_TYPE;
use futures_util::future::join_all;
use http::{Method, StatusCode};
use serde_json::json;

use super::registry::{AuthScheme, GuardedRegistries, basic};
use super::{ALICE, BOB};
use crate::stage::{KIB, Stage, StagePlan};
use crate::wire;

/// The numbers of agents.
const SIZES: [usize; 2] = [3, 6];

/// Repositories that alice may read. Bob may read only the last.
const NAMES: [&str; 3] = ["alpha/private", "alpha/second", "shared/both"];

/// A cluster, and registries that hold the same image in each of [`NAMES`].
struct Rollout {
    stage: Stage,
    guarded: GuardedRegistries,
    /// A registry that serves any client.
    public: ScriptedServer,
    layers: Vec<Vec<u8>>,
    reuses_grants: bool,
}

/// The first requests of a pull.
#[derive(Clone, Copy)]
enum PullOpening {
    /// A GET of the tag, as podman sends.
    Get,
    /// A HEAD of the tag and a GET of its digest, as containerd sends.
    Head,
}

impl Rollout {
    async fn start(agents: usize, manifest_ttl: &str) -> Self {
        let mut stage = Stage::start(StagePlan {
            agents,
            layers: vec![64 * KIB],
            tls: false,
            ..StagePlan::default()
        })
        .await;
        let layers: Vec<Vec<u8>> = (0..3).map(|byte| vec![byte; 1000]).collect();
        let guarded =
            GuardedRegistries::start(&stage, &NAMES.map(|name| (name, &layers[..]))).await;
        let office = guarded.office.clone();
        let public = stage.origin(move |seen| office.store.answer(seen)).await;
        let private = [AuthScheme::Basic, AuthScheme::Bearer].map(|it| guarded.registry(it));
        stage
            .restart_all(|config| {
                config["manifest_ttl"] = manifest_ttl.into();
                for server in private.into_iter().chain([&public]) {
                    config["registries"][server.address.to_string()] =
                        json!({"insecure_http": true});
                }
            })
            .await;
        Self {
            stage,
            guarded,
            public,
            reuses_grants: manifest_ttl != "0s",
            layers,
        }
    }

    async fn token(&self, user: (&str, &str), name: &str) -> String {
        let way = wire::RequestPath::To(self.guarded.token_server.address, None);
        let path = format!("/token?service=guarded&scope=repository:{name}:pull");
        wire::token(&way, &path, &basic(user)).await
    }

    /// Returns each kind of registry, with the `Authorization` that alice sends it for `name`.
    async fn logins(&self, name: &str) -> [(&ScriptedServer, Option<String>); 3] {
        let token = self.token(ALICE, name).await;
        [
            (&self.public, None),
            (self.guarded.registry(AuthScheme::Basic), Some(basic(ALICE))),
            (self.guarded.registry(AuthScheme::Bearer), Some(token)),
        ]
    }

    async fn send(
        &self,
        (at, registry): (usize, SocketAddr),
        method: Method,
        path: &str,
        authorization: Option<&str>,
    ) -> wire::StreamingReply {
        let mut headers = vec![("accept", MANIFEST_TYPE)];
        headers.extend(authorization.map(|value| ("authorization", value)));
        wire::send(&self.stage.way(at, registry), method, path, &headers).await
    }

    /// Pulls through all agents at once, each with its entry of `authorizations`. Returns the
    /// number of requests for manifests. With `manifest_ttl`, no blob needs a request of its own.
    async fn pull(
        &self,
        registry: &ScriptedServer,
        (name, start): (&str, PullOpening),
        authorizations: Vec<Option<String>>,
    ) -> usize {
        let before = registry.seen().len();
        let pull = async |(at, authorization): (usize, Option<String>)| {
            let send = async |method, path: &str| {
                let path = format!("/v2/{name}/{path}");
                let to = (at, registry.address);
                let reply = self.send(to, method, &path, authorization.as_deref()).await;
                assert_eq!(reply.status, StatusCode::OK, "{}", self.stage.logs());
                reply
            };
            let path = match start {
                PullOpening::Get => "manifests/latest".to_owned(),
                PullOpening::Head => {
                    let reply = send(Method::HEAD, "manifests/latest").await;
                    format!("manifests/{}", reply.header("docker-content-digest"))
                }
            };
            let reply = send(Method::GET, &path).await;
            assert_eq!(reply.header("content-type"), MANIFEST_TYPE);
            let reported = reply.header("docker-content-digest").to_owned();
            assert_eq!(digest("sha256", &reply.whole().await), reported);
            for layer in &self.layers {
                let path = format!("blobs/{}", digest("sha256", layer));
                assert!(send(Method::GET, &path).await.whole().await == *layer);
            }
        };
        join_all(authorizations.into_iter().enumerate().map(pull)).await;
        let seen = registry.seen().split_off(before);
        let (manifests, blobs): (Vec<_>, Vec<_>) = seen
            .iter()
            .partition(|seen| seen.path.contains("/manifests/"));
        let heads = blobs.iter().filter(|seen| seen.method == "HEAD").count();
        assert!(heads == 0 || !self.reuses_grants, "{heads}");
        manifests.len()
    }
}

/// The registry gets each of the client's requests for a manifest, and a HEAD covers no GET.
#[tokio::test(start_paused = true)]
async fn a_pull_costs_one_request_per_node_or_with_manifest_ttl_per_credential() {
    let sizes = if darter_testing::is_long_run() {
        SIZES.len()
    } else {
        1
    };
    for agents in SIZES.into_iter().take(sizes) {
        for (manifest_ttl, expected) in [("0s", agents), ("30s", 1)] {
            let rollout = Rollout::start(agents, manifest_ttl).await;
            for (image, per_pull) in [
                ((NAMES[0], PullOpening::Head), 2),
                ((NAMES[1], PullOpening::Get), 1),
            ] {
                for (registry, login) in rollout.logins(image.0).await {
                    let requests = rollout.pull(registry, image, vec![login; agents]).await;
                    println!("{agents} agents, manifest_ttl {manifest_ttl}: {requests} requests");
                    // A node may ask the swarm before the first one has stored the manifest.
                    let least = expected * per_pull;
                    assert!((least..=least + 1).contains(&requests), "{requests}");
                }
            }
            // Only the registry can tell whether a new token is valid.
            let tokens = (0..agents).map(async |_| Some(rollout.token(ALICE, NAMES[2]).await));
            let registry = rollout.guarded.registry(AuthScheme::Bearer);
            let image = (NAMES[2], PullOpening::Get);
            let requests = rollout.pull(registry, image, join_all(tokens).await).await;
            assert_eq!(requests, agents);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn other_credentials_gain_nothing_from_a_shared_grant() {
    let agents = SIZES[0];
    let rollout = Rollout::start(agents, "30s").await;
    let name = NAMES[0];
    let others = [
        None,
        Some(basic(BOB)),
        Some(basic((ALICE.0, BOB.1))),
        Some(rollout.token(BOB, name).await),
        Some(rollout.token(ALICE, NAMES[1]).await),
        Some("Bearer tok3n-f0rged".to_owned()),
    ];
    // The public registry has the same repository, and its grant does not count at the others.
    let [public, private @ ..] = rollout.logins(name).await;
    let image = (name, PullOpening::Get);
    rollout.pull(public.0, image, vec![None; agents]).await;
    for (scheme, (registry, login)) in [AuthScheme::Basic, AuthScheme::Bearer]
        .into_iter()
        .zip(private)
    {
        let tag = format!("/v2/{name}/manifests/latest");
        let first = (0, registry.address);
        let reply = rollout
            .send(first, Method::HEAD, &tag, login.as_deref())
            .await;
        let by_digest = tag.replace("latest", reply.header("docker-content-digest"));
        rollout
            .send(first, Method::HEAD, &by_digest, login.as_deref())
            .await;
        rollout.pull(registry, image, vec![login; agents]).await;
        let blob = format!("/v2/{name}/blobs/{}", digest("sha256", &rollout.layers[0]));
        for (at, other) in (0..agents).flat_map(|at| others.iter().map(move |it| (at, it))) {
            let refusal = rollout
                .guarded
                .office
                .refuses(scheme, other.as_deref(), name);
            for path in [&tag, &by_digest, &blob] {
                for method in [Method::HEAD, Method::GET] {
                    let to = (at, registry.address);
                    let reply = rollout.send(to, method, path, other.as_deref()).await;
                    assert_eq!(Some(reply.status.as_u16()), refusal, "{path} {other:?}");
                    assert!(!reply.headers.contains_key("docker-content-digest"));
                }
            }
        }
    }
}
