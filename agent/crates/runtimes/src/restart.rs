//! Instructions for making a runtime reload its files. They are only printed, because a restart
//! stops containers on some hosts.

use std::path::Path;

use super::args::{ContainerdFlavour, RuntimeKind};
use super::root::FsRoot;
use super::setup::CRIO_SERVICE;
use super::{docker, rancher, unit};

/// The prefix of instructions that require action.
pub(super) const NEXT_STEP_PREFIX: &str = "next step: ";

/// Makes CRI-O read its mirrors and its environment.
pub(super) const CRIO_RESTART_STEP: &str =
    "run `systemctl daemon-reload && systemctl restart crio` (containers keep running)";

/// Returns the steps that remain after a runtime's files were written or restored.
pub(super) fn instructions(root: &FsRoot, runtime: RuntimeKind, files: &[&Path]) -> String {
    // k3s and RKE2 read their `registries.yaml` only when they start, so they need a restart if it
    // is among `files`.
    let k3s_or_rke2 = [ContainerdFlavour::K3s, ContainerdFlavour::Rke2]
        .into_iter()
        .find(|kind| files.contains(&&*rancher::registries_yaml_path(*kind)));
    let step = match (runtime, k3s_or_rke2) {
        (RuntimeKind::Containerd, Some(kind)) => {
            format!("run `{}` (pods keep running)", kind.restart_command(root))
        }
        (RuntimeKind::Containerd, None) => {
            return "containerd reads hosts.toml at every pull: nothing has to be restarted"
                .to_owned();
        }
        (RuntimeKind::Docker, _) => docker::restart_step(root),
        // This systemd drop-in makes the agent CRI-O's proxy. It sets environment variables, which
        // take effect only at a restart.
        (RuntimeKind::Crio, _) if files.contains(&&*unit::drop_in_path(CRIO_SERVICE)) => {
            CRIO_RESTART_STEP.to_owned()
        }
        (RuntimeKind::Crio, _) => {
            "if this host runs CRI-O, run `systemctl reload crio`. podman and buildah need no step"
                .to_owned()
        }
    };
    format!("{NEXT_STEP_PREFIX}{step}")
}
