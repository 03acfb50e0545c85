//! Discovery as whoever joins the cluster sees it: addresses to knock at, which sources give none, and the way back, on which
//! sources learn that a member has answered.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::watch;

use crate::index::SourceId;
use crate::{Discovery, Source};

/// What the configured sources have given so far.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Findings {
    /// How many addresses; those that a former run remembers are not among them.
    pub(crate) found: usize,
    /// The sources that have given none, not even this node's own.
    pub(crate) silent: BTreeSet<SourceId>,
    /// What they have named of this node itself.
    pub(crate) own: BTreeSet<SocketAddr>,
}

/// The seeds of a running [`Discovery`], or of any list that somebody else keeps up to date.
#[derive(Clone, Debug)]
pub struct Seeds {
    pub(crate) addresses: watch::Receiver<BTreeSet<SocketAddr>>,
    /// None of a list: nobody says where its addresses come from.
    pub(crate) findings: Option<watch::Receiver<Findings>>,
    pub(crate) sources: Arc<[Source]>,
    pub(crate) joined: watch::Sender<bool>,
}

impl Seeds {
    /// Waits until there is something new. Returns false once nothing will ever be new. Cancel safe.
    pub async fn changed(&mut self) -> bool {
        self.addresses.changed().await.is_ok()
    }

    /// The addresses that are known now; [`Self::changed`] waits for later ones.
    pub fn take(&mut self) -> BTreeSet<SocketAddr> {
        self.addresses.borrow_and_update().clone()
    }

    /// The addresses that are known now.
    #[must_use]
    pub fn addresses(&self) -> BTreeSet<SocketAddr> {
        self.addresses.borrow().clone()
    }

    /// Every address that was named, this node's own ones first.
    #[must_use]
    pub fn named(&self) -> Vec<SocketAddr> {
        let own = self
            .findings
            .as_ref()
            .map(|findings| findings.borrow().own.clone());
        own.into_iter().flatten().chain(self.addresses()).collect()
    }

    /// How many addresses the configured sources have found, whatever a former run remembers.
    #[must_use]
    pub fn found(&self) -> usize {
        self.findings.as_ref().map_or_else(
            || self.addresses.borrow().len(),
            |findings| findings.borrow().found,
        )
    }

    /// The configured sources that give no address, each with what it asks and whom.
    #[must_use]
    pub fn silent(&self) -> Vec<String> {
        let Some(findings) = &self.findings else {
            return Vec::new();
        };
        let silent = findings.borrow().silent.clone();
        silent
            .into_iter()
            .filter_map(|id| self.sources.get(id.0))
            .map(Source::describe)
            .collect()
    }

    /// Tells the sources whether a member has answered: then some of them need not be followed so closely.
    pub fn set_joined(&self, joined: bool) {
        self.joined
            .send_if_modified(|before| std::mem::replace(before, joined) != joined);
    }
}

impl From<&Discovery> for Seeds {
    fn from(discovery: &Discovery) -> Self {
        discovery.link.clone()
    }
}

impl From<watch::Receiver<BTreeSet<SocketAddr>>> for Seeds {
    fn from(addresses: watch::Receiver<BTreeSet<SocketAddr>>) -> Self {
        Self {
            addresses,
            findings: None,
            sources: Arc::new([]),
            joined: watch::Sender::new(false),
        }
    }
}
