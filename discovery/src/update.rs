//! The update that a source of bootstrap addresses sends to the `SeedCollector` after each query,
//! and the formatting of a source's errors.
//!
//! This crate calls a bootstrap address a *seed*. A *source* provides such addresses, for example
//! from a file, DNS or Kubernetes.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use crate::index::SourceId;

/// The result of querying a source.
#[derive(Debug)]
pub(crate) struct SourceUpdate {
    pub(crate) source: SourceId,
    /// All current addresses of the source. They replace its previous ones.
    pub(crate) seeds: BTreeSet<SocketAddr>,
    /// Whether all of the source's queries were answered. The first complete update tells the
    /// `SeedCollector` that start-up need not wait for this source any longer.
    pub(crate) all_queries_answered: bool,
}

/// Formats an error with its causes, skipping the causes whose text an outer error already
/// includes.
pub(crate) fn format_error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in
        std::iter::successors(error.source(), |cause| cause.source()).map(ToString::to_string)
    {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}
