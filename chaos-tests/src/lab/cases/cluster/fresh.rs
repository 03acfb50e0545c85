//! A fresh cluster whose containerd has its default configuration: the first installation, a
//! missing image, full disks, a new node and the uninstallation.

use anyhow::{Context as _, Result, ensure};
use serde_json::json;

use super::release::{NAME, Release, push_agent};
use super::rollout::{node_of, rolled_out};
use super::site::{Site, image_name, until};
use super::users::{NAMESPACE, ORDINARY};
use crate::lab::cases::cri::follow;
use crate::lab::containerd::CONFIG;
use crate::lab::image::{LabImage, TAG};
use crate::lab::world::World;

const LAYERS_BYTES: [usize; 3] = [40 << 20, 20 << 20, 300 << 10];

/// New nodes start with this taint and lose it when their agent is ready.
const TAINT: &str = "lab.example/darter";

/// Allowance for manifests and for the ranges with which agents check that the registry has a blob.
const SMALL_BYTES: u64 = 1 << 20;

pub(super) async fn play(world: &mut World, site: &mut Site) -> Result<String> {
    let agent = push_agent(world, site, &world.darter, NAME).await?;
    site.add_nodes(world, &ORDINARY).await?;

    site.step("install")?;
    let mut release = Release::new(world, site)?;
    release.values["startupTaint"] = json!(TAINT);
    release.deploy(site, "install").await?;
    let changed = follow_instructions(world, site, &release).await?;

    site.step("upgrade to a missing image")?;
    // The old agents serve while their successors' image cannot be pulled.
    release.values["image"]["tag"] = json!("missing");
    release.helm(site, "upgrade")?.output().await?;
    until("a pod without its image", || async {
        let pods = site.cluster.kubectl(&["get", "pods"]);
        pods.output().await.is_ok_and(|it| it.contains("ImagePull"))
    })
    .await?;
    roll_out(world, site, "app").await?;

    site.step("upgrade to full disks")?;
    // The agents consider their disks too full to cache anything.
    release.values["config"]["cache"] = json!({"min_free": "99%"});
    release.values["image"]["tag"] = json!(TAG);
    release.unset("models");
    release.values["config"]["endpoints"] = json!({});
    release.deploy(site, "upgrade").await?;
    roll_out(world, site, "next").await?;

    site.step("add a node")?;
    let before = site.registry.blob_bytes().await?;
    site.containerd = site.nodes[0].etc.read(CONFIG)?;
    let kubelet = json!({"registerWithTaints": [{"key": TAINT, "effect": "NoSchedule"}]});
    site.add_node(world, "n3", &kubelet).await?;
    rolled_out(site, NAMESPACE, "app").await?;
    let sent = site.registry.blob_bytes().await? - before;
    let own = agent.bytes() + site.busybox.bytes();
    ensure!(
        sent <= own + SMALL_BYTES,
        "the registry sent {} bytes to the new node",
        sent.saturating_sub(own)
    );

    site.step("uninstall")?;
    release.uninstall(site).await?;
    let line = if changed {
        "after the line that the chart names"
    } else {
        "at once"
    };
    Ok(format!(
        "two nodes take one copy {line}, also with full disks, and a new one none; uninstalled, \
         nothing is left"
    ))
}

/// Does on each node what the chart's containerd init container asks for. Returns whether it asks
/// for anything.
async fn follow_instructions(world: &World, site: &mut Site, release: &Release) -> Result<bool> {
    let pods = release.pods(site).await?;
    let mut changed = false;
    for node in &mut site.nodes {
        let pod = pods.iter().find(|it| node_of(it) == Some(&node.host.name));
        let containers = pod.and_then(|it| it["status"]["initContainerStatuses"].as_array());
        let mut containers = containers.into_iter().flatten();
        let container = containers.find(|it| it["name"] == "containerd");
        let ended = &container.context("no init container")?["state"]["terminated"];
        let told = ended["message"].as_str().unwrap_or_default();
        if follow(&node.etc, told).with_context(|| told.to_owned())? {
            changed = true;
            node.start_containerd(world).await?;
        }
    }
    if changed {
        let restart = ["rollout", "restart", "daemonset/darter"];
        site.cluster.kubectl(&restart).output().await?;
        release.rolled_out(site).await?;
    }
    Ok(changed)
}

/// Starts a pod with a new image on all nodes at once, and checks that the registry sends it once.
async fn roll_out(world: &World, site: &mut Site, name: &str) -> Result<()> {
    let image = LabImage::build(&world.directory(name)?, name, &LAYERS_BYTES)?;
    site.push(world, &image, name).await?;
    let before = site.registry.blob_bytes().await?;
    let labels = json!({"app": "app"});
    let command = ["/bin/busybox", "sleep", "1000000"];
    let container = json!({"name": "app", "image": image_name(name), "command": command});
    let pod =
        json!({"hostNetwork": true, "terminationGracePeriodSeconds": 1, "containers": [container]});
    site.cluster
        .apply(&[json!({
            "apiVersion": "apps/v1",
            "kind": "DaemonSet",
            "metadata": {"name": "app", "namespace": NAMESPACE},
            "spec": {
                "selector": {"matchLabels": labels},
                "updateStrategy": {"rollingUpdate": {"maxUnavailable": "100%"}},
                "template": {"metadata": {"labels": labels}, "spec": pod},
            },
        })])
        .await?;
    rolled_out(site, NAMESPACE, "app").await?;
    let sent = site.registry.blob_bytes().await? - before;
    ensure!(
        sent <= image.bytes() + SMALL_BYTES,
        "the registry sent {sent} bytes of {}",
        image.bytes()
    );
    Ok(())
}
