//! nginx as a cloud's registry and model hub. Like ECR and Hugging Face, it redirects each download
//! to an object store, which limits each connection.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Result;
use darter_common::image::OCI_MANIFEST;
use rustix::process::setpriority_process;

use super::content::{CloudContent, ModelFile};
use super::settings::ContentKind;
use crate::bench::fast::nginx::{self, Nginx};
use crate::lab::client::REPOSITORY;
use crate::lab::image::{LabImage, TAG};
use crate::lab::netns::Host;
use crate::lab::runtime::RegistryRoute;
use crate::lab::world::World;
use chaos_support::daemon::Daemon;

/// The path of the model's file on the hub.
pub(super) const MODEL_PATH: &str = "/lab/model/resolve/main/model.safetensors";

const REGISTRY_PORT: u16 = 5443;
const STORE_PORT: u16 = 5444;

/// The source's total rate, in connections. A link of 10 Gb/s carries this many from S3.
const CONNECTIONS_TOTAL: f64 = 14.0;

/// The assumed time to the first byte of a response within a cloud's region.
const RESPONSE_DELAY_MS: u32 = 30;

/// nginx stands for other machines, and never catches up after it has waited for a core.
const NICENESS: i32 = -10;

/// nginx limits a rate by pausing after each chunk, for whole milliseconds. With fewer chunks a
/// second, short ranges would escape the limit. With more, the pauses would be too coarse.
const CHUNKS_PER_SECOND: f64 = 64.0;

/// The length of a full TLS record. A chunk consists of whole ones.
const RECORD_BYTES: u64 = 16 << 10;

/// Limits on a chunk. Smaller ones cost nginx CPU time, and larger ones are bursts.
const CHUNK_BYTES_MIN: u64 = 128 << 10;
const CHUNK_BYTES_MAX: u64 = 1 << 20;

/// A running source.
#[derive(Debug)]
pub(super) struct CloudSource {
    host: Host,
    _nginx: Daemon,
    /// The address and port of the registry, which is also the hub.
    registry: String,
    /// The address and port to which it redirects.
    pub(super) store: String,
    pub(super) ca: PathBuf,
    /// The access log, which has the port of each request.
    log: PathBuf,
}

/// The source's totals since its start.
#[derive(Clone, Copy, Debug)]
pub(super) struct SourceTraffic {
    pub(super) bytes: u64,
    pub(super) requests: usize,
    pub(super) store_requests: usize,
}

impl CloudSource {
    /// Starts a source of one `kind` of content on a new host. `connection_rate` is in bytes per
    /// second, and `None` lifts both limits.
    pub(super) async fn start(
        world: &mut World,
        content: &CloudContent,
        kind: ContentKind,
        connection_rate: Option<f64>,
    ) -> Result<Self> {
        let host = world.host("source").await?;
        let registry = format!("{}:{REGISTRY_PORT}", host.address);
        let store = format!("{}:{STORE_PORT}", host.address);
        let log = world.directory("source")?.join("requests");
        let locations = match kind {
            ContentKind::Model => model_location(content.model()?, &store),
            image => image_locations(content.image(image)?, &store),
        };
        let objects = format!(
            "{}location ~ \"^/delayed/(?<hex>[0-9a-f]+)$\" {{ try_files /$hex =404; }}\n",
            connection_rate.map(rate_limit).unwrap_or_default()
        );
        // Go and rustls prefer different ciphers, so the server leaves them no choice.
        let servers = format!(
            "ssl_conf_command Ciphersuites TLS_AES_128_GCM_SHA256;\n\
             default_type application/octet-stream;\nroot {};\nlog_format port $server_port;\n{}{}",
            content.objects.display(),
            delaying_server(&registry, &log, &locations),
            delaying_server(&store, &log, &objects),
        );
        let (nginx, ca) = nginx::launch(world, &host, &servers, STORE_PORT).await?;
        setpriority_process(Some(nginx.pid), NICENESS)?;
        if let Some(rate) = connection_rate {
            let megabits = rate * CONNECTIONS_TOTAL * 8.0 / 1e6;
            host.limit_egress(megabits.ceil() as u32).await?;
        }
        Ok(Self {
            host,
            _nginx: nginx,
            registry,
            store,
            ca,
            log,
        })
    }

    pub(super) fn route(&self) -> RegistryRoute<'_> {
        RegistryRoute {
            name: &self.registry,
            ca: Some(&self.ca),
            proxy: None,
        }
    }

    pub(super) fn image_name(&self) -> String {
        format!("{}/{REPOSITORY}:{TAG}", self.registry)
    }

    pub(super) async fn traffic(&self) -> Result<SourceTraffic> {
        let bytes = self.host.left_bytes().await?;
        let ports = fs::read_to_string(&self.log)?;
        let at_store = ports.lines().filter(|port| port.parse() == Ok(STORE_PORT));
        Ok(SourceTraffic {
            bytes,
            requests: ports.lines().count(),
            store_requests: at_store.count(),
        })
    }
}

/// Starts a server of `image` on `host` that has neither TLS, nor a delay, nor a limit.
pub(super) async fn start_peer(world: &World, host: &Host, image: &LabImage) -> Result<Nginx> {
    let objects = image.layout.join("blobs/sha256");
    let manifest = format!(
        "root {};\n{}",
        objects.display(),
        manifest_location("", image)
    );
    let peer = Nginx::serve(world, host, &objects, &manifest).await?;
    setpriority_process(Some(peer.daemon.pid), NICENESS)?;
    Ok(peer)
}

/// Returns a server that delays each request, and then passes it to `locations` with `/delayed`
/// before its path.
///
/// nginx can only delay a refusal (`auth_delay`). So the server refuses every request, and has the
/// real response as its error page.
fn delaying_server(address: &str, log: &Path, locations: &str) -> String {
    format!(
        "server {{\nlisten {address} ssl;\naccess_log {} port;\n\
         location / {{\nauth_request /refusal;\nauth_delay {RESPONSE_DELAY_MS}ms;\n\
         error_page 401 = /delayed$uri;\n}}\n\
         location = /refusal {{ return 401; }}\n\
         location /delayed/ {{ return 404; }}\n{locations}}}\n",
        log.display()
    )
}

fn image_locations(image: &LabImage, store: &str) -> String {
    format!(
        "location = /delayed/v2/ {{ return 200; }}\n{}\
         location ~ \"^/delayed/v2/{REPOSITORY}/blobs/sha256:(?<hex>[0-9a-f]+)$\" {{\n\
         return 307 https://{store}/$hex;\n}}\n",
        manifest_location("/delayed", image)
    )
}

fn manifest_location(prefix: &str, image: &LabImage) -> String {
    let digest = &image.manifest;
    let file = digest.trim_start_matches("sha256:");
    format!(
        "location ~ \"^{prefix}/v2/{REPOSITORY}/manifests/({TAG}|{digest})$\" {{\n\
         try_files /{file} =404;\ndefault_type {OCI_MANIFEST};\n\
         add_header Docker-Content-Digest {digest};\n}}\n"
    )
}

fn model_location(model: &ModelFile, store: &str) -> String {
    let ModelFile { hex, bytes, .. } = model;
    let commit = "a".repeat(40);
    // A client may ask again by the commit instead of the branch.
    let path = MODEL_PATH.replace("/main/", "/[^/]+/");
    format!(
        "location ~ \"^/delayed{path}$\" {{\nadd_header X-Repo-Commit {commit};\n\
         add_header X-Linked-Etag '\"{hex}\"';\nadd_header X-Linked-Size {bytes};\n\
         return 302 https://{store}/{hex};\n}}\n"
    )
}

/// Returns the directives that limit each response to `rate` bytes per second.
fn rate_limit(rate: f64) -> String {
    let records = (rate / CHUNKS_PER_SECOND) as u64 / RECORD_BYTES;
    let chunk = (records * RECORD_BYTES).clamp(CHUNK_BYTES_MIN, CHUNK_BYTES_MAX);
    format!("limit_rate {rate:.0};\noutput_buffers 1 {chunk};\nsendfile_max_chunk {chunk};\n")
}
