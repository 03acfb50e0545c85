//! Human-readable sizes, lists and errors, for the log, the terminal and `/readyz?verbose`.

use std::borrow::Cow;
use std::fmt;

use darter_tracker::TaskId;

/// Maximum number of list items shown. The rest are only counted.
const ITEMS_MAX: usize = 8;

/// Returns the start of a task's ID, for the prefix of log lines. For a layer, that is `sha256:`
/// and the twelve hex digits that container runtimes show.
#[must_use]
pub fn short_task_id(task: &TaskId) -> String {
    let mut id = task.to_string();
    id.truncate("sha256:".len() + 12);
    id
}

/// A number of bytes, which is displayed in a binary unit, as in `1.5 MiB`.
pub struct ByteSize(pub u64);

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [(1_u64 << 40, "TiB"), (1 << 30, "GiB"), (1 << 20, "MiB")];
        let (unit_bytes, name) = units
            .into_iter()
            .find(|(unit_bytes, _)| self.0 >= *unit_bytes)
            .unwrap_or((1 << 10, "KiB"));
        write!(f, "{:.1} {name}", self.0 as f64 / unit_bytes as f64)
    }
}

/// Formats the first items of a list, followed by the number of the rest.
pub fn abbreviated_list<T: fmt::Display>(
    all: impl IntoIterator<Item = T, IntoIter: ExactSizeIterator>,
) -> String {
    let all = all.into_iter();
    let more = all.len().saturating_sub(ITEMS_MAX);
    let shown: Vec<_> = all.take(ITEMS_MAX).map(|item| item.to_string()).collect();
    let shown = shown.join(", ");
    if more > 0 {
        format!("{shown} and {more} more")
    } else {
        shown
    }
}

/// Makes untrusted text safe to display on one line. Characters that move the cursor or change the
/// text direction become U+FFFD.
pub fn sanitized(text: &str) -> Cow<'_, str> {
    if text.contains(is_hidden) {
        text.replace(is_hidden, "\u{fffd}").into()
    } else {
        text.into()
    }
}

/// The indentation of the continuation lines of a message.
pub const INDENT: &str = "    ";

/// Like [`sanitized`], but keeps the lines, and indents all but the first.
#[must_use]
pub fn sanitized_and_indented(text: &str) -> String {
    Vec::from_iter(text.lines().map(sanitized)).join(&format!("\n{INDENT}"))
}

/// Serialises JSON, escaping the characters that [`sanitized`] replaces. The text still parses to
/// the same value.
pub fn sanitized_json(data: &serde_json::Value) -> String {
    // In compact JSON, hidden characters occur only inside strings, where an escape is valid. All
    // of them are below U+10000, so one `\uXXXX` suffices for each.
    let escaped = |c: char| {
        if is_hidden(c) {
            format!("\\u{:04x}", u32::from(c))
        } else {
            c.to_string()
        }
    };
    data.to_string().chars().map(escaped).collect()
}

/// Returns whether a character is invisible and affects how others appear: control characters, line
/// separators and direction marks (Unicode's Bidi_Control).
fn is_hidden(c: char) -> bool {
    c.is_control()
        || matches!(
            c,
            '\u{2028}' | '\u{2029}' | '\u{61c}' | '\u{200e}' | '\u{200f}'
        )
        || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Formats an error with its causes, except those whose text an outer error already includes.
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    for cause in causes.map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn hidden_characters_are_replaced() {
        for (text, shown) in [
            ("library/größe 層", "library/größe 層"),
            (
                "a\u{9b}31mred\u{1b}[2J\r\nb\t\u{7f}",
                "a\u{fffd}31mred\u{fffd}[2J\u{fffd}\u{fffd}b\u{fffd}\u{fffd}",
            ),
            (
                "invoice\u{202e}gnp.exe\u{2069}\u{200f}",
                "invoice\u{fffd}gnp.exe\u{fffd}\u{fffd}",
            ),
        ] {
            assert_eq!(sanitized(text), shown);
            let data = json!({text: [text, 1]});
            let json = sanitized_json(&data);
            assert!(!json.contains(is_hidden), "{json:?}");
            assert_eq!(
                serde_json::from_str::<serde_json::Value>(&json).ok(),
                Some(data)
            );
        }
    }
}
