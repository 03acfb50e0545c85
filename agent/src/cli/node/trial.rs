//! Whether a runtime's pulls really come through the agent: seen at the agent, while the runtime pulls an image (`--pull`).

use std::io::ErrorKind;

use anyhow::{Context as _, bail};
use tokio::process::Command;

use super::args::{NodeConfigureArgs, Runtime};
use super::{Setup, local, print, reference};
use crate::cli::agent::Agent;

/// What the agent counts of images that it gives to clients: from the swarm, and past it.
const GIVEN: [&str; 2] = [
    "darter_client_sent_bytes_total",
    "darter_passed_bytes_total",
];

/// Those of the second kind that it cannot read, such as the images of a registry that is not in `hijack.hosts`.
const UNREAD: &str = "darter_tunnelled_bytes_total";

/// Has the runtime pull the image of `--pull`, or says how its owner can see that the agent is asked.
///
/// # Errors
/// If the pull fails, or nothing of it comes through the agent. All files stay as they are.
pub(super) async fn run(setup: &Setup<'_>) -> anyhow::Result<()> {
    let NodeConfigureArgs { pull, runtime, .. } = setup.args;
    // The runtimes of another host are not here to be tried.
    if !setup.root.is_host() {
        return Ok(());
    }
    let Some(image) = pull else {
        let registry = setup.registries.first().map(reference).unwrap_or_default();
        let program = clients(*runtime)[0];
        let _ = print(&format!(
            "no pull was tried. To see one come through the agent: {program} pull {registry}/IMAGE, with an image that this host does not \
             have yet, then darter why IMAGE"
        ));
        return Ok(());
    };
    let agent = Agent {
        admin: local(setup.config.admin.listen),
        token_file: None,
    };
    let before = given(&agent).await?;
    let program = pulled(*runtime, image).await?;
    let bytes = given(&agent).await?.saturating_sub(before);
    if bytes == 0 {
        bail!(
            "{program} has pulled {image}, and nothing of it came through the agent. Either this host had the image already, or what is \
             said above is still to be done"
        );
    }
    let _ = print(&format!(
        "tried: {program} has pulled {image}, and the agent gave {bytes} bytes meanwhile"
    ));
    Ok(())
}

/// The programs that have a runtime pull an image.
fn clients(runtime: Runtime) -> &'static [&'static str] {
    match runtime {
        Runtime::Containerd => &["crictl"],
        Runtime::Docker => &["docker"],
        Runtime::Crio => &["podman", "crictl"],
    }
}

/// Pulls an image with the first of a runtime's clients that is there, and says which.
async fn pulled(runtime: Runtime, image: &str) -> anyhow::Result<&'static str> {
    let clients = clients(runtime);
    for program in clients {
        match Command::new(program).args(["pull", image]).output().await {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error).context(*program),
            Ok(done) if done.status.success() => return Ok(program),
            Ok(done) => bail!(
                "{program} cannot pull {image}: {}",
                String::from_utf8_lossy(&done.stderr).trim()
            ),
        }
    }
    bail!(
        "{image} was not pulled: {} is not installed",
        clients.join(" or ")
    )
}

/// Bytes that the agent has given to clients so far, and that it could have had from the swarm.
async fn given(agent: &Agent) -> anyhow::Result<u64> {
    let metrics = agent.text("/metrics").await?;
    let counted = |names: &[&str]| -> u64 {
        let lines = metrics.lines().filter_map(|line| line.split_once(' '));
        lines
            .filter(|(name, _)| names.contains(name))
            .filter_map(|(_, value)| value.parse::<u64>().ok())
            .sum()
    };
    Ok(counted(&GIVEN).saturating_sub(counted(&[UNREAD])))
}
