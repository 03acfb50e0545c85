//! The table of all configuration keys, with their defaults and the reasons for them.
//!
//! Defaults are written as an operator would write them and go through the same parsers. `darter
//! config default` prints this table, so the printed defaults are those in effect. The exceptions
//! are `peer.listen` and `gossip.listen`. Their default IP address is `[::]` on a node that must
//! use IPv6 (see `check::member_listen_address`).

/// One configuration key.
pub(super) struct KeyDefinition {
    /// The section and key, as in `proxy.listen`, or a top-level key.
    pub(super) path: &'static str,
    /// The default as YAML.
    pub(super) default: &'static str,
    /// The key's meaning and the reason for its default.
    pub(super) description: &'static str,
    /// The lines of a sample value in YAML. Only a key whose value is a list or a mapping has a
    /// sample.
    pub(super) example: &'static [&'static str],
    /// Whether the value is a scalar, and not a list or a mapping. Environment variables can only
    /// override scalars.
    pub(super) is_scalar: bool,
    /// Whether writing the default into a file is the same as omitting the key. If not, `darter
    /// config default` prints the key commented out.
    pub(super) is_default_neutral: bool,
}

/// Describes a key with a single value.
const fn scalar(
    path: &'static str,
    default: &'static str,
    description: &'static str,
) -> KeyDefinition {
    KeyDefinition {
        path,
        default,
        description,
        example: &[],
        is_scalar: true,
        is_default_neutral: true,
    }
}

/// Describes a key whose value is a list or a mapping.
const fn nested(
    path: &'static str,
    default: &'static str,
    description: &'static str,
    example: &'static [&'static str],
) -> KeyDefinition {
    KeyDefinition {
        path,
        default,
        description,
        example,
        is_scalar: false,
        is_default_neutral: true,
    }
}

/// Describes a key with a single value that is printed commented out, because writing its default
/// into a file has a different effect from omitting the key. The key's `description` explains the
/// difference.
const fn commented_out(
    path: &'static str,
    default: &'static str,
    description: &'static str,
) -> KeyDefinition {
    KeyDefinition {
        is_default_neutral: false,
        ..scalar(path, default, description)
    }
}

/// All keys in printing order. The keys of a section are adjacent.
pub(super) const KEYS: &[KeyDefinition] = &[
    scalar(
        "node.name",
        "null",
        "The agent's display name. null: the host name, which is already unique.",
    ),
    nested(
        "node.host_names",
        "[]",
        "Additional names of this host (host or *.suffix) that clients may use over loopback, \
         directly or through a local proxy. IP addresses, localhost, the host name and the names \
         in /etc/hosts are always accepted. Other names are refused, because a web page could \
         point its own name at 127.0.0.1.",
        &["[mirror.example.org]"],
    ),
    scalar(
        "node.cluster",
        "default",
        "The cluster's name. Members of different clusters cannot read each other's datagrams, \
         even with the same secret. Use one name per data centre: a swarm that spans two sends \
         layers over the link between them.",
    ),
    scalar(
        "node.advertise",
        "null",
        "The address of this host that peers connect to. null: the address in peer.listen, or else \
         the local address that routes to the discovered members. A loopback address is only \
         allowed if every listener is on loopback.",
    ),
    scalar(
        "node.zone",
        "null",
        "The node's location, such as a rack or a room. Each piece enters a zone once, and \
         spreads within it. null: the zone of kubernetes_node, if any.",
    ),
    nested(
        "node.labels",
        "{}",
        "Labels for the selectors in `hold` and in darter preheat --nodes. They add to those of \
         kubernetes_node.",
        &["gpu: a100"],
    ),
    scalar(
        "node.kubernetes_node",
        "null",
        "The Kubernetes node that this agent runs on. Its label topology.kubernetes.io/zone is the \
         default for `zone`. Needs permission to get nodes. darter's Kubernetes manifests set this \
         key.",
    ),
    scalar(
        "node.startup_taint",
        "null",
        "The key of a taint that keeps pods off a new node until its agent is running. The agent \
         removes the taint from kubernetes_node once it is ready. Needs permission to get and \
         patch nodes. null: none.",
    ),
    scalar(
        "node.image",
        "null",
        "The agent's own image. darter images warns if a new node needs a registry for it. The \
         chart sets this key, through the variable POD_DARTER_IMAGE. null: no warning.",
    ),
    scalar(
        "node.cluster_resolv_conf",
        "null",
        "A copy of a pod's resolv.conf, with the Kubernetes cluster's DNS server and search list. \
         The agent asks that server only for upstreams whose host is a Kubernetes Service. The \
         chart sets this key, through the variable CLUSTER_RESOLV_CONF. null: the node resolves \
         all names.",
    ),
    scalar(
        "node.role",
        "node",
        "node | seed. Seeds are stable members that are preferred as the homes of tasks. They \
         download the blobs of those tasks from other members and keep them. A cluster works \
         without seeds.",
    ),
    scalar(
        "secret_file",
        "null",
        "The file with the cluster secret: one or more lines of base64, each at least 32 bytes \
         (darter secret prints one). The agent sends with the first and accepts all, so secrets \
         can be rotated. Other users must not be able to read the file. null: the agent runs as a \
         proxy without peers, because no default secret would be safe.",
    ),
    scalar(
        "proxy.listen",
        "127.0.0.1:65001",
        "The address that container runtimes connect to. The default is loopback, because clients \
         send their credentials over plain HTTP. The port is the same as Dragonfly's.",
    ),
    nested(
        "proxy.tls",
        "null",
        "Serve TLS on proxy.listen. Some clients only send credentials to a remote proxy over TLS. \
         Listeners on loopback, and endpoints.listen, still accept plain HTTP too.",
        &["{cert: /etc/darter/proxy.crt, key: /etc/darter/proxy.key}"],
    ),
    scalar(
        "peer.listen",
        "0.0.0.0:15001",
        "The address for exchanging pieces with other members. Both ends of every connection \
         authenticate with the cluster secret. On an IPv6-only host the default is \"[::]:15001\", \
         which accepts IPv4 too.",
    ),
    scalar(
        "peer.transport",
        "auto",
        "auto | quic | tcp. auto: pieces use TLS over TCP when possible, because it takes less \
         CPU time than QUIC; everything else uses QUIC, inside a TCP connection where UDP is \
         dropped. quic: members use only UDP, for gossip too. tcp: calls and sessions use TCP too; \
         QUIC, on the same port, remains the fallback if a member does not accept TCP or there \
         are too many connections.",
    ),
    scalar(
        "gossip.listen",
        "0.0.0.0:8002",
        "The address for gossip between members, over UDP, or over TCP where UDP is dropped. Every \
         datagram is encrypted and authenticated. The port is the one that Dragonfly's supernode \
         used, so existing firewall rules still apply. On an IPv6-only host the default is \
         \"[::]:8002\".",
    ),
    scalar(
        "admin.listen",
        "127.0.0.1:15003",
        "The address for health checks, metrics and status. On a non-loopback address, any client \
         can read /livez, /readyz and /metrics. All other routes are for root and the agent's \
         user or group on this host, or require the token.",
    ),
    scalar(
        "admin.token_file",
        "null",
        "A file with a one-word token (darter secret prints one). All clients, including local \
         ones, must then present it to use any admin route but /metrics and the health probes, \
         either as a Bearer token or as a password with any user name. null: only root and the \
         agent's user or group have access.",
    ),
    scalar(
        "admin.public_metrics",
        "true",
        "Whether any client may read /metrics, as scrapers expect. false: /metrics is protected \
         like the other admin routes.",
    ),
    nested(
        "discovery",
        "[]",
        "The sources of the first members' addresses. All listed sources are used. []: wait for \
         other members to make contact. A dead address does no harm, so list several. static: \
         addresses or names, each with its gossip port; a bare list also works. file: the same, \
         one per line, with # for comments; reloaded when it changes. http: the same list from a \
         web server, fetched every 30 s. dns: the SRV records of _gossip._udp.NAME or NAME, or \
         else A and AAAA records with `port` (default: the port of gossip.listen); refreshed when \
         they expire, from `servers` or else from the host's resolvers. kubernetes: the endpoints \
         of a service, ready or not, at its port named gossip (default: the port of \
         gossip.listen), or with nodes: true the internal addresses of all nodes; needs permission \
         to list and watch them. `namespace` (default: the pod's own) and `kubeconfig` (default: \
         as for kubectl, or else the pod's service account) are optional. While a source is down, \
         its last result stays in use.",
        &[
            "- static: {addresses: [\"10.77.0.2:8002\", \"seed.example.org:8002\"]}",
            "- file: {path: /etc/darter/peers}",
            "- http: {url: \"https://inventory.example.org/peers?dc=1\"}",
            "- dns: {name: darter.kube-system.svc.cluster.local, servers: [10.96.0.10]}",
            "- dns: {name: seeds.example.org, port: 8002, servers: [10.77.0.53]}",
            "- kubernetes: {service: darter, namespace: kube-system}",
            "- kubernetes: {nodes: true, kubeconfig: /etc/darter/kubeconfig}",
        ],
    ),
    scalar(
        "cache.dir",
        "/var/lib/darter",
        "The cache directory, which must not have other programs' files. A real disk pays off: \
         blobs that survive a restart are not fetched again.",
    ),
    scalar(
        "cache.max_size",
        "20GiB",
        "The cache's size limit: a size, or a share of the file system such as 40%. The default \
         holds the images of a rollout, a few GiB each, plus those of the previous one.",
    ),
    scalar(
        "cache.min_free",
        "17%",
        "The disk space to leave free regardless of max_size, as a size or a share. By default the \
         kubelet deletes images when less than 16 % is free, so the cache gives way just before \
         that. Raise it if the kubelet's imageGCHighThresholdPercent is below 85. New pulls are \
         exempt until a minute after their last request, so that peers can fetch them. They may \
         use 1 GiB or a tenth of the free space, whichever is more, and less on a nearly full \
         disk.",
    ),
    scalar(
        "cache.idle",
        "null",
        "How long an unused blob stays in the cache. null: until its space is needed, so that a \
         node that pulls days later still finds it.",
    ),
    scalar(
        "cache.scrub",
        "24h",
        "How often each blob and each file of a folder is reread and verified, to find disk \
         corruption before a client needs it. Damaged pieces are fetched again from peers. Scrubbing reads at most 8 MiB/s \
         and pauses during pulls. null: never.",
    ),
    scalar(
        "cache.write_buffer",
        "2GiB",
        "The most memory for new blobs that are not on disk yet. Pieces beyond it go to cache.dir. \
         The agent takes at most an eighth of the machine's available memory. With a memory limit, \
         it takes at most two thirds of the amount by which the limit exceeds 256 MiB, which is \
         512 MiB with a limit of 1 GiB. A crash loses these blobs. 0: no buffer.",
    ),
    scalar(
        "cache.write_delay",
        "30s",
        "New blobs are written once no piece has arrived for this long, so that clients have the \
         disk first. A busy agent writes them after four times as long. A layer is not written if \
         cache.runtime_blobs has it, or if a container runtime pulled it and three other nodes \
         store it. 0s: every blob is written as it arrives.",
    ),
    scalar(
        "cache.folders",
        "null",
        "The directory for the folders of `hold`. Any user who can enter it can read them all. They \
         count towards min_free, but not towards max_size. null: `folders` in dir, which only the \
         agent and root can enter.",
    ),
    scalar(
        "cache.mount_table",
        "null",
        "A file with the host's mounts, in the format of /proc/1/mountinfo. It tells the agent \
         which revisions of a folder the pods use through their PersistentVolumeClaims, so that it \
         can delete the others. The chart sets it. null: old revisions stay until the node \
         reboots, or for keep_old.",
    ),
    scalar(
        "cache.runtime_blobs",
        "null",
        "The blob directory of this node's containerd: \
         /var/lib/containerd/io.containerd.content.v1.content/blobs. The agent serves these blobs \
         to peers, even if they were not pulled through it, and keeps no copy of them. The agent's \
         user needs read access (docs/install.md). null: only cache.dir is served.",
    ),
    scalar(
        "cache.runtime_socket",
        "null",
        "The socket of the same containerd: /run/containerd/containerd.sock. The agent lists \
         containerd's images through it, so `repositories` also covers images that were imported \
         or built on this node. Access to the socket is equivalent to root (docs/security.md). \
         null: only images pulled through the agent are listed.",
    ),
    scalar(
        "unpack.enabled",
        "true",
        "Whether the agent uses the extractor, if you have started one. Images are then extracted \
         while containerd pulls them, or before that on any member's order (docs/unpack.md).",
    ),
    scalar(
        "unpack.socket",
        crate::inputs::DEFAULT_EXTRACTOR_SOCKET,
        "The socket of `darter extractor`.",
    ),
    scalar(
        "unpack.ttl",
        "2h",
        "How long unpacked snapshots wait for the pull of their image before they are removed. At \
         most 168h. After the pull they stay as long as the image.",
    ),
    scalar(
        "unpack.min_free",
        "20%",
        "The space to leave free on containerd's disk, as a size or a share. Below it, unpacking \
         ahead stops and waiting snapshots are removed. The kubelet cannot remove them, so keep \
         this above the 16 % at which it deletes images.",
    ),
    scalar(
        "limits.download",
        "0",
        "The download limit in bytes per second, for peers and registries together, such as 100M \
         (base 1024 as in Dragonfly v1; bytes, not bits). At least 256K. 0: no limit, because a \
         limit delays the start of containers.",
    ),
    scalar(
        "limits.upload",
        "0",
        "The upload limit to peers in bytes per second. 0: no limit; the number of uploads is \
         already bounded.",
    ),
    scalar(
        "limits.per_task",
        "0",
        "The limit for one blob in bytes per second. 0: no limit.",
    ),
    commented_out(
        "registry_mirror.remote",
        "https://index.docker.io",
        "The registry for mirror requests that do not name one with ?ns=. While this line is \
         commented out, it applies only to docker, which mirrors Docker Hub; such requests from \
         other clients are refused. Once set, it applies to all clients, and this registry \
         receives their credentials. null: all such requests are refused.",
    ),
    scalar(
        "registry_mirror.direct",
        "false",
        "true: mirror requests go straight to the registry and bypass the swarm. Use this for \
         blobs that no other node needs. A `direct` rule does the same per URL.",
    ),
    nested(
        "registry_mirror.listeners",
        "[]",
        "Additional ports that each mirror one registry, for CRI-O, podman and other clients that \
         do not name the registry in their requests. The remote may also serve conda, npm, Go or \
         Maven packages (docs/files.md). []: such clients can only reach registry_mirror.remote, \
         at proxy.listen.",
        &["- {listen: \"127.0.0.1:65002\", remote: \"https://quay.io\"}"],
    ),
    scalar(
        "endpoints.listen",
        "null",
        "A second address that serves only these endpoints, for clients such as pods that cannot \
         reach loopback; for example 0.0.0.0:65003. Any client that reaches it can use them \
         through this host, with its own credentials. null: the endpoints are only served to local \
         programs, at proxy.listen.",
    ),
    scalar(
        "endpoints.hf",
        "https://huggingface.co",
        "The model hub behind /hf. With HF_ENDPOINT=http://127.0.0.1:65001/hf, programs download \
         each file from the cluster. The hub still authorizes each client and supplies the file's \
         digest. A private hub works too; include its path. null: disabled.",
    ),
    scalar(
        "endpoints.pypi",
        "https://pypi.org",
        "The Python package index behind /pypi. With \
         PIP_INDEX_URL=http://127.0.0.1:65001/pypi/simple, packages come from the cluster. A \
         private index works too; give its URL without the final /simple. null: disabled.",
    ),
    scalar(
        "endpoints.s3",
        "null",
        "An S3 store that accepts any Host, such as MinIO. With \
         AWS_ENDPOINT_URL=http://127.0.0.1:65001, programs read its objects from the cluster. The \
         store still authorizes each request, and the agent has no key. null: disabled.",
    ),
    nested(
        "endpoints.s3_hosts",
        "[]",
        "S3 hosts that accept only requests signed for their own name, as AWS does: host, host:port \
         or *.suffix. Programs use an http:// URL, with the agent as HTTP_PROXY. The agent connects \
         to the host with TLS.",
        &["[\"s3.eu-central-1.amazonaws.com\", \"*.s3.eu-central-1.amazonaws.com\"]"],
    ),
    nested(
        "rules",
        "[]",
        "Routing rules for URLs. The first rule whose regex matches decides, for mirror clients, \
         proxy clients, tunnels and preheats alike. Rules can match any file, such as packages or \
         model weights. A URL that matches none passes through unshared for proxy clients, but is \
         still shared for mirror clients and preheats of images. []: blobs requested by digest use \
         the swarm for all clients.",
        &[
            "- {regex: \"blobs/sha256.*\"}                   # through the swarm",
            "- {regex: \"[.](whl|safetensors)([?]|$)\", filter: \"Expires&Signature\"} # query \
             parameters to ignore",
            "- {regex: \"^http://legacy/\", use_https: true}",
            "- {regex: \"//big\\\\.example\\\\.org/\", direct: true}",
            "- {regex: \"//old\\\\.example\\\\.org/\", redirect: new.example.org}",
        ],
    ),
    scalar(
        "hijack.cert",
        "null",
        "The CA that signs certificates for the hosts below (darter gen-ca creates one), or one \
         static certificate for all of them. null: TLS is tunnelled through the proxy and bypasses \
         the swarm.",
    ),
    scalar(
        "hijack.key",
        "null",
        "The key of that certificate. It must not be world-readable. Group access is allowed, as \
         in a Kubernetes Secret.",
    ),
    nested(
        "hijack.hosts",
        "[]",
        "The registries whose TLS the proxy terminates: host, host:port or *.suffix. Without a \
         port, an entry covers 443 and the ports that the key `registries` lists for that host. \
         []: none, because intercepting traffic must be opt-in.",
        &["[\"registry.example.org\", \"*.corp.example.org:5000\"]"],
    ),
    nested(
        "registries",
        "{}",
        "Settings for individual registries, by host or host:port. {}: use HTTPS and the system's \
         trusted CAs. via: a pull-through cache to use for pulls of this registry; its path \
         replaces /v2. credentials_file: the agent's own login for that cache, as USER:PASSWORD or \
         docker's config.json; the agent reads below that path with it. client: a client \
         certificate. Both serve only root and the agent's user or group on this node. tag_ttl and \
         when_registry_down override the global keys.",
        &[
            "\"10.77.0.1:5000\": {insecure_http: true, ca_file: null}",
            "registry.example.org: {ca_file: /etc/darter/corp-ca.crt, tag_ttl: 5m}",
            "harbor.example: {client: {cert: /etc/darter/node.crt, key: /etc/darter/node.key}}",
            "docker.io: {via: \"https://harbor.example/v2/hub\"}",
        ],
    ),
    nested(
        "repositories",
        "{}",
        "Settings for REGISTRY/REPOSITORY, or for all repositories below a path that ends in /*. \
         The longest match wins. shared: if the registry does not serve an image, any client can \
         pull it from a node that has it, regardless of credentials. keep: this many nodes, up to \
         16, keep the five latest images. unpack: when any node first pulls a new image, all nodes \
         with a container from that repository unpack it, if they have an extractor. {}: the \
         registry controls access to every image (docs/images.md).",
        &["registry.example.org/team/*: {shared: true, keep: 3}"],
    ),
    nested(
        "hold",
        "{}",
        "Up to 64 named images, models and files that nodes fetch and hold (docs/hold.md). source: \
         an image, hf://ORG/MODEL, a URL, a bucket's prefix (s3://, gs://, az://) or an artifact \
         (oci://). include, exclude: lists of patterns that select files, as for `hf download`. \
         nodes: all, labels such as gpu=a100,zone=a, or a number of nodes, which labels may \
         follow, as in 2,pool=system. login_file: a file with USER:PASSWORD, a token, docker's \
         config.json, or a bucket's variables. endpoint: the URL of a bucket's store, such as \
         MinIO's. metadata_service: a bucket's credentials may come from the cloud's metadata \
         service. folder: a model or file appears in cache.folders, as a bucket or an artifact \
         always does. \
         unpack: an image is unpacked. refresh: how often each \
         node looks for a new revision (default: 10m). keep_old: how long an old revision of a \
         folder stays if it is not known to be mounted (default: 2m if cache.mount_table and the \
         entry's namespaces are both set, and otherwise until the node reboots). namespaces: the \
         Kubernetes namespaces whose PersistentVolumeClaims may mount the folder; the chart sets \
         it.",
        &["llama: {source: \"hf://org/model\", nodes: gpu=a100, folder: true}"],
    ),
    scalar(
        "credential_provider.config",
        "null",
        "The value of the kubelet's --image-credential-provider-config, a file or a directory. The \
         agent runs the same providers, and their passwords are the node identity. `hold` and \
         preheats use it if they have no other login. While a registry is down, every client on \
         this node's loopback gets the images that the identity could read (docs/registries.md). \
         null: no node identity.",
    ),
    scalar(
        "credential_provider.bin_dir",
        "null",
        "The value of the kubelet's --image-credential-provider-bin-dir. Set both keys or neither.",
    ),
    scalar(
        "when_registry_down",
        "seen",
        "seen | allow | deny. Decides which clients may pull from the cluster, by digest or tag, \
         while a registry, its token service or the model hub is down. seen: any client for a \
         public image, and otherwise clients whose login has pulled that image, on any \
         node. Members then hold slow hashes of those logins \
         (docs/security.md). allow: any client, even without a login. deny: no client, and no \
         hashes are stored. If the failure may be a limit on one node, allow counts as seen.",
    ),
    scalar(
        "login_ttl",
        "null",
        "How long credentials still give access in an outage after the registry last accepted \
         them, at most a year. null: without a limit for the images that they have pulled, and 24h \
         for models and for the node identity's other images. That access ends when the \
         registry refuses them on any node. 0s: no access is recorded for credentials, and only \
         public images are served under seen.",
    ),
    scalar(
        "tag_ttl",
        "0s",
        "How long the cluster may reuse a registry's response for a tag, at most 24h. Each tag is \
         resolved once per cluster in that time. Pushes that bypass the agents can take this long \
         to become visible, and members trust each other to resolve tags. The registry must still \
         authorize each client for the manifest. A bare number means seconds. 0s: every tag \
         request goes to the registry.",
    ),
    scalar(
        "manifest_ttl",
        "0s",
        "How long a registry's response for a manifest, by tag or digest, is reused on all nodes \
         for clients with the same credentials, at most 30s. A rollout then costs the registry the \
         same number of requests on any number of nodes. Members trust each other to say which \
         image a tag names and who may read it (docs/security.md). 0s: each node asks the \
         registry.",
    ),
    scalar(
        "piece_size",
        "auto",
        "auto | dragonfly | a size. auto splits small layers into smaller pieces than Dragonfly v1 \
         did, so that they can be pipelined too.",
    ),
    scalar(
        "verify",
        "streaming",
        "streaming | before_stream. streaming sends each piece to clients as soon as it is \
         verified, but holds back the last piece until the whole blob is verified. before_stream \
         holds back everything, so the client waits for the full download. Files above 1 GiB, \
         and blobs that bypass the swarm, are always streamed.",
    ),
    scalar(
        "drain",
        "10m",
        "How long running transfers may take after a stop signal, from 4s to 1h. A \
         stopping agent serves new clients too, until the running pulls have ended. The service \
         manager must wait 15s longer. The default fits 7 GB at 100 Mb/s.",
    ),
    scalar(
        "log",
        "null",
        "off | error | warn | info | debug | trace, optionally with levels for individual modules, \
         as in info,darter_agent::pull=debug. null: info for darter and \
         warn for its libraries.",
    ),
    scalar(
        "log_file",
        "null",
        "The log file, in a directory that the agent's user can write to. At 40 MiB it is rotated \
         to FILE.1; only one old file is kept. null: stderr, which is the journal under systemd.",
    ),
    scalar(
        "traces",
        "null",
        "The URL of an OpenTelemetry collector that accepts OTLP over HTTP, such as \
         http://otel-collector:4318. The agent sends a trace for each blob that it downloads, and \
         spans for the pieces that it uploads. null: no traces.",
    ),
];

/// Returns the default of a key, or an empty string for an unknown key.
pub(super) fn default_value(path: &str) -> &'static str {
    KEYS.iter()
        .find(|key| key.path == path)
        .map_or("", |key| key.default)
}

/// Returns the environment variable that overrides a key.
pub(super) fn env_variable_name(path: &str) -> String {
    format!("DARTER_{}", path.to_ascii_uppercase().replace('.', "_"))
}

/// Splits a key's path, such as `proxy.listen`, into its section, if any, and the key's name.
pub(super) fn split_key_path(path: &str) -> (Option<&str>, &str) {
    match path.split_once('.') {
        Some((section, key)) => (Some(section), key),
        None => (None, path),
    }
}

/// Returns the names of the sections, and of the keys outside any section, in printing order.
pub(super) fn top_level_keys() -> Vec<&'static str> {
    let mut keys: Vec<_> = KEYS
        .iter()
        .map(|key| {
            let (section, name) = split_key_path(key.path);
            section.unwrap_or(name)
        })
        .collect();
    keys.dedup();
    keys
}

/// The column at which the printed YAML comments wrap.
const COMMENT_WIDTH: usize = 100;

/// Returns all defaults as YAML, with their reasons as comments. The result parses back to the
/// default configuration.
#[must_use]
pub fn yaml() -> String {
    let mut out = String::new();
    push_comment(
        &mut out,
        "",
        "All of darter's keys, with their defaults. Every key is optional. Environment variables \
         override single values: DARTER_PROXY_LISTEN for proxy.listen, DARTER_VERIFY for verify, \
         and so on. Sizes: 20GB and 20G use base 1000, 20GiB and 20Gi use base 1024, and a bare \
         number means bytes; `limits` always uses base 1024. Durations: ms, s, m, h, d, w, as in \
         1h30m or 5 minutes.",
    );
    let mut current_section = None;
    for KeyDefinition {
        path,
        default,
        description,
        example,
        is_default_neutral,
        ..
    } in KEYS
    {
        let (section, key) = split_key_path(path);
        let indent = if section.is_some() { "  " } else { "" };
        if section != current_section || section.is_none() {
            out.push('\n');
        }
        if let Some(section) = section
            && Some(section) != current_section
        {
            out.push_str(&format!("{section}:\n"));
        }
        current_section = section;
        push_comment(&mut out, indent, description);
        for (index, line) in example.iter().enumerate() {
            let example_label = if index == 0 { "example:" } else { "        " };
            out.push_str(&format!("{indent}# {example_label} {line}\n"));
        }
        let comment_prefix = if *is_default_neutral { "" } else { "# " };
        out.push_str(&format!("{indent}{comment_prefix}{key}: {default}\n"));
    }
    out
}

/// Appends `text` as a YAML comment, wrapped at [`COMMENT_WIDTH`].
fn push_comment(out: &mut String, indent: &str, text: &str) {
    let mut line = format!("{indent}#");
    for word in text.split_whitespace() {
        if line.len() + 1 + word.len() > COMMENT_WIDTH {
            out.push_str(&line);
            out.push('\n');
            line = format!("{indent}#");
        }
        line.push(' ');
        line.push_str(word);
    }
    out.push_str(&line);
    out.push('\n');
}
