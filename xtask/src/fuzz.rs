//! Runs the fuzz targets in the separate `fuzz/` workspace.

use std::fs;

use anyhow::{Context as _, Result, bail};

use crate::step::{cargo, root, target};

/// The number of trailing lines to show on failure. Earlier lines are the targets' own output.
const LINES_SHOWN: usize = 40;

/// Runs all targets.
pub(crate) fn all() -> Result<()> {
    run(&[]).map(drop)
}

/// Runs one target with this number of mutations.
pub(crate) fn one(name: &str, mutations: &str) -> Result<()> {
    println!(
        "{}",
        run(&[name, mutations])?.lines().last().unwrap_or_default()
    );
    Ok(())
}

/// Runs the targets with the main workspace's lock file, which tests the shipped versions and
/// reuses most of the build.
fn run(args: &[&str]) -> Result<String> {
    let fuzz = root()?.join("fuzz");
    fs::copy(root()?.join("Cargo.lock"), fuzz.join("Cargo.lock"))
        .context("cannot copy Cargo.lock")?;
    let mut run = cargo()?;
    run.args(["run", "--quiet", "--manifest-path"])
        .arg(fuzz.join("Cargo.toml"))
        .arg("--")
        .args(args);
    let ran = run
        .env("CARGO_TARGET_DIR", target()?)
        .output()
        .context("cannot run cargo")?;
    let told = String::from_utf8_lossy(&ran.stderr).into_owned();
    if !ran.status.success() {
        let lines: Vec<&str> = told.lines().collect();
        bail!(
            "{}",
            lines[lines.len().saturating_sub(LINES_SHOWN)..].join("\n")
        );
    }
    Ok(told)
}
