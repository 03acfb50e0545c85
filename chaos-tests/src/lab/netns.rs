//! Hosts as network namespaces, connected by a router in another namespace. A bridge would not
//! work: all namespaces share one neighbour table with 1024 entries, and fifty bridged hosts need
//! 2450.
//!
//! Nothing is created in the machine's own namespace, so any number of labs can use the same
//! addresses at once.

use std::ffi::OsStr;
use std::fs::File;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use futures_util::future::{join_all, try_join_all};
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use serde_json::Value;

use chaos_support::command::{Invocation, wait_for};

/// The subnet of every lab, visible only inside its namespaces.
const SUBNET: [u8; 3] = [10, 77, 0];

/// The router's address on each port. It is link-local, so it never collides with a host's.
const ROUTER: &str = "169.254.77.1";

/// Hosts per router: all values of the last address byte except network and broadcast.
const HOSTS_MAX: u8 = 254;

/// Time limit for killed processes and their mounts to disappear.
const KILL_DEADLINE: Duration = Duration::from_secs(10);

/// The default TCP congestion control, which is also Linux's. It is set on every host, so that
/// figures do not depend on the machine's setting.
pub(crate) const CONGESTION: &str = "cubic";

/// The kernel's list of the congestion controls that [`Network::new`] accepts.
const CONGESTIONS: &str = "/proc/sys/net/ipv4/tcp_available_congestion_control";

/// The nft counters for packets that [`Host::lose`] sees and drops.
const ARRIVED: &str = "arrived";
const LOST: &str = "lost";

/// The payload share of a limited link's rate, measured with TCP through [`Host::limit`].
const GOODPUT: f64 = 0.956;

/// iproute2's directory of named namespaces.
const NAMESPACES: &str = "/run/netns";

/// A router and the hosts plugged into it.
#[derive(Debug)]
pub(crate) struct Network {
    prefix: String,
    congestion: String,
    hosts: u8,
}

/// One host: a namespace with `lo` and `eth0`.
#[derive(Clone, Debug)]
pub(crate) struct Host {
    /// Short name, unique in its network.
    pub(crate) name: String,
    pub(crate) address: Ipv4Addr,
    namespace: String,
    router: String,
    /// The router's end of `eth0`.
    port: String,
}

impl Network {
    /// Creates the router. All names start with `prefix`. Hosts use `congestion`, one of
    /// [`congestions`].
    pub(crate) async fn new(prefix: &str, congestion: &str) -> Result<Self> {
        let router = format!("{prefix}-router");
        ip(&["netns", "add", &router]).await?;
        set(&router, "net/ipv4/ip_forward", "1").await?;
        Ok(Self {
            prefix: prefix.to_owned(),
            congestion: congestion.to_owned(),
            hosts: 0,
        })
    }

    /// Adds a host. The first is `.1`, the next `.2`.
    pub(crate) async fn host(&mut self, name: &str) -> Result<Host> {
        self.hosts = self
            .hosts
            .checked_add(1)
            .filter(|n| *n <= HOSTS_MAX)
            .context("too many hosts")?;
        let address = Ipv4Addr::new(SUBNET[0], SUBNET[1], SUBNET[2], self.hosts);
        let namespace = format!("{}-{name}", self.prefix);
        let router = format!("{}-router", self.prefix);
        let port = format!("p{}", self.hosts);
        ip(&["netns", "add", &namespace]).await?;
        let outside = format!(
            "link add {port} type veth peer name eth0 netns {namespace}
            addr add {ROUTER}/32 dev {port}
            link set {port} up
            route add {address}/32 dev {port}"
        );
        ip_batch(&router, &outside).await?;
        // As the namespace's default, the whole machine would have to allow the congestion control.
        let inside = format!(
            "addr add {address}/32 dev eth0
            link set lo up
            link set eth0 up
            route add {ROUTER} dev eth0
            route add default via {ROUTER} congctl {}",
            self.congestion
        );
        ip_batch(&namespace, &inside).await?;
        Ok(Host {
            name: name.to_owned(),
            address,
            namespace,
            router,
            port,
        })
    }
}

impl Host {
    /// Kills all processes on the host.
    pub(crate) async fn kill_all(&self) -> Result<()> {
        empty(&self.namespace).await
    }

    /// Drops all traffic from or to this host, for good.
    pub(crate) async fn unplug(&self) -> Result<()> {
        let down = ["-n", &self.namespace, "link", "set", "eth0", "down"];
        ip(&down).await.map(drop)
    }

    /// Adds another address at which all hosts reach this one.
    pub(crate) async fn add_address(&self, address: Ipv4Addr) -> Result<()> {
        let own = format!("{address}/32");
        ip(&["-n", &self.namespace, "addr", "add", &own, "dev", "lo"]).await?;
        ip(&["-n", &self.router, "route", "add", &own, "dev", &self.port])
            .await
            .map(drop)
    }

    /// Routes a network through this host.
    pub(crate) async fn lead_to(&self, network: &str) -> Result<()> {
        set(&self.namespace, "net/ipv4/ip_forward", "1").await?;
        let via = self.address.to_string();
        ip(&[
            "-n",
            &self.router,
            "route",
            "add",
            network,
            "via",
            &via,
            "dev",
            &self.port,
        ])
        .await
        .map(drop)
    }

    /// Builds a command that enters only this host's network namespace. It uses `nsenter` because
    /// `ip netns exec` remounts /sys, which hides the cgroups from container runtimes.
    pub(crate) fn run(&self, program: impl AsRef<OsStr>) -> Invocation {
        Invocation::new("nsenter")
            .arg(format!("--net={NAMESPACES}/{}", self.namespace))
            .arg(program)
    }

    /// Builds a command that runs the current binary as a [`crate::inside::Inside`].
    pub(crate) fn run_inside(&self, command: &str) -> Result<Invocation> {
        Ok(self.run(std::env::current_exe()?).arg(command))
    }

    /// Listens on this port of the host's loopback.
    pub(crate) fn listen(&self, port: u16) -> Result<TcpListener> {
        self.open(move || Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, port))?))
    }

    /// Returns whether this port of the host's address accepts connections.
    pub(crate) fn accepts(&self, port: u16) -> bool {
        let address = (self.address, port);
        self.open(move || Ok(TcpStream::connect(address)?)).is_ok()
    }

    /// Runs `make` in this host's network namespace. A socket stays in the namespace that it was
    /// created in.
    pub(crate) fn open<T: Send + 'static>(
        &self,
        make: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let namespace = File::open(format!("{NAMESPACES}/{}", self.namespace))?;
        // Only the new thread enters the namespace.
        let enter = move || {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?;
            make()
        };
        std::thread::spawn(enter)
            .join()
            .map_err(|_| anyhow!("the thread in {} has failed", self.name))?
    }

    /// Like [`Host::run`], but with a private, empty /etc/docker whose `certs.d` trusts `ca` for
    /// `registry`. All docker daemons on a machine would otherwise share that directory.
    pub(crate) fn run_trusting(&self, registry: &str, ca: &Path, program: &str) -> Invocation {
        const PREPARE: &str = r#"set -e
mkdir -p /etc/docker
mount -t tmpfs -o mode=755,size=1m tmpfs /etc/docker
mkdir -p "/etc/docker/certs.d/$1"
cp "$2" "/etc/docker/certs.d/$1/ca.crt"
shift 2
exec "$@""#;
        let isolated = self.run("unshare").args([
            "--mount",
            "--propagation",
            "private",
            "sh",
            "-c",
            PREPARE,
            "sh",
        ]);
        isolated.arg(registry).arg(ca).arg(program)
    }

    /// Drops all UDP and TCP traffic from or to these ports, except on loopback.
    pub(crate) async fn cut_off(&self, ports: &[u16]) -> Result<()> {
        self.close("tcp, udp", ports).await
    }

    /// Like [`Host::cut_off`] for some protocols, until [`Host::reopen`].
    pub(crate) async fn close(&self, protocols: &str, ports: &[u16]) -> Result<()> {
        let ports = ports
            .iter()
            .map(u16::to_string)
            .collect::<Vec<_>>()
            .join(",");
        let chain = |hook: &str, device: &str| {
            format!(
                "chain {hook} {{\n type filter hook {hook} priority 0\n {device} lo accept\n \
                 meta l4proto {{ {protocols} }} th dport {{ {ports} }} drop\n \
                 meta l4proto {{ {protocols} }} th sport {{ {ports} }} drop\n }}\n"
            )
        };
        let rules = format!(
            "table inet cut {{\n{}{}}}\n",
            chain("input", "iif"),
            chain("output", "oif")
        );
        self.run("nft").arg(rules).output().await.map(drop)
    }

    /// Undoes [`Host::close`].
    pub(crate) async fn reopen(&self) -> Result<()> {
        let delete = self.run("nft").args(["delete", "table", "inet", "cut"]);
        delete.output().await.map(drop)
    }

    /// Drops all UDP that arrives from other hosts.
    pub(crate) async fn drop_udp(&self) -> Result<()> {
        let rules = "table inet no_udp {\nchain input {\n type filter hook input priority 0\n \
                     iif lo accept\n meta l4proto udp drop\n }\n}\n";
        self.run("nft").arg(rules).output().await.map(drop)
    }

    /// Drops all traffic from or to these hosts, until [`Host::reunite`].
    pub(crate) async fn part_from(&self, others: &[Ipv4Addr]) -> Result<()> {
        let others = others
            .iter()
            .map(Ipv4Addr::to_string)
            .collect::<Vec<_>>()
            .join(",");
        let chain = |hook: &str, end: &str| {
            format!(
                "chain {hook} {{\n type filter hook {hook} priority 0\n ip {end} {{ {others} }} \
                 drop\n }}\n"
            )
        };
        let rules = format!(
            "table inet parted {{\n{}{}}}\n",
            chain("input", "saddr"),
            chain("output", "daddr")
        );
        self.run("nft").arg(rules).output().await.map(drop)
    }

    /// Undoes [`Host::part_from`].
    pub(crate) async fn reunite(&self) -> Result<()> {
        self.run("nft")
            .args(["delete", "table", "inet", "parted"])
            .output()
            .await
            .map(drop)
    }

    /// Drops a random `percent` of the UDP datagrams that arrive at `port`, and counts them.
    pub(crate) async fn lose(&self, port: u16, percent: u8) -> Result<()> {
        let rules = format!(
            "table inet lossy {{\n counter {ARRIVED} {{ }}\n counter {LOST} {{ }}\n chain input \
             {{\n type filter hook input priority 0\n udp dport {port} counter name {ARRIVED}\n \
             udp dport {port} numgen random mod 100 < {percent} counter name {LOST} drop\n }}\n}}\n"
        );
        self.run("nft").arg(rules).output().await.map(drop)
    }

    /// Returns the datagrams that arrived and those that were dropped since [`Host::lose`].
    pub(crate) async fn losses(&self) -> Result<(u64, u64)> {
        let text = self
            .run("nft")
            .args(["-j", "list", "counters", "table", "inet", "lossy"])
            .output()
            .await?;
        let listed: Value = serde_json::from_str(&text)?;
        let count = |name: &str| {
            let mut counters = listed["nftables"]
                .as_array()?
                .iter()
                .map(|entry| &entry["counter"]);
            counters.find(|counter| counter["name"] == name)?["packets"].as_u64()
        };
        count(ARRIVED)
            .zip(count(LOST))
            .context("the counters are gone")
    }

    /// Returns the bytes that this host has sent, including IP and TCP headers. Headers added later
    /// by segmentation offload are not counted.
    pub(crate) async fn left_bytes(&self) -> Result<u64> {
        let text = self
            .run("ip")
            .args(["-j", "-s", "link", "show", "dev", "eth0"])
            .output()
            .await?;
        let listed: Value = serde_json::from_str(&text)?;
        listed[0]["stats64"]["tx"]["bytes"]
            .as_u64()
            .context("an interface that counts nothing")
    }

    /// Limits this host's uplink to `megabits` per second, so that a pull lasts long enough to
    /// disturb.
    pub(crate) async fn limit_egress(&self, megabits: u32) -> Result<()> {
        self.run("tc")
            .args(limited("eth0", megabits, BURST_KIB))
            .output()
            .await
            .map(drop)
    }

    /// Limits the size to which the kernel grows the receive buffer of a TCP connection on this
    /// host. A buffer that has already grown keeps its size.
    pub(crate) async fn limit_receive_buffers(&self, bytes: usize) -> Result<()> {
        // The three sizes are the minimum, the initial size and the maximum.
        let sizes = format!("4096 {bytes} {bytes}");
        set(&self.namespace, "net/ipv4/tcp_rmem", &sizes).await
    }

    /// Limits this host's uplink and downlink to `megabits` per second each.
    pub(crate) async fn limit(&self, megabits: u32) -> Result<()> {
        self.limit_with_burst(megabits, BURST_KIB).await
    }

    /// Does the same with another amount that passes at once after a pause.
    pub(crate) async fn limit_with_burst(&self, megabits: u32, burst_kib: u32) -> Result<()> {
        let egress = limited("eth0", megabits, burst_kib);
        self.run("tc").args(egress).output().await?;
        Invocation::new("tc")
            .args(["-n", &self.router])
            .args(limited(&self.port, megabits, burst_kib))
            .output()
            .await
            .map(drop)
    }
}

/// What a limited link sends at once after a pause.
const BURST_KIB: u32 = 256;

/// Returns the minimum seconds to send `bytes` over a link of `megabits` per second.
pub(crate) fn seconds(bytes: u64, megabits: f64) -> f64 {
    bytes as f64 * 8.0 / (megabits * 1e6 * GOODPUT)
}

/// Applies [`Host::limit`] to several hosts.
pub(crate) async fn limit_all(hosts: impl IntoIterator<Item = &Host>, megabits: u32) -> Result<()> {
    try_join_all(hosts.into_iter().map(|host| host.limit(megabits)))
        .await
        .map(drop)
}

/// Returns the `tc` arguments that limit a device's egress.
fn limited(device: &str, megabits: u32, burst_kib: u32) -> Vec<String> {
    let rate = format!("{megabits}mbit");
    let burst = format!("{burst_kib}kb");
    let args = [
        "qdisc", "replace", "dev", device, "root", "tbf", "rate", &rate, "burst", &burst,
        "latency", "50ms",
    ];
    args.map(str::to_owned).to_vec()
}

/// Returns the kernel's available congestion controls, or none if it does not list them.
pub(crate) fn congestions() -> Vec<String> {
    let all = std::fs::read_to_string(CONGESTIONS).unwrap_or_default();
    all.split_whitespace().map(str::to_owned).collect()
}

/// Kills all processes in the namespaces whose names start with `prefix`, and removes the
/// namespaces.
///
/// Continues after an error, so that one failure does not leave the others behind. Returns the
/// first error.
pub(crate) async fn remove_all(prefix: &str) -> Result<()> {
    let namespaces = existing(prefix);
    let removed = join_all(namespaces.iter().map(|namespace| remove(namespace))).await;
    removed.into_iter().collect()
}

pub(crate) fn existing(prefix: &str) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir(NAMESPACES) else {
        return Vec::new();
    };
    let names = entries
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok());
    names.filter(|name| name.starts_with(prefix)).collect()
}

async fn remove(namespace: &str) -> Result<()> {
    let killed = empty(namespace).await;
    ip(&["netns", "del", namespace]).await?;
    killed
}

async fn empty(namespace: &str) -> Result<()> {
    // Repeat, because a container's shim may spawn a process while its daemon is being killed.
    let emptied = || async {
        let pids = ip(&["netns", "pids", namespace]).await.unwrap_or_default();
        for pid in pids
            .split_whitespace()
            .filter_map(|pid| pid.parse().ok())
            .filter_map(Pid::from_raw)
        {
            // The process may have exited since the listing.
            let _ = kill_process(pid, Signal::KILL);
        }
        pids.trim().is_empty()
    };
    wait_for(
        &format!("the processes of {namespace} to end"),
        KILL_DEADLINE,
        emptied,
    )
    .await
}

/// Sets a kernel parameter in one namespace, by its path under /proc/sys.
async fn set(namespace: &str, parameter: &str, value: &str) -> Result<()> {
    let write = [
        "sh",
        "-c",
        r#"echo "$2" > "/proc/sys/$1""#,
        "sh",
        parameter,
        value,
    ];
    let inside = Invocation::new("nsenter")
        .arg(format!("--net={NAMESPACES}/{namespace}"))
        .args(write);
    inside.output().await.map(drop)
}

/// Runs one `ip` command per line in a namespace, until one fails.
async fn ip_batch(namespace: &str, commands: &str) -> Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, commands)?;
    let batch = Invocation::new("ip").args(["-n", namespace, "-batch"]);
    let ran = batch.arg(file.path()).output().await;
    ran.map(drop).with_context(|| commands.to_owned())
}

async fn ip(args: &[&str]) -> Result<String> {
    Invocation::new("ip").args(args).output().await
}
