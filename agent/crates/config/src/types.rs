//! The types of the configuration. Within a [`super::Config`] that was loaded or parsed, their
//! values are validated.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use darter_tracker::Role;
use regex::Regex;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use darter_common::host::{HostPattern, HostPort};
use darter_common::labels::Labels;
use darter_store::DiskSpace;
pub use darter_transport::TransportMode as Transport;

/// A value that is never printed. `Debug` shows a placeholder, and there is no `Display`.
#[derive(Clone)]
pub struct Redacted<T>(T);

impl<T> Redacted<T> {
    /// Hides `value`.
    pub const fn new(value: T) -> Self {
        Self(value)
    }

    /// Returns the hidden value.
    pub const fn expose(&self) -> &T {
        &self.0
    }
}

impl<T> fmt::Debug for Redacted<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

/// Section `node`: the agent's identity.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The display name, by default the host name.
    pub name: String,
    /// Additional names for this host that local clients may send in the `Host` header.
    pub host_names: Vec<HostPattern>,
    /// The cluster's name. The keys for traffic between members are derived from this name and the
    /// cluster's secret, so other clusters cannot read this node's datagrams.
    pub cluster: String,
    /// The address that peers use for gossip and pieces. An agent without a secret has no peers,
    /// and gets 127.0.0.1 here if no address is configured or detected.
    pub advertise: IpAddr,
    /// Whether `advertise` was detected rather than configured. If so, gossip may later replace it
    /// with the local address from which this node reaches the bootstrap addresses.
    pub is_advertise_detected: bool,
    /// The zone, for preferring nearby peers.
    pub zone: Option<String>,
    /// The labels by which the section `hold` and `darter preheat --nodes` select this node, in
    /// addition to those of the Kubernetes node.
    pub labels: Labels,
    /// The Kubernetes node that the agent runs on, which supplies the default zone.
    pub kubernetes_node: Option<String>,
    /// The key of a taint to remove from the Kubernetes node once the agent is ready.
    pub startup_taint: Option<String>,
    /// The name of the agent's own image, as written in its pod's spec. `darter images` warns if a
    /// new node would need a registry to get this image.
    pub agent_image: Option<String>,
    /// The resolv.conf that names the Kubernetes cluster's DNS server. The file may be missing.
    pub cluster_resolv_conf: Option<PathBuf>,
    /// Whether the agent is a seed or an ordinary node.
    pub role: Role,
}

/// Section `proxy`: the port that container runtimes talk to.
#[derive(Clone, Debug)]
pub struct ProxyConfig {
    /// The listen address.
    pub listen: SocketAddr,
    /// The TLS certificate, or `None` for plain HTTP.
    pub tls: Option<Arc<TlsIdentity>>,
}

/// A certificate chain and the key of its first certificate.
#[derive(Debug)]
pub struct TlsIdentity {
    /// The file that the chain came from.
    pub cert_file: PathBuf,
    /// The file that the key came from.
    pub key_file: PathBuf,
    /// The chain, leaf first.
    pub chain: Vec<CertificateDer<'static>>,
    /// The private key.
    pub key: Redacted<PrivateKeyDer<'static>>,
}

/// Two identities with the same chain also have the same key, so the key is not compared.
impl PartialEq for TlsIdentity {
    fn eq(&self, other: &Self) -> bool {
        self.chain == other.chain
    }
}

impl Eq for TlsIdentity {}

/// Section `peer`: the port on which members exchange pieces, and send their requests to a blob's
/// home.
#[derive(Clone, Debug)]
pub struct PeerConfig {
    /// The listen address.
    pub listen: SocketAddr,
    /// The transport between members.
    pub transport: Transport,
}

/// Section `gossip`: the port on which members gossip.
#[derive(Clone, Debug)]
pub struct GossipConfig {
    /// The listen address.
    pub listen: SocketAddr,
}

/// Section `admin`: health, metrics, status.
#[derive(Clone, Debug)]
pub struct AdminConfig {
    /// The listen address.
    pub listen: SocketAddr,
    /// The token that clients must present. With `None`, only local clients have access. The health
    /// probes are open to any client in both cases.
    pub token: Option<Arc<Redacted<String>>>,
    /// The file that the token came from.
    pub token_file: Option<PathBuf>,
    /// Whether any client may read the metrics.
    pub public_metrics: bool,
}

/// Section `cache`: the disk cache.
#[derive(Clone, Debug)]
pub struct CacheConfig {
    /// The absolute path of the directory, which need not exist.
    pub dir: PathBuf,
    /// The directory for held folders, or `None` for a directory within `dir`. A held folder has
    /// the files of an entry of the section `hold`, for pods to mount.
    pub held_folders_dir: Option<PathBuf>,
    /// The file that lists the host's mounts. It shows which revisions of held folders are still in
    /// use by pods.
    pub mount_table: Option<PathBuf>,
    /// The size limit.
    pub max_size: DiskSpace,
    /// The space to leave free on the file system.
    pub min_free: DiskSpace,
    /// How long an unused blob stays in the cache. With `None`, it stays until its space is needed.
    /// The duration is never zero.
    pub idle_timeout: Option<Duration>,
    /// How often each blob is verified again, or `None` for never.
    pub scrub_interval: Option<Duration>,
    /// The most bytes of new blobs to buffer in memory.
    pub write_buffer_bytes: u64,
    /// How long the cache must have received no piece before the agent writes new blobs to disk. If
    /// pieces of other blobs keep arriving, a blob waits for four times this delay. With zero,
    /// every blob is written as it arrives.
    pub write_delay: Duration,
    /// The container runtime's blob directory, whose blobs the agent serves without a copy.
    pub runtime_blobs_dir: Option<PathBuf>,
    /// The socket for listing containerd's images.
    pub runtime_socket: Option<PathBuf>,
}

/// Section `credential_provider`: the kubelet's image credential providers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CredentialProviderPaths {
    /// The kubelet's `CredentialProviderConfig`, a file or a directory of files.
    pub config: PathBuf,
    /// The directory with the providers' programs.
    pub bin_dir: PathBuf,
}

/// Section `unpack`: the extractor, which writes images into containerd's snapshots.
#[derive(Clone, Debug)]
pub struct UnpackConfig {
    /// Whether the agent uses an extractor that listens at `socket`.
    pub enabled: bool,
    /// The extractor's socket.
    pub socket: PathBuf,
    /// How long the snapshots stay in containerd if containerd does not pull their image.
    pub ttl: Duration,
    /// The space to leave free on containerd's file system.
    pub min_free: DiskSpace,
}

/// Section `limits`, in bytes per second. 0 means no limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitsConfig {
    /// All downloads together, from peers and registries.
    pub download: u64,
    /// All uploads to peers together.
    pub upload: u64,
    /// The download of one blob or file. All parts or segments of a file share this limit.
    pub per_download: u64,
}

/// Section `registry_mirror`: the registries for clients that use the agent as a mirror. Their
/// requests have only a path, and no absolute URL.
#[derive(Clone, Debug)]
pub struct RegistryMirror {
    /// The registry, as scheme and authority, for requests that do not name one. A request names
    /// one with the query parameter `ns`, as containerd's do. With `None`, requests that name none
    /// are refused.
    ///
    /// By default this is Docker Hub, but then it applies only to docker, and other clients are
    /// treated as with `None`. A value that the operator has set (`Config::is_set_explicitly`)
    /// applies to all clients.
    pub remote: Option<http::Uri>,
    /// Whether mirror requests bypass the swarm.
    pub direct: bool,
    /// Additional ports that each mirror one registry.
    pub listeners: Vec<MirrorListener>,
}

/// A port that mirrors one registry, for clients that cannot name it in their requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorListener {
    /// The listen address.
    pub listen: SocketAddr,
    /// The registry for requests without `?ns=`, as scheme and authority.
    pub remote: http::Uri,
}

/// Section `endpoints`: the mirrors of upstreams other than registries. Users point programs to
/// them with a variable such as `HF_ENDPOINT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EndpointsConfig {
    /// An additional address that serves only the endpoints.
    pub listen: Option<SocketAddr>,
    /// The model hub behind `/hf`, if enabled.
    pub hf: Option<http::Uri>,
    /// The Python package index behind `/pypi`, if enabled.
    pub pypi: Option<http::Uri>,
    /// The S3 store for clients that use the agent's address as their S3 endpoint, if any.
    pub s3: Option<http::Uri>,
    /// The S3 hosts that clients may reach with the agent as their proxy.
    pub s3_hosts: Vec<HostPattern>,
}

/// An entry of `rules`. The first rule that matches a URL wins.
#[derive(Clone, Debug)]
pub struct RuleConfig {
    /// An unanchored expression, matched against the whole URL.
    pub regex: Regex,
    /// Whether to bypass the swarm.
    pub direct: bool,
    /// Whether to contact the upstream over HTTPS, whatever the client used.
    pub use_https: bool,
    /// A host to use instead of the requested one.
    pub replacement_host: Option<HostPort>,
    /// Query parameters to ignore when identifying a file, separated by `&`.
    pub ignored_query_params: Option<String>,
}

/// Section `hijack`: the hosts whose TLS the proxy intercepts.
#[derive(Clone, Debug)]
pub struct HijackConfig {
    /// The CA that signs a certificate for each host, or one static certificate for all hosts.
    /// Always set if `hosts` is not empty.
    pub identity: Option<Arc<TlsIdentity>>,
    /// The hosts whose TLS is to be intercepted.
    pub hosts: Vec<HostPattern>,
    /// Those of `hosts` that the CA's name constraints exclude. They get blind tunnels, because
    /// clients would reject the agent's certificate for them.
    pub unsignable_hosts: Vec<HostPattern>,
}

impl HijackConfig {
    /// Returns the entries of `hosts` that take effect, which are those that are not in
    /// `unsignable_hosts`.
    #[must_use]
    pub fn signable_hosts(&self) -> Vec<HostPattern> {
        let mut hosts = self.hosts.clone();
        hosts.retain(|host| !self.unsignable_hosts.contains(host));
        hosts
    }

    /// Returns the cause and the remedy, if there are any `unsignable_hosts`.
    #[must_use]
    pub fn unsignable_hosts_problem(&self) -> Option<String> {
        let names = Vec::from_iter(self.unsignable_hosts.iter().map(ToString::to_string));
        (!names.is_empty()).then(|| {
            format!(
                "images of {} are not shared, because the CA in hijack.cert may sign only for \
                 other hosts. Run `darter gen-ca --overwrite` with all hosts in --hosts, then run \
                 `darter node configure`, and reload the agent",
                names.join(", ")
            )
        })
    }
}

/// An entry of `registries`: the settings for one host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RegistryConfig {
    /// Plain HTTP instead of HTTPS.
    pub insecure_http: bool,
    /// A PEM file with CAs to trust for this registry, in addition to the system's.
    pub ca_file: Option<PathBuf>,
    /// The certificates from `ca_file`.
    pub ca_certificates: Vec<CertificateDer<'static>>,
    /// The TLS client certificate that the agent presents to the registry, on behalf of clients
    /// that connect over loopback.
    pub client_tls_identity: Option<Arc<TlsIdentity>>,
    /// How long the registry's responses for tags may be reused. `None` uses the top-level
    /// `tag_ttl`.
    pub tag_ttl: Option<Duration>,
    /// The pull-through cache that receives mirrored requests for this registry. The URL's path
    /// replaces the `/v2` of a request. That path is never empty and has no trailing slash.
    pub via: Option<http::Uri>,
    /// The file with the agent's own credentials for `via`.
    pub via_credentials_file: Option<PathBuf>,
    /// The access policy while the registry is down. `None` uses the top-level
    /// `when_registry_down`.
    pub when_registry_down: Option<WhenRegistryDown>,
}

/// The policy for stale responses: who may have cached content while its registry is down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum WhenRegistryDown {
    /// Serve public images to anybody, and private images to credentials that the registry has
    /// accepted for their repository.
    #[default]
    Seen,
    /// Serve any client, if the registry has ever confirmed that the blob is in the requested
    /// repository.
    Allow,
    /// Serve nothing.
    Deny,
}

/// The verification required before bytes are sent to a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerifyMode {
    /// Send a peer's piece once it is verified, and the upstream's bytes as they arrive. Send the
    /// blob's last piece only after the whole blob has matched its digest.
    Streaming,
    /// Send nothing until the whole blob is verified. This does not apply to a file that is shared
    /// in parts, or to a bypass, whose bytes are still sent as they arrive.
    BeforeStream,
}
