//! A Debian in a folder of its own, made by debootstrap: what is installed there is not installed on this machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::command::Run;
use super::world::World;

/// The release that is installed: the one whose docker the lab runs.
const RELEASE: &str = "bookworm";

/// Beyond what every Debian has: who makes users, and what the agent's image is built with and takes along.
const PACKAGES: &str = "--include=systemd-standalone-sysusers,binutils,ca-certificates";

/// Some 90 packages are fetched and unpacked, in a minute where nobody else wants the processor.
const INSTALL_DEADLINE: Duration = Duration::from_secs(400);

/// A Debian without anything that runs.
#[derive(Debug)]
pub(crate) struct Debian {
    pub(crate) root: PathBuf,
}

impl Debian {
    pub(crate) async fn install(world: &World) -> Result<Self> {
        let root = world.directory("debian")?;
        // What it mounts in there is gone with it, also where it is interrupted.
        let install =
            Run::new("unshare").args(["--mount", "--propagation", "private", "debootstrap"]);
        let install = install
            .args(["--variant=minbase", PACKAGES, RELEASE])
            .arg(&root);
        install.within(INSTALL_DEADLINE).output().await?;
        Ok(Self { root })
    }

    /// A program in there.
    pub(crate) fn run(&self, program: &str) -> Run {
        Run::new("chroot").arg(&self.root).arg(program)
    }

    /// Installs packages, whatever version of them is there.
    pub(crate) async fn add(&self, packages: &[PathBuf]) -> Result<()> {
        let folder = self.root.join("packages");
        fs::create_dir_all(&folder)?;
        let mut install = self.run("dpkg").arg("--install");
        for package in packages {
            let name = package.file_name().context("a package without a name")?;
            fs::copy(package, folder.join(name))?;
            install = install.arg(Path::new("/packages").join(name));
        }
        install.within(INSTALL_DEADLINE).output().await?;
        Ok(fs::remove_dir_all(folder)?)
    }
}
