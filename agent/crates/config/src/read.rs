//! Walks the parsed YAML tree and collects schema violations: unknown keys, duplicate keys and
//! values of the wrong type.
//!
//! An invalid value is reported once and then read as `None`, so that reading continues.
//! A check that involves several keys tests whether each is present, not whether it parsed. An
//! invalid key is therefore not also reported as missing.
//!
//! "The table" is [`KEYS`]. Its keys have a default, and are addressed by a dotted path. A *field*
//! is a key that is not in the table, because it lies in a list item or in a named entry, such as
//! the settings of one host under `registries`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use darter_common::url::redact_if_url;
use strsim::levenshtein;

use super::defaults::{self, KEYS};
use super::problems::{ConfigLocation, Problem};
use super::scalar::ParseResult;
use super::tree::{YamlEntry, YamlNode, YamlValue};

/// The largest edit distance at which a known name is suggested for a misspelled one.
const DISTANCE_MAX: usize = 3;

/// Reads a tree and collects its problems.
pub(super) struct TreeReader<'a> {
    root: &'a YamlNode,
    pub(super) problems: Vec<Problem>,
    /// Whether the configuration is only checked here, and will run on another machine (`darter
    /// config check --offline`).
    pub(super) is_for_another_machine: bool,
    /// The files and addresses that were not checked, because they belong to that other machine.
    pub(super) unchecked: Vec<String>,
}

impl<'a> TreeReader<'a> {
    pub(super) fn new(root: &'a YamlNode) -> Self {
        Self {
            root,
            problems: Vec::new(),
            is_for_another_machine: false,
            unchecked: Vec::new(),
        }
    }

    /// Checks the sections and their keys against [`KEYS`].
    pub(super) fn check_sections(&mut self) {
        let keys = defaults::top_level_keys();
        self.mapping_with_known_keys(self.root, "", &keys);
        for section in keys {
            let names = KEYS
                .iter()
                .filter_map(|key| key.path.strip_prefix(section)?.strip_prefix('.'));
            let names: Vec<_> = names.collect();
            if let Some(node) = self.yaml_node(section)
                && !names.is_empty()
            {
                self.mapping_with_known_keys(node, section, &names);
            }
        }
    }

    /// Returns whether a file or address must be skipped because the configuration is for another
    /// machine, and if so adds it to `unchecked`.
    pub(super) fn skip_if_for_another_machine(&mut self, what: impl Display) -> bool {
        if self.is_for_another_machine {
            let what = what.to_string();
            if !self.unchecked.contains(&what) {
                self.unchecked.push(what);
            }
        }
        self.is_for_another_machine
    }

    /// Returns the *named entries* of a key from the table, such as `registries`: its value is a
    /// mapping whose keys the operator chooses.
    pub(super) fn named_entries(&mut self, path: &str) -> &'a [YamlEntry] {
        let map = self
            .yaml_node(path)
            .and_then(|node| self.mapping_with_any_keys(node, path));
        map.map_or(&[], YamlNode::entries)
    }

    /// Returns the value of a key from the table, if present.
    pub(super) fn yaml_node(&self, path: &str) -> Option<&'a YamlNode> {
        self.root.at_path(path)
    }

    /// Returns whether a key from the table is present and not null, even if its value is invalid.
    pub(super) fn is_set(&self, path: &str) -> bool {
        self.root.non_null_at_path(path).is_some()
    }

    /// Reports a problem with a key from the table.
    pub(super) fn report_problem(&mut self, path: &str, message: impl Into<String>) {
        let location = self
            .yaml_node(path)
            .map_or(ConfigLocation::NoPosition, |node| node.location.clone());
        self.report_problem_at(&location, path, message);
    }

    /// Reports a problem at a position.
    pub(super) fn report_problem_at(
        &mut self,
        location: &ConfigLocation,
        path: impl Into<String>,
        message: impl Into<String>,
    ) {
        self.problems
            .push(Problem::new(location.clone(), path, message));
    }

    /// Parses a key from the table, or its default if the key is absent. Returns `None` if the
    /// value is invalid.
    pub(super) fn value_or_default<T>(
        &mut self,
        path: &str,
        parse: impl Fn(&str) -> ParseResult<T>,
    ) -> Option<T> {
        match self.yaml_node(path) {
            Some(node) => self.scalar(node, path, parse),
            // A test checks that every default parses.
            None => parse(defaults::default_value(path)).ok(),
        }
    }

    /// Like [`Self::value_or_default`], but also returns `None`, without a problem, if the value is
    /// null.
    pub(super) fn nullable_value_or_default<T>(
        &mut self,
        path: &str,
        parse: impl Fn(&str) -> ParseResult<T>,
    ) -> Option<T> {
        match self.yaml_node(path) {
            Some(YamlNode {
                value: YamlValue::Null,
                ..
            }) => None,
            None if defaults::default_value(path) == "null" => None,
            _ => self.value_or_default(path, parse),
        }
    }

    /// Parses a scalar. Surrounding whitespace is trimmed, because quotes, block scalars and
    /// environment files often add it.
    pub(super) fn scalar<T>(
        &mut self,
        node: &YamlNode,
        path: &str,
        parse: impl Fn(&str) -> ParseResult<T>,
    ) -> Option<T> {
        let parsed = match &node.value {
            YamlValue::Scalar(text) => {
                // Parsers quote what they refuse, which may be a URL under the wrong key.
                let text = text.trim();
                parse(text).map_err(|message| message.replace(text, &redact_if_url(text)))
            }
            other => Err(format!(
                "a single value is expected, not {}",
                other.type_description()
            )),
        };
        match parsed {
            Ok(value) => Some(value),
            Err(message) => {
                self.report_problem_at(&node.location, path, message);
                None
            }
        }
    }

    /// Parses the field `key`, which is not in the table, of the mapping at `path`. Returns `None`
    /// if the field is absent, null or invalid.
    pub(super) fn field<T>(
        &mut self,
        map: &YamlNode,
        path: &str,
        key: &str,
        parse: impl Fn(&str) -> ParseResult<T>,
    ) -> Option<T> {
        let node = map.non_null_at_path(key)?;
        self.scalar(node, &join_key_path(path, key), parse)
    }

    /// Parses a required field. If it is absent, that is reported at `location`, with the text
    /// `missing` as the explanation.
    pub(super) fn required<T>(
        &mut self,
        map: &YamlNode,
        location: &ConfigLocation,
        path: &str,
        key: &str,
        missing: &str,
        parse: impl Fn(&str) -> ParseResult<T>,
    ) -> Option<T> {
        if map.non_null_at_path(key).is_none() {
            self.report_problem_at(
                location,
                join_key_path(path, key),
                format!("missing: {missing}"),
            );
        }
        self.field(map, path, key, parse)
    }

    /// Reports a problem with a field of a mapping.
    pub(super) fn report_field_problem(
        &mut self,
        map: &YamlNode,
        path: &str,
        key: &str,
        message: impl Into<String>,
    ) {
        self.report_problem_at(
            &map.at_path(key).unwrap_or(map).location,
            join_key_path(path, key),
            message,
        );
    }

    /// Returns the items of a list. Null counts as empty.
    pub(super) fn list<'n>(&mut self, node: &'n YamlNode, path: &str) -> &'n [YamlNode] {
        match &node.value {
            YamlValue::Null => {}
            YamlValue::List(items) => return items,
            other => {
                let example_hint = example_hint(path);
                self.report_problem_at(
                    &node.location,
                    path,
                    format!(
                        "a list is expected, not {}{example_hint}",
                        other.type_description()
                    ),
                );
            }
        }
        &[]
    }

    /// Reads each item of an optional list. An item for which `read` returns `None` is left out.
    pub(super) fn read_list_items<T>(
        &mut self,
        node: Option<&YamlNode>,
        path: &str,
        read: impl Fn(&mut Self, &YamlNode, &str) -> Option<T>,
    ) -> Vec<T> {
        let Some(node) = node else {
            return Vec::new();
        };
        let mut values = Vec::new();
        for (index, item) in self.list(node, path).iter().enumerate() {
            values.extend(read(self, item, &format!("{path}[{index}]")));
        }
        values
    }

    /// Parses an optional list of scalars.
    pub(super) fn scalars<T>(
        &mut self,
        node: Option<&YamlNode>,
        path: &str,
        parse: impl Fn(&str) -> ParseResult<T>,
    ) -> Vec<T> {
        self.read_list_items(node, path, |reader, item, path| {
            reader.scalar(item, path, &parse)
        })
    }

    /// Like [`Self::mapping_with_any_keys`], but also reports each key that is not among `known`.
    pub(super) fn mapping_with_known_keys<'n>(
        &mut self,
        node: &'n YamlNode,
        path: &str,
        known: &[&str],
    ) -> Option<&'n YamlNode> {
        let map = self.mapping_with_any_keys(node, path)?;
        let mut seen = BTreeSet::new();
        for entry in map.entries() {
            // Report each unknown key only once.
            if seen.insert(&entry.key) && !known.contains(&entry.key.as_str()) {
                let hint = match closest_name(&entry.key, known.iter().copied()) {
                    Some(name) => format!(", did you mean {name}?"),
                    None => format!("; there are {}", known.join(", ")),
                };
                // Without a space after the colon, YAML takes the value for a part of the key.
                let key = match entry.key.split_once(':') {
                    Some((key, _value)) => format!("{key}:..."),
                    None => entry.key.clone(),
                };
                self.report_problem_at(
                    &entry.location,
                    join_key_path(path, &key),
                    format!("no such key{hint}"),
                );
            }
        }
        Some(map)
    }

    /// Returns `node` if it is a mapping, whatever its keys. Null counts as empty. Duplicate keys
    /// are reported, but the mapping is still returned.
    pub(super) fn mapping_with_any_keys<'n>(
        &mut self,
        node: &'n YamlNode,
        path: &str,
    ) -> Option<&'n YamlNode> {
        if !matches!(node.value, YamlValue::Null | YamlValue::Map(_)) {
            let example_hint = example_hint(path);
            let kind = node.value.type_description();
            self.report_problem_at(
                &node.location,
                path,
                format!("a mapping is expected, not {kind}{example_hint}"),
            );
            return None;
        }
        let mut location_by_key = BTreeMap::new();
        for entry in node.entries() {
            if let Some(earlier) = location_by_key.insert(&entry.key, &entry.location) {
                let line = if let ConfigLocation::File { line, .. } = earlier {
                    format!(", first in line {line}")
                } else {
                    String::new()
                };
                self.report_problem_at(
                    &entry.location,
                    join_key_path(path, &entry.key),
                    format!("given twice{line}"),
                );
            }
        }
        Some(node)
    }
}

/// Returns the end of a message, with the table's example for the key `path`, or for the list that
/// `path` lies in. It is empty if there is no example.
fn example_hint(path: &str) -> String {
    let key = path.split('[').next().unwrap_or_default();
    let example = KEYS
        .iter()
        .find(|known| known.path == key)
        .and_then(|known| known.example.first());
    let Some(example) = example else {
        return String::new();
    };
    // An example may end in a YAML comment, after two or more spaces. That comment is cut off.
    format!(", as in {}", example.split("  ").next().unwrap_or_default())
}

/// Appends a key to a path. A key that contains a dot or a colon is quoted, unless `path` is empty.
pub(super) fn join_key_path(path: &str, key: &str) -> String {
    let key = redact_if_url(key);
    match (path, key.contains(['.', ':'])) {
        ("", _) => key,
        (_, true) => format!("{path}.\"{key}\""),
        (_, false) => format!("{path}.{key}"),
    }
}

/// Returns the one of `names` that `input` is probably a misspelling of.
pub(super) fn closest_name<S: AsRef<str>>(
    input: &str,
    names: impl Iterator<Item = S>,
) -> Option<S> {
    let input = input.to_ascii_lowercase();
    let measured = names.map(|name| {
        (
            levenshtein(&input, &name.as_ref().to_ascii_lowercase()),
            name,
        )
    });
    // Any two short words are only a few edits apart, so at most half of a name may differ.
    let near =
        measured.filter(|(distance, name)| *distance <= DISTANCE_MAX.min(name.as_ref().len() / 2));
    near.min_by_key(|(distance, _)| *distance)
        .map(|(_, name)| name)
}

/// Parses a scalar with `FromStr`.
pub(crate) fn parsed<T: std::str::FromStr<Err: std::fmt::Display>>(text: &str) -> ParseResult<T> {
    text.parse()
        .map_err(|error| format!("'{}': {error}", redact_if_url(text)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_name_is_suggested() {
        assert_eq!(levenshtein("kitten", "sitting"), 3);
        assert_eq!(levenshtein("", "abc"), 3);
        assert_eq!(levenshtein("abc", "abc"), 0);
        let names = ["listen", "tls", "transport", "cache"];
        for (input, expected) in [
            ("lisen", Some("listen")),
            ("Listen", Some("listen")),
            ("transprot", Some("transport")),
            ("tsl", None),
            ("tl", Some("tls")),
            ("cash", Some("cache")),
            ("something", None),
        ] {
            assert_eq!(closest_name(input, names.into_iter()), expected, "{input}");
        }
    }
}
