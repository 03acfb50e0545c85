//! Finds the version of the running containerd, through its socket.

use std::path::Path;
use std::time::Duration;

use darter_images::containerd_version;
use tokio::time::timeout;

/// How long containerd may take to report its version. After that, the version is unknown.
const VERSION_TIMEOUT: Duration = Duration::from_secs(3);

/// Major, minor and patch version.
pub(super) type ContainerdVersion = (u32, u32, u32);

/// Asks containerd for its version. Returns `None` if containerd does not respond, or if its
/// version cannot be parsed.
pub(super) async fn version(socket: &Path) -> Option<ContainerdVersion> {
    if !socket.exists() {
        return None;
    }
    match timeout(VERSION_TIMEOUT, containerd_version(socket)).await {
        Ok(Ok(text)) => parse_version(&text),
        Ok(Err(_)) | Err(_) => None,
    }
}

/// Parses a version such as `v2.1.4-k3s1` or `1.6.20~ds1`.
pub(super) fn parse_version(text: &str) -> Option<ContainerdVersion> {
    let mut numbers = text.trim_start_matches('v').split(['.', '~', '-', '+']);
    let major = numbers.next()?.parse().ok()?;
    let minor = numbers.next()?.parse().ok()?;
    let patch = numbers.next().and_then(|patch| patch.parse().ok());
    Some((major, minor, patch.unwrap_or(0)))
}
