//! Runs the fuzz targets of `fuzz/`.

use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};

use crate::step::{cargo, output, root, succeed, target};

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

/// Runs these targets, or all, under libFuzzer. Each keeps its corpus and its failing inputs in the
/// target directory.
pub(crate) fn guided(names: &[&str]) -> Result<()> {
    succeed(
        cargo()?
            .args(["build", "--locked", "--workspace", "--bin", "libfuzzer"])
            .arg("--features=darter-fuzz/link")
            .env(
                "RUSTC_WORKSPACE_WRAPPER",
                root()?.join("fuzz/instrument.sh"),
            ),
    )?;
    let program = target()?.join("debug/libfuzzer");
    let list = output(Command::new(&program).env_remove("DARTER_FUZZ_TARGET"))?;
    let all: Vec<&str> = list.split_whitespace().collect();
    let are_known = names.iter().all(|name| all.contains(name));
    ensure!(are_known, "no such target; there are {}", all.join(", "));
    for name in if names.is_empty() { &all } else { names } {
        let corpus = target()?.join("corpus").join(name);
        std::fs::create_dir_all(&corpus)?;
        println!("libfuzzer {name} ...");
        succeed(
            Command::new(&program)
                .args(["-max_total_time=120", "-timeout=10", "."])
                .env("DARTER_FUZZ_TARGET", name)
                .current_dir(&corpus),
        )
        .with_context(|| format!("the input is in {}", corpus.display()))?;
    }
    Ok(())
}

/// Selects the whole workspace, so that the dependencies have the features of the tests' build.
fn run(args: &[&str]) -> Result<String> {
    let ran = cargo()?
        .args(["test", "--quiet", "--workspace", "--test", "fuzz", "--"])
        .args(args)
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
