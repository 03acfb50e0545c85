//! `darter pod`: the helper commands that Kubernetes containers run from the agent's image, which
//! has no shell and no other program.
//!
//! The submodules:
//!
//! - `environment` has the variables that the Helm chart sets in an agent's pod.
//! - `finish` is the last step of an uninstall. It waits for the DaemonSet whose pods remove the
//!   agent from the runtimes' configuration. Such a pod becomes ready once it has done that.
//! - `install` imitates `install` from coreutils, which the DaemonSets of earlier releases run.
//! - `provider` copies the kubelet's credential provider into the pod.
//! - `termination` writes a container's termination message.

mod environment;
mod finish;
pub mod install;
mod provider;
pub(crate) mod termination;

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

use clap::Subcommand;
use darter_common::terminal::print_to_stderr;
use darter_runtimes::pod::ContainerdArgs;
use darter_runtimes::remove_saved_problems;
use tokio::signal::unix::{SignalKind, signal};

pub use environment::PodEnvironment;
use provider::ProviderArgs;

/// The resolver configuration that the kubelet has made for this pod.
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// The mode that the agent requires for its cache directory.
const CACHE_MODE: u32 = 0o700;

/// The subcommands of `darter pod`.
#[derive(Clone, Debug, Subcommand)]
pub enum PodCommand {
    /// Recursively change the cache's owner to the agent's user. Errors are only reported, because
    /// the agent can run without a cache.
    Chown {
        /// The numeric user and group IDs.
        #[arg(value_name = "UID:GID", value_parser = parse_owner)]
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
///
/// # Errors
/// Fails if the signal handler cannot be installed.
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
            let result = set_cache_owner_and_mode(*owner, directory)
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

fn parse_owner(text: &str) -> Result<(u32, u32), String> {
    let numbers = text
        .split_once(':')
        .and_then(|(uid, gid)| Some((uid.parse().ok()?, gid.parse().ok()?)));
    numbers.ok_or_else(|| "expected two numbers, as in 65532:65532".to_owned())
}

/// Changes the owner recursively, without following links inside the directory. The previous pod's
/// agent may be using the cache, so files can vanish meanwhile. Files that already have the right
/// owner are not touched. This function also sets the mode of `directory` to `CACHE_MODE`.
fn set_cache_owner_and_mode(owner: (u32, u32), directory: &Path) -> io::Result<()> {
    let mut folders = vec![directory.to_owned()];
    while let Some(folder) = folders.pop() {
        chown_one(owner, &folder)?;
        for entry in none_if_not_found(fs::read_dir(&folder))?
            .into_iter()
            .flatten()
        {
            let Some(entry) = none_if_not_found(entry)? else {
                break;
            };
            if none_if_not_found(entry.file_type())?.is_some_and(|kind| kind.is_dir()) {
                folders.push(entry.path());
            } else {
                chown_one(owner, &entry.path())?;
            }
        }
    }
    fs::set_permissions(directory, fs::Permissions::from_mode(CACHE_MODE))
}

fn chown_one((uid, gid): (u32, u32), path: &Path) -> io::Result<()> {
    if none_if_not_found(path.symlink_metadata())?
        .is_some_and(|metadata| (metadata.uid(), metadata.gid()) != (uid, gid))
    {
        none_if_not_found(lchown(path, Some(uid), Some(gid)))?;
    }
    Ok(())
}

/// Converts the error for a missing file into `None`.
fn none_if_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_may_vanish_while_the_owner_changes() -> io::Result<()> {
        let cache = tempfile::tempdir()?;
        let meta = cache.path().metadata()?;
        let folder = cache.path().join("a");
        let previous_agent = std::thread::spawn(move || {
            (0..200).try_for_each(|_| {
                fs::create_dir(&folder)?;
                fs::write(folder.join("b"), "")?;
                fs::remove_dir_all(&folder)
            })
        });
        while !previous_agent.is_finished() {
            set_cache_owner_and_mode((meta.uid(), meta.gid()), cache.path())?;
        }
        assert!(matches!(previous_agent.join(), Ok(Ok(()))));
        Ok(())
    }
}
