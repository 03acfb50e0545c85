//! The release artefacts. The packages are installed, upgraded and purged in a separate Debian, and
//! the image is built on it and run.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::Pid;
use tokio::time::timeout;

use crate::lab::cpu;
use crate::lab::debian::Debian;
use crate::lab::docker::Docker;
use crate::lab::etc::Etc;
use crate::lab::netns::Host;
use crate::lab::world::World;
use chaos_support::command::Invocation;

use super::installed::demo;

/// The version to upgrade from: the same packages with a lower number.
const OLDER: &str = "0.0.1";

/// Files that the packages create or enable.
const INSTALLED: [&str; 4] = [
    "usr/bin/dfget",
    "etc/darter/config.yaml",
    "etc/systemd/system/multi-user.target.wants/darter.service",
    "etc/systemd/system/sockets.target.wants/darter-proxy.socket",
];

/// The Dragonfly v1 package, which installs a program at the same path.
const V1: &str = "Package: dragonfly-dfget\nVersion: 1.0.6\nArchitecture: all\n\
    Maintainer: v1 <v1@v1.example>\nDescription: v1\n";

/// An operator's own configuration.
const CONFIG: &str = "node: {cluster: mine}\nsecret_file: /etc/darter/secret\n";

/// Stubs for the build tools in the image build. The same command has already built the agent.
const BUILDERS: [(&str, &str); 3] = [
    ("musl-gcc", "#!/bin/sh\n"),
    ("rustup", "#!/bin/sh\n"),
    (
        "cargo",
        "#!/bin/sh\nfor target; do :; done\nmkdir -p target/$target/shipped && cp /darter \
         target/$target/shipped/\n",
    ),
];

/// The names of the image and its base. Their docker daemon stops with the case.
const IMAGE: &str = "darter";
const BASE: &str = "debian";

/// Most of this time goes into copying the base.
const BUILD_DEADLINE: Duration = Duration::from_secs(180);

/// Limit in seconds from container creation to the agent's first response. The fastest start
/// counts, since the machine may be busy.
const START_SECONDS_MAX: f64 = 0.2;
const STARTS: usize = 5;

/// Time limit for a single start.
const START_DEADLINE: Duration = Duration::from_secs(60);

/// The agent's configuration in the image. The lab must run on a nearly full disk too.
const AGENT: &str = "cache: {min_free: 1%}\n";

/// The agent's liveness endpoint.
const LIVE: &str = "http://127.0.0.1:15003/livez";

pub(super) async fn shipped(world: &mut World) -> Result<String> {
    let debian = Debian::install(world).await?;
    packages(world, &debian).await.context("the packages")?;
    let host = world.host("h1").await?;
    let (bytes, seconds) = image(world, &host, &debian).await.context("the image")?;
    let mib = bytes as f64 / f64::from(1 << 20);
    Ok(format!(
        "packages come, are upgraded and go; an image of {mib:.1} MiB answers after {:.0} ms",
        seconds * 1000.0
    ))
}

async fn packages(world: &World, debian: &Debian) -> Result<()> {
    let at = |path: &str| debian.root.join(path);
    let v1 = world.directory("v1")?;
    fs::create_dir_all(v1.join("DEBIAN"))?;
    fs::create_dir_all(v1.join("usr/bin"))?;
    fs::write(v1.join("DEBIAN/control"), V1)?;
    fs::write(v1.join("usr/bin/dfget"), "")?;
    debian.add(&[pack(&v1).await?]).await?;

    let made = [made(world, "darter")?, made(world, "dfget")?];
    debian
        .add(&[older(world, &made[0]).await?, older(world, &made[1]).await?])
        .await?;
    for path in INSTALLED {
        ensure!(at(path).symlink_metadata().is_ok(), "there is no /{path}");
    }
    debian
        .run("dfget")
        .arg("version")
        .output()
        .await
        .context("dfget is another's")?;
    debian
        .run("darter")
        .args(["config", "check", "--offline"])
        .output()
        .await?;
    let libraries = debian.run("ldd").arg("/usr/bin/darter").output().await?;
    ensure!(
        libraries.contains("statically linked"),
        "it needs {libraries}"
    );
    demo(debian.run("darter"))
        .await
        .context("the demo of the installed program")?;
    debian
        .run("getent")
        .args(["passwd", "darter"])
        .output()
        .await?;
    let secret = fs::read(at("etc/darter/secret"))?;
    let meta = fs::metadata(at("etc/darter/secret"))?;
    ensure!(
        (meta.mode() & 0o777, meta.uid()) == (0o600, 0),
        "others than root may read the secret"
    );

    fs::write(at("etc/darter/config.yaml"), CONFIG)?;
    fs::create_dir_all(at("var/lib/darter/blobs"))?;
    debian.add(&made).await?;
    let version = debian
        .run("dpkg-query")
        .args(["--show", "--showformat", "${Version}", "darter"])
        .output()
        .await?;
    ensure!(version != OLDER, "still {version}");
    ensure!(
        fs::read_to_string(at("etc/darter/config.yaml"))? == CONFIG,
        "the configuration was replaced"
    );
    ensure!(
        fs::read(at("etc/darter/secret"))? == secret,
        "the secret was replaced"
    );

    debian
        .run("dpkg")
        .args(["--purge", "dfget", "darter"])
        .output()
        .await?;
    left_nothing(&debian.root).await?;

    // Existing files, such as those from Puppet, are kept without a prompt.
    fs::create_dir_all(at("etc/darter"))?;
    fs::write(at("etc/darter/config.yaml"), CONFIG)?;
    debian.add(&made).await?;
    ensure!(
        fs::read_to_string(at("etc/darter/config.yaml"))? == CONFIG,
        "the configuration was replaced"
    );
    debian
        .run("dpkg")
        .args(["--purge", "dfget", "darter"])
        .output()
        .await?;
    left_nothing(&debian.root).await
}

async fn left_nothing(root: &Path) -> Result<()> {
    let left = Invocation::new("find")
        .arg(root)
        .args(["-name", "*darter*", "-o", "-name", "*dfget*"])
        .output()
        .await?;
    ensure!(left.is_empty(), "after the purge there is still:\n{left}");
    Ok(())
}

/// Returns the output directory of `cargo xtask package` for this machine, next to the agent
/// binary's directory.
fn packages_of(world: &World) -> Result<PathBuf> {
    let target = world
        .darter
        .parent()
        .and_then(Path::parent)
        .context("the agent is in no target directory")?;
    Ok(target
        .join("package")
        .join(format!("{}-unknown-linux-musl", std::env::consts::ARCH)))
}

fn made(world: &World, name: &str) -> Result<PathBuf> {
    let folder = packages_of(world)?;
    for entry in
        fs::read_dir(&folder).context("there are no packages: cargo xtask package makes them")?
    {
        let path = entry?.path();
        let file = path.file_name().unwrap_or_default().to_string_lossy();
        if file.starts_with(&format!("{name}_")) && file.ends_with(".deb") {
            return Ok(path);
        }
    }
    bail!("there is no package {name} in {}", folder.display())
}

/// Repacks a package with a lower version.
async fn older(world: &World, package: &Path) -> Result<PathBuf> {
    let name = package.file_stem().unwrap_or_default().to_string_lossy();
    let folder = world.directory("older")?.join(&*name);
    Invocation::new("dpkg-deb")
        .arg("--raw-extract")
        .arg(package)
        .arg(&folder)
        .output()
        .await?;
    let control = folder.join("DEBIAN/control");
    let text = fs::read_to_string(&control)?;
    let version = text
        .lines()
        .find_map(|line| line.strip_prefix("Version: "))
        .context("a package without a version")?;
    fs::write(&control, text.replace(version, OLDER))?;
    pack(&folder).await
}

async fn pack(folder: &Path) -> Result<PathBuf> {
    let package = folder.with_extension("deb");
    let build = Invocation::new("dpkg-deb")
        .args(["--root-owner-group", "-Zgzip", "-z1", "--build"])
        .arg(folder)
        .arg(&package);
    build.output().await?;
    Ok(package)
}

/// Builds the image. Returns its size in bytes and the seconds until its agent responds.
async fn image(world: &World, host: &Host, debian: &Debian) -> Result<(u64, f64)> {
    fs::copy(
        packages_of(world)?.join("source/program/darter"),
        debian.root.join("darter"),
    )?;
    for (name, text) in BUILDERS {
        let program = debian.root.join("usr/local/bin").join(name);
        fs::write(&program, text)?;
        fs::set_permissions(&program, Permissions::from_mode(0o755))?;
    }
    let base = world.directory("image")?.join("base.tar");
    Invocation::new("tar")
        .arg("-C")
        .arg(&debian.root)
        .args(["--exclude=./proc/*", "-cf"])
        .arg(&base)
        .arg(".")
        .output()
        .await?;

    let docker = Docker::start_configured(world, host, &Etc::new(world, host).await?).await?;
    docker
        .command(["import"])
        .arg(&base)
        .arg(BASE)
        .within(BUILD_DEADLINE)
        .output()
        .await?;
    let build = docker.command([
        "build",
        "--network",
        "none",
        "--build-arg",
        &format!("BUILD_BASE={BASE}"),
    ]);
    let build = build.args(["--file", "deploy/image/Dockerfile", "--tag", IMAGE, "."]);
    build.within(BUILD_DEADLINE).output().await?;
    let bytes = docker
        .command(["image", "inspect", "--format", "{{.Size}}", IMAGE])
        .output()
        .await?
        .trim()
        .parse()?;

    let demo = docker.command([
        "run",
        "--rm",
        "--network",
        "none",
        IMAGE,
        "demo",
        "--agents",
        "2",
        "--size",
        "20MiB",
    ]);
    demo.within(BUILD_DEADLINE).output().await?;
    let config = base.with_file_name("config.yaml");
    fs::write(&config, AGENT)?;
    let mut quickest = f64::INFINITY;
    for _ in 0..STARTS {
        quickest = quickest.min(start(host, &docker, &config).await?);
    }
    ensure!(
        quickest <= START_SECONDS_MAX,
        "it answers after {quickest:.2} s at the earliest"
    );
    Ok((bytes, quickest))
}

/// Starts the agent as a pod does, with only its cache writable.
async fn start(host: &Host, docker: &Docker, config: &Path) -> Result<f64> {
    let run = docker.command([
        "run",
        "--detach",
        "--network",
        "host",
        "--read-only",
        "--volume",
        "/var/lib/darter",
    ]);
    let run = run
        .arg("--volume")
        .arg(format!("{}:/etc/darter/config.yaml:ro", config.display()))
        .args([IMAGE, "agent"]);
    let (container, answered) = tokio::try_join!(run.output(), answered(host))?;
    let container = container.trim();
    let pid = docker
        .command(["inspect", "--format", "{{.State.Pid}}", container])
        .output()
        .await?;
    let pid = pid
        .trim()
        .parse()
        .ok()
        .and_then(Pid::from_raw)
        .context("the agent has ended")?;
    let seconds = answered - cpu::started(pid)?;
    docker
        .command(["rm", "--force", "--volumes", container])
        .output()
        .await?;
    Ok(seconds)
}

/// Returns the machine's uptime at the agent's first response. Polls without a pause, since
/// milliseconds matter.
async fn answered(host: &Host) -> Result<f64> {
    let ask = async {
        while host.run("curl").args(["-sf", LIVE]).output().await.is_err() {}
        cpu::uptime()
    };
    timeout(START_DEADLINE, ask)
        .await
        .context("the agent does not answer")?
}
