//! The update that a source of bootstrap addresses sends after each lookup. The updates go to the
//! `SeedCollector`, which merges the addresses of all sources.
//!
//! This crate calls a bootstrap address a *seed*. A *source* provides such addresses, for example
//! from a file, DNS or Kubernetes.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use crate::index::SourceId;

/// The result of one lookup by a source.
#[derive(Debug)]
pub(crate) struct SourceUpdate {
    pub(crate) source: SourceId,
    /// All addresses that the source now provides. They replace those of its previous update.
    pub(crate) seeds: BTreeSet<SocketAddr>,
    /// Whether all queries of the lookup were answered. A lookup in DNS, for example, has an A and
    /// an AAAA query. The first update in which this is true tells the `SeedCollector` that
    /// start-up need not wait for this source any longer.
    pub(crate) all_queries_answered: bool,
}
