//! A per-host containerd, controlled with `ctr`.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::cri;
use super::etc::Etc;
use super::image::LabImage;
use super::netns::Host;
use super::runtime::{PULL_DEADLINE, RUN_DEADLINE, Runtime};
use super::world::World;
use chaos_support::command::{Invocation, wait_for};
use chaos_support::daemon::Daemon;

/// Time limit for containerd to start.
const START_DEADLINE: Duration = Duration::from_secs(60);

/// Names a directory with another release's `containerd`, `ctr` and shim.
const PROGRAMS_VARIABLE: &str = "CONTAINERD";

/// The configuration file, relative to /etc.
pub(crate) const CONFIG: &str = "containerd/config.toml";

/// The directory of per-registry settings, relative to /etc.
pub(crate) const HOSTS: &str = "containerd/certs.d";

/// A running containerd.
#[derive(Debug)]
pub(crate) struct Containerd {
    etc: Etc,
    dir: PathBuf,
    daemon: Daemon,
}

impl Containerd {
    /// Starts a containerd on `host` that pulls images of `registry` from `mirror`, with `?ns=`.
    /// Without `ca` it does not trust the registry, so a pull that bypasses the mirror fails.
    pub(crate) async fn start(
        world: &World,
        host: &Host,
        registry: &str,
        mirror: &str,
        ca: Option<&Path>,
    ) -> Result<Self> {
        let etc = Etc::new(world, host).await?;
        etc.write(CONFIG, &Self::config(world, host)?)?;
        let trust = ca
            .map(|ca| format!("ca = {:?}\n", ca.display().to_string()))
            .unwrap_or_default();
        let mirror = format!(
            "server = \"https://{registry}\"\n[host.\"{mirror}\"]\n\
             capabilities = [\"pull\", \"resolve\"]\n{trust}"
        );
        etc.write(&format!("{HOSTS}/{registry}/hosts.toml"), &mirror)?;
        Self::start_configured(world, host, &etc).await
    }

    /// Returns a `config.toml` that does not conflict with other containerds on the machine.
    pub(crate) fn config(world: &World, host: &Host) -> Result<String> {
        let dir = world.directory(&format!("{}-containerd", host.name))?;
        let path =
            |file: &str| serde_json::Value::from(dir.join(file).to_string_lossy().into_owned());
        // A JSON string is also a valid TOML string.
        Ok(format!(
            "version = 2\nroot = {}\nstate = {}\ndisabled_plugins = \
             [\"io.containerd.grpc.v1.cri\"]\n[grpc]\naddress = {}\n[ttrpc]\naddress = {}\n\
             [plugins.\"io.containerd.grpc.v1.cri\".registry]\nconfig_path = \"/etc/{HOSTS}\"\n\
             [plugins.\"io.containerd.nri.v1.nri\"]\ndisable = true\n",
            path("root"),
            path("state"),
            path("sock"),
            path("ttrpc")
        ))
    }

    /// Returns containerd's default `config.toml`, with its paths moved into the world.
    pub(crate) async fn default_config(world: &World, host: &Host) -> Result<String> {
        let dir = world
            .directory(&format!("{}-containerd", host.name))?
            .display()
            .to_string();
        let text = with_chosen_release(Invocation::new("containerd"))
            .args(["config", "default"])
            .output()
            .await?;
        let text = text.replace("/run/containerd/containerd.sock", &format!("{dir}/sock"));
        Ok(text
            .replace("/run/containerd", &format!("{dir}/state"))
            .replace("/var/lib/containerd", &format!("{dir}/root")))
    }

    /// Starts a containerd on `host` with the files in `etc`, whose [`CONFIG`] comes from
    /// [`Containerd::config`] or [`Containerd::default_config`].
    pub(crate) async fn start_configured(world: &World, host: &Host, etc: &Etc) -> Result<Self> {
        let name = format!("{}-containerd", host.name);
        let dir = world.directory(&name)?;
        let run = with_chosen_release(etc.run("containerd"));
        let daemon = Daemon::start(&name, run, &world.log(&name))?;
        let mut containerd = Self {
            etc: etc.clone(),
            dir,
            daemon,
        };
        // After a second without a socket, ctr pauses for another.
        let answers = || async {
            containerd.socket().exists() && containerd.ctr(["version"]).output().await.is_ok()
        };
        let started = wait_for(&name, START_DEADLINE, answers).await;
        containerd.daemon.check()?;
        started.map(|()| containerd)
    }

    pub(crate) async fn stop(self) -> Result<()> {
        self.daemon.stop().await
    }

    /// Stops it and starts it again, so that it reads its configuration anew.
    pub(crate) async fn restart(self, world: &World, host: &Host) -> Result<Self> {
        self.daemon.stop().await?;
        Self::start_configured(world, host, &self.etc).await
    }

    /// Returns whether it accepts [`Containerd::pull_as_kubernetes`].
    pub(crate) async fn serves_kubernetes(&self) -> bool {
        cri::answers(&self.socket()).await
    }

    /// Returns the directory of its blobs.
    pub(crate) fn blobs(&self) -> PathBuf {
        self.dir.join("root/io.containerd.content.v1.content/blobs")
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.dir.join("sock")
    }

    pub(crate) async fn import(&self, archive: &Path) -> Result<()> {
        self.ctr(["images", "import"])
            .arg(archive)
            .within(PULL_DEADLINE)
            .output()
            .await
            .map(drop)
    }

    /// Pulls an image as a kubelet does, with the CRI's gRPC call `PullImage`.
    pub(crate) async fn pull_as_kubernetes(&self, name: &str) -> Result<()> {
        cri::pull(&self.socket(), name, None, PULL_DEADLINE).await
    }

    /// Builds a `ctr` command. It runs inside the host because `ctr` fetches images itself.
    pub(crate) fn ctr<'a>(&self, args: impl IntoIterator<Item = &'a str>) -> Invocation {
        self.run("ctr")
            .arg("--address")
            .arg(self.socket())
            .args(args)
    }

    /// Builds a command that has containerd's network and mounts.
    pub(crate) fn run(&self, program: impl AsRef<OsStr>) -> Invocation {
        let pid = self.daemon.pid.as_raw_nonzero().to_string();
        let enter = Invocation::new("nsenter").args(["--target", &pid, "--mount", "--net"]);
        with_chosen_release(enter.arg(program))
    }

    /// Returns the directory of its snapshots, as [`Containerd::run`] sees it.
    pub(crate) fn snapshots(&self) -> PathBuf {
        self.dir
            .join("root/io.containerd.snapshotter.v1.overlayfs/snapshots")
    }
}

fn with_chosen_release(run: Invocation) -> Invocation {
    match std::env::var(PROGRAMS_VARIABLE) {
        Ok(folder) => run.env("PATH", format!("{folder}:/usr/bin:/bin:/usr/sbin:/sbin")),
        Err(_) => run,
    }
}

impl Runtime for Containerd {
    async fn pull(&self, name: &str) -> Result<()> {
        let pull = self.ctr([
            "images",
            "pull",
            "--hosts-dir",
            &format!("/etc/{HOSTS}"),
            name,
        ]);
        pull.within(PULL_DEADLINE).output().await.map(drop)
    }

    async fn verify(&self, name: &str, image: &LabImage) -> Result<()> {
        let list = self
            .ctr(["images", "list", &format!("name=={name}")])
            .output()
            .await?;
        let line = list
            .lines()
            .find(|line| line.starts_with(name))
            .context("ctr does not list the image")?;
        ensure!(
            line.contains(&image.manifest),
            "containerd has {line:?}, pushed was {}",
            image.manifest
        );
        // Through ctr's own pipes, the last output of a short-lived container can be lost.
        let log = self.dir.join("container.log");
        std::fs::write(&log, "")?;
        let run = self
            .ctr(["run", "--rm", "--log-uri"])
            .arg(format!("file://{}", log.display()))
            .args([name, "lab"]);
        run.within(RUN_DEADLINE).output().await?;
        image.check_print(&std::fs::read_to_string(&log)?)
    }

    async fn forget(&self, name: &str) -> Result<()> {
        self.ctr(["images", "remove", "--sync", name])
            .output()
            .await
            .map(drop)
    }
}
