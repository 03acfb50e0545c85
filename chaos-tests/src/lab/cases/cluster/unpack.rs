//! The chart with `unpack: true`: a kubelet's pulls are extracted while they download, and its pods
//! also start when the extractor is killed.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use super::cloud::{self, SECRET};
use super::ecr::{self, Ecr, Role, TENANTS_REPOSITORY};
use super::release::{NAME, Release, push_agent};
use super::rollout::{is_owned_by, ready_since, rolled_out};
use super::site::{DEADLINE, Site, image_name, registry_name, until};
use super::users::{self, NAMESPACE};
use crate::lab::image::{LabImage, TAG};
use crate::lab::node::KubeletNode;
use crate::lab::world::World;
use chaos_support::command::{Invocation, wait_every};

/// The name of the extractor's DaemonSet.
const EXTRACTOR: &str = "darter-extractor";

const NODE: &str = "n1";

/// The snapshots, relative to a node's folder.
const SNAPSHOTS: &str = "var/lib/containerd/io.containerd.snapshotter.v1.overlayfs/snapshots";

/// What `darter why` says about either way of a pull.
const EXTRACTED: &str = "it was extracted while it downloaded";
const STEPPED_ASIDE: &str = "containerd unpacked it itself";

/// An image's large layer, whose extraction lasts long enough for a kill to hit it.
const LAYER_BYTES: usize = 16 << 20;

const KILLS: u32 = 20;

/// How much later in its pull each kill comes than the previous one.
const KILL_DELAY_STEP: Duration = Duration::from_millis(15);

/// The interval at which the node's disk is watched for the start of an extraction.
const WATCH_INTERVAL: Duration = Duration::from_millis(2);

pub(super) async fn play(world: &mut World, site: &mut Site) -> Result<String> {
    let ecr = Ecr::start(world, site).await?;
    site.set_config_path()?;
    // By default, the kubelet pulls one image at a time, and waits minutes after a few crashes.
    let kubelet = json!({
        "serializeImagePulls": false,
        "featureGates": {"KubeletCrashLoopBackOffMax": true},
        "crashLoopBackOff": {"maxContainerRestartPeriod": "1s"},
    });
    site.add_node(world, NODE, &kubelet).await?;
    let release = install(world, site).await?;
    check_extractor_has_no_network(site, &release).await?;

    for compression in ["gzip", "zstd"] {
        site.step(&format!("pull with {compression}"))?;
        let image = build(world, compression, compression, &[LAYER_BYTES])?;
        let image = compress(image, compression).await?;
        site.push(world, &image, compression).await?;
        run_extracted(site, &release, &[compression]).await?;
    }
    pull_two_at_once(world, site, &release).await?;
    pull_private(world, site, &release, &ecr).await?;
    let interrupted = kill_repeatedly(world, site, &release).await?;

    let agents = json!(release.pods(site).await?);
    let restarts = &agents[0]["status"]["containerStatuses"][0]["restartCount"];
    ensure!(*restarts == 0, "the agent has restarted {restarts} times");
    release.uninstall(site).await?;
    Ok(format!(
        "gzip, zstd, two images at once and a private one are extracted, and the last is refused \
         without its secret; {KILLS} kills interrupt {interrupted} extractions, and fail no pull"
    ))
}

async fn install(world: &World, site: &Site) -> Result<Release> {
    site.step("install")?;
    push_agent(world, site, &world.darter, NAME).await?;
    let mut release = Release::new(world, site)?;
    release.unset("models");
    let registry = release.values["config"]["registries"][registry_name()].take();
    release.values["config"] =
        json!({"registries": {registry_name(): registry, ecr::name(): registry}});
    release.values["minReadySeconds"] = json!(0);
    release.values["unpack"] = json!(true);
    release.deploy(site, "install").await?;
    rolled_out(site, release.namespace, EXTRACTOR).await?;
    Ok(release)
}

/// The pod has the node's network, which the program must leave.
async fn check_extractor_has_no_network(site: &Site, release: &Release) -> Result<()> {
    let pid = wait_for_extractor(site, release, 0).await?;
    let routes = fs::read_to_string(format!("/proc/{}/net/route", pid.as_raw_nonzero()))?;
    // The first line is a heading.
    ensure!(
        routes.lines().nth(1).is_none(),
        "the extractor has routes: {routes}"
    );
    Ok(())
}

async fn pull_two_at_once(world: &World, site: &Site, release: &Release) -> Result<()> {
    site.step("pull two images with common layers")?;
    let repositories = ["left", "right"];
    for (index, repository) in repositories.into_iter().enumerate() {
        let layers = [4 * LAYER_BYTES, LAYER_BYTES + index];
        let image = build(world, repository, "common", &layers)?;
        site.push(world, &image, repository).await?;
    }
    run_extracted(site, release, &repositories).await
}

/// The snapshots of a private image must not let a pod without its secret start.
async fn pull_private(world: &World, site: &Site, release: &Release, ecr: &Ecr) -> Result<()> {
    site.step("pull a private image")?;
    let repository = TENANTS_REPOSITORY;
    let image = build(world, repository, repository, &[LAYER_BYTES])?;
    site.push(world, &image, repository).await?;
    cloud::is_refused(site, NODE, repository).await?;
    cloud::create_secret(site, &ecr.password(Role::Tenant)).await?;
    cloud::starts(site, NODE, repository, Some(SECRET)).await?;
    let said = why(site, release, &cloud::image_name(repository)).await?;
    ensure!(said.contains(EXTRACTED), "darter why says: {said}");
    cloud::is_refused(site, NODE, repository).await
}

/// Kills the extractor once in each of [`KILLS`] pulls. Returns how many were left to containerd.
async fn kill_repeatedly(world: &World, site: &Site, release: &Release) -> Result<u32> {
    let snapshots = node(site)?.folder.join(SNAPSHOTS);
    let mut interrupted = 0;
    for round in 0..KILLS {
        site.step(&format!("kill {round}"))?;
        let repository = &format!("killed-{round}");
        let image = build(world, repository, repository, &[LAYER_BYTES])?;
        site.push(world, &image, repository).await?;
        let pid = wait_for_extractor(site, release, round).await?;
        let kill = async {
            let has_begun = || async { has_scratch_layer(&snapshots) };
            wait_every(WATCH_INTERVAL, "an extraction", DEADLINE, has_begun).await?;
            tokio::time::sleep(KILL_DELAY_STEP * round).await;
            Ok(kill_process(pid, Signal::KILL)?)
        };
        let repositories = [repository.as_str()];
        tokio::try_join!(run(site, &repositories), kill)?;
        let said = why(site, release, &image_name(repository)).await?;
        interrupted += u32::from(said.contains(STEPPED_ASIDE));
        wait_for_export(world, site, repository).await?;
        wait_for_clean_up(site, &snapshots).await?;
    }
    ensure!(interrupted > 0, "no kill has interrupted an extraction");
    Ok(interrupted)
}

/// Builds an image whose command verifies its files. Images of one `seed` share their layers of
/// equal size.
fn build(world: &World, repository: &str, seed: &str, layers: &[usize]) -> Result<LabImage> {
    LabImage::build(&world.directory(repository)?, seed, layers)
}

/// Gives an image a layout with compressed layers, which is good only for a push.
async fn compress(mut image: LabImage, format: &str) -> Result<LabImage> {
    let compressed = image.layout.with_extension("compressed");
    let copy = Invocation::new("skopeo").args(["--insecure-policy", "copy", "--dest-compress"]);
    let copy = copy.args(["--dest-compress-format", format]);
    let layouts = [&image.layout, &compressed];
    let layouts = layouts.map(|layout| format!("oci:{}:{TAG}", layout.display()));
    copy.args(layouts).output().await?;
    let inspect = Invocation::new("skopeo").args(["inspect", "--raw"]);
    let inspect = inspect.arg(format!("oci:{}:{TAG}", compressed.display()));
    let manifest = inspect.output().await?;
    ensure!(
        manifest.matches(&format!("tar+{format}")).count() == image.blobs.len() - 1,
        "skopeo has not compressed all layers: {manifest}"
    );
    image.layout = compressed;
    Ok(image)
}

/// Like [`run`], but also checks that the extractor has unpacked each image.
async fn run_extracted(site: &Site, release: &Release, repositories: &[&str]) -> Result<()> {
    run(site, repositories).await?;
    for repository in repositories {
        let said = why(site, release, &image_name(repository)).await?;
        ensure!(said.contains(EXTRACTED), "darter why says: {said}");
    }
    Ok(())
}

/// Starts a pod of each repository at once. Each must succeed, without a failed pull.
async fn run(site: &Site, repositories: &[&str]) -> Result<()> {
    let pods = repositories.iter().map(|repository| {
        let container = json!({"image": image_name(repository)});
        users::pod("unpack", repository, NODE, &container)
    });
    site.cluster.apply(&Vec::from_iter(pods)).await?;
    let wait = ["-n", NAMESPACE, "wait", "pods", "--all", "--timeout=90s"];
    let wait = site.cluster.kubectl(&wait).within(DEADLINE);
    let wait = wait.arg("--for=jsonpath={.status.phase}=Succeeded");
    let ran = wait.output().await;
    ran.with_context(|| format!("{repositories:?} did not run"))?;
    for event in site.list(NAMESPACE, "events").await? {
        let pod = &event["involvedObject"]["name"];
        ensure!(
            event["reason"] != "Failed" || !repositories.iter().any(|name| pod == name),
            "the pod {pod} has failed at first: {}",
            event["message"]
        );
    }
    users::delete(site, "unpack").await
}

async fn why(site: &Site, release: &Release, image: &str) -> Result<String> {
    let why = release.darter(site, NODE, &["why", image]).await?;
    Ok(why.finish().await?.stdout)
}

/// Waits until the extractor listens after this many restarts, and returns its process.
async fn wait_for_extractor(site: &Site, release: &Release, restarts: u32) -> Result<Pid> {
    let find = async || {
        let mut pods = site.list(release.namespace, "pods").await.ok()?;
        pods.retain(|pod| is_owned_by(pod, EXTRACTOR) && ready_since(pod).is_some());
        let status = &pods.first()?["status"]["containerStatuses"][0];
        let id = status["containerID"].as_str()?.rsplit('/').next()?;
        let logs = ["-n", release.namespace, "logs"];
        let logs = site.cluster.kubectl(&logs).arg(format!("ds/{EXTRACTOR}"));
        let is_listening = logs.output().await.ok()?.contains("extractor is ready");
        let tasks = ctr(site)
            .ok()?
            .args(["tasks", "list"])
            .output()
            .await
            .ok()?;
        let task = tasks.lines().find(|line| line.starts_with(id))?;
        let pid = Pid::from_raw(task.split_whitespace().nth(1)?.parse().ok()?)?;
        (status["restartCount"] == restarts && is_listening).then_some(pid)
    };
    let what = format!("the extractor after {restarts} restarts");
    until(&what, || async { find().await.is_some() }).await?;
    find().await.context("the extractor has ended by itself")
}

/// Waits until containerd has all layers of an image.
async fn wait_for_export(world: &World, site: &Site, repository: &str) -> Result<()> {
    let file = world.directory("export")?.join("image.tar");
    until(&format!("the export of {repository}"), || async {
        let Ok(ctr) = ctr(site) else { return false };
        let export = ctr.args(["images", "export"]).arg(&file);
        export.arg(image_name(repository)).output().await.is_ok()
    })
    .await
}

/// Waits until no lease and no file of a job is left.
async fn wait_for_clean_up(site: &Site, snapshots: &Path) -> Result<()> {
    until("the killed job's lease and files to go", || async {
        let Ok(ctr) = ctr(site) else { return false };
        let leases = ctr.args(["leases", "list", "--quiet"]).output().await;
        leases.is_ok_and(|leases| !leases.contains("darter-")) && !has_scratch_layer(snapshots)
    })
    .await
}

/// Returns whether a snapshot has a job's folder for the large layer, which is named by its index.
fn has_scratch_layer(snapshots: &Path) -> bool {
    let mut snapshots = fs::read_dir(snapshots).into_iter().flatten().flatten();
    snapshots.any(|snapshot| snapshot.path().join("fs/1").exists())
}

fn ctr(site: &Site) -> Result<Invocation> {
    Ok(node(site)?.run("ctr").args(["--namespace", "k8s.io"]))
}

fn node(site: &Site) -> Result<&KubeletNode> {
    site.nodes.first().context("no node")
}
