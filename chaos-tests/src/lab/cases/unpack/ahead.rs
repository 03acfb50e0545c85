//! Preheats and rolling updates unpack images before containerd pulls them.

use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::node::{DEADLINE, NodeKind};
use super::site::{push, push_as, push_runnable, start_nodes};
use crate::lab::agent::LabAgent;
use crate::lab::image::{LabImage, LayerFormat};
use crate::lab::registry::{LabRegistry, RegistryAccess};
use crate::lab::world::World;
use chaos_support::command::Invocation;

pub(crate) async fn ahead(world: &mut World) -> Result<String> {
    let registry = LabRegistry::start(world, RegistryAccess::Open).await?;
    let repositories = json!({format!("{}/team/*", registry.name): {"unpack": true}});
    let config = json!({"repositories": repositories});
    let hosts = world.hosts(3).await?;
    let kinds = [
        NodeKind::Extracting,
        NodeKind::Extracting,
        NodeKind::WithoutExtractor,
    ];
    let (mut cluster, nodes) = start_nodes(world, &hosts, &registry, kinds, &config).await?;
    let [first, second, _] = &nodes;
    let old = push_runnable(world, &registry, "team/app", LayerFormat::Plain).await?;
    let other = push_runnable(world, &registry, "team/other", LayerFormat::Plain).await?;
    let forged = LabImage::build(&world.directory("forged")?, "forged", &[1])?;
    let forged = forged.forged_as(&old.image)?;
    let forged = push(world, &registry, "team/forged", forged).await?;

    let agent = &cluster.agents[0];
    let refused = preheat(agent, &forged.name).finish().await?;
    ensure!(
        refused.code != 0 && refused.stderr.contains("does not match its diff ID"),
        "{refused:?}"
    );
    let snapshots = second.snapshots().await?;
    ensure!(snapshots.is_empty(), "a forged layer was committed");
    second.wait_until_tidy().await?;

    let told = preheat(agent, &old.name).output().await?;
    let lines = ["h1, h2: unpacked", "h3: only cached: unpack.enabled"];
    ensure!(lines.iter().all(|line| told.contains(line)), "{told}");
    let records = second.ctr(["images", "list", "--quiet"]).output().await?;
    ensure!(
        records.is_empty(),
        "a pod could start without a pull: {records}"
    );
    let old_snapshots = old.image.chain_ids()?;
    second.wait_for_snapshots(&old_snapshots).await?;
    second.pull(&old.name, None).await?;
    second.wait_until_tidy().await?;
    second.verify(&old.name, &old.image).await?;
    second.export(&old.name, &old.image).await?;

    // A rolling update, after an image that the second node does not run.
    let create = second.ctr(["containers", "create", &old.name, "app"]);
    create.output().await?;
    let new = LabImage::of_gzip(&world.directory("new")?, "new", &[1 << 20; 2], 3)?;
    let new = push_as(world, &registry, "team/app", "new", new).await?;
    for name in [&other.name, &new.name] {
        first.pull(name, None).await?;
    }
    let new_snapshots = new.image.chain_ids()?;
    let both = [old_snapshots.as_slice(), &new_snapshots].concat();
    second.wait_for_snapshots(&both).await?;

    // A full disk ends the leases, even during a pull. The pulled image stays. To the extractor,
    // this lease is a pull.
    let pull = second.ctr(["leases", "create", "--id", "pull"]);
    pull.output().await?;
    restart(&mut cluster.agents[1], json!({"min_free": "100%"})).await?;
    cluster.wait_for_members(3).await?;
    let told = preheat(&cluster.agents[1], &other.name).output().await?;
    ensure!(
        told.contains("h2: only cached: unpacking would leave less"),
        "{told}"
    );
    second.wait_for_snapshots(&old_snapshots).await?;
    second.verify(&old.name, &old.image).await?;

    // The first node has never pulled the old image. Its extractor learns of the TTL with a job.
    restart(&mut cluster.agents[0], json!({"ttl": "1s"})).await?;
    cluster.wait_for_members(3).await?;
    preheat(&cluster.agents[0], &old.name).output().await?;
    let pulled = [other.image.chain_ids()?, new_snapshots].concat();
    first.wait_for_snapshots(&pulled).await?;
    first.wait_until_tidy().await?;
    Ok("a preheat and a rolling update unpacked ahead; a forged layer was refused".to_owned())
}

/// Measures rolling updates of four nodes, after each kind of preparation.
pub(crate) async fn times(world: &mut World) -> Result<String> {
    let registry = LabRegistry::start(world, RegistryAccess::Open).await?;
    let repositories = json!({format!("{}/marked", registry.name): {"unpack": true}});
    let config = json!({"repositories": repositories});
    let hosts = world.hosts(4).await?;
    let kinds = [NodeKind::Extracting; 4];
    let (cluster, nodes) = start_nodes(world, &hosts, &registry, kinds, &config).await?;
    let old = LabImage::build(&world.directory("old")?, "old", &[])?;
    let old = push_as(world, &registry, "marked", "old", old).await?;
    for node in &nodes {
        node.pull(&old.name, None).await?;
        let create = node.ctr(["containers", "create", &old.name, "app"]);
        create.output().await?;
    }

    let agent = &cluster.agents[0];
    let mut rows = Vec::new();
    for (kind, command) in [
        ("unprepared", None),
        ("preheated", Some("preheat --nodes all")),
        ("unpacked", Some("preheat --nodes all --unpack")),
        ("marked", None),
    ] {
        let image = LabImage::of_gzip(&world.directory(kind)?, kind, &[16 << 20; 4], 3)?;
        let name = push(world, &registry, kind, image).await?.name;
        if let Some(command) = command {
            let run = agent.host.run(&agent.darter).args(command.split(' '));
            run.arg(&name).within(DEADLINE).output().await?;
        }
        let mut seconds = Vec::new();
        for node in &nodes {
            let began = Instant::now();
            node.pull(&name, None).await?;
            seconds.push(began.elapsed().as_secs_f64());
        }
        rows.push(format!("{kind} {seconds:.2?}"));
        // The layers that are stored after a pull must not slow down the next row.
        for node in &nodes {
            node.wait_until_tidy().await?;
        }
    }
    Ok(format!("seconds for each node: {}", rows.join(", ")))
}

fn preheat(agent: &LabAgent, name: &str) -> Invocation {
    let run = agent.host.run(&agent.darter);
    run.args(["preheat", "--unpack", "--nodes", "all", name])
}

/// Restarts an agent with further keys in its section `unpack`.
async fn restart(agent: &mut LabAgent, unpack: Value) -> Result<()> {
    agent.configure("unpack", &unpack)?;
    agent.stop().await?;
    agent.resume().await
}
