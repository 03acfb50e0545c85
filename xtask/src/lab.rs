//! Builds the agent, then builds and runs the lab or the benchmark.

use std::os::unix::fs::MetadataExt as _;

use anyhow::Result;

use crate::step::{cargo, succeed};

/// Runs `program`, which is `lab` or `bench`, with `args`.
pub(crate) fn run(program: &str, args: &[&str]) -> Result<()> {
    // Without root, both only report that they need it, so skip the agent's build.
    if std::fs::metadata("/proc/self")?.uid() == 0 {
        succeed(cargo()?.args([
            "build",
            "--release",
            "--locked",
            "-p",
            "darter-agent",
            "--bin",
            "darter",
        ]))?;
    }
    let mut run = cargo()?;
    run.args([
        "run",
        "--quiet",
        "--release",
        "--locked",
        "-p",
        "chaos-tests",
        "--bin",
        program,
        "--",
    ])
    .args(args);
    succeed(&mut run)
}
