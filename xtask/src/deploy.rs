//! Validates `deploy/` with external tools. The kustomizations and the chart are rendered and
//! checked against the schemas of three Kubernetes versions, promtool tests the alerts, and
//! systemd verifies the units.
//!
//! A missing tool skips its part, or fails in CI. No cluster or running systemd is needed. A test
//! of the agent checks that it accepts the configurations.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail};

use crate::step::{copy_folder, output, root, succeed, target, tool};
use crate::{chart, manual};

/// The kustomizations that users apply. Those in `base` and `components` are only parts of them.
const RENDERED: [&str; 7] = [
    ".",
    "overlays/hijack",
    "overlays/next",
    "overlays/nodes",
    "overlays/secret",
    "overlays/seed",
    "overlays/selinux",
];

/// Minor versions: the oldest, an intermediate one and the newest that kubernetes-validate
/// supports.
const KUBERNETES: [u8; 3] = [chart::OLDEST, 31, 37];

/// The services, each with the limit on its exposure in tenths. systemd's score runs from 0 (locked
/// down) to 10 (its defaults). The extractor needs root and seven capabilities.
const SERVICES: [(&str, u8); 2] = [("darter.service", 20), ("darter-extractor.service", 30)];

/// A dummy secret of 32 zero bytes for the secret overlay. It never leaves the build.
const PLACEHOLDER: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=\n";

/// Runs all checks. `kubernetes-validate` and `helm` come from PyPI or from `tools/validate` in the
/// target directory.
pub(crate) fn check() -> Result<()> {
    let kustomize = root()?.join("deploy/kustomize");
    let work = target()?.join("deploy");
    fs::create_dir_all(&work)?;
    if there_is("kubectl", &["version", "--client"])? {
        // Work on a copy, so that the dummy secret cannot be applied by accident.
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
            validate(&work, &name, &text, chart::OLDEST)?;
            rendered.insert(overlay, text);
        }
        let helm = tool("helm")?;
        if there_is(&helm, &["version"])? {
            for (at, (since, text)) in chart::check(&helm, &rendered)?.iter().enumerate() {
                validate(&work, &format!("chart-{at}"), text, *since)?;
            }
            let manifests = manual::check(&helm, &work)?;
            validate(&work, "manual", &manifests, chart::OLDEST)?;
        }
    }
    if there_is("promtool", &["--version"])? {
        let tests = root()?.join("deploy/alerts-test.yaml");
        succeed(Command::new("promtool").args(["test", "rules"]).arg(tests))?;
    }
    units(&work)
}

/// Validates rendered objects against the schemas, from the minor version `since` on.
fn validate(work: &Path, name: &str, rendered: &str, since: u8) -> Result<()> {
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
        for minor in KUBERNETES.into_iter().filter(|minor| *minor >= since) {
            succeed(
                Command::new(&program)
                    .args(["--strict", "--quiet", "-k", &format!("1.{minor}")])
                    .arg(&file),
            )?;
        }
    }
    Ok(())
}

/// Checks that the secret overlay fails to render without the operator's file. Agents would
/// otherwise start with an arbitrary secret.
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

/// Verifies the units with systemd, using a stub docker.service for the drop-in and a stub program.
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
    let services = SERVICES.map(|(name, _)| copy.join(name));
    for service in &services {
        let text = fs::read_to_string(service)?;
        fs::write(service, text.replace("/usr/bin/darter", "/bin/true"))?;
    }
    let others = ["darter-proxy.socket", "docker.service"].map(|unit| copy.join(unit));
    let mut verify = Command::new("systemd-analyze");
    // Without this, systemd also reports problems in the machine's own units.
    verify
        .args(["verify", "--recursive-errors=no"])
        .args(services)
        .args(others)
        .env("SYSTEMD_UNIT_PATH", format!("{}:", copy.display()));
    let result = verify.output().context("cannot run systemd-analyze")?;
    let told = String::from_utf8_lossy(&result.stderr);
    // An unknown key is only a warning, so check the output too.
    if !result.status.success() || told.contains(&*copy.to_string_lossy()) {
        bail!("systemd-analyze verify: {}\n{told}", result.status);
    }
    for (name, threshold) in SERVICES {
        let mut security = Command::new("systemd-analyze");
        security
            .args(["security", "--offline=true", "--no-pager"])
            .arg(format!("--threshold={threshold}"))
            .arg(copy.join(name));
        let report = output(&mut security)?;
        println!("{}", report.lines().last().unwrap_or_default());
    }
    Ok(())
}

/// Returns whether a program can be run.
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
