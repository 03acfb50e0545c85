//! An agent of any release, on a loopback address of its own.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use serde_json::{Map, Value, json};
use tokio::net::TcpStream;

use super::scene::ReleaseScene;
use super::source::{NAMED, PORT, UNNAMED_HOST};
use chaos_support::command::{Invocation, wait_for};
use chaos_support::daemon::{Daemon, log_tail};
use chaos_support::metrics::MetricsSnapshot;

/// The deadline for a condition, on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(40);

#[derive(Debug)]
pub(crate) struct ReleaseNode {
    number: u8,
    /// Holds the cache and the container runtime's blobs.
    pub(crate) directory: PathBuf,
    pub(crate) config: PathBuf,
    pub(crate) program: PathBuf,
    /// The numbers of the nodes that its configuration lists.
    pub(crate) seeds: Vec<u8>,
    pub(crate) piece_size: &'static str,
    /// Whether its configuration names both addresses of the source.
    pub(crate) names_both: bool,
    /// The entries of `hold`, by name.
    pub(crate) hold: Map<String, Value>,
    pub(crate) secret: PathBuf,
    daemon: Option<Daemon>,
}

impl ReleaseNode {
    /// Creates a node with an empty directory.
    pub(crate) fn new(scene: &ReleaseScene, number: u8, seeds: &[u8]) -> Result<Self> {
        let directory = scene.directory.join(format!("node{number}"));
        if directory.exists() {
            fs::remove_dir_all(&directory)?;
        }
        fs::create_dir_all(directory.join("runtime/sha256"))?;
        Ok(Self {
            number,
            config: directory.with_extension("yaml"),
            directory,
            program: PathBuf::new(),
            seeds: seeds.to_vec(),
            piece_size: "auto",
            names_both: false,
            hold: Map::new(),
            secret: scene.directory.join("secret"),
            daemon: None,
        })
    }

    fn address(&self, port: u16) -> String {
        format!("127.0.0.{}:{port}", 10 + self.number)
    }

    pub(crate) fn proxy(&self) -> String {
        self.address(65001)
    }

    /// Starts `program`, after stopping the previous one, and waits until it is ready.
    pub(crate) async fn start(&mut self, program: &Path) -> Result<()> {
        self.stop().await?;
        let seed = |number| format!("127.0.0.{}:8002", 10 + number);
        let seeds: Vec<String> = self.seeds.iter().map(seed).collect();
        let source = format!("http://{NAMED}");
        let mut config = json!({
            "node": {"name": format!("node{}", self.number), "cluster": "releases"},
            "secret_file": self.secret,
            "proxy": {"listen": self.proxy()},
            "admin": {"listen": self.address(15003)},
            "peer": {"listen": self.address(15001)},
            "gossip": {"listen": self.address(8002)},
            "discovery": [{"static": {"addresses": seeds}}],
            "cache": {
                "dir": self.directory.join("cache"),
                "max_size": "16GiB",
                "min_free": "0%",
                "runtime_blobs": self.directory.join("runtime"),
                // The records hold what is on disk after a kill.
                "write_delay": "0s",
            },
            "piece_size": self.piece_size,
            "registry_mirror": {"remote": source},
            "registries": {NAMED: {"insecure_http": true}},
            "endpoints": {"hf": source, "pypi": source},
            "rules": [
                {"regex": "blobs/sha256"},
                {"regex": "/filtered/", "filter": "Expires&Signature"},
                {"regex": "/ruled/"},
            ],
            "hold": self.hold,
        });
        if self.names_both {
            let other = format!("{UNNAMED_HOST}:{PORT}");
            config["registries"][other] = json!({"insecure_http": true});
        }
        fs::write(&self.config, config.to_string())?;
        self.spawn(program)?;
        let is_ready = || async { matches!(self.admin("GET /readyz", "").await, Ok((200, _))) };
        let ready = wait_for("a ready agent", PATIENCE, is_ready).await;
        ready.with_context(|| self.log())
    }

    /// Starts `program`. Returns the running agent, if there is one, which hands over to it.
    pub(crate) fn spawn(&mut self, program: &Path) -> Result<Option<Daemon>> {
        self.program = program.to_owned();
        // The directory is outside the cache, so that no record has its socket.
        let meeting = self.directory.with_extension("handover");
        fs::create_dir_all(&meeting)?;
        let agent = self.run(&["agent", "--take-over", "--handover-dir"]);
        let agent = agent.arg(meeting).arg("--config");
        let log = self.directory.with_extension("log");
        let daemon = Daemon::start("the agent", agent.arg(&self.config), &log)?;
        Ok(self.daemon.replace(daemon))
    }

    pub(crate) async fn stop(&mut self) -> Result<()> {
        match self.daemon.take() {
            Some(daemon) => daemon.stop().await,
            None => Ok(()),
        }
    }

    pub(crate) async fn kill(&mut self) -> Result<()> {
        self.daemon.take().context("no agent runs")?.kill().await
    }

    pub(crate) fn log(&self) -> String {
        log_tail(&self.directory.with_extension("log"), 20)
    }

    /// Builds a command of the node's own program.
    pub(crate) fn run(&self, args: &[&str]) -> Invocation {
        Invocation::new(&self.program).args(args)
    }

    /// Builds a command that talks to the admin port.
    pub(crate) fn command(&self, args: &[&str]) -> Invocation {
        self.run(args).args(["--admin", &self.address(15003)])
    }

    /// Sends a request such as `GET /livez` to the admin port. Returns the status and the body.
    pub(crate) async fn admin(&self, line: &str, json: &str) -> Result<(u16, String)> {
        let headers = [("content-type", "application/json")];
        let response = send(&self.address(15003), line, &headers, json).await?;
        Ok((response.status().as_u16(), text(response).await?))
    }

    /// Returns a metric, or `None` if the agent does not answer.
    pub(crate) async fn metric(&self, name: &str) -> Option<u64> {
        let (_, text) = self.admin("GET /metrics", "").await.ok()?;
        Some(MetricsSnapshot::parse(&text).total(name))
    }

    pub(crate) async fn wait_for_metric(&self, name: &str, value: u64) -> Result<()> {
        let has_value = || async { self.metric(name).await == Some(value) };
        let waited = wait_for(&format!("{name} {value}"), PATIENCE, has_value).await;
        waited.with_context(|| self.log())
    }
}

/// Sends a request, given as its method and target.
pub(crate) async fn send(
    address: &str,
    line: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Result<Response<Incoming>> {
    let (method, target) = line.split_once(' ').context("no method")?;
    let uri: hyper::Uri = target.parse()?;
    let host = uri.authority().map_or(address, |it| it.as_str());
    let mut request = Request::builder().method(method).header("host", host);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let body = Full::new(Bytes::from(body.to_owned()));
    let request = request.uri(target).body(body)?;
    Ok(darter_common::http::send(TcpStream::connect(address).await?, request).await?)
}

pub(crate) async fn text(response: Response<Incoming>) -> Result<String> {
    let (_connection, body) = response.into_parts();
    Ok(String::from_utf8_lossy(&body.collect().await?.to_bytes()).into_owned())
}
