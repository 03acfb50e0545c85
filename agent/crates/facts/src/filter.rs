//! A Bloom filter with which one frame (a message to another member) can request the facts of
//! thousands of images.

use serde::{Deserialize, Serialize};

use crate::check::Check;
use crate::fact::{Fact, Grantee, Subject};

/// The filter's size for each *word*, which is a string that the filter contains. With one bit set
/// in every 32, the rate of false positives is about 1 in 32.
const BYTES_PER_WORD: usize = 4;

/// The largest filter, which fits into a frame. Beyond 25,000 words, false positives become more
/// frequent.
const FILTER_BYTES_MAX: usize = 100_000;

/// Selects facts by words: repository names, tags and manifests' digests. Each word sets one bit.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FactFilter {
    bits: Vec<u8>,
    /// Whether the filter selects refusals instead of what the forecast needs.
    is_for_refusals: bool,
}

impl FactFilter {
    /// Returns a filter that contains all of `words`.
    pub fn new(words: &[String]) -> Self {
        let mut filter = Self {
            bits: vec![0; FILTER_BYTES_MAX.min(words.len() * BYTES_PER_WORD)],
            is_for_refusals: false,
        };
        for word in words {
            if let Some((index, mask)) = filter.position(word) {
                filter.bits[index] |= mask;
            }
        }
        filter
    }

    /// Returns a filter that contains every word.
    #[must_use]
    pub fn all() -> Self {
        Self {
            bits: vec![u8::MAX],
            is_for_refusals: false,
        }
    }

    /// Returns a filter for the refusals in all repositories.
    pub(crate) fn refusals() -> Self {
        Self {
            is_for_refusals: true,
            ..Self::all()
        }
    }

    /// Returns whether the filter selects a fact. The caller checks separately that the name of the
    /// fact's repository is in the filter.
    pub(crate) fn selects(&self, subject: &Subject, fact: &Fact) -> bool {
        if self.is_for_refusals {
            fact.is_refusal_about(subject)
        } else {
            self.passes(subject)
        }
    }

    /// Returns the index of a word's byte, and the mask of its bit. An empty filter has neither.
    fn position(&self, word: &str) -> Option<(usize, u8)> {
        let [a, b, c, d, bit, ..] = *blake3::hash(word.as_bytes()).as_bytes();
        let index = (u32::from_le_bytes([a, b, c, d]) as usize).checked_rem(self.bits.len())?;
        Some((index, 1 << (bit % 8)))
    }

    pub(crate) fn may_contain(&self, word: &str) -> bool {
        self.position(word)
            .is_some_and(|(index, mask)| self.bits[index] & mask != 0)
    }

    /// Returns whether a fact about this subject may matter when `darter images` predicts what an
    /// outage would do to the images whose words are in the filter.
    fn passes(&self, subject: &Subject) -> bool {
        match subject {
            // `Access` is a grant for the repository. A grant to one short-lived token does not
            // matter, because the prediction is for a new node, which would not have that token.
            Subject::Access(grantee) => !matches!(grantee, Grantee::Token(_)),
            // `TagForNoIndexClients` is a tag as it resolves for clients that accept no image
            // index. A `NarrowAccess` is a grant for less than the repository. If it is for one
            // image, its text is the digest of that image's manifest.
            Subject::Tag(word)
            | Subject::TagForNoIndexClients(word)
            | Subject::NarrowAccess(_, word) => self.may_contain(word),
            Subject::Manifest(digest) => self.may_contain(&digest.to_string()),
            // This fact says how image names spell the repository, so it concerns all its images.
            Subject::CanonicalRepositoryName => true,
            // This fact says whether the registry has blocked the manifest.
            Subject::Check(Check::ManifestGet(digest)) => self.may_contain(&digest.to_string()),
            // Of all other facts, only proofs of possession matter. The filter has no digests of
            // layers to select them by, so they all pass.
            _ => subject.possessed_blob().is_some(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_contains_all_its_words_and_few_others() {
        for (count, false_positive_percent_max) in [(0, 0), (5000, 4), (100_000, 13)] {
            let words = Vec::from_iter((0..count).map(|number| format!("v{number}")));
            let filter = FactFilter::new(&words);
            assert!(
                filter.bits.len() <= FILTER_BYTES_MAX
                    && words.iter().all(|word| filter.may_contain(word))
            );
            let false_positives =
                (0..10_000).filter(|number| filter.may_contain(&format!("other{number}")));
            assert!(
                false_positives.count() <= 10_000 * false_positive_percent_max / 100,
                "{count}"
            );
        }
    }
}
