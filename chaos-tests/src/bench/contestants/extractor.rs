//! The extractor beside a node's agent and containerd, for the contestant `unpack`.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::json;

use super::containerd::{self, NodeContainerd};
use super::sandbox::serve_until;
use crate::lab::agent::LabAgent;
use crate::lab::image::LabImage;
use crate::lab::world::World;
use chaos_support::command::wait_for;
use chaos_support::daemon::Daemon;

/// The socket for the agent, inside containerd's sandbox.
const SOCKET: &str = "/run/extractor.sock";

/// What the agent logs when the extractor has done a pull.
const EXTRACTED: &str = "extracted during the pull";

/// Time limit for that line, after the pull.
const LOG_DEADLINE: Duration = Duration::from_secs(5);

/// Time limit for the copy of the layers, which may wait for a slow disk.
const COPY_DEADLINE: Duration = Duration::from_secs(600);

/// A running extractor.
#[derive(Debug)]
pub(crate) struct NodeExtractor {
    pub(crate) daemon: Daemon,
    agent_log: PathBuf,
}

impl NodeExtractor {
    /// Starts the agent's program in containerd's sandbox. The agent uses it from its next start
    /// on, if its configuration has the section `unpack`.
    pub(crate) async fn start(
        world: &World,
        agent: &LabAgent,
        containerd: &NodeContainerd,
    ) -> Result<Self> {
        let socket = containerd.sandbox.outside(SOCKET);
        agent.configure("unpack", &json!({"socket": socket}))?;
        let run = containerd.sandbox.run(&agent.darter)?;
        let run = run
            .args(["extractor", "--listen", SOCKET, "--group", "0"])
            .args(["--containerd", containerd::SOCKET]);
        let host = &agent.host.name;
        let listens = || async { socket.exists() };
        Ok(Self {
            daemon: serve_until(world, &format!("{host}-extractor"), run, listens).await?,
            agent_log: world.log(&format!("{host}-agent")),
        })
    }

    /// Checks that the node's pull was not left to containerd. Then waits until the extractor has
    /// copied the layers into containerd's store.
    pub(crate) async fn finish(&self, containerd: &NodeContainerd, image: &LabImage) -> Result<()> {
        let is_extracted =
            || async { fs::read_to_string(&self.agent_log).is_ok_and(|it| it.contains(EXTRACTED)) };
        let logged = wait_for(EXTRACTED, LOG_DEADLINE, is_extracted).await;
        ensure!(logged.is_ok(), "the pull was left to containerd");
        let is_copied = || async { image.blobs.iter().all(|it| containerd.has(&it.digest)) };
        wait_for("the copy of the layers", COPY_DEADLINE, is_copied).await
    }
}
