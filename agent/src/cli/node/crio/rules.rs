//! Which of an operator's rules holds for a registry that has none of its own: `*.example.org`, or its host without the port.
//!
//! Of all entries that fit an image the one with the longest prefix holds, and the others count for nothing (containers-registries.conf(5)).
//! An entry of ours would be the longest, so there is none where such a rule is.

use std::path::{Path, PathBuf};

use toml_edit::{DocumentMut, Item, Table};

/// An entry that holds for a registry, among others.
#[derive(Debug)]
pub(super) struct Rule<'a> {
    file: &'a Path,
    prefix: String,
    entry: &'a Table,
    registry: &'a str,
    /// Where the registry is.
    location: String,
}

/// The rule that holds for a registry.
pub(super) fn of<'a>(files: &'a [(PathBuf, DocumentMut)], registry: &'a str) -> Option<Rule<'a>> {
    let entries = files
        .iter()
        .flat_map(|(file, document)| tables(document, "registry").map(move |it| (file, it)));
    let fitting = entries.filter_map(|(file, entry)| {
        let prefix = name(entry)?;
        let rest = rest(&prefix, registry)?;
        let location =
            text(entry, "location").map_or_else(|| registry.to_owned(), |location| location + rest);
        Some(Rule {
            file,
            prefix,
            entry,
            registry,
            location,
        })
    });
    // Of two with the same prefix the later file's counts.
    fitting.max_by_key(|rule| rule.prefix.len())
}

/// What of a registry's name is behind the prefix of an entry that fits it. As podman has it, a port may follow.
fn rest<'a>(prefix: &str, registry: &'a str) -> Option<&'a str> {
    let rest = match prefix
        .strip_prefix('*')
        .filter(|below| below.starts_with('.'))
    {
        Some(below) => registry.split_once(below).map(|(_, rest)| rest),
        None => registry.strip_prefix(prefix),
    };
    rest.filter(|rest| rest.is_empty() || rest.starts_with(':'))
}

impl Rule<'_> {
    /// Who is asked, in this order.
    pub(super) fn asked(&self) -> Vec<String> {
        let mirrors = tables(self.entry, "mirror").filter_map(|mirror| text(mirror, "location"));
        mirrors.chain([self.location.clone()]).collect()
    }

    /// Why the registry is left out, and what its owner can do to have it pulled through the agent, which is `mirror` in these files;
    /// `around` is what else that needs.
    pub(super) fn told(&self, mirror: &str, around: &str) -> String {
        let Self {
            prefix,
            entry,
            registry,
            location,
            ..
        } = self;
        let file = self.file.display();
        if entry.get("blocked").and_then(Item::as_bool) == Some(true) {
            return format!(
                "left out: {registry}. {file} blocks it (prefix = \"{prefix}\"), and an entry of its own would open it again"
            );
        }
        let theirs = tables(entry, "mirror")
            .map(|mirror| format!("\n[[registry.mirror]]\n{}", settings(mirror, &[])));
        format!(
            "left out: {registry}. {file} has a rule for it (prefix = \"{prefix}\"), which an entry of its own would put out of force. To \
             have it pulled through the agent, add this there, which says the same with the agent in front, and run this again:\n\
             [[registry]]\nprefix = \"{registry}\"\nlocation = \"{location}\"\n{}\n{mirror}{}{around}",
            settings(entry, &["prefix", "location"]),
            theirs.collect::<String>(),
        )
    }
}

/// The plain settings of a table, as lines.
fn settings(table: &Table, without: &[&str]) -> String {
    let values = table.iter().filter(|(key, _)| !without.contains(key));
    let values =
        values.filter_map(|(key, value)| Some((key, value.as_value()?.clone().decorated(" ", ""))));
    values
        .map(|(key, value)| format!("{key} ={value}\n"))
        .collect()
}

/// The name by which an entry is found.
pub(super) fn name(entry: &Table) -> Option<String> {
    text(entry, "prefix").or_else(|| text(entry, "location"))
}

/// A setting that is text; an empty one is none.
pub(super) fn text(table: &Table, key: &str) -> Option<String> {
    table
        .get(key)?
        .as_str()
        .filter(|text| !text.is_empty())
        .map(str::to_owned)
}

/// The tables of a list.
pub(super) fn tables<'a>(table: &'a Table, key: &str) -> impl Iterator<Item = &'a Table> {
    table
        .get(key)
        .and_then(Item::as_array_of_tables)
        .into_iter()
        .flatten()
}
