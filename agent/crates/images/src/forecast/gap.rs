//! The reasons that the cluster could not serve an image during an outage, each with its remedy.
//! Such a reason is called a *gap*. In the JSON names and the messages, a "login" means
//! credentials, and a "right" is a grant. "Unnamed" and "untrusted" both describe a registry that
//! the configuration does not list.

use std::fmt;

use darter_facts::access::NotServed;
use serde::{Deserialize, Serialize};

use super::OutageAudience;

/// The reason that a new node would not get an image during an outage, or that the agent cannot
/// tell whether it would.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OfflineReadinessGap {
    /// The setting `when_registry_down` is `deny`.
    #[serde(rename = "deny")]
    DenyPolicy,
    /// The image's pulls bypass the swarm, because of the setting `direct`, or because none of the
    /// configured rules matches the image.
    #[serde(rename = "direct")]
    BypassesSwarm,
    /// The image is private, and the setting `login_ttl` is zero. That setting says how long a
    /// grant for a client with credentials stays valid for use in an outage.
    #[serde(rename = "logins_off")]
    LoginTtlZero,
    /// The registry has not served the image to any agent, and the configuration does not list that
    /// registry as trusted. For an image that containerd already has, the agent would itself ask
    /// the registry (`images::confirm`), but it asks only trusted registries.
    #[serde(rename = "unnamed")]
    UntrustedRegistry,
    /// One of the image's blobs is on none of the members that have replied to the forecast's
    /// query, but a member that has not replied may have that blob.
    #[serde(rename = "untracked")]
    BlobHoldersUnknown,
    /// The registry has not served the image's tag, or one of its manifests, to any agent.
    Unconfirmed,
    /// The registry has deleted or blocked the image's tag, or one of its manifests. This is also
    /// the gap if the agents have forgotten the tag. They do so after `darter forget`, and when a
    /// client pushes that tag through an agent.
    Withdrawn,
    /// The image's tag now points to another image.
    #[serde(rename = "moved")]
    TagMoved,
    /// No client has a valid grant for the image.
    #[serde(rename = "no_reader")]
    NoValidGrant,
    /// One of the image's blobs or manifests is on no node.
    Incomplete,
    /// The image is private, and has been pulled only with the short-lived passwords that a cloud
    /// issues to its nodes. A new node would get another password, which has no grant.
    #[serde(rename = "short_lived")]
    OnlyShortLivedPasswords,
}

impl OfflineReadinessGap {
    /// Returns which clients would still get an image with this gap during an outage.
    pub(super) fn audience(self) -> OutageAudience {
        match self {
            Self::BlobHoldersUnknown => OutageAudience::Unknown,
            Self::OnlyShortLivedPasswords => OutageAudience::KnownCredentials,
            _ => OutageAudience::Nobody,
        }
    }

    /// Returns whether the gap follows from a setting that the operator has chosen.
    pub(super) fn is_caused_by_setting(self) -> bool {
        matches!(
            self,
            Self::DenyPolicy | Self::BypassesSwarm | Self::LoginTtlZero
        )
    }
}

impl From<NotServed> for OfflineReadinessGap {
    fn from(reason: NotServed) -> Self {
        match reason {
            NotServed::DenyPolicy => Self::DenyPolicy,
            NotServed::Unconfirmed => Self::Unconfirmed,
            NotServed::Withdrawn => Self::Withdrawn,
            NotServed::NoGrant => Self::NoValidGrant,
        }
    }
}

impl fmt::Display for OfflineReadinessGap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::DenyPolicy => {
                "when_registry_down is deny. Set it to `seen` for the registry, which serves \
                 public images to every client, and private ones to logins that the registry has \
                 accepted. Then pull the image again"
            }
            Self::BypassesSwarm => {
                "its pulls bypass the swarm. Remove `direct`, or add a rule that matches it, and \
                 pull the image again"
            }
            Self::LoginTtlZero => {
                "it needs a login, and login_ttl is 0. Remove that key, and pull the image again"
            }
            Self::UntrustedRegistry => {
                "its registry is not listed under `registries`, so the agent does not serve \
                 containerd's copy. List the registry there"
            }
            Self::BlobHoldersUnknown => {
                "it may be incomplete, because a member did not answer or runs an earlier \
                 release. Check `darter status --cluster`, and upgrade that member"
            }
            Self::Unconfirmed => {
                "its registry has not confirmed it to any agent. Run `darter preheat IMAGE`, with \
                 the pods' login if it is private. If it was never pushed, set `shared` for its \
                 repository, and set cache.runtime_socket"
            }
            Self::Withdrawn => {
                "its registry no longer has it or blocks it, or a push or `darter forget` has \
                 voided its tag. `darter preheat IMAGE` restores it, or shows the registry's \
                 refusal. `shared` for its repository would serve it to every client, even if it \
                 is blocked"
            }
            Self::TagMoved => {
                "its tag now means another image. Name this one by its digest, or run \
                 `darter preheat IMAGE` for the other"
            }
            Self::NoValidGrant => {
                "no client has a right to it: the registry has refused its clients, login_ttl \
                 has passed, or they fetched their tokens without the agent. Run \
                 `darter preheat IMAGE` with the pods' login, set credential_provider on a \
                 cloud's nodes, or set when_registry_down to allow for the registry, which serves \
                 every client"
            }
            Self::Incomplete => {
                "one of its layers or manifests is on no node. It was evicted, or no client \
                 requested it because the runtime had it unpacked. Run `darter preheat IMAGE`, \
                 and set `keep` for its repository under `repositories` so that it stays"
            }
            Self::OnlyShortLivedPasswords => {
                "only short-lived passwords have pulled it, and a new node gets another one from \
                 its cloud. It needs credential_provider (credentialProvider in the chart), a \
                 provider whose matchImages covers it, and a role that may read it. Then run \
                 `darter preheat IMAGE`. Or set when_registry_down to allow for the registry, \
                 which serves every client"
            }
        })
    }
}
