//! What a pod runs besides the agent. The agent's image has no shell and no other program, so this one does it.

mod containerd;
pub mod install;

use std::fs;
use std::io;
use std::os::unix::fs::{PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use clap::Subcommand;
use darter_discovery::kubernetes;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use super::complain;
use containerd::ContainerdArgs;

/// How long all nodes may take. Helm waits for five minutes.
const FINISH_MAX: Duration = Duration::from_secs(120);

/// What the agent asks of its cache's folder.
const CACHE_MODE: u32 = 0o700;

/// What `darter pod` can do.
#[derive(Clone, Debug, Subcommand)]
pub enum PodCommand {
    /// Give a cache to the user that the agent runs as, with all that is in it. What fails is told and is no failure: the agent
    /// runs without a cache as well.
    Chown {
        /// The user and the group, as numbers.
        #[arg(value_name = "UID:GID", value_parser = owner)]
        owner: (u32, u32),
        /// The cache.
        #[arg(value_name = "DIR")]
        directory: PathBuf,
    },
    /// Tell the node's containerd of the agent, as `darter node configure` does. What fails is told and is no failure: the agent
    /// runs all the same.
    Containerd(ContainerdArgs),
    /// Wait until a DaemonSet in this namespace is ready on all nodes, and delete it.
    Finish {
        /// Its name.
        #[arg(value_name = "DAEMONSET")]
        name: String,
    },
    /// Do nothing until told to end, so that the node keeps the image.
    Pause,
}

/// Does what is asked for.
///
/// # Errors
/// If signals cannot be waited for, or the DaemonSet is not ready in time.
pub async fn run(command: &PodCommand) -> anyhow::Result<()> {
    match command {
        PodCommand::Chown { owner, directory } => {
            if let Err(error) = chown(*owner, directory) {
                complain(&format!(
                    "{}: {error}; the agent may have to do without a cache",
                    directory.display()
                ));
            }
        }
        PodCommand::Containerd(args) => containerd::run(args),
        PodCommand::Finish { name } => {
            let finished = timeout(FINISH_MAX, kubernetes::finish(name)).await;
            finished.map_err(|_| {
                anyhow!(
                    "some nodes are not reached within {} s: kubectl get nodes shows which are not ready. {name} stays for them; \
                     delete it when they are back, or when they are gone for good",
                    FINISH_MAX.as_secs()
                )
            })?;
        }
        PodCommand::Pause => {
            signal(SignalKind::terminate())?.recv().await;
        }
    }
    Ok(())
}

fn owner(text: &str) -> Result<(u32, u32), String> {
    let numbers = text
        .split_once(':')
        .and_then(|(uid, gid)| Some((uid.parse().ok()?, gid.parse().ok()?)));
    numbers.ok_or_else(|| "two numbers are wanted, as in 65532:65532".to_owned())
}

/// Links are given away themselves, never what they lead to.
fn chown((uid, gid): (u32, u32), directory: &Path) -> io::Result<()> {
    let mut folders = vec![directory.to_owned()];
    while let Some(folder) = folders.pop() {
        lchown(&folder, Some(uid), Some(gid))?;
        for entry in fs::read_dir(&folder)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                folders.push(entry.path());
            } else {
                lchown(entry.path(), Some(uid), Some(gid))?;
            }
        }
    }
    fs::set_permissions(directory, fs::Permissions::from_mode(CACHE_MODE))
}
