//! Checks the two files that an agent needs while a registry is down: `facts` and `keys`.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use super::content::SampleContent;
use super::node::ReleaseNode;
use super::scene::ReleaseScene;
use super::tree;

const KEYS: &str = "cache/keys";

/// The start of that file: a tag byte and the node's own key. Each start encrypts the rest anew.
const OWN_KEY_BYTES: usize = 1 + 32;

/// Returns the key with which the node signs its tokens.
pub(crate) fn own_key(node: &ReleaseNode) -> Result<Vec<u8>> {
    let mut bytes = fs::read(node.directory.join(KEYS))?;
    bytes.truncate(OWN_KEY_BYTES);
    Ok(bytes)
}

/// Pulls `images` by tag through an agent that has only the `packed` files, since its registry is
/// down from the start.
///
/// The agent has a new secret. The facts name a login by a hash under the key of the old secret,
/// which the agent reads from `keys`.
pub(crate) async fn pull(
    scene: &ReleaseScene,
    packed: &str,
    program: &Path,
    images: &[SampleContent],
) -> Result<()> {
    let mut node = ReleaseNode::new(scene, 1, &[])?;
    tree::unpack(packed, &node.directory)?;
    node.secret = scene.rotated_secret()?;
    let pulls = async {
        node.start(program).await?;
        for image in images {
            let pulled = image.fetch(&node).await;
            pulled.with_context(|| format!("an outage misses {}\n{}", image.name, node.log()))?;
        }
        node.kill().await
    };
    scene.source.while_down(pulls).await
}
