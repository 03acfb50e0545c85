//! Every key, its default and the reason for it. The one table that is read, printed and overridden from.
//!
//! Defaults are written as an operator would write them and go through the same parsers as his. What `darter config
//! default` prints is this table, so the two cannot drift apart.

/// A key that has a default.
pub(super) struct Key {
    /// Section and key, as in `proxy.listen`, or a top-level key.
    pub(super) path: &'static str,
    /// Its default as YAML.
    pub(super) default: &'static str,
    /// What it is and why this default.
    pub(super) why: &'static str,
    /// What a value looks like where the default is empty.
    pub(super) example: &'static [&'static str],
    /// Whether it is one value, which the environment can override, rather than a list or a mapping.
    pub(super) scalar: bool,
    /// Whether its default means the same when it is given. If not, it is printed as a comment.
    pub(super) plain: bool,
}

const fn scalar(path: &'static str, default: &'static str, why: &'static str) -> Key {
    Key {
        path,
        default,
        why,
        example: &[],
        scalar: true,
        plain: true,
    }
}

const fn nested(
    path: &'static str,
    default: &'static str,
    why: &'static str,
    example: &'static [&'static str],
) -> Key {
    Key {
        path,
        default,
        why,
        example,
        scalar: false,
        plain: true,
    }
}

const fn unsaid(path: &'static str, default: &'static str, why: &'static str) -> Key {
    Key {
        plain: false,
        ..scalar(path, default, why)
    }
}

/// All keys, in the order in which they are printed; those of a section follow each other.
pub(super) const KEYS: &[Key] = &[
    scalar(
        "node.name",
        "null",
        "What people know this agent by. null: the name of the host, which is unique already.",
    ),
    nested(
        "node.host_names",
        "[]",
        "Further names of this host, host or *.suffix, for clients that reach the agent over loopback, be it by a proxy on this host. \
         Addresses, localhost, the host's own name and those in /etc/hosts are good anyway. Others are refused there, since a web \
         page could have given its own name the address 127.0.0.1.",
        &["[mirror.example.org]"],
    ),
    scalar(
        "node.cluster",
        "default",
        "Members of different clusters cannot read each other's datagrams, whatever their secrets. Give each data \
         centre its own: a swarm that spans two moves layers over the line between them.",
    ),
    scalar(
        "node.advertise",
        "null",
        "The address that peers reach this agent at, one of this host's. null: the address that peer.listen names, or \
         else the one that the members named by discovery are reached from. Loopback only if every listener is on loopback.",
    ),
    scalar(
        "node.zone",
        "null",
        "Where the node stands (a rack, a room). Peers are chosen mostly within it. null: nowhere, or where kubernetes_node stands.",
    ),
    scalar(
        "node.kubernetes_node",
        "null",
        "The Kubernetes node that this agent is on. Its label topology.kubernetes.io/zone is the zone, unless `zone` is \
         given; needs leave to get nodes. The manifests set it.",
    ),
    scalar(
        "node.startup_taint",
        "null",
        "The key of a taint that nodes begin with, so that no pod comes before its node's agent is there. The agent takes it off \
         kubernetes_node once it is ready; needs leave to get and patch nodes. null: none.",
    ),
    scalar(
        "node.role",
        "node",
        "node | seed. Seeds are stable members that are preferred as homes of tasks. They get the blobs of these from the others, and \
         keep them for longer; a cluster works without any.",
    ),
    scalar(
        "secret_file",
        "null",
        "What makes a cluster: one or more lines of base64, each at least 32 bytes (darter secret prints one). The \
         first is used to send, all are accepted, so that one can be rotated. Must not be readable by others. null: \
         this agent is a proxy only, without peers, since there is no secret that could be a safe default.",
    ),
    scalar(
        "proxy.listen",
        "127.0.0.1:65001",
        "Where container runtimes reach the agent. Loopback, since what it serves is served with the client's own \
         credentials over plain HTTP; the port is Dragonfly's.",
    ),
    nested(
        "proxy.tls",
        "null",
        "Serve TLS on that port. Some clients send credentials to a proxy on another host over nothing else.",
        &["{cert: /etc/darter/proxy.crt, key: /etc/darter/proxy.key}"],
    ),
    scalar(
        "peer.listen",
        "0.0.0.0:15001",
        "Where members exchange pieces; every connection is authenticated with the cluster's secret on both sides. On a host \
         with IPv6 alone the default is \"[::]:15001\", which takes both.",
    ),
    scalar(
        "peer.transport",
        "auto",
        "auto | quic | tcp. auto: pieces over TLS over TCP where that gets through, since it takes a third of QUIC's CPU \
         time, and everything else over QUIC. quic: everything over QUIC; TCP is not listened on. tcp: calls and sessions \
         over TCP as well; QUIC, on the same port, is left for members that do not take TCP and for when there are too \
         many connections.",
    ),
    scalar(
        "gossip.listen",
        "0.0.0.0:8002",
        "Where members hear of each other; every datagram is sealed. The port is the one the supernode used, so that \
         firewalls that let it through still fit. On a host with IPv6 alone the default is \"[::]:8002\".",
    ),
    scalar(
        "admin.listen",
        "127.0.0.1:15003",
        "Health, metrics and status. At another address than loopback, whoever reaches the port gets /livez, /readyz and /metrics; all \
         else is for clients of this host, or for those who show the token.",
    ),
    scalar(
        "admin.token_file",
        "null",
        "A file with one word (darter secret makes one) that clients show, those of this host included, to read or to change \
         anything there: as a Bearer token, or as a password with any user name. null: clients of this host alone may.",
    ),
    scalar(
        "admin.public_metrics",
        "true",
        "Whether /metrics is for whoever reaches the port, as scrapers expect. false: for those who may read everything else.",
    ),
    nested(
        "discovery",
        "[]",
        "Where the first members are found; any number of sources, all used. [] waits until others come. A member \
         that is listed but dead does no harm, so list a few. static: addresses or names, each with gossip's port; the list alone will do. \
         file: the same, one per line, # begins a comment; read again when it changes. http: the same list from a web \
         server, asked for again every 30 s. dns: SRV records of \
         _gossip._udp.NAME or NAME, else A and AAAA with `port` (default: that of gossip.listen), asked for again when \
         they run out; of `servers`, or else of the resolvers of the host. kubernetes: the endpoints of a service, ready \
         or not, at its port named gossip (none: that of gossip.listen), or with nodes: true all nodes' internal \
         addresses; needs leave to list and watch them. `namespace` (default: the pod's own) and `kubeconfig` \
         (default: as kubectl, else as a pod does) may be left out. While a source is down, what it said last stays.",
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
        "Where blobs are kept. Disposable, but worth a real disk: what is there after a restart is not fetched again.",
    ),
    scalar(
        "cache.max_size",
        "20GiB",
        "A size, or a share of the file system as in 40%. Holds the images of a rollout, a few GiB each, with room \
         for the previous one.",
    ),
    scalar(
        "cache.min_free",
        "25%",
        "A size or a share that stays free whatever max_size says. A kubelet with its default settings deletes images below \
         16 % and goes on until 20 % are free; a cache must never be the reason. It is about what is kept: what is pulled is \
         given to others all the same, from up to 1 GiB or a tenth of what is free, until a minute after they last asked.",
    ),
    scalar(
        "cache.idle",
        "null",
        "How long a blob is kept that nobody asks for. null: 1h, and 24h on a seed, which is there to have what others \
         have forgotten. Dragonfly v1 forgot after 5 minutes, which is before the slow half of a rollout asks.",
    ),
    scalar(
        "cache.scrub",
        "24h",
        "How often each blob is read and compared with what it was, so that a bit that the disk has flipped is found before somebody \
         wants it. Peers then give the piece anew. Reads 8 MiB/s at the most, and nothing during a pull. null: never.",
    ),
    scalar(
        "cache.runtime_blobs",
        "null",
        "Where containerd keeps the images of this node: /var/lib/containerd/io.containerd.content.v1.content/blobs. Peers get \
         from there what never came through this agent, and nothing is copied. The agent's user has to be able to read it \
         (docs/install.md). null: peers get what is in cache.dir.",
    ),
    scalar(
        "cache.runtime_socket",
        "null",
        "The socket of the same containerd: /run/containerd/containerd.sock. The agent lists its images there, so `repositories` covers \
         those that were imported or built on this node. Access to the socket is as good as root (docs/security.md). null: the agent \
         knows the images that were pulled through it.",
    ),
    scalar(
        "limits.download",
        "0",
        "Bytes per second from peers and registries together, as in 100M (1024 is the base, as in Dragonfly v1; no bits). At \
         least 256K. 0 is no limit: a pull is what the node waits for. SIGHUP puts a change into force.",
    ),
    scalar(
        "limits.upload",
        "0",
        "Bytes per second to peers. 0 is no limit: uploads are bounded in number already.",
    ),
    scalar(
        "limits.per_task",
        "0",
        "Bytes per second of one blob. 0 is no limit.",
    ),
    unsaid(
        "registry_mirror.remote",
        "https://index.docker.io",
        "The registry of requests that come as to a mirror and name none with ?ns=. While this line is a comment, docker alone \
         is served so, with its hub, and whoever else names no registry is refused. Once it is given it holds for all of \
         them, and they send it their credentials. null: all such requests are refused.",
    ),
    scalar(
        "registry_mirror.direct",
        "false",
        "true: what is asked for as of a mirror is the registry's alone to give, and the swarm has no part in it. For \
         blobs that other nodes have no use for; rules say the same of single URLs that come as to a proxy.",
    ),
    nested(
        "registry_mirror.listeners",
        "[]",
        "Further ports, each the mirror of one registry: for CRI-O, podman and others that never name the registry they \
         mean. The remote may also serve packages of conda, npm, Go or Maven (docs/files.md). \
         [] is none: one registry is served at proxy.listen.",
        &["- {listen: \"127.0.0.1:65002\", remote: \"https://quay.io\"}"],
    ),
    scalar(
        "endpoints.listen",
        "null",
        "A second address where these endpoints are served, and nothing else, for clients that do not reach loopback: pods, at \
         0.0.0.0:65003 say. Whoever reaches it asks the hub through this host, with rights of his own. null: programs of this host \
         alone, at proxy.listen.",
    ),
    scalar(
        "endpoints.hf",
        "https://huggingface.co",
        "The hub of models behind /hf: with HF_ENDPOINT=http://127.0.0.1:65001/hf programs get each file from the cluster, whose \
         digest and whose rights the hub tells for each client. A company's own hub may stand here, with its path. null: none.",
    ),
    scalar(
        "endpoints.pypi",
        "https://pypi.org",
        "The index of Python packages behind /pypi: with PIP_INDEX_URL=http://127.0.0.1:65001/pypi/simple packages come from the \
         cluster. A company's own may stand here, with what stands before /simple. null: none.",
    ),
    nested(
        "rules",
        "[]",
        "What to do with a URL; the first expression found in it wins. A rule may name any file: packages, model weights. \
         [] is: blobs asked for by their digest go to the swarm, everything else passes through. Once there are rules, so \
         does whatever none of them names.",
        &[
            "- {regex: \"blobs/sha256.*\"}                   # through the swarm",
            "- {regex: \"[.](whl|safetensors)([?]|$)\", filter: \"Expires&Signature\"} # parameters that tell no files apart",
            "- {regex: \"^http://legacy/\", use_https: true}",
            "- {regex: \"//big\\\\.example\\\\.org/\", direct: true}",
            "- {regex: \"//old\\\\.example\\\\.org/\", redirect: new.example.org}",
        ],
    ),
    scalar(
        "hijack.cert",
        "null",
        "The CA (darter gen-ca makes one) that certificates for the hosts below are signed with, or one static \
         certificate for them all. null: TLS passes through the proxy unread, and so past the swarm.",
    ),
    scalar(
        "hijack.key",
        "null",
        "The key of that certificate. Everybody must not read it; the group may, as in a Kubernetes Secret.",
    ),
    nested(
        "hijack.hosts",
        "[]",
        "The registries whose TLS the proxy terminates: host, host:port or *.suffix. [] is none, since reading \
         somebody's traffic is never a default.",
        &["[\"registry.example.org\", \"*.corp.example.org:5000\"]"],
    ),
    nested(
        "registries",
        "{}",
        "How single registries are spoken to, by host or host:port. {}: over HTTPS, trusting what the system trusts. via: a \
         company's cache that is asked in the place of a mirrored registry; its path stands for /v2. credentials_file: the agent's own \
         login there, as USER:PASSWORD or docker's config.json; every client reads below that path with it.",
        &[
            "\"10.77.0.1:5000\": {insecure_http: true, ca_file: null}",
            "registry.example.org: {ca_file: /etc/darter/corp-ca.crt, tag_ttl: 5m}",
            "docker.io: {via: \"https://harbor.example/v2/hub\"}",
        ],
    ),
    nested(
        "repositories",
        "{}",
        "Settings for REGISTRY/REPOSITORY, or for all below a path that ends in /*; the longest match counts. shared: where the registry \
         does not give an image, every client gets it from a node that has it, whatever its credentials. keep: so many nodes, up to 16, \
         keep the five latest images. {}: the registry decides about every image (docs/images.md).",
        &["registry.example.org/team/*: {shared: true, keep: 3}"],
    ),
    scalar(
        "when_registry_down",
        "seen",
        "seen | allow | deny. Who gets what the cluster has, by tag too, while a registry cannot be asked, limits the rate or is \
         overloaded. seen: whom it has let in within a day, with this credential, to this repository; that keeps restarts going and \
         lets nobody new in. docs/operations.md says what that means for tokens.",
    ),
    scalar(
        "tag_ttl",
        "0s",
        "How long the cluster may use a registry's answer for a tag again, 24h at most: a tag is asked for once per \
         cluster in that time. Images pushed past the agents are seen so \
         much later, and the other members are believed what a tag means; each client still needs the registry's yes \
         for the manifest. A number alone is seconds. 0s: every tag is asked for.",
    ),
    scalar(
        "piece_size",
        "auto",
        "auto | dragonfly | a size. auto cuts small layers finer than Dragonfly v1 did, so that they too pipeline.",
    ),
    scalar(
        "verify",
        "streaming",
        "streaming | before_stream. streaming gives clients every piece that passed its digest at once and withholds \
         the last until the whole blob has; before_stream withholds all of it, and the client waits for the download.",
    ),
    scalar(
        "drain",
        "4s",
        "How long clients may finish what they are getting when the agent is told to stop; 4s to 1h. The service manager has to wait 15s \
         longer. Enough where it holds the proxy's socket meanwhile, as the shipped units do. Elsewhere a client that is cut finds \
         nobody when it comes again: containerd 1.6 then gives the pull up.",
    ),
    scalar(
        "log",
        "null",
        "off | error | warn | info | debug | trace, or with one for single modules, as in info,darter_agent::pull=debug. A \
         running agent takes a change over when it gets SIGHUP. null: info, and of the libraries their warnings.",
    ),
    scalar(
        "log_file",
        "null",
        "A file for the log, in a directory that the agent's user may write to. Past 40 MiB it becomes FILE.1, of which there is one. \
         null: stderr, which is the journal under systemd.",
    ),
    scalar(
        "traces",
        "null",
        "The URL of an OpenTelemetry collector that takes OTLP over HTTP, as in http://otel-collector:4318. It gets a trace of each \
         blob that this node gets, and spans of the pieces that it gives to others. null: no traces.",
    ),
];

/// The default of a key; empty for one that is not in the table.
pub(super) fn of(path: &str) -> &'static str {
    KEYS.iter()
        .find(|key| key.path == path)
        .map_or("", |key| key.default)
}

/// The environment variable that overrides a key.
pub(super) fn variable(path: &str) -> String {
    format!("DARTER_{}", path.to_ascii_uppercase().replace('.', "_"))
}

/// Section of a path, if it has one, and its last name.
pub(super) fn split(path: &str) -> (Option<&str>, &str) {
    match path.split_once('.') {
        Some((section, key)) => (Some(section), key),
        None => (None, path),
    }
}

/// Sections and keys at the top, in their order.
pub(super) fn top() -> Vec<&'static str> {
    let mut top: Vec<_> = KEYS
        .iter()
        .map(|key| split(key.path).0.unwrap_or(key.path))
        .collect();
    top.dedup();
    top
}

/// Where comments are wrapped: what fits beside a file tree.
const WIDTH: usize = 100;

/// All defaults as YAML, with their reasons as comments. Parses back to the same configuration.
#[must_use]
pub fn yaml() -> String {
    let mut out = String::new();
    comment(
        &mut out,
        "",
        "All keys of darter with their defaults. Every key may be left out. Single values can be overridden by \
         environment variables: proxy.listen by DARTER_PROXY_LISTEN, verify by DARTER_VERIFY, and so on. Sizes: 20GB \
         and 20G are powers of 1000, 20GiB and 20Gi of 1024, a number alone is bytes; only in `limits` is the base always \
         1024. Durations: ms, s, m, h, d, w, as in 1h30m or 5 minutes.",
    );
    let mut current = None;
    for Key {
        path,
        default,
        why,
        example,
        plain,
        ..
    } in KEYS
    {
        let (section, key) = split(path);
        let indent = if section.is_some() { "  " } else { "" };
        if section != current || section.is_none() {
            out.push('\n');
        }
        if let Some(section) = section.filter(|_| section != current) {
            out.push_str(&format!("{section}:\n"));
        }
        current = section;
        comment(&mut out, indent, why);
        for (at, line) in example.iter().enumerate() {
            let lead = if at == 0 { "example:" } else { "        " };
            out.push_str(&format!("{indent}# {lead} {line}\n"));
        }
        let mark = if *plain { "" } else { "# " };
        out.push_str(&format!("{indent}{mark}{key}: {default}\n"));
    }
    out
}

fn comment(out: &mut String, indent: &str, text: &str) {
    let mut line = format!("{indent}#");
    for word in text.split_whitespace() {
        if line.len() + 1 + word.len() > WIDTH {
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
