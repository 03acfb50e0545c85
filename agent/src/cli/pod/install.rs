//! A minimal version of `install` from coreutils. The DaemonSets of earlier releases have an init
//! container that runs this command to create the cache directory. The agent's image has no program
//! but darter, so darter acts as `install` when it is invoked under that name.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::num::ParseIntError;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Parser;

/// The program name under which darter acts as `install`.
const NAME: &str = "install";

/// Create directories or change their owner, like `install -d` from coreutils.
#[derive(Debug, Parser)]
#[command(name = NAME)]
pub struct InstallArgs {
    /// Create directories (the only supported mode).
    #[arg(short = 'd', required = true)]
    is_directory_mode: bool,
    /// The numeric user ID.
    #[arg(short, value_name = "UID")]
    owner: Option<u32>,
    /// The numeric group ID.
    #[arg(short, value_name = "GID")]
    group: Option<u32>,
    /// The mode of the directories.
    #[arg(short, value_name = "OCTAL", default_value = "0755", value_parser = parse_octal)]
    mode: u32,
    /// The directories to create.
    #[arg(value_name = "DIR", required = true)]
    directories: Vec<PathBuf>,
}

/// Returns whether `program`, the process's first argument, names `install`.
#[must_use]
pub fn is_invoked(program: Option<&OsString>) -> bool {
    program
        .and_then(|program| Path::new(program).file_name())
        .is_some_and(|name| name == NAME)
}

/// Creates the directories.
///
/// # Errors
/// Fails if a directory cannot be created or changed.
pub fn run(args: &InstallArgs) -> anyhow::Result<()> {
    for directory in &args.directories {
        let create = || {
            fs::create_dir_all(directory)?;
            chown(directory, args.owner, args.group)?;
            fs::set_permissions(directory, Permissions::from_mode(args.mode))
        };
        create().with_context(|| format!("{}", directory.display()))?;
    }
    Ok(())
}

fn parse_octal(text: &str) -> Result<u32, ParseIntError> {
    u32::from_str_radix(text, 8)
}
