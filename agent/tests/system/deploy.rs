//! Checks that `deploy/` matches the agent: `config check` accepts the configurations, ports and
//! paths agree, and every file that a kustomization names exists.
//!
//! `cargo xtask deploy` checks rendering and schemas with external tools.

mod logins;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use darter_agent::app::wiring;
use darter_config::{Config, host};
use darter_store::{DiskSpace, Store};
use serde_json::Value;

use crate::input::write;
use crate::stage::{command, program};

/// The agent's memory budget in MiB. Memory limits must leave room for it.
const AGENT_MIB: u64 = 128;

/// The longest that a shutdown may take, in seconds.
const STOP_SECONDS: u64 = 10;

fn deploy() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../deploy")
}

pub(crate) fn text(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Lists the files in a directory recursively.
fn files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path))
        } else {
            found.push(path)
        }
    }
    found
}

/// Parses the documents of a YAML file.
pub(crate) fn documents(path: &Path) -> Vec<Value> {
    let text = text(path);
    let parse = |text: &str| {
        serde_saphyr::from_str(text).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
    };
    text.split("\n---\n").map(parse).collect()
}

pub(crate) fn kustomizations() -> Vec<(PathBuf, Value)> {
    let all = files(&deploy().join("kustomize"));
    let all = all.into_iter().filter(|path| {
        path.file_name()
            .is_some_and(|name| name == "kustomization.yaml")
    });
    all.map(|path| {
        (
            path.parent().unwrap().to_owned(),
            documents(&path).remove(0),
        )
    })
    .collect()
}

/// Returns every object of a kind.
fn objects(kind: &str) -> Vec<Value> {
    let patches: BTreeSet<PathBuf> = patches().into_iter().collect();
    let all = files(&deploy().join("kustomize"));
    let manifests = all.iter().filter(|path| {
        path.extension()
            .is_some_and(|extension| extension == "yaml")
    });
    let whole = manifests.filter(|path| !patches.contains(*path));
    whole
        .flat_map(|path| documents(path))
        .filter(|object| object["kind"] == kind)
        .collect()
}

/// Returns the files that patch an object of a base.
fn patches() -> Vec<PathBuf> {
    let named = |(folder, kustomization): (PathBuf, Value)| -> Vec<PathBuf> {
        strings(&kustomization, "patchesStrategicMerge")
            .into_iter()
            .map(|file| folder.join(file))
            .collect()
    };
    kustomizations().into_iter().flat_map(named).collect()
}

pub(crate) fn strings<'a>(value: &'a Value, key: &str) -> Vec<&'a str> {
    value[key]
        .as_array()
        .into_iter()
        .flatten()
        .map(|item| item.as_str().unwrap())
        .collect()
}

/// Returns the agent configurations that go into ConfigMaps.
fn configurations() -> Vec<PathBuf> {
    let mut found = Vec::new();
    for (folder, kustomization) in kustomizations() {
        for generator in kustomization["configMapGenerator"]
            .as_array()
            .into_iter()
            .flatten()
        {
            assert_eq!(generator["name"], "darter");
            assert_eq!(strings(generator, "files"), ["agent.yaml"]);
            found.push(folder.join("agent.yaml"));
        }
    }
    assert_eq!(found.len(), 2, "endpoint slices and nodes");
    found
}

/// The DaemonSet that only pre-pulls the next version's image.
const NEXT: &str = "darter-next";

/// Returns the DaemonSet and the StatefulSet that run agents.
fn workloads() -> Vec<Value> {
    let all = objects("DaemonSet")
        .into_iter()
        .chain(objects("StatefulSet"));
    let found: Vec<Value> = all
        .filter(|object| object["metadata"]["name"] != NEXT)
        .collect();
    assert_eq!(found.len(), 2);
    found
}

/// Builds a `darter` command that inherits no agent settings from the environment.
fn darter(args: &[&str]) -> Command {
    let mut command = command(program()).into_std();
    command.args(args);
    command
}

fn defaults() -> Config {
    Config::parse("defaults", "", std::iter::empty()).unwrap()
}

#[test]
fn kustomization_resources_exist() {
    for (folder, kustomization) in kustomizations() {
        for base in strings(&kustomization, "bases") {
            let base = folder.join(base).join("kustomization.yaml");
            assert!(base.exists(), "{}", base.display());
        }
        let generators = kustomization["configMapGenerator"]
            .as_array()
            .into_iter()
            .flatten();
        let generated = generators.flat_map(|generator| strings(generator, "files"));
        let mut named: BTreeSet<_> = strings(&kustomization, "resources").into_iter().collect();
        named.extend(strings(&kustomization, "patchesStrategicMerge"));
        for file in named.iter().copied().chain(generated) {
            assert!(folder.join(file).is_file(), "{}: {file}", folder.display());
        }
        // Conversely, a manifest that is not listed would never be applied.
        for path in fs::read_dir(&folder)
            .unwrap()
            .map(|entry| entry.unwrap().path())
        {
            let name = path.file_name().unwrap().to_string_lossy().into_owned();
            if name.ends_with(".yaml")
                && !["kustomization.yaml", "agent.yaml"].contains(&name.as_str())
            {
                assert!(
                    named.contains(name.as_str()),
                    "{} is not named",
                    path.display()
                );
            }
        }
        // Each kustomization sets the same image, in one place.
        for image in kustomization["images"].as_array().into_iter().flatten() {
            assert_eq!(image["name"], "darter");
        }
        assert_eq!(
            kustomization["namespace"], "kube-system",
            "the configurations name it as well"
        );
    }
}

#[test]
fn no_secret_is_committed() {
    assert!(objects("Secret").is_empty());
    let folder = deploy().join("kustomize/components/secret");
    assert!(
        text(&folder.join(".gitignore"))
            .lines()
            .any(|line| line == "secret")
    );
}

/// Uses the environment from the manifests, but this machine's addresses.
#[test]
fn the_agent_accepts_the_shipped_configurations() {
    let directory = tempfile::tempdir().unwrap();
    let secret = directory.path().join("secret");
    write(
        &secret,
        "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=\n",
        0o600,
    );
    for workload in workloads() {
        let container = &workload["spec"]["template"]["spec"]["containers"][0];
        let mut variables = BTreeMap::from([(
            "DARTER_SECRET_FILE".to_owned(),
            secret.display().to_string(),
        )]);
        for variable in container["env"].as_array().unwrap() {
            let name = variable["name"].as_str().unwrap().to_owned();
            let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
                Some("status.podIP") => host::outward_address(true, false).map(|ip| ip.to_string()),
                Some("spec.nodeName" | "metadata.name") => Some("node-1.example.org".to_owned()),
                Some(other) => panic!("{other}"),
                None => variable["value"].as_str().map(str::to_owned),
            };
            variables.extend(value.map(|value| (name, value)));
        }
        for file in configurations() {
            let checked = darter(&["config", "check"])
                .arg(&file)
                .envs(&variables)
                // This machine's disk may be fuller than the manifests allow.
                .env("DARTER_CACHE_MIN_FREE", "0%")
                .output()
                .unwrap();
            let told = String::from_utf8_lossy(&checked.stderr);
            assert!(
                checked.status.success() && told.is_empty(),
                "{}: {told}",
                file.display()
            );
        }
    }
}

#[test]
fn pods_run_with_least_privilege() {
    for workload in workloads() {
        let pod = &workload["spec"]["template"]["spec"];
        assert_eq!(pod["securityContext"]["runAsNonRoot"], true);
        assert_eq!(
            pod["securityContext"]["seccompProfile"]["type"],
            "RuntimeDefault"
        );
        let containers = pod["containers"].as_array().unwrap();
        for container in containers
            .iter()
            .chain(pod["initContainers"].as_array().into_iter().flatten())
        {
            let context = &container["securityContext"];
            assert_eq!(context["readOnlyRootFilesystem"], true);
            assert_eq!(context["allowPrivilegeEscalation"], false);
            assert_eq!(strings(&context["capabilities"], "drop"), ["ALL"]);
            assert_eq!(
                container["image"], "darter",
                "kustomize puts the real one there"
            );
            assert_eq!(
                container["imagePullPolicy"], "IfNotPresent",
                "docker may have no way to a registry then"
            );
        }
        let [agent] = &containers[..] else {
            panic!("one container")
        };
        assert!(agent["securityContext"]["capabilities"]["add"].is_null());
        assert_ne!(agent["securityContext"]["runAsNonRoot"], false);
        let limit = agent["resources"]["limits"]["memory"].as_str().unwrap();
        let limit = 1024 * limit.strip_suffix("Gi").unwrap().parse::<u64>().unwrap();
        // Dirty pages may fill a fifth of the limit before the kernel throttles the agent.
        assert!(limit / 5 > AGENT_MIB, "{limit} MiB");
    }
}

#[test]
fn the_grace_period_covers_the_drain() {
    for file in configurations() {
        let drain = format!("drain: {}", documents(&file)[0]["drain"]);
        let drain = Config::parse("", &drain, std::iter::empty())
            .unwrap()
            .drain_timeout;
        assert!(drain >= defaults().drain_timeout, "{}", file.display());
        for workload in workloads() {
            let grace = &workload["spec"]["template"]["spec"]["terminationGracePeriodSeconds"];
            assert!(grace.as_u64().unwrap() > drain.as_secs() + STOP_SECONDS);
        }
    }
}

/// Limit on how long a hung agent may block a node's pulls, in seconds.
const HUNG_SECONDS: u64 = 20;

#[test]
fn an_agent_that_hangs_is_soon_replaced() {
    for workload in workloads() {
        let probe = &workload["spec"]["template"]["spec"]["containers"][0]["livenessProbe"];
        let seconds = |name: &str| probe[name].as_u64().unwrap();
        let noticed =
            seconds("failureThreshold") * seconds("periodSeconds").max(seconds("timeoutSeconds"));
        assert!(
            noticed + seconds("terminationGracePeriodSeconds") <= HUNG_SECONDS,
            "{probe}"
        );
    }
}

/// The percentage of free disk space below which a kubelet deletes images.
const KUBELET_FREE: u8 = 16;
/// The same on a node that has run for a while: its kubelet frees 20 % and then waits.
const AGED_NODE_FREE: u8 = 18;

#[test]
fn the_cache_leaves_more_free_space_than_the_kubelet_needs() {
    let is_between = |percent| KUBELET_FREE < percent && percent < AGED_NODE_FREE;
    let configured = configurations()
        .into_iter()
        .map(|file| documents(&file).remove(0)["cache"]["min_free"].clone());
    let overridden = workloads().into_iter().flat_map(|workload| {
        let variables = workload["spec"]["template"]["spec"]["containers"][0]["env"]
            .as_array()
            .unwrap()
            .clone();
        variables
            .into_iter()
            .filter(|it| it["name"] == "DARTER_CACHE_MIN_FREE")
            .map(|it| it["value"].clone())
    });
    for free in configured.chain(overridden) {
        let percent: u8 = free
            .as_str()
            .unwrap()
            .strip_suffix('%')
            .unwrap()
            .parse()
            .unwrap();
        assert!(is_between(percent), "{free}");
    }
    assert!(
        matches!(defaults().cache.min_free, DiskSpace::Percent(percent) if is_between(percent))
    );
}

/// The directory may belong to root (from the kubelet) or to an earlier agent under systemd.
#[test]
fn the_cache_is_chowned_to_the_agent_user() {
    let daemon_set = workloads().remove(0);
    let pod = &daemon_set["spec"]["template"]["spec"];
    let [command, chown, owner, directory] = strings(&pod["initContainers"][0], "args")[..] else {
        panic!("UID:GID DIR")
    };
    assert_eq!(
        owner,
        format!(
            "{}:{}",
            pod["securityContext"]["runAsUser"], pod["securityContext"]["runAsGroup"]
        )
    );
    assert_eq!(
        directory,
        pod["initContainers"][0]["volumeMounts"][0]["mountPath"]
    );
    let top = tempfile::tempdir().unwrap();
    let cache = top.path().join("cache");
    let elsewhere = top.path().join("elsewhere");
    fs::create_dir(&cache).unwrap();
    fs::write(&elsewhere, "").unwrap();
    let settings = wiring::store_settings(
        &Config::parse(
            "",
            &format!("cache: {{dir: {}, min_free: 0}}", cache.display()),
            std::iter::empty(),
        )
        .unwrap(),
    );
    drop(Store::open(settings.clone(), Arc::default()).unwrap());
    fs::set_permissions(&cache, fs::Permissions::from_mode(0o755)).unwrap();
    // The change of ownership can only be tested as root.
    let us = fs::metadata(&cache).unwrap();
    if us.uid() == 0 {
        std::os::unix::fs::symlink(&elsewhere, cache.join("blobs/link")).unwrap();
        assert!(
            Command::new("chown")
                .args(["-R", "1:1"])
                .args([&elsewhere, &cache])
                .status()
                .unwrap()
                .success()
        );
        assert!(Store::open(settings.clone(), Arc::default()).is_err());
    }
    let owner = format!("{}:{}", us.uid(), us.gid());
    let given = darter(&[command, chown, &owner])
        .arg(&cache)
        .output()
        .unwrap();
    assert!(
        given.status.success() && given.stderr.is_empty(),
        "{}",
        String::from_utf8_lossy(&given.stderr)
    );
    assert_eq!(fs::metadata(&cache).unwrap().mode() & 0o777, 0o700);
    assert!(
        us.uid() != 0 || fs::metadata(&elsewhere).unwrap().uid() == 1,
        "what a link leads to was given away"
    );
    assert_eq!(
        Store::open(settings, Arc::default())
            .unwrap()
            .health()
            .fault,
        None
    );
}

/// The agent must start on any node. The init container reports the remaining manual steps and can
/// undo its changes.
#[test]
fn containerd_setup_in_a_pod_is_best_effort() {
    let top = tempfile::tempdir().unwrap();
    let node = top.path().join("node");
    let config = top.path().join("agent.yaml");
    let hosts = |registry: &str| {
        node.join("etc/containerd/certs.d")
            .join(registry)
            .join("hosts.toml")
    };
    let theirs = "server = \"https://b.example\"\n[host.\"https://mirror.example\"]\n";
    fs::create_dir_all(hosts("b.example").parent().unwrap()).unwrap();
    fs::write(hosts("b.example"), theirs).unwrap();
    let run = |args: &[&str]| {
        let done = darter(&["pod", "containerd", "--root"])
            .arg(&node)
            .args(args)
            .output()
            .unwrap();
        let told = String::from_utf8(done.stderr).unwrap();
        assert!(done.status.success(), "{told}");
        told
    };
    let tell = |registries: &str| {
        let cache = format!("cache: {{dir: {}/cache}}", top.path().display());
        fs::write(&config, format!("{cache}\nregistries: {registries}\n")).unwrap();
        run(&[
            "--containerd",
            "system",
            "--config",
            config.to_str().unwrap(),
        ])
    };
    // A registry that already has a mirror does not block the others.
    let told = tell("{a.example: {}, b.example: {}}");
    assert!(
        told.contains("images of b.example bypass") && told.contains("https://mirror.example"),
        "{told}"
    );
    assert!(text(&hosts("a.example")).contains("https://127.0.0.1:65001"));
    assert_eq!(text(&hosts("b.example")), theirs);
    let verdict = top.path().join("cache/node-problems.json");
    assert!(text(&verdict).contains("images of b.example bypass"));
    tell("{c.example: {}}");
    assert_eq!(text(&verdict), "[]");
    assert!(
        !hosts("a.example").exists() && hosts("c.example").exists(),
        "a registry that is named no more"
    );
    let told = tell("[");
    assert!(hosts("c.example").exists(), "{told}");
    run(&["--undo"]);
    assert!(!hosts("c.example").exists() && !node.join("etc/darter").exists());
    assert_eq!(text(&hosts("b.example")), theirs);
}

#[test]
fn on_selinux_the_whole_pod_may_write_to_the_node() {
    let patch = documents(&deploy().join("kustomize/overlays/selinux/daemonset.yaml")).remove(0);
    let pod = &patch["spec"]["template"]["spec"];
    // The type is set on the pod, so that it covers the init container too.
    assert_eq!(pod["securityContext"]["seLinuxOptions"]["type"], "spc_t");
}

#[test]
fn overlays_match_the_agent_manifests() {
    let [base, _] = &workloads()[..] else {
        panic!("the DaemonSet and the StatefulSet")
    };
    for path in patches() {
        let patch = documents(&path).remove(0);
        assert_eq!(
            (&patch["kind"], &patch["metadata"]["name"]),
            (&base["kind"], &base["metadata"]["name"])
        );
        let pod = &patch["spec"]["template"]["spec"];
        let agent = &base["spec"]["template"]["spec"]["containers"][0];
        for container in pod["containers"].as_array().into_iter().flatten() {
            assert_eq!(container["name"], agent["name"], "{}", path.display());
        }
    }
    // The agent accepts the patch's settings with a CA generated as for the Secret.
    let directory = tempfile::tempdir().unwrap();
    let made = darter(&["gen-ca", "--hosts", "registry.example.org", "--out"])
        .arg(directory.path())
        .output()
        .unwrap();
    assert!(
        made.status.success(),
        "{}",
        String::from_utf8_lossy(&made.stderr)
    );
    let patch = documents(&deploy().join("kustomize/overlays/hijack/daemonset.yaml")).remove(0);
    let agent = &patch["spec"]["template"]["spec"]["containers"][0];
    let mount = agent["volumeMounts"][0]["mountPath"].as_str().unwrap();
    let config = directory.path().join("agent.yaml");
    fs::write(&config, "hijack: {hosts: [registry.example.org]}\n").unwrap();
    let mut check = darter(&["config", "check"]);
    check.envs(
        host::outward_address(true, false).map(|ip| ("DARTER_NODE_ADVERTISE", ip.to_string())),
    );
    for variable in agent["env"].as_array().unwrap() {
        let file = variable["value"]
            .as_str()
            .unwrap()
            .strip_prefix(mount)
            .unwrap()
            .trim_start_matches('/');
        check.env(
            variable["name"].as_str().unwrap(),
            directory.path().join(file),
        );
    }
    let checked = check.arg(&config).output().unwrap();
    assert!(
        checked.status.success(),
        "{}",
        String::from_utf8_lossy(&checked.stderr)
    );
}

#[test]
fn the_pod_holding_the_next_image_is_not_a_member() {
    let next = objects("DaemonSet")
        .into_iter()
        .find(|object| object["metadata"]["name"] == NEXT)
        .unwrap();
    let labels = &next["spec"]["template"]["metadata"]["labels"];
    let selected = &objects("Service").remove(0)["spec"]["selector"];
    assert_ne!(
        labels["app.kubernetes.io/name"],
        selected["app.kubernetes.io/name"]
    );
    let pod = &next["spec"]["template"]["spec"];
    assert_eq!(
        pod["containers"][0]["image"], "darter",
        "kustomize puts the real one there"
    );
    assert!(
        !pod["affinity"].to_string().contains("darter-agent"),
        "nodes that are to change from systemd's agent need it first"
    );
}

#[test]
fn paths_and_ports_match_the_agent() {
    let defaults = defaults();
    let admin = defaults.admin.listen;
    for workload in workloads() {
        let pod = &workload["spec"]["template"]["spec"];
        let agent = &pod["containers"][0];
        let mounts: BTreeMap<&str, &str> = agent["volumeMounts"]
            .as_array()
            .unwrap()
            .iter()
            .map(|mount| {
                (
                    mount["name"].as_str().unwrap(),
                    mount["mountPath"].as_str().unwrap(),
                )
            })
            .collect();
        let config = format!("{}/agent.yaml", mounts["config"]);
        assert_eq!(
            strings(agent, "args"),
            ["agent", "--config", config.as_str()]
        );
        for file in configurations() {
            let config = documents(&file).remove(0);
            let overridden = agent["env"]
                .as_array()
                .unwrap()
                .iter()
                .find(|it| it["name"] == "DARTER_CACHE_DIR");
            let cache = overridden
                .map_or(&config["cache"]["dir"], |it| &it["value"])
                .as_str()
                .unwrap();
            // The agent rejects a volume that fsGroup opens to a group, but accepts a subdirectory.
            let expected = if pod["hostNetwork"] == true {
                ""
            } else {
                "/cache"
            };
            assert_eq!(cache, format!("{}{expected}", mounts["cache"]));
            assert_eq!(
                config["secret_file"],
                format!("{}/secret", mounts["secret"])
            );
            let authority = format!("{}/registry-ca.crt", mounts["config"]);
            assert!(
                text(&file).contains(&authority),
                "where a registry's own CA would be"
            );
            assert!(
                config["admin"].is_null() && config["peer"].is_null(),
                "the defaults are what is declared"
            );
        }
        let mut ports = BTreeMap::new();
        for port in agent["ports"].as_array().into_iter().flatten() {
            ports.insert(
                port["name"].as_str().unwrap(),
                port["containerPort"].as_u64().unwrap(),
            );
        }
        if pod["hostNetwork"] == true {
            assert!(ports.is_empty(), "a successor could not be scheduled");
        } else {
            assert_eq!(ports["peer"], u64::from(defaults.peer.listen.port()));
            assert_eq!(ports["gossip"], u64::from(defaults.gossip.listen.port()));
        }
        for (probe, path) in [
            ("startupProbe", "/livez"),
            ("livenessProbe", "/livez"),
            ("readinessProbe", "/readyz"),
        ] {
            let probe = &agent[probe]["httpGet"];
            assert_eq!(
                probe["path"].as_str().unwrap().split('?').next(),
                Some(path)
            );
            if pod["hostNetwork"] == true {
                assert_eq!(
                    probe["host"],
                    admin.ip().to_string(),
                    "the kubelet asks where the agent listens"
                );
                assert_eq!(probe["port"], admin.port());
            } else {
                assert!(
                    probe["host"].is_null(),
                    "loopback would be the node's and not the pod's"
                );
                assert_eq!(
                    ports[probe["port"].as_str().unwrap()],
                    u64::from(admin.port())
                );
            }
        }
    }
    let service = objects("Service").remove(0);
    assert_eq!(service["spec"]["clusterIP"], "None");
    assert_eq!(service["spec"]["publishNotReadyAddresses"], true);
    assert_eq!(
        service["spec"]["ports"][0]["port"],
        defaults.gossip.listen.port()
    );
    let policy = objects("NetworkPolicy").remove(0);
    let allowed: BTreeSet<(String, u64)> = policy["spec"]["ingress"][0]["ports"]
        .as_array()
        .unwrap()
        .iter()
        .map(|port| {
            (
                port["protocol"].as_str().unwrap().to_owned(),
                port["port"].as_u64().unwrap(),
            )
        })
        .collect();
    let peer = u64::from(defaults.peer.listen.port());
    let gossip = u64::from(defaults.gossip.listen.port());
    assert_eq!(
        allowed,
        [
            ("TCP", peer),
            ("UDP", peer),
            ("TCP", gossip),
            ("UDP", gossip)
        ]
        .map(|(p, n)| (p.to_owned(), n))
        .into()
    );
}

#[test]
fn permissions_are_read_only() {
    let mut rules = Vec::new();
    for role in objects("Role").iter().chain(&objects("ClusterRole")) {
        for rule in role["rules"].as_array().unwrap() {
            let kind = role["kind"].as_str().unwrap();
            let verbs = strings(rule, "verbs").join(",");
            rules.push(format!(
                "{kind}: {verbs} {}",
                strings(rule, "resources").join(",")
            ));
        }
    }
    rules.sort();
    assert_eq!(
        rules,
        [
            "ClusterRole: get nodes",
            "ClusterRole: list,watch nodes",
            "Role: list pods",
            "Role: list,watch endpointslices"
        ]
    );
}

#[test]
fn systemd_opens_what_the_agent_expects() {
    let defaults = defaults();
    let systemd = deploy().join("systemd");
    let proxy = defaults.proxy.listen.to_string();
    let line = |file: &str, line: &str| {
        let text = text(&systemd.join(file));
        assert!(
            text.lines().any(|it| it == line),
            "{file} has no line {line}"
        );
    };
    line("darter-proxy.socket", &format!("ListenStream={proxy}"));
    line("darter-proxy.socket", "Service=darter.service");
    line("darter.service", "Sockets=darter-proxy.socket");
    line("darter.service", "Type=notify");
    line("darter.service", "Restart=always");
    line("darter.service", "StateDirectory=darter");
    line("darter.service", "LimitCORE=0");
    line(
        "darter.service",
        "ExecReload=/usr/bin/darter reload $MAINPID",
    );
    line(
        "darter.service",
        "ExecStartPre=+-/bin/chown --silent darter /etc/darter/ca.key /etc/darter/listener.pem",
    );
    let limit = &workloads()[0]["spec"]["template"]["spec"]["containers"][0]["resources"]["limits"]
        ["memory"];
    line(
        "darter.service",
        &format!(
            "MemoryMax={}",
            limit.as_str().unwrap().trim_end_matches('i')
        ),
    );
    assert_eq!(defaults.cache.dir, Path::new("/var/lib/darter"));
    line(
        "docker.service.d/darter.conf",
        &format!("Environment=\"HTTPS_PROXY=http://{proxy}\""),
    );
}
