//! An operator's year on hosts with systemd and the Debian package, while real clients pull and
//! push without a pause.
//!
//! This file has the order of events and the verdict. `chaos-tests/recipes/hosts` has the commands,
//! and takes the operator's from `docs/guides/docker-hosts.md` and `docs/install.md`.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use tokio::time::sleep;
use tokio::try_join;

use super::releases;
use crate::lab::registry::{LabRegistry, RegistryAccess};
use crate::lab::systemd::{Systemd, call_on};
use crate::lab::world::World;
use chaos_support::daemon::Daemon;

pub(super) const TOOLS: &[&str] = &[
    "systemd",
    "dh",
    "dockerd",
    "podman",
    "nginx",
    "openssl",
    "pgrep",
    "/opt/darter-lab/coredns/bin/coredns",
    "/opt/darter-lab/oras/bin/oras",
    "/opt/darter-lab/newest/bin/hf",
];

/// The seed has no clients.
const HOSTS: [&str; 3] = ["seed", "h1", "h2"];
const NODES: &[&str] = &["h1", "h2"];

/// The functions of `operator.sh`, each for one host after the other.
const YEAR: [(&str, &[&str]); 12] = [
    ("change_setting", &HOSTS),
    ("mistype_key", NODES),
    ("add_registry", NODES),
    ("change_setting", NODES),
    ("upgrade_package", &HOSTS),
    ("renew_certificate", NODES),
    ("kill_successor", NODES),
    ("change_setting", NODES),
    ("add_secret", &HOSTS),
    ("swap_secrets", &HOSTS),
    ("retire_secret", &HOSTS),
    ("change_setting", NODES),
];

/// The time from one step to the next, in which each client gets about half a transfer further.
const STEP_INTERVAL: Duration = Duration::from_secs(5);

/// The clients of `clients.sh`. The lab's model hub takes no uploads.
const PULLERS: [&str; 6] = ["docker", "podman", "skopeo", "oras", "curl", "hf"];
const PUSHERS: [&str; 5] = ["docker", "podman", "skopeo", "oras", "curl"];

/// The time between the starts of two clients, so that their transfers do not all end together.
const STAGGER: Duration = Duration::from_millis(1500);

/// The number of hand-overs on hosts with clients.
const HAND_OVERS_MIN: usize = 20;

/// How many of them each client must span with a pull, and with a push.
const SPANS_MIN: usize = 5;

/// Limit on the traffic of the registries and the hub, in copies of what the clients pull.
const COPIES_MAX: f64 = 1.05;

pub(super) async fn year(world: &mut World) -> Result<String> {
    let servers = Servers::start(world).await?;
    servers.call(world, "package today").await?;
    servers.call(world, "package next").await?;
    Systemd::on_hosts(world, &HOSTS, async |world, hosts| {
        for host in hosts {
            host.call("operator set_up today").await?;
        }
        call_all(hosts, "operator is_green").await?;
        let year = Year {
            world,
            servers: &servers,
            hosts,
            is_over: Cell::new(false),
        };
        year.play().await
    })
    .await
}

/// Upgrades the package of the latest release to today's, and goes back.
pub(super) async fn way_back(world: &mut World) -> Result<String> {
    let program = releases::program()?;
    let servers = Servers::start(world).await?;
    servers.call(world, "package today").await?;
    let earlier = call_on(world, &servers.registry.host, "package earlier")?;
    let commit = earlier.arg(program).output().await?;
    Systemd::on_hosts(world, &["h1"], async |world, hosts| {
        let host = &hosts[0];
        host.call("operator set_up earlier").await?;
        servers.call(world, "servers publish first").await?;
        host.call("clients pull_docker first").await?;
        servers.call(world, "servers slow_down").await?;
        for (turn, package) in ["today", "earlier", "today"].into_iter().enumerate() {
            servers
                .call(world, &format!("servers publish turn{turn}"))
                .await?;
            host.call(&format!("operator replace_package {package} turn{turn}"))
                .await?;
            host.call("clients pull_cached first").await?;
        }
        Ok(format!(
            "from {} and back while docker pulls; the cache stays",
            commit.trim()
        ))
    })
    .await
}

/// The host with the registries, the model hub and DNS.
struct Servers {
    registry: LabRegistry,
    _daemons: Vec<Daemon>,
}

impl Servers {
    async fn start(world: &mut World) -> Result<Self> {
        let registry = LabRegistry::start(world, RegistryAccess::Plain).await?;
        let mut daemons = Vec::new();
        for name in ["web", "dns"] {
            let run = call_on(world, &registry.host, &format!("servers serve_{name}"))?;
            daemons.push(Daemon::start(name, run, &world.log(name))?);
        }
        let servers = Self {
            registry,
            _daemons: daemons,
        };
        servers.call(world, "servers are_ready").await?;
        Ok(servers)
    }

    async fn call(&self, world: &World, call: &str) -> Result<String> {
        call_on(world, &self.registry.host, call)?.output().await
    }
}

struct Year<'a> {
    world: &'a World,
    servers: &'a Servers,
    hosts: &'a [Systemd],
    is_over: Cell<bool>,
}

impl Year<'_> {
    async fn play(&self) -> Result<String> {
        let nodes = self.nodes();
        let mut ideal = self.publish("first").await?;
        nodes[0].call("clients pull_docker first").await?;
        call_all(nodes, "spans start").await?;

        let pulls = (0..)
            .zip(PULLERS)
            .map(|(place, client)| self.pull(place, client));
        let pushes = nodes.iter().flat_map(|node| {
            (0..)
                .zip(PUSHERS)
                .map(move |(place, client)| self.push(node, place, client))
        });
        let ((), pulled, pushed) =
            try_join!(self.operate(), try_join_all(pulls), try_join_all(pushes))?;
        let pulled = pulled.concat();
        ideal += pulled.iter().sum::<u64>();

        nodes[1].call("clients pull_cached first").await?;
        ideal += self.publish("last").await?;
        call_all(nodes, "clients pull_from_new_registry last").await?;
        call_all(self.hosts, "operator is_green").await?;
        call_all(self.hosts, "operator has_one_process").await?;

        let spans = judge_spans(&call_all(nodes, "spans list").await?.concat())?;
        let sent: u64 = self
            .servers
            .call(self.world, "servers sent")
            .await?
            .trim()
            .parse()?;
        let copies = sent as f64 / ideal as f64;
        let figures = format!(
            "{} pulls and {} pushes, none failed; {spans}; the sources sent {copies:.3} x {} MiB",
            pulled.len() * nodes.len(),
            pushed.iter().sum::<u32>(),
            ideal >> 20
        );
        ensure!((1.0..=COPIES_MAX).contains(&copies), "{figures}");
        Ok(figures)
    }

    fn nodes(&self) -> &[Systemd] {
        &self.hosts[1..]
    }

    /// Stores new content at the sources, and returns its size.
    async fn publish(&self, name: &str) -> Result<u64> {
        let publish = format!("servers publish {name}");
        Ok(self
            .servers
            .call(self.world, &publish)
            .await?
            .trim()
            .parse()?)
    }

    async fn operate(&self) -> Result<()> {
        let mut turn = sleep(STEP_INTERVAL);
        for (step, names) in YEAR {
            println!("lab year ... {step}");
            for host in self
                .hosts
                .iter()
                .filter(|it| names.contains(&&*it.host.name))
            {
                turn.await;
                turn = sleep(STEP_INTERVAL);
                host.call(&format!("operator step {step}")).await?;
            }
        }
        self.is_over.set(true);
        Ok(())
    }

    /// Has all nodes pull one new item after the other, and returns the items' sizes.
    async fn pull(&self, place: u32, client: &str) -> Result<Vec<u64>> {
        sleep(STAGGER * place).await;
        let mut sizes = Vec::new();
        let mut size = self.publish(&format!("{client}0")).await?;
        while !self.is_over.get() {
            let pull = format!("clients pull_{client} {client}{}", sizes.len());
            sizes.push(size);
            let next = format!("{client}{}", sizes.len());
            (size, _) = try_join!(self.publish(&next), call_all(self.nodes(), &pull))?;
        }
        Ok(sizes)
    }

    /// Pushes one new item after the other, and returns their number.
    async fn push(&self, node: &Systemd, place: u32, client: &str) -> Result<u32> {
        sleep(STAGGER * place).await;
        let mut count = 0;
        while !self.is_over.get() {
            node.call(&format!("clients push {client} {count}")).await?;
            count += 1;
        }
        Ok(count)
    }
}

async fn call_all(hosts: &[Systemd], call: &str) -> Result<Vec<String>> {
    try_join_all(hosts.iter().map(|host| host.call(call))).await
}

/// `lines` has a line for each hand-over, with the transfers that have spanned it.
fn judge_spans(lines: &str) -> Result<String> {
    let is_busy = |line: &&str| line.contains("pull_") && line.contains("push_");
    let busy = lines.lines().filter(is_busy).count();
    ensure!(
        busy >= HAND_OVERS_MIN,
        "only {busy} hand-overs met pulls and pushes:\n{lines}"
    );
    let pulls = PULLERS.map(|client| format!("pull_{client}"));
    let pushes = PUSHERS.map(|client| format!("push_{client}"));
    let kinds = pulls.iter().chain(&pushes);
    let spans: BTreeMap<_, _> = kinds
        .map(|kind| (kind, lines.matches(kind).count()))
        .collect();
    let fewest = spans.values().copied().min().unwrap_or_default();
    ensure!(fewest >= SPANS_MIN, "too few spans: {spans:?}");
    Ok(format!(
        "{busy} hand-overs in mid-transfer, at least {fewest} for each client and direction"
    ))
}
