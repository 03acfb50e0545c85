#![allow(clippy::unwrap_used, clippy::panic)]

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;

use proptest::prelude::*;
use tempfile::TempDir;

use super::certificate::COPY_FILE;
use super::names::registry_name;
use super::*;
use args::ContainerdFlavour;
use darter_config::HostPort;

mod blobs;
mod certificate;
mod connection;
mod containerd;
mod crio;
mod docker;
mod imported_cas;
mod platforms;
mod probe;
mod rancher;

const CONFIG: &str = "registry_mirror: {remote: https://registry.example.org}\nregistries: {\"10.77.0.1:5000\": \
     {insecure_http: true}}\n";

/// A configuration in which the agent uses the mirror of [`OTHERS`].
const VIA: &str = "registry_mirror: {remote: https://registry.example.org}\nregistries: {\"10.77.0.1:5000\": \
     {insecure_http: true}, registry.example.org: {via: \"https://a.example\"}}\n";

const HOSTS: &str = "/etc/containerd/certs.d/registry.example.org/hosts.toml";
/// An operator's settings: a mirror and its options.
const OTHERS: &str = "# ours\nserver = \"https://registry.example.org\"\n\n# first of all\n\
     [host.\"https://a.example\"]\n  capabilities = [\"pull\"] # only\n  \
     [host.\"https://a.example\".header]\n    x-token = \"secret\"\n";

const AGENT: &str = "https://127.0.0.1:65001";

/// The agent in settings that the operator writes by hand.
const PLAIN_AGENT: &str = "http://127.0.0.1:65001";

/// Returns the `hosts.toml` for a registry that had none. It is the shipped example with
/// the agent's certificate.
fn new_hosts_file(server: &str) -> String {
    let example = include_str!("../../../../deploy/node/containerd/hosts.toml");
    let lines = example.lines().filter(|line| !line.starts_with('#'));
    let tables = Vec::from_iter(lines).join("\n");
    let with_tls = |table: &str| match table.split_once(PLAIN_AGENT) {
        Some((start, end)) => format!("{start}{AGENT}{end}\nca = \"{COPY_FILE}\"\n"),
        None => table.replace("https://registry.example.org", server) + "\n",
    };
    Vec::from_iter(tables.split("\n\n").map(with_tls)).join("\n")
}

struct NodeFixture {
    folder: TempDir,
    root: FsRoot,
}

impl NodeFixture {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let root = FsRoot::new(folder.path());
        Self { folder, root }
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.root.rooted_path(Path::new(path));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.root.rooted_path(Path::new(path))).unwrap()
    }

    /// Returns the agent's cache directory, which is `/cache` on the node.
    fn cache(&self) -> PathBuf {
        let cache = self.folder.path().join("cache");
        fs::create_dir_all(&cache).unwrap();
        cache
    }

    fn args(&self, runtime: RuntimeKind) -> NodeConfigureArgs {
        let root = self.folder.path().to_owned();
        let config = self.folder.path().join("config.yaml");
        NodeConfigureArgs {
            runtime,
            config,
            registries: Vec::new(),
            containerd: None,
            no_runtime_blobs: false,
            mirrors_only: false,
            as_proxy: false,
            no_proxy: Vec::new(),
            probe: None,
            pull: None,
            force: true,
            undo: false,
            root,
        }
    }

    fn plan(
        &self,
        runtime: RuntimeKind,
        yaml: &str,
        registries: &[&str],
    ) -> anyhow::Result<RuntimePlan> {
        self.plan_with(
            yaml,
            &NodeConfigureArgs {
                registries: hosts(registries),
                ..self.args(runtime)
            },
        )
    }

    /// Plans the files, apart from the copies of the node's certificate, which `certificate` tests.
    fn plan_with(&self, yaml: &str, args: &NodeConfigureArgs) -> anyhow::Result<RuntimePlan> {
        let config = Config::parse("f", yaml, std::iter::empty()).unwrap();
        let setup = RuntimeSetup::on_host(args, config)?;
        let mut plan = super::plan(&setup)?.fail_if_any_registry_refused()?;
        let certificate = setup.node_certificate_pem();
        plan.files
            .retain(|file| Some(&file.text) != certificate.as_ref());
        Ok(plan)
    }

    /// Applies a plan and returns the outcome for each file.
    fn apply(
        &self,
        runtime: RuntimeKind,
        mut plan: RuntimePlan,
    ) -> anyhow::Result<Vec<&'static str>> {
        let mut record = ChangeRecord::load(&self.root, runtime)?;
        record.plan_and_record_writes(&self.root, &mut plan.files)?;
        Ok(record
            .write_changed_files(&self.root, runtime, &plan.files)?
            .into_iter()
            .map(|(_, done)| done)
            .collect())
    }

    fn run(
        &self,
        runtime: RuntimeKind,
        yaml: &str,
        registries: &[&str],
    ) -> anyhow::Result<Vec<&'static str>> {
        self.apply(runtime, self.plan(runtime, yaml, registries)?)
    }

    fn undo(&self, runtime: RuntimeKind) -> anyhow::Result<Vec<&'static str>> {
        Ok(record::undo(&self.root, runtime)?
            .into_iter()
            .map(|(_, done)| done)
            .collect())
    }

    /// Returns every directory, and every file with its contents and permissions. It leaves out the
    /// node's key, which outlasts an undo.
    fn everything(&self) -> BTreeMap<PathBuf, (Option<Vec<u8>>, u32)> {
        let mut found = BTreeMap::new();
        let mut folders = vec![self.folder.path().to_owned()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(folder).unwrap() {
                let path = entry.unwrap().path();
                if path.ends_with(darter_config::NODE_CERTIFICATE_FILE) {
                    continue;
                }
                let mode = fs::metadata(&path).unwrap().permissions().mode();
                found.insert(path.clone(), (fs::read(&path).ok(), mode));
                if path.is_dir() {
                    folders.push(path);
                }
            }
        }
        found
    }

    /// Returns hijack settings for the first of `hosts`, with a CA for all. The files are real,
    /// because the configuration reads them.
    fn hijack(&self, hosts: &str) -> String {
        let out = self.folder.path().join("ca");
        let hosts = hosts.split(',').map(|host| host.parse().unwrap()).collect();
        let args = darter_tools::keys::GenCaArgs {
            out: out.clone(),
            hosts,
            days: 1,
            overwrite: true,
        };
        darter_tools::keys::gen_ca(&args).unwrap();
        let out = out.display();
        format!(
            "hijack: {{cert: {out}/ca.crt, key: {out}/ca.key, hosts: [{}]}}",
            args.hosts[0]
        )
    }
}

fn hosts<T: std::str::FromStr<Err: std::fmt::Debug>>(names: &[&str]) -> Vec<T> {
    names.iter().map(|host| host.parse().unwrap()).collect()
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: anyhow::Result<T>, contains: &str) {
    let told = format!("{:#}", result.unwrap_err());
    assert!(told.contains(contains), "{contains}: {told}");
}

#[test]
fn foreign_or_edited_files_are_not_touched() {
    let path = "/etc/containers/registries.conf.d/00-darter.conf";
    let stage = NodeFixture::new();
    stage.write(path, "unqualified-search-registries = []\n");
    assert_refused(
        stage.run(RuntimeKind::Crio, CONFIG, &[]),
        "already exists with contents",
    );
    fs::remove_file(stage.root.rooted_path(Path::new(path))).unwrap();
    stage.run(RuntimeKind::Crio, CONFIG, &[]).unwrap();
    let edited = format!("{}# mine\n", stage.read(path));
    stage.write(path, &edited);
    assert_refused(stage.undo(RuntimeKind::Crio), "changed since");
    assert_refused(
        stage.run(RuntimeKind::Crio, CONFIG, &[]),
        "already exists with contents",
    );
    assert_eq!(stage.read(path), edited);
    fs::remove_file(stage.root.rooted_path(Path::new(path))).unwrap();
    std::os::unix::fs::symlink("elsewhere", stage.root.rooted_path(Path::new(path))).unwrap();
    assert_refused(stage.run(RuntimeKind::Crio, CONFIG, &[]), "is a link");
}

#[test]
fn registry_names_are_safe_directory_names() {
    for text in [
        "..",
        "../../etc",
        "a/../b",
        ".",
        "a\\b/",
        "/etc",
        "a b",
        "%2e%2e",
        "a..b",
        "",
    ] {
        assert!(text.parse::<HostPort>().is_err(), "{text}");
    }
    for (text, name) in [
        ("Docker.io", "docker.io"),
        ("fd00::1", "[fd00::1]"),
        ("[fd00::1]:5000", "[fd00::1]:5000"),
    ] {
        assert_eq!(registry_name(&text.parse().unwrap()), name);
    }
}

/// A record from an earlier version, with one existing file and one new one.
#[test]
fn earlier_records_are_undone_to_the_byte() {
    let stage = NodeFixture::new();
    let new = "/etc/containerd/certs.d/docker.io/hosts.toml";
    let record = serde_json::json!({
        "files": [
            {"path": HOSTS, "before": "# ours\n", "after": "# both\n"},
            {"path": new, "before": null, "after": "server = 1"},
        ],
        "folders": ["/etc/containerd/certs.d/docker.io"],
    });
    stage.write(HOSTS, "# both\n");
    stage.write(new, "server = 1");
    stage.write("/etc/darter/node/containerd.json", &record.to_string());
    assert_eq!(
        stage.undo(RuntimeKind::Containerd).unwrap(),
        ["restored", "removed"]
    );
    assert_eq!(stage.read(HOSTS), "# ours\n");
    assert!(
        !stage
            .root
            .rooted_path(Path::new("/etc/containerd/certs.d/docker.io"))
            .exists()
    );
}

#[test]
fn options_go_with_their_runtime() {
    let stage = NodeFixture::new();
    let past = NodeConfigureArgs {
        no_proxy: hosts(&["a.example"]),
        ..stage.args(RuntimeKind::Containerd)
    };
    assert_refused(
        stage.plan_with(CONFIG, &past),
        "--no-proxy requires --runtime docker",
    );
    let whose = NodeConfigureArgs {
        containerd: Some(ContainerdFlavour::K3s),
        ..stage.args(RuntimeKind::Crio)
    };
    assert_refused(
        stage.plan_with(CONFIG, &whose),
        "--containerd requires --runtime containerd",
    );
    assert_eq!(
        <RuntimeKind as clap::ValueEnum>::from_str("podman", false),
        Ok(RuntimeKind::Crio)
    );
}

/// The output for the shipped configuration matches the examples in `deploy/node`, apart from
/// comments and the node's certificate.
#[test]
fn the_shipped_examples_match_the_output() {
    let agent = include_str!("../../../../deploy/node/agent.yaml");
    let (_, mirror) = agent.split_once("\nregistry_mirror:").unwrap();
    let mirror = mirror.split("\nregistries:").next().unwrap();
    let said = |text: &str| {
        let lines = text
            .lines()
            .map(|line| line.split('#').next().unwrap().trim())
            .filter(|line| {
                !line.is_empty() && !line.starts_with("ca ") && *line != "insecure = true"
            });
        Vec::from_iter(lines.map(|line| line.replace(AGENT, PLAIN_AGENT)))
    };
    let stage = NodeFixture::new();
    let yaml = format!(
        "{}\nregistry_mirror:{mirror}",
        stage.hijack("registry.example.org")
    );
    for (runtime, shipped) in [
        (
            RuntimeKind::Containerd,
            include_str!("../../../../deploy/node/containerd/hosts.toml"),
        ),
        (
            RuntimeKind::Docker,
            include_str!("../../../../deploy/node/docker/darter.conf"),
        ),
        (
            RuntimeKind::Crio,
            include_str!("../../../../deploy/node/crio/00-darter.conf"),
        ),
    ] {
        let plan = stage.plan(runtime, &yaml, &[]).unwrap();
        assert_eq!(said(&plan.files[0].text), said(shipped), "{runtime:?}");
        assert!(
            shipped.contains(plan.files[0].path.to_str().unwrap()),
            "{runtime:?}"
        );
    }
}

/// spegel#739: no runtime is pointed at an agent that does not answer.
#[tokio::test]
async fn nothing_is_written_unless_the_agent_answers() {
    let stage = NodeFixture::new();
    // A closed port.
    let free = std::net::TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap();
    stage.write(
        "/config.yaml",
        &format!("{CONFIG}admin: {{listen: '{free}'}}\n"),
    );
    let before = stage.everything();
    let mut args = NodeConfigureArgs {
        force: false,
        ..stage.args(RuntimeKind::Containerd)
    };
    assert_refused(
        configure(&args).await,
        "the probe failed, so nothing was written (--force writes anyway): ",
    );
    assert_refused(configure(&args).await, "cannot connect");
    assert_eq!(stage.everything(), before);
    args.force = true;
    configure(&args).await.unwrap();
    assert!(stage.read(HOSTS).contains("127.0.0.1:65001"));
    args = NodeConfigureArgs { undo: true, ..args };
    configure(&args).await.unwrap();
    assert_eq!(stage.everything(), before);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    /// For any initial state and number of runs, a repeat changes nothing and undo is exact.
    #[test]
    fn twice_is_once_and_undo_is_exact(
        there in proptest::option::of(prop_oneof![
            Just(OTHERS.to_owned()),
            Just(String::new()),
            Just("# nothing\n".to_owned()),
            Just(
                "server = 'registry.example.org'\n[host.'http://127.0.0.1:65001']\ncapabilities = \
                 ['pull']\n"
                .to_owned()),
            Just("[host]\n[host.'registry.example.org:443']\n[host.c]".to_owned()),
        ]),
        mode in prop_oneof![Just(0o644u32), Just(0o600), Just(0o640)],
        rounds in proptest::collection::vec(proptest::collection::vec(0usize..3, 1..3), 1..4),
    ) {
        let stage = NodeFixture::new();
        if let Some(there) = &there {
            stage.write(HOSTS, there);
            let path = stage.root.rooted_path(Path::new(HOSTS));
            fs::set_permissions(path, fs::Permissions::from_mode(mode))
                .unwrap();
        }
        stage.write("/etc/darter/config.yaml", "");
        let before = stage.everything();
        for round in &rounds {
            let names = ["registry.example.org", "10.77.0.1:5000", "docker.io"];
            let names: Vec<_> = round.iter().map(|at| names[*at]).collect();
            stage.run(RuntimeKind::Containerd, VIA, &names).unwrap();
            let once = stage.everything();
            let again = stage.run(RuntimeKind::Containerd, VIA, &names).unwrap();
            prop_assert!(again.iter().all(|done| *done == "unchanged"), "{again:?}");
            prop_assert_eq!(&stage.everything(), &once);
        }
        stage.undo(RuntimeKind::Containerd).unwrap();
        prop_assert_eq!(stage.everything(), before);
    }
}
