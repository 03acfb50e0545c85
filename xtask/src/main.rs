//! The project's `cargo xtask` commands. CI runs `ci`, `deploy` and `lab`, but not `bench`,
//! `fuzz`, `libfuzzer`, `package`, `release` or `publish`.
//!
//! This crate is deliberately thin. Custom checks are in [`tidy`] and [`fence`], and the lab and
//! the benchmark are in the `chaos-tests` crate.

mod chart;
mod ci;
mod circles;
mod demo_build;
mod deny;
mod deploy;
mod fence;
mod fuzz;
mod lab;
mod links;
mod manual;
mod mentions;
mod package;
mod publish;
mod release;
mod statements;
mod step;
mod tidy;
mod tokens;

use std::process::ExitCode;

const USAGE: &str = "usage:
  cargo xtask ci                run fmt, tidy, fence, demo-build, clippy, docs, deny and fuzz
  cargo xtask ci STEP           run one of these steps
  cargo xtask fuzz TARGET MUTATIONS
                                run one fuzz target with this number of mutations
  cargo xtask libfuzzer [TARGET...]
                                run these or all fuzz targets under libFuzzer, two minutes each
  cargo xtask deploy            render and validate deploy/ with kubectl, kubernetes-validate
                                and systemd-analyze
  cargo xtask package [TARGET]  build Debian packages with debhelper: static, or for a rustc target
  cargo xtask release           build all release files for x86_64 and aarch64 (as root)
  cargo xtask release --publish REGISTRY
                                the same, then publish
  cargo xtask publish REGISTRY  push the built image, and a chart that needs no value
  cargo xtask lab [FILTER]      run real clients in network namespaces (as root)
  cargo xtask bench MODE        compare rollouts with the bound and with other tools (as root);
                                see `bench help`";

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let result = match args.as_slice() {
        ["ci"] => ci::run(None),
        ["ci", step] => ci::run(Some(step)),
        ["fuzz", target, mutations] => fuzz::one(target, mutations),
        ["libfuzzer", targets @ ..] => fuzz::guided(targets),
        ["deploy"] => deploy::check(),
        ["package"] => package::make(None),
        ["package", target] => package::make(Some(target)),
        ["release"] => release::make(),
        ["release", "--publish", registry] => release_and_publish(registry),
        ["publish", registry] => publish::Registry::new(registry).and_then(|it| it.push()),
        ["lab", rest @ ..] => lab::run("lab", rest),
        ["bench", rest @ ..] => lab::run("bench", rest),
        _ => Err(anyhow::anyhow!(USAGE)),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn release_and_publish(registry: &str) -> anyhow::Result<()> {
    let registry = publish::Registry::new(registry)?;
    step::require(&["skopeo"])?;
    release::make()?;
    registry.push()
}
