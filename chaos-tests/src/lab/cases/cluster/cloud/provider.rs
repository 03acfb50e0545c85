//! A mock credential provider, at the paths and with the modes that EKS and AKS give theirs.
//!
//! The program is curl, which passes the request to the registry's password service and prints the
//! response. So it needs what a real provider may need: the node's network, CA certificates, and
//! shared libraries that the agent's image lacks.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde_json::json;

use crate::lab::cases::cluster::ecr;
use crate::lab::node::KubeletNode;

const CURL: &str = "/usr/bin/curl";

const EKS_BIN_DIR: &str = "/etc/eks/image-credential-provider";
const EKS_CONFIG: &str = "/etc/eks/image-credential-provider/config.json";
const EKS_PROGRAM: &str = "ecr-credential-provider";

const AKS_BIN_DIR: &str = "/var/lib/kubelet/credential-provider";
const AKS_CONFIG: &str = "/var/lib/kubelet/credential-provider-config.yaml";
const AKS_PROGRAM: &str = "acr-credential-provider";
const AKS_ARGUMENT: &str = "/etc/kubernetes/azure.json";

/// Gives a node the files of both platforms. Its kubelet uses those of EKS.
pub(super) fn install(node: &mut KubeletNode) -> Result<()> {
    let url = ecr::token_url();
    let eks = config(EKS_PROGRAM, &[&url]);
    write(node, EKS_CONFIG, eks.as_bytes(), 0o644)?;
    let program = format!("{EKS_BIN_DIR}/{EKS_PROGRAM}");
    write(node, &program, &fs::read(CURL)?, 0o755)?;
    node.kubelet_flags = vec![
        format!("--image-credential-provider-config={EKS_CONFIG}"),
        format!("--image-credential-provider-bin-dir={EKS_BIN_DIR}"),
    ];

    // Only a file that is closed to other users has the URL. As on Flatcar, the program is a link.
    let aks = config(AKS_PROGRAM, &["--config", AKS_ARGUMENT]);
    write(node, AKS_CONFIG, aks.as_bytes(), 0o644)?;
    write(node, AKS_ARGUMENT, format!("url {url}\n").as_bytes(), 0o600)?;
    let link = place(node, &format!("{AKS_BIN_DIR}/{AKS_PROGRAM}"))?;
    Ok(symlink(CURL, link)?)
}

/// Returns the kubelet's configuration for one provider. `target` tells curl the URL.
fn config(program: &str, target: &[&str]) -> String {
    let post = ["--disable", "-sS", "--fail", "--data-binary", "@-"];
    let args = [&post, target].concat();
    let config = json!({
        "apiVersion": "kubelet.config.k8s.io/v1",
        "kind": "CredentialProviderConfig",
        "providers": [{
            "name": program,
            "apiVersion": "credentialprovider.kubelet.k8s.io/v1",
            "matchImages": [ecr::name()],
            "defaultCacheDuration": "12h0m0s",
            "args": args,
        }],
    });
    config.to_string()
}

fn write(node: &KubeletNode, path: &str, bytes: &[u8], mode: u32) -> Result<()> {
    let file = place(node, path)?;
    fs::write(&file, bytes)?;
    Ok(fs::set_permissions(file, Permissions::from_mode(mode))?)
}

/// Creates the directory of a node's file, and returns the file's path outside the node.
fn place(node: &KubeletNode, path: &str) -> Result<PathBuf> {
    let file = node.folder.join(Path::new(path).strip_prefix("/")?);
    fs::create_dir_all(file.parent().context("a file in no folder")?)?;
    Ok(file)
}
