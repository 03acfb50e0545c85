//! The arguments of `darter node`.

use std::path::{Path, PathBuf};
use std::str::FromStr;

use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Subcommand, ValueEnum};
use darter_common::runtime::Runtime;
use darter_config::{DEFAULT_CONFIG_FILE, HostPort};

/// The subcommands of `darter node`.
#[derive(Clone, Debug, Subcommand)]
pub enum NodeCommand {
    /// Make the container runtime pull through the agent, and test that it does.
    Configure(NodeConfigureArgs),
}

/// Arguments of `darter node configure`.
#[derive(Clone, Debug, clap::Args)]
pub struct NodeConfigureArgs {
    /// The container runtime to configure.
    #[arg(long, default_value = AUTO, value_parser = runtime_parser())]
    pub runtime: RuntimeKind,
    /// The agent's configuration file.
    #[arg(long, value_name = "FILE", env = "DARTER_CONFIG", default_value = DEFAULT_CONFIG_FILE)]
    pub config: PathBuf,
    /// A registry to configure, or * for all (containerd only); can be repeated. Defaults to the
    /// registries in the agent's configuration, or to all registries if it lists none.
    #[arg(long = "registry", value_name = "HOST")]
    pub registries: Vec<RegistryChoice>,
    /// The containerd installation to configure, if the host has several. Detected by default
    /// (containerd only).
    #[arg(long, value_enum)]
    pub containerd: Option<ContainerdFlavour>,
    /// Do not let the agent's systemd unit read containerd's blobs. The agent then keeps its own
    /// copy of each layer (containerd only).
    #[arg(long)]
    pub no_runtime_blobs: bool,
    /// Do not make the agent CRI-O's proxy for hijack.hosts. Private images then bypass the agent,
    /// but CRI-O can pull while the agent is down. Later runs of this command keep this choice
    /// (crio only).
    #[arg(long)]
    pub mirrors_only: bool,
    /// Make the agent CRI-O's proxy for hijack.hosts, although an earlier run has set up only
    /// mirrors. Later runs of this command keep this choice (crio only).
    #[arg(long, conflicts_with = "mirrors_only")]
    pub as_proxy: bool,
    /// A registry for which the runtime does not use the agent as its proxy; can be repeated
    /// (docker and crio only).
    #[arg(long = "no-proxy", value_name = "HOST")]
    pub no_proxy: Vec<HostPort>,
    /// Also request this image's manifest through the agent before writing anything.
    #[arg(long, value_name = "IMAGE")]
    pub probe: Option<String>,
    /// Afterwards, pull this image and check that it comes through the agent. The runtime must not
    /// have it yet.
    #[arg(long, value_name = "IMAGE")]
    pub pull: Option<String>,
    /// Write the files without probing the agent.
    #[arg(long, conflicts_with = "probe")]
    pub force: bool,
    /// Restore the original files.
    #[arg(
        long,
        conflicts_with_all = [
            "registries", "containerd", "no_runtime_blobs", "mirrors_only", "as_proxy", "no_proxy",
            "probe", "pull", "force",
        ]
    )]
    pub undo: bool,
    /// Treat this directory as the root of the file system.
    #[arg(long, value_name = "DIR", default_value = "/", requires = "runtime")]
    pub root: PathBuf,
}

impl NodeConfigureArgs {
    /// Returns whether the configuration file is on the file system that is being configured. Any
    /// other may belong to another agent.
    pub(crate) fn has_config_below_root(&self) -> bool {
        let absolute = |path| std::path::absolute(path).ok();
        let paths = absolute(&self.config).zip(absolute(&self.root));
        paths.is_some_and(|(config, root)| config.starts_with(root))
    }

    /// Returns whether `--registry '*'` is given.
    pub(super) fn selects_all_registries(&self) -> bool {
        self.registries.contains(&RegistryChoice::All)
    }
}

/// A value of `--registry`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegistryChoice {
    /// Every registry, whether or not the agent's configuration names it.
    All,
    /// One registry.
    One(HostPort),
}

impl FromStr for RegistryChoice {
    type Err = <HostPort as FromStr>::Err;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "*" => Ok(Self::All),
            host => host.parse().map(Self::One),
        }
    }
}

/// The value of `--runtime` that detects the host's runtime.
const AUTO: &str = "auto";

/// Returns the parser of `--runtime`, which accepts [`AUTO`] besides the runtimes' names.
fn runtime_parser() -> impl TypedValueParser<Value = RuntimeKind> {
    let kinds = RuntimeKind::value_variants().iter();
    let auto = PossibleValue::new(AUTO).help("The one that runs on this host");
    let values = kinds.filter_map(ValueEnum::to_possible_value).chain([auto]);
    PossibleValuesParser::new(values).map(|name| {
        let ignore_case = false;
        // `AUTO` is the only accepted value that names no runtime.
        RuntimeKind::from_str(&name, ignore_case)
            .unwrap_or_else(|_| RuntimeKind::detect(Path::new("/")))
    })
}

/// A container runtime.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum RuntimeKind {
    /// containerd, as used by Kubernetes and nerdctl.
    Containerd,
    /// dockerd.
    Docker,
    /// CRI-O or podman; buildah and skopeo read the same files.
    #[value(alias = "podman")]
    Crio,
}

impl From<Runtime> for RuntimeKind {
    fn from(runtime: Runtime) -> Self {
        match runtime {
            Runtime::Containerd => Self::Containerd,
            Runtime::Docker => Self::Docker,
            Runtime::Crio | Runtime::Podman => Self::Crio,
        }
    }
}

impl RuntimeKind {
    /// Detects the runtime that pulls the images of the host whose file system is at `root`. The
    /// socket of a running runtime takes precedence over the files of one that is only installed.
    /// If no runtime is found, the result is containerd.
    pub(crate) fn detect(root: &Path) -> Self {
        let exists = |path: &str| root.join(path).exists();
        let is_containerd_running =
            exists("run/containerd/containerd.sock") || exists("run/k3s/containerd");
        let has_k3s_or_rke2 = exists("var/lib/rancher");
        // A host with docker has a running containerd too. So docker counts as the runtime only if
        // the host has no kubelet, because a kubelet would use containerd directly.
        if exists("run/docker.sock") && !exists("var/lib/kubelet") {
            Self::Docker
        } else if exists("run/crio/crio.sock") {
            Self::Crio
        } else if is_containerd_running || exists("etc/containerd") || has_k3s_or_rke2 {
            Self::Containerd
        } else if exists("etc/crio") || exists("usr/bin/podman") {
            Self::Crio
        } else {
            Self::Containerd
        }
    }
}

/// A containerd installation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ContainerdFlavour {
    /// The host's own containerd, configured in /etc/containerd.
    System,
    /// The containerd of k3s.
    K3s,
    /// The containerd of RKE2.
    Rke2,
    /// The containerd of k0s.
    K0s,
    /// The containerd of MicroK8s.
    Microk8s,
}

/// Returns the word that selects an enum's variant on the command line, such as `k3s`.
pub(super) fn command_line_name(value: &impl ValueEnum) -> String {
    value
        .to_possible_value()
        .map_or_else(String::new, |value| value.get_name().to_owned())
}
