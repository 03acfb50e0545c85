//! `darter extractor`: starts the process that unpacks images, without a network.

use std::fs::{self, Permissions};
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use darter_config::DEFAULT_EXTRACTOR_SOCKET;
use nix::sched::{CloneFlags, unshare};
use rustix::fs::Mode;
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};

use crate::app::descriptors;
use crate::app::telemetry::LogHandle;

/// Arguments of `darter extractor`.
#[derive(Clone, Debug, clap::Args)]
pub struct ExtractorArgs {
    /// The socket for the agent, which has it as unpack.socket.
    #[arg(long, value_name = "FILE", default_value = DEFAULT_EXTRACTOR_SOCKET)]
    pub listen: PathBuf,
    /// containerd's socket.
    #[arg(long, value_name = "FILE")]
    #[arg(default_value = "/run/containerd/containerd.sock")]
    pub containerd: PathBuf,
    /// The name or ID of the agent's group, which may connect.
    #[arg(long, value_name = "GROUP", default_value = "darter", value_parser = parse_group)]
    pub group: u32,
}

fn parse_group(text: &str) -> Result<u32, &'static str> {
    let by_name = || uzers::get_group_by_name(text).map(|group| group.gid());
    let group = text.parse().ok().or_else(by_name);
    group.ok_or("no such group: name the agent's group with --group")
}

/// Enters an empty network namespace. It applies to the calling thread and its later threads, so
/// this must come before any other thread starts.
pub(crate) fn leave_network() -> Result<()> {
    unshare(CloneFlags::CLONE_NEWNET)
        .context("cannot leave the network: the extractor needs root with CAP_SYS_ADMIN")
}

/// Serves the agent until SIGTERM or SIGINT.
pub(crate) async fn run(args: &ExtractorArgs) -> Result<()> {
    let _log = LogHandle::start();
    descriptors::raise_limit();
    let socket = &args.listen;
    let listener = listen(socket, args.group)
        .await
        .with_context(|| format!("cannot listen at {}", socket.display()))?;
    tracing::info!(socket = %socket.display(), "the extractor is ready");
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        result = darter_images::extractor::serve(listener, args.containerd.clone()) => result?,
        _ = terminate.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    Ok(fs::remove_file(socket)?)
}

async fn listen(socket: &Path, group: u32) -> Result<UnixListener> {
    // Nobody else may connect before the socket has its mode.
    rustix::process::umask(Mode::from_raw_mode(0o022));
    fs::create_dir_all(socket.parent().unwrap_or(socket))?;
    let is_taken = UnixStream::connect(socket).await.is_ok();
    ensure!(!is_taken, "another extractor runs there");
    if fs::symlink_metadata(socket).is_ok_and(|left| left.file_type().is_socket()) {
        fs::remove_file(socket)?;
    }
    let listener = UnixListener::bind(socket)?;
    chown(socket, None, Some(group))?;
    fs::set_permissions(socket, Permissions::from_mode(0o660))?;
    Ok(listener)
}
