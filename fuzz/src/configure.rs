//! `darter node configure` either rejects a runtime's file or preserves all its settings, and
//! `--undo` restores it exactly.
//!
//! The files are in a temporary directory, in memory if the system supports that.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use darter_runtimes::args::{NodeConfigureArgs, RuntimeKind};
use darter_tools::keys::{CERT_FILE, GenCaArgs, KEY_FILE, gen_ca};
use tempfile::TempDir;

/// A memory-backed directory.
const MEMORY: &str = "/dev/shm";

const REGISTRY: &str = "registry.example.org";

const CONFIG: &str = "registry_mirror: {remote: https://registry.example.org}\n\
    registries: {registry.example.org: {via: \"https://a.example\"}}\n\
    cache: {dir: CACHE}\n\
    hijack: {cert: CERT, key: KEY, hosts: [registry.example.org]}\n";

/// The runtime, the path of its existing file, and whether the command edits that file.
const FILES: [(RuntimeKind, &str, bool); 8] = [
    (
        RuntimeKind::Containerd,
        "etc/containerd/certs.d/registry.example.org/hosts.toml",
        true,
    ),
    (
        RuntimeKind::Containerd,
        "etc/containerd/certs.d/_default/hosts.toml",
        false,
    ),
    (RuntimeKind::Containerd, "etc/containerd/config.toml", false),
    (
        RuntimeKind::Containerd,
        "etc/rancher/k3s/registries.yaml",
        true,
    ),
    (RuntimeKind::Crio, "etc/containers/registries.conf", false),
    (
        RuntimeKind::Docker,
        "etc/docker/certs.d/registry.example.org/hosts.toml",
        false,
    ),
    (RuntimeKind::Docker, "etc/docker/daemon.json", false),
    (
        RuntimeKind::Docker,
        "etc/systemd/system/docker.service.d/proxy.conf",
        false,
    ),
];

/// The certificate and key of the agent's CA.
static CA: LazyLock<[String; 2]> = LazyLock::new(|| {
    let folder = folder();
    let hosts = vec![REGISTRY.parse().unwrap()];
    gen_ca(&GenCaArgs {
        out: folder.path().to_owned(),
        hosts,
        days: 1,
        overwrite: false,
    })
    .unwrap();
    [CERT_FILE, KEY_FILE].map(|name| fs::read_to_string(folder.path().join(name)).unwrap())
});

/// The input is a byte that selects the file, followed by the file's content.
pub(crate) fn check(input: &[u8]) {
    let Some((&which, text)) = input.split_first() else {
        return;
    };
    let (runtime, path, is_edited) = FILES[usize::from(which) % FILES.len()];
    let agent = folder();
    let root = folder();
    let path = root.path().join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, text).unwrap();
    let before = everything(root.path());

    let args = args(runtime, agent.path(), root.path());
    if configure(&args).is_err() {
        assert_eq!(
            everything(root.path()),
            before,
            "refused, and yet something was written"
        );
        return;
    }
    let after = everything(root.path());
    if is_edited {
        let was = str::from_utf8(text).unwrap();
        let is = fs::read_to_string(&path).unwrap();
        // Whitespace between TOML tokens may change.
        let words = |line: &str| line.split_whitespace().collect::<String>();
        let mut lines = is.lines().map(words);
        let lost = was
            .lines()
            .map(words)
            .filter(|line| !line.is_empty())
            .find(|line| !lines.any(|other| other == *line));
        assert_eq!(lost, None, "is missing in\n{is}");
    }
    configure(&args).unwrap();
    assert_eq!(everything(root.path()), after, "the second time is another");
    configure(&NodeConfigureArgs { undo: true, ..args }).unwrap();
    assert_eq!(everything(root.path()), before, "undone, and yet another");
}

fn configure(args: &NodeConfigureArgs) -> Result<(), String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .build()
        .unwrap();
    runtime
        .block_on(darter_runtimes::configure(args))
        .map_err(|error| format!("{error:#}"))
}

fn args(runtime: RuntimeKind, agent: &Path, root: &Path) -> NodeConfigureArgs {
    let [cert, key, config] = [CERT_FILE, KEY_FILE, "config.yaml"].map(|name| agent.join(name));
    fs::write(&cert, &CA[0]).unwrap();
    fs::write(&key, &CA[1]).unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    // The node's certificate is the agent's file, and stays in its cache after an undo.
    let text = CONFIG
        .replace("CACHE", &agent.display().to_string())
        .replace("CERT", &cert.display().to_string())
        .replace("KEY", &key.display().to_string());
    fs::write(&config, text).unwrap();
    NodeConfigureArgs {
        runtime,
        config,
        registries: vec![REGISTRY.parse().unwrap()],
        containerd: None,
        no_runtime_blobs: false,
        mirrors_only: false,
        as_proxy: false,
        no_proxy: Vec::new(),
        probe: None,
        pull: None,
        // Skip the probe.
        force: true,
        undo: false,
        root: root.to_owned(),
    }
}

fn folder() -> TempDir {
    tempfile::tempdir_in(MEMORY)
        .or_else(|_| tempfile::tempdir())
        .unwrap()
}

/// Returns all files and directories with their contents and permissions.
fn everything(root: &Path) -> BTreeMap<PathBuf, (Option<Vec<u8>>, u32)> {
    let mut found = BTreeMap::new();
    let mut folders = vec![root.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            let mode = fs::metadata(&path).unwrap().permissions().mode();
            folders.extend(path.is_dir().then(|| path.clone()));
            found.insert(path.clone(), (fs::read(&path).ok(), mode));
        }
    }
    found
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let hosts = "# ours\nserver = \"https://registry.example.org\"\n\n# first of all\n\
        [host.\"https://a.example\"]\n  capabilities = [\"pull\"] # only\n  \
        [host.\"https://a.example\".header]\n    x-token = \"secret\"\n";
    let own = "server = 'registry.example.org'\nca = 'own.crt' # one\n\
        [host.'http://127.0.0.1:65001']\ncapabilities = ['pull']\n";
    let plain = "[host]\n[host.'registry.example.org:443']\n\
        client = [['a.pem', 'a.key'], 'b.pem']\n[host.c]";
    let containerd = "version = 3\n[plugins.'io.containerd.cri.v1.images'.registry]\n\
        config_path = '/opt/a:/opt/b'\n";
    let mirrors =
        "version = 2\n[plugins.\"io.containerd.grpc.v1.cri\".registry.mirrors.x]\nendpoint = []\n";
    let k3s = "mirrors:\n    # theirs\n    quay.io:\n        endpoint: [https://quay.io]\n\
        configs:\n  a.example: {tls: {ca_file: /a}}\n";
    let endpoints = "mirrors:\n  'registry.example.org':\n    endpoint:\n    # itself\n    - \
        https://a.example # last\n    rewrite: {a: b}\n";
    let all = "mirrors:\n  \"*\":\n    endpoint: [\"https://a.example\"]\n";
    let crio = "unqualified-search-registries = []\n[[registry]]\n\
        prefix = \"registry.example.org\"\nlocation = \"a.example/hub\"\n[[registry.mirror]]\n\
        location = \"127.0.0.1:65001\"\n";
    let daemon = r#"{"features": {"containerd-snapshotter": true}, "live-restore": true, "proxies": {"http-proxy": "x"}}"#;
    let unit = "[Service]\nEnvironment=A=b \"NO_PROXY=.corp, 10.0.0.0/8\" \\\n 'C=d'\n\
        EnvironmentFile=-/etc/default/docker\n";
    let files: [(u8, &[&str]); 8] = [
        (0, &[hosts, own, plain, "", "# nothing\n"]),
        (1, &[hosts, own, plain]),
        (2, &[containerd, mirrors, "version = 2\n"]),
        (3, &[k3s, endpoints, all, "", "configs: {}"]),
        (4, &[crio, "[registries.search]\nregistries = []\n"]),
        (5, &[hosts, own, plain]),
        (6, &[daemon, " "]),
        (7, &[unit]),
    ];
    let of = |(which, texts): (u8, &[&str])| -> Vec<Vec<u8>> {
        texts
            .iter()
            .map(|text| [&[which], text.as_bytes()].concat())
            .collect()
    };
    files.into_iter().flat_map(of).collect()
}
