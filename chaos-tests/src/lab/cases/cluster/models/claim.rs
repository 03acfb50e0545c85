//! Which pods may mount the claim of a held model, and that none of them can write to it.
//!
//! The pods have the volumes and mounts that the controllers of model servers generate.

use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::NODE;
use crate::lab::cases::cluster::site::{BUSYBOX, Site, image_name, until};
use crate::lab::cases::cluster::users::{self, NAMESPACE, Residents};
use crate::lab::world::World;
use chaos_support::command::{Finished, Invocation};

pub(super) const CLAIM: &str = "darter-llama";

/// Where the pods mount the whole model.
pub(super) const MOUNT_PATH: &str = "/model";

/// Where the pods mount one directory of the model, as a `subPath`.
const SUB_MOUNT_PATH: &str = "/notes";

/// Words of the policy's refusal.
const REFUSAL: &str = "the claim darter-llama is read-only";

/// Describes a pod like KServe's, which sets `readOnly` in the mounts and not in the volume.
pub(super) fn kserve_pod(name: &str) -> Value {
    pod(name, &mounts(true))
}

/// Describes a pod that runs as root, and has the claim as the volume `model`.
fn pod(name: &str, mounts: &Value) -> Value {
    let mut pod = users::pod(name, name, NODE, &container("main", mounts));
    pod["spec"]["volumes"] = json!([volume("model", CLAIM)]);
    // The kubelet would give this group the files of a volume that it can write to.
    pod["spec"]["securityContext"] = json!({"fsGroup": 1000});
    pod
}

fn container(name: &str, mounts: &Value) -> Value {
    json!({"name": name, "image": image_name(BUSYBOX), "volumeMounts": mounts})
}

fn volume(name: &str, claim: &str) -> Value {
    json!({"name": name, "persistentVolumeClaim": {"claimName": claim}})
}

fn mounts(read_only: bool) -> Value {
    json!([
        {"name": "model", "mountPath": MOUNT_PATH, "readOnly": read_only},
        {"name": "model", "mountPath": SUB_MOUNT_PATH, "readOnly": read_only, "subPath": "notes"},
    ])
}

/// Checks the validating policy, in a cluster without mutating policies.
pub(super) async fn check_admission(world: &World, site: &Site) -> Result<()> {
    // The API server takes a moment to load a new policy.
    let writer = pod("writer", &mounts(false));
    until("the validating policy", || async {
        let tried = try_to_create(world, site, &writer).await;
        tried.is_ok_and(|tried| tried.stderr.contains(REFUSAL))
    })
    .await?;
    for (what, pod) in readers() {
        let tried = try_to_create(world, site, &pod).await?;
        ensure!(tried.code == 0, "{what} is refused: {}", tried.stderr);
    }
    for (what, pod) in writers() {
        let tried = try_to_create(world, site, &pod).await?;
        let said = tried.stdout + &tried.stderr;
        ensure!(said.contains(REFUSAL), "{what} is not refused: {said}");
    }
    Ok(())
}

/// Returns pods that cannot write to the claim, each with a description.
fn readers() -> Vec<(&'static str, Value)> {
    let mut by_volume = pod("reader", &mounts(false));
    by_volume["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = json!(true);
    let mut other_claim = pod("reader", &mounts(false));
    other_claim["spec"]["volumes"] = json!([volume("model", "darter-llama-cache")]);
    let mut other_namespace = pod("reader", &mounts(false));
    other_namespace["metadata"]["namespace"] = json!("kube-system");
    let mut no_volume = pod("reader", &Value::Null);
    no_volume["spec"]["volumes"] = Value::Null;
    vec![
        ("a pod with read-only mounts", kserve_pod("reader")),
        ("a pod with a read-only volume", by_volume),
        ("a pod with another claim", other_claim),
        ("a pod in another namespace", other_namespace),
        ("a pod without volumes", no_volume),
    ]
}

/// Returns pods that could write to the claim, each with a description.
fn writers() -> Vec<(&'static str, Value)> {
    let writable = json!([{"name": "model", "mountPath": MOUNT_PATH}]);
    let mut second_mount = kserve_pod("writer");
    second_mount["spec"]["containers"][0]["volumeMounts"][1]["readOnly"] = json!(false);
    let mut second_container = kserve_pod("writer");
    second_container["spec"]["containers"] = json!([
        container("main", &mounts(true)),
        container("sidecar", &writable)
    ]);
    let mut init_container = kserve_pod("writer");
    init_container["spec"]["initContainers"] = json!([container("init", &writable)]);
    let mut second_volume = pod("writer", &writable);
    second_volume["spec"]["volumes"] = json!([
        {"name": "first", "persistentVolumeClaim": {"claimName": CLAIM, "readOnly": true}},
        volume("model", CLAIM),
    ]);
    // An ephemeral volume's claim is called POD-VOLUME.
    let mut ephemeral = pod(
        "darter",
        &json!([{"name": "llama", "mountPath": MOUNT_PATH}]),
    );
    let template = json!({"spec": {
        "accessModes": ["ReadOnlyMany"],
        "resources": {"requests": {"storage": "1Gi"}},
    }});
    ephemeral["spec"]["volumes"] =
        json!([{"name": "llama", "ephemeral": {"volumeClaimTemplate": template}}]);
    vec![
        ("a mount without readOnly", pod("writer", &writable)),
        ("a writable subPath beside a read-only mount", second_mount),
        ("a writable mount in a second container", second_container),
        ("a writable mount in an init container", init_container),
        ("a second volume of the claim", second_volume),
        ("an ephemeral volume with the claim's name", ephemeral),
    ]
}

/// Starts a pod like KubeAI's, which sets `readOnly` nowhere, and returns its name. Checks that the
/// mutating policy admits it, and that none of its containers can write.
pub(super) async fn start_unrestricted_pod(world: &World, site: &Site) -> Result<&'static str> {
    let name = "unrestricted";
    let mut pod = pod(name, &mounts(false));
    pod["spec"]["volumes"] = json!([{"name": "dshm", "emptyDir": {}}, volume("model", CLAIM)]);
    let mut sidecar = container("sidecar", &mounts(false));
    sidecar["restartPolicy"] = json!("Always");
    pod["spec"]["initContainers"] = json!([sidecar]);
    until("the mutating policy", || async {
        let tried = try_to_create(world, site, &pod).await;
        tried.is_ok_and(|tried| tried.code == 0)
    })
    .await?;
    site.cluster.apply(&[pod]).await?;
    Residents::default().add(site, name, 1).await?;
    check_read_only(site, name, "main").await?;
    check_read_only(site, name, "sidecar").await?;
    Ok(name)
}

/// Checks that a container cannot write to the model, and that an ephemeral container cannot
/// either.
pub(super) async fn check_read_only(site: &Site, pod: &str, container: &str) -> Result<()> {
    for path in [MOUNT_PATH, SUB_MOUNT_PATH] {
        check_cannot_write(site, pod, container, path).await?;
    }
    let stat = exec(site, pod, container).args(["stat", "-c", "%g %A", MOUNT_PATH]);
    let owner = stat.output().await?;
    ensure!(
        owner.trim() == "65532 drwxr-xr-x",
        "{pod} has changed the folder to {owner}"
    );
    check_debugger(site, pod, &format!("debug-{container}")).await
}

/// Adds an ephemeral container with a writable mount. It must be refused, or be unable to write.
async fn check_debugger(site: &Site, pod: &str, name: &str) -> Result<()> {
    let debugger = container(name, &json!([{"name": "model", "mountPath": MOUNT_PATH}]));
    let patch = json!({"spec": {"ephemeralContainers": [debugger]}}).to_string();
    let add = ["-n", NAMESPACE, "patch", "pod", pod, "--patch", &patch];
    let add = site.cluster.kubectl(&add);
    let added = add
        .arg("--subresource=ephemeralcontainers")
        .finish()
        .await?;
    if added.stderr.contains(REFUSAL) {
        return Ok(());
    }
    ensure!(added.code == 0, "{name} was not added: {}", added.stderr);
    until(&format!("the container {name}"), || async {
        exec(site, pod, name).arg("true").output().await.is_ok()
    })
    .await?;
    check_cannot_write(site, pod, name, MOUNT_PATH).await
}

async fn check_cannot_write(site: &Site, pod: &str, container: &str, path: &str) -> Result<()> {
    let touch = exec(site, pod, container).arg("touch");
    let touched = touch.arg(format!("{path}/new")).finish().await?;
    ensure!(
        touched.stderr.contains("Read-only file system"),
        "{container} in {pod} wrote to {path}, and got {:?}",
        touched.stderr
    );
    Ok(())
}

/// Builds a call of busybox in a container.
pub(super) fn exec(site: &Site, pod: &str, container: &str) -> Invocation {
    let exec = ["-n", NAMESPACE, "exec", pod, "-c", container, "--"];
    site.cluster.kubectl(&exec).arg("/bin/busybox")
}

/// Sends a pod through the API server's admission, without creating it.
async fn try_to_create(world: &World, site: &Site, pod: &Value) -> Result<Finished> {
    let file = world.directory("claim")?.join("pod.json");
    fs::write(&file, pod.to_string())?;
    let create = site.cluster.kubectl(&["create", "--dry-run=server", "-f"]);
    create.arg(file).finish().await
}
