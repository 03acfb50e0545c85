//! Counts long lines, and sentences of comments whose subject is a clause.

use std::fmt;

/// The width of rustfmt, which leaves comments and string literals as they are.
const LINE_CHARS_MAX: usize = 100;

/// Lines wider than that, per 1000. Lower it when the count falls.
const LONG_PER_MILLE_MAX: usize = 1;

/// Sentences that begin with a clause, per 1000. Lower it when the count falls.
const CLAUSES_PER_MILLE_MAX: usize = 1;

const CLAUSE_WORDS: [&str; 8] = [
    "Who", "Whom", "Whose", "Whoever", "What", "Whatever", "Where", "Wherever",
];

/// The counts over all Rust files.
#[derive(Default)]
pub(crate) struct Prose {
    lines: usize,
    long_lines: usize,
    sentences: usize,
    clauses: usize,
}

impl Prose {
    /// Counts the lines and the comments of a Rust file.
    pub(crate) fn note(&mut self, text: &str) {
        let mut in_sentence = false;
        let mut is_clause = false;
        for line in text.lines() {
            self.lines += 1;
            self.long_lines += usize::from(line.chars().count() > LINE_CHARS_MAX);
            let comment = line.trim_start().strip_prefix("//").unwrap_or_default();
            let comment = comment.trim_start_matches(['/', '!']);
            in_sentence &= !comment.is_empty();
            for word in comment.split_whitespace() {
                if !in_sentence {
                    is_clause = CLAUSE_WORDS.contains(&word);
                    self.sentences += 1;
                    self.clauses += usize::from(is_clause);
                }
                // A question may begin with any word.
                self.clauses -= usize::from(is_clause && word.ends_with('?'));
                in_sentence = !word.ends_with(['.', '!', '?']);
            }
        }
    }

    pub(crate) fn ratchets(&self) -> [Ratchet; 2] {
        [
            Ratchet {
                subject: "sentences begin with Who, What or Where",
                count: self.clauses,
                total: self.sentences,
                per_mille_max: CLAUSES_PER_MILLE_MAX,
            },
            Ratchet {
                subject: "lines are longer than 100 characters",
                count: self.long_lines,
                total: self.lines,
                per_mille_max: LONG_PER_MILLE_MAX,
            },
        ]
    }
}

/// A share that may fall but not rise: `count` of `total` things have a flaw.
pub(crate) struct Ratchet {
    /// Completes "3 of 100 ...".
    subject: &'static str,
    count: usize,
    total: usize,
    per_mille_max: usize,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clause_counts_at_the_start_of_a_sentence_unless_it_asks() {
        let mut prose = Prose::default();
        prose.note(
            "//! What is held\nfn f() {}\n/// A lease ends. Who has\n/// it? Where it ends\n\
             /// Who knows.",
        );
        prose.note(&"é".repeat(LINE_CHARS_MAX));
        prose.note(&"e".repeat(LINE_CHARS_MAX + 1));
        let counts = prose
            .ratchets()
            .map(|it| (it.count, it.total, it.is_exceeded()));
        assert_eq!(counts, [(2, 4, true), (1, 7, true)]);
    }
}
