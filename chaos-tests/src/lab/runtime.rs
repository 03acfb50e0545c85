//! The common interface of container runtimes. Each runs on a host with its own storage.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use super::image::LabImage;

/// Time limit for a pull, with several running at once.
pub(crate) const PULL_DEADLINE: Duration = Duration::from_secs(180);

/// Time limit for a container to print its few lines.
pub(crate) const RUN_DEADLINE: Duration = Duration::from_secs(60);

/// The settings with which a client or an agent reaches a registry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RegistryRoute<'a> {
    /// The registry's name in image names.
    pub(crate) name: &'a str,
    /// The CA to trust: the registry's or the local agent's. `None` for plain HTTP.
    pub(crate) ca: Option<&'a Path>,
    /// Value of `HTTPS_PROXY`, if any.
    pub(crate) proxy: Option<&'a str>,
}

impl RegistryRoute<'_> {
    /// Returns the registry's scheme and name.
    pub(crate) fn url(&self) -> String {
        let scheme = if self.ca.is_some() { "https" } else { "http" };
        format!("{scheme}://{}", self.name)
    }
}

pub(crate) trait Runtime {
    async fn pull(&self, name: &str) -> Result<()>;

    /// Checks that the pulled image is `image` and that a container prints the expected output.
    async fn verify(&self, name: &str, image: &LabImage) -> Result<()>;

    /// Removes the image and its unshared layers, so that the runtime's next pull is cold.
    async fn forget(&self, name: &str) -> Result<()>;
}
