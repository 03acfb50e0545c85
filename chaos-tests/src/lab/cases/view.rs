//! The view of a cluster of a hundred members, some of which are silent.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::json;

use crate::lab::agent::LabAgent;
use crate::lab::cluster::{LabCluster, NO_REGISTRY};
use crate::lab::world::World;

const NODES: usize = 100;
const FROZEN: usize = 3;

/// The promised time, the start of the program included.
const VIEW_MAX: Duration = Duration::from_secs(2);

pub(super) async fn hundred(world: &mut World) -> Result<String> {
    let cluster = LabCluster::start(world, NO_REGISTRY, NODES, &json!({})).await?;
    // It has no connection to any member yet.
    let well = view(&cluster.agents[1], 0).await?;
    for agent in &cluster.agents[NODES - FROZEN..] {
        agent.freeze(true)?;
    }
    let silent = view(&cluster.agents[2], FROZEN).await?;
    let figures = format!("{NODES} members in {well:.2?}, with {FROZEN} silent in {silent:.2?}");
    ensure!(well.max(silent) <= VIEW_MAX, "{figures}");
    Ok(figures)
}

/// Checks that an agent shows `silent` members as such and all others as well. Returns the time.
async fn view(agent: &LabAgent, silent: usize) -> Result<Duration> {
    let began = Instant::now();
    let (is_well, text) = agent.status(&["--cluster", "--verbose"]).await?;
    let took = began.elapsed();
    let rows = |state: &str| {
        let states = text.lines().filter_map(|it| it.split_whitespace().nth(1));
        states.filter(|it| *it == state).count()
    };
    ensure!(
        (is_well, rows("silent"), rows("well")) == (silent == 0, silent, NODES - silent),
        "{text}"
    );
    Ok(took)
}
