//! Outages as on a managed cluster: the registry is not named, images share base layers, and each
//! node has a short-lived password of its own.

mod identity;
mod layers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use darter_common::image::OCI_MANIFEST;
use darter_testing::{
    FakeRegistry, ScriptedReply, ScriptedServer, SeenRequest, digest, manifest, reply, right, said,
};
use http::Method;
use serde_json::{Value, json};

use crate::stage::{KIB, Stage, StagePlan, ask};
use crate::wait;
use crate::wire;

/// A pod's own pull secret, which may read every repository.
const SECRET: &str = "robot:lasting";

/// A registry that acts like ECR. Repositories whose names begin with `private` need a password.
#[derive(Default)]
struct CloudRegistry {
    content: FakeRegistry,
    /// The passwords of the nodes' role are valid while they begin with this number.
    generation: usize,
    /// The private repositories that the nodes' role may read.
    role_reads: BTreeSet<String>,
    /// The status of every response, while the registry fails.
    failure: Option<u16>,
    /// The same for all paths but the root.
    back_end_failure: Option<u16>,
    ignores_ranges: bool,
    /// Bytes that it serves for a path, whatever their digest.
    planted: BTreeMap<String, Vec<u8>>,
}

impl CloudRegistry {
    fn respond(&self, seen: &SeenRequest) -> Vec<u8> {
        let name = seen.path.split('/').nth(2).unwrap_or_default();
        let back_end_failure = self.back_end_failure.filter(|_| !name.is_empty());
        if let Some(status) = self.failure.or(back_end_failure) {
            return reply(status, &[], b"");
        }
        if name.is_empty() || name.starts_with("private") {
            let Some(password) = password(seen) else {
                return reply(401, &[("www-authenticate", "Basic realm=\"r\"")], b"");
            };
            let is_role = password.starts_with(&format!("AWS:{}-", self.generation));
            let role_may_read = name.is_empty() || self.role_reads.contains(name);
            if password != SECRET && !(is_role && role_may_read) {
                return reply(403, &[], br#"{"errors":[{"code":"DENIED"}]}"#);
            }
        }
        if let Some(bytes) = self.planted.get(&seen.path) {
            return right(seen, bytes, &[]);
        }
        let mut seen = seen.clone();
        if self.ignores_ranges {
            seen.headers.remove("range");
        }
        self.content.respond(&seen)
    }

    /// Stores the manifest `NAME:1` with these layers, but none of the layers.
    fn list(&self, name: &str, layers: &[&Vec<u8>]) {
        let digests = Vec::from_iter(layers.iter().map(|layer| digest("sha256", layer)));
        let body = manifest(digests.iter().zip(layers.iter().copied()));
        self.content.add_blob(name, b"{}");
        self.content.add_manifest(name, OCI_MANIFEST, &body);
        self.content.tag(name, "1", &body);
    }

    fn push(&self, name: &str, layers: &[&Vec<u8>]) {
        for layer in layers {
            self.content.add_blob(name, layer);
        }
        self.list(name, layers);
    }
}

fn password(seen: &SeenRequest) -> Option<String> {
    let encoded = seen.header("authorization")?.strip_prefix("Basic ")?;
    String::from_utf8(STANDARD.decode(encoded).ok()?).ok()
}

/// Returns a layer whose bytes depend on its name.
fn layer(name: &str, length: u64) -> Vec<u8> {
    let mut bytes = vec![0; length as usize];
    let mut hasher = blake3::Hasher::new();
    hasher.update(name.as_bytes());
    hasher.finalize_xof().fill(&mut bytes);
    bytes
}

/// A registry with its server.
struct Cloud {
    server: ScriptedServer,
    registry: Arc<Mutex<CloudRegistry>>,
}

impl Cloud {
    async fn start(stage: &Stage) -> Self {
        let registry = Arc::new(Mutex::new(CloudRegistry::default()));
        let served = registry.clone();
        let respond = move |seen: &SeenRequest| {
            ScriptedReply::Say(said(seen, served.lock().unwrap().respond(seen)))
        };
        let server = stage.origin(respond).await;
        Self { server, registry }
    }

    fn registry(&self) -> MutexGuard<'_, CloudRegistry> {
        self.registry.lock().unwrap()
    }

    /// Returns the requests for a layer in one repository.
    fn requests(&self, name: &str, layer: &[u8]) -> Vec<SeenRequest> {
        let path = format!("/v2/{name}/blobs/{}", digest("sha256", layer));
        let mut seen = self.server.seen();
        seen.retain(|request| request.path == path);
        seen
    }

    /// Returns a pull of `NAME:1` through the mirror of one agent.
    fn pull<'a>(&'a self, stage: &'a Stage, at: usize, name: &'a str) -> CloudPull<'a> {
        CloudPull {
            cloud: self,
            stage,
            at,
            name,
            headers: vec![("accept", OCI_MANIFEST.to_owned())],
            skipped: Vec::new(),
        }
    }

    /// Waits until `darter images` on one node gives each `NAME:1` this gap, or else this audience.
    /// Returns the images in that order.
    async fn forecasts(&self, stage: &Stage, at: usize, expected: &[(&str, &str)]) -> Vec<Value> {
        wait::within(wait::PATIENCE, &format!("{expected:?}"), async || {
            let listing: Value = ask(stage.agent(at), "/api/v1/images").await;
            let mut found = Vec::new();
            for (name, outcome) in expected {
                let name = format!("{}/{name}:1", self.server.address);
                let mut images = listing["images"].as_array()?.iter();
                let image = images.find(|image| image["name"] == name)?;
                let outage = &image["outage"];
                if outage["gap"].as_str().or(outage["by_name"].as_str()) != Some(outcome) {
                    return None;
                }
                found.push(image.clone());
            }
            Some(found)
        })
        .await
    }
}

/// One pull, as containerd makes it.
struct CloudPull<'a> {
    cloud: &'a Cloud,
    stage: &'a Stage,
    at: usize,
    name: &'a str,
    headers: Vec<(&'static str, String)>,
    /// The digests of the layers that the runtime already has.
    skipped: Vec<String>,
}

impl CloudPull<'_> {
    fn with_header(mut self, name: &'static str, value: &str) -> Self {
        self.headers.push((name, value.to_owned()));
        self
    }

    fn with_password(self, pair: &str) -> Self {
        self.with_header("authorization", &format!("Basic {}", STANDARD.encode(pair)))
    }

    fn skipping(mut self, layer: &[u8]) -> Self {
        self.skipped.push(digest("sha256", layer));
        self
    }

    async fn send(&self, method: Method, rest: &str) -> Result<Vec<u8>, u16> {
        let path = format!("/v2/{}/{rest}?ns={}", self.name, self.cloud.server.address);
        let headers = self.headers.iter();
        let headers = Vec::from_iter(headers.map(|(name, value)| (*name, value.as_str())));
        let response = wire::send(&self.stage.mirror(self.at), method, &path, &headers).await;
        match response.status.as_u16() {
            200 | 206 => Ok(response.end().await.bytes.into()),
            status => Err(status),
        }
    }

    /// Returns the status of the first request that fails, or 0 for a body that breaks off.
    async fn run(self) -> Result<(), u16> {
        let body = self.send(Method::GET, "manifests/1").await?;
        let manifest: Value = serde_json::from_slice(&body).unwrap();
        let layers = manifest["layers"].as_array().unwrap();
        for blob in [&manifest["config"]].into_iter().chain(layers) {
            let name = blob["digest"].as_str().unwrap();
            if self.skipped.iter().all(|skipped| skipped != name) {
                let bytes = self.send(Method::GET, &format!("blobs/{name}")).await?;
                if digest("sha256", &bytes) != name {
                    return Err(0);
                }
            }
        }
        Ok(())
    }
}

/// Starts three agents that may reach the registries' host, but trust none of its registries.
async fn start_agents() -> Stage {
    Stage::start(StagePlan {
        agents: 3,
        layers: vec![64 * KIB],
        tls: false,
        overrides: json!({"registries": {"{host}": {"insecure_http": true}}}),
        ..StagePlan::default()
    })
    .await
}

/// Replaces an agent by one with an empty disk.
async fn replace(stage: &mut Stage, at: usize) {
    stage.stop(at).await;
    std::fs::remove_dir_all(stage.agent(at).cache_dir()).unwrap();
    stage.launch(at).await;
    stage.ready().await;
}
