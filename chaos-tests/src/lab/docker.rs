//! A per-host docker daemon, controlled with the docker CLI.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::etc::Etc;
use super::image::LabImage;
use super::netns::Host;
use super::runtime::{PULL_DEADLINE, RUN_DEADLINE, RegistryRoute, Runtime};
use super::world::World;
use chaos_support::command::{Invocation, wait_for};
use chaos_support::daemon::Daemon;

/// Time limit for dockerd to start, including its containerd.
const START_DEADLINE: Duration = Duration::from_secs(60);

/// Prefers the daemon's own client, since a newer one on the PATH may reject Debian's old daemon.
const CLIENTS: [&str; 2] = ["/usr/bin/docker", "docker"];

/// A docker daemon, configured either with only a proxy and a CA or by its own /etc.
#[derive(Debug)]
pub(crate) struct Docker {
    socket: String,
    home: std::path::PathBuf,
    daemon: Daemon,
}

impl Docker {
    /// Starts a daemon on `host` and waits until it responds.
    pub(crate) async fn start(
        world: &World,
        host: &Host,
        route: RegistryRoute<'_>,
    ) -> Result<Self> {
        let ca = route.ca.context("docker wants TLS")?;
        let run = host.run_trusting(route.name, ca, "dockerd");
        let run = match route.proxy {
            Some(proxy) => run.env("HTTPS_PROXY", proxy),
            None => run,
        };
        Self::launch(world, host, run).await
    }

    /// Starts a daemon on `host` with the files in `etc`, including the environment from its unit's
    /// drop-ins.
    pub(crate) async fn start_configured(world: &World, host: &Host, etc: &Etc) -> Result<Self> {
        let run = etc.with_environment_of("docker", etc.run("dockerd"))?;
        Self::launch(world, host, run).await
    }

    async fn launch(world: &World, host: &Host, run: Invocation) -> Result<Self> {
        let name = format!("{}-docker", host.name);
        let dir = world.directory(&name)?;
        let socket = format!("unix://{}", dir.join("sock").display());
        let run = run
            .arg("--data-root")
            .arg(dir.join("data"))
            .arg("--exec-root")
            .arg(dir.join("exec"))
            .args(["-H", &socket, "-p"])
            .arg(dir.join("pid"))
            .args(["--iptables=false", "--ip6tables=false", "--bridge=none"]);
        let daemon = Daemon::start(&name, run, &world.log(&name))?;
        let mut docker = Self {
            socket,
            home: dir,
            daemon,
        };
        let answers = || async { docker.command(["version"]).output().await.is_ok() };
        let started = wait_for(&name, START_DEADLINE, answers).await;
        docker.daemon.check()?;
        started.map(|()| docker)
    }

    /// Returns its address, as `DOCKER_HOST` takes it.
    pub(crate) fn address(&self) -> &str {
        &self.socket
    }

    pub(crate) async fn stop(self) -> Result<()> {
        self.daemon.stop().await
    }

    pub(crate) fn command<'a>(&self, args: impl IntoIterator<Item = &'a str>) -> Invocation {
        let client = CLIENTS
            .into_iter()
            .find(|client| Path::new(client).is_file())
            .unwrap_or("docker");
        Invocation::new(client)
            .env("HOME", &self.home)
            .args(["-H", &self.socket])
            .args(args)
    }
}

impl Runtime for Docker {
    async fn pull(&self, name: &str) -> Result<()> {
        self.command(["pull", "--quiet", name])
            .within(PULL_DEADLINE)
            .output()
            .await
            .map(drop)
    }

    async fn verify(&self, name: &str, image: &LabImage) -> Result<()> {
        let id = self
            .command(["image", "inspect", "--format", "{{.Id}}", name])
            .output()
            .await?;
        ensure!(
            id.trim() == image.id,
            "docker has image {}, pushed was {}",
            id.trim(),
            image.id
        );
        let run = self
            .command(["run", "--rm", "--network", "none", name])
            .within(RUN_DEADLINE);
        image.check_print(&run.output().await?)
    }

    async fn forget(&self, name: &str) -> Result<()> {
        self.command(["image", "rm", "--force", name])
            .output()
            .await
            .map(drop)
    }
}
