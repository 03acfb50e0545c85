//! The files of `node configure` in a record: those of each runtime, the records of the changes to
//! them, and the list of adopted CAs.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::json;

use super::node::ReleaseNode;
use super::source::NAMED;
use super::tree;
use chaos_support::command::Invocation;

const REGISTRY: &str = "registry.example.org";

/// The root of the configured file system, below a node's directory.
const HOST: &str = "host";

/// The list of the CAs that the agent adopts from the runtime.
const ADOPTED: &str = "node-cas.json";

fn configure(node: &ReleaseNode, runtime: &str) -> Invocation {
    let command = node.run(&["node", "configure", "--runtime", runtime, "--root"]);
    command.arg(node.directory.join(HOST)).arg("--config")
}

/// Has the node's program configure docker, CRI-O, and a containerd that trusts a private CA.
pub(crate) async fn apply(node: &ReleaseNode) -> Result<()> {
    let host = node.directory.join(HOST);
    let trusted = host.join("etc/containerd/certs.d").join(NAMED);
    fs::create_dir_all(&trusted)?;
    let ca = rcgen::generate_simple_self_signed(["ca.example.org".to_owned()])?;
    fs::write(trusted.join("ca.crt"), ca.cert.pem())?;
    let cache = node.directory.join("cache");
    let cache_below_host = host.join(cache.strip_prefix("/")?);
    fs::create_dir_all(&cache_below_host)?;
    let containerd = configure(node, "containerd").arg(&node.config);
    let options = ["--registry", REGISTRY, "--force"];
    containerd.args(options).output().await?;
    // `undo` expects only the program's own files.
    fs::remove_dir_all(trusted)?;
    fs::rename(cache_below_host.join(ADOPTED), cache.join(ADOPTED))?;
    apply_to_docker_and_crio(node).await?;
    // The path to the cache exists only on this machine.
    let top = cache.iter().nth(1).unwrap_or_default();
    Ok(fs::remove_dir_all(host.join(top))?)
}

/// These runtimes need keys that the node's own configuration lacks.
async fn apply_to_docker_and_crio(node: &ReleaseNode) -> Result<()> {
    let ca = node.directory.with_extension("ca");
    let generate = node.run(&["gen-ca", "--overwrite", "--hosts", REGISTRY, "--out"]);
    generate.arg(&ca).output().await?;
    let mirror = json!({"listen": "127.0.0.1:65002", "remote": format!("https://{REGISTRY}")});
    let config = json!({
        "cache": {"dir": node.directory.join("cache")},
        "hijack": {"cert": ca.join("ca.crt"), "key": ca.join("ca.key"), "hosts": [REGISTRY]},
        "registry_mirror": {"listeners": [mirror]},
    });
    let file = ca.join("config.yaml");
    fs::write(&file, config.to_string())?;
    for runtime in ["docker", "crio"] {
        let command = configure(node, runtime).arg(&file);
        command.arg("--force").output().await?;
    }
    Ok(())
}

/// Fails if the node has a list of CAs, and its running agent has not adopted them.
pub(crate) async fn check_adopted(node: &ReleaseNode) -> Result<()> {
    if node.directory.join("cache").join(ADOPTED).exists() {
        let (_, metrics) = node.admin("GET /metrics", "").await?;
        let is_adopted = metrics.contains(&format!("adopted for {NAMED}"));
        ensure!(is_adopted, "the CA is not adopted\n{}", node.log());
    }
    Ok(())
}

/// Has the node's program undo the configuration. Fails if that leaves a file.
pub(crate) async fn undo(node: &ReleaseNode) -> Result<()> {
    let host = node.directory.join(HOST);
    for runtime in ["containerd", "docker", "crio"] {
        let record = host.join(format!("etc/darter/node/{runtime}.json"));
        if record.exists() {
            let command = configure(node, runtime).arg(&node.config);
            command.arg("--undo").output().await?;
        }
    }
    for name in tree::list(&host)? {
        let path = host.join(&name);
        let is_left = path.is_symlink() || path.is_file();
        ensure!(!is_left, "the undo leaves {}", name.display());
    }
    Ok(())
}
