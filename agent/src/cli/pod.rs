//! `darter pod`: the helper commands that Kubernetes containers run from the agent's image, which
//! has no shell and no other program.
//!
//! The submodules:
//!
//! - `chown` makes the agent's user the owner of the cache.
//! - `environment` has the variables that the Helm chart sets in an agent's pod.
//! - `finish` is the last step of an uninstall. It waits for the DaemonSet whose pods remove the
//!   agent from the runtimes' configuration. Such a pod becomes ready once it has done that.
//! - `provider` copies the kubelet's credential provider into the pod.
//! - `termination` writes a container's termination message.

mod chown;
mod environment;
mod finish;
mod provider;
pub(crate) mod termination;

use std::fs;
use std::path::PathBuf;

use clap::Subcommand;
use darter_common::terminal::print_to_stderr;
use darter_runtimes::pod::ContainerdArgs;
use darter_runtimes::remove_saved_problems;
use tokio::signal::unix::{SignalKind, signal};

pub use environment::PodEnvironment;
use provider::ProviderArgs;

/// The resolver configuration that the kubelet has made for this pod.
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The subcommands of `darter pod`.
#[derive(Clone, Debug, Subcommand)]
pub enum PodCommand {
    /// Recursively change the cache's owner to the agent's user. Errors are only reported, because
    /// the agent can run without a cache.
    Chown {
        /// The numeric user and group IDs.
        #[arg(value_name = "UID:GID", value_parser = chown::parse_owner)]
        owner: (u32, u32),
        /// The cache directory.
        #[arg(value_name = "DIR")]
        directory: PathBuf,
        /// Also copy the pod's /etc/resolv.conf to this file. The agent's container has the node's
        /// /etc/resolv.conf instead, and needs the copy to resolve the names of Services.
        #[arg(long, value_name = "FILE", env = "CLUSTER_RESOLV_CONF")]
        save_resolv_conf: Option<PathBuf>,
    },
    /// Point the node's containerd or CRI-O at the agent, like `darter node configure`. Errors are
    /// only reported, so that the agent still starts.
    Containerd(ContainerdArgs),
    /// Copy the kubelet's image credential provider, so that the agent's user can run it. Errors
    /// are only reported, so that the agent still starts.
    CredentialProvider(ProviderArgs),
    /// Wait until a DaemonSet in this namespace is ready on all nodes, then delete it. If it
    /// stops making progress, report the nodes on which its pod is not ready.
    Finish {
        /// The name of the DaemonSet.
        #[arg(value_name = "DAEMONSET")]
        name: String,
    },
    /// Sleep until terminated, so that the kubelet does not remove darter's image from the node.
    Pause,
}

/// Runs the command. A command's report goes to stderr, whether it tells of success or of errors.
/// Only `finish` prints its report to stdout.
///
/// # Errors
/// Fails only if `pause` cannot install its signal handler.
pub async fn run(command: &PodCommand) -> anyhow::Result<()> {
    match command {
        PodCommand::Chown {
            owner,
            directory,
            save_resolv_conf,
        } => {
            if let Some(copy_path) = save_resolv_conf
                && let Err(error) =
                    fs::read(RESOLV_CONF).and_then(|text| fs::write(copy_path, text))
            {
                print_to_stderr(&format!(
                    "{}: {error}; the agent cannot resolve the names of Services",
                    copy_path.display()
                ));
            }
            // The cache directory may have a list of the problems that `darter pod containerd` has
            // met in an earlier pod. The list may be outdated, so it is removed. `darter pod
            // containerd` runs in the next init container and saves a new list, unless this pod
            // does not configure the runtime.
            let result = chown::set_cache_owner_and_mode(*owner, directory)
                .and_then(|()| remove_saved_problems(directory));
            if let Err(error) = result {
                print_to_stderr(&format!(
                    "{}: {error}; the agent may have to run without a cache",
                    directory.display()
                ));
            }
        }
        PodCommand::Containerd(args) => {
            let report = darter_runtimes::pod::configure(args).await;
            print_to_stderr(&report);
            termination::write_message(&report);
        }
        PodCommand::CredentialProvider(args) => {
            let report = provider::copy_config_and_programs(args);
            print_to_stderr(&report);
            termination::write_message(&report);
        }
        PodCommand::Finish { name } => finish::run(name).await,
        PodCommand::Pause => {
            // The kubelet never garbage-collects the image of a running container.
            signal(SignalKind::terminate())?.recv().await;
        }
    }
    Ok(())
}
