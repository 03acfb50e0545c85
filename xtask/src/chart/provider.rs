//! Checks that the value `credentialProvider` gives the agents a copy of the kubelet's provider,
//! and no further privilege.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::render::{OLDEST, items, objects, render};

const AGENTS: &str = r#"DaemonSet "darter""#;

/// Each form of the value, with the configuration and the directory that it stands for.
const FORMS: [(&str, &str, &str); 4] = [
    (
        "credentialProvider=eks",
        "/etc/eks/image-credential-provider/config.json",
        "/etc/eks/image-credential-provider",
    ),
    (
        "credentialProvider=gke",
        "/etc/srv/kubernetes/cri_auth_config.yaml",
        "/home/kubernetes/bin",
    ),
    (
        "credentialProvider=aks",
        "/var/lib/kubelet/credential-provider-config.yaml",
        "/var/lib/kubelet/credential-provider",
    ),
    (
        "credentialProvider.config=/a.yaml,credentialProvider.binDir=/b",
        "/a.yaml",
        "/b",
    ),
];

const REFUSED: [&str; 6] = [
    "credentialProvider=true",
    "credentialProvider=ecr",
    "credentialProvider.config=/a",
    "credentialProvider.config=a,credentialProvider.binDir=/b",
    "credentialProvider.config=/../a,credentialProvider.binDir=/b",
    "config.credential_provider.config=/a",
];

pub(super) fn check(helm: &str, chart: &Path) -> Result<()> {
    let with = |value: &str| objects(&render(helm, chart, OLDEST, &["seeds=1", value])?);
    let mut off = with("credentialProvider=false")?;
    ensure!(
        off == with("seeds=1")? && !off.to_string().contains("credential-provider"),
        "credentialProvider is not off by default"
    );
    let plain = off[AGENTS].take();
    for (value, config, bin_dir) in FORMS {
        let mut on = with(value)?;
        let agents = on[AGENTS].take();
        ensure!(on == off, "{value} changes the seeds or another object");
        let [pod, plain] = [&agents, &plain].map(|it| &it["spec"]["template"]["spec"]);
        name_copies(pod, config, bin_dir).context(value)?;
        limit_privileges(pod, plain).context(value)?;
    }
    for value in REFUSED {
        ensure!(with(value).is_err(), "the chart accepts {value}");
    }
    Ok(())
}

/// Checks that the agent looks for the files where the init container puts them.
fn name_copies(pod: &Value, config: &str, bin_dir: &str) -> Result<()> {
    let args = &copier(pod)?["args"];
    let env = &pod["containers"][0]["env"];
    for (flag, key, path) in [
        ("config", "CONFIG", config),
        ("bin-dir", "BIN_DIR", bin_dir),
    ] {
        let name = format!("DARTER_CREDENTIAL_PROVIDER_{key}");
        let variable = json!({"name": name, "value": format!("/node{path}")});
        ensure!(
            items(args).any(|it| *it == format!("--{flag}={path}"))
                && items(args).any(|it| it == "--into=/node")
                && items(env).any(|it| *it == variable),
            "the init container has {args}, and the agent {env}"
        );
    }
    Ok(())
}

/// Checks that the agent gains only read-only mounts, and that only the init container sees the
/// whole node.
fn limit_privileges(pod: &Value, plain: &Value) -> Result<()> {
    let [agent, plain_agent] = [pod, plain].map(|it| &it["containers"][0]);
    let is_new = |mount: &&Value| items(&plain_agent["volumeMounts"]).all(|it| it != *mount);
    let mut added = items(&agent["volumeMounts"]).filter(is_new);
    ensure!(
        pod["securityContext"] == plain["securityContext"]
            && agent["securityContext"] == plain_agent["securityContext"]
            && added.all(|it| it["readOnly"] == true && it["name"] != "node-root"),
        "the agent is {agent}"
    );
    let copier = copier(pod)?;
    let root = json!({"name": "node-root", "mountPath": "/host", "readOnly": true});
    ensure!(
        copier["securityContext"]["capabilities"] == json!({"drop": ["ALL"]})
            && items(&copier["volumeMounts"]).any(|it| *it == root),
        "the init container is {copier}"
    );
    Ok(())
}

fn copier(pod: &Value) -> Result<&Value> {
    let mut containers = items(&pod["initContainers"]);
    let copier = containers.find(|it| it["name"] == "credential-provider");
    copier.context("no init container copies the provider")
}
