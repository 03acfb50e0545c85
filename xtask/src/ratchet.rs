//! A share of the code that may fall but not rise.

use std::fmt;

/// `count` of `total` things have a flaw.
pub(crate) struct Ratchet {
    /// Completes "3 of 100 ...".
    pub(crate) subject: &'static str,
    pub(crate) count: usize,
    pub(crate) total: usize,
    pub(crate) per_mille_max: usize,
}

impl Ratchet {
    pub(crate) fn is_exceeded(&self) -> bool {
        self.count * 1000 > self.total * self.per_mille_max
    }
}

impl fmt::Display for Ratchet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            subject,
            count,
            total,
            per_mille_max,
        } = self;
        let per_mille = 1000.0 * *count as f64 / (*total).max(1) as f64;
        write!(
            f,
            "{count} of {total} {subject}: {per_mille:.1} in 1000, limit {per_mille_max}"
        )
    }
}
