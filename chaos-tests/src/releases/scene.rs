//! The sources and the directory that the agents of all releases share in a test.

use std::fs;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

use super::source;
use super::source::SampleSource;
use crate::support::command::Invocation;

/// The cluster's secret, 32 zero bytes. It has signed the pieces in the records.
const SECRET: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=\n";

/// A source of all kinds of content, and a directory for agents.
#[derive(Debug)]
pub struct ReleaseScene {
    pub(super) directory: PathBuf,
    pub(super) source: SampleSource,
}

impl ReleaseScene {
    /// Starts the source.
    ///
    /// # Errors
    /// Fails unless this process has a network of its own, with only loopback.
    pub async fn start(directory: &Path) -> Result<Self> {
        let devices = fs::read_to_string("/proc/net/route")?;
        ensure!(
            devices.lines().count() <= 1,
            "this network has routes to other hosts"
        );
        let address = format!("{}/32", source::UNNAMED_HOST);
        for args in [
            &["link", "set", "lo", "up"][..],
            &["address", "replace", &address, "dev", "lo"],
        ] {
            Invocation::new("ip").args(args).output().await?;
        }
        let secret = directory.join("secret");
        fs::write(&secret, SECRET)?;
        fs::set_permissions(secret, Permissions::from_mode(0o600))?;
        Ok(Self {
            directory: directory.to_owned(),
            source: SampleSource::start().await?,
        })
    }
}
