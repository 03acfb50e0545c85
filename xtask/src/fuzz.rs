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

#[cfg(test)]
mod tests {
    /// With another profile, CI would build every dependency twice.
    #[test]
    fn the_fuzz_targets_have_the_profile_of_the_tests() {
        let profile = |manifest: &'static str| -> Vec<&str> {
            let lines = manifest.lines().skip_while(|it| *it != "[profile.dev]");
            let lines = lines.take_while(|it| *it != "[profile.release]");
            lines
                .filter(|it| !it.is_empty() && !it.starts_with('#'))
                .collect()
        };
        let own = profile(include_str!("../../fuzz/Cargo.toml"));
        assert!(!own.is_empty());
        assert_eq!(own, profile(include_str!("../../Cargo.toml")));
    }
}
