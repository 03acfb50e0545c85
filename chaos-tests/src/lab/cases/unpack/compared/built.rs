//! Images that docker and buildah build from one Dockerfile.

use std::fs;
use std::path::Path;

use anyhow::Result;

use crate::lab::containers::{Containers, Tool};
use crate::lab::docker::Docker;
use crate::lab::etc::Etc;
use crate::lab::registry::LabRegistry;
use crate::lab::runtime::PULL_DEADLINE;
use crate::lab::world::World;

const DOCKERFILE: &str = r#"FROM scratch
COPY --chown=5:6 busybox /bin/busybox
RUN ["/bin/busybox", "--install", "/bin"]
RUN mkdir -p /app/old/deep /app/renewed /shared /spool && cd /app \
 && echo one > old/deep/file && echo two > renewed/old && echo three > gone && echo four > kept \
 && ln kept hard && ln -s kept soft && mkfifo fifo && mknod device c 1 3 \
 && truncate -s 3M sparse && echo end >> sparse && touch -d '2001-02-03 04:05:06' dated \
 && long=$(printf %0150d 0) && mkdir $long && echo five > $long/$long && ln -s $long/$long far \
 && cp kept setuid && chown 70000:70001 setuid /shared && chmod 4755 setuid \
 && chmod 2775 /shared && chmod 1770 /spool
RUN cd /app && rm -r old gone renewed && mkdir renewed gone && echo six > renewed/new \
 && chmod 600 kept && touch /shared/file /spool/file
COPY Dockerfile /spool/new/
CMD ["/bin/true"]
"#;

/// Builds and pushes both images, and returns their names.
pub(super) async fn push_images(world: &World, registry: &LabRegistry) -> Result<[String; 2]> {
    let context = world.directory("context")?;
    fs::write(context.join("Dockerfile"), DOCKERFILE)?;
    fs::copy("/usr/bin/busybox", context.join("busybox"))?;
    let names = tokio::try_join!(
        with_docker(world, registry, &context),
        with_buildah(world, registry, &context)
    )?;
    Ok(names.into())
}

async fn with_docker(world: &World, registry: &LabRegistry, context: &Path) -> Result<String> {
    let name = registry.image("docker");
    let docker = Docker::start(world, &registry.host, registry.route()).await?;
    let build = docker.command(["build", "--network=none", "--tag", &name]);
    build.arg(context).within(PULL_DEADLINE).output().await?;
    docker.command(["push", &name]).output().await?;
    docker.stop().await?;
    Ok(name)
}

async fn with_buildah(world: &World, registry: &LabRegistry, context: &Path) -> Result<String> {
    let name = registry.image("buildah");
    let etc = Etc::new(world, &registry.host).await?;
    let buildah = Containers::new(world, &registry.host, &etc, Tool::Buildah)?;
    let build = buildah.run().args(["build", "--layers", "--tag", &name]);
    let build = build.args(["--isolation=chroot", "--cap-add=MKNOD"]);
    build.arg(context).within(PULL_DEADLINE).output().await?;
    let push = buildah.run().args(["push", "--tls-verify=false", &name]);
    push.output().await?;
    Ok(name)
}
