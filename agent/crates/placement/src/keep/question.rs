//! The question that has a member keep an image, and its answer.

use std::time::Duration;

use darter_exchange::questions::Question;
use darter_images::Image;
use serde::{Deserialize, Serialize};

/// A request that a number of nodes keep an image.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeepOrder {
    /// The image. It has no contents in an order that *releases* it, which means that no node is to
    /// keep it any longer.
    pub(super) image: Image,
    /// The number of nodes that are to keep the image. 0 releases it.
    pub(super) copies: u8,
    /// Whether the order comes from a *rule*, which is the `keep` setting under `repositories`,
    /// rather than from an operator's command.
    pub(super) is_by_rule: bool,
}

/// The work goes on if the asker dies, because the new copy may replace the asker's.
impl Question for KeepOrder {
    const NAME: &str = "keep image";
    const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
    type Answer = KeepReply;
}

/// A member's reply to a [`KeepOrder`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum KeepReply {
    /// The member has carried out the order.
    Done,
    /// The order is void, because the member has a newer order for the image's name. A rule's order
    /// is also void if the member has an operator's order for the same image. And a rule keeps only
    /// a repository's newest `IMAGES_PER_RULE_MAX` images, so its order for an older image is void
    /// too.
    Superseded,
    /// The member has no space, can store no further orders, or could not fetch the blobs. A rule's
    /// order also fails if the member's own `keep` setting differs from that rule.
    Failed,
}
