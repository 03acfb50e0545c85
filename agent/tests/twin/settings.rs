//! The settings that a seed draws for a cluster, and the configuration of each of its agents.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use darter_common::sizes::BuiltInLimits;
use darter_config::WhenRegistryDown;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};

use crate::clock::DAY_S;
use crate::layout::{Layout, Site, VIA_PATH};
use crate::provider;
use crate::sizes::WRITE_BUFFER_BYTES;
use crate::world::{PROJECT_NAMES, ProjectId};

/// The most agents in a cluster.
pub(crate) const NODES: usize = 4;

/// The smallest cache that an agent accepts.
pub(crate) const SMALL_CACHE_BYTES: usize = 16 << 20;

/// Files in a cluster's directory.
pub(crate) const CA_FILE: &str = "ca.crt";
pub(crate) const CA_KEY_FILE: &str = "ca.key";
pub(crate) const SECRET_FILE: &str = "secret";
pub(crate) const LOGIN_FILE: &str = "login";

const TAG_TTL: Duration = Duration::from_secs(30);
const MANIFEST_TTL: Duration = Duration::from_secs(5);

/// The sites that have a mirror port.
const MIRRORED: [Site; 5] = [
    Site::Registry,
    Site::Second,
    Site::Fronted,
    Site::Cache,
    Site::Files,
];

#[derive(Clone, Copy, Debug)]
pub(crate) enum AgentPort {
    Proxy,
    Pods,
    Admin,
    Peer,
    Gossip,
    Mirror(Site),
}

impl AgentPort {
    pub(crate) fn address(self, layout: &Layout, node: usize) -> SocketAddr {
        let port = match self {
            Self::Proxy => 6001,
            Self::Pods => 6002,
            Self::Admin => 6003,
            Self::Peer => 6004,
            Self::Gossip => 6005,
            Self::Mirror(site) => 6100 + site as u16,
        };
        // The logins for an address belong to one source.
        let first_octet = match self {
            Self::Mirror(Site::Files) => 240,
            _ => 2,
        };
        (layout.ip(first_octet + node as u8), port).into()
    }
}

/// The use of the cache in front of [`Site::Fronted`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Via {
    Unset,
    Plain,
    WithLogin,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TagTtlScope {
    Nowhere,
    Everywhere,
    Only(Site),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RuleSet {
    Empty,
    Images,
    ImagesAndFiles,
    /// As before, but the second registry is `direct`.
    SecondIsDirect,
}

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// The number of agents that run at first.
    pub(crate) nodes: usize,
    /// Whether each agent has `credential_provider`.
    pub(crate) identities: [bool; NODES],
    pub(crate) via: Via,
    pub(crate) rules: RuleSet,
    pub(crate) hijacks: bool,
    pub(crate) when_down: WhenRegistryDown,
    pub(crate) login_ttl: Option<Duration>,
    pub(crate) shared: Option<ProjectId>,
    pub(crate) kept: Option<ProjectId>,
    pub(crate) tag_ttl: TagTtlScope,
    pub(crate) has_manifest_ttl: bool,
    pub(crate) has_small_cache: bool,
    pub(crate) piece_size: &'static str,
    pub(crate) verify: &'static str,
    pub(crate) built_in_limits: BuiltInLimits,
}

impl Settings {
    pub(crate) fn draw(rng: &mut StdRng) -> Self {
        use RuleSet::{Empty, Images, ImagesAndFiles, SecondIsDirect};
        use TagTtlScope::{Everywhere, Nowhere, Only};
        use WhenRegistryDown::{Allow, Deny, Seen};
        let some_project = |rng: &mut StdRng| {
            let site = Site::Registry;
            let name = *PROJECT_NAMES.choose(rng).unwrap();
            rng.random_ratio(1, 3).then_some(ProjectId { site, name })
        };
        let ttls = [
            Everywhere,
            Only(Site::Registry),
            Only(Site::Fronted),
            Only(Site::Fronted),
        ];
        let identities = [[true; NODES], [true; NODES], rng.random(), [false; NODES]];
        Self {
            nodes: rng.random_range(2..NODES),
            identities: *identities.choose(rng).unwrap(),
            via: *[Via::Unset, Via::Plain, Via::WithLogin, Via::WithLogin]
                .choose(rng)
                .unwrap(),
            rules: *[Empty, Images, ImagesAndFiles, SecondIsDirect]
                .choose(rng)
                .unwrap(),
            hijacks: rng.random_ratio(3, 4),
            when_down: *[Seen, Seen, Seen, Seen, Allow, Deny].choose(rng).unwrap(),
            login_ttl: [None, None, None, None, Some(3600), Some(7 * DAY_S)]
                .choose(rng)
                .unwrap()
                .map(Duration::from_secs),
            shared: some_project(rng),
            kept: some_project(rng),
            tag_ttl: *[ttls, [Nowhere; 4]].concat().choose(rng).unwrap(),
            has_manifest_ttl: rng.random_ratio(1, 4),
            has_small_cache: rng.random_ratio(1, 3),
            piece_size: ["auto", "16KiB", "32KiB"].choose(rng).unwrap(),
            verify: if rng.random_ratio(1, 6) {
                "before_stream"
            } else {
                "streaming"
            },
            built_in_limits: BuiltInLimits::DEFAULT,
        }
    }

    pub(crate) fn has_small_sizes(&self) -> bool {
        self.built_in_limits != BuiltInLimits::DEFAULT
    }

    /// Returns how old a registry's answer about a tag may be.
    pub(crate) fn tag_age_max(&self, site: Site) -> Duration {
        let has_ttl = [TagTtlScope::Everywhere, TagTtlScope::Only(site)].contains(&self.tag_ttl);
        TAG_TTL * u32::from(has_ttl) + self.manifest_ttl()
    }

    pub(crate) fn manifest_ttl(&self) -> Duration {
        MANIFEST_TTL * u32::from(self.has_manifest_ttl)
    }

    /// Returns whether agents can read a tunnel to `site`.
    pub(crate) fn is_hijacked(&self, site: Site) -> bool {
        self.hijacks && site.is_named()
    }

    /// Returns an agent's configuration. Every endpoint is a site of the world.
    pub(crate) fn config(&self, layout: &Layout, node: usize, dir: &Path) -> Value {
        let listen = |port: AgentPort| port.address(layout, node).to_string();
        // As with containerd's `ns`, `insecure_http` decides the scheme.
        let remote = |site| format!("https://{}", layout.address(site));
        let mirrors = MIRRORED
            .map(|site| json!({"listen": listen(AgentPort::Mirror(site)), "remote": remote(site)}));
        let members: Vec<_> = (0..NODES)
            .filter(|other| *other != node)
            .map(|other| AgentPort::Gossip.address(layout, other).to_string())
            .collect();
        let cache_bytes = SMALL_CACHE_BYTES * if self.has_small_cache { 1 } else { 64 };
        let seconds = |is_set: bool, ttl: Duration| u64::from(is_set) * ttl.as_secs();
        let mut config = json!({
            "node": {"name": format!("node-{node}")},
            "drain": "4s",
            "secret_file": dir.join(SECRET_FILE),
            "proxy": {"listen": listen(AgentPort::Proxy)},
            "admin": {"listen": listen(AgentPort::Admin)},
            "peer": {"listen": listen(AgentPort::Peer)},
            "gossip": {"listen": listen(AgentPort::Gossip)},
            "discovery": [{"static": members}],
            "cache": {"dir": dir.join(node.to_string()), "max_size": cache_bytes, "min_free": "0%"},
            "registry_mirror": {"remote": remote(Site::Registry), "listeners": mirrors},
            "endpoints": {
                "listen": listen(AgentPort::Pods),
                "hf": layout.url(Site::Hub),
                "pypi": layout.url(Site::Index),
                "s3": layout.url(Site::Bucket),
            },
            "registries": self.registries(layout, dir),
            "repositories": self.repositories(layout),
            "rules": self.rules(layout),
            "when_registry_down": format!("{:?}", self.when_down).to_lowercase(),
            "tag_ttl": seconds(self.tag_ttl == TagTtlScope::Everywhere, TAG_TTL),
            "manifest_ttl": self.manifest_ttl().as_secs(),
            "piece_size": self.piece_size,
            "verify": self.verify,
        });
        if let Some(ttl) = self.login_ttl {
            config["login_ttl"] = ttl.as_secs().into();
        }
        if self.identities[node] {
            let file = dir.join(provider::CONFIG_FILE);
            config["credential_provider"] = json!({"config": file, "bin_dir": provider::BIN_DIR});
        }
        if self.has_small_sizes() {
            config["cache"]["write_buffer"] = WRITE_BUFFER_BYTES.into();
        }
        if self.hijacks {
            let hosts: Vec<_> = hosts(layout)
                .filter(|host| self.is_hijacked(*host))
                .map(|host| layout.address(host).to_string())
                .collect();
            let cert = dir.join(CA_FILE);
            let key = dir.join(CA_KEY_FILE);
            config["hijack"] = json!({"cert": cert, "key": key, "hosts": hosts});
        }
        config
    }

    fn registries(&self, layout: &Layout, dir: &Path) -> Value {
        let mut registries = json!({});
        for host in hosts(layout) {
            let mut entry = if layout.has_tls(host) {
                json!({"ca_file": dir.join(CA_FILE)})
            } else {
                json!({"insecure_http": true})
            };
            if self.tag_ttl == TagTtlScope::Only(host) {
                entry["tag_ttl"] = TAG_TTL.as_secs().into();
            }
            if host == Site::Fronted && self.via != Via::Unset {
                entry["via"] = format!("{}{VIA_PATH}", layout.url(Site::Cache)).into();
            }
            if host == Site::Fronted && self.via == Via::WithLogin {
                entry["credentials_file"] = json!(dir.join(LOGIN_FILE));
            }
            // An entry without a port lets the agent dial a loopback host, but does not name it.
            let address = layout.address(host);
            let key = if host.is_named() {
                address.to_string()
            } else {
                address.ip().to_string()
            };
            registries[key] = entry;
        }
        registries
    }

    fn repositories(&self, layout: &Layout) -> Value {
        let key = |id: ProjectId| format!("{}/{}", layout.address(id.site), id.name);
        let mut repositories = json!({});
        if let Some(id) = self.shared {
            repositories[key(id)]["shared"] = true.into();
        }
        if let Some(id) = self.kept {
            repositories[key(id)]["keep"] = 2.into();
        }
        repositories
    }

    fn rules(&self, layout: &Layout) -> Value {
        let images = json!({"regex": "/blobs/sha256"});
        let files = json!({"regex": "[.]tgz"});
        let second = regex::escape(&layout.address(Site::Second).to_string());
        match self.rules {
            RuleSet::Empty => json!([]),
            RuleSet::Images => json!([images]),
            RuleSet::ImagesAndFiles => json!([images, files]),
            RuleSet::SecondIsDirect => json!([{"regex": second, "direct": true}, images, files]),
        }
    }
}

/// Returns the hosts that agents may dial.
fn hosts(layout: &Layout) -> impl Iterator<Item = Site> {
    let is_host = |site: &Site| layout.host(*site) == *site && *site != Site::Outside;
    Site::ALL.into_iter().filter(is_host)
}
