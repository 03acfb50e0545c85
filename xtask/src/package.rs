//! Debian packages of the agent, made by debhelper from `deploy/debian`.
//!
//! Not here: whether they install, which the lab's case `shipped` tries.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::step::{cargo, copy_folder, output, root, succeed, target};

/// The packages have the workspace's version.
pub(crate) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// What compiles for processors that this machine has not: a C compiler for all of them, and cargo's way to it. Both are on PyPI.
const CROSS: [&str; 2] = ["cargo-zigbuild==0.24.1", "ziglang==0.15.2"];

/// Builds the agent, for machines like this one or for a target of rustc, and the packages.
pub(crate) fn make(triple: Option<&str>) -> Result<()> {
    let here = format!("{}-unknown-linux-musl", std::env::consts::ARCH);
    let triple = triple.unwrap_or(&here);
    build(triple)?;
    for path in debs(triple)? {
        println!(
            "{} {:.1} MiB",
            path.display(),
            fs::metadata(&path)?.len() as f64 / f64::from(1 << 20)
        );
    }
    Ok(())
}

/// Builds the agent for a target of rustc. With one of musl the program is static, and runs on any release of any distribution.
pub(crate) fn build(triple: &str) -> Result<()> {
    let mut build = cargo()?;
    let native = triple.starts_with(std::env::consts::ARCH);
    if native {
        build.arg("build");
    } else {
        let programs = cross()?;
        let path = std::env::var("PATH").unwrap_or_default();
        build
            .arg("zigbuild")
            .env("PATH", format!("{}:{path}", programs.display()));
    }
    succeed(build.args([
        "--profile=shipped",
        "--locked",
        "--package",
        "darter-agent",
        "--bin",
        "darter",
        "--target",
        triple,
    ]))
}

/// The folder of the programs that compile for other processors, which are installed at the first call.
fn cross() -> Result<PathBuf> {
    let folder = target()?.join("tools/cross");
    if !folder.join("bin/cargo-zigbuild").exists() {
        succeed(Command::new("python3").args(["-m", "venv"]).arg(&folder))?;
        succeed(
            Command::new(folder.join("bin/pip"))
                .args(["install", "--quiet"])
                .args(CROSS),
        )?;
    }
    Ok(folder.join("bin"))
}

/// Makes the packages of a program that was built, in `package/TRIPLE` of the target directory.
pub(crate) fn debs(triple: &str) -> Result<Vec<PathBuf>> {
    let folder = target()?.join("package").join(triple);
    if folder.exists() {
        fs::remove_dir_all(&folder)?;
    }
    let source = folder.join("source");
    lay_out(&source, &target()?.join(triple).join("shipped"))?;
    let mut package = Command::new("dpkg-buildpackage");
    package.args([
        "--build=binary",
        "--no-sign",
        &format!("--host-arch={}", architecture(triple)?),
    ]);
    succeed(package.current_dir(&source))?;
    let mut made = Vec::new();
    for entry in fs::read_dir(&folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "deb") {
            made.push(path);
        }
    }
    Ok(made)
}

/// What Debian calls the processor of a target.
fn architecture(triple: &str) -> Result<&str> {
    Ok(match triple.split('-').next().context("an empty target")? {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    })
}

/// A folder as debhelper wants it: `debian`, and links to what it takes files from.
fn lay_out(source: &Path, program: &Path) -> Result<()> {
    let (root, debian) = (root()?, source.join("debian"));
    copy_folder(&root.join("deploy/debian"), &debian)?;
    fs::copy(
        root.join("deploy/systemd/darter.sysusers.conf"),
        debian.join("darter.sysusers"),
    )?;
    symlink(program, source.join("program"))?;
    symlink(&root, source.join("project"))?;
    let (commit, date) = built_from(&root)?;
    let control = fs::read_to_string(debian.join("control"))?;
    let maintainer = control
        .lines()
        .find_map(|line| line.strip_prefix("Maintainer: "))
        .context("no maintainer")?;
    let entry = format!(
        "darter ({VERSION}) stable; urgency=medium\n\n  * Version {VERSION}, commit {commit}.\n\n -- {maintainer}  {date}\n"
    );
    fs::write(debian.join("changelog"), entry)?;
    // `apt show` and `dpkg --status` have it as `Commit:`.
    let named = control.replace("\nPackage: ", &format!("\nXB-Commit: {commit}\nPackage: "));
    fs::write(debian.join("control"), named)?;
    Ok(())
}

/// The commit and its date, so that the same commit makes the same packages. Sources without git have the date at which they were
/// archived, which is the commit's too, and the commit that `DARTER_COMMIT` names.
pub(crate) fn built_from(root: &Path) -> Result<(String, String)> {
    let said = output(
        Command::new("git")
            .current_dir(root)
            .args(["log", "-1", "--format=%H %aD"]),
    );
    if let Some((commit, date)) = said
        .as_deref()
        .ok()
        .and_then(|said| said.trim().split_once(' '))
    {
        return Ok((commit.to_owned(), date.to_owned()));
    }
    let date = output(
        Command::new("date")
            .current_dir(root)
            .args(["--rfc-email", "--reference=Cargo.toml"]),
    )?;
    let commit = std::env::var("DARTER_COMMIT").unwrap_or_else(|_| "unknown".to_owned());
    println!("there is no git repository: the packages name the commit {commit}");
    Ok((commit, date.trim().to_owned()))
}
