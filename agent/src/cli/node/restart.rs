//! What is left to the operator: having a runtime see its files. It is only said, as it ends containers on some hosts.

use std::path::Path;

use super::args::{Containerd, Runtime};
use super::record::Root;
use super::{docker, rancher};

/// How it begins where something has to be done.
pub(super) const TO_TAKE_EFFECT: &str = "to take effect: ";

/// What has to be done for a runtime whose files were written.
pub(super) fn told(root: &Root, runtime: Runtime, files: &[&Path]) -> anyhow::Result<String> {
    let rancher = [Containerd::K3s, Containerd::Rke2]
        .into_iter()
        .find(|kind| files.contains(&&*rancher::file(*kind)));
    Ok(match (runtime, rancher) {
        (Runtime::Containerd, Some(Containerd::K3s)) => {
            "to take effect: systemctl restart k3s (k3s-agent on an agent); pods go on running".to_owned()
        }
        (Runtime::Containerd, Some(_)) => {
            "to take effect: systemctl restart rke2-server (rke2-agent on an agent); pods go on running".to_owned()
        }
        (Runtime::Containerd, None) => {
            "containerd reads hosts.toml at every pull: nothing has to be restarted".to_owned()
        }
        (Runtime::Docker, _) => {
            let how = "systemctl daemon-reload && systemctl restart docker";
            match docker::live_restore(root)? {
                true => format!("to take effect: {how}. Containers go on running: live-restore is on"),
                false => format!(
                    "to take effect: {how}. THIS STOPS EVERY CONTAINER of this host, as live-restore is off. To keep them \
                     running, first put \"live-restore\": true into {} and systemctl reload docker",
                    docker::DAEMON
                ),
            }
        }
        (Runtime::Crio, _) => {
            "to take effect: systemctl reload crio (podman, buildah and skopeo read it at every start)".to_owned()
        }
    })
}
