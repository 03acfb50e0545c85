//! The files of `node configure` in a record: containerd's, the record of the changes to them, and
//! the list of adopted CAs.

use std::fs;

use anyhow::{Result, ensure};

use super::node::ReleaseNode;
use super::source::NAMED;
use super::tree;

const CONFIGURE: [&str; 5] = ["node", "configure", "--runtime", "containerd", "--root"];

/// The root of the configured file system, below a node's directory.
const HOST: &str = "host";

/// The list of the CAs that the agent adopts from the runtime.
const ADOPTED: &str = "node-cas.json";

/// Has the node's program configure a containerd that trusts a private CA.
pub(crate) async fn apply(node: &ReleaseNode) -> Result<()> {
    let host = node.directory.join(HOST);
    let trusted = host.join("etc/containerd/certs.d").join(NAMED);
    fs::create_dir_all(&trusted)?;
    let ca = rcgen::generate_simple_self_signed(["ca.example.org".to_owned()])?;
    fs::write(trusted.join("ca.crt"), ca.cert.pem())?;
    let cache = node.directory.join("cache");
    let cache_below_host = host.join(cache.strip_prefix("/")?);
    fs::create_dir_all(&cache_below_host)?;
    let configure = node.run(&CONFIGURE).arg(host).arg("--config");
    let options = ["--registry", "registry.example.org", "--force"];
    configure.arg(&node.config).args(options).output().await?;
    // `undo` expects only the program's own files.
    fs::remove_dir_all(trusted)?;
    // Releases up to 0.4.0 write the list beside the configuration, whose directory all nodes
    // share. An agent reads the list from its cache too.
    for list in [
        node.config.with_file_name(ADOPTED),
        cache_below_host.join(ADOPTED),
    ] {
        if list.exists() {
            fs::rename(list, cache.join(ADOPTED))?;
        }
    }
    fs::remove_dir_all(cache_below_host)?;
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
    let undo = node.run(&CONFIGURE).arg(&host).arg("--config");
    undo.arg(&node.config).arg("--undo").output().await?;
    for name in tree::list(&host)? {
        let path = host.join(&name);
        let is_left = path.is_symlink() || path.is_file();
        ensure!(!is_left, "the undo leaves {}", name.display());
    }
    Ok(())
}
