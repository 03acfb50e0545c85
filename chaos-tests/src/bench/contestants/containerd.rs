//! containerd as a node's client. It has its default settings unless a mode tunes it, and pulls
//! when asked through the CRI, as a kubelet asks it.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use super::sandbox::{Sandbox, serve_until};
use crate::bench::args::RuntimeStore;
use crate::lab::agent::LabAgent;
use crate::lab::client::start_argument;
use crate::lab::cri;
use crate::lab::netns::Host;
use crate::lab::runtime::RegistryRoute;
use crate::lab::world::World;
use chaos_support::command::Invocation;
use chaos_support::daemon::Daemon;

/// The directory of per-registry settings, inside the sandbox.
pub(super) const HOSTS: &str = "/run/config/certs.d";

const CONFIG: &str = "/run/config/containerd.toml";

pub(super) const SOCKET: &str = "/run/containerd/containerd.sock";

const BLOBS: &str = "/var/lib/containerd/io.containerd.content.v1.content/blobs";

const SNAPSHOTS: &str = "/var/lib/containerd/io.containerd.snapshotter.v1.overlayfs/snapshots";

const CACHE: &str = "/var/lib/darter";

const CA: &str = "/run/config/ca.crt";

/// The ranges that a multipart client fetches at once.
pub(crate) const MULTIPART_RANGES: u64 = 8;

/// The length of each range of a layer, which is also the default of AWS's clients for S3.
const MULTIPART_RANGE_BYTES: u64 = 8 << 20;

/// The ranges that a tuned containerd fetches at once. They fill a link of 10 Gb/s from S3.
const TUNED_RANGES: u64 = 16;

/// The layers that it unpacks at once. No image of the benchmark has more.
const TUNED_UNPACKS: u8 = 6;

/// The deviations from containerd's defaults.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ContainerdSettings<'a> {
    /// Whether it deletes a layer's blob after unpacking.
    pub(crate) discards: bool,
    /// Whether it fetches several ranges of a layer at once. Needs version 2.2.
    pub(crate) multipart: bool,
    /// Whether it fetches even more, inflates with igzip, and unpacks several layers at once. Needs
    /// version 2.2.
    pub(crate) tuned: bool,
    /// A CA that it trusts for all servers.
    pub(crate) ca: Option<&'a Path>,
    /// Whether it logs what [`NodeContainerd::unpack_time`] reads.
    pub(crate) logs_unpacking: bool,
}

/// Returns the directory that will be /var for the containerd on `host`.
pub(crate) fn containerd_var(world: &World, host: &Host) -> Result<PathBuf> {
    world.directory(&format!("{}-containerd/var", host.name))
}

/// A running containerd.
#[derive(Debug)]
pub(crate) struct NodeContainerd {
    pub(super) sandbox: Sandbox,
    pub(crate) daemon: Daemon,
    log: PathBuf,
}

impl ContainerdSettings<'_> {
    /// Returns the text of the configuration file.
    fn config(&self) -> String {
        // containerd 1 and 2 both read version 2. The plugins `opt` and `cni` would create
        // directories outside the sandbox.
        let mut config = format!(
            "version = 2\ndisabled_plugins = [\"io.containerd.internal.v1.opt\"]\n\
             [plugins.\"io.containerd.grpc.v1.cri\".cni]\nconf_dir = \"/run/config/cni\"\n\
             [plugins.\"io.containerd.grpc.v1.cri\".registry]\nconfig_path = \"{HOSTS}\"\n"
        );
        if self.discards {
            // containerd 2 ignores this section of version 2 unless it has `runtimes`.
            config += "[plugins.\"io.containerd.grpc.v1.cri\".containerd]\n\
                       discard_unpacked_layers = true\n\
                       runtimes.runc.runtime_type = \"io.containerd.runc.v2\"\n";
        }
        if self.multipart || self.tuned {
            let ranges = if self.tuned {
                TUNED_RANGES
            } else {
                MULTIPART_RANGES
            };
            config += &format!(
                "[plugins.\"io.containerd.transfer.v1.local\"]\n\
                 max_concurrent_downloads = {ranges}\n\
                 concurrent_layer_fetch_buffer = {MULTIPART_RANGE_BYTES}\n"
            );
        }
        if self.tuned {
            config += &format!("max_concurrent_unpacks = {TUNED_UNPACKS}\n");
        }
        if self.logs_unpacking {
            config += "[debug]\nlevel = \"debug\"\nformat = \"json\"\n";
        }
        config
    }
}

impl NodeContainerd {
    /// Starts the file `program` on `host`.
    pub(crate) async fn start(
        world: &World,
        host: &Host,
        program: &Path,
        settings: ContainerdSettings<'_>,
    ) -> Result<Self> {
        let sandbox = Sandbox::new(world, host, "containerd")?;
        sandbox.write(CONFIG, &settings.config())?;
        let mut run = sandbox.run(program)?.args(["--config", CONFIG]);
        if let Some(ca) = settings.ca {
            sandbox.write(CA, &fs::read_to_string(ca)?)?;
            run = run.env("SSL_CERT_FILE", CA);
        }
        if !settings.tuned {
            // containerd would use either program if the machine happens to have it.
            run = run.env("CONTAINERD_DISABLE_IGZIP", "1");
            run = run.env("CONTAINERD_DISABLE_PIGZ", "1");
        }
        let name = format!("{}-containerd", host.name);
        let socket = sandbox.outside(SOCKET);
        let daemon = serve_until(world, &name, run, || cri::answers(&socket)).await?;
        Ok(Self {
            sandbox,
            daemon,
            log: world.log(&name),
        })
    }

    /// Returns the settings of an agent's cache on the same disk.
    pub(crate) fn cache_beside(&self, store: RuntimeStore) -> Value {
        let blobs = (store != RuntimeStore::Closed).then(|| self.sandbox.outside(BLOBS));
        json!({"dir": self.sandbox.outside(CACHE), "runtime_blobs": blobs})
    }

    /// Returns whether containerd's store has a blob.
    pub(super) fn has(&self, digest: &str) -> bool {
        let blobs = self.sandbox.outside(BLOBS);
        blobs.join(digest.replace(':', "/")).exists()
    }

    /// Routes the pulls from `registry` through `mirror`, an address with a port. Each request
    /// carries the registry's URL in `header`, if one is given.
    pub(crate) fn route(
        &self,
        registry: RegistryRoute<'_>,
        mirror: &str,
        header: Option<&str>,
    ) -> Result<()> {
        let url = registry.url();
        let mut hosts = format!(
            "server = \"{url}\"\n[host.\"http://{mirror}\"]\n\
             capabilities = [\"pull\", \"resolve\"]\n"
        );
        if let Some(header) = header {
            hosts += &format!("[host.\"http://{mirror}\".header]\n{header} = \"{url}\"\n");
        }
        self.sandbox
            .write(&format!("{HOSTS}/{}/hosts.toml", registry.name), &hosts)
    }

    /// Has the agent's own program write the files for `registry`, as the chart's init container
    /// does.
    pub(crate) async fn connect(&self, agent: &LabAgent, registry: &str) -> Result<()> {
        let config = fs::read_to_string(self.sandbox.outside(CONFIG))?;
        self.sandbox.write("/etc/containerd/config.toml", &config)?;
        self.sandbox.create(&[CACHE])?;
        let configure = agent.host.run(&agent.darter).args(["node", "configure"]);
        let configure = configure
            .args(["--runtime", "containerd", "--containerd", "system"])
            .args(["--registry", registry, "--force", "--no-runtime-blobs"])
            .args([Path::new("--config"), &agent.config])
            .args([Path::new("--root"), &self.sandbox.outside("/")]);
        configure.output().await.map(drop)
    }

    /// Builds a client that has containerd pull the image `name`, at `at` or immediately.
    pub(super) fn client(&self, name: &str, at: Option<SystemTime>) -> Result<Invocation> {
        let socket = self.sandbox.outside(SOCKET);
        let kubelet = self.sandbox.host.run_inside("kubelet")?;
        Ok(kubelet.arg(socket).arg(name).args(at.map(start_argument)))
    }

    /// Pulls and unpacks the image `name`.
    pub(crate) async fn pull(&self, name: &str, deadline: Duration) -> Result<()> {
        cri::pull(&self.sandbox.outside(SOCKET), name, None, deadline).await
    }

    /// Returns the time in which it has unpacked a layer.
    pub(crate) fn unpack_time(&self, digest: &str) -> Result<Duration> {
        logged_unpack_time(&fs::read_to_string(&self.log)?, digest)
            .with_context(|| format!("containerd has not logged the unpacking of {digest}"))
    }

    /// Deletes the unpacked files, so that the kernel does not write them to disk. The blobs stay.
    pub(crate) fn delete_unpacked(&self) -> Result<()> {
        for snapshot in fs::read_dir(self.sandbox.outside(SNAPSHOTS))? {
            let files = snapshot?.path().join("fs");
            match fs::remove_dir_all(&files).and_then(|()| fs::create_dir(&files)) {
                // containerd may be collecting the extractor's scratch snapshot.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                emptied => emptied.with_context(|| format!("cannot empty {}", files.display()))?,
            }
        }
        Ok(())
    }
}

fn logged_unpack_time(log: &str, digest: &str) -> Option<Duration> {
    let entry = log
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok())
        .find(|entry| entry["msg"] == "diff applied" && entry["digest"] == digest)?;
    entry["d"].as_u64().map(Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_has_the_unpack_time_of_each_layer() {
        let log = r#"not JSON
{"digest":"sha256:b","msg":"fetch"}
{"d":7,"digest":"sha256:a","msg":"diff applied"}
{"d":1500000000,"digest":"sha256:b","msg":"diff applied"}"#;
        let time = logged_unpack_time(log, "sha256:b");
        assert_eq!(time, Some(Duration::from_millis(1500)));
        assert_eq!(logged_unpack_time(log, "sha256:c"), None);
    }
}
