//! The lab's cases in execution order: the lab itself, then real clients, then faults.

mod broken;
mod calm;
mod cluster;
mod conformance;
mod credentials;
mod cri;
mod crowd;
mod cut_off;
mod direct;
mod disk;
mod dns;
mod drops;
mod fifty;
mod files;
mod freeze;
mod idle;
mod imported;
mod installed;
mod killed;
mod kubernetes;
mod lazy;
mod leases;
mod loss;
mod misconfigured;
mod no_udp;
mod pull_secret;
mod pulls;
mod recipes;
mod recordings;
mod releases;
mod restart;
mod rolling;
mod runtimes;
mod s3;
mod sealed;
mod service;
mod shipped;
pub(crate) mod soak;
mod split;
mod stage;
mod unpack;
mod upgrade;
mod view;
mod year;

use std::future::Future;
use std::pin::Pin;

use anyhow::Result;

use self::s3::Form;
use super::world::World;
use super::{kubernetes as servers, systemd};

/// A running case, which yields the figures for its report line.
pub(crate) type CaseFuture<'a> = Pin<Box<dyn Future<Output = Result<String>> + 'a>>;

/// A lab case.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LabCase {
    /// The name that filters match against.
    pub(crate) name: &'static str,
    /// Required programs in addition to the common ones.
    pub(crate) tools: &'static [&'static str],
    pub(crate) run: for<'a> fn(&'a mut World) -> CaseFuture<'a>,
}

/// Programs that every case needs.
pub(crate) const TOOLS: [&str; 9] = [
    "ip",
    "nsenter",
    "unshare",
    "nft",
    "tc",
    "curl",
    "docker-registry",
    "skopeo",
    "busybox",
];

const DOCKER: &[&str] = &["docker", "dockerd", "containerd", "runc"];
/// The last three unpack the packages and create a Debian to install them in.
const SHIPPED: &[&str] = &[
    "docker",
    "dockerd",
    "containerd",
    "runc",
    "dpkg-deb",
    "debootstrap",
    "chroot",
];
const CONTAINERD: &[&str] = &["containerd", "ctr", "runc"];
const CONTAINERS: &[&str] = &["podman", "buildah", "runc"];
const BOTH: &[&str] = &["docker", "dockerd", "containerd", "ctr", "runc"];

/// The cases that run without a filter.
pub(crate) const CASES: &[LabCase] = &[
    LabCase {
        name: "direct",
        tools: BOTH,
        run: |world| Box::pin(direct::direct(world)),
    },
    LabCase {
        name: "recordings",
        tools: recordings::TOOLS,
        run: |world| Box::pin(recordings::recordings(world)),
    },
    LabCase {
        name: "docker",
        tools: DOCKER,
        run: |world| Box::pin(pulls::docker(world)),
    },
    LabCase {
        name: "containerd",
        tools: CONTAINERD,
        run: |world| Box::pin(pulls::containerd(world)),
    },
    LabCase {
        name: "mirrors",
        tools: DOCKER,
        run: |world| Box::pin(runtimes::registry_mirrors(world)),
    },
    LabCase {
        name: "configure-docker",
        tools: DOCKER,
        run: |world| Box::pin(runtimes::docker(world)),
    },
    LabCase {
        name: "configure-containerd",
        tools: CONTAINERD,
        run: |world| Box::pin(runtimes::containerd(world)),
    },
    LabCase {
        name: "configure-cri",
        tools: CONTAINERD,
        run: |world| Box::pin(cri::cri(world)),
    },
    LabCase {
        name: "configure-crio",
        tools: CONTAINERS,
        run: |world| Box::pin(runtimes::crio(world)),
    },
    LabCase {
        name: "pull-secret",
        tools: CONTAINERS,
        run: |world| Box::pin(pull_secret::pull_secret(world)),
    },
    LabCase {
        name: "misconfigured",
        tools: BOTH,
        run: |world| Box::pin(misconfigured::misconfigured(world)),
    },
    LabCase {
        name: "skopeo",
        tools: &[],
        run: |world| Box::pin(pulls::skopeo(world)),
    },
    LabCase {
        name: "warm",
        tools: &[],
        run: |world| Box::pin(pulls::warm(world)),
    },
    LabCase {
        name: "credentials",
        tools: &[],
        run: |world| Box::pin(credentials::credentials(world)),
    },
    LabCase {
        name: "imported",
        tools: BOTH,
        run: |world| Box::pin(imported::imported(world)),
    },
    LabCase {
        name: "unpack",
        tools: CONTAINERD,
        run: |world| Box::pin(unpack::ahead(world)),
    },
    LabCase {
        name: "extraction-pulls",
        tools: CONTAINERD,
        run: |world| Box::pin(unpack::pulls(world)),
    },
    LabCase {
        name: "extraction-fallback",
        tools: CONTAINERD,
        run: |world| Box::pin(unpack::fallback(world)),
    },
    LabCase {
        name: "extraction-compared",
        tools: &["docker", "dockerd", "containerd", "ctr", "runc", "buildah"],
        run: |world| Box::pin(unpack::compared(world)),
    },
    LabCase {
        name: "sealed",
        tools: &[],
        run: |world| Box::pin(sealed::sealed(world)),
    },
    LabCase {
        name: "conformance",
        tools: &[],
        run: |world| Box::pin(conformance::secure(world)),
    },
    LabCase {
        name: "conformance-plain",
        tools: &[],
        run: |world| Box::pin(conformance::plain(world)),
    },
    LabCase {
        name: "packages",
        tools: &["python3"],
        run: |world| Box::pin(files::packages(world)),
    },
    LabCase {
        name: "recipe-model",
        tools: recipes::PYTHON,
        run: |world| Box::pin(recipes::run(world, "model")),
    },
    LabCase {
        name: "recipe-python",
        tools: recipes::PYTHON,
        run: |world| Box::pin(recipes::run(world, "python")),
    },
    LabCase {
        name: "recipe-uv-lock",
        tools: recipes::PYTHON,
        run: |world| Box::pin(recipes::run(world, "uv-lock")),
    },
    LabCase {
        name: "recipe-indexes",
        tools: recipes::PYTHON,
        run: |world| Box::pin(recipes::run(world, "indexes")),
    },
    LabCase {
        name: "recipe-ollama",
        tools: recipes::OLLAMA,
        run: |world| Box::pin(recipes::run(world, "ollama")),
    },
    LabCase {
        name: "recipe-s3",
        tools: recipes::PYTHON,
        run: |world| Box::pin(recipes::run(world, "s3")),
    },
    LabCase {
        name: "recipe-dfget",
        tools: &["nginx"],
        run: |world| Box::pin(recipes::run(world, "dfget")),
    },
    LabCase {
        name: "recipe-apt",
        tools: &["nginx", "apt-get"],
        run: |world| Box::pin(recipes::run(world, "apt")),
    },
    LabCase {
        name: "peer-killed",
        tools: &[],
        run: |world| Box::pin(killed::peer_killed(world)),
    },
    LabCase {
        name: "cut-off-before",
        tools: &[],
        run: |world| Box::pin(cut_off::before(world)),
    },
    LabCase {
        name: "cut-off-during",
        tools: &[],
        run: |world| Box::pin(cut_off::during(world)),
    },
    LabCase {
        name: "no-udp",
        tools: &[],
        run: |world| Box::pin(no_udp::shares(world)),
    },
    LabCase {
        name: "leases",
        tools: &[],
        run: |world| Box::pin(leases::leases(world)),
    },
    LabCase {
        name: "calm",
        tools: &[],
        run: |world| Box::pin(calm::calm(world)),
    },
    LabCase {
        name: "slow",
        tools: &[],
        run: |world| Box::pin(calm::slow(world)),
    },
    LabCase {
        name: "dns",
        tools: &["dnsmasq"],
        run: |world| Box::pin(dns::dns(world)),
    },
    LabCase {
        name: "restart",
        tools: &[],
        run: |world| Box::pin(restart::restart(world)),
    },
    LabCase {
        name: "loss-home",
        tools: &[],
        run: |world| Box::pin(loss::home(world)),
    },
    LabCase {
        name: "loss-peers",
        tools: &[],
        run: |world| Box::pin(loss::peers(world)),
    },
    LabCase {
        name: "loss-home-and-standby",
        tools: &[],
        run: |world| Box::pin(loss::both(world)),
    },
    LabCase {
        name: "freeze",
        tools: &[],
        run: |world| Box::pin(freeze::freeze(world)),
    },
    LabCase {
        name: "split",
        tools: &[],
        run: |world| Box::pin(split::split(world)),
    },
    LabCase {
        name: "rolling",
        tools: &[],
        run: |world| Box::pin(rolling::rolling(world)),
    },
    LabCase {
        name: "ten-killed",
        tools: &[],
        run: |world| Box::pin(rolling::each_killed(world, 10)),
    },
    LabCase {
        name: "fifty",
        tools: &[],
        run: |world| Box::pin(fifty::fifty(world)),
    },
    LabCase {
        name: "full-cache",
        tools: &["prlimit"],
        run: |world| Box::pin(soak::full::thousands(world)),
    },
    LabCase {
        name: "soak",
        tools: &[],
        run: |world| Box::pin(soak::soak(world)),
    },
];

/// The cases that run only when a filter names them:
///
/// - Pulls by fifty agents and files for ten, which miss their bounds on two cores.
/// - A hundred idle agents, a huge cache, twenty restarts under real runtimes, lossy gossip and
///   broken nodes, which take minutes.
/// - Kills among twenty agents, which need an optimised build.
/// - A stalling disk, which needs loop devices.
/// - Hosts with systemd, which need a machine that can boot a second one.
/// - Packages and the image, which need the output of `cargo xtask package`.
/// - Cases that need the Kubernetes servers or another language's toolchain.
pub(crate) const ON_DEMAND: &[LabCase] = &[
    LabCase {
        name: "many",
        tools: &[],
        run: |world| Box::pin(calm::many(world)),
    },
    LabCase {
        name: "one-blob",
        tools: &[],
        run: |world| Box::pin(calm::one_blob(world)),
    },
    LabCase {
        name: "each-killed",
        tools: &[],
        run: |world| Box::pin(rolling::each_killed(world, 20)),
    },
    LabCase {
        name: "dfget",
        tools: &[],
        run: |world| Box::pin(files::dfget(world)),
    },
    LabCase {
        name: "extraction-killed",
        tools: CONTAINERD,
        run: |world| Box::pin(unpack::killed(world)),
    },
    LabCase {
        name: "rollout-times",
        tools: CONTAINERD,
        run: |world| Box::pin(unpack::times(world)),
    },
    LabCase {
        name: "unmeasured",
        tools: &[],
        run: |world| Box::pin(files::unmeasured(world)),
    },
    LabCase {
        name: "s3-small",
        tools: s3::TOOLS,
        run: |world| Box::pin(s3::clients(world, 128, &[Form::Endpoint, Form::Proxy])),
    },
    LabCase {
        name: "s3-large-endpoint",
        tools: s3::TOOLS,
        run: |world| Box::pin(s3::clients(world, 2048, &[Form::Endpoint])),
    },
    LabCase {
        name: "s3-large-proxy",
        tools: s3::TOOLS,
        run: |world| Box::pin(s3::clients(world, 2048, &[Form::Proxy])),
    },
    LabCase {
        name: "recipe-npm",
        tools: &["nginx", "npm"],
        run: |world| Box::pin(recipes::run(world, "npm")),
    },
    LabCase {
        name: "recipe-go",
        tools: &["nginx", "go"],
        run: |world| Box::pin(recipes::run(world, "go")),
    },
    LabCase {
        name: "recipe-conda",
        tools: &["nginx", "micromamba"],
        run: |world| Box::pin(recipes::run(world, "conda")),
    },
    LabCase {
        name: "recipe-maven",
        tools: &["nginx", "mvn"],
        run: |world| Box::pin(recipes::run(world, "maven")),
    },
    LabCase {
        name: "recipe-podman",
        tools: lazy::PODMAN,
        run: |world| Box::pin(lazy::podman(world)),
    },
    LabCase {
        name: "recipe-stargz",
        tools: lazy::STARGZ,
        run: |world| Box::pin(lazy::stargz(world)),
    },
    LabCase {
        name: "idle",
        tools: &[],
        run: |world| Box::pin(idle::idle(world)),
    },
    LabCase {
        name: "view",
        tools: &[],
        run: |world| Box::pin(view::hundred(world)),
    },
    LabCase {
        name: "broken-nodes",
        tools: broken::TOOLS,
        run: |world| Box::pin(broken::nodes(world)),
    },
    LabCase {
        name: "broken-login",
        tools: broken::TOOLS,
        run: |world| Box::pin(broken::login(world)),
    },
    LabCase {
        name: "hundred-thousand",
        tools: &["prlimit"],
        run: |world| Box::pin(soak::full::hundred_thousand(world)),
    },
    LabCase {
        name: "upgrade",
        tools: BOTH,
        run: |world| Box::pin(upgrade::upgrade(world)),
    },
    LabCase {
        name: "releases-mixed",
        tools: &[],
        run: |world| Box::pin(releases::run(world, "mixed")),
    },
    LabCase {
        name: "releases-large",
        tools: &[],
        run: |world| Box::pin(releases::run(world, "large")),
    },
    LabCase {
        name: "write-record",
        tools: &["git"],
        run: |world| Box::pin(releases::run(world, "record")),
    },
    LabCase {
        name: "disk-stalls",
        tools: disk::TOOLS,
        run: |world| Box::pin(disk::stalls(world)),
    },
    LabCase {
        name: "disk-slow",
        tools: disk::TOOLS,
        run: |world| Box::pin(disk::is_slow(world)),
    },
    LabCase {
        name: "disk-resume",
        tools: disk::TOOLS,
        run: |world| Box::pin(disk::is_slow_for_resumption(world)),
    },
    LabCase {
        name: "disk-herd",
        tools: disk::TOOLS,
        run: |world| Box::pin(disk::herd_is_slow(world)),
    },
    LabCase {
        name: "drops",
        tools: &[],
        run: |world| Box::pin(drops::drops(world)),
    },
    LabCase {
        name: "installed",
        tools: &["git"],
        run: |world| Box::pin(installed::installed(world)),
    },
    LabCase {
        name: "shipped",
        tools: SHIPPED,
        run: |world| Box::pin(shipped::shipped(world)),
    },
    LabCase {
        name: "kubernetes",
        tools: servers::TOOLS,
        run: |world| Box::pin(kubernetes::kubernetes(world)),
    },
    LabCase {
        name: "cluster",
        tools: cluster::TOOLS,
        run: |world| Box::pin(cluster::fresh(world)),
    },
    LabCase {
        name: "cluster-busy",
        tools: cluster::TOOLS,
        run: |world| Box::pin(cluster::busy(world)),
    },
    LabCase {
        name: "cluster-stop-first",
        tools: cluster::TOOLS,
        run: |world| Box::pin(cluster::stop_first(world)),
    },
    LabCase {
        name: "cluster-rendered",
        tools: cluster::TOOLS,
        run: |world| Box::pin(cluster::rendered(world)),
    },
    LabCase {
        name: "cluster-upgrade",
        tools: cluster::TOOLS,
        run: |world| Box::pin(cluster::earlier(world)),
    },
    LabCase {
        name: "cluster-cloud",
        tools: cluster::TOOLS,
        run: |world| Box::pin(cluster::cloud(world)),
    },
    LabCase {
        name: "cluster-models",
        tools: cluster::TOOLS,
        run: |world| Box::pin(cluster::models(world)),
    },
    LabCase {
        name: "cluster-unpack",
        tools: cluster::TOOLS,
        run: |world| Box::pin(cluster::unpack(world)),
    },
    LabCase {
        name: "systemd",
        tools: systemd::TOOLS,
        run: |world| Box::pin(service::systemd(world)),
    },
    LabCase {
        name: "year",
        tools: year::TOOLS,
        run: |world| Box::pin(year::year(world)),
    },
    LabCase {
        name: "way-back",
        tools: year::TOOLS,
        run: |world| Box::pin(year::way_back(world)),
    },
];

#[cfg(test)]
mod tests {
    use super::ON_DEMAND;

    #[test]
    fn the_scheduled_workflow_runs_every_check_on_demand() {
        let workflow = include_str!("../../../.github/workflows/scheduled.yml");
        let workflow: serde_json::Value = serde_saphyr::from_str(workflow).unwrap();
        let names = ON_DEMAND.iter().map(|case| case.name);
        let names: serde_json::Value = names.filter(|name| *name != "write-record").collect();
        assert_eq!(workflow["jobs"]["lab"]["strategy"]["matrix"]["case"], names);
    }
}
