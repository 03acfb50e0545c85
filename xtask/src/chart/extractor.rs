//! Checks that the value `unpack` alone starts the extractor, that it gets no secret, and that the
//! agent gets no access to containerd through that value.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::render::{OLDEST, items, objects, render};

const AGENTS: &str = r#"DaemonSet "darter""#;
const EXTRACTORS: &str = r#"DaemonSet "darter-extractor""#;

/// The folder of the extractor's socket.
const SHARED: &str = "/run/darter-extractor";

/// Further values, with the socket and the root of the containerd that they stand for.
const RUNTIMES: [(&str, &str, &str); 6] = [
    (
        "containerd=false",
        "/run/containerd/containerd.sock",
        "/var/lib/containerd",
    ),
    (
        "containerd=true,credentialProvider=gke,runtimeBlobs=none",
        "/run/containerd/containerd.sock",
        "/var/lib/containerd",
    ),
    (
        "containerd=k3s",
        "/run/k3s/containerd/containerd.sock",
        "/var/lib/rancher/k3s/agent/containerd",
    ),
    (
        "containerd=rke2,runtimeBlobs=none",
        "/run/k3s/containerd/containerd.sock",
        "/var/lib/rancher/rke2/agent/containerd",
    ),
    (
        "containerd=k0s",
        "/run/k0s/containerd.sock",
        "/var/lib/k0s/containerd",
    ),
    (
        "runtimeSocket=/run/a/b.sock,runtimeBlobs=/mnt/c/io.containerd.content.v1.content/blobs/",
        "/run/a/b.sock",
        "/mnt/c",
    ),
];

const REFUSED: [&str; 2] = [
    "hold.app.source=registry.example.org/app:1,hold.app.unpack=true",
    "unpack=true,config.unpack.socket=/a",
];

pub(super) fn check(helm: &str, chart: &Path) -> Result<()> {
    let with = |values: &[&str]| objects(&render(helm, chart, OLDEST, values)?);
    let off = with(&["containerd=true"])?;
    ensure!(
        !off.to_string().contains("extractor"),
        "unpack is not off by default"
    );
    for (values, socket, root) in RUNTIMES {
        let on = with(&["unpack=true", values])?;
        reach_containerd(pod(&on[EXTRACTORS]), socket, root).context(values)?;
    }
    let on = with(&["unpack=true", "containerd=true"])?;
    add_only_the_socket(pod(&on[AGENTS]), pod(&off[AGENTS]))?;
    let busy = "unpack=true,extraSecrets={a},models=true,podMonitor=true,labels.team=a";
    stay_apart(&with(&[busy])?)?;
    let critical = with(&["unpack=true,priorityClassName=system-node-critical"])?;
    let class = &pod(&critical[EXTRACTORS])["priorityClassName"];
    ensure!(
        critical[format!("PriorityClass {class}")]["preemptionPolicy"] == "Never",
        "the extractor's class {class} is missing, or evicts pods"
    );
    for values in REFUSED {
        ensure!(with(&[values]).is_err(), "the chart accepts {values}");
    }
    Ok(())
}

fn pod(workload: &Value) -> &Value {
    &workload["spec"]["template"]["spec"]
}

/// Checks that the extractor has containerd's socket and snapshots, and no further volume.
fn reach_containerd(pod: &Value, socket: &str, root: &str) -> Result<()> {
    let container = &pod["containers"][0];
    let (socket_folder, _) = socket.rsplit_once('/').context("a relative socket")?;
    let snapshots = format!("{root}/io.containerd.snapshotter.v1.overlayfs");
    let expected = [(SHARED, false), (socket_folder, true), (&snapshots, false)];
    let is_mounted = |(path, is_read_only): (&str, bool)| {
        let volume = items(&pod["volumes"]).find(|volume| volume["hostPath"]["path"] == path);
        items(&container["volumeMounts"]).any(|mount| {
            volume.is_some_and(|volume| volume["name"] == mount["name"])
                && mount["mountPath"] == path
                && (mount["readOnly"] == true) == is_read_only
        })
    };
    ensure!(
        items(&container["args"]).any(|arg| *arg == format!("--containerd={socket}"))
            && items(&pod["volumes"]).count() == expected.len()
            && expected.into_iter().all(is_mounted),
        "the extractor's pod is {pod}"
    );
    Ok(())
}

/// Checks that the agent gains one read-only mount, and may connect to the socket in it.
fn add_only_the_socket(pod: &Value, plain: &Value) -> Result<()> {
    let [agent, plain_agent] = [pod, plain].map(|pod| &pod["containers"][0]);
    let is_new = |mount: &&Value| items(&plain_agent["volumeMounts"]).all(|old| old != *mount);
    let added = Vec::from_iter(items(&agent["volumeMounts"]).filter(is_new));
    ensure!(
        added == [&json!({"name": "extractor", "mountPath": SHARED, "readOnly": true})]
            && pod["securityContext"] == plain["securityContext"]
            && agent["securityContext"] == plain_agent["securityContext"],
        "with unpack, the agent is {agent}"
    );
    Ok(())
}

/// Checks that the extractor has no token and no environment, and that nothing else selects it.
fn stay_apart(objects: &Value) -> Result<()> {
    let extractors = &objects[EXTRACTORS];
    let container = &pod(extractors)["containers"][0];
    let group = &pod(&objects[AGENTS])["securityContext"]["runAsGroup"];
    ensure!(
        pod(extractors)["automountServiceAccountToken"] == false
            && container["env"].is_null()
            && items(&container["args"]).any(|arg| *arg == format!("--group={group}")),
        "the extractors are {extractors}"
    );
    let labels = &extractors["spec"]["template"]["metadata"]["labels"];
    for (name, object) in objects.as_object().into_iter().flatten() {
        let selectors = [
            "/spec/selector",
            "/spec/selector/matchLabels",
            "/spec/podSelector/matchLabels",
        ];
        let selects = selectors
            .iter()
            .filter_map(|path| object.pointer(path)?.as_object())
            .any(|selector| selector.iter().all(|(key, value)| labels[key] == *value));
        ensure!(
            selects == (name == EXTRACTORS),
            "{name} has the wrong selector for the extractor's labels {labels}"
        );
    }
    Ok(())
}
