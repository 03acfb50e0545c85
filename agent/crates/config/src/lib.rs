//! The configuration: parses YAML and the environment, validates the whole, and reports all
//! problems at once.
//!
//! This crate is internal: its items may change in any release.
//!
//! Start with [`defaults`] (every key and its reason) and [`types`] (the result). The other
//! modules, in reading order:
//!
//! - `inputs` has the default file's path, and reads the environment variables.
//! - `tree` parses YAML with positions, and `env` overrides its values with environment variables.
//! - `read` walks the tree and collects [`problems`].
//! - `scalar` and `quantity` parse values, and `names` lists the host names that local clients may
//!   use for this machine.
//! - [`host`] finds this machine's host name and addresses.
//! - `sources`, `repositories` and [`hold`] parse the sections `discovery`, `repositories` and
//!   `hold`, and [`log_filter`] parses the key `log`.
//! - `files` and `text` read referenced files, and [`imported_cas`] the runtime's CAs.
//! - `secret_values` keeps a secret out of messages if it was given in place of its file's path.
//! - `credentials` lists the files with secrets and certificates, and [`validity`] checks the
//!   validity periods of certificates.
//! - `check` and `interception` validate values against each other, and `mistakes` warns of values
//!   that cannot work.
//! - `build` assembles the result, and `show` prints it as YAML.
//! - [`dfdaemon`] imports a Dragonfly v1 configuration, and `dfget` reads the configuration of
//!   Dragonfly v1's downloader, also named `dfget`.
//!
//! An *offline* check validates a file for another machine, so it skips the files and addresses
//! that the configuration names. This crate starts nothing. It opens sockets only briefly, to test
//! addresses.

mod build;
mod check;
mod credentials;
pub mod defaults;
pub mod dfdaemon;
pub mod dfget;
mod env;
mod files;
pub mod hold;
pub mod host;
pub mod imported_cas;
mod inputs;
mod interception;
pub mod log_filter;
mod mistakes;
mod names;
pub mod problems;
pub mod quantity;
mod read;
mod repositories;
pub mod scalar;
mod secret_values;
mod show;
mod sources;
mod text;
mod tree;
pub mod types;
pub mod validity;

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use darter_common::sizes::BuiltInLimits;
use darter_discovery::SeedSource;
use darter_swarm::identity::{ClusterKeys, KeyError};
use darter_tracker::PieceSizeRule;

pub use darter_common::host::{HostPattern, HostPort};
pub use env::is_known_variable;
pub use files::{read_ca_certificates, read_tls_identity};
pub use inputs::{DEFAULT_CONFIG_FILE, DEFAULT_EXTRACTOR_SOCKET, env_variables};
pub use names::HostNames;
pub use problems::{ConfigLocation, Problem, Problems};
pub use repositories::{KEPT_COPIES_MAX, RepositoryPolicies, RepositoryPolicy};
pub use secret_values::{looks_like_secret, may_be_secret_not_path, path_unless_secret};
pub use types::{
    AdminConfig, CacheConfig, CredentialProviderPaths, EndpointsConfig, GossipConfig, HijackConfig,
    LimitsConfig, MirrorListener, NodeConfig, PeerConfig, ProxyConfig, Redacted, RegistryConfig,
    RegistryMirror, RuleConfig, TlsIdentity, Transport, UnpackConfig, VerifyMode, WhenRegistryDown,
};

/// The name of the file with the certificate and the key by which a runtime recognises the agent.
pub const NODE_CERTIFICATE_FILE: &str = "listener.pem";

use check::{ListenAddresses, Protocol};

/// The minimum of the key `drain`, which is the time that a stopping agent gives its clients'
/// transfers. The agent leaves the cluster during the last `DRAIN_MIN` of that time.
pub const DRAIN_MIN: Duration = Duration::from_secs(4);

/// The size limit for the configuration file, a hundred times what a long list of registries needs.
const FILE_BYTES_MAX: u64 = 1024 * 1024;

/// A complete, validated configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's name, cluster and address, and whether it is a seed.
    pub node: NodeConfig,
    /// The file with the cluster's secrets; `None` for an agent that joins no cluster.
    pub secret_file: Option<PathBuf>,
    /// The cluster's secrets, of which there are several during a rotation. The agent uses the
    /// first for what it sends. Empty exactly if there is no secret file.
    pub secrets: Vec<Redacted<Vec<u8>>>,
    /// The main port for clients, such as container runtimes.
    pub proxy: ProxyConfig,
    /// The port on which members exchange pieces and call a blob's home.
    pub peer: PeerConfig,
    /// The port for gossip: membership, and announcements of who has which blob.
    pub gossip: GossipConfig,
    /// The port for health checks, metrics and status.
    pub admin: AdminConfig,
    /// The sources of bootstrap addresses, which the agent contacts to join the cluster.
    pub discovery: Vec<SeedSource>,
    /// The disk cache.
    pub cache: CacheConfig,
    /// The extraction of images into containerd's snapshots ahead of their pulls.
    pub unpack: UnpackConfig,
    /// The bandwidth limits.
    pub limits: LimitsConfig,
    /// The registries for clients that use the agent as a mirror, and not as a proxy.
    pub registry_mirror: RegistryMirror,
    /// The endpoints such as `/hf`, to which users point programs with a variable such as
    /// `HF_ENDPOINT`.
    pub endpoints: EndpointsConfig,
    /// The rules that decide by a request's URL whether it goes to the swarm, and may rewrite that
    /// URL. The first match wins.
    pub rules: Vec<RuleConfig>,
    /// The settings for TLS interception: the CA, and the hosts to intercept.
    pub hijack: HijackConfig,
    /// The settings of individual registries. A registry that only `repositories` names has an
    /// entry too.
    pub registries: BTreeMap<HostPort, RegistryConfig>,
    /// The CAs that the container runtime trusts for its registries. The agent trusts them too.
    pub imported_cas: imported_cas::ImportedCas,
    /// The settings of individual repositories: whether their images are served even if the
    /// registry lacks them, kept on several nodes, or unpacked in advance.
    pub repositories: RepositoryPolicies,
    /// The images, models and files that selected nodes must always have.
    pub hold: Vec<hold::HoldEntry>,
    /// The kubelet's credential providers, from which the agent gets registry passwords of its own.
    pub credential_provider: Option<CredentialProviderPaths>,
    /// The access policy while a registry is down.
    pub when_registry_down: WhenRegistryDown,
    /// How long credentials remain valid for stale responses after a registry last accepted them:
    /// the key `login_ttl`. With `None`, they remain valid indefinitely for the images that were
    /// pulled with them, and for a day for other content.
    pub credentials_outage_ttl: Option<Duration>,
    /// How long a registry's response for a tag may be reused. Zero disables reuse.
    pub tag_ttl: Duration,
    /// How long a registry's grant for a manifest counts on all nodes, for clients with the same
    /// credentials. With zero, each node asks the registry itself.
    pub manifest_ttl: Duration,
    /// The rule that derives a task's piece size from its length.
    pub piece_size: PieceSizeRule,
    /// Thresholds, such as the length from which a file is split into parts, and the capacities of
    /// tables in memory. They have no configuration key, and only tests change them.
    pub built_in_limits: BuiltInLimits,
    /// The verification required before bytes are sent to a client.
    pub verify: VerifyMode,
    /// The time that clients get to finish at shutdown.
    pub drain_timeout: Duration,
    /// The log filter, in the syntax of [`crate::log_filter`].
    pub log_filter: Option<String>,
    /// The log file, or `None` for stderr.
    pub log_file: Option<PathBuf>,
    /// The collector to which the agent exports its traces, if any.
    pub trace_collector_url: Option<http::Uri>,
    /// Warnings about valid but probably unintended settings, to be logged once.
    pub warnings: Vec<String>,
    /// The file's name and parsed tree, which have the position of every value.
    document: ConfigDocument,
}

/// The YAML document that a configuration was read from. It supplies the line and column for
/// problems that only appear at run time.
#[derive(Clone, Debug, Default)]
struct ConfigDocument {
    file_name: String,
    root: tree::YamlNode,
}

/// The result of a successful offline check. It has no [`Config`], because the referenced files
/// were not read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OfflineReport {
    /// As [`Config::warnings`].
    pub warnings: Vec<String>,
    /// The files and addresses that were not checked.
    pub unchecked: Vec<String>,
    /// The effective settings as [`Config::show`] prints them, but without the values that depend
    /// on the machine.
    pub effective_yaml: String,
}

impl Config {
    /// Reads a file, applies the environment, and validates the result and the files that it refers
    /// to.
    ///
    /// # Errors
    /// Returns every problem, with its line and column or its environment variable. Retrying does
    /// not help.
    pub fn load(
        path: &Path,
        env: impl Iterator<Item = (String, String)>,
    ) -> Result<Self, Problems> {
        Self::parse(&path.display().to_string(), &read_text(path)?, env).map(Self::with_node_state)
    }

    /// Returns the files that may have the node's certificate, in the order in which they count.
    #[must_use]
    pub fn node_certificate_files(&self) -> Vec<PathBuf> {
        vec![
            self.cache.dir.join(NODE_CERTIFICATE_FILE),
            Path::new(&self.document.file_name).with_file_name(NODE_CERTIFICATE_FILE),
        ]
    }

    /// Adds what depends on this node's state: the imported CAs, and the warnings about
    /// certificates that are not valid now or expire within 30 days.
    fn with_node_state(mut self) -> Self {
        let file = Path::new(&self.document.file_name);
        self.imported_cas =
            imported_cas::ImportedCas::load(file, &self.cache.dir, &mut self.warnings);
        for period in self.certificate_validities() {
            self.warnings
                .extend(period.warning(validity::unix_seconds_now()));
        }
        self
    }

    /// Like `load`, but takes the configuration as `text`. `file` is only the name that messages
    /// show. This imports no CAs, and does not check whether certificates expire.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn parse(
        file: &str,
        text: &str,
        env: impl Iterator<Item = (String, String)>,
    ) -> Result<Self, Problems> {
        let is_offline = false;
        read(file, text, env, is_offline).map(|(config, _unchecked)| config)
    }

    /// Returns the same settings, after reading the files that they refer to again. The
    /// configuration file itself is not read again.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn reload_files(&self) -> Result<Self, Problems> {
        let mut reader = read::TreeReader::new(&self.document.root);
        let config = build::build_config(&mut reader)
            .ok_or_else(|| self.problems_with_file_name(reader.problems))?;
        let document = self.document.clone();
        Ok(Self { document, ..config }.with_node_state())
    }

    /// Checks a file for another machine, skipping that machine's files and addresses.
    ///
    /// # Errors
    /// As [`Self::load`].
    pub fn check_offline(
        path: &Path,
        env: impl Iterator<Item = (String, String)>,
    ) -> Result<OfflineReport, Problems> {
        let is_offline = true;
        let file = path.display().to_string();
        let (config, unchecked) = read(&file, &read_text(path)?, env, is_offline)?;
        Ok(OfflineReport {
            effective_yaml: config.render(is_offline),
            warnings: config.warnings,
            unchecked,
        })
    }

    /// Returns the cryptographic keys that are derived from the cluster's secrets, or `None`
    /// without secrets.
    ///
    /// # Errors
    /// Fails if a secret is invalid, which loading has already ruled out.
    pub fn cluster_keys(&self) -> Result<Option<ClusterKeys>, KeyError> {
        if self.secrets.is_empty() {
            return Ok(None);
        }
        let secrets: Vec<_> = self
            .secrets
            .iter()
            .map(|secret| secret.expose().as_slice())
            .collect();
        ClusterKeys::new(&self.node.cluster, &secrets).map(Some)
    }

    /// Returns how long the hashes of credentials are stored as facts for outages. That is zero if
    /// every `when_registry_down` is `deny`, because nothing would use them. `None` has the same
    /// meaning as in [`Self::credentials_outage_ttl`].
    #[must_use]
    pub fn stored_credentials_ttl(&self) -> Option<Duration> {
        let registries = self.registries.values();
        let mut policies = registries.filter_map(|registry| registry.when_registry_down);
        let is_used = |policy| policy != WhenRegistryDown::Deny;
        if is_used(self.when_registry_down) || policies.any(is_used) {
            self.credentials_outage_ttl
        } else {
            Some(Duration::ZERO)
        }
    }

    /// Returns whether a key was set explicitly, in the file or the environment.
    #[must_use]
    pub fn is_set_explicitly(&self, key: &str) -> bool {
        self.document.root.at_path(key).is_some()
    }

    /// Returns the position in the file, or the environment variable, at which a key was set, or
    /// `ConfigLocation::NoPosition` if it was not set.
    fn location(&self, key: &str) -> ConfigLocation {
        self.document
            .root
            .at_path(key)
            .map(|node| node.location.clone())
            .unwrap_or_default()
    }

    /// Creates a problem that was found at run time, and locates it where `key` was set.
    #[must_use]
    pub fn problem(&self, key: &str, message: impl Into<String>) -> Problem {
        Problem::new(self.location(key), key, message)
    }

    /// Attributes problems to this configuration's file.
    #[must_use]
    pub fn problems_with_file_name(&self, problems: Vec<Problem>) -> Problems {
        Problems::new(self.document.file_name.as_str(), problems)
    }

    /// Returns the addresses that serve clients.
    #[must_use]
    pub fn client_listeners(&self) -> Vec<SocketAddr> {
        let mirrors = self
            .registry_mirror
            .listeners
            .iter()
            .map(|mirror| mirror.listen);
        std::iter::once(self.proxy.listen)
            .chain(mirrors)
            .chain(self.endpoints.listen)
            .collect()
    }

    /// Checks that all sockets can be bound now, by opening them together and closing them again.
    /// `inherited` lists the addresses to skip, because this agent, or the agent that it replaces,
    /// already has sockets on their ports.
    ///
    /// Use this at startup to report all taken addresses at once. It is unsuitable for `darter
    /// config check`, because the agent that is already running has bound all the addresses.
    ///
    /// # Errors
    /// Returns a problem for each address that cannot be bound.
    pub fn check_ports_bindable(&self, inherited: &[SocketAddr]) -> Result<(), Problems> {
        let has_peers = !self.secrets.is_empty();
        let listeners = ListenAddresses {
            proxy: Some(self.proxy.listen),
            peer: has_peers.then_some(self.peer.listen),
            gossip: has_peers.then_some(self.gossip.listen),
            admin: Some(self.admin.listen),
            mirrors: self
                .registry_mirror
                .listeners
                .iter()
                .map(|mirror| mirror.listen)
                .collect(),
            endpoints: self.endpoints.listen,
        };
        // The sockets stay open until the end, so that conflicts among them show too.
        let mut open_tcp_listeners = Vec::new();
        let mut open_udp_sockets = Vec::new();
        let mut problems = Vec::new();
        let quic_only = self.peer.transport == Transport::Quic;
        for (key, protocol, listen) in listeners.sockets() {
            let is_unused = quic_only && (key, protocol) == ("peer.listen", Protocol::Tcp);
            if inherited.contains(&listen) || is_unused {
                continue;
            }
            let opened = match protocol {
                Protocol::Tcp => {
                    TcpListener::bind(listen).map(|listener| open_tcp_listeners.push(listener))
                }
                Protocol::Udp => {
                    UdpSocket::bind(listen).map(|socket| open_udp_sockets.push(socket))
                }
            };
            if let Err(error) = opened {
                problems.push(self.problem(key, format!("{listen} cannot be opened: {error}")));
            }
        }
        if problems.is_empty() {
            Ok(())
        } else {
            Err(self.problems_with_file_name(problems))
        }
    }

    /// Returns the hosts whose TLS the agent intercepts. First come the patterns of `hijack.hosts`
    /// that the CA may sign for. Each entry of `registries` that one of those patterns matches
    /// follows, unless the list already has its exact host and port.
    ///
    /// A pattern without a port matches every port, but by itself intercepts only 443, because
    /// runtimes trust a CA for each port separately. With the pattern `r.example`, for example,
    /// `r.example:5000` is intercepted only if `registries` lists it. `darter node configure` then
    /// knows that port, and can make the runtime trust the CA for it.
    #[must_use]
    pub fn intercepted_hosts(&self) -> Vec<HostPattern> {
        let signable_hosts = self.hijack.signable_hosts();
        let mut hosts = signable_hosts.clone();
        for registry in self.registries.keys() {
            let port = registry.port.unwrap_or(443);
            let mut patterns = signable_hosts.iter();
            let is_matched = patterns.any(|pattern| pattern.matches(&registry.host, port));
            let is_listed = hosts.iter().any(|pattern| {
                !pattern.matches_subdomains && pattern.intercepts(&registry.host, port)
            });
            if is_matched && !is_listed {
                hosts.push(registry.clone().into());
            }
        }
        hosts
    }
}

/// Reads a configuration file, darter's or Dragonfly v1's, as text.
///
/// # Errors
/// Fails if the file is unreadable, too long or not text.
pub fn read_text(path: &Path) -> Result<String, Problems> {
    files::read_bounded_text(path, FILE_BYTES_MAX).map_err(|message| {
        Problems::new(
            path.display().to_string(),
            vec![Problem::new(ConfigLocation::NoPosition, "", message)],
        )
    })
}

/// Parses and validates a configuration, and returns it with the files and addresses that were not
/// checked. In an offline check, values that come from referenced files are placeholders.
fn read(
    file: &str,
    text: &str,
    env: impl Iterator<Item = (String, String)>,
    is_offline: bool,
) -> Result<(Config, Vec<String>), Problems> {
    let mut problems = Vec::new();
    let mut root = tree::parse(text).map_err(|problem| Problems::new(file, vec![problem]))?;
    let is_file_empty = matches!(root.value, tree::YamlValue::Null);
    env::overlay(&mut root, env, &mut problems);
    let mut reader = read::TreeReader::new(&root);
    reader.problems = problems;
    reader.is_for_another_machine = is_offline;
    let Some(mut config) = build::build_config(&mut reader) else {
        return Err(Problems::new(file, reader.problems));
    };
    let unchecked = reader.unchecked;
    config.warnings.extend(mistakes::warnings(&config));
    if is_file_empty {
        config.warnings.push(
            "the file is empty: all keys that the environment does not set have their \
             defaults"
                .to_owned(),
        );
    }
    config.document = ConfigDocument {
        file_name: file.to_owned(),
        root,
    };
    Ok((config, unchecked))
}

#[cfg(test)]
mod tests;
