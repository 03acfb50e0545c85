//! A managed cluster in an outage: its kubelets get short-lived passwords from a credential
//! provider, the registry stops, and a node joins.

mod provider;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};

use super::ecr::{self, Ecr, Role, TENANTS_REPOSITORY};
use super::release::{NAME, PROGRAM, Release, with_libraries};
use super::site::{DEADLINE, Site, until};
use super::users::{self, NAMESPACE};
use crate::lab::etc::AUTHORITIES;
use crate::lab::image::{LabImage, TAG};
use crate::lab::netns::Host;
use crate::lab::node::KubeletNode;
use crate::lab::world::World;

/// The node that pulls while the registry works, one that only holds, and the one that joins.
const PULLER: &str = "n1";
const IDLE: &str = "n2";
const NEW: &str = "n3";

/// The repositories that the nodes' role may read. The last two are only for `hold`.
const FIRST: &str = "first";
const SECOND: &str = "second";
const HELD: &str = "held";
const HELD_ON_AKS: &str = "held-on-aks";

/// The name of the tenant's pull secret.
pub(super) const SECRET: &str = "tenant";

/// A layer that the images of the pods have in common, as they do busybox's.
const BASE_BYTES: usize = 4 << 20;

/// The unit of an image's own layer.
const OWN_BYTES: usize = 200 << 10;

/// The interval at which `darter hold` is watched.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn play(world: &mut World, site: &mut Site) -> Result<String> {
    let ecr = Ecr::start(world, site).await?;
    push_images(world, site).await?;
    site.set_config_path()?;
    add_node(world, site, PULLER).await?;
    let mut release = Release::new(world, site)?;
    let image = release.values["image"].take();
    release.values = json!({"image": image, "containerd": true, "minReadySeconds": 0});
    try_other_platforms(site, &mut release).await?;

    site.step("upgrade to eks")?;
    release.unset("minReadySeconds");
    release.values["credentialProvider"] = json!("eks");
    release.values["hold"] = json!({"held": {"source": image_name(HELD)}});
    release.helm(site, "upgrade")?.output().await?;
    add_node(world, site, IDLE).await?;
    release.rolled_out(site).await?;
    wait_for_hold(site, &release, PULLER).await?;

    let watched = site.nodes[0].host.clone();
    let darter = world.darter.clone();
    tokio::select! {
        survived = survive(world, site, &release, ecr) => survived?,
        failed = watch_hold(&watched, &darter) => failed?,
    }
    check_pods_port(site, &mut release).await?;
    Ok(
        "in an outage, a new node starts the identity's two images and holds a third, and starts \
        a tenant's image only with its secret, as predicted"
            .to_owned(),
    )
}

async fn push_images(world: &World, site: &Site) -> Result<()> {
    // The agent's image trusts the registry's CA, as the shipped image trusts those of the clouds.
    let mut files = with_libraries(&world.darter, PROGRAM).await?;
    files.push((site.ca.clone(), format!("/etc/{AUTHORITIES}")));
    let agent = LabImage::of_program(&world.directory(NAME)?, &files, &[PROGRAM])?;
    site.push(world, &agent, NAME).await?;
    let repositories = [
        (FIRST, "base"),
        (SECOND, "base"),
        (TENANTS_REPOSITORY, "base"),
        (HELD, HELD),
        (HELD_ON_AKS, HELD_ON_AKS),
    ];
    for (index, (repository, base)) in repositories.into_iter().enumerate() {
        let layers = [BASE_BYTES, (index + 1) * OWN_BYTES];
        let image = LabImage::build(&world.directory(repository)?, base, &layers)?;
        site.push(world, &image, repository).await?;
    }
    Ok(())
}

async fn add_node(world: &mut World, site: &mut Site, name: &str) -> Result<()> {
    let prepare = async |node: &mut KubeletNode| {
        // With the chart's `min_free`, `hold` would find no room on a well-filled machine.
        let disk = ["-t", "tmpfs", "-o", "size=1g", "tmpfs", "/var/lib/darter"];
        node.run("mount").args(disk).output().await?;
        provider::install(node)
    };
    site.add_prepared_node(world, name, &json!({}), prepare)
        .await
}

/// Checks that the agent runs on a node that lacks the provider's files, and that it can use a
/// provider with the modes of AKS.
async fn try_other_platforms(site: &Site, release: &mut Release) -> Result<()> {
    site.step("install for gke, whose files the node lacks")?;
    release.values["credentialProvider"] = json!("gke");
    release.deploy(site, "install").await?;
    until("darter status to name the missing file", || async {
        let Ok(status) = release.darter(site, PULLER, &["status"]).await else {
            return false;
        };
        let said = status.finish().await;
        said.is_ok_and(|it| it.stdout.contains("cri_auth_config.yaml"))
    })
    .await?;
    ensure!(
        !site.nodes[0].etc.folder().join("srv").exists(),
        "the pod has created the missing files on the node"
    );

    site.step("upgrade to aks")?;
    release.values["credentialProvider"] = json!("aks");
    release.values["hold"] = json!({"held": {"source": image_name(HELD_ON_AKS)}});
    release.deploy(site, "upgrade").await?;
    wait_for_hold(site, release, PULLER).await
}

/// Plays the pulls, the expiry of their passwords, and the outage.
async fn survive(world: &mut World, site: &mut Site, release: &Release, ecr: Ecr) -> Result<()> {
    site.step("pull")?;
    // containerd requests the common layers only for the first image.
    starts(site, PULLER, FIRST, None).await?;
    starts(site, PULLER, SECOND, None).await?;
    is_refused(site, PULLER, TENANTS_REPOSITORY).await?;
    create_secret(site, &ecr.password(Role::Tenant)).await?;
    starts(site, PULLER, TENANTS_REPOSITORY, Some(SECRET)).await?;

    site.step("let the passwords expire")?;
    ecr.wait_for_expiry().await?;
    let before = ecr.manifest_requests(HELD);
    wait_for_hold(site, release, PULLER).await?;
    ensure!(
        ecr.manifest_requests(HELD) > before,
        "hold has not signed in with a new password"
    );
    ecr.wait_for_expiry().await?;
    check_forecast(site, release).await?;

    site.step("stop the registry, and add a node")?;
    ecr.stop().await?;
    add_node(world, site, NEW).await?;
    release.rolled_out(site).await?;
    // These two pulls need the common layers from repositories that never sent them to a client.
    starts(site, NEW, SECOND, None).await?;
    starts(site, IDLE, TENANTS_REPOSITORY, Some(SECRET)).await?;
    starts(site, NEW, FIRST, None).await?;
    is_refused(site, NEW, TENANTS_REPOSITORY).await?;
    starts(site, NEW, TENANTS_REPOSITORY, Some(SECRET)).await?;
    wait_for_hold(site, release, NEW).await
}

/// Fails as soon as the entry of `hold` is ready on fewer nodes than the first two.
async fn watch_hold(host: &Host, darter: &Path) -> Result<()> {
    let mut ticks = tokio::time::interval(WATCH_INTERVAL);
    loop {
        ticks.tick().await;
        let said = host.run(darter).args(["hold", "--json"]).output().await?;
        let entries: Value = serde_json::from_str(&said)?;
        if entries[0]["ready"].as_u64() < Some(2) {
            bail!("hold is no longer ready: {said}");
        }
    }
}

/// Has every node check its entry with the registry, and waits until all nodes hold it.
async fn wait_for_hold(site: &Site, release: &Release, node: &str) -> Result<()> {
    let wait = release.darter(site, node, &["hold", "--json", "--wait", "2m"]);
    let said = wait.await?.finish().await?;
    let entries: Value = serde_json::from_str(&said.stdout).unwrap_or_default();
    ensure!(
        said.code == 0 && entries[0]["ready"] == site.nodes.len(),
        "hold is not ready on all nodes: {}{}",
        said.stdout,
        said.stderr
    );
    Ok(())
}

/// Checks that `darter images` predicts who can start each image in the outage.
async fn check_forecast(site: &Site, release: &Release) -> Result<()> {
    let list = release.darter(site, IDLE, &["images", "--json"]);
    let listing: Value = serde_json::from_str(&list.await?.output().await?)?;
    let images = listing["images"].as_array().context("no images")?;
    for (repository, audience, gap) in [
        (FIRST, "node", None),
        (SECOND, "node", None),
        (HELD, "node", None),
        (TENANTS_REPOSITORY, "login", Some("short_lived")),
    ] {
        let name = image_name(repository);
        let outage = images.iter().find(|it| it["name"] == name);
        let outage = outage.map(|it| &it["outage"]);
        ensure!(
            outage.is_some_and(|it| it["by_name"] == audience && it["gap"].as_str() == gap),
            "darter images does not predict {audience} for {name}: {listing}"
        );
    }
    Ok(())
}

/// Opens the pods' port, and checks that it refuses an image that the loopback's port serves.
async fn check_pods_port(site: &Site, release: &mut Release) -> Result<()> {
    site.step("open the pods' port")?;
    release.values["models"] = json!(true);
    release.values["minReadySeconds"] = json!(0);
    release.values["updateStrategy"] = json!({"rollingUpdate": {"maxUnavailable": "100%"}});
    release.deploy(site, "upgrade").await?;
    let host = &site.nodes[0].host;
    let status = async |address: &str| {
        let url = format!("http://{address}/v2/{FIRST}/manifests/{TAG}");
        let curl = host.run("curl").args(["-sS", "-o", "/dev/null"]);
        let curl = curl.args(["-w", "%{http_code}", "-H", "Accept: */*"]);
        curl.arg(format!("{url}?ns={}", ecr::name())).output().await
    };
    until("the restarted agent to serve its node", || async {
        let status = status("127.0.0.1:65001").await;
        status.is_ok_and(|it| it == "200")
    })
    .await?;
    for address in ["127.0.0.1".to_owned(), host.address.to_string()] {
        let status = status(&format!("{address}:65003")).await?;
        ensure!(status.starts_with('4'), "the pods' port answers {status}");
    }
    Ok(())
}

pub(super) async fn create_secret(site: &Site, password: &str) -> Result<()> {
    let create = ["-n", NAMESPACE, "create", "secret", "docker-registry"];
    let create = site.cluster.kubectl(&create).args([
        SECRET,
        &format!("--docker-server={}", ecr::name()),
        &format!("--docker-username={}", ecr::USER),
        &format!("--docker-password={password}"),
    ]);
    create.within(DEADLINE).output().await.map(drop)
}

/// Checks that a pod's first pull succeeds, and that its command finds its files intact.
pub(super) async fn starts(
    site: &Site,
    node: &str,
    repository: &str,
    secret: Option<&str>,
) -> Result<()> {
    let state = run(site, node, repository, secret).await?;
    ensure!(
        state["terminated"]["exitCode"] == 0,
        "{repository} does not run on {node}: {state}"
    );
    Ok(())
}

/// Checks that a pod without a secret cannot pull.
pub(super) async fn is_refused(site: &Site, node: &str, repository: &str) -> Result<()> {
    let state = run(site, node, repository, None).await?;
    ensure!(
        has_failed_to_pull(&state),
        "{node} got {repository} without its secret: {state}"
    );
    Ok(())
}

/// Runs a pod until it ends or fails to pull, deletes it, and returns its container's last state.
async fn run(site: &Site, node: &str, repository: &str, secret: Option<&str>) -> Result<Value> {
    let container = json!({"image": image_name(repository)});
    let mut pod = users::pod(repository, repository, node, &container);
    if let Some(secret) = secret {
        pod["spec"]["imagePullSecrets"] = json!([{"name": secret}]);
    }
    site.cluster.apply(&[pod]).await?;
    let state = || async {
        let pods = site.list(NAMESPACE, "pods").await.unwrap_or_default();
        json!(pods)[0]["status"]["containerStatuses"][0]["state"].clone()
    };
    until(&format!("the pod {repository} on {node}"), || async {
        let state = state().await;
        state["terminated"].is_object() || has_failed_to_pull(&state)
    })
    .await?;
    let state = state().await;
    users::delete(site, repository).await?;
    Ok(state)
}

fn has_failed_to_pull(state: &Value) -> bool {
    let reason = state["waiting"]["reason"].as_str();
    matches!(reason, Some("ErrImagePull" | "ImagePullBackOff"))
}

pub(super) fn image_name(repository: &str) -> String {
    format!("{}/{repository}:{TAG}", ecr::name())
}
