//! The pods of the cluster's users: they pull images, load models, or fill a node.
//!
//! All use their node's network, so that the lab's clean-up finds their processes.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::hub::MODEL_BYTES;
use super::rollout::{metadata, ready_since};
use super::site::{BUSYBOX, DEADLINE, Site, image_name, until};
use crate::lab::image::LabImage;
use crate::lab::world::World;

/// The users' namespace.
pub(super) const NAMESPACE: &str = "default";

/// The nodes with room for more pods.
pub(super) const ORDINARY: [&str; 2] = ["n1", "n2"];

/// The node that [`fill`] fills.
pub(super) const FULL: &str = "n3";

/// The pods that fit on [`FULL`] beside its agent.
const FILLERS: usize = 2;

/// The label and the name of the pod that takes the agent's room on [`FULL`].
pub(super) const VISITOR: &str = "visitor";

/// The limit on what the registry sends of an image, in copies.
pub(super) const COPIES_MAX: f64 = 1.1;

/// The random layer of a fresh image. With busybox, the image has 4 MiB.
const LAYER_BYTES: usize = 2 << 20;

/// The reasons of the events that report harm to a pod. A failed pull has `Failed`.
const HARMS: [&str; 6] = [
    "Preempted",
    "Preempting",
    "Evicted",
    "TaintManagerEviction",
    "OutOfpods",
    "Failed",
];

/// Loads a new model from the endpoint $1 twice a second, without a retry, and prints a line for
/// each. $2 is the size of a model.
const LOAD: &str = r#"count=0
while sleep 0.5; do
    model=/lab/model-$((count += 1))
    if said=$(timeout 20 wget -q -O /model "$1$model/resolve/main/model.bin" 2>&1) &&
        said=$(yes "$model" | head -c "$2" | cmp - /model 2>&1); then
        echo loaded
    else
        echo "failed at $(date +%T): $model:" $said
    fi
done"#;

/// The users' pods that must keep running, as UIDs by name.
#[derive(Default)]
pub(super) struct Residents(BTreeMap<String, String>);

impl Residents {
    /// Waits until `count` pods with the label `app` are ready, and adds them.
    pub(super) async fn add(&mut self, site: &Site, app: &str, count: usize) -> Result<()> {
        let ready = || async {
            let mut pods = site.list(NAMESPACE, "pods").await.unwrap_or_default();
            pods.retain(|it| it["metadata"]["labels"]["app"] == app && ready_since(it).is_some());
            pods
        };
        until(&format!("the pods of {app}"), || async {
            ready().await.len() == count
        })
        .await?;
        for pod in ready().await {
            let name = metadata(&pod, "name")?;
            self.0.insert(name, metadata(&pod, "uid")?);
        }
        Ok(())
    }

    /// Checks that these pods still run, and that no pod of a user was evicted or failed to pull.
    pub(super) async fn check_unharmed(&self, site: &Site) -> Result<()> {
        for event in site.list(NAMESPACE, "events").await? {
            let object = &event["involvedObject"];
            ensure!(
                object["kind"] != "Pod" || !HARMS.iter().any(|harm| event["reason"] == *harm),
                "the pod {} has the event {}: {}",
                object["name"],
                event["reason"],
                event["message"]
            );
        }
        let pods = site.list(NAMESPACE, "pods").await?;
        for (name, uid) in &self.0 {
            let runs = pods.iter().any(|pod| {
                pod["metadata"]["uid"] == *uid
                    && pod["metadata"]["deletionTimestamp"].is_null()
                    && pod["status"]["phase"] == "Running"
            });
            ensure!(runs, "the pod {name} no longer runs");
        }
        Ok(())
    }
}

/// The model loads of one node.
pub(super) struct Loads {
    pub(super) succeeded: usize,
    /// A line for each failure.
    pub(super) failed: Vec<String>,
}

/// Adds the node [`FULL`], which still has room.
pub(super) async fn add_small_node(world: &mut World, site: &mut Site) -> Result<()> {
    let kubelet = json!({"maxPods": FILLERS + 1});
    site.add_node(world, FULL, &kubelet).await
}

/// Fills [`FULL`] to its pod limit, with pods whose disruption budget allows no eviction.
pub(super) async fn fill(site: &Site, residents: &mut Residents) -> Result<()> {
    let selector = json!({"matchLabels": {"app": "filler"}});
    let mut objects = vec![json!({
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": {"name": "filler", "namespace": NAMESPACE},
        "spec": {"minAvailable": FILLERS, "selector": selector},
    })];
    let container = json!({"image": image_name(BUSYBOX)});
    let filler = |number| pod("filler", &format!("filler-{number}"), FULL, &container);
    objects.extend((0..FILLERS).map(filler));
    site.cluster.apply(&objects).await?;
    residents.add(site, "filler", FILLERS).await
}

/// Starts one more pod on [`FULL`], so that no agent fits there.
pub(super) async fn take_agents_room(site: &Site) -> Result<()> {
    let container = json!({"image": image_name(BUSYBOX)});
    let visitor = pod(VISITOR, VISITOR, FULL, &container);
    site.cluster.apply(&[visitor]).await?;
    Residents::default().add(site, VISITOR, 1).await
}

/// Deletes the pods with the label `app`, and waits until they are gone.
pub(super) async fn delete(site: &Site, app: &str) -> Result<()> {
    let label = format!("app={app}");
    let delete = ["-n", NAMESPACE, "delete", "pods", "-l", &label];
    let delete = site.cluster.kubectl(&delete).within(DEADLINE);
    delete.output().await.map(drop)
}

/// Pushes a new image to the repository `name`, and runs it on the ordinary nodes at once. Its
/// command verifies its files. Returns its size.
pub(super) async fn pull_fresh(world: &World, site: &Site, name: &str) -> Result<u64> {
    let layout = world.directory(name)?;
    let image = LabImage::build(&layout, name, &[LAYER_BYTES])?;
    site.push(world, &image, name).await?;
    std::fs::remove_dir_all(layout)?;
    let container = json!({"image": image_name(name)});
    let pods = ORDINARY.map(|node| pod(name, &format!("{name}-{node}"), node, &container));
    site.cluster.apply(&pods).await?;
    let wait = ["-n", NAMESPACE, "wait", "pods", "--timeout=90s"];
    let wait = site.cluster.kubectl(&wait).within(DEADLINE);
    let wait = wait.arg("--for=jsonpath={.status.phase}=Succeeded");
    let wait = wait.arg(format!("--selector=app={name}"));
    let ran = wait.output().await;
    ran.with_context(|| format!("the image {name} did not run"))?;
    delete(site, name).await?;
    Ok(image.bytes())
}

/// Checks that the ordinary nodes share a new image, and returns the copies that the registry sent.
pub(super) async fn share_fresh(world: &World, site: &mut Site, name: &str) -> Result<f64> {
    let bytes = pull_fresh(world, site, name).await?;
    most_copies(site, &[(name.to_owned(), bytes)]).await
}

/// Checks the copies that the registry sent of each image, given as repository and size. Returns
/// the highest figure.
pub(super) async fn most_copies(site: &mut Site, images: &[(String, u64)]) -> Result<f64> {
    let sent = site.registry.blob_bytes_by_repository().await?;
    let mut most = 0.0_f64;
    let mut wrong = Vec::new();
    for (name, bytes) in images {
        let copies = sent.get(name).copied().unwrap_or(0) as f64 / *bytes as f64;
        if !(1.0..=COPIES_MAX).contains(&copies) {
            wrong.push(format!("{copies:.2} copies of {name}"));
        }
        most = most.max(copies);
    }
    ensure!(wrong.is_empty(), "the registry sent {}", wrong.join(", "));
    Ok(most)
}

/// Starts a pod on each ordinary node that keeps loading models through the chart's Service.
pub(super) async fn start_loaders(
    site: &Site,
    release_namespace: &str,
    residents: &mut Residents,
) -> Result<()> {
    let get = ["-n", release_namespace, "get", "service", "darter-models"];
    let get = site.cluster.kubectl(&get);
    let address = get.arg("--output=jsonpath={.spec.clusterIP}");
    let endpoint = format!("http://{}/hf", address.output().await?);
    let bytes = MODEL_BYTES.to_string();
    let container = json!({
        "image": image_name(BUSYBOX),
        "command": ["/bin/busybox", "sh", "-c", LOAD, "sh", endpoint, bytes],
    });
    let pods = ORDINARY.map(|node| pod("loader", &format!("loader-{node}"), node, &container));
    site.cluster.apply(&pods).await?;
    residents.add(site, "loader", pods.len()).await
}

/// Returns the model loads of an ordinary node so far.
pub(super) async fn loads(site: &Site, node: &str) -> Result<Loads> {
    let logs = ["-n", NAMESPACE, "logs", &format!("loader-{node}")];
    let log = site.cluster.kubectl(&logs).output().await?;
    let lines = log.lines().map(str::to_owned);
    let (succeeded, failed): (Vec<_>, _) = lines.partition(|line| line == "loaded");
    Ok(Loads {
        succeeded: succeeded.len(),
        failed,
    })
}

/// Describes a pod with the label `app` and one container, which the scheduler places on `node`.
pub(super) fn pod(app: &str, name: &str, node: &str, container: &Value) -> Value {
    let mut container = container.clone();
    container["name"] = json!("main");
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": name, "namespace": NAMESPACE, "labels": {"app": app}},
        "spec": {
            "nodeSelector": {"kubernetes.io/hostname": node},
            "hostNetwork": true,
            "automountServiceAccountToken": false,
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 1,
            "containers": [container],
        },
    })
}
