//! What can be asked of `darter node`.

use std::path::PathBuf;

use clap::{Subcommand, ValueEnum};
use darter_config::HostPort;

use crate::cli::args::CONFIG_FILE;

/// What `darter node` can do.
#[derive(Clone, Debug, Subcommand)]
pub enum NodeCommand {
    /// Write the files with which a runtime pulls through the agent, once a probe through the agent has passed.
    Configure(NodeConfigureArgs),
}

/// Arguments of `darter node configure`.
#[derive(Clone, Debug, clap::Args)]
pub struct NodeConfigureArgs {
    /// Whose files.
    #[arg(long, value_enum)]
    pub runtime: Runtime,
    /// The agent's configuration.
    #[arg(long, value_name = "FILE", env = "DARTER_CONFIG", default_value = CONFIG_FILE)]
    pub config: PathBuf,
    /// A registry, may be repeated; those of the agent's configuration unless told.
    #[arg(long = "registry", value_name = "HOST")]
    pub registries: Vec<HostPort>,
    /// containerd alone: whose, where a host has several; found by what is there unless told.
    #[arg(long, value_enum)]
    pub containerd: Option<Containerd>,
    /// docker alone: a registry that is asked past the agent, may be repeated. The agent's own image has to come from one.
    #[arg(long = "no-proxy", value_name = "HOST")]
    pub no_proxy: Vec<HostPort>,
    /// An image whose manifest is asked for as well before anything is written.
    #[arg(long, value_name = "IMAGE")]
    pub probe: Option<String>,
    /// Then have the runtime pull this image, one that it does not have yet, and see whether it comes through the agent.
    #[arg(long, value_name = "IMAGE")]
    pub pull: Option<String>,
    /// Write without asking the agent first.
    #[arg(long, conflicts_with = "probe")]
    pub force: bool,
    /// Put everything back as it was.
    #[arg(long, conflicts_with_all = ["registries", "containerd", "no_proxy", "probe", "pull", "force"])]
    pub undo: bool,
    /// Work on the files below this folder.
    #[arg(long, value_name = "DIR", default_value = "/")]
    pub root: PathBuf,
}

/// A container runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Runtime {
    /// containerd, and with it Kubernetes and nerdctl.
    Containerd,
    /// dockerd.
    Docker,
    /// CRI-O or podman; buildah and skopeo read the same files.
    #[value(alias = "podman")]
    Crio,
}

/// Whose containerd.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Containerd {
    /// The host's own, with its files in /etc/containerd.
    System,
    /// That of k3s.
    K3s,
    /// That of RKE2.
    Rke2,
    /// That of k0s.
    K0s,
    /// That of MicroK8s.
    Microk8s,
}

/// The name of a value on the command line.
pub(super) fn name(value: &impl ValueEnum) -> String {
    value
        .to_possible_value()
        .map_or_else(String::new, |value| value.get_name().to_owned())
}
