//! What the chart and the kustomizations tell the programs in an agent's pod.
//!
//! The variables do not begin with `DARTER_`. The chart also runs earlier releases, which refuse
//! such a variable unless they know it.
//!
//! The *checksum* covers the environment variables and the extra files that the chart gives a pod.
//! During a rollout, it tells this pod's configuration file from one for the next pod.

/// The pod's settings. Outside Kubernetes, none is set.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct PodEnvironment {
    /// The name of the agent's pod.
    #[arg(long, env = "POD_DARTER_NAME", hide = true)]
    pub pod_name: Option<String>,
    /// The name of the pod's node.
    #[arg(long, env = "POD_DARTER_NODE", hide = true)]
    pub pod_node: Option<String>,
    /// The ConfigMap with the configuration file. The agent follows its section `hold`.
    #[arg(long, env = "POD_DARTER_CONFIG_MAP", hide = true)]
    pub pod_config_map: Option<String>,
    /// The checksum in the first line of the configuration files that are meant for this pod.
    #[arg(long, env = "POD_DARTER_CHECKSUM", hide = true)]
    pub pod_checksum: Option<String>,
}
