//! A healthy source's one failed or slow answer.

use std::time::Duration;

use crate::layout::{Site, SiteKind};
use crate::world::Trouble;

/// It happens once, to the next request of its kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Hiccup {
    pub(crate) request: RequestKind,
    pub(crate) fault: Fault,
    /// Whether it lets the requests pass that only fetch a challenge.
    pub(crate) spares_challenges: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    Fails(Trouble),
    /// The right answer comes after this long.
    Slow(Duration),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequestKind {
    Root,
    Token,
    Tag,
    Manifest,
    Blob,
    HubCall,
    HubFile,
}

impl RequestKind {
    pub(crate) const OF_REGISTRY: [Self; 5] = [
        Self::Root,
        Self::Token,
        Self::Tag,
        Self::Manifest,
        Self::Blob,
    ];
    pub(crate) const OF_HUB: [Self; 2] = [Self::HubCall, Self::HubFile];

    pub(crate) fn of(site: Site, path: &str) -> Option<Self> {
        Some(match site.kind() {
            _ if site == Site::Tokens => Self::Token,
            SiteKind::Registry if path == "/v2/" => Self::Root,
            SiteKind::Registry if path.contains("/manifests/sha256:") => Self::Manifest,
            SiteKind::Registry if path.contains("/manifests/") => Self::Tag,
            SiteKind::Registry => Self::Blob,
            SiteKind::Hub if path.contains("/resolve") => Self::HubFile,
            SiteKind::Hub if path.starts_with("/api/models/") => Self::HubCall,
            _ => return None,
        })
    }
}
