//! Builds the agent, then builds and runs the lab or the benchmark.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::step::{cargo, root, succeed, target};

/// Runs `program`, which is `lab` or `bench`, with `args`. The benchmark measures the agent as it is
/// shipped, and the lab tests the one that builds sooner.
pub(crate) fn run(program: &str, args: &[&str]) -> Result<()> {
    build("release", "chaos-tests", program)?;
    let mut path = target()?.join("release").join(program);
    // Without root, both only report that they need it, so skip the agent's build.
    let is_help = args
        .iter()
        .any(|arg| ["help", "--help", "-h"].contains(arg));
    if fs::metadata("/proc/self")?.uid() == 0 && !is_help {
        if program == "bench" {
            build("shipped", "darter-agent", "darter")?;
            // The program takes the agent from its own directory.
            let copy = target()?.join("shipped").join(program);
            fs::copy(&path, &copy).with_context(|| format!("writing {}", copy.display()))?;
            path = copy;
        } else {
            build("release", "darter-agent", "darter")?;
        }
    }
    succeed(Command::new(path).current_dir(root()?).args(args))
}

fn build(profile: &str, package: &str, binary: &str) -> Result<()> {
    let options = ["--profile", profile, "-p", package, "--bin", binary];
    succeed(cargo()?.args(["build", "--locked"]).args(options))
}
