//! Points the node's containerd at the agent, from an init container.
//!
//! `node configure` does the work in a child process. The agent starts even if that fails, and
//! containerd then pulls from the registry. Any remaining steps appear in the container's log and
//! in its termination message, which Kubernetes shows with the pod.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use darter_config::Config;

use crate::cli::complain;
use crate::cli::config::variables;

/// The kubelet's default path for the termination message.
const TERMINATION_LOG: &str = "/dev/termination-log";

/// The prefix of the `--force` warning. It is filtered out, because no probe is possible before the
/// agent runs.
const FORCE_WARNING: &str = "WARNING: --force";

/// The default state directory of each kind of containerd, most specific first.
const STATE_DIRS: [(&str, &str); 5] = [
    ("/var/lib/rancher/k3s/", "k3s"),
    ("/var/lib/rancher/rke2/", "rke2"),
    ("/var/lib/k0s/", "k0s"),
    ("/var/snap/microk8s/", "microk8s"),
    ("/var/lib/containerd/", "system"),
];

/// Arguments of `darter pod containerd`.
#[derive(Clone, Debug, clap::Args)]
pub struct ContainerdArgs {
    /// The agent's configuration file.
    #[arg(long, value_name = "FILE", required_unless_present = "undo")]
    config: Option<PathBuf>,
    /// The containerd installation to configure. Defaults to the one that runs this container.
    #[arg(long, value_name = "KIND")]
    containerd: Option<String>,
    /// Restore the original files.
    #[arg(long, conflicts_with_all = ["config", "containerd"])]
    undo: bool,
    /// The directory that contains the node's /etc and /var.
    #[arg(long, value_name = "DIR")]
    root: PathBuf,
}

/// Runs the command and reports any remaining steps.
pub(super) fn run(args: &ContainerdArgs) {
    // Always undo first, to remove registries that are no longer configured.
    let undone = configure(&args.root, &["--undo"]);
    let report = match &args.config {
        None => undone.unwrap_or_else(|error| {
            format!("this node's containerd still asks the agent first: {error}")
        }),
        Some(config) => {
            if let Err(error) = undone {
                complain(&error);
            }
            configure_all(args, config)
        }
    };
    complain(&report);
    // The file only exists inside a container and is never created.
    if Path::new(TERMINATION_LOG).exists()
        && let Err(error) = fs::write(TERMINATION_LOG, &report)
    {
        complain(&format!("{TERMINATION_LOG}: {error}"));
    }
}

/// Configures containerd for all registries, or else for as many as possible.
fn configure_all(args: &ContainerdArgs, config: &Path) -> String {
    let file = config.display().to_string();
    let mut options = vec!["--force", "--config", &file];
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let kind = args
        .containerd
        .as_deref()
        .or_else(|| own_containerd(&mounts));
    options.extend(kind.iter().flat_map(|kind| ["--containerd", kind]));
    let error = match configure(&args.root, &options) {
        Ok(report) => return report,
        Err(error) => error,
    };
    let registries = Config::load(config, variables())
        .map(|config| config.registries)
        .unwrap_or_default();
    let mut failed: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let mut report = BTreeSet::new();
    for registry in registries.keys().map(ToString::to_string) {
        match configure(
            &args.root,
            &[options.as_slice(), &["--registry", &registry]].concat(),
        ) {
            Ok(done) => _ = report.insert(done),
            Err(error) => failed.entry(error).or_default().push(registry),
        }
    }
    if failed.is_empty() {
        // The failure concerns `hijack.hosts` or `registry_mirror`, or the configuration is
        // unreadable.
        let of = if registries.is_empty() {
            "all registries"
        } else {
            "further registries"
        };
        failed.insert(error, vec![of.to_owned()]);
    }
    let line = |(error, of): (String, Vec<String>)| {
        format!(
            "images of {} bypass this node's agent, because containerd could not be configured: \
             {error}",
            of.join(", ")
        )
    };
    failed
        .into_iter()
        .map(line)
        .chain(report)
        .collect::<Vec<_>>()
        .join("\n")
}

/// Detects the containerd that runs this container. A node may have leftover directories of others.
fn own_containerd(mounts: &str) -> Option<&'static str> {
    let root = mounts
        .lines()
        .find(|line| line.split(' ').nth(4) == Some("/"))?;
    STATE_DIRS
        .iter()
        .find(|(state, _)| root.contains(state))
        .map(|(_, kind)| *kind)
}

/// Runs `node configure` and returns its output or its error message.
fn configure(root: &Path, options: &[&str]) -> Result<String, String> {
    let program = std::env::current_exe().map_err(|error| error.to_string())?;
    let mut command = Command::new(program);
    command
        .args(["node", "configure", "--runtime", "containerd", "--root"])
        .arg(root)
        .args(options);
    let output = command.output().map_err(|error| error.to_string())?;
    let (notes, done) = (
        String::from_utf8_lossy(&output.stderr),
        String::from_utf8_lossy(&output.stdout),
    );
    let notes = notes
        .lines()
        .filter(|line| !line.starts_with(FORCE_WARNING));
    match output.status.success() {
        true => Ok(notes.chain(done.lines()).collect::<Vec<_>>().join("\n")),
        false => Err(notes.collect::<Vec<_>>().join("\n")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_containerd_is_detected_from_the_mounts() {
        let mounts = |state: &str| {
            format!(
                "335 250 0:63 / / ro,relatime master:74 - overlay overlay \
                 rw,lowerdir=1/fs,upperdir={state}/snapshots/96/fs\n336 335 0:67 / /proc rw - proc \
                 proc rw\n337 335 8:1 /var/lib/rancher/k3s/a /host/var rw - ext4 /dev/sda1 rw\n"
            )
        };
        let overlay = "io.containerd.snapshotter.v1.overlayfs";
        for (state, kind) in [
            (format!("/var/lib/containerd/{overlay}"), Some("system")),
            (
                format!("/var/lib/rancher/k3s/agent/containerd/{overlay}"),
                Some("k3s"),
            ),
            (
                format!("/var/snap/microk8s/common/var/lib/containerd/{overlay}"),
                Some("microk8s"),
            ),
            ("/data/docker/overlay2".to_owned(), None),
        ] {
            assert_eq!(own_containerd(&mounts(&state)), kind, "{state}");
        }
        assert_eq!(own_containerd(""), None);
    }
}
