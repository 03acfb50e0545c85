//! What is to be where, and for how long.

use darter_common::image::ImageReference;
use darter_exchange::command::NodeSelector;
use darter_proxy::fetch::{Fetcher, Source};
use http::Uri;
use tokio::time::{Duration, Instant};

/// The timeout for one attempt at an order, longer than any image takes.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

/// How long an order waits for nodes to unpack its image.
pub(crate) const UNPACK_WAIT: Duration = Duration::from_secs(3 * 3600);

pub(crate) struct Order {
    pub(crate) source: Source,
    pub(crate) nodes: Nodes,
    pub(crate) lifetime: Lifetime,
    pub(crate) destination: Destination,
}

pub(crate) enum Nodes {
    /// Only this node. Each node that an entry of `hold` selects has an order of its own, because
    /// it has the credentials too.
    This,
    /// This node, and the selected members, which fetch from their peers.
    Selected(NodeSelector),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lifetime {
    /// The content is fetched once, and may then be evicted.
    Once,
    /// The image is fetched once. This many nodes then keep it until it is released.
    Kept { copies: u8 },
    /// The node follows the source, and has its content until the order is removed.
    Held,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Destination {
    Cache,
    /// Plain files that pods can mount.
    Folder,
    /// The cache, and containerd's snapshots on the nodes that finish by `deadline`.
    Snapshots {
        deadline: Instant,
    },
}

/// Returns the URL of an image's or artifact's manifest.
pub(crate) fn manifest_url(fetcher: &Fetcher, name: &ImageReference) -> Result<Uri, String> {
    let url = name.full_name().manifest_url().parse();
    let url = url.map_err(|_| "source: is not a valid image".to_owned())?;
    Ok(fetcher.with_mirror_scheme(url))
}
