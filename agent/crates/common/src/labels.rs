//! The labels of a node, and selectors for them in a subset of kubectl's syntax.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

/// The key of the label whose value is a node's zone.
pub const ZONE_LABEL: &str = "zone";

/// The maximum length of a selector. A longer one is refused.
const SELECTOR_BYTES_MAX: usize = 512;

/// A node's labels.
pub type Labels = BTreeMap<String, String>;

/// Conditions such as `zone!=b,gpu in (a100,h100)`, all of which a node must meet. The selector
/// that is written `all` has no conditions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelSelector(Vec<Condition>);

/// One condition of a selector, such as `zone!=b`.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Condition {
    key: String,
    /// Whether the label must have one of the `values` (`=`, `in`), or none of them (`!=`,
    /// `notin`).
    must_be_listed: bool,
    values: Vec<String>,
}

impl LabelSelector {
    /// Returns whether the selector has no conditions.
    #[must_use]
    pub fn selects_every_node(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether a node with these labels is selected. As in Kubernetes, a node that lacks a
    /// label meets `!=` and `notin` for it.
    #[must_use]
    pub fn matches(&self, labels: &Labels) -> bool {
        self.0.iter().all(|condition| {
            let value = labels.get(&condition.key);
            let is_listed = value.is_some_and(|value| condition.values.contains(value));
            is_listed == condition.must_be_listed
        })
    }
}

impl FromStr for LabelSelector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_word = |word: &str| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte);
            !word.is_empty() && word.bytes().all(is_allowed)
        };
        let parse_condition = |text: &str| {
            let (key, must_be_listed, values) = split_condition(text)?;
            let key = key.trim().to_owned();
            let values = Vec::from_iter(values.split(',').map(|value| value.trim().to_owned()));
            let is_valid = is_word(&key) && values.iter().all(|value| is_word(value));
            is_valid.then_some(Condition {
                key,
                must_be_listed,
                values,
            })
        };
        if text.len() > SELECTOR_BYTES_MAX {
            return Err(format!("a selector has at most {SELECTOR_BYTES_MAX} bytes"));
        }
        if text == "all" {
            return Ok(Self::default());
        }
        // A comma separates conditions, except between the parentheses of a list of values.
        let mut is_in_list = false;
        let is_separator = |character| {
            match character {
                '(' => is_in_list = true,
                ')' => is_in_list = false,
                _ => {}
            }
            character == ',' && !is_in_list
        };
        let conditions: Option<_> = text.split(is_separator).map(parse_condition).collect();
        let syntax_error = || {
            "expected `all`, or a label selector such as `zone!=b,gpu in \
            (a100,h100)`"
                .to_owned()
        };
        conditions.map(Self).ok_or_else(syntax_error)
    }
}

/// Splits a condition into its key, [`Condition::must_be_listed`] and its comma-separated values.
fn split_condition(condition: &str) -> Option<(&str, bool, &str)> {
    let Some((key_and_operator, list)) = condition.split_once('(') else {
        let (key, value) = condition.split_once('=')?;
        return Some((
            key.strip_suffix('!').unwrap_or(key),
            !key.ends_with('!'),
            value,
        ));
    };
    let (key, operator) = key_and_operator.trim().split_once(' ')?;
    let values = list.trim_end().strip_suffix(')')?;
    match operator.trim_start() {
        "in" => Some((key, true, values)),
        "notin" => Some((key, false, values)),
        _ => None,
    }
}

impl fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let condition_text =
            |Condition {
                 key,
                 must_be_listed,
                 values,
             }: &Condition| match (&values[..], must_be_listed) {
                ([value], true) => format!("{key}={value}"),
                ([value], false) => format!("{key}!={value}"),
                (_, true) => format!("{key} in ({})", values.join(",")),
                (_, false) => format!("{key} notin ({})", values.join(",")),
            };
        if self.selects_every_node() {
            f.write_str("all")
        } else {
            f.write_str(&Vec::from_iter(self.0.iter().map(condition_text)).join(","))
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn all_conditions_must_hold() {
        let labels = [("example.org/gpu", "a100"), (ZONE_LABEL, "a")];
        let labels = Labels::from(labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
        for (text, matches) in [
            ("all", true),
            ("example.org/gpu=a100", true),
            ("example.org/gpu=a100,zone=b", false),
            ("zone!=b,spot!=true", true),
            ("zone!=a", false),
            ("gpu=a100", false),
            ("example.org/gpu in (h100,a100),zone=a", true),
            ("zone notin (a,b)", false),
            ("spot notin (a,b),zone in (b,a)", true),
        ] {
            let selector: LabelSelector = text.parse().unwrap();
            assert_eq!(selector.matches(&labels), matches, "{text}");
            assert_eq!(selector.to_string(), text);
        }
        let long = "a=b,".repeat(200) + "a=b";
        for wrong in [
            "", "gpu", "gpu=", "=a", "a=b,", "a in (b", "a in ()", "a is (b)", "a==b", &long,
        ] {
            assert!(wrong.parse::<LabelSelector>().is_err(), "{wrong}");
        }
    }
}
