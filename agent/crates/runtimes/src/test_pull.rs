//! `--pull`: checks the agent's metrics to confirm that a real pull goes through it.

use std::io::ErrorKind;

use anyhow::{Context as _, bail};
use darter_common::readable::ByteSize;
use darter_common::terminal::print;
use darter_tools::admin_client::AdminArgs;
use tokio::process::Command;

use super::args::{NodeConfigureArgs, RuntimeKind};
use super::probe;
use super::setup::RuntimeSetup;

/// The counters of bytes served to clients, from the swarm and forwarded from the upstream.
const SERVED_METRICS: [&str; 2] = [
    "darter_client_sent_bytes_total",
    "darter_passed_bytes_total",
];

/// The forwarded bytes that the agent cannot read because they are inside a TLS tunnel, such as
/// those of a registry that is not in `hijack.hosts`. `SERVED_METRICS` includes them.
const TUNNELLED_METRIC: &str = "darter_tunnelled_bytes_total";

/// Pulls the image of `--pull`, if that option is given.
///
/// # Errors
/// Fails if the pull fails or does not go through the agent, or if the agent's metrics cannot be
/// read. The runtime's files stay as they were written.
pub(super) async fn run(setup: &RuntimeSetup<'_>) -> anyhow::Result<()> {
    let NodeConfigureArgs { pull, runtime, .. } = setup.args;
    let Some(image) = pull else {
        return Ok(());
    };
    let agent = probe::admin_port_client(setup);
    let before = served_bytes(&agent).await?;
    let program = pull_image(*runtime, image).await?;
    let bytes = served_bytes(&agent).await?.saturating_sub(before);
    if bytes == 0 {
        bail!(
            "{program} has pulled {image}, but nothing of it came through the agent. Either this \
             host already had the image, or the steps above are still to be done"
        );
    }
    let _ = print(&format!(
        "{program} has pulled {image}, and the agent served {} meanwhile",
        ByteSize(bytes)
    ));
    Ok(())
}

/// Returns the programs that can pull an image for a runtime.
fn clients(runtime: RuntimeKind) -> &'static [&'static str] {
    match runtime {
        RuntimeKind::Containerd => &["crictl"],
        RuntimeKind::Docker => &["docker"],
        RuntimeKind::Crio => &["podman", "crictl"],
    }
}

/// Pulls an image with the first installed client, and returns that client's name.
async fn pull_image(runtime: RuntimeKind, image: &str) -> anyhow::Result<&'static str> {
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

/// Returns the bytes served to clients so far, excluding tunnelled ones.
async fn served_bytes(agent: &AdminArgs) -> anyhow::Result<u64> {
    let metrics = agent.get_text("/metrics").await?;
    let sum_of = |names: &[&str]| -> u64 {
        let lines = metrics.lines().filter_map(|line| line.split_once(' '));
        lines
            .filter(|(name, _)| names.contains(name))
            .filter_map(|(_, value)| value.parse::<u64>().ok())
            .sum()
    };
    Ok(sum_of(&SERVED_METRICS).saturating_sub(sum_of(&[TUNNELLED_METRIC])))
}
