//! All release artefacts carry one version and commit.

use std::path::{Path, PathBuf};
use std::process::Command;

use clap::CommandFactory as _;
use darter_agent::cli::Args;

use crate::deploy::{documents, kustomizations, text};
use crate::stage::{command, program};

const VERSION: &str = env!("CARGO_PKG_VERSION");

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Runs a command that must succeed and returns its output.
fn output(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(
        output.status.success(),
        "{command:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).unwrap()
}

fn darter() -> Command {
    command(program()).into_std()
}

#[test]
fn the_program_names_its_commit() {
    let said = output(darter().arg("version"));
    assert_eq!(output(darter().arg("--version")), said);
    let commit = said
        .trim_end()
        .strip_prefix(&format!("darter {VERSION} ("))
        .unwrap()
        .split_once(") commit ")
        .unwrap()
        .1;
    // A source archive has no git repository.
    if root().join(".git").exists() {
        let head = output(
            Command::new("git")
                .current_dir(root())
                .args(["rev-parse", "HEAD"]),
        );
        assert!(
            head.starts_with(commit) && commit.len() == 12,
            "{said} is not of {head}"
        );
    }
}

#[test]
fn completions_and_manual_cover_every_command() {
    let bash = output(darter().args(["completion", "bash"]));
    let manual = output(darter().arg("manual"));
    for command in Args::command()
        .get_subcommands()
        .map(clap::Command::get_name)
    {
        assert!(bash.contains(&format!("darter,{command})")), "{command}");
        assert!(
            manual.contains(&format!(".TH darter-{command} 1")),
            "{command}"
        );
    }
}

/// Nodes do not pull a tag that they already have.
#[test]
fn installed_artifacts_have_the_program_version() {
    for (folder, kustomization) in kustomizations() {
        for image in kustomization["images"].as_array().into_iter().flatten() {
            let is_next = folder.ends_with("overlays/next");
            assert_eq!(image["newTag"] != VERSION, is_next, "{}", folder.display());
        }
    }
    let chart = documents(&root().join("deploy/chart/Chart.yaml")).remove(0);
    assert_eq!(
        (chart["version"].as_str(), chart["appVersion"].as_str()),
        (Some(VERSION), Some(VERSION))
    );
    for (file, named) in [
        (
            "deploy/image/Dockerfile",
            format!("org.opencontainers.image.version={VERSION} "),
        ),
        (
            "deploy/image/Dockerfile",
            "org.opencontainers.image.revision=$DARTER_COMMIT".to_owned(),
        ),
        ("deploy/image/README.md", format!("darter-agent:{VERSION} ")),
        ("deploy/kustomize/README.md", format!("newTag: {VERSION}}}")),
        ("docs/install.md", format!("darter_{VERSION}_amd64.deb")),
    ] {
        assert!(
            text(&root().join(file)).contains(&named),
            "{file} has no {named}"
        );
    }
}
