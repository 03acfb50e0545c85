//! Makes and saves the node's certificate, by which the runtime recognises the agent.
//!
//! The key lies in the cache directory, which an init container shares with its agent. A host has a
//! second copy beside the agent's configuration, which outlasts the loss of the cache. An undo
//! leaves both, because another runtime may rely on them.

use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use darter_config::host::local_address;
use darter_config::{Config, NODE_CERTIFICATE_FILE};
use darter_proxy::NodeCertificate;
use rustix::fs::{Mode, OFlags};
use tempfile::NamedTempFile;

use crate::args::NodeConfigureArgs;
use crate::root::FsRoot;

/// The name of the certificate's copies for containerd. Runtimes take every `*.crt` in a registry's
/// directory for a CA of that registry.
pub(super) const COPY_FILE: &str = "darter-agent.pem";

/// Limit on the bytes that are read of a saved certificate and its key, which have about 1 KiB.
const FILE_BYTES_MAX: u64 = 16 << 10;

/// The certificate, and the files in which the agent looks for it.
pub(super) struct AgentCertificate {
    pub(super) certificate: NodeCertificate,
    cache_dir: PathBuf,
    /// `None` if the configuration is not on the file system that is being configured.
    beside_config: Option<PathBuf>,
}

impl AgentCertificate {
    /// Returns the saved certificate, or a new one if that does not name all the agent's addresses.
    pub(super) fn load_or_generate(
        args: &NodeConfigureArgs,
        config: &Config,
        is_in_pod: bool,
    ) -> anyhow::Result<Self> {
        let rooted = FsRoot::new(&args.root).rooted_path(&config.cache.dir);
        // `--root` may name a directory that has only the runtime's files.
        let is_outside_root =
            config.is_set_explicitly("cache.dir") && config.cache.dir.is_dir() && !rooted.exists();
        let cache_dir = if is_in_pod || is_outside_root {
            config.cache.dir.clone()
        } else {
            rooted
        };
        let beside_config = (!is_in_pod && args.has_config_below_root())
            .then(|| args.config.with_file_name(NODE_CERTIFICATE_FILE));

        let mirrors = config.registry_mirror.listeners.iter();
        let listeners = mirrors
            .map(|mirror| mirror.listen)
            .chain([config.proxy.listen]);
        let mut addresses: Vec<IpAddr> = listeners
            .map(|listen| local_address(listen).ip())
            .chain([Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()])
            .collect();
        addresses.sort();
        addresses.dedup();
        let saved = read(&cache_dir.join(NODE_CERTIFICATE_FILE))
            .or_else(|| read(beside_config.as_ref()?))
            .filter(|saved| addresses.iter().all(|address| saved.names(*address)));
        Ok(Self {
            certificate: saved.map_or_else(|| NodeCertificate::generate(&addresses), Ok)?,
            cache_dir,
            beside_config,
        })
    }

    /// Writes the files that differ, for the owner of the cache directory alone.
    pub(super) fn save(&self) -> anyhow::Result<()> {
        if self.beside_config.is_none() {
            fs::create_dir_all(&self.cache_dir)
                .with_context(|| self.cache_dir.display().to_string())?;
        }
        let agents_user = self.cache_dir.metadata().ok().map(|meta| meta.uid());
        let in_cache = agents_user.map(|_| self.cache_dir.join(NODE_CERTIFICATE_FILE));
        let pem = self.certificate.secret_pem();
        for path in in_cache.iter().chain(&self.beside_config) {
            let owner = path.symlink_metadata().ok().map(|meta| meta.uid());
            let has_other_owner = agents_user.is_some() && owner != agents_user;
            if has_other_owner || read(path).is_none_or(|saved| saved.secret_pem() != pem) {
                write(path, pem, agents_user)
                    .with_context(|| format!("cannot write {}", path.display()))?;
            }
        }
        Ok(())
    }
}

/// Follows no link, by which the agent's user could have root copy another key.
fn read(path: &Path) -> Option<NodeCertificate> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty()).ok()?);
    NodeCertificate::parse(io::read_to_string(file.take(FILE_BYTES_MAX)).ok()?)
}

/// Replaces the file with one of mode 0600, which is that of a temporary file.
fn write(path: &Path, pem: &str, owner: Option<u32>) -> io::Result<()> {
    let directory = std::path::absolute(path.with_file_name(""))?;
    let mut file = NamedTempFile::new_in(directory)?;
    file.write_all(pem.as_bytes())?;
    fchown(file.as_file(), owner, None)?;
    file.as_file().sync_all()?;
    file.persist(path)?;
    Ok(())
}
