//! What is in `deploy/`, judged by the programs that it is for: every kustomization and the chart are rendered and held
//! against the schemas of three versions of Kubernetes, and systemd reads the units.
//!
//! Where a program is missing its part is skipped, which in CI is a failure. Nothing is started, and no cluster and no
//! running systemd is needed. Not here: that the agent takes the configurations, which a test of the agent shows.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use crate::chart;
use crate::step::{copy_folder, output, root, succeed, target, tool};

/// The kustomizations that somebody applies; those in `base` and `components` are only parts of them.
const RENDERED: [&str; 7] = [
    ".",
    "overlays/hijack",
    "overlays/next",
    "overlays/nodes",
    "overlays/secret",
    "overlays/seed",
    "overlays/selinux",
];

/// An old version, one in between and the newest that kubernetes-validate knows.
const KUBERNETES: [&str; 3] = ["1.25", "1.31", "1.37"];

/// What the secret overlay is given, if there is no such file: 32 bytes of nothing, which never leaves the build.
const PLACEHOLDER: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=\n";

/// Checks all of it. `kubernetes-validate` and `helm` come from PyPI, or lie in `tools/validate` of the target directory.
pub(crate) fn check() -> Result<()> {
    let kustomize = root()?.join("deploy/kustomize");
    let work = target()?.join("deploy");
    fs::create_dir_all(&work)?;
    if there_is("kubectl", &["version", "--client"])? {
        // A copy, so that the placeholder is nowhere where somebody could apply it.
        let copy = work.join("kustomize");
        if copy.exists() {
            fs::remove_dir_all(&copy)?;
        }
        copy_folder(&kustomize, &copy)?;
        refuse_without_secret(&copy)?;
        fs::write(copy.join("components/secret/secret"), PLACEHOLDER)?;
        let mut rendered = BTreeMap::new();
        for overlay in RENDERED {
            let text = output(
                Command::new("kubectl")
                    .arg("kustomize")
                    .arg(copy.join(overlay)),
            )?;
            let name = if overlay == "." {
                "default".to_owned()
            } else {
                overlay.replace('/', "-")
            };
            validate(&work, &name, &text)?;
            rendered.insert(overlay, text);
        }
        let helm = tool("helm")?;
        if there_is(&helm, &["version"])? {
            for (at, text) in chart::check(&helm, &rendered)?.iter().enumerate() {
                validate(&work, &format!("chart-{at}"), text)?;
            }
        }
    }
    units(&work)
}

/// Holds what was rendered against the schemas.
fn validate(work: &Path, name: &str, rendered: &str) -> Result<()> {
    let file = work.join(format!("{name}.yaml"));
    fs::write(&file, rendered)?;
    println!(
        "{name}: {} objects",
        rendered
            .lines()
            .filter(|line| line.starts_with("kind: "))
            .count()
    );
    let program = tool("kubernetes-validate")?;
    if there_is(&program, &["--version"])? {
        for version in KUBERNETES {
            succeed(
                Command::new(&program)
                    .args(["--strict", "--quiet", "-k", version])
                    .arg(&file),
            )?;
        }
    }
    Ok(())
}

/// Without the operator's file the overlay that takes it must not render, or agents would start with whatever is there.
fn refuse_without_secret(kustomize: &Path) -> Result<()> {
    let mut command = Command::new("kubectl");
    let refused = command
        .arg("kustomize")
        .arg(kustomize.join("overlays/secret"))
        .output()?;
    let told = String::from_utf8_lossy(&refused.stderr);
    if refused.status.success() || !told.contains("components/secret/secret") {
        bail!(
            "overlays/secret without its file: {}, {told}",
            refused.status
        );
    }
    Ok(())
}

/// Lets systemd read the units, with a docker.service for the drop-in and programs that exist.
fn units(work: &Path) -> Result<()> {
    if !there_is("systemd-analyze", &["--version"])? {
        return Ok(());
    }
    let copy = work.join("systemd");
    if copy.exists() {
        fs::remove_dir_all(&copy)?;
    }
    copy_folder(&root()?.join("deploy/systemd"), &copy)?;
    let docker = "[Unit]\nDescription=docker\n[Service]\nExecStart=/bin/true\n";
    fs::write(copy.join("docker.service"), docker)?;
    let service = copy.join("darter.service");
    let text = fs::read_to_string(&service)?;
    fs::write(&service, text.replace("/usr/bin/darter", "/bin/true"))?;
    let units =
        ["darter.service", "darter-proxy.socket", "docker.service"].map(|unit| copy.join(unit));
    let mut verify = Command::new("systemd-analyze");
    // Without this it looks for the machine's own units, and what those lack is not ours.
    verify
        .args(["verify", "--recursive-errors=no"])
        .args(&units)
        .env("SYSTEMD_UNIT_PATH", format!("{}:", copy.display()));
    let result = verify.output().context("cannot run systemd-analyze")?;
    let told = String::from_utf8_lossy(&result.stderr);
    // It warns of a key that it does not know and goes on.
    if !result.status.success() || told.contains(&*copy.to_string_lossy()) {
        bail!("systemd-analyze verify: {}\n{told}", result.status);
    }
    // 0 is locked up, 10 is as it comes; the threshold is in tenths.
    let mut security = Command::new("systemd-analyze");
    security
        .args(["security", "--offline=true", "--no-pager", "--threshold=20"])
        .arg(&service);
    println!(
        "{}",
        output(&mut security)?.lines().last().unwrap_or_default()
    );
    Ok(())
}

/// Whether a program can be run.
fn there_is(program: &str, args: &[&str]) -> Result<bool> {
    if Command::new(program)
        .args(args)
        .output()
        .is_ok_and(|output| output.status.success())
    {
        return Ok(true);
    }
    if std::env::var_os("CI").is_some() {
        bail!("{program} is missing");
    }
    println!("{program} is missing: skipped");
    Ok(false)
}
