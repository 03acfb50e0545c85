//! All release artefacts carry one version and commit, and the image works with older manifests.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use clap::{CommandFactory as _, Parser as _};
use darter_agent::cli::Args;
use serde_json::Value;

use crate::deploy::{documents, kustomizations, strings, text};
use crate::stage::{command, program};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The workloads of earlier releases, unchanged.
const RELEASED: [&str; 2] = ["7d49ef7.yaml", "2c327da.yaml"];

/// The agent's user ID in all of them.
const USER: u32 = 65532;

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

/// Pods keep working for a user who only bumps the image tag.
#[test]
fn the_image_does_what_released_manifests_ask_for() {
    let folder = root().join("agent/tests/system/release");
    let mut prepared = 0;
    for workload in RELEASED
        .iter()
        .flat_map(|file| documents(&folder.join(file)))
    {
        let pod = &workload["spec"]["template"]["spec"];
        for container in pod["initContainers"].as_array().into_iter().flatten() {
            prepare(container);
            prepared += 1;
        }
        for container in pod["containers"].as_array().unwrap() {
            assert!(container["command"].is_null(), "the image's own program");
            let args = strings(container, "args");
            assert!(
                Args::try_parse_from(["darter"].iter().chain(&args)).is_ok(),
                "darter {args:?}"
            );
        }
    }
    assert_eq!(prepared, 2);
}

/// Runs an init container and checks that it hands the cache directory to the agent's user.
fn prepare(container: &Value) {
    let top = tempfile::tempdir().unwrap();
    let cache = top.path().join("cache");
    fs::create_dir(&cache).unwrap();
    let us = fs::metadata(&cache).unwrap();
    // Only root can change a file's owner.
    let (uid, gid) = if us.uid() == 0 {
        (USER, USER)
    } else {
        (us.uid(), us.gid())
    };
    let entry = strings(container, "command");
    let name = entry.first().copied().unwrap_or("darter");
    if name != "darter" {
        let link = format!("ln -s darter /image/usr/bin/{name} ");
        assert!(
            text(&root().join("deploy/image/Dockerfile")).contains(&link),
            "the image has no {name}"
        );
    }
    let called = top.path().join(name);
    symlink(program(), &called).unwrap();
    let mut run = command(&called).into_std();
    for word in entry
        .iter()
        .skip(1)
        .copied()
        .chain(strings(container, "args"))
    {
        run.arg(match word {
            "65532" => uid.to_string(),
            "65532:65532" => format!("{uid}:{gid}"),
            "/var/lib/darter" => cache.display().to_string(),
            other => other.to_owned(),
        });
    }
    output(&mut run);
    let now = fs::metadata(&cache).unwrap();
    assert_eq!(
        (now.uid(), now.gid(), now.permissions().mode() & 0o7777),
        (uid, gid, 0o700),
        "{run:?}"
    );
}
