//! The environment variables that tell an agent about its pod. The Helm chart sets all of them. The
//! Kustomize manifests set only the names of the pod and of its node.
//!
//! An agent with a `pod_config_map` *follows* the section `hold` of its configuration file: it
//! applies changes to that section while it runs.
//!
//! The *checksum* is a hash of the chart's values `env` and `files`, with which the operator adds
//! environment variables and files to the pod. The chart writes the checksum into the configuration
//! file too. During a rollout, the mounted configuration may already be meant for the pod that will
//! replace this one. If `env` or `files` has changed, the configuration's checksum differs from
//! `pod_checksum`, and the running agent does not apply that configuration's `hold`.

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
