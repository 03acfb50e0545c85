//! A separate systemd as a host's init process, running darter's shipped units on a throwaway copy
//! of this machine's files.
//!
//! This is not a container runtime: it uses the machine's programs and sets no limits. The files
//! and cgroups that systemd creates are removed with it.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::json;

use super::netns::Host;
use super::world::World;
use crate::support::command::{Invocation, wait_for};
use crate::support::daemon::Daemon;

/// Required programs in addition to the lab's.
pub(crate) const TOOLS: &[&str] = &[
    "systemd",
    "systemctl",
    "systemd-sysusers",
    "journalctl",
    "mount",
    "pivot_root",
];

pub(crate) const SERVICE: &str = "darter.service";

/// The units to install, named as in `docs/install.md`.
const UNITS: [(&str, &str); 2] = [
    (
        "darter.service",
        include_str!("../../../deploy/systemd/darter.service"),
    ),
    (
        "darter-proxy.socket",
        include_str!("../../../deploy/systemd/darter-proxy.socket"),
    ),
];
const SYSUSERS: &str = include_str!("../../../deploy/systemd/darter.sysusers.conf");

/// The boot target.
const TARGET: (&str, &str) = (
    "lab.target",
    "[Unit]\nRequires=darter-proxy.socket darter.service\n",
);

/// The host that the agent hijacks. No client requests it.
const REGISTRY: &str = "registry.example.org";

/// Time limit for the service to start, which takes a second on an idle machine.
const BOOT_DEADLINE: Duration = Duration::from_secs(30);

/// Enters a new cgroup named $2 through a private mount in $1, then runs the remaining arguments.
const ENTER: &str = r#"set -e
mkdir "$1/cgroups"
mount -t cgroup2 cgroup2 "$1/cgroups"
mkdir "$1/cgroups/$2"
echo 0 > "$1/cgroups/$2/cgroup.procs"
umount "$1/cgroups"
shift 2
exec unshare --mount --propagation private --pid --fork --kill-child --uts --ipc --cgroup "$@""#;

/// Makes an overlay of the machine's files and $1/files the root, and execs systemd. $2 is the
/// agent binary. The root mount is shared, because systemd passes credentials through a mount that
/// the service's namespace must see. Kernel settings are read-only, because they belong to the
/// machine.
const BOOT: &str = r#"set -e
mkdir "$1/layer"
mount -t tmpfs tmpfs "$1/layer"
root=$1/layer/root
mkdir "$1/layer/upper" "$1/layer/work" "$root"
mount -t overlay overlay -o "lowerdir=/,upperdir=$1/layer/upper,workdir=$1/layer/work" "$root"
mount -t proc proc "$root/proc"
mount --bind "$root/proc/sys" "$root/proc/sys"
mount -o remount,bind,ro "$root/proc/sys"
mount -t sysfs -o ro sysfs "$root/sys"
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"
mount -t tmpfs -o mode=755 tmpfs "$root/run"
mount -t tmpfs -o mode=1777 tmpfs "$root/tmp"
mount -t tmpfs -o mode=755 tmpfs "$root/dev"
for device in null zero full random urandom tty; do
    touch "$root/dev/$device"
    mount --bind "/dev/$device" "$root/dev/$device"
done
mkdir "$root/dev/pts" "$root/dev/shm"
mount -t devpts -o newinstance,ptmxmode=0666 devpts "$root/dev/pts"
ln -s pts/ptmx "$root/dev/ptmx"
mount -t tmpfs -o mode=1777 tmpfs "$root/dev/shm"
rm -rf "$root/etc/systemd/system" "$root/etc/darter" "$root/var/lib/darter"
cp -a "$1/files/." "$root/"
touch "$root/usr/bin/darter"
mount --bind "$2" "$root/usr/bin/darter"
systemd-sysusers --root="$root" darter.conf
mkdir "$root/before"
cd "$root"
pivot_root . before
mount --make-rshared /
umount -l /before
exec env -i container=lab PATH=/usr/bin:/bin:/usr/sbin:/sbin \
    /lib/systemd/systemd --system --unit=lab.target --log-target=journal"#;

/// Removes the cgroup $2 and its children.
const CLEAR: &str = r#"set -e
mount -t cgroup2 cgroup2 "$1/cgroups"
find "$1/cgroups/$2" -depth -type d -exec rmdir {} +"#;

/// A running systemd.
#[derive(Debug)]
pub(crate) struct Systemd {
    /// `unshare`, whose only child is systemd.
    daemon: Daemon,
    dir: PathBuf,
    cgroup: String,
}

impl Systemd {
    /// Boots systemd on `host` with a standalone agent, and waits until the service runs.
    pub(crate) async fn boot(world: &World, host: &Host) -> Result<Self> {
        let dir = world.directory("systemd")?;
        let files = dir.join("files");
        let units = files.join("etc/systemd/system");
        let (sysusers, etc) = (files.join("usr/lib/sysusers.d"), files.join("etc/darter"));
        for path in [&units, &sysusers, &etc] {
            fs::create_dir_all(path)?;
        }
        for (name, text) in UNITS.into_iter().chain([TARGET]) {
            fs::write(units.join(name), text)?;
        }
        fs::write(sysusers.join("darter.conf"), SYSUSERS)?;
        let advertise = host.address.to_string();
        // JSON is valid YAML. The lab must run on a nearly full disk too.
        let hijack =
            json!({"cert": "/etc/darter/ca.crt", "key": "/etc/darter/ca.key", "hosts": [REGISTRY]});
        let config = json!({
            "node": {"advertise": advertise},
            "cache": {"min_free": "1%"},
            "discovery": [],
            "hijack": hijack,
        });
        fs::write(etc.join("config.yaml"), config.to_string())?;
        fs::copy(super::cluster::secret(world).await?, etc.join("secret"))?;
        // Run as root, as `docs/install.md` describes.
        Invocation::new(&world.darter)
            .args(["gen-ca", "--hosts", REGISTRY, "--out"])
            .arg(&etc)
            .output()
            .await?;

        let cgroup = format!("darter-lab-{}", std::process::id());
        let run = host
            .run("unshare")
            .args([
                "--mount",
                "--propagation",
                "private",
                "sh",
                "-c",
                ENTER,
                "sh",
            ])
            .arg(&dir);
        let run = run
            .args([&cgroup, "sh", "-c", BOOT, "sh"])
            .arg(&dir)
            .arg(&world.darter);
        let daemon = Daemon::start("systemd", run, &world.log("systemd"))?;
        let mut systemd = Self {
            daemon,
            dir,
            cgroup,
        };
        if let Err(error) = systemd.wait_for_service().await {
            let journal = systemd.journal().await;
            systemd.stop().await?;
            return Err(error.context(journal));
        }
        Ok(systemd)
    }

    async fn wait_for_service(&mut self) -> Result<()> {
        let runs = || async {
            self.show("SubState")
                .await
                .is_ok_and(|state| state == "running")
        };
        let waited = wait_for("the service to run", BOOT_DEADLINE, runs).await;
        self.daemon.check()?;
        waited
    }

    /// Builds a command that runs in systemd's namespaces.
    pub(crate) fn run(&self, program: &str) -> Result<Invocation> {
        let parent = self.daemon.pid.as_raw_nonzero();
        let child = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children"))?;
        let child = child
            .split_whitespace()
            .next()
            .context("systemd does not run")?;
        let all = ["--mount", "--pid", "--uts", "--ipc", "--cgroup", "--net"];
        Ok(Invocation::new("nsenter")
            .args(["--target", child])
            .args(all)
            .arg(program))
    }

    pub(crate) async fn show(&self, property: &str) -> Result<String> {
        let value = self
            .run("systemctl")?
            .args(["show", "--value", "--property", property, SERVICE])
            .output()
            .await?;
        Ok(value.trim().to_owned())
    }

    /// Returns the latest journal entries of the service.
    pub(crate) async fn journal(&self) -> String {
        let shown = async {
            self.run("journalctl")?
                .args(["--no-pager", "--lines", "20", "--unit", SERVICE])
                .output()
                .await
        };
        shown
            .await
            .unwrap_or_else(|error| format!("no journal: {error:#}"))
    }

    /// Stops systemd and its services as a power loss would, and removes its cgroups.
    pub(crate) async fn stop(self) -> Result<()> {
        self.daemon.kill().await?;
        let clear = || async {
            let run = Invocation::new("unshare").args([
                "--mount",
                "--propagation",
                "private",
                "sh",
                "-c",
                CLEAR,
                "sh",
            ]);
            run.arg(&self.dir).arg(&self.cgroup).output().await.is_ok()
        };
        // The remaining processes exit shortly after init.
        wait_for("systemd's cgroups to be empty", BOOT_DEADLINE, clear).await
    }
}
