//! darter as a Helm release: its images, its values, and commands in its pods.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::hub;
use super::rollout::{self, is_owned_by, metadata, node_of, ready_since};
use super::site::{DEADLINE, Site, hosts_file, registry_name, until};
use crate::lab::image::{LabImage, TAG};
use crate::lab::world::World;
use chaos_support::command::Invocation;

/// The Helm chart.
const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/chart");

/// The name of the release, of its DaemonSet, and of the repository of today's image.
pub(super) const NAME: &str = "darter";

/// The program's path in an image.
pub(super) const PROGRAM: &str = "/usr/bin/darter";

/// The value `minReadySeconds` of rollouts that are meant to succeed. The default would add a
/// minute for each node.
pub(super) const MIN_READY_SECONDS: u64 = 15;

/// A chart with its values.
pub(super) struct Release {
    pub(super) chart: PathBuf,
    pub(super) namespace: &'static str,
    pub(super) values: Value,
    file: PathBuf,
}

impl Release {
    /// Describes today's chart with today's image, for containerd and for models.
    pub(super) fn new(world: &World, site: &Site) -> Result<Self> {
        let registry = json!({"ca_file": "/etc/darter/config/registry-ca.crt"});
        let values = json!({
            "image": {"repository": repository(NAME), "tag": TAG},
            "containerd": true,
            "models": true,
            "minReadySeconds": MIN_READY_SECONDS,
            "config": {"registries": {registry_name(): registry}, "endpoints": {"hf": hub::url()}},
            "files": {"registry-ca.crt": fs::read_to_string(&site.ca)?},
        });
        Ok(Self {
            chart: CHART.into(),
            namespace: "kube-system",
            values,
            file: world.directory("release")?.join("values.json"),
        })
    }

    /// Leaves a value to the chart's default.
    pub(super) fn unset(&mut self, key: &str) {
        if let Some(values) = self.values.as_object_mut() {
            values.remove(key);
        }
    }

    /// Builds `helm install`, `upgrade` or `template` with the chart and the values.
    pub(super) fn helm(&self, site: &Site, command: &str) -> Result<Invocation> {
        fs::write(&self.file, self.values.to_string())?;
        let helm = self.helm_without_chart(site, command).arg(&self.chart);
        Ok(helm.arg("--values").arg(&self.file))
    }

    /// Builds a Helm command that names only the release, such as `rollback`.
    pub(super) fn helm_without_chart(&self, site: &Site, command: &str) -> Invocation {
        let args = [command, NAME, "--namespace", self.namespace];
        site.cluster.helm(&args).within(DEADLINE)
    }

    /// Runs `helm install` or `upgrade`, and waits for the rollout.
    pub(super) async fn deploy(&self, site: &Site, command: &str) -> Result<()> {
        self.helm(site, command)?.output().await?;
        self.rolled_out(site).await
    }

    /// Runs `helm rollback`, and waits for the rollout.
    pub(super) async fn roll_back(&self, site: &Site) -> Result<()> {
        self.helm_without_chart(site, "rollback").output().await?;
        self.rolled_out(site).await
    }

    pub(super) async fn rolled_out(&self, site: &Site) -> Result<()> {
        rollout::rolled_out(site, self.namespace, NAME).await
    }

    /// Runs `helm uninstall`, waits until the living nodes are clean, and returns Helm's output.
    pub(super) async fn uninstall(&self, site: &Site) -> Result<String> {
        let helm = self.helm_without_chart(site, "uninstall");
        let said = helm.finish().await?;
        let output = said.stdout + &said.stderr;
        ensure!(said.code == 0, "helm uninstall failed: {output}");
        for node in &site.nodes {
            let what = format!("{} to be cleaned", node.host.name);
            until(&what, || async { !hosts_file(node).exists() }).await?;
        }
        Ok(output)
    }

    /// Returns the agents' pods.
    pub(super) async fn pods(&self, site: &Site) -> Result<Vec<Value>> {
        let mut pods = site.list(self.namespace, "pods").await?;
        pods.retain(|pod| is_owned_by(pod, NAME));
        Ok(pods)
    }

    /// Returns the UIDs of the agents' pods.
    pub(super) async fn uids(&self, site: &Site) -> Result<BTreeSet<String>> {
        let pods = self.pods(site).await?;
        pods.iter().map(|pod| metadata(pod, "uid")).collect()
    }

    /// Builds a `darter` command in the ready agent pod of a node.
    pub(super) async fn darter(
        &self,
        site: &Site,
        node: &str,
        args: &[&str],
    ) -> Result<Invocation> {
        let pods = self.pods(site).await?;
        let pod = pods
            .iter()
            .find(|pod| node_of(pod) == Some(node) && ready_since(pod).is_some());
        let pod = pod.with_context(|| format!("{node} has no ready agent"))?;
        let pod = metadata(pod, "name")?;
        let exec = ["-n", self.namespace, "exec", &pod, "-c", "agent", "--"];
        let exec = site.cluster.kubectl(&exec).arg("darter").args(args);
        Ok(exec.within(DEADLINE))
    }
}

/// Returns the value `image.repository` for a repository of the registry.
pub(super) fn repository(name: &str) -> Value {
    json!(format!("{}/{name}", registry_name()))
}

/// Pushes an image of the agent `program` to the repository `name`.
pub(super) async fn push_agent(
    world: &World,
    site: &Site,
    program: &Path,
    name: &str,
) -> Result<LabImage> {
    let files = with_libraries(program, PROGRAM).await?;
    let image = LabImage::of_program(&world.directory(name)?, &files, &[PROGRAM])?;
    site.push(world, &image, name).await?;
    Ok(image)
}

/// Returns a program and its shared libraries, each with its path in an image.
pub(super) async fn with_libraries(program: &Path, path: &str) -> Result<Vec<(PathBuf, String)>> {
    let listed = Invocation::new("ldd").arg(program).finish().await?;
    let libraries = listed
        .stdout
        .split_whitespace()
        .filter(|word| word.starts_with('/'));
    let mut files = vec![(program.to_owned(), path.to_owned())];
    for library in libraries {
        // An image has no ld.so.cache, so the loader finds libraries only in its default folders.
        let inside = match library.rsplit_once('/') {
            Some((folder, name)) if !folder.starts_with("/lib") => format!("/usr/lib/{name}"),
            _ => library.to_owned(),
        };
        files.push((library.into(), inside));
    }
    Ok(files)
}
