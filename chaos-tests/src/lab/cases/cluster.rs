//! darter installed from its chart, in a Kubernetes cluster with real kubelets and containerd.
//!
//! `fresh`, `busy`, `stop_first`, `rendered`, `earlier`, `cloud`, `models` and `unpack` each play one
//! case. The other modules are their set-up.

mod busy;
mod cloud;
mod crash;
mod earlier;
mod ecr;
mod fresh;
mod hub;
mod models;
mod release;
mod rendered;
mod rollout;
mod site;
mod stop_first;
mod unpack;
mod users;

use anyhow::Result;

use self::site::Site;
use crate::lab::world::World;

/// Required programs in addition to the lab's.
pub(super) const TOOLS: &[&str] = &[
    "kube-apiserver",
    "kube-controller-manager",
    "kube-scheduler",
    "etcd",
    "kubectl",
    "helm",
    "kubelet",
    "kube-proxy",
    "iptables",
    "containerd",
    "ctr",
    "runc",
    "dnsmasq",
    "nginx",
];

pub(super) async fn fresh(world: &mut World) -> Result<String> {
    Site::run(world, fresh::play).await
}

pub(super) async fn busy(world: &mut World) -> Result<String> {
    Site::run(world, busy::play).await
}

pub(super) async fn stop_first(world: &mut World) -> Result<String> {
    Site::run(world, stop_first::play).await
}

pub(super) async fn rendered(world: &mut World) -> Result<String> {
    Site::run(world, rendered::play).await
}

pub(super) async fn earlier(world: &mut World) -> Result<String> {
    Site::run(world, earlier::play).await
}

pub(super) async fn cloud(world: &mut World) -> Result<String> {
    Site::run(world, cloud::play).await
}

pub(super) async fn models(world: &mut World) -> Result<String> {
    Site::run(world, models::play).await
}

pub(super) async fn unpack(world: &mut World) -> Result<String> {
    Site::run(world, unpack::play).await
}
