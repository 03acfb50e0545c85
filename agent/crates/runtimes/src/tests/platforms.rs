//! Nodes as platforms ship them: what a pod writes, and its verdict before and after the cure.

use std::os::unix::fs::MetadataExt as _;

use bytes::Bytes;
use darter_proxy::{PasswordSealer, SEALED_PASSWORD_PREFIX};
use http_body_util::Full;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::UnixListener;
use tokio_util::task::AbortOnDropHandle;

use super::*;

pub(super) const MAIN: &str = "/etc/containerd/config.toml";
pub(super) const CERTS: &str = "/etc/containerd/certs.d";
const SOCKET: &str = "/run/containerd/containerd.sock";
const CRI: &str = "plugins.\"io.containerd.grpc.v1.cri\"";
const IMAGES: &str = "plugins.\"io.containerd.cri.v1.images\"";

/// Returns a main file that sets `config_path`.
pub(super) fn main_file(more: &str) -> String {
    format!(
        "version = 2\nimports = ['conf.d/*.toml']\n[{CRI}.registry]\nconfig_path = '{CERTS}'\n{more}"
    )
}

impl NodeFixture {
    /// Runs the init container, and returns each problem as `CAUSE: CURE`. The runtimes of these
    /// tests accept no pull, so the problem of having no test is left out.
    pub(super) async fn pod(&self, runtime: RuntimeKind, yaml: &str) -> Vec<String> {
        let cache = self.cache();
        let yaml = format!("cache: {{dir: {}}}\n{yaml}", cache.display());
        let config = Config::parse("f", &yaml, std::iter::empty()).unwrap();
        let args = NodeConfigureArgs {
            mirrors_only: runtime == RuntimeKind::Crio,
            ..self.args(runtime)
        };
        unattended::configure(&args, config, "restart the pod").await;
        let problems = problem::load(&cache).unwrap().problems.into_iter();
        problems
            .filter(|problem| !problem.cause.contains("could not be tested"))
            .map(|problem| format!("{}: {}", problem.cause, problem.remedy))
            .collect()
    }

    /// Runs the init container for containerd, and returns its report.
    async fn report(&self, yaml: &str) -> String {
        let yaml = format!("cache: {{dir: {}}}\n{yaml}", self.cache().display());
        let config = Config::parse("f", &yaml, std::iter::empty()).unwrap();
        unattended::configure(&self.args(RuntimeKind::Containerd), config, "").await
    }

    /// Expects one problem with all these words, or none if there are no words.
    async fn expect(&self, yaml: &str, words: &[&str]) -> String {
        let problems = self.pod(RuntimeKind::Containerd, yaml).await;
        assert_eq!(problems.len(), words.len().min(1), "{problems:?}");
        let text = problems.concat();
        assert!(words.iter().all(|word| text.contains(word)), "{text}");
        assert!(text.is_empty() || text.ends_with("then restart the pod"));
        text
    }

    /// Answers like a containerd of this version without the CRI.
    fn containerd(&self, version: &'static str) -> AbortOnDropHandle<()> {
        let socket = self.root.rooted_path(Path::new(SOCKET));
        fs::create_dir_all(socket.parent().unwrap()).unwrap();
        let listener = UnixListener::bind(socket).unwrap();
        let length = u8::try_from(version.len()).unwrap();
        let message = [&[0, 0, 0, 0, length + 2, 0x0a, length], version.as_bytes()].concat();
        AbortOnDropHandle::new(tokio::spawn(async move {
            loop {
                let stream = TokioIo::new(listener.accept().await.unwrap().0);
                let body = Full::new(Bytes::from(message.clone()));
                let answer = move |request: http::Request<_>| {
                    let is_cri = request.uri().path().starts_with("/runtime.v1.");
                    let status = if is_cri { "12" } else { "0" };
                    let response = http::Response::builder().header("grpc-status", status);
                    std::future::ready(response.body(body.clone()))
                };
                let server = http2::Builder::new(TokioExecutor::new());
                let _ = server.serve_connection(stream, service_fn(answer)).await;
            }
        }))
    }

    /// Returns the configuration of a secret.
    fn secret(&self) -> String {
        self.write("/secret", &"Qm9v".repeat(11));
        let path = self.root.rooted_path(Path::new("/secret"));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
        let local_address = "peer: {listen: '127.0.0.1:15001'}\ngossip: {listen: '127.0.0.1:8002'}";
        format!("secret_file: {}\n{local_address}\n", path.display())
    }

    fn hosts_file(&self, name: &str) -> String {
        self.read(&format!("{CERTS}/{name}/hosts.toml"))
    }

    fn mode(&self, path: &str) -> u32 {
        let meta = fs::metadata(self.root.rooted_path(Path::new(path))).unwrap();
        meta.permissions().mode() & 0o777
    }
}

#[test]
fn without_names_all_registries_are_covered() {
    let node = NodeFixture::new();
    let mirrored = "[host.\"https://mirror.example\"]\n";
    node.write("/etc/docker/certs.d/ca.example/ca.crt", "");
    node.write("/etc/docker/certs.d/old.example/hosts.toml", mirrored);
    node.write(&format!("{CERTS}/mirrored.example/hosts.toml"), mirrored);
    node.write(
        &format!("{CERTS}/port.example_5000_/hosts.toml"),
        "ca = 'ca.crt'\n",
    );
    node.write(&format!("{CERTS}/own.example/ca.crt"), "");
    let before = node.everything();
    node.run(RuntimeKind::Containerd, "", &[]).unwrap();
    let default = node.hosts_file("_default");
    assert!(default.starts_with(&format!("[host.\"{AGENT}\"]")));
    let misread = format!("{CERTS}:/etc/docker/certs.d/_default/hosts.toml");
    assert_eq!(node.read(&misread), default);
    // Each registry keeps its certificates and its mirror.
    let text = node.hosts_file("port.example_5000_");
    assert!(text.contains(AGENT) && text.contains("ca.crt"), "{text}");
    for name in ["ca.example", "own.example"] {
        let entries = node.root.entries(&Path::new(CERTS).join(name)).unwrap();
        assert_eq!(entries, [Path::new(CERTS).join(name).join("ca.crt")]);
    }
    assert_eq!(node.hosts_file("mirrored.example"), mirrored);
    assert_eq!(node.hosts_file("old.example"), mirrored);
    let once = node.everything();
    node.run(RuntimeKind::Containerd, "", &[]).unwrap();
    assert_eq!(node.everything(), once);
    // A registry that is named later does not inherit `_default`.
    node.run(RuntimeKind::Containerd, CONFIG, &["*"]).unwrap();
    let text = node.hosts_file("10.77.0.1:5000");
    assert!(text.starts_with("server = \"http://10.77.0.1:5000\""));
    node.undo(RuntimeKind::Containerd).unwrap();
    assert_eq!(node.everything(), before);
}

#[test]
fn settings_that_the_agent_would_change_stay_as_they_are() {
    let node = NodeFixture::new();
    let plain = "server = 'https://r.example'\n";
    let rewritten = "[host.'https://k3s.example'.rewrite]\n'^a/(.*)' = 'b/$1'\n";
    let own = "[host.'https://harbor.example']\n";
    let files = [
        ("r.example", plain),
        ("k3s.example", rewritten),
        ("harbor.example", own),
    ];
    for (name, text) in files {
        node.write(&format!("{CERTS}/{name}/hosts.toml"), text);
    }
    node.write(&format!("{CERTS}/r.example/ca.crt"), "");
    let link = node.root.rooted_path(&Path::new(CERTS).join("docker.io"));
    std::os::unix::fs::symlink("../corp", link).unwrap();
    let link = node
        .root
        .rooted_path(&Path::new(CERTS).with_file_name("corp"));
    std::os::unix::fs::symlink("certs.d/harbor.example", link).unwrap();
    node.run(RuntimeKind::Containerd, "", &[]).unwrap();
    for (name, text) in files {
        assert_eq!(node.hosts_file(name), text);
    }
    for (name, why) in [
        ("k3s.example", "rewrite"),
        ("harbor.example", "link"),
        ("docker.io", "link"),
    ] {
        assert_refused(node.run(RuntimeKind::Containerd, "", &[name]), why);
    }
    // A named registry keeps its CA with every containerd.
    node.run(RuntimeKind::Containerd, "", &["r.example"])
        .unwrap();
    let text = node.hosts_file("r.example");
    assert!(
        text.contains(AGENT) && text.contains("r.example/ca.crt"),
        "{text}"
    );
}

#[test]
fn a_named_registry_may_link_to_settings_of_its_own() {
    let node = NodeFixture::new();
    node.write(MAIN, &main_file(""));
    node.write(&format!("{CERTS}/other.example/hosts.toml"), "");
    node.write("/etc/containerd/company/hosts.toml", "");
    let link = node.root.rooted_path(&Path::new(CERTS).join("r.example"));
    std::os::unix::fs::symlink("../company", link).unwrap();
    node.run(RuntimeKind::Containerd, "", &["r.example"])
        .unwrap();
    assert!(node.hosts_file("r.example").contains(AGENT));
}

#[tokio::test]
async fn a_mirror_for_all_registries_is_never_bypassed() {
    let node = NodeFixture::new();
    let theirs = "[host.\"https://cache.example\"]\n";
    node.write(MAIN, &main_file(""));
    node.write(&format!("{CERTS}/_default/hosts.toml"), theirs);
    let told = node.expect("", &["cache.example for all"]).await;
    let remedy = &told[told.find("registries:\n").unwrap()..told.find("\nthen").unwrap()];
    node.expect(remedy, &[]).await;
    assert!(node.hosts_file("docker.io").contains(AGENT));
    assert_eq!(node.hosts_file("_default"), theirs);
}

#[test]
fn a_login_of_the_node_goes_to_its_own_registry_only() {
    let node = NodeFixture::new();
    let credentials = |password: &str| {
        main_file(&format!(
            "[{CRI}.registry.configs.'registry.example.org'.auth]\nusername = 'a'\n\
             password = '{password}'\n[{CRI}.registry.configs.'registry-1.docker.io'.auth]\n\
             auth = 'Yzpk'\n[{CRI}.registry.auths.'https://t.example']\nidentitytoken = 't'\n"
        ))
    };
    node.write(MAIN, &credentials("b"));
    node.write(HOSTS, "server = \"https://registry.example.org\"\n");
    let secret = node.secret();
    let config = Config::parse("f", &secret, std::iter::empty()).unwrap();
    let sealer = PasswordSealer::new(&darter_proxy::settings::proxy(&config).unwrap()).unwrap();
    let sealed = |host: &str, credential: &str| {
        let server = format!("https://{host}").parse().unwrap();
        sealer.seal(&server, &format!("Basic {credential}").parse().unwrap())
    };
    let before = node.everything();
    node.run(RuntimeKind::Containerd, &secret, &[]).unwrap();
    let credential = |name: &str| {
        let hosts: toml_edit::DocumentMut = node.hosts_file(name).parse().unwrap();
        let header = hosts["host"][AGENT].get("header")?.get("Authorization")?;
        assert_eq!(node.mode(&format!("{CERTS}/{name}/hosts.toml")), 0o600);
        Some(header.as_str()?.to_owned())
    };
    let own = "registry.example.org";
    let hub = sealer.contacted_server("docker.io").unwrap();
    for (name, expected) in [
        (own, sealed(own, "YTpi")),
        ("docker.io", sealed(hub.host(), "Yzpk")),
        ("t.example", sealed("t.example", "OnQ=")),
        ("_default", None),
    ] {
        assert_eq!(credential(name), expected, "{name}");
    }
    assert!(!node.hosts_file("t.example").contains("server"));
    let again = node.run(RuntimeKind::Containerd, &secret, &[]).unwrap();
    assert!(again.iter().all(|done| *done == "unchanged"));
    node.write(MAIN, &credentials("c"));
    node.run(RuntimeKind::Containerd, &secret, &[]).unwrap();
    assert_eq!(credential(own), sealed(own, "YTpj"));
    // The agent contacts the cache, so the registry's login must not travel.
    for (cache, expected) in [
        ("a.example", None),
        ("t.example", sealed("t.example", "OnQ=")),
    ] {
        let via = format!("{secret}registries: {{{own}: {{via: 'https://{cache}'}}}}");
        node.run(RuntimeKind::Containerd, &via, &[]).unwrap();
        assert_eq!(credential(own), expected);
    }
    node.write(MAIN, &credentials("b"));
    node.undo(RuntimeKind::Containerd).unwrap();
    assert_eq!(node.everything(), before);
}

/// Returns a main file with a login for `host`.
fn with_login(host: &str) -> String {
    main_file(&format!(
        "[{CRI}.registry.configs.'{host}'.auth]\nauth = 'YTpi'\n"
    ))
}

#[tokio::test]
async fn without_a_secret_no_login_is_copied() {
    let node = NodeFixture::new();
    node.write(MAIN, &with_login("a.example"));
    node.expect("", &["login", "set secret_file"]).await;
    assert!(!node.hosts_file("a.example").contains("Authorization"));
    node.expect(&node.secret(), &[]).await;
    assert!(
        node.hosts_file("a.example")
            .contains(SEALED_PASSWORD_PREFIX)
    );
}

#[tokio::test]
async fn an_unnamed_registry_on_loopback_is_left_out() {
    for host in ["localhost:5000", "127.0.0.2:5000", "[::1]:5000"] {
        let node = NodeFixture::new();
        node.write(MAIN, &with_login(host));
        node.expect(&node.secret(), &[]).await;
        let entries = node.root.entries(Path::new(CERTS)).unwrap();
        assert_eq!(entries, [Path::new(CERTS).join("_default")]);
    }
}

#[test]
fn undo_never_widens_a_file_that_was_edited_with_a_login_in_it() {
    let node = NodeFixture::new();
    let secret = node.secret();
    node.write(MAIN, &with_login("registry.example.org"));
    node.write(HOSTS, "server = \"https://registry.example.org\"\n");
    node.run(RuntimeKind::Containerd, &secret, &[]).unwrap();
    node.write(HOSTS, &format!("# ours\n{}", node.read(HOSTS)));
    node.write(MAIN, &main_file(""));
    node.run(RuntimeKind::Containerd, &secret, &[]).unwrap();
    node.undo(RuntimeKind::Containerd).unwrap();
    assert!(node.read(HOSTS).contains(SEALED_PASSWORD_PREFIX));
    assert_eq!(node.mode(HOSTS), 0o600);
}

#[tokio::test]
async fn a_pod_leaves_only_the_file_that_was_edited() {
    let node = NodeFixture::new();
    node.write(MAIN, &main_file(""));
    node.expect("registries: {a.example: {}, b.example: {}}", &[])
        .await;
    let edited = node.hosts_file("a.example") + "# mine\n";
    node.write(&format!("{CERTS}/a.example/hosts.toml"), &edited);
    let report = unattended::undo(&node.args(RuntimeKind::Containerd));
    assert!(report.contains("a.example/hosts.toml"), "{report}");
    let entries = node.root.entries(Path::new(CERTS)).unwrap();
    assert_eq!(entries, [Path::new(CERTS).join("a.example")]);
    assert_eq!(node.hosts_file("a.example"), edited);
}

#[test]
fn a_file_that_is_gone_counts_as_undone() {
    let node = NodeFixture::new();
    node.write(HOSTS, "server = \"https://registry.example.org\"\n");
    node.run(RuntimeKind::Containerd, CONFIG, &[]).unwrap();
    let file = node.root.rooted_path(Path::new(HOSTS));
    fs::remove_file(&file).unwrap();
    assert!(
        node.undo(RuntimeKind::Containerd)
            .unwrap()
            .contains(&"removed")
    );
    assert!(!file.exists());
}

#[tokio::test]
async fn the_default_hides_no_directory_unless_docker_would_read_it() {
    let last = "/etc/docker/certs.d";
    for (marker, folder, other) in [("/var/x", last, CERTS), ("/run/docker.sock", CERTS, last)] {
        let node = NodeFixture::new();
        let _containerd = node.containerd("2.2.3");
        node.write(marker, "");
        for _ in 0..2 {
            node.expect("", &[]).await;
            for folder in [folder, &format!("{CERTS}:{last}")] {
                assert!(
                    node.read(&format!("{folder}/_default/hosts.toml"))
                        .contains(AGENT)
                );
            }
            assert!(
                !node
                    .root
                    .rooted_path(&Path::new(other).join("_default"))
                    .exists()
            );
        }
    }
}

#[tokio::test]
async fn a_default_with_only_certificates_stays_as_it_is() {
    let node = NodeFixture::new();
    node.write(MAIN, &main_file(""));
    node.write(&format!("{CERTS}/_default/ca.crt"), "");
    node.expect("", &["has certificates", "list them"]).await;
    node.write(&format!("{CERTS}/_default/hosts.toml"), "ca = 'ca.crt'\n");
    node.expect("", &[]).await;
}

#[tokio::test]
async fn no_cure_shows_the_password_of_a_mirror() {
    for mirror in ["https://a:hunter2@cache.example", "a:hunter2@cache.example"] {
        for yaml in ["", "registries: {a.example: {}}"] {
            let node = NodeFixture::new();
            node.write(MAIN, &main_file(""));
            node.write(
                &format!("{CERTS}/_default/hosts.toml"),
                &format!("[host.'{mirror}']"),
            );
            let told = node.expect(yaml, &["via", "cache.example/v2"]).await;
            assert!(!told.contains("hunter2"), "{told}");
        }
    }
}

#[tokio::test]
async fn links_in_the_cache_are_replaced_and_not_followed() {
    let node = NodeFixture::new();
    let _containerd = node.containerd("1.7.27");
    node.write("/cache/epoch", "");
    node.write("/other", "as it was");
    let file = node
        .root
        .rooted_path(Path::new("/cache/node-problems.json"));
    std::os::unix::fs::symlink("../other", &file).unwrap();
    node.expect("", &["config_path"]).await;
    assert_eq!(node.read("/other"), "as it was");
    assert!(file.is_file() && !file.is_symlink());
}

#[tokio::test]
async fn a_drop_in_that_empties_config_path_is_named() {
    let node = NodeFixture::new();
    let drop_in = "/etc/containerd/conf.d/99-gpu.toml";
    let _containerd = node.containerd("v1.7.27");
    node.write(MAIN, &main_file(""));
    node.expect("", &[]).await;
    let text = format!("version = 2\n[{CRI}.registry]\nconfig_path = \"\"\n");
    node.write(drop_in, &text);
    let remedy = format!("write config_path = \"{CERTS}\" in line 3 of {drop_in}, then systemctl");
    node.expect("", &["containerd 1.7.27", &remedy]).await;
}

#[tokio::test]
async fn the_running_version_decides_the_verdict() {
    let empty = format!("version = 3\n[{IMAGES}.registry]\nconfig_path = ''\n");
    let aks = format!("version = 2\n[{IMAGES}.registry]\nconfig_path = '{CERTS}'\n");
    for (text, version, is_read) in [
        (&empty, Some("v2.1.4"), false),
        (&empty, Some("2.2.3+unknown"), true),
        (&empty, None, true),
        (&aks, Some("2.0.0"), true),
        (&aks, Some("1.7.1"), false),
    ] {
        let node = NodeFixture::new();
        let _containerd = version.map(|version| node.containerd(version));
        node.write(MAIN, text);
        node.expect("", if is_read { &[] } else { &["config_path"] })
            .await;
    }
}

#[tokio::test]
async fn the_mirrors_of_gke_gain_an_entry() {
    let node = NodeFixture::new();
    let gke = format!(
        "version = 2\n[{CRI}.registry.mirrors.\"docker.io\"]\n\
         endpoint = ['https://mirror.gcr.io']\n"
    );
    for (yaml, name) in [("", "\"*\""), ("registries: {a.example: {}}", "a.example")] {
        node.write(MAIN, &gke);
        let told = node.expect(yaml, &["registry.mirrors", name, AGENT]).await;
        let lines = &told[told.find('\n').unwrap()..told.find("\nthen").unwrap()];
        node.write(MAIN, &format!("{gke}{lines}"));
        node.expect(yaml, &[]).await;
    }
    node.expect("registries: {docker.io: {}}", &["move each entry"])
        .await;
}

#[tokio::test]
async fn generated_files_are_only_checked() {
    for (marker, hosts, name) in [
        ("/etc/cri/containerd.toml", "/etc/cri/conf.d/hosts", "Talos"),
        ("/var/lib/bottlerocket/datastore", CERTS, "Bottlerocket"),
    ] {
        let node = NodeFixture::new();
        node.write(marker, "");
        node.expect("", &[name, AGENT, "certificate"]).await;
        assert!(!node.root.rooted_path(Path::new("/etc/darter")).exists());
        for url in [AGENT, PLAIN_AGENT] {
            let text = format!("[host.'{url}']");
            node.write(&format!("{hosts}/_default/hosts.toml"), &text);
            node.expect("", &[]).await;
        }
    }
}

#[tokio::test]
async fn soci_is_a_problem_only_if_it_fetches_every_layer() {
    let node = NodeFixture::new();
    node.write(
        MAIN,
        &main_file(&format!("[{CRI}.containerd]\nsnapshotter = 'soci'\n")),
    );
    let plan = node.plan(RuntimeKind::Containerd, "", &[]).unwrap();
    assert!(plan.notes.concat().contains("snapshotter soci"));
    node.expect("", &[]).await;
    node.write(
        "/etc/soci-snapshotter-grpc/config.toml",
        "[pull_modes.parallel_pull_unpack]\nenable = true\n",
    );
    node.expect("", &["SOCI", "overlayfs"]).await;
}

#[tokio::test]
async fn k3s_gets_logins_without_a_restart() {
    let node = NodeFixture::new();
    let folder = "/var/lib/rancher/k3s/agent/etc/containerd";
    let hosts = |name: &str| format!("{folder}/certs.d/{name}/hosts.toml");
    node.write(
        &format!("{folder}/config.toml"),
        &format!(
            "version = 3\n[{IMAGES}.registry]\nconfig_path = '{folder}/certs.d'\n\
             [{IMAGES}.registry.configs.'a.example'.auth]\nusername = 'a'\npassword = 'b'\n"
        ),
    );
    node.write(
        "/etc/rancher/k3s/registries.yaml",
        "configs:\n  a.example: {auth: {username: a}}\n  b.example: {tls: {ca_file: /b}}\n",
    );
    node.write(
        &hosts("a.example"),
        "# File generated by k3s. DO NOT EDIT.\nserver = \"https://a.example/v2\"\n[host]\n",
    );
    for yaml in ["", "registries: {a.example: {}}"] {
        node.expect(&(node.secret() + yaml), &[]).await;
        assert!(
            node.read(&hosts("a.example"))
                .contains(SEALED_PASSWORD_PREFIX)
        );
        let default = node.root.rooted_path(Path::new(&hosts("_default")));
        assert_eq!(default.exists(), yaml.is_empty());
    }
    let listed = "registries: {b.example: {}}";
    node.expect(listed, &["systemctl restart k3s,"]).await;
    node.write(&hosts("b.example"), &format!("[host.\"{AGENT}/v2\"]"));
    node.expect(listed, &[]).await;
}

#[tokio::test]
async fn crio_needs_a_port_for_each_registry() {
    let node = NodeFixture::new();
    let pod = async |yaml| node.pod(RuntimeKind::Crio, yaml).await.concat();
    assert!(pod("").await.contains("crio=true"));
    assert_eq!(pod(CONFIG).await, "");
    node.write("/run/crio/crio.sock", "");
    assert_eq!(RuntimeKind::detect(node.folder.path()), RuntimeKind::Crio);
}

#[tokio::test]
async fn a_registry_with_an_entry_of_its_own_is_named_with_its_mirror() {
    let mirror = "[host.'http://192.0.2.44:5000']";
    let agent = format!("[host.'{PLAIN_AGENT}']");
    let table = format!(
        "version = 2\n[{CRI}.registry.mirrors]\n'*'.endpoint = ['{PLAIN_AGENT}']\n\
         'docker.io'.endpoint = ['http://192.0.2.44:5000']"
    );
    let main = main_file("");
    let usual = [
        (MAIN, &*main),
        ("/etc/containerd/certs.d/docker.io/hosts.toml", mirror),
        ("/etc/containerd/certs.d/_backup/hosts.toml", mirror),
    ];
    let talos = [
        ("/etc/cri/containerd.toml", ""),
        ("/etc/cri/conf.d/hosts/_default/hosts.toml", &*agent),
        ("/etc/cri/conf.d/hosts/docker.io/hosts.toml", mirror),
    ];
    for (files, words) in [
        (&usual[..], "uses http://192.0.2.44:5000"),
        (&talos, "an entry for docker.io without the agent"),
        (&[(MAIN, &*table)], "Its own entry in registry.mirrors"),
    ] {
        let node = NodeFixture::new();
        for (path, text) in files {
            node.write(path, text);
        }
        let report = node.report("").await;
        assert!(report.starts_with("left out: docker.io"), "{report}");
        assert!(report.contains(words) && report.contains("via"), "{report}");
        assert!(!report.contains("_backup"), "{report}");
    }
}

#[tokio::test]
async fn the_proxy_of_the_runtime_is_named_without_its_password() {
    let node = NodeFixture::new();
    node.write(MAIN, &main_file(""));
    node.write(
        "/etc/systemd/system/containerd.service.d/proxy.conf",
        "[Service]\nEnvironment=https_proxy=a:hunter2@proxy.example:3128\n",
    );
    let report = node.report("").await;
    assert!(report.contains("proxy.example:3128"), "{report}");
    assert!(!report.contains("hunter2"), "{report}");
}

#[tokio::test]
async fn the_verdict_quotes_no_file() {
    let node = NodeFixture::new();
    node.write(MAIN, "password = \"hunter2\n");
    let told = node.expect("", &[MAIN, "not TOML"]).await;
    assert!(!told.contains("hunter2"), "{told}");
}

#[test]
fn variables_of_the_docker_unit_are_expanded() {
    for start in ["$OPTIONS", "--insecure-registry=${HOST}"] {
        let node = NodeFixture::new();
        node.write(
            "/etc/systemd/system/docker.service",
            &format!(
                "[Service]\nExecStart=/usr/bin/dockerd {start}\nEnvironment=HOST=a.example \
                 \"OPTIONS=--debug --insecure-registry a.example\"\n"
            ),
        );
        let plan = node.plan(RuntimeKind::Docker, "", &[]).unwrap();
        assert!(plan.files[0].text.contains("HTTP_PROXY"), "{start}");
    }
}

#[tokio::test]
async fn a_refused_registry_stops_no_other() {
    for text in ["[host.'https://cache.example']", "[", "[rewrite]"] {
        let node = NodeFixture::new();
        node.write(MAIN, &main_file(""));
        node.write(&format!("{CERTS}/a.example/hosts.toml"), text);
        let cache = node.cache().display().to_string();
        let yaml = format!("cache: {{dir: {cache}}}\nregistries: {{a.example: {{}}}}");
        let config = Config::parse("f", &yaml, std::iter::empty()).unwrap();
        let mut args = node.args(RuntimeKind::Containerd);
        args.registries = hosts(&["*"]);
        let report = unattended::configure(&args, config, "").await;
        assert!(report.starts_with("images of a.example bypass"), "{report}");
        assert!(node.hosts_file("_default").contains(AGENT));
        assert_eq!(node.hosts_file("a.example"), text);
    }
}

#[tokio::test]
async fn the_next_pod_touches_only_the_files_that_change() {
    let node = NodeFixture::new();
    node.write(MAIN, &main_file(""));
    node.write(HOSTS, "# ours\n");
    let named = "registries: {registry.example.org: {}}";
    node.expect("registries: {registry.example.org: {}, b.example: {}}", &[])
        .await;
    let open = fs::File::open(node.root.rooted_path(Path::new(HOSTS))).unwrap();
    node.expect(named, &[]).await;
    assert_eq!(open.metadata().unwrap().nlink(), 1);
    assert_eq!(node.root.entries(Path::new(CERTS)).unwrap().len(), 1);
    node.expect(
        &format!("{named}\nproxy: {{listen: '127.0.0.1:65009'}}"),
        &[],
    )
    .await;
    assert!(node.read(HOSTS).contains("65009") && !node.read(HOSTS).contains(AGENT));
    node.undo(RuntimeKind::Containerd).unwrap();
    assert_eq!(node.read(HOSTS), "# ours\n");
}

#[tokio::test]
async fn an_embedded_mirror_is_named_and_not_offered_as_a_cache() {
    for (kind, address, name, yaml) in [
        ("k3s", "127.0.0.1:6443", "_default", ""),
        ("k3s", "[::1]:6443", "a.example", ""),
        (
            "rke2",
            "127.0.0.1:9345",
            "a.example",
            "registries: {a.example: {}}",
        ),
    ] {
        let node = NodeFixture::new();
        let folder = format!("/var/lib/rancher/{kind}/agent/etc/containerd");
        let main = format!("version = 3\n[{IMAGES}.registry]\nconfig_path = '{folder}/certs.d'");
        node.write(&format!("{folder}/config.toml"), &main);
        let hosts = format!("[host.'https://{address}/v2']\nclient = [['/c.crt', '/c.key']]");
        node.write(&format!("{folder}/certs.d/{name}/hosts.toml"), &hosts);
        let told = node.expect(yaml, &["embedded-registry"]).await;
        assert!(!told.contains("via"), "{told}");
    }
}
