//! Debian's docker-registry, with traffic counts from its log.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::time::{Instant, sleep};

use super::certificates::RegistryCertificates;
use super::image::TAG;
use super::netns::Host;
use super::runtime::RegistryRoute;
use super::world::World;
use chaos_support::command::wait_for;
use chaos_support::daemon::Daemon;

pub(crate) const PORT: u16 = 5000;

/// Time limit for the registry to start listening.
const START_DEADLINE: Duration = Duration::from_secs(20);

/// A response is logged shortly after the client has its last byte. The count is final once it has
/// not changed for this long.
const QUIET: Duration = Duration::from_millis(500);

/// Time limit for the count to settle. An aborted response ends at the registry's next write.
const QUIET_DEADLINE: Duration = Duration::from_secs(20);

/// The polling interval for the log.
const QUIET_POLL: Duration = Duration::from_millis(100);

/// The only user of a registry with credentials.
pub(crate) const USER: &str = "anna";
pub(crate) const PASSWORD: &str = "swordfish";
/// The `htpasswd` line for that user, bcrypt with cost 5.
const HTPASSWD: &str = "anna:$2y$05$abcdefghijklmnopqrstuupWDwJQeCHYIBQy8WvkVB6ImhZ476YYy\n";

/// The registry's access mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RegistryAccess {
    /// Anonymous pulls and pushes.
    Open,
    /// Only [`USER`] has access.
    Password,
    /// Anonymous access over plain HTTP, for comparing clients whose TLS differs.
    Plain,
}

/// A running registry.
#[derive(Debug)]
pub(crate) struct LabRegistry {
    pub(crate) host: Host,
    /// Its name in image names, such as `10.77.0.1:5000`.
    pub(crate) name: String,
    /// Its CA, or `None` for plain HTTP.
    pub(crate) ca: Option<PathBuf>,
    log: PathBuf,
    daemon: Daemon,
}

/// The request kinds, counted regardless of status. `blobs_answered` counts blob GETs that returned
/// a body.
const COUNTED: [&str; 10] = [
    "tag_gets",
    "tag_heads",
    "manifest_gets",
    "manifest_heads",
    "blob_gets",
    "blob_heads",
    "blobs_answered",
    "pings",
    "other",
    "unauthorized",
];

/// The registry's traffic since some point in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RegistryTraffic {
    /// Body bytes of 200 and 206 responses to `GET .../blobs/...`.
    pub(crate) blob_bytes: u64,
    /// Requests, by [`COUNTED`].
    pub(crate) requests: BTreeMap<&'static str, u64>,
}

impl RegistryTraffic {
    /// Returns the traffic since `before`, an earlier count of the same registry.
    pub(crate) fn since(mut self, before: &Self) -> Self {
        self.blob_bytes -= before.blob_bytes;
        for (kind, count) in &mut self.requests {
            *count -= before.requests[kind];
        }
        self
    }

    /// Returns the number of GETs and HEADs of manifests, by tag and by digest.
    pub(crate) fn manifest_requests(&self) -> u64 {
        self.sum(&["tag_gets", "tag_heads", "manifest_gets", "manifest_heads"])
    }

    /// Returns the number of GETs and HEADs of blobs.
    pub(crate) fn blob_requests(&self) -> u64 {
        self.sum(&["blob_gets", "blob_heads"])
    }

    fn sum(&self, kinds: &[&str]) -> u64 {
        kinds
            .iter()
            .filter_map(|kind| self.requests.get(kind))
            .sum()
    }
}

impl LabRegistry {
    /// Starts a registry on a new host and waits until it responds.
    pub(crate) async fn start(world: &mut World, access: RegistryAccess) -> Result<Self> {
        let host = world.host("registry").await?;
        let dir = world.directory("registry")?;
        let name = format!("{}:{PORT}", host.address);
        let mut config = serde_json::json!({
            "version": "0.1",
            "log": {"level": "info", "formatter": "json", "accesslog": {"disabled": true}},
            "storage": {
                "filesystem": {"rootdirectory": dir.join("data")},
                "cache": {"blobdescriptor": "inmemory"},
                "delete": {"enabled": true},
            },
            "http": {"addr": name, "secret": "one registry, so nobody to share it with"},
        });
        let ca = if access == RegistryAccess::Plain {
            None
        } else {
            let certificates = RegistryCertificates::generate(&dir, &[host.address])?;
            config["http"]["tls"] = serde_json::json!({
                "certificate": certificates.certificate,
                "key": certificates.key,
            });
            Some(certificates.ca)
        };
        if access == RegistryAccess::Password {
            let path = dir.join("htpasswd");
            fs::write(&path, HTPASSWD)?;
            config["auth"] = serde_json::json!({"htpasswd": {"realm": "lab", "path": path}});
        }
        // JSON is valid YAML.
        let config_file = dir.join("config.yml");
        fs::write(&config_file, config.to_string())?;
        let log = world.log("registry");
        let daemon = Daemon::start(
            "docker-registry",
            host.run("docker-registry").arg("serve").arg(&config_file),
            &log,
        )?;
        let registry = Self {
            host,
            name,
            ca,
            log,
            daemon,
        };
        let listening = || async { registry.answers(&registry.host).await };
        wait_for("the registry to answer", START_DEADLINE, listening).await?;
        Ok(registry)
    }

    /// Kills the registry, so that its port refuses connections.
    pub(crate) async fn kill(self) -> Result<()> {
        self.daemon.kill().await
    }

    /// Returns the direct route, which bypasses all agents.
    pub(crate) fn route(&self) -> RegistryRoute<'_> {
        RegistryRoute {
            name: &self.name,
            ca: self.ca.as_deref(),
            proxy: None,
        }
    }

    /// Returns an image's name in this registry.
    pub(crate) fn image(&self, repository: &str) -> String {
        format!("{}/{repository}:{TAG}", self.name)
    }

    /// Returns whether a client on this host receives any response.
    pub(crate) async fn answers(&self, from: &Host) -> bool {
        let curl = from.run("curl").args(["-sS", "--max-time", "2"]);
        let curl = match &self.ca {
            Some(ca) => curl
                .arg("--cacert")
                .arg(ca)
                .arg(format!("https://{}/v2/", self.name)),
            None => curl.arg(format!("http://{}/v2/", self.name)),
        };
        curl.output().await.is_ok()
    }

    /// Waits for the log to settle and returns the blob bytes sent so far.
    pub(crate) async fn blob_bytes(&mut self) -> Result<u64> {
        Ok(self.sent().await?.blob_bytes)
    }

    /// Waits for the log to settle and returns the traffic so far.
    pub(crate) async fn sent(&mut self) -> Result<RegistryTraffic> {
        Ok(count(&self.settled_log().await?))
    }

    /// Like [`LabRegistry::blob_bytes`], for each repository.
    pub(crate) async fn blob_bytes_by_repository(&mut self) -> Result<BTreeMap<String, u64>> {
        let mut bytes = BTreeMap::new();
        for line in self.settled_log().await?.lines() {
            let path = line.split_once("\"http.request.uri\":\"/v2/");
            if let Some((repository, _)) = path.and_then(|(_, it)| it.split_once("/blobs/")) {
                *bytes.entry(repository.to_owned()).or_default() += count(line).blob_bytes;
            }
        }
        Ok(bytes)
    }

    async fn settled_log(&mut self) -> Result<String> {
        self.daemon.check()?;
        let end = Instant::now() + QUIET_DEADLINE;
        let length = || fs::metadata(&self.log).map(|log| log.len());
        let mut last = length()?;
        let mut since = Instant::now();
        while since.elapsed() < QUIET && Instant::now() < end {
            sleep(QUIET_POLL).await;
            let now = length()?;
            if now != last {
                (last, since) = (now, Instant::now());
            }
        }
        let log = fs::read(&self.log).context("cannot read the registry's log")?;
        Ok(String::from_utf8_lossy(&log).into_owned())
    }
}

fn count(log: &str) -> RegistryTraffic {
    let mut sent = RegistryTraffic {
        blob_bytes: 0,
        requests: COUNTED.map(|kind| (kind, 0)).into(),
    };
    let mut count = |kind| *sent.requests.entry(kind).or_default() += 1;
    // The last line may be half written.
    for line in log
        .lines()
        .filter_map(|line| serde_json::from_str::<serde_json::Value>(line).ok())
    {
        let text = |key: &str| line[key].as_str().unwrap_or_default();
        // Version 2.8 logs no response line for an unauthorized request.
        if text("msg").starts_with("error authorizing context") {
            count("unauthorized");
            continue;
        }
        // Only "response completed" lines, or "response completed with error" for 4xx and 5xx, have
        // a size. Lines from inside a handler do not.
        let Some(bytes) = line["http.response.written"].as_u64() else {
            continue;
        };
        let status = line["http.response.status"].as_u64().unwrap_or_default();
        let kind = kind(text("http.request.method"), text("http.request.uri"));
        count(kind);
        if kind == "blob_gets" && (status == 200 || status == 206) {
            sent.blob_bytes += bytes;
            count("blobs_answered");
        }
    }
    sent
}

fn kind(method: &str, uri: &str) -> &'static str {
    let path = uri.split('?').next().unwrap_or_default();
    let mut segments = path.rsplit('/');
    let reference = segments.next().unwrap_or_default();
    let of = segments.next().unwrap_or_default();
    // aria2 escapes the colon.
    let is_digest = reference.contains(':') || reference.to_ascii_lowercase().contains("%3a");
    match (method, of, is_digest) {
        ("GET", "manifests", false) => "tag_gets",
        ("HEAD", "manifests", false) => "tag_heads",
        ("GET", "manifests", true) => "manifest_gets",
        ("HEAD", "manifests", true) => "manifest_heads",
        ("GET", "blobs", true) => "blob_gets",
        ("HEAD", "blobs", true) => "blob_heads",
        _ if matches!(path, "/v2/" | "/v2") => "pings",
        _ => "other",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_the_bodies_of_blobs_and_requests_of_every_kind() {
        let line = |method: &str, uri: &str, status: u64, bytes: u64| {
            serde_json::json!({
                "http.request.method": method,
                "http.request.uri": uri,
                "http.response.status": status,
                "http.response.written": bytes, "msg": "response completed"
            })
            .to_string()
        };
        let log = [
            line("GET", "/v2/a/blobs/sha256:00", 200, 10),
            line("GET", "/v2/a/blobs/sha256%3A00", 206, 5),
            line("HEAD", "/v2/a/blobs/sha256:00", 200, 0),
            r#"{"level":"warning","msg":"error authorizing context: basic authentication challenge"}"#.to_owned(),
            line("GET", "/v2/a/manifests/latest", 200, 700),
            line("HEAD", "/v2/a/b/manifests/latest", 404, 0),
            line("HEAD", "/v2/a/manifests/sha256:00", 200, 0),
            line("GET", "/v2/a/manifests/sha256:00?x=y", 200, 700),
            line("PUT", "/v2/a/manifests/latest", 201, 0),
            line("PATCH", "/v2/a/blobs/uploads/1", 202, 0),
            line("GET", "/v2/", 200, 2),
            line("GET", "/v2/a/tags/list", 200, 20),
            "not json".to_owned(),
            "{\"http.request.method\":\"GET\",\"http.requ".to_owned(),
        ];
        let sent = count(&log.join("\n"));
        assert_eq!(sent.blob_bytes, 15);
        assert_eq!(
            COUNTED.map(|kind| sent.requests[kind]),
            [1, 1, 1, 1, 2, 1, 2, 1, 3, 1]
        );
        assert_eq!((sent.manifest_requests(), sent.blob_requests()), (4, 3));
        let nothing = sent.clone().since(&sent);
        assert_eq!(
            (nothing.blob_bytes, nothing.requests.values().sum::<u64>()),
            (0, 0)
        );
    }
}
