//! The advice that error messages give to the user. It depends on whether this program runs in a
//! pod.

use darter_common::image::ImageReference;

/// The kubelet sets this variable in every container.
const KUBERNETES_VARIABLE: &str = "KUBERNETES_SERVICE_HOST";

/// The file in which Kubernetes gives a pod the name of its namespace.
const NAMESPACE_FILE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/namespace";

fn is_in_pod() -> bool {
    std::env::var_os(KUBERNETES_VARIABLE).is_some()
}

/// Returns instructions for making the container runtime pull `image` through the agent. In a pod,
/// or without a valid `image`, they make containerd pull all images through the agent. The text may
/// say "makes it use the agent", so the caller must put it after a sentence about the runtime.
pub fn use_the_agent(image: Option<&str>) -> String {
    if is_in_pod() {
        let namespace = std::fs::read_to_string(NAMESPACE_FILE);
        return format!(
            "Set the chart's `containerd` and `allRegistries` to true. If they are already true, \
             `kubectl -n {} rollout restart daemonset/darter` configures the nodes anew. The log \
             of each pod's container `containerd` says how to add any registry that was not \
             configured",
            namespace.as_deref().unwrap_or("kube-system").trim()
        );
    }
    let parsed = image.and_then(|image| Some((image, image.parse::<ImageReference>().ok()?)));
    let Some((image, parsed)) = parsed else {
        return "`darter node configure --registry '*'` makes containerd use the agent for all \
                registries, after any step that it prints"
            .to_owned();
    };
    let registry = parsed.registry.map(|host| host.to_string());
    format!(
        "`darter node configure --registry {} --pull {image}` makes it use the agent",
        registry.as_deref().unwrap_or("docker.io")
    )
}

/// Returns advice on making a node's container runtime use the agent for the first time. The text
/// ends with "connects one", so the caller must put it after a sentence which says that no runtime
/// has used the agent.
pub fn connect_a_runtime() -> &'static str {
    if is_in_pod() {
        "The chart's value `containerd` or `crio` connects one"
    } else {
        "`darter node configure` connects one"
    }
}

/// Returns advice for a local agent that is not running: how to start it or, in a pod, where to
/// find out why it is not running.
pub fn start_the_agent() -> &'static str {
    if is_in_pod() {
        "The log of its container says why"
    } else {
        "`systemctl start darter` starts it, and `journalctl -u darter` has its log"
    }
}
