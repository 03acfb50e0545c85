//! Formats names, durations, counts and tables for the commands that query an agent.

use darter_common::columns::{self, Alignment};
use darter_common::readable::sanitized;
use serde::Serialize;
use serde_json::json;

/// The length of an abbreviated digest: `sha256:` and twelve hexadecimal digits.
const SHORT_DIGEST_CHARS: usize = 19;

/// Formats a duration like `1.5 s`, or from one minute on like `2 min 5 s`.
pub(super) fn format_duration_ms(ms: u64) -> String {
    let seconds = ms / 1000;
    if seconds >= 60 {
        return format!("{} min {} s", seconds / 60, seconds % 60);
    }
    // The minimum is 0.1 s, because "0.0 s" would look like an error.
    format!("{:.1} s", (ms as f64 / 1000.0).max(0.1))
}

/// Returns a number with its noun, whose plural must be formed with an s.
pub(super) fn count_with_noun(number: u64, noun: &str) -> String {
    let ending = if number == 1 { "" } else { "s" };
    format!("{number} {noun}{ending}")
}

/// Returns a name such as an image's in a form that is safe for a terminal. A digest after an `@`
/// is abbreviated.
pub(super) fn name_with_short_digest(name: &str) -> String {
    let name = sanitized(name);
    match name.split_once('@') {
        Some((name, digest)) if digest.starts_with("sha") => {
            format!("{name}@{}", abbreviate(digest))
        }
        _ => name.into_owned(),
    }
}

/// Returns the name that an enum's variant has in JSON.
pub(super) fn json_name(variant: impl Serialize) -> String {
    json!(variant).as_str().unwrap_or_default().to_owned()
}

/// Abbreviates a digest, or a task's ID such as `sha256:...` or `file:...`.
pub(super) fn abbreviate(digest_or_task: &str) -> &str {
    digest_or_task
        .get(..SHORT_DIGEST_CHARS)
        .unwrap_or(digest_or_task)
}

/// Renders a table with columns sized to fit.
pub(super) fn table<const N: usize>(
    headings: [&str; N],
    rows: impl Iterator<Item = [String; N]>,
) -> String {
    let rows: Vec<[String; N]> = std::iter::once(headings.map(str::to_owned))
        .chain(rows)
        .collect();
    columns::render(&rows, Alignment::Left)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The table is long, so that this test would take minutes if `table` measured each column
    /// again for each row.
    #[test]
    fn a_long_table_is_aligned() {
        let rows = (0..100_000).map(|row| [row.to_string(), "x".to_owned()]);
        let text = table(["A", "B"], rows);
        assert!(text.starts_with("A      B\n0      x\n") && text.ends_with("\n99999  x\n"));
    }
}
