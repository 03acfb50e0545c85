//! podman and buildah: daemonless clients that share CRI-O's registry configuration.

use std::path::PathBuf;

use anyhow::{Result, ensure};

use super::etc::Etc;
use super::image::LabImage;
use super::netns::Host;
use super::runtime::{PULL_DEADLINE, RUN_DEADLINE, Runtime};
use super::world::World;
use chaos_support::command::Invocation;

/// Accepts any image, since signatures are irrelevant here.
pub(crate) const POLICY: &str = r#"{"default": [{"type": "insecureAcceptAnything"}]}"#;

/// podman otherwise raises these limits, which is not permitted inside a container.
const LIMITS: [&str; 2] = ["--ulimit=nofile=1024:1024", "--ulimit=nproc=1024:1024"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tool {
    Podman,
    Buildah,
}

/// podman or buildah with its own storage, on a host with its own /etc.
#[derive(Debug)]
pub(crate) struct Containers {
    tool: Tool,
    etc: Etc,
    dir: PathBuf,
}

impl Tool {
    fn program(self) -> &'static str {
        match self {
            Self::Podman => "podman",
            Self::Buildah => "buildah",
        }
    }
}

impl Containers {
    /// Prepares the tool without starting anything. `etc` configures the registries.
    pub(crate) fn new(world: &World, host: &Host, etc: &Etc, tool: Tool) -> Result<Self> {
        etc.write("containers/policy.json", POLICY)?;
        let dir = world.directory(&format!("{}-{}", host.name, tool.program()))?;
        Ok(Self {
            tool,
            etc: etc.clone(),
            dir,
        })
    }

    pub(crate) fn run(&self) -> Invocation {
        let run = self
            .etc
            .run(self.tool.program())
            .env("HOME", &self.dir)
            .env("TMPDIR", &self.dir);
        let run = run
            .env("XDG_RUNTIME_DIR", &self.dir)
            .arg("--root")
            .arg(self.dir.join("root"));
        let run = run
            .arg("--runroot")
            .arg(self.dir.join("run"))
            .args(["--storage-driver", "overlay"]);
        match self.tool {
            // podman would otherwise keep its other state in the machine's directories.
            Tool::Podman => run
                .arg("--tmpdir")
                .arg(self.dir.join("tmp"))
                .args(["--runtime", "runc"]),
            Tool::Buildah => run,
        }
    }
}

impl Runtime for Containers {
    async fn pull(&self, name: &str) -> Result<()> {
        self.run()
            .args(["pull", "--quiet", name])
            .within(PULL_DEADLINE)
            .output()
            .await
            .map(drop)
    }

    /// buildah cannot run an image, so only its image ID is checked.
    async fn verify(&self, name: &str, image: &LabImage) -> Result<()> {
        let inspect = match self.tool {
            Tool::Podman => ["image", "inspect", "--format", "sha256:{{.Id}}", name],
            Tool::Buildah => [
                "inspect",
                "--type=image",
                "--format",
                "{{.FromImageID}}",
                name,
            ],
        };
        let id = self.run().args(inspect).output().await?;
        let id = id.trim().trim_start_matches("sha256:");
        ensure!(
            image.id == format!("sha256:{id}"),
            "{:?} has image {id}, pushed was {}",
            self.tool,
            image.id
        );
        if self.tool == Tool::Buildah {
            return Ok(());
        }
        let run = self
            .run()
            .args(["--cgroup-manager=cgroupfs", "run", "--rm", "--network=none"])
            .args(LIMITS);
        image.check_print(&run.arg(name).within(RUN_DEADLINE).output().await?)
    }

    async fn forget(&self, name: &str) -> Result<()> {
        self.run()
            .args(["rmi", "--force", name])
            .output()
            .await
            .map(drop)
    }
}
