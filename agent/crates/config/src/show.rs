//! Renders the effective configuration as the text of a YAML configuration file. A comment on each
//! value says where it was set: in the file, in the environment, or by default.
//!
//! Values are shown as they were written, except that URLs are redacted. Where the agent has chosen
//! the node's name or an address, that choice may be shown instead.

use std::fmt::Write as _;

use darter_common::url::{redact_except_path, redact_if_url};

use super::Config;
use super::defaults::{self, KEYS};
use super::problems::ConfigLocation;
use super::tree::YamlValue;

/// The width to which each line is padded before its comment.
const COMMENT_COLUMN: usize = 40;

impl Config {
    /// Renders every key and value, with a comment that says where the value was set.
    #[must_use]
    pub fn show(&self) -> String {
        let is_for_another_machine = false;
        self.render(is_for_another_machine)
    }

    /// Renders the configuration. `is_for_another_machine` says that the file is only checked here,
    /// and used elsewhere. This machine's host name and addresses are then not filled in.
    pub(super) fn render(&self, is_for_another_machine: bool) -> String {
        let mut out = String::new();
        let mut current_section = None;
        for key in KEYS {
            let (section, name) = defaults::split_key_path(key.path);
            if let Some(section) = section
                && Some(section) != current_section
            {
                out.push_str(&format!("{section}:\n"));
            }
            current_section = section;
            let indent = if section.is_some() { "  " } else { "" };
            let line = format!(
                "{indent}{name}: {}",
                self.effective_value(key.path, key.default, is_for_another_machine)
            );
            let set_in = match self.location(key.path) {
                ConfigLocation::File { line, column } => {
                    format!("{}:{line}:{column}", self.document.file_name)
                }
                ConfigLocation::Environment(variable) => variable,
                // Only a key that is not set has no position.
                ConfigLocation::NoPosition => "default".to_owned(),
            };
            let _ = writeln!(out, "{line:<COMMENT_COLUMN$} # {set_in}");
        }
        out
    }

    /// Renders the value of the key at `path` as YAML. Where the agent has chosen the value, such
    /// as the host name for a null `node.name`, that choice is shown. `default` is the key's
    /// default as YAML.
    fn effective_value(&self, path: &str, default: &str, is_for_another_machine: bool) -> String {
        let yaml_node = self.document.root.at_path(path);
        let is_set = yaml_node.is_some();
        let text = match yaml_node {
            Some(yaml_node) => to_flow_style(path, &yaml_node.value),
            None => default.to_owned(),
        };
        match path {
            _ if is_for_another_machine => text,
            "node.name" if text == "null" => quoted_if_needed(&self.node.name),
            // An address that follows from `peer.listen` and `gossip.listen` is shown. One that the
            // agent has detected from this host's routes is left as null, because the agent may
            // still choose another one once it knows the bootstrap addresses.
            "node.advertise" if text == "null" && !self.node.is_advertise_detected => {
                quoted_if_needed(&self.node.advertise.to_string())
            }
            // On a host that is IPv6-only or advertises an IPv6 address, the default differs from
            // the one in `KEYS`.
            "peer.listen" if !is_set => quoted_if_needed(&self.peer.listen.to_string()),
            "gossip.listen" if !is_set => quoted_if_needed(&self.gossip.listen.to_string()),
            _ => text,
        }
    }
}

/// Renders the value of `key` on one line, in YAML's flow style.
fn to_flow_style(key: &str, value: &YamlValue) -> String {
    match value {
        YamlValue::Null => "null".to_owned(),
        YamlValue::Scalar(text) => quoted_if_needed(&match key {
            "regex" | "include" | "exclude" => text.clone(),
            "via" => redact_except_path(text.trim()),
            _ => redact_if_url(text),
        }),
        YamlValue::List(items) => {
            let items: Vec<_> = items
                .iter()
                .map(|item| to_flow_style(key, &item.value))
                .collect();
            format!("[{}]", items.join(", "))
        }
        YamlValue::Map(entries) => {
            let entries: Vec<_> = entries
                .iter()
                .map(|entry| {
                    format!(
                        "{}: {}",
                        quoted_if_needed(&entry.key),
                        to_flow_style(&entry.key, &entry.node.value)
                    )
                })
                .collect();
            format!("{{{}}}", entries.join(", "))
        }
    }
}

/// Quotes a text, unless the configuration's parser is sure to read it unchanged without quotes.
/// That parser keeps numbers and booleans as they are written, so `1.10` needs no quotes.
fn quoted_if_needed(text: &str) -> String {
    let needs_no_quotes = |c: char| c.is_ascii_alphanumeric() || "._/%-".contains(c);
    let may_stay_unquoted = text.starts_with(|c: char| c.is_ascii_alphanumeric() || c == '/')
        && text.chars().all(needs_no_quotes)
        && !text.eq_ignore_ascii_case("null");
    // JSON strings are valid YAML, and serializing a string cannot fail.
    if may_stay_unquoted {
        text.to_owned()
    } else {
        serde_json::to_string(text).unwrap_or_default()
    }
}
