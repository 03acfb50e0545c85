//! Asks containerd for its version.

use std::io;
use std::path::Path;

use prost::Message;

use super::grpc::Channel;

/// The part of `containerd.services.version.v1.VersionResponse` that is needed here.
#[derive(Message)]
struct VersionResponse {
    #[prost(string, tag = "1")]
    version: String,
}

/// Returns the version of the containerd that listens at `socket`, such as `v2.1.4-k3s1`.
///
/// # Errors
/// Fails if nothing listens at `socket`, or if the call fails.
pub async fn containerd_version(socket: &Path) -> io::Result<String> {
    // A channel needs a containerd namespace, but the version is the same in all of them.
    let channel = Channel::connect(socket, "default").await?;
    let method = "containerd.services.version.v1.Version/Version";
    let response: VersionResponse = channel.call(method, ()).await?;
    Ok(response.version)
}
