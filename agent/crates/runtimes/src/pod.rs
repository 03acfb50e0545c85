//! Points the node's runtime at the agent, from an init container. Despite its name, the command
//! `darter pod containerd` configures CRI-O too.
//!
//! The agent starts even if the runtime cannot be configured, and the runtime then pulls from the
//! registry. Any steps that remain for the operator appear in the init container's log, in its
//! termination message and in the agent's status.

use std::fs;
use std::path::PathBuf;

use clap::ValueEnum as _;
use darter_config::Config;
use darter_config::env_variables;

use crate::args::{ContainerdFlavour, NodeConfigureArgs, RegistryChoice, RuntimeKind};
use crate::unattended;

/// The default directory of CRI-O's images and containers.
const CRIO_STORAGE_DIR: &str = "/var/lib/containers/storage/";

/// Arguments of `darter pod containerd`.
#[derive(Clone, Debug, clap::Args)]
pub struct ContainerdArgs {
    /// The agent's configuration file.
    #[arg(long, value_name = "FILE", required_unless_present = "undo")]
    config: Option<PathBuf>,
    /// The containerd installation to configure. Defaults to the one that runs this container.
    #[arg(long, value_name = "KIND", value_enum)]
    containerd: Option<ContainerdFlavour>,
    /// Restore the original files.
    #[arg(long, conflicts_with_all = ["config", "containerd"])]
    undo: bool,
    /// The directory that contains the node's /etc, /run and /var.
    #[arg(long, value_name = "DIR")]
    root: PathBuf,
    /// Also configure containerd for the registries that the configuration does not name.
    #[arg(long, env = "ALL_REGISTRIES")]
    all_registries: bool,
    /// Leave a node with containerd as it is.
    #[arg(long, env = "CRIO_ONLY")]
    crio_only: bool,
    /// This pod, for the instructions to restart it.
    #[arg(long, value_name = "NAMESPACE/NAME", env = "POD")]
    pod: Option<String>,
}

/// Configures the node's runtime, or undoes that, and returns a report for the operator.
pub async fn configure(args: &ContainerdArgs) -> String {
    let configure_args = node_configure_args(args);
    match args
        .config
        .as_ref()
        .map(|file| Config::load(file, env_variables()))
    {
        // `--config` is absent exactly if `--undo` is given.
        None => unattended::undo(&configure_args),
        // The Helm chart sets `crio_only`, unless its value `containerd` is `true`.
        Some(_) if args.crio_only && configure_args.runtime != RuntimeKind::Crio => {
            "this node does not run CRI-O, so it was left unchanged: to configure containerd too, \
             set containerd=true in the Helm chart"
                .to_owned()
        }
        Some(Ok(config)) => unattended::configure(&configure_args, config, &rerun_step(args)).await,
        // With an invalid configuration, this pod's agent will fail to start. The agent of the
        // previous pod then keeps running, so the runtime's files must stay as they are.
        Some(Err(problems)) => format!(
            "this node was left unchanged, because the agent's configuration is invalid\n{problems}"
        ),
    }
}

/// Returns the arguments of `darter node configure` for the runtime that runs this container.
fn node_configure_args(args: &ContainerdArgs) -> NodeConfigureArgs {
    // The path of this container's root file system shows which runtime has created it.
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let flavour = args.containerd.or(containerd_from_mounts(&mounts));
    let is_crio = flavour.is_none()
        && (root_mount(&mounts).is_some_and(|line| line.contains(CRIO_STORAGE_DIR))
            || RuntimeKind::detect(&args.root) == RuntimeKind::Crio);
    // `RegistryChoice::All` is valid only for containerd.
    let all_registries = (args.all_registries && !is_crio).then_some(RegistryChoice::All);
    NodeConfigureArgs {
        runtime: if is_crio {
            RuntimeKind::Crio
        } else {
            RuntimeKind::Containerd
        },
        config: args.config.clone().unwrap_or_default(),
        registries: Vec::from_iter(all_registries),
        containerd: flavour,
        no_runtime_blobs: false,
        // CRI-O gets the agent only as a mirror, which it skips while the agent is down. If the
        // agent were its `HTTPS_PROXY`, CRI-O would need a running agent to pull the agent's own
        // image. Every pull would also fail after darter is uninstalled, until CRI-O restarts.
        mirrors_only: is_crio,
        as_proxy: false,
        no_proxy: Vec::new(),
        // `probe` and `pull` would each name an image with which to test the agent.
        probe: None,
        pull: None,
        // The agent starts after this init container, so `force` skips the probe of the agent.
        force: true,
        undo: args.undo,
        root: args.root.clone(),
    }
}

/// Returns the step that the operator must take to run this container again.
fn rerun_step(args: &ContainerdArgs) -> String {
    match args.pod.as_deref().and_then(|pod| pod.split_once('/')) {
        Some((namespace, name)) => format!("kubectl -n {namespace} delete pod {name}"),
        None => "restart the agent's pod on this node".to_owned(),
    }
}

/// Returns the line of /proc/self/mountinfo whose mount point is `/`.
fn root_mount(mounts: &str) -> Option<&str> {
    let mut lines = mounts.lines();
    lines.find(|line| line.split(' ').nth(4) == Some("/"))
}

/// Detects the containerd that runs this container. The mount options of the container's root file
/// system have paths in that containerd's data directory. Looking for data directories on the node
/// would be unreliable, because an unused installation of containerd may have left one behind.
fn containerd_from_mounts(mounts: &str) -> Option<ContainerdFlavour> {
    let root_line = root_mount(mounts)?;
    let flavours = ContainerdFlavour::value_variants().iter().copied();
    // MicroK8s has a data directory whose path ends in `/var/lib/containerd`, which is also the
    // data directory of the host's own containerd. So the longest match wins.
    flavours
        .filter(|flavour| root_line.contains(&format!("{}/", flavour.layout().data_dir)))
        .max_by_key(|flavour| flavour.layout().data_dir.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn with_crio_only_a_containerd_node_stays_unchanged() -> anyhow::Result<()> {
        let root = tempfile::tempdir()?;
        let config = root.path().join("agent.yaml");
        fs::write(
            &config,
            format!("cache: {{dir: {}/cache}}", root.path().display()),
        )?;
        for crio_only in [true, false] {
            let args = ContainerdArgs {
                config: Some(config.clone()),
                containerd: Some(ContainerdFlavour::System),
                undo: false,
                root: root.path().to_owned(),
                all_registries: false,
                crio_only,
                pod: None,
            };
            configure(&args).await;
            assert_eq!(root.path().join("etc").exists(), !crio_only);
        }
        Ok(())
    }

    #[test]
    fn the_containerd_is_detected_from_the_mounts() {
        let mounts = |snapshotter_dir: &str| {
            format!(
                "335 250 0:63 / / ro,relatime master:74 - overlay overlay \
                 rw,lowerdir=1/fs,upperdir={snapshotter_dir}/snapshots/96/fs\n\
                 336 335 0:67 / /proc rw - proc proc rw\n\
                 337 335 8:1 /var/lib/rancher/k3s/a /host/var rw - ext4 /dev/sda1 rw\n"
            )
        };
        let overlay = "io.containerd.snapshotter.v1.overlayfs";
        for (snapshotter_dir, flavour) in [
            (
                format!("/var/lib/containerd/{overlay}"),
                Some(ContainerdFlavour::System),
            ),
            (
                format!("/var/lib/rancher/k3s/agent/containerd/{overlay}"),
                Some(ContainerdFlavour::K3s),
            ),
            (
                format!("/var/snap/microk8s/common/var/lib/containerd/{overlay}"),
                Some(ContainerdFlavour::Microk8s),
            ),
            ("/data/docker/overlay2".to_owned(), None),
        ] {
            assert_eq!(
                containerd_from_mounts(&mounts(&snapshotter_dir)),
                flavour,
                "{snapshotter_dir}"
            );
        }
        assert_eq!(containerd_from_mounts(""), None);
    }
}
