//! Builds a [`Config`] from the parsed YAML tree: parses each key, then checks the values against
//! each other.
//!
//! Each invalid key records a problem in the [`TreeReader`]. A configuration is only built if there
//! are no problems. The reader's methods return `None` for an invalid value. `field` also returns
//! `None` for a key that is null or unset. `nullable_value_or_default` does so for a key that is
//! null, or that is unset and has null as its default.
//!
//! With `reader.is_for_another_machine`, the configuration is checked for another machine, so the
//! files and addresses that it names are not checked. `skip_if_for_another_machine` then returns
//! `true`, and adds its argument to the reader's list of what was not checked.
//!
//! A parameter `path` is the dotted path of a key, such as `proxy.tls`. `map` is a YAML mapping.
//! Each function of `scalar` parses the text of one value, and is named after what it parses.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use darter_common::host::{HostPattern, HostPort};
use darter_common::labels::Labels;
use darter_common::sizes::BuiltInLimits;
use darter_store::{self as store, DiskSpace};

use super::check::{self, ListenAddresses};
use super::files;
use super::imported_cas::ImportedCas;
use super::read::{TreeReader, join_key_path, parsed};
use super::repositories::RepositoryPolicies;
use super::scalar;
use super::tree::YamlNode;
use super::types::{
    AdminConfig, CacheConfig, CredentialProviderPaths, EndpointsConfig, GossipConfig, HijackConfig,
    LimitsConfig, MirrorListener, NodeConfig, PeerConfig, ProxyConfig, Redacted, RegistryConfig,
    RegistryMirror, RuleConfig, TlsIdentity, UnpackConfig,
};
use super::{Config, DRAIN_MIN, hold, host, interception, quantity, sources};

/// The longest allowed `drain`.
const DRAIN_MAX: Duration = Duration::from_secs(3600);

/// The longest allowed `unpack.ttl`.
const UNPACK_TTL_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// The smallest cache: one piece of the largest size, so that the node can serve peers at all.
const CACHE_BYTES_MIN: u64 = darter_tracker::PieceSize::MAX_BYTES as u64;

/// The lowest bandwidth limit. Below it, a large piece would time out and fail its pull.
const BYTES_PER_SECOND_MIN: u64 = 256 << 10;

/// The warning for rules that send nothing to the swarm.
const ALL_DIRECT_WARNING: &str = "every one of the rules is direct, and proxy clients share only what a rule matches, so \
     their blobs bypass the swarm. Append `- {regex: /blobs/sha256}` to send the remaining blobs \
     to the swarm";

/// Builds the configuration from the reader's tree, or returns `None` if there are problems.
pub(super) fn build_config(reader: &mut TreeReader<'_>) -> Option<Config> {
    let mut warnings = Vec::new();
    // This reports unknown and duplicate keys.
    reader.check_sections();
    let mirror_listeners = reader.read_list_items(
        reader.yaml_node("registry_mirror.listeners"),
        "registry_mirror.listeners",
        read_mirror_listener,
    );
    let listeners = ListenAddresses {
        proxy: reader.value_or_default("proxy.listen", scalar::listen),
        peer: check::member_listen_address(reader, "peer.listen"),
        gossip: check::member_listen_address(reader, "gossip.listen"),
        admin: reader.value_or_default("admin.listen", scalar::listen),
        mirrors: mirror_listeners
            .iter()
            .map(|mirror| mirror.listen)
            .collect(),
        endpoints: reader.nullable_value_or_default("endpoints.listen", scalar::listen),
    };
    check::validate_listeners(reader, &listeners);
    let token_file = reader.nullable_value_or_default("admin.token_file", scalar::secret_file);
    let token = read_admin_token(reader, token_file.as_deref());
    let public_metrics = reader.value_or_default("admin.public_metrics", scalar::boolean);
    let secret_file = reader.nullable_value_or_default("secret_file", scalar::secret_file);
    let secrets = match &secret_file {
        Some(file) => read_secrets(reader, file),
        None => Vec::new(),
    };
    // `has_peers` is true even if the value of `secret_file` is invalid, so that this one mistake
    // causes no further problems in the checks that depend on `has_peers`.
    let has_peers = reader.is_set("secret_file");
    if !has_peers {
        warnings.push(
            "secret_file is not set: this agent is a proxy only, without gossip and peers"
                .to_owned(),
        );
    }
    let node = read_node(reader, &listeners, has_peers);
    let tls = reader.yaml_node("proxy.tls").and_then(|node| {
        let map = reader.mapping_with_known_keys(node, "proxy.tls", &["cert", "key"])?;
        read_tls_identity(reader, map, "proxy.tls")
    });
    let transport = reader.value_or_default("peer.transport", scalar::transport);
    let discovery = sources::read_discovery_sources(reader, listeners.gossip);
    if has_peers && sources::can_never_find_member(&discovery) {
        warnings.push(
            "discovery names nobody to contact: this agent has no peers until another agent \
             contacts it"
                .to_owned(),
        );
    }
    let cache = read_cache(reader);
    let unpack = read_unpack(reader);
    let limits = read_limits(reader);
    let mirror_registry_url =
        reader.nullable_value_or_default("registry_mirror.remote", scalar::registry_url);
    let is_mirror_direct = reader.value_or_default("registry_mirror.direct", scalar::boolean);
    let hf = reader.nullable_value_or_default("endpoints.hf", scalar::hub);
    let pypi = reader.nullable_value_or_default("endpoints.pypi", scalar::package_index_url);
    let endpoints = EndpointsConfig {
        listen: listeners.endpoints,
        hf,
        pypi,
        s3: reader.nullable_value_or_default("endpoints.s3", scalar::s3_url),
        s3_hosts: reader.scalars(
            reader.yaml_node("endpoints.s3_hosts"),
            "endpoints.s3_hosts",
            parsed::<HostPattern>,
        ),
    };
    let rules = reader.read_list_items(reader.yaml_node("rules"), "rules", read_rule);
    // A `direct` rule sends the requests that it matches straight to the upstream.
    if !rules.is_empty() && rules.iter().all(|rule| rule.direct) {
        warnings.push(ALL_DIRECT_WARNING.to_owned());
    }
    let hijack = read_hijack(reader, &mut warnings);
    let mut registries = read_registries(reader);
    let repositories = RepositoryPolicies::read(reader);
    // A registry that `repositories` names is trusted like one in `registries`, so it gets an entry
    // in `registries`.
    for host in repositories.registries() {
        // An entry for `r.example:5000` takes precedence over one for `r.example`. A new entry with
        // a port would thus hide an existing entry without one, so it copies that entry's settings.
        let without_port = HostPort {
            port: None,
            ..host.clone()
        };
        let portless_settings = registries.get(&without_port).cloned();
        // Spellings of one registry count as equal here, such as `r.example` and `r.example:443`.
        let has_entry = registries
            .keys()
            .any(|listed| listed.image_name_host() == host.image_name_host());
        if !has_entry {
            registries.insert(host.clone(), portless_settings.unwrap_or_default());
        }
    }
    let when_registry_down =
        reader.value_or_default("when_registry_down", scalar::when_registry_down);
    let hold = hold::read(reader, &mut warnings);
    let credential_provider = read_credential_provider(reader);
    // How long after an upstream last accepted credentials they still give access in an outage.
    let credentials_outage_ttl = reader.nullable_value_or_default("login_ttl", scalar::login_ttl);
    let tag_ttl = reader.value_or_default("tag_ttl", scalar::tag_ttl);
    let manifest_ttl = reader.value_or_default("manifest_ttl", scalar::manifest_ttl);
    let piece_size = reader.value_or_default("piece_size", scalar::piece_size);
    // This says whether clients get a blob's bytes before its digest has matched.
    let verify = reader.value_or_default("verify", scalar::verify_mode);
    let drain_timeout = reader.value_or_default("drain", |text| match quantity::duration(text)? {
        drain if (DRAIN_MIN..=DRAIN_MAX).contains(&drain) => Ok(drain),
        _ => Err("must be 4s to 1h".to_owned()),
    });
    let log_filter = reader.nullable_value_or_default("log", scalar::log);
    let log_file = reader.nullable_value_or_default("log_file", scalar::absolute_path);
    let trace_collector_url = reader.nullable_value_or_default("traces", scalar::collector);
    // No invalid key above makes this function return early, so that all problems are reported
    // together.
    if !reader.problems.is_empty() {
        return None;
    }
    Some(Config {
        node: node?,
        secret_file,
        secrets,
        proxy: ProxyConfig {
            listen: listeners.proxy?,
            tls,
        },
        peer: PeerConfig {
            listen: listeners.peer?,
            transport: transport?,
        },
        gossip: GossipConfig {
            listen: listeners.gossip?,
        },
        admin: AdminConfig {
            listen: listeners.admin?,
            token,
            token_file,
            public_metrics: public_metrics?,
        },
        discovery,
        cache: cache?,
        unpack: unpack?,
        limits: limits?,
        registry_mirror: RegistryMirror {
            remote: mirror_registry_url,
            direct: is_mirror_direct?,
            listeners: mirror_listeners,
        },
        endpoints,
        rules,
        hijack,
        registries,
        // These depend on the node, so `Config::with_node_state` loads them later.
        imported_cas: ImportedCas::default(),
        repositories,
        hold,
        credential_provider,
        when_registry_down: when_registry_down?,
        credentials_outage_ttl,
        tag_ttl: tag_ttl?,
        manifest_ttl: manifest_ttl?,
        piece_size: piece_size?,
        // These thresholds, such as the length of a part, have no configuration key.
        built_in_limits: BuiltInLimits::DEFAULT,
        verify: verify?,
        drain_timeout: drain_timeout?,
        log_filter,
        log_file,
        trace_collector_url,
        warnings,
        // The caller fills in the file's name and its parsed tree.
        document: super::ConfigDocument::default(),
    })
}

/// Reads the cluster's secrets from `secret_file`.
fn read_secrets(reader: &mut TreeReader<'_>, file: &Path) -> Vec<Redacted<Vec<u8>>> {
    if reader.skip_if_for_another_machine(file.display()) {
        return Vec::new();
    }
    match files::read_secrets_file(file) {
        Ok(secrets) => secrets,
        Err(problems) => {
            for problem in problems {
                reader.report_problem("secret_file", problem);
            }
            Vec::new()
        }
    }
}

fn read_admin_token(
    reader: &mut TreeReader<'_>,
    file: Option<&Path>,
) -> Option<Arc<Redacted<String>>> {
    let file = file?;
    if reader.skip_if_for_another_machine(file.display()) {
        return None;
    }
    match files::read_token_file(file) {
        Ok(token) => Some(Arc::new(token)),
        Err(problem) => {
            reader.report_problem("admin.token_file", problem);
            None
        }
    }
}

/// Reads section `node`. `has_peers` is false for an agent without `secret_file`.
fn read_node(
    reader: &mut TreeReader<'_>,
    listeners: &ListenAddresses,
    has_peers: bool,
) -> Option<NodeConfig> {
    const HOST_NAMES: &str = "node.host_names";
    let name = reader.nullable_value_or_default("node.name", scalar::name);
    let host_names = reader.scalars(
        reader.yaml_node(HOST_NAMES),
        HOST_NAMES,
        parsed::<HostPattern>,
    );
    let cluster = reader.value_or_default("node.cluster", scalar::name);
    let zone = reader.nullable_value_or_default("node.zone", scalar::name);
    let labels = read_labels(reader);
    let kubernetes_node =
        reader.nullable_value_or_default("node.kubernetes_node", sources::dns_name);
    let startup_taint = reader.nullable_value_or_default("node.startup_taint", scalar::name);
    let agent_image = reader.nullable_value_or_default("node.image", scalar::image);
    let cluster_resolv_conf =
        reader.nullable_value_or_default("node.cluster_resolv_conf", scalar::file);
    let role = reader.value_or_default("node.role", scalar::role);
    let advertise = check::address_to_advertise(reader, listeners, has_peers);
    // This is true if the settings leave it to the agent to detect its advertised address.
    let is_advertise_detected = check::is_advertise_detected(reader, listeners);
    let name = name.unwrap_or_else(host::name);
    let cluster = cluster?;
    let advertise = advertise?;
    let role = role?;
    Some(NodeConfig {
        name,
        host_names,
        cluster,
        advertise,
        is_advertise_detected,
        zone,
        labels,
        kubernetes_node,
        startup_taint,
        agent_image,
        cluster_resolv_conf,
        role,
    })
}

fn read_labels(reader: &mut TreeReader<'_>) -> Labels {
    const PATH: &str = "node.labels";
    let mut labels = Labels::new();
    for entry in reader.named_entries(PATH) {
        if let Some(value) =
            reader.scalar(&entry.node, &join_key_path(PATH, &entry.key), scalar::name)
        {
            labels.insert(entry.key.clone(), value);
        }
    }
    labels
}

/// Loads the TLS certificate and key that a mapping names. It must name both or neither.
fn read_tls_identity(
    reader: &mut TreeReader<'_>,
    map: &YamlNode,
    path: &str,
) -> Option<Arc<TlsIdentity>> {
    const WHY_REQUIRED: &str = "a certificate and its key belong together";
    // If only `cert` or only `key` is set, the missing one is reported at the position of the
    // other.
    let location = &map
        .non_null_at_path("cert")
        .or(map.non_null_at_path("key"))?
        .location;
    let cert_file = reader.required(map, location, path, "cert", WHY_REQUIRED, scalar::file);
    let key_file = reader.required(
        map,
        location,
        path,
        "key",
        WHY_REQUIRED,
        scalar::secret_file,
    );
    let cert_file = cert_file?;
    let key_file = key_file?;
    // Both calls return the same value, so both files are listed as not checked, or neither is.
    if reader.skip_if_for_another_machine(cert_file.display())
        && reader.skip_if_for_another_machine(key_file.display())
    {
        return None;
    }
    match files::read_tls_identity(&cert_file, &key_file) {
        Ok(identity) => Some(Arc::new(identity)),
        Err(problems) => {
            for (field, message) in problems {
                reader.report_field_problem(map, path, field, message);
            }
            None
        }
    }
}

fn read_cache(reader: &mut TreeReader<'_>) -> Option<CacheConfig> {
    let dir = reader.value_or_default("cache.dir", scalar::absolute_path);
    if let Some(dir) = dir.as_ref()
        && !reader.is_for_another_machine
        && let Some(objection) = store::directory_problem(dir)
    {
        reader.report_problem("cache.dir", format!("{} {objection}", dir.display()));
    }
    let max_size = reader.value_or_default("cache.max_size", |text| match scalar::space(text)? {
        DiskSpace::Bytes(bytes) if bytes < CACHE_BYTES_MIN => Err(format!(
            "less than {} MiB, the largest piece",
            CACHE_BYTES_MIN >> 20
        )),
        DiskSpace::Percent(0) => Err("a cache of 0% cannot hold any piece".to_owned()),
        size => Ok(size),
    });
    let min_free = reader.value_or_default("cache.min_free", |text| match scalar::space(text)? {
        DiskSpace::Percent(100) => Err("with 100% kept free nothing can be cached".to_owned()),
        free => Ok(free),
    });
    let idle_timeout =
        reader.nullable_value_or_default("cache.idle", |text| match quantity::duration(text)? {
            Duration::ZERO => {
                Err("must be greater than zero, or every blob would be evicted at once".to_owned())
            }
            idle_timeout => Ok(idle_timeout),
        });
    let scrub_interval =
        reader.nullable_value_or_default("cache.scrub", |text| match quantity::duration(text)? {
            Duration::ZERO => Err("must be greater than zero; null turns scrubbing off".to_owned()),
            scrub_interval => Ok(scrub_interval),
        });
    let held_folders_dir = reader.nullable_value_or_default("cache.folders", scalar::absolute_path);
    // `cache.mount_table` names a file that lists the host's mounts. They show which held folders
    // are still used by pods.
    let mount_table = reader.nullable_value_or_default("cache.mount_table", scalar::absolute_path);
    let write_buffer_bytes = reader.value_or_default("cache.write_buffer", scalar::size);
    let write_delay = reader.value_or_default("cache.write_delay", quantity::duration);
    let runtime_blobs_dir =
        reader.nullable_value_or_default("cache.runtime_blobs", scalar::absolute_path);
    // A common mistake is to name containerd's content store instead of its directory `blobs`.
    if let Some(dir) = &runtime_blobs_dir
        && !reader.is_for_another_machine
        && dir.join("blobs").is_dir()
    {
        let message = format!(
            "{} keeps the blobs in a subdirectory: append /blobs",
            dir.display()
        );
        reader.report_problem("cache.runtime_blobs", message);
    }
    let runtime_socket =
        reader.nullable_value_or_default("cache.runtime_socket", scalar::absolute_path);
    if runtime_socket.is_some() && !reader.is_set("cache.runtime_blobs") {
        reader.report_problem(
            "cache.runtime_socket",
            "requires cache.runtime_blobs, which holds the blobs of the listed images",
        );
    }
    Some(CacheConfig {
        dir: dir?,
        held_folders_dir,
        mount_table,
        max_size: max_size?,
        min_free: min_free?,
        idle_timeout,
        scrub_interval,
        write_buffer_bytes: write_buffer_bytes?,
        write_delay: write_delay?,
        runtime_blobs_dir,
        runtime_socket,
    })
}

fn read_unpack(reader: &mut TreeReader<'_>) -> Option<UnpackConfig> {
    let enabled = reader.value_or_default("unpack.enabled", scalar::boolean);
    let socket = reader.value_or_default("unpack.socket", scalar::absolute_path);
    let ttl = reader.value_or_default("unpack.ttl", |text| match quantity::duration(text)? {
        ttl if (Duration::from_secs(1)..=UNPACK_TTL_MAX).contains(&ttl) => Ok(ttl),
        _ => Err("must be 1s to 168h".to_owned()),
    });
    let min_free = reader.value_or_default("unpack.min_free", scalar::space);
    Some(UnpackConfig {
        enabled: enabled?,
        socket: socket?,
        ttl: ttl?,
        min_free: min_free?,
    })
}

/// Reads section `credential_provider`. The paths need not exist, so that a node without them still
/// gets an agent.
fn read_credential_provider(reader: &mut TreeReader<'_>) -> Option<CredentialProviderPaths> {
    const CONFIG: &str = "credential_provider.config";
    const BIN_DIR: &str = "credential_provider.bin_dir";
    for (key, other) in [(CONFIG, BIN_DIR), (BIN_DIR, CONFIG)] {
        if reader.is_set(key) && !reader.is_set(other) {
            reader.report_problem(key, format!("requires {other}"));
        }
    }
    let config = reader.nullable_value_or_default(CONFIG, scalar::absolute_path);
    let bin_dir = reader.nullable_value_or_default(BIN_DIR, scalar::absolute_path);
    Some(CredentialProviderPaths {
        config: config?,
        bin_dir: bin_dir?,
    })
}

fn read_limits(reader: &mut TreeReader<'_>) -> Option<LimitsConfig> {
    let mut read_limit = |path| {
        reader.value_or_default(path, |text| match scalar::rate(text)? {
            1..BYTES_PER_SECOND_MIN => {
                Err("less than 256K, which would make pulls time out; 0 means no limit".to_owned())
            }
            rate => Ok(rate),
        })
    };
    let download = read_limit("limits.download");
    let upload = read_limit("limits.upload");
    let per_download = read_limit("limits.per_task");
    Some(LimitsConfig {
        download: download?,
        upload: upload?,
        per_download: per_download?,
    })
}

fn read_mirror_listener(
    reader: &mut TreeReader<'_>,
    node: &YamlNode,
    path: &str,
) -> Option<MirrorListener> {
    const WHY_REQUIRED: &str = "each mirror needs its own port and one registry";
    let map = reader.mapping_with_known_keys(node, path, &["listen", "remote"])?;
    let listen = reader.required(
        map,
        &node.location,
        path,
        "listen",
        WHY_REQUIRED,
        scalar::listen,
    );
    let remote = reader.required(
        map,
        &node.location,
        path,
        "remote",
        WHY_REQUIRED,
        scalar::registry_url,
    );
    Some(MirrorListener {
        listen: listen?,
        remote: remote?,
    })
}

fn read_rule(reader: &mut TreeReader<'_>, node: &YamlNode, path: &str) -> Option<RuleConfig> {
    const WHY_REQUIRED: &str = "the regular expression to match URLs against";
    let map = reader.mapping_with_known_keys(
        node,
        path,
        &["regex", "direct", "use_https", "redirect", "filter"],
    )?;
    let regex = reader.required(
        map,
        &node.location,
        path,
        "regex",
        WHY_REQUIRED,
        scalar::regex,
    );
    let direct = reader
        .field(map, path, "direct", scalar::boolean)
        .unwrap_or(false);
    let use_https = reader
        .field(map, path, "use_https", scalar::boolean)
        .unwrap_or(false);
    let replacement_host = reader.field(map, path, "redirect", parsed::<HostPort>);
    let ignored_query_params = reader.field(map, path, "filter", |text| Ok(text.to_owned()));
    Some(RuleConfig {
        regex: regex?,
        direct,
        use_https,
        replacement_host,
        ignored_query_params,
    })
}

/// Reads section `hijack`, which configures TLS interception.
fn read_hijack(reader: &mut TreeReader<'_>, warnings: &mut Vec<String>) -> HijackConfig {
    const HOSTS: &str = "hijack.hosts";
    let hosts = reader.scalars(reader.yaml_node(HOSTS), HOSTS, parsed::<HostPattern>);
    if !hosts.is_empty() && !reader.is_set("hijack.cert") && !reader.is_set("hijack.key") {
        reader.report_problem(
            HOSTS,
            "hosts are named, but neither hijack.cert nor hijack.key (darter gen-ca creates both)",
        );
    }
    let identity = reader
        .yaml_node("hijack")
        .and_then(|map| read_tls_identity(reader, map, "hijack"));
    let findings = identity
        .as_ref()
        .map(|identity| interception::warnings_and_excluded_hosts(identity, &hosts));
    // `unsignable_hosts` has the hosts that the CA's name constraints exclude. They are not
    // intercepted.
    let (certificate_warnings, unsignable_hosts) = findings.unwrap_or_default();
    warnings.extend(certificate_warnings);
    HijackConfig {
        identity,
        hosts,
        unsignable_hosts,
    }
}

fn read_registries(reader: &mut TreeReader<'_>) -> BTreeMap<HostPort, RegistryConfig> {
    const PATH: &str = "registries";
    let mut registries = BTreeMap::new();
    let mut first_spellings = BTreeMap::new();
    for entry in reader.named_entries(PATH) {
        let path = join_key_path(PATH, &entry.key);
        let host = entry.key.parse::<HostPort>();
        if let Err(error) = &host {
            reader.report_problem_at(&entry.location, path.as_str(), *error);
        }
        // Read the entry even if its name is invalid, to find all problems.
        let registry = read_registry(reader, &entry.node, &path);
        let (Ok(host), Some(registry)) = (host, registry) else {
            continue;
        };
        registries.insert(host.clone(), registry);
        // `named_entries` has reported the keys that are repeated letter for letter. This finds the
        // keys that differ, but parse to the same host.
        let first_spelling = first_spellings.entry(host).or_insert(&entry.key);
        if **first_spelling != entry.key {
            reader.report_problem_at(
                &entry.location,
                path,
                "the same host is given twice in two spellings",
            );
        }
    }
    registries
}

fn read_registry(
    reader: &mut TreeReader<'_>,
    node: &YamlNode,
    path: &str,
) -> Option<RegistryConfig> {
    let map = reader.mapping_with_known_keys(
        node,
        path,
        &[
            "insecure_http",
            "ca_file",
            "client",
            "tag_ttl",
            "via",
            "credentials_file",
            "when_registry_down",
        ],
    )?;
    let insecure_http = reader
        .field(map, path, "insecure_http", scalar::boolean)
        .unwrap_or(false);
    let ca_file = reader.field(map, path, "ca_file", scalar::file);
    let tag_ttl = reader.field(map, path, "tag_ttl", scalar::tag_ttl);
    let when_registry_down =
        reader.field(map, path, "when_registry_down", scalar::when_registry_down);
    // `via` is the URL of a pull-through cache.
    let via = reader.field(map, path, "via", scalar::via);
    let client_tls_identity = map.non_null_at_path("client").and_then(|node| {
        let path = join_key_path(path, "client");
        let map = reader.mapping_with_known_keys(node, &path, &["cert", "key"])?;
        read_tls_identity(reader, map, &path)
    });
    for (key, is_set) in [
        ("ca_file", ca_file.is_some()),
        ("client", client_tls_identity.is_some()),
    ] {
        if is_set && insecure_http {
            let message = "has no effect with insecure_http: true, which disables TLS";
            reader.report_field_problem(map, path, key, message);
        }
    }
    let mut ca_certificates = Vec::new();
    if let Some(file) = &ca_file
        && !reader.skip_if_for_another_machine(file.display())
    {
        match files::read_ca_certificates(file) {
            Ok(found) => ca_certificates = found,
            Err(message) => reader.report_field_problem(map, path, "ca_file", message),
        }
    }
    let via_credentials_file = reader.field(map, path, "credentials_file", scalar::secret_file);
    let credentials_check = match (&via_credentials_file, &via) {
        (Some(_), None) if map.non_null_at_path("via").is_none() => {
            Err("needs `via`, the registry that the credentials are for".to_owned())
        }
        (Some(file), Some(via)) if !reader.skip_if_for_another_machine(file.display()) => {
            files::check_credentials(file, via)
        }
        _ => Ok(()),
    };
    if let Err(message) = credentials_check {
        reader.report_field_problem(map, path, "credentials_file", message);
    }
    Some(RegistryConfig {
        insecure_http,
        ca_file,
        ca_certificates,
        client_tls_identity,
        tag_ttl,
        via,
        via_credentials_file,
        when_registry_down,
    })
}
