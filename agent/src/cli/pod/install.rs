//! The same program called `install`. An init container of released DaemonSets makes the cache's folder with that, and the image
//! has no other program.

use std::ffi::OsString;
use std::fs::{self, Permissions};
use std::num::ParseIntError;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Parser;

/// The name under which the program is this one.
const NAME: &str = "install";

/// Makes folders, or gives those that are there to somebody, as `install -d` of coreutils does it.
#[derive(Debug, Parser)]
#[command(name = NAME)]
pub struct Install {
    /// Make folders, which is all that this program does.
    #[arg(short, required = true)]
    directories: bool,
    /// The user, as a number.
    #[arg(short, value_name = "UID")]
    owner: Option<u32>,
    /// The group, as a number.
    #[arg(short, value_name = "GID")]
    group: Option<u32>,
    /// What the folders' mode is to be.
    #[arg(short, value_name = "OCTAL", default_value = "0755", value_parser = octal)]
    mode: u32,
    /// The folders.
    #[arg(value_name = "DIR", required = true)]
    folders: Vec<PathBuf>,
}

/// Whether the program was called by this name.
#[must_use]
pub fn is_called(program: Option<&OsString>) -> bool {
    program
        .and_then(|program| Path::new(program).file_name())
        .is_some_and(|name| name == NAME)
}

/// Does it.
///
/// # Errors
/// If a folder cannot be made or changed.
pub fn run(install: &Install) -> anyhow::Result<()> {
    for folder in &install.folders {
        let make = || {
            fs::create_dir_all(folder)?;
            chown(folder, install.owner, install.group)?;
            fs::set_permissions(folder, Permissions::from_mode(install.mode))
        };
        make().with_context(|| format!("{}", folder.display()))?;
    }
    Ok(())
}

fn octal(text: &str) -> Result<u32, ParseIntError> {
    u32::from_str_radix(text, 8)
}
