//! Fifty agents on one machine: they meet, one dies and comes back, the network falls in two and heals. Nobody
//! pulls anything.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use crate::lab::cluster::{Cluster, NO_REGISTRY};
use crate::lab::command::wait_for;
use crate::lab::watch::Watch;
use crate::lab::world::World;

/// Agents.
const NODES: usize = 50;

/// The one that is killed: neither the seed nor next to it.
const VICTIM: usize = 25;

/// How long until all processes have their gossip socket: two cores start fifty at once, and may have other work.
const LISTENING_DEADLINE: Duration = Duration::from_secs(60);

/// What is promised: all know all so long after the last of them has its gossip socket.
const COLD_START_MAX: Duration = Duration::from_secs(3);

/// What is promised: everybody knows of a death so long after it.
const DEATH_KNOWN_MAX: Duration = Duration::from_secs(12);

/// A process that is started again knocks at those that it knew; it has its own start to do before.
const RETURN_MAX: Duration = Duration::from_secs(12);

/// How long the network stays split at the most. Each half has declared the other dead within a few probes of every
/// member, one a second, and the five seconds in which a suspicion may be refuted.
const SPLIT_MAX: Duration = Duration::from_secs(90);

/// What is promised: all know all so long after the network is whole again.
const HEALED_MAX: Duration = Duration::from_secs(30);

/// They meet, lose one, part and meet again. See the constants for what is promised.
pub(super) async fn fifty(world: &mut World) -> Result<String> {
    let watch = Watch::new(world).await?;
    let hosts = world.hosts(NODES).await?;
    let mut cluster = Cluster::install(world, &hosts, NO_REGISTRY, &Watch::config()).await?;

    // What is promised counts from the moment in which the last process has its gossip socket, by when the first ones may have
    // met: how long fifty processes take to start is this machine's doing. The sockets are looked at twenty times a second, the
    // members as fast as fifty agents answer one after the other.
    let since = Instant::now();
    for agent in &mut cluster.agents {
        agent.launch()?;
    }
    let all_listen = || async {
        cluster
            .agents
            .iter()
            .all(|agent| agent.gossips().unwrap_or(false))
    };
    wait_for("all gossip sockets", LISTENING_DEADLINE, all_listen).await?;
    let (listening, since) = (since.elapsed(), Instant::now());
    let known = watch
        .members(&cluster.agents, NODES, since, COLD_START_MAX)
        .await
        .context("the cold start")?;

    let since = Instant::now();
    cluster.agents[VICTIM].kill().await?;
    let death = watch
        .members(&cluster.agents, NODES - 1, since, DEATH_KNOWN_MAX)
        .await
        .context("a death")?;
    let since = Instant::now();
    cluster.agents[VICTIM].launch()?;
    let back = watch
        .members(&cluster.agents, NODES, since, RETURN_MAX)
        .await
        .context("a return")?;

    let since = Instant::now();
    cluster.part().await?;
    let parted = watch
        .members(&cluster.agents, NODES / 2, since, SPLIT_MAX)
        .await
        .context("the split")?;
    // The healing counts from before the first rule is removed.
    let since = Instant::now();
    cluster.reunite().await?;
    let healed = watch
        .members(&cluster.agents, NODES, since, HEALED_MAX)
        .await
        .context("after the split")?;
    Ok(format!(
        "{NODES} agents: all known {known:.1?} after the last gossip socket (which came {listening:.1?} after the first process); \
         a death known to all after {death:.1?}, its return after {back:.1?}; halves declared dead after {parted:.1?}, all known \
         again {healed:.1?} after the split"
    ))
}
