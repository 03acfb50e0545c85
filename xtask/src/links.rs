//! Checks that the links between documents lead to a file, and to a heading in it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The documents' headings and relative links.
#[derive(Default)]
pub(crate) struct Links {
    /// The anchors of each document, by its path.
    anchors: BTreeMap<String, BTreeSet<String>>,
    /// Each link's document and target.
    links: Vec<(String, String)>,
}

impl Links {
    /// Records the anchors and links of a file, if it is a document.
    pub(crate) fn note(&mut self, path: &str, text: &str) {
        if !path.ends_with(".md") {
            return;
        }
        let anchors = self.anchors.entry(path.to_owned()).or_default();
        // The odd parts are code blocks, in which `#` begins a comment.
        let prose = text.split("```").step_by(2);
        for line in prose.flat_map(str::lines) {
            if line.starts_with('#') {
                anchors.insert(anchor(line));
            }
            anchors.extend(between(line, "<a id=\"", '"').map(str::to_owned));
            let targets = between(line, "](", ')').filter(|target| !target.contains(':'));
            self.links
                .extend(targets.map(|target| (path.to_owned(), target.to_owned())));
        }
    }

    /// Returns a message for each link that leads nowhere. The paths are relative to `root`.
    pub(crate) fn dead(&self, root: &Path) -> Vec<String> {
        let links = self.links.iter();
        links
            .filter(|(document, target)| !self.exists(root, document, target))
            .map(|(document, target)| format!("{document}: the link to {target} leads nowhere"))
            .collect()
    }

    fn exists(&self, root: &Path, document: &str, target: &str) -> bool {
        let Some((file, anchor)) = target.split_once('#') else {
            return root.join(resolve(document, target)).exists();
        };
        let anchors = self.anchors.get(&resolve(document, file));
        anchors.is_some_and(|anchors| anchors.contains(anchor))
    }
}

/// Returns each part of a line that follows `start` and ends before `end`.
fn between<'a>(line: &'a str, start: &'a str, end: char) -> impl Iterator<Item = &'a str> {
    let rests = line.split(start).skip(1);
    rests.filter_map(move |rest| Some(rest.split_once(end)?.0))
}

/// Returns the anchor that GitHub gives a heading.
fn anchor(heading: &str) -> String {
    let words = heading.trim_start_matches('#').trim();
    let mut anchor = words.to_lowercase().replace(' ', "-");
    anchor.retain(|c| c.is_alphanumeric() || matches!(c, '-' | '_'));
    anchor
}

/// Returns the path of the file that a link in `document` names. An empty link names the document.
fn resolve(document: &str, link: &str) -> String {
    if link.is_empty() {
        return document.to_owned();
    }
    let mut parts: Vec<&str> = document.split('/').collect();
    parts.pop();
    for part in link.split('/') {
        if part == ".." {
            parts.pop();
        } else if part != "." {
            parts.push(part);
        }
    }
    parts.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_needs_its_file_and_its_heading() {
        let mut links = Links::default();
        links.note(
            "docs/a.md",
            "## 2. Set `tag_ttl`\n<a id=\"old\"></a>\n```sh\n# comment\n```\n[a](#old)",
        );
        links.note(
            "docs/guides/b.md",
            "[a](../a.md#2-set-tag_ttl), [b](https://example.org/#c), [c](../../Cargo.toml)\n\
             [d](../a.md#comment), [e](a.md#old), [f](gone.md)",
        );
        let dead = links.dead(Path::new(env!("CARGO_MANIFEST_DIR")));
        let expected = ["../a.md#comment", "a.md#old", "gone.md"]
            .map(|target| format!("docs/guides/b.md: the link to {target} leads nowhere"));
        assert_eq!(dead, expected);
    }
}
