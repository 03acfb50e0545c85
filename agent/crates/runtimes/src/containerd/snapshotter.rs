//! Detects snapshotters that fetch layers themselves, and so ignore containerd's mirrors.

use std::path::Path;

use super::settings::{ContainerdSettings, RESTART_COMMAND};
use crate::problem::Problem;
use crate::read::parse_toml;
use crate::root::FsRoot;
use crate::setup::RuntimePlan;

/// These snapshotters load the layers of specially prepared images lazily, and leave all other
/// images to containerd.
const LAZY_SNAPSHOTTERS: [&str; 5] = ["soci", "stargz", "nydus", "gcfs", "overlaybd"];

const SOCI_CONFIG: &str = "/etc/soci-snapshotter-grpc/config.toml";

/// Adds a problem to the plan if containerd uses a snapshotter that fetches every layer itself, and
/// a note if it uses any other lazy snapshotter.
pub(super) fn add_findings_to_plan(
    root: &FsRoot,
    settings: &ContainerdSettings,
    plan: &mut RuntimePlan,
) {
    let Some((file, name)) = settings
        .snapshotter()
        .filter(|(_, name)| LAZY_SNAPSHOTTERS.contains(name))
    else {
        return;
    };
    let file = file.display();
    if name == "soci" && is_soci_parallel_mode_on(root) == Some(true) {
        plan.problems.push(Problem::new(
            format!(
                "{file} selects the SOCI snapshotter, whose parallel mode fetches all layers \
                 straight from the registry"
            ),
            format!(
                "write snapshotter = \"overlayfs\" in {file}, then {RESTART_COMMAND}. On EKS, remove the \
                 feature gate FastImagePull instead and replace the node"
            ),
        ));
    } else {
        plan.notes.push(format!(
            "{file} selects the snapshotter {name}. Layers that it loads lazily bypass the agent, \
             unless the snapshotter's own configuration lists the agent as a mirror \
             (docs/runtimes.md)"
        ));
    }
}

/// Returns whether SOCI's configuration turns its parallel mode on, or `None` if that configuration
/// is unreadable or lacks the setting. In parallel mode, SOCI downloads every layer itself:
/// <https://github.com/awslabs/soci-snapshotter/blob/0d23a1eac51b8196929b5936246c7e27d89a6fa1/docs/parallel-mode.md>
fn is_soci_parallel_mode_on(root: &FsRoot) -> Option<bool> {
    let path = Path::new(SOCI_CONFIG);
    let config = parse_toml(path, root.read(path).ok()?.as_deref()).ok()?;
    let mode = config.get("pull_modes")?.get("parallel_pull_unpack")?;
    mode.get("enable")?.as_bool()
}
