//! Checks that the files and tests named in documents exist.

use std::collections::BTreeMap;

/// The source files, and the references to them in documents.
#[derive(Default)]
pub(crate) struct Mentions {
    code: BTreeMap<String, String>,
    /// The document, the path and an optional function name.
    named: Vec<(String, String, Option<String>)>,
}

impl Mentions {
    /// Records a source file, or the references in a document.
    pub(crate) fn note(&mut self, path: &str, text: &str) {
        if path.ends_with(".rs") {
            self.code.insert(path.to_owned(), text.to_owned());
        } else if path.ends_with(".md") {
            let quoted = text.split('`').skip(1).step_by(2).filter_map(named);
            self.named
                .extend(quoted.map(|(file, name)| (path.to_owned(), file, name)));
        }
    }

    /// Returns a message for each dead reference.
    pub(crate) fn dead(&self) -> Vec<String> {
        let dead = self
            .named
            .iter()
            .filter(|(_, file, name)| !self.has(file, name.as_deref()));
        dead.map(|(document, file, name)| match name {
            Some(name) => format!("{document}: there is no `{name}` in {file}"),
            None => format!("{document}: there is no {file}"),
        })
        .collect()
    }

    /// Documents refer to files by a suffix of their path.
    fn has(&self, file: &str, name: Option<&str>) -> bool {
        let is_meant = |path: &str| {
            path.strip_suffix(file)
                .is_some_and(|rest| rest.is_empty() || rest.ends_with('/'))
        };
        let mut meant = self.code.iter().filter(|(path, _)| is_meant(path));
        meant.any(|(_, text)| name.is_none_or(|name| defines(text, name)))
    }
}

/// Parses `path/file.rs` with an optional `::name`. Glob patterns do not count.
fn named(quoted: &str) -> Option<(String, Option<String>)> {
    let is_plain = |text: &str| {
        text.chars()
            .all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '/' | '.'))
    };
    let (file, name) = quoted
        .split_once("::")
        .map_or((quoted, None), |(file, name)| (file, Some(name)));
    (file.contains('/') && file.ends_with(".rs") && is_plain(file))
        .then(|| (file.to_owned(), name.map(str::to_owned)))
}

/// Whether `text` defines a function with exactly this name.
fn defines(text: &str, name: &str) -> bool {
    ["(", "<"]
        .iter()
        .any(|next| text.contains(&format!("fn {name}{next}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_gone_is_found_by_path_and_by_name() {
        let mut mentions = Mentions::default();
        mentions.note("swarm/src/task/tests.rs", "fn it_works() {}");
        mentions.note(
            "docs/a.md",
            "See `task/tests.rs::it_works`, `swarm/src/task/tests.rs`, `swarm/**/tests.rs` and \
             `foo.rs`.",
        );
        assert_eq!(mentions.dead(), [""; 0]);
        mentions.note(
            "docs/b.md",
            "See `task/tests.rs::it_work` and `task/link.rs`.",
        );
        assert_eq!(mentions.dead().len(), 2);
    }
}
